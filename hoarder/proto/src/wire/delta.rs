//! Delta compression of large version vectors on a `/kvdb/fleet/2` stream.
//!
//! Every quorum check returns a version vector, which has an entry for each past writer. Both ends
//! of a stream remember the last one sent for each database, so only raised entries are sent again.
//!
//! A VV of more than 64 entries in frame 6 or 7 is sent empty, after one or more messages `[64, database, reset, raised entries]`.
//! These update the VV that the stream remembers for the database, which then stands in for the empty one. Reset = 1 first
//! discards all remembered VVs.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::limits::MAX_SNAPSHOT_REPLICAS;
use crdt::{DatabaseId, VersionVector};

use super::codec::{Messages as _, Standard, invalid, messages, open};
use super::{Frame, WireError};
use crate::limits::MAX_FRAME_ENTRIES;

/// Precedes a frame and supplies its version vector.
struct Delta(DatabaseId, bool, VersionVector);

messages! { Delta: 64 (Self(database, reset, raised)) [database, reset: "the reset flag", raised] }

/// Vectors up to this size stay in their frame.
const MAX_INLINE_ENTRIES: usize = 64;
/// The maximum number of entries that one stream remembers, over all databases.
const MAX_REMEMBERED_ENTRIES: u64 = MAX_SNAPSHOT_REPLICAS;

/// The state of one end of a stream. It must see every message, in order.
#[derive(Debug, Default)]
pub struct DeltaCodec {
    vectors: BTreeMap<DatabaseId, VersionVector>,
    entries: u64,
    /// The database of the deltas received since the last frame.
    pending: Option<DatabaseId>,
}

fn vector_of(frame: &mut Frame) -> Option<(DatabaseId, &mut VersionVector)> {
    match frame {
        Frame::StateIs {
            database,
            report: Some(report),
            ..
        } => Some((*database, &mut report.vv)),
        Frame::Cover(cover) => Some((cover.database, &mut cover.vv)),
        _ => None,
    }
}

impl DeltaCodec {
    /// Whether the frame's encoding depends on the stream. Other frames may bypass the encoder.
    pub fn compresses(frame: &Frame) -> bool {
        match frame {
            Frame::StateIs {
                report: Some(report),
                ..
            } => report.vv.len() > MAX_INLINE_ENTRIES,
            Frame::Cover(cover) => cover.vv.len() > MAX_INLINE_ENTRIES,
            _ => false,
        }
    }

    /// The messages that carry the frame.
    pub fn encode(&mut self, mut frame: Frame) -> Vec<Bytes> {
        let mut messages = Vec::new();
        if Self::compresses(&frame)
            && let Some((database, vector)) = vector_of(&mut frame)
        {
            messages = self.deltas(database, std::mem::take(vector));
        }
        messages.push(frame.encode());
        messages
    }

    fn deltas(&mut self, database: DatabaseId, vector: VersionVector) -> Vec<Bytes> {
        let mut base = self.forget(&database);
        let reset =
            !vector.dominates(&base) || self.entries + vector.len() as u64 > MAX_REMEMBERED_ENTRIES;
        if reset {
            *self = Self::default();
            base = VersionVector::default();
        }
        let raised = vector.beyond(&base);
        self.remember(database, vector);
        let mut entries = raised.iter();
        let message = |part| {
            let raised = entries.by_ref().take(MAX_FRAME_ENTRIES).collect();
            Delta(database, reset && part == 0, raised).to_bytes(128)
        };
        (0..raised.len().div_ceil(MAX_FRAME_ENTRIES).max(1))
            .map(message)
            .collect()
    }

    /// Takes the next message and returns the frame that it completes, if any.
    ///
    /// # Errors
    /// When the message is malformed or exceeds a limit; the stream must then be closed.
    pub fn decode(&mut self, message: Bytes) -> Result<Option<Frame>, WireError> {
        let (.., kind) = open(message.clone())?;
        if !Delta::KINDS.contains(&kind) {
            return self.complete(Frame::decode(message)?).map(Some);
        }
        let Delta(database, reset, raised) = Delta::from_bytes(message)?;
        if reset {
            *self = Self::default();
        }
        let mut vector = self.forget(&database);
        vector.merge(&raised);
        if vector.len() <= MAX_INLINE_ENTRIES
            || self.entries + vector.len() as u64 > MAX_REMEMBERED_ENTRIES
        {
            return Err(invalid("the size of a version vector").into());
        }
        self.remember(database, vector);
        self.pending = Some(database);
        Ok(None)
    }

    fn complete(&mut self, mut frame: Frame) -> Result<Frame, WireError> {
        let Some(pending) = self.pending.take() else {
            return Ok(frame);
        };
        match (vector_of(&mut frame), self.vectors.get(&pending)) {
            (Some((database, vector)), Some(whole)) if database == pending && vector.is_empty() => {
                vector.clone_from(whole);
                Ok(frame)
            }
            _ => Err(invalid("the frame after a delta").into()),
        }
    }

    fn forget(&mut self, database: &DatabaseId) -> VersionVector {
        let vector = self.vectors.remove(database).unwrap_or_default();
        self.entries -= vector.len() as u64;
        vector
    }

    fn remember(&mut self, database: DatabaseId, vector: VersionVector) {
        self.entries += vector.len() as u64;
        self.vectors.insert(database, vector);
    }
}

#[cfg(test)]
mod tests {
    use crdt::ReplicaId;

    use super::*;
    use crate::wire::{Cover, Purpose};

    fn cover(database: u8, writers: usize) -> Frame {
        let entry = |n| (ReplicaId((n as u128).to_le_bytes()), 1);
        Frame::Cover(Cover {
            attempt: 1,
            database: DatabaseId([database; 32]),
            purpose: Purpose::HandOver,
            vv: (0..writers).map(entry).collect(),
        })
    }

    #[test]
    fn frames_arrive_whole_and_only_raised_entries_are_resent() {
        let mut sender = DeltaCodec::default();
        let mut receiver = DeltaCodec::default();
        let mut bytes_for = |database, writers| -> usize {
            let frame = cover(database, writers);
            let messages = sender.encode(frame.clone());
            let frames = messages
                .iter()
                .filter_map(|message| receiver.decode(message.clone()).unwrap());
            assert!(frames.eq([frame]), "{writers} writers");
            messages.iter().map(Bytes::len).sum()
        };
        assert!(bytes_for(1, MAX_FRAME_ENTRIES + 1) > 1 << 20);
        assert!(bytes_for(2, 100) > 1_600);
        assert!(bytes_for(1, 1) < 100);
        assert!(bytes_for(1, MAX_FRAME_ENTRIES + 2) < 100);
        assert!(bytes_for(2, 100) < 100);
        // A vector that fell, as after a rollback, must not arrive as its higher predecessor.
        assert!(bytes_for(2, 99) > 1_600);
        assert!(bytes_for(1, 100) > 1_600);
    }

    #[test]
    fn a_delta_without_its_base_or_its_frame_is_rejected() {
        let mut sender = DeltaCodec::default();
        let first = sender.encode(cover(1, 100)).remove(0);
        let second = sender.encode(cover(1, 101)).remove(0);
        assert!(DeltaCodec::default().decode(second).is_err());
        for wrong in [cover(2, 0), cover(1, 1)] {
            let mut receiver = DeltaCodec::default();
            assert_eq!(receiver.decode(first.clone()), Ok(None));
            assert!(receiver.decode(wrong.encode()).is_err());
        }
    }
}
