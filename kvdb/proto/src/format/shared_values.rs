//! Records that let a block and a row share one stored large value. A *retained* value has left its row, but is kept for its block.

use bytes::Bytes;
use crdt::internal::links::Item;
use crdt::{Block, Change, Dot, Key};

use super::layout::{Malformed, Reader, Writer};
use crate::limits::MAX_INLINE_VALUE_BYTES;

/// Precedes the bytes of a block that omits values. A whole block starts with the head of an array.
const OMITS_VALUES: u8 = 0;
/// CBOR's `undefined`, which no block contains.
const OMITTED: u8 = 0xf7;
/// Marks a retained value's key in the `values` family, in the position of the key length. No real key is this long.
const RETAINED: [u8; 2] = [0xff; 2];

/// Writes a block's record without the large values at the keys for which `is_stored` holds.
pub fn write_block(
    record: &mut Writer,
    revision: u64,
    block: &Block,
    is_stored: impl Fn(&[u8]) -> bool,
) {
    let is_large = |value: &[u8]| value.len() > MAX_INLINE_VALUE_BYTES;
    let omits = |op: &crdt::Op| matches!(&op.change, Change::Put { value, .. } if is_large(value) && is_stored(op.key.as_bytes()));
    if !block.ops().iter().any(omits) {
        record.block(revision, block);
        return;
    }
    record.version().u64(revision).put(&block.hash().0);
    record.put(&[OMITS_VALUES]);
    let mut rest = &block.bytes()[..];
    let mut previous = Item::default();
    while let Some(item) = Item::take(&mut rest) {
        // Only values are this long, and each follows its key.
        if item.has_bytes_over(MAX_INLINE_VALUE_BYTES) && is_stored(previous.content) {
            record.put(&[OMITTED]);
        } else {
            record.put(item.head).put(item.content);
        }
        previous = item;
    }
}

/// Whether the stored bytes of a block need [`restore_block`].
pub fn omits_values(stored: &[u8]) -> bool {
    stored.first() == Some(&OMITS_VALUES)
}

/// Puts the omitted values back. The inner error is a missing value or a malformed record.
///
/// # Errors
/// `value_at` fails.
pub fn restore_block<E>(
    stored: &[u8],
    mut value_at: impl FnMut(&Key) -> Result<Option<Bytes>, E>,
) -> Result<Result<Bytes, Malformed>, E> {
    let mut rest = stored.get(1..).unwrap_or_default();
    let mut previous = Item::default();
    let mut block = Vec::with_capacity(stored.len());
    while let Some(item) = Item::take(&mut rest) {
        if item.head == [OMITTED] {
            let key = Key::from_stored(previous.content).ok();
            let Some(value) = key.as_ref().map(&mut value_at).transpose()?.flatten() else {
                return Ok(Err(Malformed("a value of the block is missing")));
            };
            match u16::try_from(value.len()) {
                Ok(len) => block.extend([0x59].into_iter().chain(len.to_be_bytes())),
                Err(_) => block.extend([0x5a].into_iter().chain(length(&value).to_be_bytes())),
            }
            block.extend_from_slice(&value);
        } else {
            block.extend_from_slice(item.head);
            block.extend_from_slice(item.content);
        }
        previous = item;
    }
    Ok(Ok(block.into()))
}

/// A value has at most 1 MiB.
fn length(value: &[u8]) -> u32 {
    u32::try_from(value.len()).unwrap_or(u32::MAX)
}

/// The key of the record that counts the bytes of the retained values of a value number.
pub fn retained_bytes_key(values: u32) -> Vec<u8> {
    [&values.to_be_bytes()[..], &RETAINED].concat()
}

/// The common prefix of the keys of a block's retained values. The value's own key follows it.
pub fn retained_prefix(values: u32, dot: &Dot) -> Vec<u8> {
    let seq = dot.seq.to_be_bytes();
    [&values.to_be_bytes()[..], &RETAINED, &dot.replica.0, &seq].concat()
}

/// The seq and the key of a retained value.
///
/// # Errors
/// The key is malformed.
pub fn read_retained_key(key: &[u8]) -> Result<(u64, Key), Malformed> {
    let mut reader = Reader::key(key);
    reader.array::<{ 4 + RETAINED.len() + 16 }>()?;
    let seq = reader.u64()?;
    let key = Key::from_stored(reader.rest());
    Ok((
        seq,
        key.map_err(|_| Malformed("its key is not in normal form"))?,
    ))
}

/// The length of a retained value, or of all of them.
///
/// # Errors
/// The record is malformed.
pub fn read_retained_bytes(record: &[u8]) -> Result<u64, Malformed> {
    let mut reader = Reader::record(record)?;
    let bytes = reader.u64()?;
    reader.end().map(|()| bytes)
}
