//! The sending half of a session: selects the blocks that the peer lacks.

use std::collections::VecDeque;

use bytes::Bytes;
use crdt::internal::ProposedBlocks;
use crdt::internal::links::links_values;
use crdt::mutation::{Mutation, active};
use crdt::{Block, Dot, ReplicaId, VersionVector, WallTime};

use super::ReadFrom;
use super::catch_up::Resume;
use super::chosen::MIN_SPLIT_BYTES;
use super::credit::SendWindow;
use super::first_copy::FirstCopy;
use super::rebases::{QueuedBlock, leading_rebase};
use super::relay::Relay;
use crate::engine::types::{LogChunk, Progress};
use crate::limits::replication::{
    BELOW_FLOOR_READ_INTERVAL, BLOCKS_FRAME_BYTES, MAX_FRAME_BLOCKS, MAX_START_LOOKUPS,
};
use crate::replication::Moment;
use crate::replication::local::Local;
use crate::wire::spread::Feed;

/// The blocks of one frame.
#[derive(Debug, Default)]
pub(super) struct NextFrame {
    pub(super) blocks: Vec<Bytes>,
    /// Set if the only block goes as this dot; see `chosen`.
    pub(super) reference: Option<Dot>,
}

#[derive(Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "facts that vary independently"
)]
pub(super) struct Sender {
    /// Blocks that the peer has, that are in flight to it, or that it has chosen to get elsewhere.
    pub(super) assumed: VersionVector,
    pub(super) window: SendWindow,
    pub(super) relay: Relay,
    /// New blocks are pushed without waiting for a round.
    pub(super) live: bool,
    /// A round found blocks that the peer lacks; another follows once they are acknowledged.
    pub(super) catching_up: bool,
    /// Which new blocks the peer has asked this node to push.
    pub(super) feed: Feed,
    /// A selective peer (see `spread`) has requested the blocks that the next round finds missing.
    pub(super) is_pulled: bool,
    /// The blocks that a selective peer has pulled, which `skip` must not leave out.
    owed: VersionVector,
    peer: PeerPosition,
    pub(super) first_copy: FirstCopy,
    /// Blocks read and not yet sent.
    queue: VecDeque<QueuedBlock>,
    cursor: LogCursor,
    read: LogRead,
    /// The revision of the block that did not fit into the last read.
    left_over: Option<u64>,
    /// When the oldest block that the peer lacks was written, if the last read has found that out.
    oldest_missing: Option<WallTime>,
    /// When the log was last scanned for a peer below the floor.
    below_floor_read_at: Option<Moment>,
    offer: Offer,
    refused: RefusedBlocks,
    pub(super) resume: Resume,
    /// Set if the peer cannot read blocks of version 3: each writer's latest such block that it should have been sent. Those blocks are
    /// reported to the peer as compacted, so that it requests a snapshot.
    pub(super) unreadable: Option<VersionVector>,
    /// Set if the peer is an edge replica that takes chosen blocks from their proposal; see `chosen`.
    pub(super) proposed: Option<ProposedBlocks>,
    /// The peer accepts a frame of several blocks that exceeds the credit; see `rebases`.
    pub(super) sends_whole_rebases: bool,
}

/// Whether the peer was offered rows instead of blocks.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Offer {
    #[default]
    None,
    /// Rows were offered. No block is sent until the peer has this block, or declines the offer.
    Made(Dot),
    Declined,
}

/// What a read-only subscriber has done with its group's refused blocks since the last round. The peer drops them unless a block that
/// counts builds on them, so they are sent only together with one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum RefusedBlocks {
    #[default]
    Unseen,
    Skipped,
    /// A block that counts has followed them.
    Sent,
}

/// The peer's position relative to the retained history.
#[derive(Debug, Default, PartialEq, Eq)]
enum PeerPosition {
    /// The peer's version vector has not arrived.
    #[default]
    Unknown,
    AboveFloor,
    /// The peer lacks compacted or withheld blocks. Unless it is a newcomer, it is sent the blocks that do not depend on them.
    BelowFloor,
}

/// Where the next log read starts.
#[derive(Debug, Default, PartialEq, Eq)]
enum LogCursor {
    /// At the first block that the peer lacks, which must be looked up.
    #[default]
    FirstMissing,
    At(u64),
    /// Nothing is left to read; the next block will have this revision.
    End(u64),
}

#[derive(Debug, Default, PartialEq, Eq)]
enum LogRead {
    #[default]
    Idle,
    Running,
    /// Started before the peer's latest version vector arrived; the result is discarded.
    Stale,
}

impl Sender {
    pub(super) fn new(credit: u64) -> Self {
        Self {
            window: SendWindow::new(credit),
            ..Self::default()
        }
    }

    pub(super) fn knows_peer(&self) -> bool {
        self.peer != PeerPosition::Unknown
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        self.peer == PeerPosition::BelowFloor || self.is_withholding()
    }

    pub(super) fn is_withholding(&self) -> bool {
        matches!(self.offer, Offer::Made(_))
    }

    /// The blocks that are reported to the peer as compacted, although this node has them.
    pub(super) fn withheld(&self) -> impl Iterator<Item = &VersionVector> {
        self.unreadable.iter().chain(self.first_copy.awaited())
    }

    /// Runs after a log read. Whether the peer lacks a block that was written before this time.
    pub(super) fn lacks_block_before(&self, time: WallTime) -> bool {
        let mut missing = self.queue.iter().filter(|it| !self.assumed.covers(&it.dot));
        let is_earlier = |queued: &QueuedBlock| {
            Block::from_store(queued.bytes.clone()).is_ok_and(|it| it.stamp().unix_ms() < time.0)
        };
        self.oldest_missing.is_some_and(|oldest| oldest < time) || missing.any(is_earlier)
    }

    fn is_newcomer(&self) -> bool {
        self.first_copy.awaited().is_some()
    }

    /// Withholds the queued blocks if they include `cut`, or exceed `history_bytes` for a peer that has none of the local
    /// blocks. Returns the block that the peer must get as rows.
    pub(super) fn withhold(
        &mut self,
        local: &Local,
        history_bytes: Option<usize>,
        cut: Option<Dot>,
    ) -> Option<Dot> {
        match self.offer {
            Offer::Made(dot) => return Some(dot),
            Offer::None if self.catching_up && !self.needs_snapshot() => {}
            _ => return None,
        }
        let missing = || self.queue.iter().filter(|it| !self.assumed.covers(&it.dot));
        let lacks_all = || {
            local
                .vv()
                .iter()
                .all(|(writer, _)| self.assumed.get(&writer) == 0)
        };
        let bytes: usize = missing().map(|it| it.bytes.len()).sum();
        // A read that stops at a large block can be short, although the history is long.
        let is_long = history_bytes
            .is_some_and(|threshold| bytes > threshold || self.left_over.is_some())
            && lacks_all();
        let dot = missing()
            .find(|block| is_long || Some(block.dot) == cut)?
            .dot;
        self.queue.clear();
        self.offer = Offer::Made(dot);
        self.cursor = LogCursor::FirstMissing;
        Some(dot)
    }

    /// Resumes sending blocks, because the offer of rows was declined or has failed.
    pub(super) fn release(&mut self) {
        self.catching_up |= self.is_withholding();
        self.offer = Offer::Declined;
    }

    pub(super) fn is_live(&self) -> bool {
        self.live && self.knows_peer()
    }

    pub(super) fn at_end(&self) -> bool {
        matches!(self.cursor, LogCursor::End(_))
    }

    /// Whether every block for the peer was sent and acknowledged.
    pub(super) fn is_drained(&self) -> bool {
        !self.knows_peer()
            || self.is_withholding()
            || (self.at_end() && self.queue.is_empty() && self.window.in_flight() == 0)
    }

    /// Whether nothing is sent until the next round, whatever the peer lacks.
    pub(super) fn awaits_round(&self) -> bool {
        !self.live && !self.catching_up && self.window.in_flight() == 0
    }

    /// Whether the peer is selective, that is, chooses which new blocks it is sent; see `spread`.
    pub(super) fn is_selected(&self) -> bool {
        self.feed != Feed::All
    }

    /// Changes the feed. If the peer has just become selective, drops its backlog: it would otherwise receive the same blocks from each of
    /// its first sessions, and now pulls them from one peer.
    pub(super) fn set_feed(&mut self, feed: Feed, local: &Local, now: Moment) {
        let was_selected = self.is_selected();
        self.feed = feed;
        if !was_selected && self.is_selected() && self.catching_up && !self.needs_snapshot() {
            self.restart(local.vv().clone(), local, now);
        }
    }

    /// Marks a writer's blocks up to this dot as sent, because another peer delivers them. Does nothing while pulled blocks of that writer
    /// are still unsent.
    pub(super) fn skip(&mut self, Dot { replica, seq }: Dot) {
        if self.assumed.get(&replica) >= self.owed.get(&replica) {
            self.assumed.raise(replica, seq);
        }
    }

    /// Handles the version vector of a round. A selective peer gets the missing blocks only if it has pulled them, or must catch up
    /// by rows.
    pub(super) fn compared(&mut self, mut theirs: VersionVector, local: &Local, now: Moment) {
        let is_pulled = std::mem::take(&mut self.is_pulled);
        if !self.is_selected()
            || is_pulled
            || self.is_withholding()
            || self.is_newcomer()
            || !theirs.dominates(local.floors())
        {
            self.restart(theirs, local, now);
            self.catching_up |= !self.at_end();
        } else if self.peer == PeerPosition::AboveFloor {
            for (replica, seq) in local.vv().iter() {
                self.assumed.raise(replica, seq.min(theirs.get(&replica)));
            }
        } else {
            theirs.merge(local.vv());
            self.restart(theirs, local, now);
        }
    }

    /// Restarts from the peer's reported version vector plus the blocks still in flight.
    pub(super) fn restart(&mut self, theirs: VersionVector, local: &Local, now: Moment) {
        if self.is_selected() {
            self.owed = local.vv().beyond(&theirs);
        }
        if matches!(self.offer, Offer::Made(dot) if theirs.covers(&dot)) {
            self.offer = Offer::None;
        }
        self.assumed = theirs;
        for dot in self.window.dots() {
            if self.assumed.get(&dot.replica) + 1 == dot.seq {
                self.assumed.raise(dot.replica, dot.seq);
            }
        }
        self.relay.take(&self.assumed);
        self.queue.clear();
        self.refused = RefusedBlocks::Unseen;
        if self.read == LogRead::Running {
            self.read = LogRead::Stale;
        }
        self.peer = PeerPosition::AboveFloor;
        let below = self.check_floor(local);
        let done = self.is_newcomer()
            || self.assumed.dominates(local.vv())
            || (below && !self.worth_reading(local, now));
        self.cursor = if done {
            LogCursor::End(local.revision() + 1)
        } else {
            LogCursor::FirstMissing
        };
    }

    /// Returns whether the peer has just fallen below the local history floor.
    pub(super) fn check_floor(&mut self, local: &Local) -> bool {
        let mut floors = self.unreadable.iter().chain([local.floors()]);
        let fell = self.peer == PeerPosition::AboveFloor
            && (self.is_newcomer() || floors.any(|it| !self.assumed.dominates(it)));
        if fell {
            self.peer = PeerPosition::BelowFloor;
        }
        fell
    }

    /// Queues or defers newly merged blocks, the first of which has revision `next`.
    pub(super) fn advance(&mut self, local: &Local, progress: &Progress, next: u64, now: Moment) {
        let LogCursor::End(at) = self.cursor else {
            return;
        };
        self.cursor = LogCursor::End(local.revision() + 1);
        let is_missing = |(replica, seq): &(ReplicaId, u64)| self.assumed.get(replica) < *seq;
        let sealed = &progress.sealed;
        let all_remote = sealed.is_empty() && !progress.sealed_overflow;
        let all_local = !sealed.is_empty()
            && !progress.sealed_overflow
            && next + sealed.len() as u64 == progress.revision + 1;
        let may_defer = (all_remote && !self.is_selected()) || !self.live;
        if self.is_newcomer()
            || !progress.vv.iter().any(is_missing)
            || (may_defer && self.relay.defer(at, &progress.vv, self.live, now))
        {
            return;
        }
        if let Some(revision) = self.relay.take(&self.assumed) {
            // The new blocks may depend on the deferred ones.
            self.cursor = LogCursor::At(revision);
        } else if self.live && all_local && self.queue.is_empty() && at == next {
            // Skips the log read, which would dominate replication latency.
            let entry = |block: &Block| QueuedBlock {
                dot: block.dot(),
                bytes: block.bytes().clone(),
            };
            self.queue.extend(sealed.iter().map(entry));
        } else {
            self.cursor = LogCursor::At(at);
        }
    }

    /// Rewinds to a deferred block that the peer did not get elsewhere in time, if there is one.
    pub(super) fn relay_overdue(&mut self, now: Moment) -> bool {
        let revision = self.relay.take_overdue(&self.assumed, now);
        if let Some(revision) = revision {
            self.cursor = LogCursor::At(revision);
        }
        revision.is_some()
    }

    /// Discards the queued blocks, so that they are read again together with the later ones and all share a frame.
    pub(super) fn refill(&mut self) {
        if !self.queue.is_empty() && !self.at_end() {
            self.queue.clear();
            self.relay.take(&self.assumed);
            self.cursor = LogCursor::FirstMissing;
        }
    }

    /// The block that would be sent next, if it has this dot.
    pub(super) fn next_if(&mut self, wanted: Dot) -> Option<Bytes> {
        self.skip_unwanted();
        let QueuedBlock { dot, bytes } = self.queue.front().filter(|_| !self.is_withholding())?;
        (*dot == wanted).then(|| bytes.clone())
    }

    /// Drops the first queued blocks while the peer has them or cannot merge them.
    fn skip_unwanted(&mut self) {
        while let Some(QueuedBlock { dot, bytes }) =
            self.queue.front().filter(|_| !self.is_withholding())
        {
            let is_missing = !self.assumed.covers(dot);
            if let Some(unreadable) = self
                .unreadable
                .as_mut()
                .filter(|_| is_missing && links_values(bytes))
            {
                unreadable.raise(dot.replica, dot.seq);
                self.peer = PeerPosition::BelowFloor;
            } else if is_missing && self.peer_can_merge(dot, bytes) {
                return;
            }
            self.queue.pop_front();
        }
    }

    /// Takes as many queued blocks as one frame and the credit allow, up to the first that is held.
    pub(super) fn next_frame(&mut self, is_held: impl Fn(&Dot) -> bool) -> NextFrame {
        let mut blocks = Vec::new();
        let mut reference = None;
        let mut frame_bytes = 0;
        self.skip_unwanted();
        if let Some(count) = self.queued_rebase() {
            let blocks = self.take_rebase(count, is_held);
            return NextFrame { blocks, reference };
        }
        while let Some(next @ QueuedBlock { dot, bytes }) =
            self.queue.front().filter(|_| !self.is_withholding())
        {
            frame_bytes += bytes.len();
            let proposed = self.proposed.as_ref().and_then(ProposedBlocks::first);
            let is_proposed = proposed.as_ref() == Some(bytes);
            let full = blocks.len() >= MAX_FRAME_BLOCKS
                || frame_bytes > BLOCKS_FRAME_BYTES
                || reference.is_some()
                || (is_proposed && bytes.len() >= MIN_SPLIT_BYTES)
                || (self.sends_whole_rebases && next.rebasing_replica().is_some());
            if is_held(dot)
                || (full && !blocks.is_empty())
                || !self.window.try_send(*dot, bytes.len() as u64)
            {
                break;
            }
            if is_proposed && blocks.is_empty() {
                reference = Some(*dot);
            }
            blocks.extend(self.pop_sent());
            self.skip_unwanted();
        }
        NextFrame { blocks, reference }
    }

    /// Counts the next block as sent, because its last piece leaves. Nothing else may be in flight.
    pub(super) fn sent_in_pieces(&mut self) {
        if let Some(QueuedBlock { dot, bytes }) = self.queue.front()
            && self.window.try_send(*dot, bytes.len() as u64)
        {
            self.pop_sent();
        }
    }

    /// Removes the first queued block, which the window has accepted.
    fn pop_sent(&mut self) -> Option<Bytes> {
        let QueuedBlock { dot, bytes } = self.queue.pop_front()?;
        if let Some(proposed) = &mut self.proposed
            && let Ok(block) = Block::from_store(bytes.clone())
        {
            proposed.observe(&block);
        }
        self.assumed.raise(dot.replica, dot.seq);
        Some(bytes)
    }

    /// How many of the first queued blocks are a rebase that goes in one frame. A peer that needs rows gets the rebase with those.
    fn queued_rebase(&self) -> Option<usize> {
        if !self.sends_whole_rebases || self.needs_snapshot() {
            return None;
        }
        leading_rebase(&self.queue)
    }

    /// Whether the log may have more of a rebase of which this many blocks are queued.
    fn may_continue(&self, count: usize) -> bool {
        count == self.queue.len() && !self.at_end()
    }

    /// Takes all blocks of the queued rebase, or none if it must wait for a read, a hold or credit.
    fn take_rebase(&mut self, count: usize, is_held: impl Fn(&Dot) -> bool) -> Vec<Bytes> {
        let rebase = || self.queue.iter().take(count);
        if self.may_continue(count) || rebase().any(|block| is_held(&block.dot)) {
            return Vec::new();
        }
        let bytes = rebase().map(|block| block.bytes.len() as u64).sum();
        let dots = self.queue.iter().take(count).map(|block| block.dot);
        if !self.window.try_send_together(dots, bytes) {
            return Vec::new();
        }
        (0..count).filter_map(|_| self.pop_sent()).collect()
    }

    /// How many bytes to read from the log, if a read is needed.
    pub(super) fn wanted_bytes(&self) -> Option<u64> {
        let sending = self.knows_peer() && (self.live || self.catching_up) && !self.at_end();
        if !sending || self.read != LogRead::Idle || self.is_withholding() {
            return None;
        }
        let lacks_blocks = self.queue.is_empty()
            || (self.queued_rebase()).is_some_and(|count| self.may_continue(count));
        self.window.refill().filter(|_| lacks_blocks)
    }

    /// With `is_dated`, a read from the start also dates the missing blocks. A writer's stamps rise, so the first of each is enough.
    pub(super) fn start_read(&mut self, local: Option<&Local>, is_dated: bool) -> ReadFrom {
        self.read = LogRead::Running;
        self.oldest_missing = None;
        match self.cursor {
            LogCursor::FirstMissing if is_dated => {
                let missing = local
                    .into_iter()
                    .flat_map(|local| first_missing(local, &self.assumed));
                ReadFrom::Dated(missing.collect())
            }
            LogCursor::At(revision) | LogCursor::End(revision) => ReadFrom::Revision(revision),
            LogCursor::FirstMissing => read_from(local, &self.assumed),
        }
    }

    /// Queues the blocks that were read. `revision` is the log's current last revision. `is_refused` says that none of the blocks counts.
    pub(super) fn finish_read(&mut self, mut chunk: LogChunk, revision: u64, is_refused: bool) {
        if std::mem::take(&mut self.read) == LogRead::Stale {
            return;
        }
        self.oldest_missing = chunk.oldest;
        match self.refused {
            _ if chunk.blocks.is_empty() => {}
            RefusedBlocks::Unseen | RefusedBlocks::Skipped if is_refused => {
                self.refused = RefusedBlocks::Skipped;
                chunk.blocks.clear();
            }
            RefusedBlocks::Skipped => {
                self.refused = RefusedBlocks::Sent;
                self.cursor = LogCursor::FirstMissing;
                return;
            }
            RefusedBlocks::Unseen | RefusedBlocks::Sent => {}
        }
        self.left_over = (!chunk.end).then_some(chunk.next);
        let queued = |(_, dot, bytes)| QueuedBlock { dot, bytes };
        self.queue.extend(chunk.blocks.into_iter().map(queued));
        self.cursor = if chunk.end && revision < chunk.next {
            LogCursor::End(chunk.next)
        } else {
            LogCursor::At(chunk.next)
        };
    }

    /// Abandons the catch-up; the next round retries it.
    pub(super) fn fail_read(&mut self) {
        self.read = LogRead::Idle;
        self.catching_up = false;
        if !self.at_end() {
            self.cursor = LogCursor::FirstMissing;
        }
    }

    /// Rate-limits log scans for a peer below the floor, and skips those that can find nothing.
    fn worth_reading(&mut self, local: &Local, now: Moment) -> bool {
        let recent = self
            .below_floor_read_at
            .is_some_and(|at| now < at + BELOW_FLOOR_READ_INTERVAL);
        let worth = !recent && first_missing(local, &self.assumed).next().is_some();
        if worth {
            self.below_floor_read_at = Some(now);
        }
        worth
    }

    fn peer_can_merge(&self, dot: &Dot, bytes: &Bytes) -> bool {
        if !self.needs_snapshot() {
            return true;
        }
        // The peer may be a newcomer whose own blocks are below the floor. A block that builds on nothing may be older than it.
        let is_root = |block: &Block| dot.seq == 1 && block.builds_on().next().is_none();
        self.assumed.get(&dot.replica) + 1 == dot.seq
            && Block::from_store(bytes.clone()).is_ok_and(|block| {
                !is_root(&block) && block.builds_on().all(|on| self.assumed.covers(&on))
            })
    }
}

/// Each writer's first block that the peer lacks, unless that block was compacted.
fn first_missing<'a>(
    local: &'a Local,
    theirs: &'a VersionVector,
) -> impl Iterator<Item = Dot> + 'a {
    let next = if active(Mutation::MissingSkipped) {
        2
    } else {
        1
    };
    let has = local
        .vv()
        .iter()
        .map(|(replica, seq)| (replica, seq, theirs.get(&replica)));
    let behind =
        has.filter(|(replica, seq, theirs)| theirs < seq && local.floors().get(replica) <= *theirs);
    behind.map(move |(replica, _, theirs)| Dot {
        replica,
        seq: theirs + next,
    })
}

/// Where to start reading the log so as to cover every block that the peer lacks.
fn read_from(local: Option<&Local>, theirs: &VersionVector) -> ReadFrom {
    let missing = local
        .into_iter()
        .flat_map(|local| first_missing(local, theirs));
    let dots: Vec<Dot> = missing.take(MAX_START_LOOKUPS + 1).collect();
    if theirs.is_empty() || dots.len() > MAX_START_LOOKUPS {
        ReadFrom::Revision(1)
    } else {
        ReadFrom::Lowest(dots)
    }
}
