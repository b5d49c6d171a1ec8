//! Receives whole snapshots from peers of release 0.5.0 or earlier, and stages their chunks in order.
//!
//! The receiver runs one transfer per database, and resumes only if the sender still has the same view.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use crdt::snapshot::{Chunk, SnapshotHead};
use crdt::{DatabaseId, SnapshotId, SnapshotWrite};

use super::{TransferEffect, TransferOutbox};
use crate::PeerId;
use crate::ids::SessionId;
use crate::limits::replication::{SNAPSHOT_STALL, SNAPSHOT_WINDOW_CHUNKS};
use crate::moment::Moment;
use crate::wire::{ChunkName, EndReason, Resume, SnapshotFrame};

/// The session that carries a transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TransferSession {
    pub(crate) session: SessionId,
    pub(crate) peer: PeerId,
    pub(crate) database: DatabaseId,
}

/// How a staging write has ended its transfer.
pub(crate) enum StagingEnd {
    /// The last chunk is staged.
    Complete,
    /// The store refused the write. `peer` is the sender, if the transfer was still running.
    Failed { peer: Option<PeerId> },
}

/// An incoming snapshot.
#[derive(Debug)]
struct Receiving {
    session: SessionId,
    peer: PeerId,
    /// Known once the header has arrived.
    id: Option<SnapshotId>,
    /// The next chunk to come.
    next: u64,
    /// The final chunk has arrived.
    ended: bool,
    /// Staging writes, submitted one at a time.
    queue: VecDeque<SnapshotWrite>,
    /// When the last frame arrived.
    received_at: Moment,
    /// The peer's `Arrivals::bulk` at the last stall check. If it has grown since, the link is slow rather than stalled.
    bulk: u64,
}

/// A staging write that is on its way to the engine.
#[derive(Debug)]
struct PendingWrite {
    id: SnapshotId,
    /// It completes the snapshot, which the engine then joins by itself.
    is_last: bool,
}

/// A node's incoming snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    receiving: BTreeMap<DatabaseId, Receiving>,
    /// Staging writes in flight to the engine. A new transfer waits for them.
    writing: BTreeMap<DatabaseId, PendingWrite>,
    /// The resume point of each partially staged snapshot.
    staged: BTreeMap<DatabaseId, Resume>,
}

impl SnapshotReceiver {
    pub(crate) fn is_receiving(&self, database: &DatabaseId) -> bool {
        self.receiving.contains_key(database)
    }

    pub(crate) fn is_writing(&self, database: &DatabaseId) -> bool {
        self.writing.contains_key(database)
    }

    /// Whether the last chunk of a snapshot is on its way to the engine.
    pub(crate) fn is_writing_last(&self, database: &DatabaseId) -> bool {
        self.writing.get(database).is_some_and(|it| it.is_last)
    }

    pub(crate) fn has_resume_point(&self, database: &DatabaseId) -> bool {
        self.staged.contains_key(database)
    }

    pub(crate) fn forget_resume_point(&mut self, database: &DatabaseId) {
        self.staged.remove(database);
    }

    pub(crate) fn resume_at(
        &mut self,
        database: DatabaseId,
        id: SnapshotId,
        index: u64,
        at: Bytes,
    ) {
        self.staged.insert(database, Resume { id, index, at });
    }

    pub(crate) fn wake(&self) -> Option<Moment> {
        let running = self.receiving.values().filter(|one| !one.ended);
        running.map(|one| one.received_at + SNAPSHOT_STALL).min()
    }

    /// Requests a snapshot, from the resume point if there is one. `bulk` is the peer's `Arrivals::bulk`.
    pub(crate) fn request(
        &mut self,
        over: TransferSession,
        bulk: u64,
        now: Moment,
        out: &mut impl TransferOutbox,
    ) {
        let TransferSession {
            session,
            peer,
            database,
        } = over;
        let receiving = Receiving {
            session,
            peer,
            id: None,
            next: 0,
            ended: false,
            queue: VecDeque::new(),
            received_at: now,
            bulk,
        };
        self.receiving.insert(database, receiving);
        let resume = self
            .staged
            .get(&database)
            .filter(|staged| staged.index > 0)
            .cloned();
        out.send(peer, database, SnapshotFrame::Want(resume));
    }

    /// Checks a header. Returns the snapshot's id, `None` if the transfer was abandoned, or the sender's protocol violation.
    pub(crate) fn head(
        &mut self,
        over: TransferSession,
        index: u64,
        bytes: Bytes,
        now: Moment,
        out: &mut impl TransferOutbox,
    ) -> Result<Option<SnapshotId>, String> {
        let TransferSession {
            session,
            peer,
            database,
        } = over;
        let head = SnapshotHead::decode(bytes);
        let receiving = self.receiving.get_mut(&database);
        let Some(receiving) = receiving.filter(|one| one.session == session && !one.ended) else {
            // The transfer was abandoned; let the sender release its view.
            if let Ok(head) = head {
                out.send_end(peer, database, head.id, EndReason::Unwanted);
            }
            return Ok(None);
        };
        let head = match head {
            // On a slow link, a repeated request may get a second response with a different view.
            Ok(head) if receiving.id != Some(head.id) => head,
            Ok(_) => return Err("duplicate header".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        let resumes = self
            .staged
            .get(&database)
            .is_some_and(|staged| staged.id == head.id && staged.index == index);
        if index > 0 && !resumes {
            return Err("the header resumes a different transfer".to_owned());
        }
        receiving.queue.clear();
        receiving.id = Some(head.id);
        receiving.next = index;
        receiving.received_at = now;
        Ok(Some(head.id))
    }

    /// Stages the header of a transfer that starts at its first chunk.
    pub(crate) fn begin(
        &mut self,
        database: DatabaseId,
        id: SnapshotId,
        head: Bytes,
        out: &mut impl TransferOutbox,
    ) {
        if let Some(receiving) = self.receiving.get_mut(&database) {
            receiving.queue.push_back(SnapshotWrite::Begin { head });
            self.resume_at(database, id, 0, Bytes::new());
            self.stage_next(database, out);
        }
    }

    /// Queues a chunk for staging, or returns the sender's protocol violation.
    pub(crate) fn chunk(
        &mut self,
        over: TransferSession,
        name: ChunkName,
        chunk: &Chunk,
        now: Moment,
        out: &mut impl TransferOutbox,
    ) -> Result<(), String> {
        let TransferSession {
            session, database, ..
        } = over;
        let Some(receiving) = self.receiving.get_mut(&database) else {
            return Ok(());
        };
        if receiving.session != session || receiving.id != Some(name.id) {
            // The chunk belongs to an abandoned transfer.
            return Ok(());
        }
        let staged = self.staged.get(&database).map_or(0, |staged| staged.index);
        if receiving.ended
            || name.index != receiving.next
            || name.index >= staged + SNAPSHOT_WINDOW_CHUNKS
        {
            let cause = format!("received chunk {}, expected {}", name.index, receiving.next);
            return Err(cause);
        }
        receiving.next += 1;
        receiving.ended = name.next.is_empty();
        receiving.received_at = now;
        let ChunkName { index, next, .. } = name;
        receiving.queue.push_back(SnapshotWrite::Chunk {
            index,
            next,
            bytes: chunk.bytes().clone(),
        });
        self.stage_next(database, out);
        Ok(())
    }

    fn stage_next(&mut self, database: DatabaseId, out: &mut impl TransferOutbox) {
        let Some(receiving) = self.receiving.get_mut(&database) else {
            return;
        };
        let Some(id) = receiving
            .id
            .filter(|_| !self.writing.contains_key(&database))
        else {
            return;
        };
        if let Some(write) = receiving.queue.pop_front() {
            let is_last = receiving.ended && receiving.queue.is_empty();
            self.writing.insert(database, PendingWrite { id, is_last });
            out.emit(TransferEffect::Stage(database, id, write));
        }
    }

    /// Handles the result of a staging write.
    pub(crate) fn staged(
        &mut self,
        database: DatabaseId,
        id: SnapshotId,
        written: Option<SnapshotWrite>,
        out: &mut impl TransferOutbox,
    ) -> Option<StagingEnd> {
        // The join's outcome may arrive before this result.
        if self.writing.get(&database).map(|it| it.id) != Some(id) {
            return None;
        }
        self.writing.remove(&database);
        let receiving = self.receiving.get(&database);
        if receiving.is_some_and(|one| one.id != Some(id)) {
            // The sender restarted the transfer.
            self.stage_next(database, out);
            return None;
        }
        let peer = receiving.map(|one| one.peer);
        let Some(written) = written else {
            self.receiving.remove(&database);
            self.staged.remove(&database);
            return Some(StagingEnd::Failed { peer });
        };
        if let SnapshotWrite::Chunk { index, next, .. } = written {
            let index = index + 1;
            let ended = next.is_empty();
            if let Some(peer) = peer {
                out.send(peer, database, SnapshotFrame::Taken { id, index });
            }
            if ended {
                // The snapshot is complete, and the engine joins it even if the sender disconnects.
                self.receiving.remove(&database);
                self.staged.remove(&database);
                return Some(StagingEnd::Complete);
            }
            self.resume_at(database, id, index, next);
        }
        self.stage_next(database, out);
        None
    }

    /// Forgets a snapshot whose join has ended, which may be reported before the result of its last staging write.
    pub(crate) fn join_ended(&mut self, database: DatabaseId) {
        self.staged.remove(&database);
        if self.receiving.get(&database).is_some_and(|one| one.ended) {
            self.receiving.remove(&database);
        }
        if self.is_writing_last(&database) {
            self.writing.remove(&database);
        }
    }

    /// Ends a transfer without notifying its sender. The resume point stays.
    pub(crate) fn abandon(&mut self, database: &DatabaseId) {
        self.receiving.remove(database);
    }

    /// As [`Self::abandon`], and lets the sender release its view.
    pub(crate) fn cancel(&mut self, database: DatabaseId, out: &mut impl TransferOutbox) {
        if let Some(Receiving {
            peer, id: Some(id), ..
        }) = self.receiving.remove(&database)
        {
            out.send_end(peer, database, id, EndReason::Unwanted);
        }
    }

    /// The sender of the database's transfer.
    pub(crate) fn sender(&self, database: &DatabaseId) -> Option<PeerId> {
        self.receiving.get(database).map(|it| it.peer)
    }

    /// Whether the database's transfer runs over this session.
    pub(crate) fn uses_session(&self, database: &DatabaseId, session: SessionId) -> bool {
        self.receiving
            .get(database)
            .is_some_and(|one| one.session == session)
    }

    /// Whether a frame about snapshot `id` on this session belongs to the database's transfer. Before the header, any id does.
    pub(crate) fn expects(
        &self,
        database: &DatabaseId,
        session: SessionId,
        id: SnapshotId,
    ) -> bool {
        self.receiving
            .get(database)
            .is_some_and(|one| one.session == session && one.id.is_none_or(|ours| ours == id))
    }

    /// Returns the databases whose transfers have stalled. `bulk_of` gives a peer's `Arrivals::bulk`.
    pub(crate) fn check_stalls(
        &mut self,
        bulk_of: impl Fn(&PeerId) -> u64,
        now: Moment,
    ) -> Vec<DatabaseId> {
        for one in self.receiving.values_mut() {
            // Bulk data from the sender counts as progress: on a slow link a chunk takes long, and may wait behind other databases' chunks.
            let bulk = bulk_of(&one.peer);
            if one.received_at + SNAPSHOT_STALL <= now
                && std::mem::replace(&mut one.bulk, bulk) != bulk
            {
                one.received_at = now;
            }
        }
        let stalled = self
            .receiving
            .iter()
            .filter(|(_, one)| !one.ended && one.received_at + SNAPSHOT_STALL <= now);
        stalled.map(|(database, _)| *database).collect()
    }
}
