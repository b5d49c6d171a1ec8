//! The point-in-time views from which a node sends rows to its peers.

use crdt::snapshot::SnapshotHead;
use crdt::{SnapshotId, VersionVector};

/// Views count from 1, so no transfer has this id.
pub(crate) const NO_VIEW: SnapshotId = SnapshotId { boot: 0, view: 0 };

/// A view that was opened for a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedView {
    /// The snapshot's head.
    pub head: SnapshotHead,
    /// Its version vector.
    pub vv: VersionVector,
    /// Its log's last revision.
    pub revision: u64,
}

/// Issues the ids of a node's views.
#[derive(Debug, Default)]
pub(crate) struct ViewIds {
    /// Random for each process start.
    boot: u64,
    issued: u64,
}

impl ViewIds {
    pub(crate) fn new(boot: u64) -> Self {
        Self { boot, issued: 0 }
    }

    /// The id that [`Self::issue`] returns next.
    pub(crate) fn peek(&self) -> SnapshotId {
        SnapshotId {
            boot: self.boot,
            view: self.issued + 1,
        }
    }

    pub(crate) fn issue(&mut self) -> SnapshotId {
        let id = self.peek();
        self.issued += 1;
        id
    }
}
