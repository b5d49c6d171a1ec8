//! Snapshot frames, kinds 16 to 20: transfer a whole replica to a peer that needs compacted history.
//!
//! Current peers send only `End`, to release the view of a catch-up pass. The others are for release 0.5.0 and earlier.

use bytes::Bytes;
use crdt::SnapshotId;

use crate::codec::{Blob, OneOf, Standard, records};
use crate::limits::replication::MAX_PLACE_BYTES;

/// The resume position of an interrupted snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resume {
    /// The snapshot.
    pub id: SnapshotId,
    /// The number of chunks that the receiver has staged.
    pub index: u64,
    /// The cursor of the next chunk, as the sender encoded it.
    pub at: Bytes,
}

/// A chunk's position in its snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkName {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its number, from 0.
    pub index: u64,
    /// The cursor of the next chunk; empty after the last chunk.
    pub next: Bytes,
}

/// Why a transfer ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    /// The receiver has joined the snapshot.
    Joined,
    /// The receiver does not want it any more.
    Unwanted,
    /// The sender has too many transfers now; ask again later.
    Busy,
    /// The sender cannot read, or has closed the database.
    Unable,
}

/// A frame of a snapshot's transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotFrame {
    /// Requests or resumes a snapshot from a peer that has compacted the needed history.
    Want(Option<Resume>),
    /// The snapshot header and starting chunk, which is 0 if the requested snapshot cannot be resumed.
    Head {
        /// The next chunk.
        index: u64,
        /// The snapshot's head.
        head: Bytes,
    },
    /// A chunk whose hash is not yet verified.
    Chunk {
        /// The chunk's position in its snapshot.
        name: ChunkName,
        /// Its hash.
        hash: [u8; 32],
        /// Its bytes.
        bytes: Bytes,
    },
    /// The receiver has staged all chunks before `index`, which advances the sender's window.
    Taken {
        /// The snapshot.
        id: SnapshotId,
        /// The next chunk.
        index: u64,
    },
    /// Ends or cancels the transfer.
    End {
        /// The snapshot.
        id: SnapshotId,
        /// The reason.
        reason: EndReason,
    },
}

impl SnapshotFrame {
    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Chunk { name, bytes, .. } => name.next.len() + bytes.len(),
            Self::Head { head, .. } => head.len(),
            Self::Want(Some(resume)) => resume.at.len(),
            _ => 0,
        }
    }
}

records! {
    SnapshotId [boot: "a boot id", view: "a view"];
    Resume [id, index: "a chunk", at: Blob("a place", MAX_PLACE_BYTES)];
    ChunkName [id, index: "a chunk", next: Blob("a place", MAX_PLACE_BYTES)];
}

pub(super) const END_REASON: OneOf<EndReason> = {
    use EndReason::{Busy, Joined, Unable, Unwanted};
    OneOf("a reason", &[Joined, Unwanted, Busy, Unable])
};
