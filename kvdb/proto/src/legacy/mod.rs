//! Code that only peers of release 0.5.0 or earlier reach: the transfer of whole snapshots. Current peers catch up by comparing rows.
//!
//! The frames are in `wire/snapshot.rs`, because a current peer also sends one of them, `End`, to release a view.

mod snapshot_receiver;
mod snapshot_sender;

use crdt::{Cursor, DatabaseId, SnapshotId, SnapshotWrite};

use crate::PeerId;
use crate::wire::{EndReason, SnapshotFrame};
pub(crate) use snapshot_receiver::{SnapshotReceiver, StagingEnd, TransferSession};
pub use snapshot_sender::ReadChunk;
pub(crate) use snapshot_sender::{InvalidAck, SnapshotSender};

/// What the sender or the receiver needs done. Each variant becomes one output of the sync machine.
#[derive(Debug)]
pub(crate) enum TransferEffect {
    Send(PeerId, DatabaseId, SnapshotFrame),
    OpenView(SnapshotId, DatabaseId),
    ReadView(SnapshotId, Cursor),
    CloseView(SnapshotId),
    Stage(DatabaseId, SnapshotId, SnapshotWrite),
    /// The peer's request was refused, because this node is sending too many snapshots.
    Busy(PeerId, DatabaseId),
}

/// Collects effects in the order in which they must run.
pub(crate) trait TransferOutbox {
    fn emit(&mut self, effect: TransferEffect);

    fn send(&mut self, peer: PeerId, database: DatabaseId, frame: SnapshotFrame) {
        self.emit(TransferEffect::Send(peer, database, frame));
    }

    fn send_end(&mut self, peer: PeerId, database: DatabaseId, id: SnapshotId, reason: EndReason) {
        self.send(peer, database, SnapshotFrame::End { id, reason });
    }
}
