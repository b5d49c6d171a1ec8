//! Wire formats in deterministic CBOR: heartbeats, `/kvdb/fleet/2` and `/kvdb/fleet-read/1`.

mod agreement;
mod call;
pub(crate) mod codec;
mod delegation;
mod delta;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
mod heartbeat;
pub(crate) mod impairments;
pub(crate) mod ops;
mod payload;
mod read;
pub(crate) mod selection;
#[cfg(test)]
mod tests;
mod time;
mod values;

use bytes::Bytes;
use crdt::codec::cbor::{CborError, Reader, Writer};
use crdt::{DatabaseId, ReplicaId, VersionVector};
use kvdb_proto::PeerId;
use thiserror::Error;

pub(crate) use agreement::{Message, Vote};
pub(crate) use call::Body;
pub use call::{Answer, Operation};
pub(crate) use delegation::{Delegation, WriteVerdict};
pub use delta::DeltaCodec;
pub use frame::{Code, Cover, CoverAnswer, Frame, Purpose, Report, Verdict, frame_len, header};
#[cfg(any(test, feature = "fuzzing"))]
pub use fuzzing::read_any;
pub use heartbeat::Heartbeat;
pub(crate) use ops::sets_expiry;
pub use ops::{decode_ops, encode_ops};
pub use payload::Refusal;
pub use payload::{Get, decode_entry, decode_outcomes, encode_entry, encode_outcomes};
pub(crate) use time::{Standing, TimeMessage, TimeReport};

use crate::limits::{MAX_FRAME_BYTES, MAX_FRAME_ENTRIES, MAX_MEMBERS, MAX_PEER_BYTES};
use crate::{Epoch, StoreId};

/// Why a frame or heartbeat could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WireError {
    /// The CBOR is malformed or does not match the frame kind.
    #[error("malformed: {0}")]
    Cbor(#[from] CborError),
    /// A kind that this version does not know.
    #[error("unknown kind {kind}")]
    UnknownKind {
        /// The number found.
        kind: u64,
    },
    /// The frame length is out of range.
    #[error("invalid frame length {bytes}; expected 1 to {MAX_FRAME_BYTES} bytes")]
    FrameLength {
        /// The length found.
        bytes: u64,
    },
    /// A field has an invalid value.
    #[error("invalid value for {what}")]
    Value {
        /// The field.
        what: &'static str,
    },
}

pub(crate) fn invalid(what: &'static str) -> WireError {
    WireError::Value { what }
}

pub(crate) fn check_length(bytes: &[u8], limit: usize) -> Result<(), WireError> {
    if bytes.len() > limit {
        let bytes = bytes.len() as u64;
        return Err(WireError::FrameLength { bytes });
    }
    Ok(())
}

/// An unsigned integer that must fit `T`.
pub(crate) fn number<T: TryFrom<u64>>(
    reader: &mut Reader,
    what: &'static str,
) -> Result<T, WireError> {
    T::try_from(reader.uint(what)?).map_err(|_| invalid(what))
}

/// One of `values`, encoded as its index.
pub(crate) fn one_of<T: Copy>(
    reader: &mut Reader,
    what: &'static str,
    values: &[T],
) -> Result<T, WireError> {
    let index: usize = number(reader, what)?;
    values.get(index).copied().ok_or(invalid(what))
}

/// Reverses [`one_of`].
pub(crate) fn index_of<T: PartialEq>(value: &T, values: &[T]) -> u64 {
    values.iter().position(|known| known == value).unwrap_or(0) as u64
}

pub(crate) fn flag(reader: &mut Reader, what: &'static str) -> Result<bool, WireError> {
    one_of(reader, what, &[false, true])
}

pub(crate) fn store(reader: &mut Reader) -> Result<StoreId, WireError> {
    Ok(StoreId(reader.bytes_of("a store id")?))
}

pub(crate) fn peer(reader: &mut Reader) -> Result<PeerId, WireError> {
    optional_peer(reader)?.ok_or(invalid("a peer id"))
}

/// A peer, or the empty string for none.
pub(crate) fn optional_peer(reader: &mut Reader) -> Result<Option<PeerId>, WireError> {
    let bytes = reader.bytes("a peer id", MAX_PEER_BYTES)?;
    if bytes.is_empty() {
        return Ok(None);
    }
    PeerId::from_bytes(&bytes)
        .map(Some)
        .map_err(|_| invalid("a peer id"))
}

pub(crate) fn write_optional_peer(writer: &mut Writer, peer: Option<&PeerId>) {
    writer.bytes(&peer.map(|peer| peer.to_bytes()).unwrap_or_default());
}

fn database(reader: &mut Reader) -> Result<DatabaseId, WireError> {
    Ok(DatabaseId(reader.bytes_of("a database id")?))
}

fn epoch(reader: &mut Reader) -> Result<Epoch, WireError> {
    Ok(Epoch(reader.bytes_of("an epoch")?))
}

/// Members, ascending and unique.
pub(crate) fn peers(reader: &mut Reader) -> Result<Vec<PeerId>, WireError> {
    let count = reader.array("members", MAX_MEMBERS)?;
    let mut peers: Vec<PeerId> = Vec::with_capacity(count);
    for _ in 0..count {
        let peer = peer(reader)?;
        if peers.last().is_some_and(|last| *last >= peer) {
            return Err(invalid("the order of members"));
        }
        peers.push(peer);
    }
    Ok(peers)
}

pub(crate) fn write_peers<'a>(writer: &'a mut Writer, peers: &[PeerId]) -> &'a mut Writer {
    writer.array(peers.len());
    for peer in peers {
        writer.bytes(&peer.to_bytes());
    }
    writer
}

/// A version vector as `[replica, seq, …]`, ascending, no seq 0.
fn vv(reader: &mut Reader) -> Result<VersionVector, WireError> {
    let items = reader.array("entries", 2 * MAX_FRAME_ENTRIES)?;
    if items % 2 == 1 {
        return Err(invalid("the number of entries"));
    }
    let mut vector = VersionVector::default();
    let mut last = None;
    for _ in 0..items / 2 {
        let replica = ReplicaId(reader.bytes_of("a replica")?);
        let seq = reader.uint("a seq")?;
        if seq == 0 || last.is_some_and(|last| last >= replica) {
            return Err(invalid("an entry"));
        }
        last = Some(replica);
        vector.raise(replica, seq);
    }
    Ok(vector)
}

fn write_vv(writer: &mut Writer, vector: &VersionVector) {
    writer.array(vector.len() * 2);
    for (replica, seq) in vector.iter() {
        writer.bytes(&replica.0).uint(seq);
    }
}

pub(crate) fn fields(found: usize, wanted: usize) -> Result<(), WireError> {
    if found == wanted {
        Ok(())
    } else {
        Err(invalid("the number of fields"))
    }
}

/// Reads `[kind, …]`: the number of items and the kind.
pub(crate) fn open(bytes: Bytes) -> Result<(Reader, usize, u64), WireError> {
    let mut reader = Reader::new(bytes);
    let count = reader.array("a frame", 16)?;
    if count == 0 {
        return Err(invalid("the number of fields"));
    }
    let kind = reader.uint("a kind")?;
    Ok((reader, count, kind))
}
