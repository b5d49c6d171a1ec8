//! Snapshots: chunked state transfer for a replica that needs compacted history.
//!
//! A snapshot is one consistent view of a replica: version vector, heads, requests and rows, in this order, cut into
//! chunks. Joining it gives exactly the state of the union of both merged sets ([`Row::join`], [`Heads::join`]).

pub(crate) mod codec;
mod in_place;
mod join;
pub(crate) mod purpose;
mod read;

use thiserror::Error;

use crate::data::block::RequestId;
use crate::data::clock::Stamp;
use crate::data::codec::cbor::CborError;
use crate::data::dot::{Dot, ReplicaId, VersionVector};
use crate::data::heads::Heads;
use crate::data::key::Key;
use crate::data::limits::MAX_SNAPSHOT_REPLICAS;
use crate::data::row::Digest;
use crate::util::mutation::{Mutation, active};

pub use codec::{Chunk, chunk_hash};
pub(crate) use join::RowTotals;
pub use join::{JoinError, JoinPiece, Joined, SnapshotJoin};
pub use purpose::Purpose;
pub use read::{Piece, SnapshotReadError, read_piece, snapshot_head};

#[cfg(doc)]
use crate::data::row::Row;

/// Identifies one view on one sender. A transfer can resume only from the same view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    /// The sender's boot id: random for each start, below 2^63.
    pub boot: u64,
    /// The view's number within that boot; below 2^63.
    pub view: u64,
}

impl std::fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{}", self.boot, self.view)
    }
}

/// The snapshot header, against which the received data is verified before the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotHead {
    /// Its id.
    pub id: SnapshotId,
    /// The latest stamp that the sender issued or observed.
    pub clock: Stamp,
    /// The sum of all checks.
    pub digest: Digest,
    /// Number of keys.
    pub keys: u64,
    /// Number of version vector entries.
    pub replicas: u64,
    /// Number of heads.
    pub heads: u64,
}

/// A position in a snapshot: a section and the last item read. What follows a cursor depends only on the view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cursor {
    /// In the version vector, after this replica.
    Replicas(Option<ReplicaId>),
    /// In the heads, after this one.
    Heads(Option<Dot>),
    /// In the requests, after this one.
    Requests(Option<RequestId>),
    /// In the rows, after this key.
    Rows(Option<Key>),
    /// In the row of this key, after this sibling.
    Row(Key, Dot),
}

impl Cursor {
    /// The beginning of every snapshot.
    pub const START: Self = Self::Replicas(None);
}

/// Why snapshot data is invalid. The sender or its disk is at fault.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The CBOR is malformed or has the wrong structure.
    #[error("malformed: {0}")]
    Cbor(#[from] CborError),
    /// The chunk does not match its hash.
    #[error("snapshot chunk hash mismatch")]
    Hash,
    /// A field has an invalid value.
    #[error("invalid value for {what}")]
    Value {
        /// The field.
        what: &'static str,
    },
    /// The header announces too many replicas or heads.
    #[error("the snapshot has {count} {what}, the limit is {limit}", limit = MAX_SNAPSHOT_REPLICAS)]
    TooMany {
        /// The kind of item.
        what: &'static str,
        /// Their number.
        count: u64,
    },
    /// Items are not in ascending order.
    #[error("{what} are out of order")]
    Order {
        /// The items.
        what: &'static str,
    },
    /// A sibling's checksum does not match its value.
    #[error("checksum mismatch for sibling {dot} at {key}: the value is corrupt")]
    Check {
        /// The key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
    /// A dot is not covered by the snapshot's version vector.
    #[error("{what} {dot} is not covered by the snapshot's version vector")]
    NotCovered {
        /// The kind of item that has the dot.
        what: &'static str,
        /// The uncovered dot.
        dot: Dot,
    },
    /// The received data does not match a total in the header.
    #[error("{what} does not match the snapshot header")]
    Total {
        /// The total that differs.
        what: &'static str,
    },
}

impl Heads {
    /// The heads of the union of two merged sets, by the rule of [`crate::Row::join`].
    #[must_use]
    pub fn join(
        mine: &Self,
        my_vv: &VersionVector,
        theirs: &Self,
        their_vv: &VersionVector,
    ) -> Self {
        let all = active(Mutation::SnapshotHeadsAdded);
        let kept = mine
            .iter()
            .filter(|(dot, _)| all || theirs.get(dot).is_some() || !their_vv.covers(dot));
        let added = theirs
            .iter()
            .filter(|(dot, _)| mine.get(dot).is_some() || !my_vv.covers(dot));
        kept.chain(added).map(|(dot, head)| (*dot, *head)).collect()
    }
}
