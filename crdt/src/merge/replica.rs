//! The replica state machine: the I/O-free logic of one node's copy of a database.

mod adopt;
mod merge;
mod seal;
mod writer;

use std::collections::{BTreeMap, BTreeSet};

use crate::data::block::BlockHash;
use crate::data::clock::{Clock, WallTime};
use crate::data::database::DatabaseId;
use crate::data::dot::{Author, Dot, ReplicaId, VersionVector};
use crate::data::heads::Heads;
use crate::data::sign::Signer;
use crate::edge::omitted::Omitted;
use crate::edge::reissue::Reissues;
use crate::fleet::duplicates::Duplicates;
use crate::fleet::precedence::Precedence;
use crate::interface::buffers::Buffers;
use crate::interface::effect::Effect;
use crate::interface::input::{Input, Token};
use crate::interface::records::{PINNED_REQUESTS, Records};
use crate::interface::step::{Step, Turn};
use crate::interface::store::{Meta, ReplicaState, View, VvEntry, seqs};
use crate::interface::write::QueuedWrite;
use crate::merge::inheritance::Inheritance;
use crate::merge::pending::{Pending, PendingLimits};
use crate::merge::quarantine::{Conflicts, Quarantined};
use crate::merge::value_hashes::ValueHashes;
use seal::Sealer;
use writer::{CurrentWriter, Writer};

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
    writer: CurrentWriter,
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
    /// See [`Self::ahead`].
    ahead_blocks: u64,
    ahead_writer: Option<ReplicaId>,
    /// Whether this replica removes the surplus attempts of all requests, or only of those that it
    /// committed itself. It is set on a fleet's holders, and also enables the other rules that only
    /// holders apply.
    removes_all_duplicates: bool,
    /// See [`Self::set_site`].
    site: Option<Site>,
    duplicates: Duplicates,
    inheritance: Inheritance,
    precedence: Precedence,
    pub(crate) reissues: Reissues,
    hashes: ValueHashes,
}

impl Replica {
    /// Restores a replica from stored state, without a writer id.
    #[must_use]
    pub fn resume(database: DatabaseId, state: ReplicaState, limits: PendingLimits) -> Self {
        Self {
            database,
            writer: CurrentWriter::default(),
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
            ahead_blocks: 0,
            ahead_writer: None,
            removes_all_duplicates: false,
            site: None,
            duplicates: Duplicates::default(),
            inheritance: Inheritance::default(),
            precedence: Precedence::new(state.meta.clock),
            reissues: Reissues::default(),
            hashes: ValueHashes::default(),
        }
    }

    /// Sets whether this replica removes the surplus attempts of any request, as a holder must. By
    /// default it does so only for requests that it committed itself, because a node that is not a
    /// holder may lack the right to write other keys.
    pub fn remove_all_duplicates(&mut self, all: bool) {
        self.removes_all_duplicates = all;
    }

    /// The stored state, between two turns.
    pub(crate) fn state(&self) -> ReplicaState {
        ReplicaState {
            vv: self.vv.clone(),
            heads: self.heads.clone(),
            floors: self.floors.clone(),
            meta: self.meta,
        }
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
        self.now = env.now;
        self.public_key = env.signer.public_key();
        match input {
            Input::Write(writes) => {
                let writes = writes.into_iter().map(QueuedWrite::from_local).collect();
                self.handle_writes(writes, env, view, turn)
            }
            Input::Blocks { blocks, source } => {
                let mut sealer = Sealer::new(self, env, view, turn);
                for block in blocks {
                    sealer.merger().receive(block, source)?;
                }
                sealer.take_back()
            }
            Input::Forget {
                token,
                before,
                keep,
                limit,
            } => {
                let pins = self.removes_all_duplicates && keep >= PINNED_REQUESTS;
                let pinned = if pins { PINNED_REQUESTS } else { 0 };
                let requests = self
                    .records(view, turn)
                    .forget(before, keep, pinned, limit)?;
                turn.effect(Effect::Forgotten { token, requests });
                Ok(())
            }
            Input::Truncate {
                token,
                through,
                limit,
            } => self.truncate(token, through, limit, view, turn),
        }
    }

    /// The database.
    #[must_use]
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    /// The version vector of the merged blocks.
    #[must_use]
    pub fn vv(&self) -> VersionVector {
        self.merged.clone()
    }

    /// The number of blocks merged since the replica was resumed that were stamped over two minutes ahead of the local clock, and
    /// the writer of the latest.
    #[must_use]
    pub fn ahead(&self) -> (u64, Option<ReplicaId>) {
        (self.ahead_blocks, self.ahead_writer)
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

    /// The number of conflicting blocks in the quarantine.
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
            .current
            .map(|writer| (writer.author, self.seq(&writer.replica)))
    }

    /// Resumes the writer used before the database was closed. The store must have stayed open throughout: a reopened store may
    /// have lost commits, whose dots would be reused. Does nothing if the writer's last seq differs.
    pub fn go_on(&mut self, (author, seq): (Author, u64)) {
        let replica = author.replica(&self.database);
        if seq > 0 && self.seq(&replica) == seq {
            self.writer.current = Some(Writer { author, replica });
        }
    }

    fn seq(&self, replica: &ReplicaId) -> u64 {
        self.vv.get(replica).map_or(0, |entry| entry.seq)
    }

    /// Discards the oldest blocks with their log entries. Merging needs only the version vector,
    /// the heads and the rows, none of which change. However, a conflicting block with the dot of a
    /// discarded one may go undetected.
    fn truncate<V: View>(
        &mut self,
        token: Token,
        through: u64,
        limit: usize,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let mut blocks = 0;
        let mut bytes = 0;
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

    fn precedence<'a, V>(
        &'a mut self,
        view: &'a V,
        turn: &'a mut Turn,
    ) -> (&'a mut Precedence, Records<'a, V>) {
        let records = Records {
            view,
            turn,
            merged: &self.merged,
            count: &mut self.meta.requests,
        };
        (&mut self.precedence, records)
    }

    /// Ends the current writer if a manifest lists its blocks, because that manifest could declare
    /// the writer's future values deleted.
    fn leave_listed_writer(&mut self) {
        self.writer
            .current
            .take_if(|it| self.reissues.manifests.lists(&it.replica));
    }

    /// Whether this replica removes other attempts of the requests in the block `copy`: always on a
    /// holder, otherwise only for this node's own blocks.
    fn guards(&self, copy: &Dot) -> bool {
        let is_own = |it: &VvEntry| it.author.public_key == self.public_key;
        self.removes_all_duplicates || self.vv.get(&copy.replica).is_some_and(is_own)
    }

    /// Lets a replica remove the surplus attempts of all requests from its site. Otherwise a rebase
    /// would reissue those attempts without their request ids.
    #[doc(hidden, alias = "internal")]
    pub fn set_site(&mut self, site: Option<Site>) {
        self.site = site;
    }

    /// Makes the next local write draw a new writer id, if the current one is among these.
    #[doc(hidden, alias = "internal")]
    pub fn end_writers(&mut self, ended: &BTreeSet<ReplicaId>) {
        self.writer
            .current
            .take_if(|it| ended.contains(&it.replica));
    }

    /// Sets the values that an edge replica's copy omits.
    #[doc(hidden, alias = "internal")]
    pub fn set_omitted(&mut self, omitted: Option<&Omitted>) {
        self.reissues.omitted = omitted.cloned().unwrap_or_default();
    }

    /// Replaces rows without a block, for a rebase in place. No retained block may have put a value that this removes.
    ///
    /// # Errors
    /// The view cannot be read; the replica must then be dropped.
    #[doc(hidden, alias = "internal")]
    pub fn rewrite_rows<V: View>(
        &mut self,
        rows: Vec<(crate::data::Key, crate::data::Row)>,
        view: &V,
    ) -> Result<Step, V::Error> {
        let mut turn = self.begin();
        for (key, new) in rows {
            let row = turn.row(view, &key)?.change();
            let digest = &mut self.meta.digest;
            row.siblings().iter().for_each(|it| digest.remove(it.check));
            new.siblings().iter().for_each(|it| digest.add(it.check));
            *row = new;
        }
        Ok(self.finish(turn))
    }

    /// As [`Self::handle`] for [`Input::Write`].
    ///
    /// # Errors
    /// The view cannot be read; the replica and the turn must then be dropped.
    #[doc(hidden, alias = "internal")]
    pub fn handle_writes<V: View>(
        &mut self,
        writes: Vec<QueuedWrite>,
        env: &mut Env<'_>,
        view: &V,
        turn: &mut Turn,
    ) -> Result<(), V::Error> {
        let mut sealer = Sealer::new(self, env, view, turn);
        sealer.write(writes)?;
        sealer.take_back()
    }
}

/// The public keys of the edge replicas that share a grant.
pub type Site = std::sync::Arc<BTreeSet<[u8; 32]>>;

impl Buffers {
    /// As [`Replica::begin`].
    pub fn begin(&mut self, replica: &Replica) -> Turn {
        let mut turn = self
            .turn
            .take()
            .unwrap_or_else(|| Turn::new(crate::data::Heads::default()));
        turn.heads_before.copy_from(replica.heads());
        turn.effects = std::mem::take(&mut self.effects);
        turn
    }

    /// As [`Replica::finish`].
    pub fn finish(&mut self, replica: &mut Replica, turn: Turn) -> crate::interface::Step {
        replica.finish_with(turn, self)
    }
}
