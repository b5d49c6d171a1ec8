//! Streaming blocks both ways: reading the log, credit, round robin, acknowledgements.

use std::borrow::Cow;

use crdt::mutation::Defect;

use super::round::raise_bounded;
use super::sender::NextFrame;
use super::session::Lag;
use super::{
    Block, DatabaseId, Delivery, Dot, Duty, Frame, Local, LogChunk, Misbehaviour, Mutation, Output,
    PeerId, ReplicaId, Report, SessionId, SyncMachine, active,
};
use crate::access::groups::WantedBlocks;
use crate::limits::replication::{
    BULK_FRAME_BYTES, MAX_CREDIT_DELAY, MAX_FRAME_ENTRIES, MAX_SYNC_DELAY, PEER_QUEUE_BYTES,
};
use crate::replication::{PeerReplica, Wakeup, pop_due};

fn author(block: &Block) -> Option<PeerId> {
    crate::identity::peer_of(&block.author().public_key)
}

impl SyncMachine {
    /// Adds the session to its peer's round robin.
    pub(super) fn make_ready(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let peer = session.peer;
        let database = session.database;
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.ready.insert(database);
        }
        self.pump(peer);
        self.round_done(id);
    }

    /// Serves the peer's sessions in turn until its write queue is full.
    fn pump(&mut self, to: PeerId) {
        while let Some(peer) = self.peers.get_mut(&to) {
            if peer.queued >= PEER_QUEUE_BYTES {
                return;
            }
            let after = peer.turn.and_then(|turn| {
                peer.ready
                    .range(turn..)
                    .find(|database| **database != turn)
                    .copied()
            });
            let Some(database) = after.or_else(|| peer.ready.first().copied()) else {
                return;
            };
            peer.turn = Some(database);
            let id = peer.sessions.get(&database).copied();
            if !id.is_some_and(|id| self.step(id))
                && let Some(peer) = self.peers.get_mut(&to)
            {
                peer.ready.remove(&database);
            }
        }
    }

    /// Sends one frame or starts one read. Returns whether a frame was sent.
    fn step(&mut self, id: SessionId) -> bool {
        let Some((peer, database)) = self
            .sessions
            .get(&id)
            .map(|session| (session.peer, session.database))
        else {
            return false;
        };
        // After a failed rebase, members get no blocks, because they would refuse them again. If the copy omits values, the site's other
        // replicas get none either: they could forward the blocks to a member, which would make the rebase's download outdated.
        let is_stuck = self.access.rules.edge.stuck.contains(&database)
            && (self.access.counts_as_copy(&peer) || self.access.omits(&database).is_some());
        if is_stuck || self.access.is_evicted(&database) || self.send_piece(id) {
            return false;
        }
        let Some(session) = self.sessions.get_mut(&id) else {
            return false;
        };
        let is_held = |dot: &Dot| session.pulls && self.holds.is_held(&database, dot);
        let needed_snapshot = session.sender.needs_snapshot();
        let NextFrame { blocks, reference } = session.sender.next_frame(is_held);
        let paces = session.pulls && session.ack.is_throttled(self.now);
        if session.sender.needs_snapshot() && !needed_snapshot {
            self.schedule_round(id, self.now);
        }
        if !blocks.is_empty() {
            let is_new = |bytes: &bytes::Bytes| {
                Block::from_store(bytes.clone()).is_ok_and(|it| it.version() > 1)
            };
            if self.refuse_outdated(peer, || blocks.iter().any(is_new)) {
                return false;
            }
            let reference = reference.and_then(|dot| Some((dot, blocks.first()?.clone())));
            let frame = Frame::Blocks { database, blocks };
            if let Some(peer) = self.peers.get_mut(&peer) {
                match reference {
                    // The driver reports only written blocks, so a dot must not count as queued.
                    Some((dot, block)) => peer.references.push(dot, block),
                    None => peer.queued += frame.size_hint(),
                }
            }
            self.send(peer, frame);
            if !paces {
                self.flush_ack(id);
            }
            return true;
        }
        let replica = PeerReplica { peer, database };
        // Wait for any read of an earlier session; its completion resumes this one.
        if let Some(session) = self.sessions.get_mut(&id)
            && let Some(bytes) = session.sender.wanted_bytes()
            && !self.reads.values().any(|it| *it == replica)
        {
            self.reads.insert(id, replica);
            let is_dated = matches!(session.wanted, WantedBlocks::Since(_));
            self.out.push(Output::ReadLog {
                session: id,
                database,
                from: session
                    .sender
                    .start_read(self.locals.get(&database), is_dated),
                max_bytes: usize::try_from(bytes).unwrap_or(usize::MAX),
                skip: session.sender.assumed.clone(),
            });
        }
        false
    }

    pub(super) fn log_read(&mut self, id: SessionId, chunk: Option<LogChunk>) {
        if let Some(PeerReplica { peer, database }) = self.reads.remove(&id)
            && !self.sessions.contains_key(&id)
        {
            if let Some(next) = self.session_id(&peer, &database) {
                self.make_ready(next);
            }
            return;
        }
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let Some(chunk) = chunk else {
            session.sender.fail_read();
            return self.schedule_round(id, self.now + MAX_SYNC_DELAY);
        };
        let revision = self
            .locals
            .get(&session.database)
            .map_or(0, Local::revision);
        let me = self.me;
        let is_relayed = |(_, _, bytes): &(_, _, bytes::Bytes)| {
            Block::from_store(bytes.clone()).is_ok_and(|block| author(&block) != Some(me))
        };
        if session.sender.relay.is_wide && chunk.blocks.iter().any(is_relayed) {
            session.sender.relay.relayed(self.now);
        }
        let group = self.access.rules.groups.shared.get(&session.database);
        let counts = |(_, _, bytes): &(_, _, bytes::Bytes)| {
            Block::from_store(bytes.clone()).is_ok_and(|block| self.access.counts(&block))
        };
        let is_refused = group.is_some_and(|it| !it.writers.contains(&me))
            && !chunk.blocks.iter().any(counts)
            && !Defect::ReaderRelaysAll.is_active();
        session.sender.finish_read(chunk, revision, is_refused);
        self.withhold_earlier_blocks(id);
        self.offer_rows(id);
        self.make_ready(id);
    }

    pub(super) fn written(&mut self, peer: PeerId, bytes: usize) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.queued = state.queued.saturating_sub(bytes);
            self.pump(peer);
        }
    }

    pub(super) fn acked(&mut self, id: SessionId, consumed: u64, durable: &[(ReplicaId, u64)]) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let peer = session.peer;
        let in_flight = session.sender.window.in_flight();
        let falls = durable
            .iter()
            .any(|(replica, seq)| session.durable.entries.get(replica) > *seq);
        if falls || !session.sender.window.acknowledge(consumed) {
            self.misbehaved(peer, Misbehaviour::Ack);
            return;
        }
        let Some(local) = self.locals.get(&session.database) else {
            return;
        };
        if !durable.is_empty() {
            session.sender.relay.acknowledged(self.now);
        }
        for (replica, seq) in durable {
            if session.sender.knows_peer() && session.sender.assumed.get(replica) < *seq {
                session.sender.relay.saw_other_source();
            }
            if session.durable.raise(*replica, *seq, local) {
                session.sender.assumed.raise(*replica, *seq);
            }
        }
        self.spreads
            .reported(session, durable.iter().copied(), local.vv(), self.now);
        let database = session.database;
        let pulls = session.pulls;
        let must_respond = session.responds() && !durable.is_empty();
        let is_first = !std::mem::replace(&mut session.has_acknowledged, true);
        if pulls && session.duty == Duty::Standby && (is_first || !session.is_synced()) {
            session.lag = Lag::between(local, &session.durable);
        }
        if !is_first && durable.is_empty() && session.sender.window.in_flight() == in_flight {
            self.link_moved(&peer);
        }
        if must_respond {
            self.flush_ack(id);
        }
        if !durable.is_empty() {
            self.first_copy_acknowledged(id);
        }
        self.make_ready(id);
        if pulls {
            self.unhold(database, durable);
            self.review_source(database);
        }
    }

    pub(super) fn blocks(&mut self, from: PeerId, database: DatabaseId, mut blocks: Vec<Block>) {
        let Some(id) = self.target(from, database) else {
            return;
        };
        let (Some(session), Some(local)) = (self.sessions.get_mut(&id), self.locals.get(&database))
        else {
            return;
        };
        let bytes = blocks.iter().map(|it| it.bytes().len() as u64).sum();
        let within_credit = session.receiver.receive(bytes);
        let mut wrong = (!within_credit).then_some(Misbehaviour::Credit);
        for block in &blocks {
            if block.database() != database && !active(Mutation::ForeignBlockTaken) {
                wrong = Some(Misbehaviour::ForeignBlock);
            }
            if let Some(proposed) = &mut session.proposed {
                proposed.observe(block);
            }
            // A peer sends only merged blocks, so it also has this writer's earlier ones.
            let Dot { replica, seq } = block.dot();
            session.ack.received(block.dot());
            raise_bounded(&mut session.sender.assumed, replica, seq, local);
        }
        if let Some(Dot { replica, seq }) = blocks.last().map(Block::dot) {
            raise_bounded(&mut session.reported, replica, seq, local);
        }
        session.receiver.received_at = Some(self.now);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.arrivals.frames += 1;
            peer.arrivals.bulk += u64::from(bytes >= BULK_FRAME_BYTES);
        }
        if let Some(how) = wrong {
            self.misbehaved(from, how);
            return;
        }
        self.enforce_grant(id, &mut blocks);
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let came = blocks.len();
        blocks.retain(|block| {
            self.admission
                .lets_in(&self.locals, from, database, &block.dot(), self.now)
        });
        session.receiver.deferred_blocks += came - blocks.len();
        if session.sender.relay.is_wide {
            for run in blocks.chunk_by(|a, b| a.dot().replica == b.dot().replica) {
                if let Some(last) = run.last()
                    && let Some(author) = author(last).filter(|author| *author != from)
                {
                    self.await_block(author, database, last.dot());
                    if let Some(session) = self.sessions.get_mut(&id) {
                        session.ack.relayed(self.now);
                    }
                }
            }
        }
        for last in blocks
            .chunk_by(|a, b| a.dot().replica == b.dot().replica)
            .filter_map(<[_]>::last)
        {
            self.block_arrived(from, last);
        }
        self.out.push(Output::Deliver {
            session: id,
            database,
            peer: from,
            blocks,
            bytes,
        });
    }

    /// Makes the author's session acknowledge a block as soon as it is durable, although the block arrived by another route.
    pub(crate) fn await_block(&mut self, author: PeerId, database: DatabaseId, dot: Dot) {
        let is_new = |local: &Local| !local.durable().covers(&dot);
        if self.locals.get(&database).is_some_and(is_new)
            && let Some(id) = self.session_id(&author, &database)
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.ack.received(dot);
        }
    }

    /// Records that the peer has a chosen proposal on disk, and takes the blocks up to `dot` from there. If the peer loses those blocks,
    /// the next round sends them.
    pub(crate) fn assume_merged(&mut self, peer: &PeerId, database: &DatabaseId, dot: Dot) {
        if let Some((id, local)) = self
            .session_id(peer, database)
            .zip(self.locals.get(database))
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.chosen = Some(dot);
            raise_bounded(&mut session.sender.assumed, dot.replica, dot.seq, local);
            session.sender.relay.saw_other_source();
        }
    }

    pub(super) fn delivered(&mut self, id: SessionId, bytes: u64, delivery: Option<Delivery>) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        session.receiver.consumed += if active(Mutation::CreditKept) {
            0
        } else {
            bytes
        };
        let Some(delivery) = delivery else {
            // Keep the stream for the other databases, and slow down the peer's retries.
            self.delay_credit(id, MAX_CREDIT_DELAY);
            self.mark_unsynced(id);
            return self.blocks_refused(id);
        };
        session.receiver.refused_at.take_if(|_| delivery.merged > 0);
        let peer = session.peer;
        let database = session.database;
        let deferred = std::mem::take(&mut session.receiver.deferred_blocks);
        // A selective node gets a block's dependencies from other peers, so some blocks arrive early through no fault of the sender.
        let early = if session.is_selective() {
            delivery.held
        } else {
            0
        };
        let unready = (deferred + delivery.held - early + delivery.dropped) as u64;
        let all = unready + (early + delivery.merged + delivery.duplicates) as u64;
        if let Some(local) = self.locals.get(&database).filter(|_| early > 0) {
            self.spreads
                .reported(session, session.reported.iter(), local.vv(), self.now);
        }
        if delivery.duplicates > 0 {
            session.sender.relay.saw_other_source();
        }
        if unready > 0 {
            self.count_unready(id, bytes * unready / all);
            self.give_credit(id);
        } else if delivery.merged + early > 0
            && !session.receiver.owes_quarter()
            && session.ack.defer_credit(self.now)
        {
            self.schedule_flush(id);
        } else {
            self.give_credit(id);
        }
        if deferred > 0 {
            self.report(Report::WritersPutOff(peer, database, deferred));
        }
        if !delivery.disagreements.is_empty() {
            self.two_blocks(database, peer, &delivery.disagreements);
            self.report(Report::TwoBlocks(peer, database, delivery.disagreements));
        }
        if unready > 0 {
            self.mark_unsynced(id);
        }
    }

    /// Returns credit to the peer if an acknowledgement is due.
    pub(super) fn give_credit(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get(&id)
            && session.receiver.is_ack_due()
        {
            self.send_ack(id);
        }
    }

    /// Reports newly durable entries to the peer, now or with the next flush.
    pub(super) fn send_durable(&mut self, id: SessionId, durable: &[(ReplicaId, u64)]) {
        let Some(session) = self.sessions.get_mut(&id).filter(|_| !durable.is_empty()) else {
            return;
        };
        let database = &session.database;
        let mut durable = Cow::from(durable);
        if session.pulls {
            durable.to_mut().retain_mut(|(writer, seq)| {
                *seq = self.holds.shown(database, *writer, *seq);
                session.announced.get(writer) < *seq
            });
        }
        let Some(local) = self.locals.get(database).filter(|_| !durable.is_empty()) else {
            return;
        };
        // Rate-limit only the acknowledgements of a replica's own blocks, and those of a member on standby. A rebase starts only once its
        // holder has acknowledged all that the replica has received, so acknowledgements of received blocks are not rate-limited.
        let is_paced = if session.pulls {
            durable
                .iter()
                .all(|(writer, _)| self.holds.is_own(database, *writer))
        } else {
            session.duty == Duty::Standby
        };
        let is_due = if is_paced {
            session.ack.add_paced(&durable, local.durable(), self.now)
        } else {
            let is_wide = session.sender.relay.is_wide;
            session
                .ack
                .add(&durable, local.durable(), is_wide, self.now)
        };
        if is_due {
            self.send_ack(id);
        }
    }

    /// Sends a delayed acknowledgement early.
    pub(super) fn flush_ack(&mut self, id: SessionId) {
        if self
            .sessions
            .get(&id)
            .is_some_and(|session| session.ack.due().is_some())
        {
            self.send_ack(id);
        }
    }

    pub(super) fn send_ack(&mut self, id: SessionId) {
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let durable = session.ack.take(self.now);
        if session.pulls {
            session.announced.merge(&durable.iter().copied().collect());
        }
        let announced = (session.pulls && !durable.is_empty()).then_some(session.database);
        let mut send = |durable| {
            let database = session.database;
            let consumed = session.receiver.acknowledge();
            self.out.push(Output::Send(
                session.peer,
                Frame::Ack {
                    database,
                    consumed,
                    durable,
                },
            ));
        };
        if durable.len() <= MAX_FRAME_ENTRIES {
            send(durable);
        } else {
            durable
                .chunks(MAX_FRAME_ENTRIES)
                .map(<[_]>::to_vec)
                .for_each(send);
        }
        if let Some(database) = announced.filter(|it| !self.is_rebasing(it)) {
            self.sources.entry(database).or_default().start(self.now);
        }
    }

    pub(super) fn schedule_flush(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get_mut(&id)
            && let Some(due) = session
                .ack
                .due()
                .into_iter()
                .chain(session.sender.relay.due())
                .min()
            && session.flush_at.is_none_or(|at| due < at)
        {
            if let Some(later) = session.flush_at.replace(due) {
                self.flushes.remove(&Wakeup { at: later, id });
            }
            self.flushes.insert(Wakeup { at: due, id });
        }
    }

    /// Sends the delayed acknowledgements and relays that are due.
    pub(super) fn flush_tick(&mut self) {
        while let Some(Wakeup { id, .. }) = pop_due(&mut self.flushes, self.now) {
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            session.flush_at = None;
            let relays = session.sender.relay_overdue(self.now);
            let is_live = session.sender.live;
            if session.ack.due().is_some_and(|due| due <= self.now) {
                self.send_ack(id);
            }
            if relays && is_live {
                self.make_ready(id);
            } else if relays
                && !self.access.is_read_only()
                && !active(Mutation::AnnouncementIgnored)
            {
                self.schedule_round(id, self.now);
            }
            self.schedule_flush(id);
        }
    }
}
