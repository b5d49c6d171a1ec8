//! Sends whole snapshots, chunk by chunk, to peers of release 0.5.0 or earlier.
//!
//! The sender keeps its view, and pins the history after it, while the receiver may still resume.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::snapshot::{Chunk, SnapshotHead};
use crdt::{Cursor, DatabaseId, SnapshotId};

use super::{TransferEffect, TransferOutbox};
use crate::PeerId;
use crate::engine::views::{OpenedView, ViewIds};
use crate::ids::PeerReplica;
use crate::limits::replication::{
    MAX_SNAPSHOT_VIEWS, MAX_SNAPSHOTS_SERVED, SNAPSHOT_CHUNK_TIME, SNAPSHOT_KEEP, SNAPSHOT_STALL,
    SNAPSHOT_WINDOW_CHUNKS,
};
use crate::moment::Moment;
use crate::wire::{ChunkName, EndReason, Resume, SnapshotFrame};

/// A chunk that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadChunk {
    /// Its bytes.
    pub bytes: Bytes,
    /// Their hash.
    pub hash: [u8; 32],
    /// The cursor of the next chunk; `None` after the last chunk.
    pub next: Option<Cursor>,
}

/// A chunk that is ready for [`SnapshotSender::send_chunk`].
pub(crate) struct OutgoingChunk {
    pub(crate) peer: PeerId,
    database: DatabaseId,
    name: ChunkName,
    hash: [u8; 32],
    bytes: Bytes,
}

impl OutgoingChunk {
    /// Whether the chunk has a row that a peer of format version 1 cannot read.
    pub(crate) fn needs_format_2(&self) -> bool {
        let rows = Chunk::verify(&self.database, self.hash, self.bytes.clone())
            .and_then(|it| it.rows(&self.database));
        rows.is_ok_and(|rows| {
            rows.iter()
                .any(|(key, row)| key.is_reserved() || row.is_touched())
        })
    }
}

/// An acknowledgement below an earlier one, or of more chunks than were sent.
pub(crate) struct InvalidAck;

/// An outgoing snapshot.
#[derive(Debug)]
struct Serving {
    peer: PeerId,
    database: DatabaseId,
    /// Its head and version vector, once the view is open.
    opened: Option<OpenedView>,
    /// Where the next chunk begins; `None` when all are sent.
    next: Option<Cursor>,
    /// Chunks sent.
    sent: u64,
    /// Chunks that the receiver has staged.
    taken: u64,
    reading: bool,
    /// The receiver disconnected and may resume.
    disconnected: bool,
    /// The time of the first request.
    began: Moment,
    /// The time of the last acknowledgement, or of the first request.
    progressed_at: Moment,
}

impl Serving {
    /// The receiver has everything, and the view is closed.
    fn is_done(&self) -> bool {
        self.next.is_none() && self.taken == self.sent
    }

    /// When the view expires without further progress. A minimum average rate keeps a slow receiver
    /// from pinning the view and its history indefinitely.
    fn expires_at(&self) -> Moment {
        let taken = u32::try_from(self.taken).unwrap_or(u32::MAX);
        (self.progressed_at + SNAPSHOT_KEEP)
            .min(self.began + SNAPSHOT_KEEP + SNAPSHOT_CHUNK_TIME.saturating_mul(taken))
    }

    /// Whether the transfer is making progress.
    fn is_active(&self, now: Moment) -> bool {
        !self.disconnected && !self.is_done() && now < self.progressed_at + SNAPSHOT_STALL
    }
}

/// A node's outgoing snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    serving: BTreeMap<SnapshotId, Serving>,
}

impl SnapshotSender {
    fn served(&self, matches: impl Fn(&Serving) -> bool) -> Vec<SnapshotId> {
        let found = self.serving.iter().filter(|(_, serving)| matches(serving));
        found.map(|(id, _)| *id).collect()
    }

    pub(crate) fn open_views(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        self.serving
            .values()
            .filter(move |serving| serving.database == database)
            .filter_map(|serving| serving.opened.as_ref())
    }

    pub(crate) fn wake(&self) -> Option<Moment> {
        self.serving.values().map(Serving::expires_at).min()
    }

    /// Resumes the peer's transfer if its view is still open, and otherwise starts a new one.
    pub(crate) fn wanted(
        &mut self,
        PeerReplica { peer, database }: PeerReplica,
        resume: Option<Resume>,
        views: &mut ViewIds,
        now: Moment,
        out: &mut impl TransferOutbox,
    ) {
        let mine = |serving: &Serving| serving.peer == peer && serving.database == database;
        let answered = |serving: &Serving| {
            serving.opened.is_some() && !serving.disconnected && !serving.is_done()
        };
        if self
            .serving
            .values()
            .any(|serving| mine(serving) && answered(serving))
        {
            // A duplicate request on a slow link: a receiver that abandons a transfer sends `End`
            // first.
            return;
        }
        if let Some(Resume { id, index, at }) = resume.clone()
            && let Some(serving) = self.serving.get_mut(&id).filter(|serving| mine(serving))
            && let Some(opened) = serving.opened.as_ref()
            && let Ok(at) = Cursor::decode(at)
            && !serving.is_done()
            // Rewinding past acknowledged chunks could pin the view indefinitely.
            && (serving.taken..=serving.sent).contains(&index)
        {
            let head = opened.head.encode();
            if index > serving.taken {
                serving.progressed_at = now;
            }
            serving.next = Some(at);
            serving.sent = index;
            serving.taken = index;
            serving.disconnected = false;
            out.send(peer, database, SnapshotFrame::Head { index, head });
            self.read_next_chunk(id, out);
            return;
        }
        for id in self.served(mine) {
            self.stop_serving(id, out);
        }
        let id = views.peek();
        if self
            .serving
            .values()
            .filter(|serving| serving.is_active(now))
            .count()
            >= MAX_SNAPSHOTS_SERVED
        {
            out.send_end(peer, database, id, EndReason::Busy);
            out.emit(TransferEffect::Busy(peer, database));
            return;
        }
        if self.serving.len() >= MAX_SNAPSHOT_VIEWS {
            // Evict the transfer that has been idle longest.
            let idle = self
                .serving
                .iter()
                .filter(|(_, serving)| !serving.is_active(now));
            let longest = idle
                .min_by_key(|(_, serving)| serving.progressed_at)
                .map(|(id, _)| *id);
            if let Some(id) = longest {
                self.abort_serving(id, out);
            }
        }
        views.issue();
        let (id, index, at) = match resume {
            Some(Resume { id, index, at }) if active(Mutation::SnapshotOtherView) => {
                (id, index, Cursor::decode(at).unwrap_or(Cursor::START))
            }
            _ => (id, 0, Cursor::START),
        };
        let serving = Serving {
            peer,
            database,
            opened: None,
            next: Some(at),
            sent: index,
            taken: index,
            reading: false,
            disconnected: false,
            began: now,
            progressed_at: now,
        };
        self.serving.insert(id, serving);
        out.emit(TransferEffect::OpenView(id, database));
    }

    pub(crate) fn view_opened(
        &mut self,
        id: SnapshotId,
        opened: Option<OpenedView>,
        out: &mut impl TransferOutbox,
    ) {
        let Some(serving) = self.serving.get_mut(&id) else {
            // The transfer was abandoned.
            out.emit(TransferEffect::CloseView(id));
            return;
        };
        let peer = serving.peer;
        let database = serving.database;
        match opened {
            Some(opened) => {
                let head = opened.head.encode();
                serving.opened = Some(opened);
                if SnapshotHead::decode(head.clone()).is_err() {
                    // The header exceeds the protocol's limits.
                    return self.abort_serving(id, out);
                }
                let index = serving.sent;
                if !serving.disconnected {
                    out.send(peer, database, SnapshotFrame::Head { index, head });
                    self.read_next_chunk(id, out);
                }
            }
            None => self.abort_serving(id, out),
        }
    }

    /// Reads the next chunk, if the receiver may be sent one more.
    fn read_next_chunk(&mut self, id: SnapshotId, out: &mut impl TransferOutbox) {
        let Some(serving) = self.serving.get_mut(&id) else {
            return;
        };
        let Some(at) = &serving.next else { return };
        if serving.reading
            || serving.disconnected
            || serving.sent >= serving.taken + SNAPSHOT_WINDOW_CHUNKS
        {
            return;
        }
        serving.reading = true;
        out.emit(TransferEffect::ReadView(id, at.clone()));
    }

    /// Handles the result of a read. Returns the chunk if the receiver still needs it.
    pub(crate) fn view_read(
        &mut self,
        id: SnapshotId,
        at: &Cursor,
        chunk: Option<ReadChunk>,
        out: &mut impl TransferOutbox,
    ) -> Option<OutgoingChunk> {
        let serving = self.serving.get_mut(&id)?;
        serving.reading = false;
        let Some(chunk) = chunk else {
            self.abort_serving(id, out);
            return None;
        };
        // The receiver may have resumed at another cursor.
        if serving.next.as_ref() != Some(at) || serving.disconnected {
            self.read_next_chunk(id, out);
            return None;
        }
        let peer = serving.peer;
        let database = serving.database;
        let name = ChunkName {
            id,
            index: serving.sent,
            next: chunk.next.as_ref().map_or(Bytes::new(), Cursor::encode),
        };
        serving.next = chunk.next;
        serving.sent += 1;
        let ReadChunk { hash, bytes, .. } = chunk;
        Some(OutgoingChunk {
            peer,
            database,
            name,
            hash,
            bytes,
        })
    }

    pub(crate) fn send_chunk(&mut self, chunk: OutgoingChunk, out: &mut impl TransferOutbox) {
        let OutgoingChunk {
            peer,
            database,
            name,
            hash,
            bytes,
        } = chunk;
        let id = name.id;
        out.send(peer, database, SnapshotFrame::Chunk { name, hash, bytes });
        self.read_next_chunk(id, out);
    }

    /// Records that the receiver has staged the chunks before `index`.
    pub(crate) fn taken(
        &mut self,
        from: PeerId,
        id: SnapshotId,
        index: u64,
        now: Moment,
        out: &mut impl TransferOutbox,
    ) -> Result<(), InvalidAck> {
        // Acknowledgements may arrive for an abandoned transfer.
        let Some(serving) = self
            .serving
            .get_mut(&id)
            .filter(|serving| serving.peer == from)
        else {
            return Ok(());
        };
        if index < serving.taken || index > serving.sent {
            return Err(InvalidAck);
        }
        if index == serving.taken {
            return Ok(());
        }
        serving.taken = index;
        serving.progressed_at = now;
        if serving.is_done() {
            // Later history stays pinned, because the receiver requests it next.
            out.emit(TransferEffect::CloseView(id));
        } else {
            self.read_next_chunk(id, out);
        }
        Ok(())
    }

    /// Ends a transfer that its receiver has joined or no longer wants.
    pub(crate) fn release(&mut self, peer: PeerId, id: SnapshotId, out: &mut impl TransferOutbox) {
        if self
            .serving
            .get(&id)
            .is_some_and(|serving| serving.peer == peer)
        {
            self.stop_serving(id, out);
        }
    }

    /// Keeps the session's transfer for resumption.
    pub(crate) fn session_ended(&mut self, peer: PeerId, database: DatabaseId) {
        let serving = self.serving.values_mut();
        for serving in
            serving.filter(|serving| serving.peer == peer && serving.database == database)
        {
            serving.disconnected = true;
        }
    }

    /// Ends the transfers that are kept only for resumption.
    pub(crate) fn stop_interrupted(&mut self, out: &mut impl TransferOutbox) {
        for id in self.served(|serving| serving.disconnected && !serving.is_done()) {
            self.stop_serving(id, out);
        }
    }

    pub(crate) fn closed(&mut self, database: DatabaseId, out: &mut impl TransferOutbox) {
        for id in self.served(|one| one.database == database) {
            self.stop_serving(id, out);
        }
    }

    pub(crate) fn expire(&mut self, now: Moment, out: &mut impl TransferOutbox) {
        for id in self.served(|one| one.expires_at() <= now) {
            self.abort_serving(id, out);
        }
    }

    /// Aborts an outgoing transfer, so that the receiver can try another peer.
    fn abort_serving(&mut self, id: SnapshotId, out: &mut impl TransferOutbox) {
        let Some(serving) = self.serving.get(&id) else {
            return;
        };
        let peer = serving.peer;
        let database = serving.database;
        let disconnected = serving.disconnected;
        self.stop_serving(id, out);
        if !disconnected {
            out.send_end(peer, database, id, EndReason::Unable);
        }
    }

    fn stop_serving(&mut self, id: SnapshotId, out: &mut impl TransferOutbox) {
        if let Some(serving) = self.serving.remove(&id)
            && serving.opened.is_some()
            && !serving.is_done()
        {
            out.emit(TransferEffect::CloseView(id));
        }
    }
}
