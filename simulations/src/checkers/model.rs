//! A naive reference model of every replica. It shares only types with the code under test.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use crdt::internal::{Manifest, Write, WriteOp, fence_id, refusal_id};
use crdt::testing::Reference;
use crdt::{
    Block, Change, DatabaseId, Dot, Expiry, Key, LocalOp, ReplicaId, RequestId, SnapshotWrite,
    Stamp, WallTime, WriteSet,
};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::disk::Batch;
use crate::fleet::{Asked, FleetObservation};
use crate::ids::{CopyId, PutId};
use crate::observe::{NodeId, Observation, WorldView};
use crate::time::Time;
use crate::writes::ExactOps;

/// A put as the model keeps it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Put {
    /// The block's stamp.
    pub stamp: Stamp,
    /// When it stops being visible.
    pub expiry: Option<Expiry>,
}

/// Orders the touches of a put: by generation, then by expiry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TouchRank {
    generation: u64,
    /// `u64::MAX` if the put never expires.
    expiry_ms: u64,
}

/// One node's copy of one database, as the model expects it.
#[derive(Debug, Clone, Default)]
pub struct Copy {
    /// The merged blocks in commit order, including those that snapshots brought.
    pub order: Vec<Dot>,
    /// The block merged at each revision, from 1; `None` for a snapshot switch.
    pub log: Vec<Option<Dot>>,
    /// The revision up to which the history is compacted.
    pub floor: u64,
    /// The revision of the last snapshot switch.
    switched_at: u64,
    /// `order` as a set.
    pub merged: FxHashSet<Dot>,
    /// The length of the prefix of `order` that is durable.
    pub synced: usize,
    /// The length that the disk reported as synced, which is higher if it lied.
    pub said_synced: usize,
    /// The puts alive at each key.
    pub alive: BTreeMap<Key, BTreeMap<Dot, Put>>,
    /// The superseded puts.
    pub dead: FxHashSet<(Key, Dot)>,
    /// Merged blocks that no merged block names as a parent.
    pub heads: BTreeSet<Dot>,
    /// The highest block that applied each request whose outcome is retained.
    pub answers: BTreeMap<RequestId, Dot>,
    /// Requests whose outcome depends on a snapshot's sender, because there are several or it may have discarded them.
    pub unsure: BTreeSet<RequestId>,
    vv: BTreeMap<ReplicaId, u64>,
    named: FxHashSet<Dot>,
    /// The stamps of `answers`.
    answer_stamps: FxHashMap<RequestId, Stamp>,
    /// The greatest touch of each put.
    touches: FxHashMap<PutId, TouchRank>,
    /// The disk batch of each block in `order`.
    batches: Vec<usize>,
}

/// The requests whose records a write set deletes without a replacement.
fn discarded(set: &WriteSet) -> impl Iterator<Item = &RequestId> {
    let requests = set.forgotten.iter().map(|(request, _)| request);
    requests.filter(|request| set.requests.iter().all(|(written, _)| written != *request))
}

impl Copy {
    /// Merges a block at the next revision, without checking its dependencies.
    pub fn take(&mut self, block: &Block) {
        self.log.push(Some(block.dot()));
        self.add(block);
    }

    /// Adds the blocks that only the snapshot covers, at the next revision.
    fn switch(&mut self, brought: &[&Block], forgotten: &BTreeSet<RequestId>) {
        self.log.push(None);
        self.switched_at = self.revision();
        let mut new: BTreeSet<RequestId> = BTreeSet::new();
        for answer in brought.iter().flat_map(|block| block.answers()) {
            if self.answers.contains_key(&answer.request)
                || !new.insert(answer.request)
                || forgotten.contains(&answer.request)
            {
                self.unsure.insert(answer.request);
            }
        }
        for block in brought {
            self.add(block);
        }
    }

    /// Only the revision and the request outcomes outlast a replacement.
    fn discard_blocks(&mut self) {
        let old = std::mem::take(self);
        self.floor = old.revision();
        self.log = old.log;
        self.unsure = old.answers.into_keys().chain(old.unsure).collect();
    }

    /// Discards the history and request outcomes that a write set trims.
    pub fn trim(&mut self, set: &WriteSet) {
        self.floor = set
            .truncation
            .entries
            .last()
            .map_or(self.floor, |entry| entry.revision);
        for request in discarded(set) {
            self.answers.remove(request);
        }
    }

    fn add(&mut self, block: &Block) {
        let dot = block.dot();
        if self.merged.insert(dot) {
            self.order.push(dot);
        }
        let entry = self.vv.entry(dot.replica).or_default();
        *entry = (*entry).max(dot.seq);
        for parent in block.parents() {
            self.named.insert(parent.dot);
            self.heads.remove(&parent.dot);
        }
        if dot.seq > 1 {
            self.heads.remove(&Dot {
                replica: dot.replica,
                seq: dot.seq - 1,
            });
        }
        if !self.named.contains(&dot) && *entry == dot.seq {
            self.heads.insert(dot);
        }
        for op in block.ops() {
            if let Some(touch) = op.touch() {
                // A snapshot can bring a touch before its put.
                let rank = TouchRank {
                    generation: touch.generation,
                    expiry_ms: touch.expiry.map_or(u64::MAX, Expiry::unix_ms),
                };
                for dot in &op.superseded {
                    let best = self
                        .touches
                        .entry(PutId::new(op.key.clone(), *dot))
                        .or_default();
                    *best = rank.max(*best);
                    if let Some(put) = self.alive.get_mut(&op.key).and_then(|it| it.get_mut(dot)) {
                        put.expiry = Expiry::at_unix_ms(best.expiry_ms);
                    }
                }
                continue;
            }
            let puts = self
                .alive
                .get(&op.key)
                .filter(|_| op.change != Change::Tombstone);
            let own = puts
                .into_iter()
                .flat_map(|puts| puts.range(Dot { seq: 0, ..dot }..dot))
                .map(|(own, _)| *own);
            let outlived: Vec<Dot> = own.filter(|own| !op.kept.contains(&own.seq)).collect();
            for gone in op.superseded.iter().chain(&outlived) {
                self.dead.insert((op.key.clone(), *gone));
                if let Some(puts) = self.alive.get_mut(&op.key) {
                    puts.remove(gone);
                }
            }
            if let Change::Put { expiry, .. } = &op.change
                && !self.dead.contains(&(op.key.clone(), dot))
            {
                let touch = self.touches.get(&PutId::new(op.key.clone(), dot));
                let put = Put {
                    stamp: block.stamp(),
                    expiry: touch.map_or(*expiry, |it| Expiry::at_unix_ms(it.expiry_ms)),
                };
                self.alive
                    .entry(op.key.clone())
                    .or_default()
                    .insert(dot, put);
            }
            if self.alive.get(&op.key).is_some_and(BTreeMap::is_empty) {
                self.alive.remove(&op.key);
            }
        }
        for answer in block.answers() {
            let stamp = self.answer_stamps.entry(answer.request).or_default();
            let known = self.answers.get(&answer.request);
            if known.is_none_or(|known| (*stamp, *known) < (block.stamp(), dot)) {
                *stamp = block.stamp();
                self.answers.insert(answer.request, dot);
            }
        }
    }

    /// The dots alive at a key, the winner first.
    #[must_use]
    pub fn row(&self, key: &Key) -> Vec<Dot> {
        let mut row: Vec<(Stamp, Dot)> = self
            .alive
            .get(key)
            .into_iter()
            .flatten()
            .map(|(dot, put)| (put.stamp, *dot))
            .collect();
        row.sort_unstable();
        row.into_iter().rev().map(|(_, dot)| dot).collect()
    }

    /// The put that a read of this time must return.
    #[must_use]
    pub fn winner(&self, key: &Key, now: WallTime) -> Option<Dot> {
        let puts = self.alive.get(key)?;
        let seen = puts
            .iter()
            .filter(|(_, put)| put.expiry.is_none_or(|expiry| expiry.unix_ms() > now.0));
        seen.map(|(dot, put)| (put.stamp, *dot))
            .max()
            .map(|(_, dot)| dot)
    }

    /// The last revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.log.len() as u64
    }

    /// The revision of the last snapshot switch.
    #[must_use]
    pub fn switched_at(&self) -> u64 {
        self.switched_at
    }

    /// Whether the block is merged.
    #[must_use]
    pub fn covers(&self, dot: &Dot) -> bool {
        self.merged.contains(dot)
    }
}

/// The state that a set of blocks gives.
#[derive(Debug)]
struct Folded {
    merged: FxHashSet<Dot>,
    fold: Rc<Reference>,
}

/// All copies of all nodes, and every block ever committed.
#[derive(Debug, Default)]
pub struct Model {
    /// The nodes form a ticket group, so they may discard blocks or be shut out. The group's own checks say when.
    pub(crate) has_group: bool,
    /// Standalone peers repair from each other, so they may discard blocks.
    pub(crate) has_repairs: bool,
    /// The time.
    pub now: Time,
    /// The first block committed under each dot.
    pub blocks: FxHashMap<(DatabaseId, Dot), Block>,
    names: FxHashMap<Bytes, Dot>,
    copies: BTreeMap<CopyId, Copy>,
    /// Complete batches of each node's disk.
    batches: BTreeMap<NodeId, usize>,
    /// Each node's databases with unsynced blocks.
    unsynced: BTreeMap<NodeId, BTreeSet<DatabaseId>>,
    /// Requests whose outcomes any node has forgotten.
    forgotten: BTreeSet<RequestId>,
    /// A cache of the last fold of each database, since most nodes have merged the same blocks.
    folded: RefCell<BTreeMap<DatabaseId, Folded>>,
    empty: Copy,
    exact_ops: ExactOps,
    /// The keys that edge replicas have written, which the histories of a fleet's calls do not show.
    edge_keys: FxHashSet<Key>,
    /// The ids of the fences that the clients' requests may get.
    fence_ids: FxHashSet<RequestId>,
    /// The protocol level of each member that has yet to be upgraded.
    pub(super) old_levels: BTreeMap<NodeId, u64>,
    pub(super) quorums: super::fleet::quorums::Quorums,
}

impl Model {
    /// Whether a standalone node may replace its copy, and lose the writes that only it had.
    pub(super) fn may_discard(&self) -> bool {
        self.has_group || self.has_repairs
    }

    /// A node's copy, empty if it has none.
    #[must_use]
    pub fn copy(&self, node: NodeId, database: DatabaseId) -> &Copy {
        self.copies
            .get(&CopyId { node, database })
            .unwrap_or(&self.empty)
    }

    /// A node's copies.
    pub fn databases(&self, node: NodeId) -> impl Iterator<Item = (DatabaseId, &Copy)> {
        self.copies
            .range(
                CopyId::new(node, DatabaseId([0; 32]))..=CopyId::new(node, DatabaseId([255; 32])),
            )
            .map(|(id, copy)| (id.database, copy))
    }

    /// Keeps those ops of a request that its observation cannot show.
    pub(super) fn learn_ops(&mut self, seen: &Observation<'_>, world: &WorldView<'_>) {
        let request = match seen {
            Observation::Asked {
                node, request, ops, ..
            } => {
                if !world.members.is_empty() && !world.members.contains(node) {
                    self.edge_keys.extend(ops.iter().map(|op| op.key.clone()));
                }
                *request
            }
            Observation::Fleet(FleetObservation::Asked { asked, .. }) => {
                self.fence_ids.insert(fence_id(asked.request));
                asked.request
            }
            _ => return,
        };
        if let Some(ops) = world.exact_ops.get(&request) {
            self.exact_ops.insert(request, ops.clone());
        }
    }

    /// Whether a write names at least the write quorum, and no edge replica has written its keys.
    pub(super) fn names_quorum(&self, database: &DatabaseId, asked: &Asked) -> bool {
        asked.durability.is_some()
            && self.quorums.needs_agreement(database, asked)
            && asked.ops.iter().all(|op| !self.edge_keys.contains(&op.key))
    }

    /// Whether an id is that of a retry's fence, which no client has sent.
    pub(super) fn is_fence(&self, id: &RequestId) -> bool {
        self.fence_ids.contains(id)
    }

    /// The ops of a request that keeps an expiry or depends on one. Empty for other requests.
    pub(super) fn exact_ops(&self, request: &RequestId) -> &[WriteOp] {
        self.exact_ops.get(request).map_or(&[], Vec::as_slice)
    }

    /// The id under which holders record that the request's condition has failed.
    pub(super) fn refusal_id(&self, request: RequestId, ops: &[LocalOp]) -> Option<RequestId> {
        match self.exact_ops(&request) {
            [] => refusal_id(request, &Write::from_local(ops.to_vec(), None).ops),
            exact => refusal_id(request, exact),
        }
    }

    /// Whether the block's writer began with a promise.
    #[must_use]
    pub fn is_term(&self, block: &Block) -> bool {
        let first = self.blocks.get(&(
            block.database(),
            Dot {
                seq: 1,
                ..block.dot()
            },
        ));
        first
            .unwrap_or(block)
            .ops()
            .iter()
            .any(|op| op.key.is_reserved())
    }

    /// Records that a node committed a block.
    pub fn take(&mut self, node: NodeId, block: &Block) {
        let database = block.database();
        self.register(block);
        let batch = self.batches.get(&node).copied().unwrap_or(0);
        let copy = self.copies.entry(CopyId { node, database }).or_default();
        copy.take(block);
        copy.batches.resize(copy.order.len(), batch);
        self.unsynced.entry(node).or_default().insert(database);
    }

    /// Records a snapshot switch.
    ///
    /// # Errors
    /// If a snapshot covers a block that no node ever committed.
    pub fn switch(&mut self, node: NodeId, set: &WriteSet) -> Result<(), String> {
        let batch = self.batches.get(&node).copied().unwrap_or(0);
        let mut copy = self
            .copies
            .remove(&CopyId::new(node, set.database))
            .unwrap_or_default();
        let switched = self.switch_copy(&mut copy, set);
        copy.batches.resize(copy.order.len(), batch);
        self.copies.insert(CopyId::new(node, set.database), copy);
        self.unsynced.entry(node).or_default().insert(set.database);
        switched.map_err(|what| format!("n{node} {what}"))
    }

    fn switch_copy(&self, copy: &mut Copy, set: &WriteSet) -> Result<(), String> {
        if replaces(set) {
            copy.discard_blocks();
        }
        let mut brought = Vec::new();
        for (replica, entry) in &set.vv {
            for seq in copy.vv.get(replica).copied().unwrap_or(0) + 1..=entry.seq {
                let dot = Dot {
                    replica: *replica,
                    seq,
                };
                let known = self.blocks.get(&(set.database, dot));
                brought.push(known.ok_or_else(|| {
                    format!("takes {dot} from a snapshot, but no disk ever had that block")
                })?);
            }
        }
        copy.switch(&brought, &self.forgotten);
        Ok(())
    }

    /// Drops history and outcomes of requests from a node's copy.
    pub fn trim(&mut self, node: NodeId, set: &WriteSet) {
        self.forgotten.extend(discarded(set));
        if let Some(copy) = self.copies.get_mut(&CopyId::new(node, set.database)) {
            copy.trim(set);
        }
    }

    /// Whether any node has forgotten the outcome of a request.
    #[must_use]
    pub fn is_forgotten(&self, request: &RequestId) -> bool {
        self.forgotten.contains(request)
    }

    fn register(&mut self, block: &Block) {
        self.names.insert(block.bytes().clone(), block.dot());
        self.blocks
            .entry((block.database(), block.dot()))
            .or_insert_with(|| block.clone());
    }

    /// Records how many batches a disk reported as synced, and how many it really synced.
    pub fn synced(&mut self, node: NodeId, said: usize, really: usize) {
        let copies = &mut self.copies;
        let Some(unsynced) = self.unsynced.get_mut(&node) else {
            return;
        };
        unsynced.retain(|database| {
            let Some(copy) = copies.get_mut(&CopyId::new(node, *database)) else {
                return false;
            };
            copy.said_synced = copy.batches.partition_point(|batch| *batch < said);
            copy.synced = copy.batches.partition_point(|batch| *batch < really);
            copy.synced.min(copy.said_synced) < copy.order.len()
        });
    }

    /// Records the end of a disk batch.
    pub fn batch(&mut self, node: NodeId) {
        *self.batches.entry(node).or_default() += 1;
    }

    /// Records the number of batches that a node starts with.
    pub fn restart(&mut self, node: NodeId, batches: usize) {
        self.batches.insert(node, batches);
    }

    /// Rebuilds a node's copy from its disk, and returns the previous copy.
    ///
    /// # Errors
    /// If a snapshot covers a block that no node ever committed.
    pub fn replace(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        batches: &[Batch],
    ) -> Result<Copy, String> {
        let mut copy = Copy::default();
        for (at, batch) in batches.iter().enumerate() {
            for set in batch.iter().filter(|set| set.database == database) {
                if switches(set) {
                    self.switch_copy(&mut copy, set)?;
                }
                for (_, block) in &set.blocks {
                    self.register(block);
                    copy.take(block);
                }
                copy.trim(set);
            }
            copy.batches.resize(copy.order.len(), at);
        }
        self.unsynced.entry(node).or_default().insert(database);
        Ok(self
            .copies
            .insert(CopyId { node, database }, copy)
            .unwrap_or_default())
    }

    /// Records that a node deleted its copy.
    pub fn forget(&mut self, node: NodeId, database: DatabaseId) {
        self.copies.remove(&CopyId { node, database });
    }

    /// The dot of a committed block, by its bytes.
    #[must_use]
    pub fn name(&self, bytes: &[u8]) -> Option<Dot> {
        self.names.get(bytes).copied()
    }

    /// The state that a node's merged set gives.
    ///
    /// # Errors
    /// If the set is not causally closed.
    pub fn fold(&self, node: NodeId, database: DatabaseId) -> Result<Rc<Reference>, String> {
        let copy = self.copy(node, database);
        if let Some(Folded { merged, fold }) = self.folded.borrow().get(&database)
            && *merged == copy.merged
        {
            return Ok(Rc::clone(fold));
        }
        let blocks: Vec<&Block> = copy
            .order
            .iter()
            .filter_map(|dot| self.blocks.get(&(database, *dot)))
            .collect();
        // The reference panics on a set that is not closed.
        for block in &blocks {
            if let Some(missing) = needs(block).find(|dot| !copy.covers(dot)) {
                return Err(format!("{} is merged, but {missing} is not", block.dot()));
            }
        }
        let fold = Rc::new(Reference::fold(blocks));
        let folded = Folded {
            merged: copy.merged.clone(),
            fold: Rc::clone(&fold),
        };
        self.folded.borrow_mut().insert(database, folded);
        Ok(fold)
    }
}

/// Whether a write set switches to a snapshot.
#[must_use]
pub fn switches(set: &WriteSet) -> bool {
    set.snapshot
        .iter()
        .any(|write| matches!(write, SnapshotWrite::Switch { .. }))
        || replaces(set)
}

/// Whether a write set switches to a snapshot and discards the blocks that it lacks, as a rebase does.
pub(crate) fn replaces(set: &WriteSet) -> bool {
    set.snapshot
        .iter()
        .any(|write| matches!(write, SnapshotWrite::Replace { .. }))
}

/// The original of a block, and the blocks that speak for it by the `wanted` manifests among `blocks`.
pub(super) fn aliases<'a>(
    dot: Dot,
    blocks: impl Iterator<Item = &'a Block>,
    wanted: impl Fn(&Manifest) -> bool,
) -> Vec<Dot> {
    let manifest =
        |block: &Block| Some((block.dot().replica, Manifest::of(block).filter(&wanted)?));
    let manifests: BTreeMap<_, _> = blocks.filter_map(manifest).collect();
    let own = manifests.get(&dot.replica);
    let original = own.and_then(|it| it.carried_by(dot.seq)).unwrap_or(dot);
    let speakers = manifests.iter().filter_map(|(&replica, manifest)| {
        let (_, seq) = manifest
            .originals()
            .find(|(carried, _)| *carried == original)?;
        Some(Dot { replica, seq })
    });
    speakers.chain([original]).collect()
}

/// Everything that must be merged before a block.
pub fn needs(block: &Block) -> impl Iterator<Item = Dot> + '_ {
    let dot = block.dot();
    let before = (dot.seq > 1).then(|| Dot {
        replica: dot.replica,
        seq: dot.seq - 1,
    });
    let parents = block.parents().iter().map(|parent| parent.dot);
    let superseded = block
        .ops()
        .iter()
        .flat_map(|op| op.superseded.iter().copied());
    before.into_iter().chain(parents).chain(superseded)
}
