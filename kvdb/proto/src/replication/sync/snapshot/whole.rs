//! Connects the sync machine to the [transfer of whole snapshots](crate::legacy), for peers of release 0.5.0 or earlier.

use bytes::Bytes;
use crdt::snapshot::Chunk;
use crdt::{Cursor, DatabaseId, SnapshotId};

use super::{RemoteView, send_end};
use crate::PeerId;
use crate::engine::views::NO_VIEW;
use crate::ids::{PeerReplica, SessionId};
use crate::legacy::{InvalidAck, ReadChunk, TransferEffect, TransferOutbox, TransferSession};
use crate::replication::sync::session::Session;
use crate::replication::sync::{Misbehaviour, Output, Report, SyncMachine};
use crate::wire::{ChunkName, EndReason, Frame, Resume};

impl TransferOutbox for Vec<Output> {
    fn emit(&mut self, effect: TransferEffect) {
        self.push(match effect {
            TransferEffect::Send(peer, database, frame) => {
                Output::Send(peer, Frame::Snapshot(database, frame))
            }
            TransferEffect::OpenView(id, database) => Output::OpenView { id, database },
            TransferEffect::ReadView(id, at) => Output::ReadView { id, at },
            TransferEffect::CloseView(id) => Output::CloseView(id),
            TransferEffect::Stage(database, id, write) => Output::Stage {
                database,
                id,
                write,
            },
            TransferEffect::Busy(peer, database) => Output::Report(Report::Busy(peer, database)),
        });
    }
}

impl SyncMachine {
    // The sender.

    pub(super) fn wanted(&mut self, session: SessionId, resume: Option<Resume>) {
        if !self.count_request(session) {
            return;
        }
        let Some(of) = self.sessions.get(&session) else {
            return;
        };
        let peer = of.peer;
        let database = of.database;
        let now = self.now;
        if self.access.omits(&database).is_some() {
            return send_end(&mut self.out, peer, database, NO_VIEW, EndReason::Busy);
        }
        let client = PeerReplica { peer, database };
        let views = &mut self.snapshots.views;
        self.snapshots
            .sender
            .wanted(client, resume, views, now, &mut self.out);
    }

    pub(in super::super) fn view_read(
        &mut self,
        id: SnapshotId,
        at: &Cursor,
        chunk: Option<ReadChunk>,
    ) {
        if let Some(chunk) = self
            .snapshots
            .sender
            .view_read(id, at, chunk, &mut self.out)
            && !self.refuse_outdated(chunk.peer, || chunk.needs_format_2())
        {
            self.snapshots.sender.send_chunk(chunk, &mut self.out);
        }
    }

    pub(super) fn taken(&mut self, from: PeerId, id: SnapshotId, index: u64) {
        let sender = &mut self.snapshots.sender;
        if let Err(InvalidAck) = sender.taken(from, id, index, self.now, &mut self.out) {
            self.misbehaved(from, Misbehaviour::Ack);
        }
    }

    // The receiver.

    pub(super) fn request_whole(&mut self, session: SessionId, peer: PeerId, database: DatabaseId) {
        let bulk = self.peers.get(&peer).map_or(0, |it| it.arrivals.bulk);
        let over = TransferSession {
            session,
            peer,
            database,
        };
        self.snapshots
            .receiver
            .request(over, bulk, self.now, &mut self.out);
    }

    pub(super) fn head(&mut self, session: SessionId, index: u64, bytes: Bytes) {
        let Some(&Session { peer, database, .. }) = self.sessions.get(&session) else {
            return;
        };
        let over = TransferSession {
            session,
            peer,
            database,
        };
        let receiver = &mut self.snapshots.receiver;
        let id = match receiver.head(over, index, bytes.clone(), self.now, &mut self.out) {
            Ok(Some(id)) => id,
            Ok(None) => return,
            Err(cause) => return self.bad_snapshot(peer, database, cause),
        };
        self.snapshots
            .joining_from
            .insert(database, RemoteView { peer, id });
        if index == 0 {
            let purpose = self
                .snapshots
                .repairs
                .get(&database)
                .copied()
                .unwrap_or_default();
            let staged = if self.snapshots.rebases.contains_key(&database) {
                crdt::internal::rebase_head(&bytes)
            } else {
                purpose.wrap(bytes)
            };
            self.catch_up.discarded(&database);
            receiver.begin(database, id, staged, &mut self.out);
        }
    }

    pub(in super::super) fn chunk(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        name: ChunkName,
        chunk: &Chunk,
    ) {
        let Some(session) = self.target(from, database) else {
            return;
        };
        let receiver = &mut self.snapshots.receiver;
        let over = TransferSession {
            session,
            peer: from,
            database,
        };
        if let Err(cause) = receiver.chunk(over, name, chunk, self.now, &mut self.out) {
            self.bad_snapshot(from, database, cause);
        }
    }
}
