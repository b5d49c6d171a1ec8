//! The replica state machine: the I/O-free logic of one node's copy of a database.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::block::{Block, BlockHash, Change, Draft, Op, RequestId};
use crate::buffers::Buffers;
use crate::clock::UNTIMED;
use crate::clock::{Clock, Stamp, WallTime};
use crate::database::DatabaseId;
use crate::dot::{Author, Dot, ReplicaId, VersionVector};
use crate::duplicates::{Duplicates, Twin, drop_reused_ids};
use crate::effect::{Effect, OpOutcome, WriteOutcome, WriteRefusal};
use crate::group::{Gathered, Group, Judged, seen_all};
use crate::heads::Heads;
use crate::inheritance::{Inheritance, updates_id};
use crate::input::{Input, Token};
use crate::key::Key;
use crate::limits::{MAX_CLOCK_DRIFT_MS, MAX_OP_SUPERSEDED, MAX_UINT, MIN_NAMED_NONCE_GAP_MS};
use crate::mutation::{Defect, Mutation, active};
use crate::pending::{Pending, PendingLimits, Source};
use crate::quarantine::{Conflicts, QuarantineReason, Quarantined};
use crate::records::{PINNED_REQUESTS, Records, refusal_id};
use crate::reissue::Reissues;
use crate::row::Row;
use crate::sign::Signer;
use crate::snapshot::Joined;
use crate::step::{Step, Turn};
use crate::store::{Meta, ReplicaState, RequestRecord, SnapshotWrite, View, VvEntry, seqs};
use crate::touch::{Kind, ValueHashes};
use crate::write::{Action, Write, WriteOp};

/// The replica's external dependencies: time, the node's key and randomness.
pub struct Env<'a> {
    /// The time by this node's clock.
    pub now: WallTime,
    /// Signs local blocks.
    pub signer: &'a dyn Signer,
    /// Random numbers for nonces.
    pub random: &'a mut dyn FnMut() -> u64,
}

impl std::fmt::Debug for Env<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Env({:?})", self.now)
    }
}

/// One node's copy of a database. It merges blocks, seals local writes into blocks and buffers pending blocks.
///
/// It reads rows, blocks and the log through a [`View`] and collects changes in a [`Turn`].
#[derive(Debug)]
pub struct Replica {
    database: DatabaseId,
    /// Whom this opening writes as; drawn at its first write, never read back from disk.
    writer: Option<Writer>,
    /// When a block that only named the writer was the last reason for another one.
    named_at: Option<WallTime>,
    /// The time of the last input.
    now: WallTime,
    /// This node's key, as of the last input.
    public_key: [u8; 32],
    vv: BTreeMap<ReplicaId, VvEntry>,
    /// The sequence numbers of `vv`, in a form that is cheap to clone.
    merged: VersionVector,
    heads: Heads,
    floors: VersionVector,
    clock: Clock,
    meta: Meta,
    pending: Pending,
    conflicts: Conflicts,
    ahead: (u64, Option<ReplicaId>),
    /// Whether this replica removes the second copies of all requests, or only of those that it committed itself.
    removes_all_duplicates: bool,
    /// See [`set_site`].
    site: Option<Site>,
    duplicates: Duplicates,
    inheritance: Inheritance,
    pub(crate) reissues: Reissues,
    hashes: ValueHashes,
}

/// Keys in one block that takes back what requests have put a second time: a megabyte of keys at most.
const MAX_TAKEN_BACK: usize = 1_024;

#[derive(Debug, Clone, Copy)]
struct Writer {
    author: Author,
    replica: ReplicaId,
}

impl Replica {
    /// Restores a replica from stored state, without a writer id.
    #[must_use]
    pub fn resume(database: DatabaseId, state: ReplicaState, limits: PendingLimits) -> Self {
        Self {
            database,
            writer: None,
            named_at: None,
            now: WallTime::default(),
            public_key: [0; 32],
            merged: seqs(&state.vv),
            vv: state.vv,
            heads: state.heads,
            floors: state.floors,
            clock: Clock::resume(state.meta.clock),
            meta: state.meta,
            pending: Pending::new(limits),
            conflicts: Conflicts::default(),
            ahead: (0, None),
            removes_all_duplicates: false,
            site: None,
            duplicates: Duplicates::default(),
            inheritance: Inheritance::default(),
            reissues: Reissues::default(),
            hashes: ValueHashes::default(),
        }
    }

    /// Sets whether this replica removes the second copy of any request, as a holder must. By default it does so only for requests
    /// that it committed itself, because other replicas may have no right to write.
    pub fn remove_all_duplicates(&mut self, all: bool) {
        self.removes_all_duplicates = all;
    }

    /// Starts a turn.
    #[must_use]
    pub fn begin(&self) -> Turn {
        Turn::new(self.heads.clone())
    }

    /// Finishes a turn. The replica matches the store once the step is committed; if the commit fails or is skipped, drop the
    /// replica.
    pub fn finish(&mut self, turn: Turn) -> Step {
        self.finish_with(turn, &mut Buffers::default())
    }

    pub(crate) fn finish_with(&mut self, turn: Turn, spare: &mut Buffers) -> Step {
        self.meta.clock = self.clock.last();
        let step = Step::new(self.database, turn, &self.heads, self.meta, spare);
        self.meta = step.meta();
        step
    }

    /// Processes one input as part of the turn.
    ///
    /// # Errors
    /// When the view cannot read; the replica and the turn must then be dropped.
    pub fn handle<V: View>(
        &mut self,
        input: Input,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        (self.now, self.public_key) = (env.now, env.signer.public_key());
        match input {
            Input::Write(writes) => {
                let writes = writes.into_iter().map(Write::with_token).collect();
                self.write(writes, env, view, turn)?;
            }
            Input::Blocks { blocks, source } => {
                blocks
                    .into_iter()
                    .try_for_each(|block| self.receive(block, source, view, turn))?;
            }
            Input::Forget {
                token,
                before,
                keep,
                limit,
            } => {
                let pins = self.removes_all_duplicates && keep >= PINNED_REQUESTS;
                let kept = (keep, if pins { PINNED_REQUESTS } else { 0 });
                let requests = self.records(view, turn).forget(before, kept, limit)?;
                turn.effect(Effect::Forgotten { token, requests });
                return Ok(());
            }
            Input::Truncate {
                token,
                through,
                limit,
            } => return self.truncate(token, through, limit, view, turn),
        }
        self.take_back(env, view, turn)
    }

    /// The database.
    #[must_use]
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    /// The merged set.
    #[must_use]
    pub fn vv(&self) -> VersionVector {
        self.merged.clone()
    }

    /// The number of blocks merged since the replica was resumed that were stamped over two minutes ahead of the local clock, and
    /// the writer of the latest.
    #[must_use]
    pub fn ahead(&self) -> (u64, Option<ReplicaId>) {
        self.ahead
    }

    /// Whether the block is merged.
    #[must_use]
    pub fn covers(&self, dot: &Dot) -> bool {
        self.seq(&dot.replica) >= dot.seq
    }

    /// The heads.
    #[must_use]
    pub fn heads(&self) -> &Heads {
        &self.heads
    }

    /// For each replica, the seq up to which blocks have been discarded. The log has all later blocks.
    #[must_use]
    pub fn floors(&self) -> &VersionVector {
        &self.floors
    }

    /// Clock, digest and counters as of the last finished turn.
    #[must_use]
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Number and bytes of the blocks that wait for others.
    #[must_use]
    pub fn pending(&self) -> (usize, usize) {
        (self.pending.len(), self.pending.bytes())
    }

    /// The dots that waiting blocks need and that are not waiting themselves.
    pub fn wanted(&self) -> impl Iterator<Item = Dot> + '_ {
        self.pending.wanted()
    }

    /// The pending and conflicting blocks. The list is not persisted; blocks that peers still have arrive again.
    pub fn quarantine(&self) -> impl Iterator<Item = Quarantined> + '_ {
        self.conflicts.iter().cloned().chain(self.pending.iter())
    }

    /// How many contradictions are listed in the quarantine.
    #[must_use]
    pub fn conflicts(&self) -> usize {
        self.conflicts.len()
    }

    /// Removes one or all blocks from the quarantine and returns the number removed. Merged blocks are unaffected.
    pub fn forget_quarantined(&mut self, which: Option<BlockHash>) -> usize {
        self.conflicts.forget(which) + self.pending.forget(which)
    }

    /// The current author and the seq of its last block.
    #[must_use]
    pub fn writer(&self) -> Option<(Author, u64)> {
        self.writer
            .map(|writer| (writer.author, self.seq(&writer.replica)))
    }

    /// Resumes the writer used before the database was closed. The store must have stayed open throughout: a reopened store may
    /// have lost commits, whose dots would be reused. Does nothing if the writer's last seq differs.
    pub fn go_on(&mut self, (author, seq): (Author, u64)) {
        let replica = author.replica(&self.database);
        if seq > 0 && self.seq(&replica) == seq {
            self.writer = Some(Writer { author, replica });
        }
    }

    fn writer_id(&self) -> Option<ReplicaId> {
        self.writer.map(|writer| writer.replica)
    }

    fn seq(&self, replica: &ReplicaId) -> u64 {
        self.vv.get(replica).map_or(0, |entry| entry.seq)
    }

    /// Drops the oldest blocks with their log entries. Merging needs the version vector, the heads' addresses and the rows
    /// only, none of which change; of a block that is gone a second one of its name can no longer be told.
    fn truncate<V: View>(
        &mut self,
        token: Token,
        through: u64,
        limit: usize,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let (mut blocks, mut bytes) = (0, 0);
        for entry in view.log(self.meta.log_floor + 1).take(limit) {
            let entry = entry?;
            if entry.revision > through {
                break;
            }
            self.meta.log_floor = entry.revision;
            if entry.dot.seq > self.floors.get(&entry.dot.replica) {
                self.floors.raise(entry.dot.replica, entry.dot.seq);
                turn.floors.insert(entry.dot.replica, entry.dot.seq);
            }
            blocks += usize::from(entry.names_block());
            bytes += u64::from(entry.bytes);
            turn.truncated.push(entry);
        }
        self.meta.history_bytes = self.meta.history_bytes.saturating_sub(bytes);
        turn.effect(Effect::Truncated {
            token,
            blocks,
            bytes,
            log_floor: self.meta.log_floor,
        });
        Ok(())
    }

    fn records<'a, V>(&'a mut self, view: &'a V, turn: &'a mut Turn) -> Records<'a, V> {
        Records {
            view,
            turn,
            merged: &self.merged,
            count: &mut self.meta.requests,
        }
    }

    fn write<V: View>(
        &mut self,
        writes: Vec<(Token, Write)>,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let keys = writes.iter().flat_map(|it| &it.1.ops).map(|op| &op.key);
        // A retried or refused write needs no row. Any other repeats the lookup and reports the error.
        drop(turn.prefetch(view, keys.take(crate::limits::MAX_BLOCK_OPS)));
        let mut group = Group::default();
        for (token, write) in writes {
            let began = write.began();
            if let Some(request) = write.request {
                if group.answers(&request) {
                    self.seal(&mut group, env, view, turn)?;
                }
                if let Some(effect) = self.answered(token, &write, request, view, turn)? {
                    turn.effect(effect);
                    continue;
                }
            }
            // Only a fleet's attempts can be overtaken by their own refusal.
            let attempt = write.request.zip(began);
            let refusal =
                attempt.and_then(|(id, began)| Some((refusal_id(id, &write.ops)?, began)));
            if let Some((id, _)) = refusal {
                if group.answers(&id) {
                    self.seal(&mut group, env, view, turn)?;
                }
                if turn.request(view, &id)?.is_some()
                    && let Some(refusal) = refuse_again(&write, env.now, view, turn)?
                {
                    turn.effect(Effect::Refused { token, refusal });
                    continue;
                }
            }
            let judged = loop {
                let own = self.writer_id();
                match group.judge(&write, own, view, turn, env.now)? {
                    Judged::Closes if !group.is_empty() => {
                        self.seal(&mut group, env, view, turn)?;
                    }
                    judged => break judged,
                }
            };
            match judged {
                Judged::Joins(plan) if plan.is_empty() => {
                    let outcome = WriteOutcome {
                        dot: None,
                        ops: plan.into_outcomes(),
                    };
                    turn.effect(Effect::Written { token, outcome });
                }
                Judged::Joins(plan) => {
                    let began = began.unwrap_or_else(|| self.time_of(&write, env.now));
                    group.join(plan, token, &write, began);
                }
                Judged::Refused(reason) => {
                    if let (WriteRefusal::Condition { .. }, Some((id, began))) = (&reason, refusal)
                        && !Defect::RefusalUnrecorded.is_active()
                    {
                        if !group.fits_record() {
                            self.seal(&mut group, env, view, turn)?;
                        }
                        group.record(id, began);
                    }
                    turn.effect(Effect::Refused {
                        token,
                        refusal: reason,
                    });
                }
                // An empty group closes for nothing: there is no op in the way, a tombstone over an empty row is absent, a
                // size is refused.
                Judged::Closes => unreachable!("a write closed an empty group"),
            }
        }
        self.seal(&mut group, env, view, turn)
    }

    /// What a request gets that was answered before. A joining snapshot writes outcomes before the blocks that gave them
    /// are merged: such a one is no answer yet, and none at all once that snapshot has been given up.
    fn answered<V: View>(
        &mut self,
        token: Token,
        write: &Write,
        request: RequestId,
        view: &V,
        turn: &Turn,
    ) -> Result<Option<Effect>, V::Error> {
        let Some(record) = turn.request(view, &request)? else {
            return Ok(None);
        };
        if self.covers(&record.dot) {
            // A request without ops found nothing to delete, unless it only added keys or a rebase has left them out.
            let is_added = |op: &WriteOp| write.add_only.covers(&op.key);
            let has_written = !record.ops.is_empty() || write.ops.iter().any(is_added) || {
                self.reissues.load(view)?;
                self.reissues.is_reissue(record.dot)
            };
            for op in write.ops.iter().filter(|_| record.ops.is_empty()) {
                if !self.reissues.manifests.speaks_for(record.dot, &op.key)
                    && (!is_added(op) || view.row(&op.key)?.siblings().is_empty())
                {
                    return Ok(None);
                }
            }
            return Ok(Some(repeated(
                token,
                write,
                has_written.then_some(record.dot),
            )));
        }
        let arriving = WriteRefusal::Arriving { dot: record.dot };
        Ok(view.staged()?.map(|_| Effect::Refused {
            token,
            refusal: arriving,
        }))
    }

    /// Makes a block of the group and merges it like any other.
    fn seal<V: View>(
        &mut self,
        group: &mut Group,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        if group.is_empty() {
            return Ok(());
        }
        let Gathered {
            mut ops,
            mut answers,
            updates,
            callers,
            crowded,
            began,
            has_attempts,
        } = group.take();
        let second = if active(Mutation::BatchTorn) && ops.len() > 1 {
            ops.pop()
        } else {
            None
        };
        for answer in answers.iter_mut().filter(|_| second.is_some()) {
            answer
                .ops
                .retain(|op| (0_u32..).zip(&ops).any(|(at, _)| at == *op));
        }
        let clock = self.clock;
        let mut draft = self.draft(ops, answers, began, env);
        if !updates.is_empty() {
            let (replica, seq) = (draft.author.replica(&self.database), draft.seq);
            let request = updates_id(Dot { replica, seq });
            let at = draft.answers.partition_point(|it| it.request < request);
            draft.answers.insert(
                at,
                crate::Answer {
                    request,
                    ops: updates,
                },
            );
        }
        if has_attempts && self.removes_all_duplicates && draft.stamp.unix_ms() > began.0 {
            let mut siblings = Stamp(0);
            for op in &draft.ops {
                let highest = turn.row(view, &op.key)?.row.siblings().first();
                siblings = siblings.max(highest.map_or(siblings, |it| it.stamp));
            }
            (draft.stamp, self.clock) = (clock.stamp_attempts(began, siblings, env.now), clock);
        }
        let block = match Block::seal(draft, env.signer) {
            Ok(block) => block,
            Err(error) => {
                for caller in callers {
                    turn.effect(Effect::Refused {
                        token: caller.token,
                        refusal: error.clone().into(),
                    });
                }
                return Ok(());
            }
        };
        let dot = block.dot();
        self.merge_local(block, view, turn)?;
        if let Some(Ok(block)) =
            second.map(|op| Block::seal(self.draft(vec![op], Vec::new(), env.now, env), env.signer))
        {
            self.merge_local(block, view, turn)?;
        }
        for caller in callers {
            let outcome = WriteOutcome {
                dot: (!caller.is_noop).then_some(dot),
                ops: caller.ops,
            };
            turn.effect(Effect::Written {
                token: caller.token,
                outcome,
            });
        }
        crowded
            .into_iter()
            .try_for_each(|(key, change)| self.fold(&key, &change, env, view, turn))
    }

    /// Supersedes what one op could not name of a crowded row, by further blocks with the same change.
    fn fold<V: View>(
        &mut self,
        key: &Key,
        change: &Change,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let left = usize::from(matches!(change, Change::Put { .. }));
        loop {
            let row: &Row = &turn.row(view, key)?.row;
            if row.siblings().len() <= left {
                return Ok(());
            }
            let op = Op {
                key: key.clone(),
                change: change.clone(),
                superseded: seen_all(row),
                kept: Vec::new(),
            };
            let draft = self.draft(vec![op], Vec::new(), env.now, env);
            match Block::seal(draft, env.signer) {
                Ok(block) => self.merge_local(block, view, turn)?,
                // The caller's write itself is done; what is left stays as siblings, which a later write supersedes.
                Err(_) => return Ok(()),
            }
        }
    }

    /// The next op that passes a touch on to another value.
    fn next_touch<V: View>(&mut self, view: &V, turn: &mut Turn) -> Result<Option<Op>, V::Error> {
        if let Some(op) = self.duplicates.next_touch(view, turn)? {
            return Ok(Some(op));
        }
        let mut inheritance = std::mem::take(&mut self.inheritance);
        let op = inheritance.next_touch(|dot| self.guards(dot), view, turn);
        self.inheritance = inheritance;
        op
    }

    /// Passes touches on, and deletes the surplus values of repeated requests.
    fn take_back<V: View>(
        &mut self,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        self.duplicates
            .replay(|it| self.reissues.is_reissue(it), view, turn)?;
        while let Some(touch) = self.next_touch(view, turn)? {
            let draft = self.draft(vec![touch], Vec::new(), self.upkeep_time(env.now), env);
            if let Ok(block) = Block::seal(draft, env.signer) {
                self.merge_local(block, view, turn)?;
            }
        }
        while !turn.repeated.is_empty() {
            let mut ops = Vec::new();
            while ops.len() < MAX_TAKEN_BACK
                && let Some((key, dots)) = turn.repeated.pop_first()
            {
                let mut superseded: Vec<Dot> = turn
                    .row(view, &key)?
                    .row
                    .dots()
                    .filter(|alive| dots.contains(alive))
                    .collect();
                superseded.truncate(MAX_OP_SUPERSEDED);
                if !superseded.is_empty() {
                    ops.push(Op {
                        key,
                        change: Change::Tombstone,
                        superseded,
                        kept: Vec::new(),
                    });
                }
            }
            if ops.is_empty() {
                break;
            }
            // One that cannot be sealed leaves a sibling, which a later write supersedes.
            let draft = self.draft(ops, Vec::new(), self.upkeep_time(env.now), env);
            if let Ok(block) = Block::seal(draft, env.signer) {
                self.merge_local(block, view, turn)?;
            }
        }
        self.reconcile(env, view, turn)
    }

    /// Applies the rule for reissued values.
    fn reconcile<V: View>(
        &mut self,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let (is_holder, me) = (self.removes_all_duplicates, self.public_key);
        loop {
            let guards = |dot: &Dot| {
                is_holder
                    || self
                        .vv
                        .get(&dot.replica)
                        .is_some_and(|it| it.author.public_key == me)
            };
            let Some(blocks) =
                self.reissues
                    .corrections(&self.merged, is_holder, guards, view, turn)?
            else {
                return Ok(());
            };
            for ops in blocks {
                let draft = self.draft(ops, Vec::new(), self.upkeep_time(env.now), env);
                if let Ok(block) = Block::seal(draft, env.signer) {
                    self.merge_local(block, view, turn)?;
                }
            }
        }
    }

    /// A manifest could declare this writer's future values to be gone.
    fn leave_listed_writer(&mut self) {
        self.writer
            .take_if(|it| self.reissues.manifests.lists(&it.replica));
    }

    /// The time for the stamp of a write that is no attempt.
    fn time_of(&self, write: &Write, now: WallTime) -> WallTime {
        let removes_chosen = |op: &WriteOp| op.action == Action::Delete && op.seen.is_some();
        if write.ops.iter().all(|op| op.key.is_reserved()) {
            UNTIMED
        } else if write.request.is_none() && write.ops.iter().all(removes_chosen) {
            self.upkeep_time(now)
        } else {
            now
        }
    }

    /// The time for the stamp of a block that removes expired values or surplus copies.
    fn upkeep_time(&self, now: WallTime) -> WallTime {
        if self.removes_all_duplicates {
            UNTIMED
        } else {
            now
        }
    }

    fn draft(
        &mut self,
        ops: Vec<Op>,
        answers: Vec<crate::block::Answer>,
        began: WallTime,
        env: &mut Env<'_>,
    ) -> Draft {
        let database = self.database;
        let writer = *self.writer.get_or_insert_with(|| {
            let mut author = Author {
                public_key: env.signer.public_key(),
                nonce: (env.random)() & MAX_UINT,
            };
            if active(Mutation::NonceFixed) {
                author.nonce = 1;
            }
            if active(Mutation::NonceReadBack) {
                let known = self
                    .vv
                    .values()
                    .find(|entry| entry.author.public_key == author.public_key);
                author = known.map_or(author, |entry| entry.author);
            }
            Writer {
                author,
                replica: author.replica(&database),
            }
        });
        let mut parents = self.heads.parents(Some(writer.replica));
        if active(Mutation::ParentsForgotten) {
            parents.truncate(1);
        }
        Draft {
            database,
            author: writer.author,
            seq: self.seq(&writer.replica)
                + u64::from(!(active(Mutation::SeqReused) && self.seq(&writer.replica) == 2)),
            stamp: self.clock.tick_from(began, env.now),
            parents,
            ops,
            answers,
        }
    }

    fn merge_local<V: View>(
        &mut self,
        block: Block,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let dot = block.dot();
        debug_assert_eq!(self.missing(&block), None);
        self.merge(&block, view, turn)?;
        turn.effect(Effect::Sealed {
            revision: self.meta.revision,
            block,
        });
        self.drain(dot, view, turn)
    }

    fn receive<V: View>(
        &mut self,
        block: Block,
        source: Source,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        if block.database() != self.database && !active(Mutation::ForeignBlockTaken) {
            // The caller sorts blocks by database; one of another must not touch this one's rows.
            debug_assert!(false, "a block of another database");
            return Ok(());
        }
        let dot = block.dot();
        if self.accept(block, source, view, turn)? {
            self.drain(dot, view, turn)
        } else {
            Ok(())
        }
    }

    /// Merges a ready block, holds one that is not, notes one already merged. Tells whether it was merged.
    fn accept<V: View>(
        &mut self,
        block: Block,
        source: Source,
        view: &V,
        turn: &mut Turn,
    ) -> Result<bool, V::Error> {
        let dot = block.dot();
        if self.covers(&dot) {
            if active(Mutation::DuplicateMerged) {
                self.merge(&block, view, turn)?;
            }
            match self.known_hash(&dot, view, turn)? {
                Some(kept) if kept != block.hash() => {
                    self.leave_writer(dot.replica);
                    let reason = QuarantineReason::SecondOfItsName { kept };
                    self.conflicts.note(Quarantined {
                        hash: block.hash(),
                        dot,
                        since: self.now,
                        reason,
                    });
                    turn.effect(Effect::Disagreement {
                        dot,
                        kept,
                        other: block.hash(),
                        source,
                    });
                }
                _ => turn.effect(Effect::Duplicate { dot, source }),
            }
            return Ok(false);
        }
        self.leave_copied_writer(&block);
        let (missing, add_only) = (self.missing(&block), block.add_only());
        // If it waited here, it would keep a member's block with the same dot from waiting.
        if !add_only.is_empty() && (missing.is_some() || add_only.collides(&block, view, turn)?) {
            turn.effect(Effect::Dropped { dot, source });
            return Ok(false);
        }
        if let Some(missing) = missing {
            let held = self.pending.hold(block, source, missing, self.now);
            turn.effect(if held {
                Effect::Held {
                    dot,
                    missing,
                    source,
                }
            } else {
                Effect::Dropped { dot, source }
            });
            return Ok(false);
        }
        for parent in block.parents() {
            if let Some(kept) = self.known_hash(&parent.dot, view, turn)?
                && kept != parent.hash
            {
                self.leave_named_writer(parent.dot.replica);
                let reason = QuarantineReason::LinkDiffers {
                    kept,
                    by: block.hash(),
                };
                self.conflicts.note(Quarantined {
                    hash: parent.hash,
                    dot: parent.dot,
                    since: self.now,
                    reason,
                });
                turn.effect(Effect::Disagreement {
                    dot: parent.dot,
                    kept,
                    other: parent.hash,
                    source,
                });
            }
        }
        turn.prefetch(view, block.ops().iter().map(|op| &op.key))?;
        self.reissues.load(view)?;
        self.merge(&block, view, turn)?;
        self.leave_listed_writer();
        let revision = self.meta.revision;
        turn.effect(match source {
            Source::SEALED_HERE => Effect::Sealed { revision, block },
            _ => Effect::Merged {
                revision,
                dot,
                source,
            },
        });
        Ok(true)
    }

    /// Merges what waited for the block just merged, and for that in turn: a work list, since chains can be long.
    fn drain<V: View>(&mut self, merged: Dot, view: &V, turn: &mut Turn) -> Result<(), V::Error> {
        if self.pending.len() == 0 {
            return Ok(());
        }
        let mut risen = VecDeque::from([merged.replica]);
        while let Some(replica) = risen.pop_front() {
            for (block, source) in self.pending.release(replica, self.seq(&replica)) {
                let author = block.dot().replica;
                if active(Mutation::PendingUnchecked) {
                    self.merge(&block, view, turn)?;
                } else if self.accept(block, source, view, turn)? {
                    risen.push_back(author);
                }
            }
        }
        Ok(())
    }

    /// Merges the pending blocks whose dependencies arrived in a snapshot.
    ///
    /// # Errors
    /// When the view cannot read; the replica and the turn must then be dropped.
    pub fn release<V: View>(&mut self, view: &V, turn: &mut Turn) -> Result<(), V::Error> {
        for replica in self.pending.replicas() {
            self.drain(Dot { replica, seq: 0 }, view, turn)?;
        }
        Ok(())
    }

    /// Removes the surplus values of requests that were committed both here and in a snapshot, given
    /// [the snapshot's records of them](crate::snapshot::SnapshotJoin::into_duplicates). Call it in the first turn after the switch.
    ///
    /// # Errors
    /// When the view cannot read; the replica and the turn must then be dropped.
    pub fn remove_duplicates<V: View>(
        &mut self,
        theirs: &BTreeMap<RequestId, RequestRecord>,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        (self.now, self.public_key) = (env.now, env.signer.public_key());
        self.reissues.load(view)?;
        self.leave_listed_writer();
        let mut mine = BTreeSet::new();
        for (request, record) in theirs {
            let previous = self.records(view, turn).offer(*request, record.clone())?;
            mine.extend(previous.map(|it| it.rank()).filter(|it| self.guards(&it.1)));
        }
        for (_, dot) in mine {
            if let Some(block) = turn.block(view, &dot)? {
                let mut twins = Twin::among(&block, theirs);
                self.reissues
                    .take_twins(&block, &mut twins, &self.merged, view, turn)?;
                self.duplicates.joined(&block, &twins, view, turn)?;
            }
        }
        self.take_back(env, view, turn)
    }

    /// Adds snapshot writes that leave the replica's visible state unchanged.
    pub fn stage(
        &mut self,
        writes: Vec<SnapshotWrite>,
        requests: Vec<(RequestId, RequestRecord)>,
    ) -> Step {
        let mut turn = self.begin();
        if active(Mutation::SnapshotUnstaged) {
            for write in &writes {
                if let SnapshotWrite::Append(rows) = write {
                    for (key, row) in rows {
                        turn.show(key, row);
                    }
                }
            }
        }
        turn.snapshot = writes;
        // None of them is known here: the join has looked.
        self.meta.requests += requests.len() as u64;
        turn.requests.extend(requests);
        self.finish(turn)
    }

    /// Atomically adopts a join's version vector, heads, floors, digest, clock and rows, together with the writes of its last
    /// step. A replacing snapshot discards the previous state.
    pub fn switch(&mut self, joined: Joined, mut writes: Vec<SnapshotWrite>) -> Step {
        self.reissues = Reissues::default();
        if joined.replaces {
            return self.replace(joined, writes);
        }
        let mut turn = self.begin();
        self.heads = Heads::join(&self.heads, &self.vv(), &joined.heads, &seqs(&joined.vv));
        for (replica, entry) in joined.vv {
            if entry.seq > self.seq(&replica) {
                // Blocks under our own id that we do not know: somebody has a copy of this disk.
                self.leave_writer(replica);
                self.merged.raise(replica, entry.seq);
                self.vv.insert(replica, entry);
                self.floors.raise(replica, entry.seq);
                turn.vv.insert(replica, entry);
                turn.floors.insert(replica, entry.seq);
            }
        }
        self.clock.observe(joined.head.clock);
        self.meta.digest = joined.digest;
        self.meta.keys = joined.keys;
        self.meta.revision += 1;
        writes.push(SnapshotWrite::Switch {
            revision: self.meta.revision,
        });
        turn.snapshot = writes;
        turn.switched = true;
        self.finish(turn)
    }

    /// Takes over a snapshot in the place of everything that was here: no block is kept, and the next write is by a new
    /// writer, since the own version vector may have fallen. The writes are those of the join's last piece.
    fn replace(&mut self, joined: Joined, mut writes: Vec<SnapshotWrite>) -> Step {
        self.heads = Heads::default();
        let mut turn = self.begin();
        self.heads = joined.heads;
        self.writer = None;
        // The snapshot may have other values under the same dots.
        self.hashes = ValueHashes::default();
        self.floors = seqs(&joined.vv);
        turn.floors = self.floors.iter().collect();
        turn.vv = joined.vv.clone();
        self.merged = seqs(&joined.vv);
        self.vv = joined.vv;
        self.clock.observe(joined.head.clock);
        self.meta.digest = joined.digest;
        self.meta.keys = joined.keys;
        self.meta.history_bytes = 0;
        // All that the log has left is the entry of the switch.
        self.meta.log_floor = self.meta.revision;
        self.meta.revision += 1;
        writes.push(SnapshotWrite::Replace {
            revision: self.meta.revision,
        });
        turn.snapshot = writes;
        turn.switched = true;
        self.finish(turn)
    }

    /// Draws a new nonce if a block that was not written here bears our id, or names one that does: this disk or memory
    /// was copied, and the copy writes.
    fn leave_copied_writer(&mut self, block: &Block) {
        let Some(Writer { replica, .. }) = self.writer else {
            return;
        };
        let last = self.seq(&replica);
        if block.dot().replica == replica {
            self.leave_writer(replica);
        } else if block
            .builds_on()
            .any(|dot| dot.replica == replica && dot.seq > last)
        {
            self.leave_named_writer(replica);
        }
    }

    /// The same for a block that names this writer and that anybody may have signed: each new nonce is one more entry in all
    /// version vectors, so not too often. If there is a copy, its own blocks are signed and come as well.
    fn leave_named_writer(&mut self, replica: ReplicaId) {
        let recent = |at: &WallTime| {
            (at.0..at.0.saturating_add(MIN_NAMED_NONCE_GAP_MS)).contains(&self.now.0)
        };
        if self.writer.is_some_and(|writer| writer.replica == replica)
            && !self.named_at.as_ref().is_some_and(recent)
        {
            self.named_at = Some(self.now);
            self.leave_writer(replica);
        }
    }

    /// Write as somebody else from now on, if we write as this replica.
    fn leave_writer(&mut self, replica: ReplicaId) {
        self.writer.take_if(|writer| writer.replica == replica);
    }

    /// A dot that must be merged before this block; `None` when it is ready.
    fn missing(&self, block: &Block) -> Option<Dot> {
        let dot = block.dot();
        if self.seq(&dot.replica) != dot.seq - 1 && !active(Mutation::MergeOutOfSeq) {
            return Some(Dot {
                replica: dot.replica,
                seq: dot.seq - 1,
            });
        }
        let parents = block.parents().len();
        let skipped = if active(Mutation::MergeBeforeParents) {
            parents
        } else {
            0
        };
        let looked_at = if active(Mutation::MergeBeforeSuperseded) {
            parents
        } else {
            usize::MAX
        };
        let own = active(Mutation::MergeOutOfSeq).then_some(dot.replica);
        let mut needed = block
            .builds_on()
            .take(looked_at)
            .skip(skipped)
            .filter(|needed| Some(needed.replica) != own);
        let first = needed.find(|dot| !self.covers(dot))?;
        // The last one of that writer: a block that names a million is not looked at again with each that comes.
        needed
            .filter(|dot| dot.replica == first.replica)
            .max()
            .max(Some(first))
    }

    /// The address of a merged block, if it is still known.
    fn known_hash<V: View>(
        &self,
        dot: &Dot,
        view: &V,
        turn: &Turn,
    ) -> Result<Option<BlockHash>, V::Error> {
        if let Some(head) = self.heads.get(dot) {
            return Ok(Some(head.hash));
        }
        if turn.vv.contains_key(&dot.replica) {
            // Merged in this very turn, perhaps, and so not in the view yet.
            if let Some((_, block)) = turn
                .blocks
                .iter()
                .rev()
                .find(|(_, block)| block.dot() == *dot)
            {
                return Ok(Some(block.hash()));
            }
        }
        view.block_hash(dot)
    }

    fn merge<V: View>(&mut self, block: &Block, view: &V, turn: &mut Turn) -> Result<(), V::Error> {
        let (dot, stamp) = (block.dot(), block.stamp());
        let mut twins = self.records(view, turn).merge(block)?;
        twins.retain(|it| {
            let other = self.vv.get(&it.record.dot.replica).map(|it| it.author);
            let is_ours = |it: Author| {
                it.public_key == self.public_key
                    || self
                        .site
                        .as_ref()
                        .is_some_and(|site| site.contains(&it.public_key))
            };
            self.removes_all_duplicates || is_ours(block.author()) || other.is_some_and(is_ours)
        });
        drop_reused_ids(block, &mut twins, view, turn)?;
        self.reissues.observe(
            block,
            &twins,
            &self.merged,
            self.removes_all_duplicates,
            view,
            turn,
        )?;
        self.reissues
            .take_twins(block, &mut twins, &self.merged, view, turn)?;
        let mut replaced = BTreeMap::new();
        for (at, op) in (0_u32..).zip(block.ops()) {
            let entry = turn.row(view, &op.key)?;
            let row = entry.change();
            self.inheritance.observe(op, row);
            if let Kind::Touch(touch) = op.kind() {
                for dot in &op.superseded {
                    if let Some((old, new)) =
                        row.touch(&op.key, dot, touch, |it| self.hashes.get(&op.key, it, view))?
                    {
                        self.meta.digest.remove(old);
                        self.meta.digest.add(new);
                    }
                }
                continue;
            }
            let all_dropped = row.apply(op, dot, stamp);
            if !twins.is_empty() {
                let ranks = all_dropped.iter().map(|it| (it.stamp, it.dot));
                replaced.insert(at, ranks.collect());
            }
            for dropped in all_dropped {
                if !active(Mutation::DigestNotLowered) {
                    self.meta.digest.remove(dropped.check);
                }
            }
            if matches!(op.change, Change::Put { .. })
                && let Some(added) = row.siblings().iter().find(|sibling| sibling.dot == dot)
            {
                self.meta.digest.add(added.check);
            }
        }
        self.meta.revision += 1 + u64::from(active(Mutation::LogSkips) && self.meta.revision == 20);
        self.meta.history_bytes += block.bytes().len() as u64;
        if !active(Mutation::ClockNotRaised) {
            self.clock.observe(stamp);
        }
        // Whoever has seen such a block writes ahead of its own clock by the drift, and clocks may differ by as much.
        if stamp.unix_ms() > self.now.0.saturating_add(2 * MAX_CLOCK_DRIFT_MS) {
            self.ahead = (self.ahead.0 + 1, Some(dot.replica));
        }
        let entry = VvEntry {
            seq: dot.seq,
            author: block.author(),
        };
        self.merged.raise(dot.replica, entry.seq);
        self.vv.insert(dot.replica, entry);
        self.heads.merge(block);
        turn.vv.insert(dot.replica, entry);
        turn.blocks.push((self.meta.revision, block.clone()));
        if self.reissues.is_reissue(dot) {
            return Ok(());
        }
        self.duplicates.merged(block, &twins, &replaced, view, turn)
    }

    /// Whether this replica removes other copies of the requests in a block.
    fn guards(&self, copy: &Dot) -> bool {
        let is_own = |it: &VvEntry| it.author.public_key == self.public_key;
        self.removes_all_duplicates || self.vv.get(&copy.replica).is_some_and(is_own)
    }
}

/// The public keys of the edge replicas that share a grant.
pub type Site = std::sync::Arc<BTreeSet<[u8; 32]>>;

/// Lets a replica remove the surplus copies of its whole site's requests. Its rebase would reissue them without their request ids.
pub fn set_site(replica: &mut Replica, site: Option<Site>) {
    replica.site = site;
}

/// As [`Replica::handle`] for [`Input::Write`].
///
/// # Errors
/// The view cannot be read; the replica and the turn must then be dropped.
pub fn handle_writes<V: View>(
    replica: &mut Replica,
    writes: Vec<(Token, Write)>,
    env: &mut Env<'_>,
    view: &V,
    turn: &mut Turn,
) -> Result<(), V::Error> {
    (replica.now, replica.public_key) = (env.now, env.signer.public_key());
    replica.write(writes, env, view, turn)?;
    replica.take_back(env, view, turn)
}

/// The response to a request that was refused before. It names a condition that fails now, if there is one.
fn refuse_again<V: View>(
    write: &Write,
    now: WallTime,
    view: &V,
    turn: &mut Turn,
) -> Result<Option<WriteRefusal>, V::Error> {
    let mut first = None;
    for op in write.ops.iter().filter(|op| op.is_conditional()) {
        let row = &turn.row(view, &op.key)?.row;
        let refusal = op.refusal(row, now);
        if !op.applies(row, now) {
            return Ok(Some(refusal));
        }
        first.get_or_insert(refusal);
    }
    Ok(first)
}

fn repeated(token: Token, write: &Write, dot: Option<Dot>) -> Effect {
    let ops = vec![dot.map_or(OpOutcome::Absent, |_| OpOutcome::Repeated); write.ops.len()];
    Effect::Written {
        token,
        outcome: WriteOutcome { dot, ops },
    }
}
