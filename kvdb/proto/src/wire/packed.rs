//! Delta compression of the blocks in one frame, for an edge replica's link. Both `Hello` frames must have the feature flag with value 32.
//!
//! A packed frame is `[40, database id]`, followed by its blocks as a CBOR sequence. Each block is its length, and then pairs of a
//! count and a byte string until that length is reached. The count says how many bytes to copy from the same position of the
//! block's *prediction*, and the string follows them.
//!
//! The prediction is the previous block of the frame, with the next seq, itself as the only parent, and a signature of zeros. The
//! first block has none. General compression would not find the parent's hash, which is a sixth of what remains of a small block.

use bytes::Bytes;
use crdt::DatabaseId;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::predict_successor;

use super::Frame;
use crate::codec::{Decoded, Field as _, Standard, invalid, number};
use crate::limits::replication::{BLOCKS_FRAME_BYTES, MAX_FRAME_BLOCKS};

pub(super) const KIND: u64 = 40;
/// The shortest match worth copying. A shorter one would save less than the extra pair of count and string costs.
const MIN_COPY_BYTES: usize = 4;

fn prediction(previous: Option<&Bytes>) -> Bytes {
    previous.and_then(predict_successor).unwrap_or_default()
}

/// Writes a packed frame. The blocks together must fit into [`BLOCKS_FRAME_BYTES`].
pub(super) fn write(database: &DatabaseId, blocks: &[Bytes], out: &mut Writer) {
    out.array(2).uint(KIND).bytes(&database.0);
    let mut previous = None;
    for block in blocks {
        let predicted = prediction(previous.replace(block));
        let equal_from = |at: usize| {
            let pairs = block.iter().skip(at).zip(predicted.iter().skip(at));
            pairs.take_while(|(a, b)| a == b).count()
        };
        out.uint(block.len() as u64);
        let mut at = 0;
        while at < block.len() {
            let copied = equal_from(at);
            let start = at + copied;
            let next = (start..block.len()).find(|it| equal_from(*it) >= MIN_COPY_BYTES);
            at = next.unwrap_or(block.len());
            out.uint(copied as u64).bytes(&block.slice(start..at));
        }
    }
}

/// Reads what follows the kind. The blocks are not verified.
pub(super) fn read(input: &mut Reader) -> Decoded<Frame> {
    let database = Standard.read(input)?;
    let mut blocks = Vec::new();
    let mut left = BLOCKS_FRAME_BYTES;
    while blocks.is_empty() || input.left() > 0 {
        let len: usize = number(input, "a length")?;
        if len > left || blocks.len() == MAX_FRAME_BLOCKS {
            return Err(invalid("the size of the packed blocks"));
        }
        left -= len;
        let predicted = prediction(blocks.last());
        let mut block = Vec::with_capacity(len);
        while block.len() < len {
            let count: usize = number(input, "a count")?;
            let rest = predicted.get(block.len()..len.min(predicted.len()));
            let copied = rest.unwrap_or_default().get(..count);
            block.extend_from_slice(copied.ok_or(invalid("a count"))?);
            block.extend_from_slice(&input.bytes("a part of a block", len - block.len())?);
        }
        blocks.push(block.into());
    }
    Ok(Frame::Blocks { database, blocks })
}

#[cfg(test)]
mod tests {
    use quickcheck::quickcheck;

    use super::super::catch_up::AnyFrame;
    use super::*;
    use crate::replication::testing::{ToyEngine, database};

    fn frame_of(values: impl IntoIterator<Item = Vec<u8>>) -> AnyFrame {
        let mut engine = ToyEngine::new(1);
        let database = database("d");
        engine.open(database);
        let put = |(n, value): (usize, Vec<u8>)| {
            let (block, _) = engine.put(database, &format!("/readings/{n:06}"), &value);
            block.bytes().clone()
        };
        let blocks = values.into_iter().enumerate().map(put).collect();
        AnyFrame::Packed(Frame::Blocks { database, blocks })
    }

    #[test]
    fn block_costs_little_more_than_its_value_and_signature() {
        let frame = frame_of((0..60).map(|_| rand::random::<[u8; 100]>().to_vec()));
        let each = frame.encode().len() / 60;
        assert!(each <= 100 + 64 + 20, "{each} bytes");
    }

    #[test]
    fn frame_cannot_unpack_to_more_than_an_ordinary_one() {
        let bytes = frame_of(vec![vec![7; BLOCKS_FRAME_BYTES / 8]; 8]).encode();
        let error = invalid("the size of the packed blocks");
        assert_eq!(AnyFrame::decode(bytes), Err(error));
    }

    quickcheck! {
        fn blocks_arrive_unchanged_and_a_cut_or_corrupt_frame_differs(values: Vec<Vec<u8>>, at: usize) -> bool {
            let frame = frame_of(values.into_iter().take(6).chain([vec![1]]));
            let bytes = frame.encode();
            let at = at % bytes.len();
            let mut corrupt = bytes.to_vec();
            corrupt[at] ^= 0x11;
            let is_intact = |bytes| AnyFrame::decode(bytes).as_ref() == Ok(&frame);
            !is_intact(corrupt.into()) && !is_intact(bytes.slice(..at)) && is_intact(bytes)
        }
    }
}
