//! The guarantees of a group, judged from the nodes' disks and rosters.

use std::collections::{BTreeMap, BTreeSet};

use crdt::snapshot::Purpose;
use crdt::{Change, Dot, RequestId, SnapshotWrite, Store as _, VersionVector, View as _, WriteSet};
use kvdb_proto::replication::internal::catch_up::CatchUpFrame;
use kvdb_proto::replication::machine::Output;
use kvdb_proto::replication::wire::{Frame, SnapshotFrame};
use kvdb_sharing::{Group, Right, Rollback, Roster, union};

use super::Groups;
use crate::node::Reservation;
use crate::observe::{End, NodeId, Observation};
use crate::time::Time;
use crate::world::World;

const CONVERGE: &str = "subscribers converge";
const RESTRICTED: &str = "restricted nodes stay out";
const NOT_LOST: &str = "a group loses no accepted write";
const PRIVATE: &str = "only subscribers receive blocks";
const NO_HISTORY: &str = "no history for former subscribers";
const CAUGHT_UP: &str = "a node says whether it has caught up";

/// For how many ticks after the faults a node's status may lag.
const STATUS_TICKS: u32 = 6;
/// Longer than a redial takes, so that a partition is not mistaken for a split.
const STABLE: Time = Time::secs(40);

#[derive(Debug, Default)]
pub(super) struct Audit {
    written: VersionVector,
    /// The blocks that no subscriber may accept, each with its author and the rogues that may have taken it.
    bans: BTreeMap<Dot, BTreeSet<NodeId>>,
    /// What each writer has had on disk since it became one.
    kept: BTreeMap<NodeId, VersionVector>,
    losses: Vec<Loss>,
    /// The blocks that answer each request.
    attempts: BTreeMap<RequestId, BTreeSet<Dot>>,
    /// The blocks with which leaving nodes have removed a duplicate attempt. Every writer that merges both attempts does so itself.
    duplicate_removals: BTreeSet<Dot>,
    /// For how many ticks each node has wrongly reported that it has caught up.
    false_claims: BTreeMap<NodeId, u32>,
    /// A rollback can complete after a restart.
    rollbacks: BTreeSet<NodeId>,
    healed_at: Option<Time>,
    diverged_at: Time,
    is_settled: bool,
    /// Once the group has settled, its parts other than the largest. A node with a copy that syncs with no writer is a part by itself.
    other_parts: BTreeSet<BTreeSet<NodeId>>,
    /// Once the group has settled, the nodes that sync with each writer.
    parts: BTreeSet<BTreeSet<NodeId>>,
}

/// Blocks that a node no longer has.
#[derive(Debug)]
struct Loss {
    node: NodeId,
    blocks: VersionVector,
    /// When `--force`, a disk fault or a rollback took them. `None` if the node handed them over and left.
    forced_at: Option<Time>,
}

/// What a node could rely on when it decided to leave.
#[derive(Debug)]
pub(super) struct Reliance {
    began: Time,
    /// The nodes whose acknowledgements count.
    keepers: BTreeSet<NodeId>,
}

impl Audit {
    fn record_loss(&mut self, node: NodeId, blocks: VersionVector, forced_at: Option<Time>) {
        self.losses.push(Loss {
            node,
            blocks,
            forced_at,
        });
    }
}

impl Groups {
    pub(super) fn is_written(&self, dot: &Dot) -> bool {
        self.audit.written.covers(dot)
    }

    pub(super) fn parts(&self) -> &BTreeSet<BTreeSet<NodeId>> {
        &self.audit.parts
    }

    pub(crate) fn is_settled(&self) -> bool {
        if self.has_tickets() {
            self.audit.is_settled
        } else {
            self.nodes
                .values()
                .all(|node| !node.lacks_disk && !node.is_paused && node.departure.is_none())
        }
    }
}

impl World {
    pub(super) fn fail_group(&mut self, checker: &'static str, what: &str) {
        let nodes = (0..self.nodes.len()).map(|id| self.describe_subscriber(id));
        let nodes = nodes.collect::<Vec<_>>().join("\n");
        self.note_violation(checker, Err(format!("{what}\n{nodes}")));
    }

    pub(super) fn describe_subscriber(&self, id: NodeId) -> String {
        let Some(group) = self.groups.group(id) else {
            return format!("n{id}: a stranger");
        };
        let roster = group.roster();
        let copy = self.shared_blocks(id);
        let entries = self.nodes.iter().filter_map(|node| {
            let is_waiting = roster.right(&node.peer) == Some(Right::Write)
                && !roster.writers().contains(&node.peer);
            let waiting = if is_waiting { " (not yet)" } else { "" };
            let state = roster
                .state(&node.peer)
                .map(|it| format!("{waiting}/{it:?}"));
            let right = roster.right(&node.peer)?;
            let state = state.unwrap_or_default();
            Some(format!("n{} {right:?}{state}", node.id))
        });
        let entries = entries.collect::<Vec<_>>();
        let blocks = copy.iter().map(|(_, seq)| seq);
        let left = if group.is_subscribed() { "" } else { "left, " };
        let owner = roster.charter().owner.and_then(|it| self.node_of(&it));
        let owner = owner.map_or_default(|it| format!(" of n{it}"));
        let [group, ..] = group.id();
        format!(
            "n{id} in group {group}{owner}: {left}{} blocks, {}",
            blocks.sum::<u64>(),
            entries.join(", ")
        )
    }

    /// The right of one node in the roster of another.
    fn right_at(&self, viewer: NodeId, of: NodeId) -> Option<Right> {
        self.groups
            .group(viewer)?
            .roster()
            .right(&self.peer_of(of)?)
    }

    /// A ban ends when a subscriber regards a node that may have the block as a writer.
    pub(super) fn review_bans(&mut self) {
        let trusts = |viewer, of| {
            let right = self.groups.subscribed(viewer).map(Group::right);
            viewer != of
                && right.is_some_and(|it| it != Right::Removed)
                && self.right_at(viewer, of) == Some(Right::Write)
        };
        let all = || 0..self.nodes.len();
        let trusted: BTreeSet<_> = all().filter(|of| all().any(|it| trusts(it, *of))).collect();
        let Groups { nodes, audit, .. } = &mut self.groups;
        audit.bans.retain(|_, carriers| {
            carriers.extend(
                nodes
                    .iter()
                    .filter(|(_, node)| node.is_rogue)
                    .map(|(id, _)| *id),
            );
            carriers.is_disjoint(&trusted)
        });
    }

    pub(crate) fn audit_groups(&mut self, seen: &Observation<'_>) {
        match seen {
            _ if !self.groups.has_tickets() => {}
            Observation::Committed { node, writes, .. } => {
                for set in *writes {
                    self.audit_commit(*node, set);
                }
                self.audit_brought(*node);
            }
            Observation::Healed => self.groups.audit.healed_at = Some(self.now),
            _ => {}
        }
    }

    fn audit_commit(&mut self, id: NodeId, set: &WriteSet) {
        let is_replace = |write: &SnapshotWrite| matches!(write, SnapshotWrite::Replace { .. });
        if set.snapshot.iter().any(is_replace) {
            self.count("group_rolled_back");
            if !self.groups.audit.rollbacks.remove(&id) {
                self.fail_group(NOT_LOST, &format!("n{id} replaces its copy unasked"));
            }
        }
        for (_, block) in &set.blocks {
            for answer in block.answers() {
                let attempts = self.groups.audit.attempts.entry(answer.request);
                attempts.or_default().insert(block.dot());
            }
        }
        if self.groups.node(id).departure.is_some() {
            self.note_duplicate_removals(set);
        }
        for dot in set.blocks.iter().map(|(_, block)| block.dot()) {
            let audit = &mut self.groups.audit;
            if !audit.written.covers(&dot) {
                audit.written.raise(dot.replica, dot.seq);
                audit.bans.insert(dot, [id].into());
                self.audit_written(id, dot);
                self.audit_origin(id, dot);
                self.review_bans();
                let is_restricted = self.right_at(id, id) > Some(Right::Write);
                if is_restricted && self.groups.audit.bans.contains_key(&dot) {
                    self.count("group_writes_banned");
                }
            }
        }
        let merged: VersionVector = set
            .vv
            .iter()
            .map(|(replica, entry)| (*replica, entry.seq))
            .collect();
        if self.groups.is_writer(id) {
            self.audit_accepted(id, &merged);
        }
        let mut bans = self.groups.audit.bans.iter();
        if let Some((dot, carriers)) =
            bans.find(|(dot, carriers)| merged.covers(dot) && !carriers.contains(&id))
        {
            let what = format!("n{id} merges {dot}, which only the non-writers {carriers:?} had");
            self.fail_group(RESTRICTED, &what);
        }
    }

    /// Finds the new blocks that answer no request, and only delete keys which a peer's attempt of a repeated request puts in the same commit.
    fn note_duplicate_removals(&mut self, set: &WriteSet) {
        let audit = &mut self.groups.audit;
        let blocks = || set.blocks.iter().map(|(_, block)| block);
        let is_repeated = |answer: &crdt::Answer| {
            let attempts = audit.attempts.get(&answer.request);
            attempts.is_some_and(|dots| dots.len() > 1)
        };
        let received: BTreeSet<_> = blocks()
            .filter(|block| audit.written.covers(&block.dot()))
            .filter(|block| block.answers().iter().any(is_repeated))
            .flat_map(crdt::Block::ops)
            .filter(|op| op.change != Change::Tombstone)
            .map(|op| &op.key)
            .collect();
        for block in blocks().filter(|block| !audit.written.covers(&block.dot())) {
            let mut ops = block.ops().iter();
            if block.answers().is_empty()
                && ops.all(|op| op.change == Change::Tombstone && received.contains(&op.key))
            {
                audit.duplicate_removals.insert(block.dot());
            }
        }
    }

    pub(crate) fn audit_catch_up(
        &mut self,
        id: NodeId,
        peer: &kvdb_proto::PeerId,
        frame: &CatchUpFrame,
    ) {
        if matches!(frame, CatchUpFrame::Data(..) | CatchUpFrame::Piece(..)) {
            self.audit_receiver(id, peer);
        }
    }

    fn audit_receiver(&mut self, id: NodeId, peer: &kvdb_proto::PeerId) {
        let Some(node) = self
            .groups
            .nodes
            .get(&id)
            .filter(|node| !node.is_rogue && self.groups.has_tickets())
        else {
            return;
        };
        let group = (node.group.as_ref())
            .filter(|group| !node.is_paused && group.right() != Right::Removed);
        if !group.is_some_and(|group| group.roster().subscribers().contains_key(peer)) {
            let what = format!("n{id} sends data to {:?}", self.node_of(peer));
            self.fail_group(PRIVATE, &what);
        }
        if let Some(other) = self.node_of(peer) {
            self.audit_rights_first(id, other);
        }
    }

    pub(super) fn audit_output(&mut self, id: NodeId, output: &Output<Reservation>) {
        let Some(node) = self.groups.nodes.get(&id).filter(|it| !it.is_rogue) else {
            return;
        };
        let group = node.group.as_ref();
        match output {
            Output::Send(
                peer,
                Frame::Blocks { .. } | Frame::Snapshot(_, SnapshotFrame::Chunk { .. }),
            ) => self.audit_receiver(id, peer),
            Output::Publish(..) if group.is_some_and(Group::is_subscribed) => {
                self.fail_group(PRIVATE, &format!("n{id} gossips a shared database"));
            }
            _ => {}
        }
    }

    /// A node relies on the writers, or on any node in a key group.
    pub(super) fn reliance(&self, id: NodeId, began: Time) -> Reliance {
        let is_keeper = |other: &NodeId| {
            !self.groups.has_tickets() || self.right_at(id, *other) == Some(Right::Write)
        };
        let others = (0..self.nodes.len()).filter(|it| *it != id);
        let keepers = others.filter(is_keeper).collect();
        Reliance { began, keepers }
    }

    /// Runs when a node has decided to leave unforced. An absent writer may be gone for good.
    pub(super) fn audit_keeper_connected(&mut self, id: NodeId) -> Option<()> {
        let writers = self.groups.group(id)?.roster().writers();
        let connections = self.process(id)?.machine.peer_connections();
        if !self.shared_blocks(id).is_empty() && !connections.keys().any(|it| writers.contains(it))
        {
            self.fail_group(
                NOT_LOST,
                &format!("n{id} unsubscribes without a connected writer"),
            );
        }
        Some(())
    }

    /// Runs before a node removes its copy. `reliance` is `None` if the user forces that.
    pub(super) fn audit_removal(&mut self, id: NodeId, reliance: Option<Reliance>) {
        let copy = self.shared_blocks(id);
        let is_writer = self.groups.is_writer(id);
        let audit = &mut self.groups.audit;
        audit.kept.remove(&id);
        audit.record_loss(id, copy.clone(), reliance.is_none().then_some(self.now));
        let Some(reliance) = reliance else { return };
        let unknowable = audit.losses.iter().filter(|loss| {
            reliance.keepers.contains(&loss.node) && loss.forced_at >= Some(reliance.began)
        });
        let mut elsewhere = union(unknowable.map(|it| &it.blocks));
        // A returning writer could not fetch a reader's copy.
        let counts = |node| {
            !is_writer
                || !self.groups.has_tickets()
                || self.right_at(id, node) == Some(Right::Write)
        };
        for other in (0..self.nodes.len()).filter(|other| *other != id && counts(*other)) {
            elsewhere.merge(&self.shared_blocks(other));
        }
        for dot in &self.groups.audit.duplicate_removals {
            if elsewhere.get(&dot.replica) + 1 == dot.seq {
                elsewhere.raise(dot.replica, dot.seq);
            }
        }
        if let Some(dot) = copy.first_beyond(&elsewhere) {
            let what = format!("n{id} unsubscribes with the last copy of {dot}");
            self.fail_group(NOT_LOST, &what);
        }
    }

    /// Runs before a node moves to another group, which may undo blocks that it has had as a writer.
    pub(super) fn audit_departure_from_group(&mut self, id: NodeId) {
        self.groups.audit.kept.remove(&id);
    }

    /// Runs before a process ends.
    pub(crate) fn audit_disk_fault(&mut self, id: NodeId, how: End) {
        if self.groups.is_enabled() && matches!(how, End::Disk | End::Restored) {
            let copy = self.shared_blocks(id);
            let audit = &mut self.groups.audit;
            audit.record_loss(id, copy, Some(self.now));
            audit.kept.remove(&id);
            self.groups.moves.arrivals.remove(&id);
        }
    }

    /// Runs after a restore. The node repeats a rollback only if its backup has that staged.
    pub(super) fn audit_restore(&mut self, id: NodeId) {
        let staged = self.staged_purpose(id);
        let rollbacks = &mut self.groups.audit.rollbacks;
        if staged == Some(Purpose::ReplaceAndLose) {
            rollbacks.insert(id);
        } else {
            rollbacks.remove(&id);
        }
    }

    fn staged_purpose(&self, id: NodeId) -> Option<Purpose> {
        let store = self.nodes.get(id)?.disk().contents();
        let staged = store.view(&self.shared()?).ok()?.staged().ok()??;
        let (purpose, _) = Purpose::unwrap(staged.head).ok()?;
        Some(purpose)
    }

    /// The blocks of one node whose authors, by the roster of another, have always been writers, and wrote them in that group.
    fn unrestricted_blocks(&self, id: NodeId, viewer: NodeId) -> Option<VersionVector> {
        let copy = self.local_copy(id)?;
        let group = self.groups.group(viewer)?;
        let roster = group.roster();
        let writers = roster.writers();
        let counts = |id: &_| {
            copy.authors
                .get(id)
                .is_some_and(|author| writers.contains(author) && roster.term(author) == 0)
        };
        let is_old = |replica, seq| {
            let moves = &self.groups.moves;
            moves.is_from_other_group(&Dot { replica, seq }, group.id())
        };
        let blocks = copy.merged.iter();
        Some(
            blocks
                .filter(|(id, seq)| counts(id) && !is_old(*id, *seq))
                .collect(),
        )
    }

    /// A rollback undoes only the blocks of restricted nodes, and those that a user has set aside. Any other block must be on another node too.
    pub(super) fn audit_rollback(&mut self, id: NodeId, plan: &Rollback) -> Option<()> {
        self.groups.audit.rollbacks.insert(id);
        let counted = self.unrestricted_blocks(id, id)?;
        let mut elsewhere = plan.accepted.clone();
        let undone = self
            .shared_blocks(id)
            .beyond(&counted)
            .beyond(&plan.accepted);
        self.groups.audit.record_loss(id, undone, Some(self.now));
        for other in (0..self.nodes.len()).filter(|it| *it != id) {
            elsewhere.merge(&self.shared_blocks(other));
        }
        elsewhere.merge(&self.blocks_of_failed_writers(id)?);
        let kept = self
            .groups
            .moves
            .not_set_aside(&self.group_id(id)?, counted);
        let dot = kept.first_beyond(&elsewhere)?;
        self.fail_group(NOT_LOST, &format!("n{id} undoes the last copy of {dot}"));
        Some(())
    }

    /// The blocks that writers had reported to a node before they failed, on streams that still look open to it. The node cannot know
    /// that they have lost some of them, and no confirmation has counted its own copy.
    fn blocks_of_failed_writers(&self, id: NodeId) -> Option<VersionVector> {
        let has_failed =
            |other| self.right_at(id, other) == Some(Right::Write) && !self.has_stream(other, id);
        self.inspect_group(id, |view| {
            let sessions = view.peers.sessions.iter();
            let failed = sessions.filter(|(peer, _)| self.node_of(peer).is_some_and(has_failed));
            union(failed.map(|(_, session)| &session.merged))
        })
    }

    /// Whether a node has a sync stream with another. After its power loss, the other end of the old stream looks open until a timeout.
    fn has_stream(&self, id: NodeId, other: NodeId) -> bool {
        let Some((process, peer)) = self.process(id).zip(self.peer_of(other)) else {
            return false;
        };
        let connections = process.machine.peer_connections();
        connections.get(&peer).is_some_and(|it| it.stream.is_some())
    }

    /// After the faults, a node that has caught up has the writers' blocks of every peer that it syncs with.
    fn audit_status(&mut self, id: NodeId) -> Option<()> {
        let merged = self.shared_blocks(id);
        let lacked = self.inspect_group(id, |view| {
            let peers = view.peers.sessions.keys().filter_map(|it| self.node_of(it));
            peers
                .filter(|it| self.has_stream(*it, id))
                .find_map(|peer| self.unrestricted_blocks(peer, id)?.first_beyond(&merged))
                .filter(|_| view.is_caught_up())
        })?;
        let ticks = self.groups.audit.false_claims.entry(id).or_default();
        *ticks = lacked.map_or(0, |_| *ticks + 1);
        if *ticks > STATUS_TICKS {
            self.fail_group(
                CAUGHT_UP,
                &format!("n{id} reports that it has caught up, but lacks {}", lacked?),
            );
        }
        Some(())
    }

    pub(super) fn audit_subscriber(&mut self, id: NodeId) -> Option<()> {
        self.audit_lifted(id);
        if self.healed {
            self.audit_status(id);
        }
        let database = self.shared()?;
        let process = self.process(id)?;
        let durable: VersionVector = process.engine.durable(&database).into_iter().collect();
        let holders = process.machine.holders(&database);
        let merged = self.shared_blocks(id);
        let listed = self.groups.subscribed(id)?.roster().subscribers();
        if let Some(peer) = holders.keys().find(|it| !listed.contains_key(it))
            && !self.groups.node(id).is_rogue
        {
            let what = format!("n{id} keeps history for {:?}", self.node_of(peer));
            self.fail_group(NO_HISTORY, &what);
        }
        if self.groups.is_writer(id) && !self.groups.audit.rollbacks.contains(&id) {
            let kept = self.groups.audit.kept.entry(id).or_default();
            kept.merge(&durable);
            if let Some(dot) = kept.first_beyond(&merged) {
                self.fail_group(NOT_LOST, &format!("the writer n{id} has lost {dot}"));
            }
        } else {
            self.groups.audit.kept.remove(&id);
        }
        Some(())
    }

    /// Once the subscribers have converged, leaves the largest part of the group to the other checkers. [`Self::finish_other_parts`]
    /// gives them the rest.
    pub(super) fn audit_convergence(&mut self) -> Option<()> {
        let healed_at = self.groups.audit.healed_at?;
        let writers = (0..self.nodes.len()).filter(|it| self.groups.is_writer(*it));
        let parts: Result<Vec<_>, _> = writers.map(|it| self.part_of(it)).collect();
        let audit = &mut self.groups.audit;
        let limit = self.scenario.equal_within_s;
        match parts {
            Err((checker, what)) => {
                audit.diverged_at = self.now;
                if audit.is_settled || healed_at + Time::secs(limit) <= self.now + STABLE + STABLE {
                    self.fail_group(checker, &what);
                }
            }
            Ok(_) if audit.is_settled || self.now < audit.diverged_at.max(healed_at) + STABLE => {}
            Ok(parts) => {
                audit.is_settled = true;
                let largest = parts.iter().max_by_key(|it| it.len()).cloned();
                let largest = largest.unwrap_or_default();
                self.count(match largest.len() {
                    _ if parts.iter().any(|it| *it != largest) => "group_split",
                    0 | 1 => "group_dissolved",
                    _ => "group_converged",
                });
                let mut others = BTreeSet::from_iter(parts);
                self.groups.audit.parts = others.clone();
                for id in 0..self.nodes.len() {
                    let is_in_part = others.iter().any(|it| it.contains(&id));
                    if !is_in_part && self.groups.subscribed(id).is_some() {
                        others.insert([id].into());
                    }
                }
                others.remove(&largest);
                self.groups.audit.other_parts = others;
                self.show_only(&largest);
            }
        }
        Some(())
    }

    /// Hides the copies of all other nodes from the checkers.
    fn show_only(&mut self, part: &BTreeSet<NodeId>) {
        let shared = self.shared();
        for node in &mut self.nodes {
            node.databases.clear();
            if part.contains(&node.id) {
                node.databases.extend(shared);
            }
        }
    }

    /// Repeats the final checks for each part of a group that has split.
    pub(crate) fn finish_other_parts(&mut self) {
        for part in std::mem::take(&mut self.groups.audit.other_parts) {
            self.count("group_other_parts_checked");
            self.show_only(&part);
            self.finish();
        }
    }

    /// Writers that restrict each other split the group, unless a third writer is left that both sides accept.
    fn is_split(&self, writer: NodeId, other: NodeId) -> bool {
        let accepts = |viewer, node| {
            self.groups.subscribed(viewer).is_some()
                && self.right_at(viewer, viewer) != Some(Right::Removed)
                && self.right_at(viewer, node) == Some(Right::Write)
        };
        let is_common =
            |node| self.groups.is_writer(node) && accepts(writer, node) && accepts(other, node);
        self.right_at(other, writer) != Some(Right::Write)
            && !self.in_group_of(writer).into_iter().any(is_common)
    }

    /// Whether this subscriber of the writer's roster does not accept the writer, as after an admission by a former writer.
    fn is_refused_by(&self, writer: NodeId, other: NodeId) -> bool {
        let lists = |viewer, of| {
            self.right_at(viewer, of)
                .is_some_and(|it| it != Right::Removed)
        };
        lists(writer, other) && !lists(other, writer)
    }

    fn oldest_revision(&self, id: NodeId) -> Option<u64> {
        let store = self.nodes.get(id)?.disk().contents();
        let entry = store.view(&self.shared()?).ok()?.log(1).next()?;
        Some(entry.ok()?.revision)
    }

    /// The nodes that have a writer's rights and blocks, or why the group has not converged.
    fn part_of(&self, writer: NodeId) -> Result<BTreeSet<NodeId>, (&'static str, String)> {
        let roster = |id| self.groups.group(id).map(Group::roster);
        let rights = |id| roster(id).map_or_default(Roster::rights);
        let digest = |id| self.shared_state(id).unwrap_or_default().meta.digest;
        let listed = roster(writer).map_or_default(Roster::subscribers);
        let blocks = self.shared_blocks(writer);
        let mut part = BTreeSet::new();
        let mut is_whole = true;
        for peer in rights(writer).keys() {
            let other = self.node_of(peer).unwrap_or(writer);
            let differ = |what: &str| Err((CONVERGE, format!("n{writer} and n{other} {what}")));
            let theirs = self.shared_blocks(other);
            if self.groups.group(other).is_none() {
                // Its admission was lost on the way, which must hold up no other node.
            } else if self.group_id(other) != self.group_id(writer)
                || self.is_split(writer, other)
                || self.is_refused_by(writer, other)
            {
                is_whole &= !listed.contains_key(peer);
            } else if self.groups.subscribed(other).is_none() {
                if listed.contains_key(peer) {
                    return Err((NO_HISTORY, format!("n{writer} still waits for n{other}")));
                }
            } else if rights(other) != rights(writer) {
                return differ("have different rights");
            } else if theirs != blocks {
                let only = [blocks.beyond(&theirs), theirs.beyond(&blocks)];
                return differ(&format!("have different blocks: {only:?}"));
            } else if digest(other) != digest(writer) {
                return differ("have the same blocks, but different rows");
            } else {
                part.insert(other);
            }
        }
        for &id in part
            .iter()
            .filter(|_| is_whole && part.len() > 1 && !self.groups.audit.is_settled)
        {
            let is_explained = self.inspect_group(id, |view| {
                view.is_caught_up()
                    || view
                        .group
                        .is_some_and(|group| view.obstacle(group.database().0).is_some())
            });
            if is_explained != Some(true) {
                return Err((
                    CAUGHT_UP,
                    format!("n{id} has everything, but never says so"),
                ));
            }
        }
        let floors = self.shared_state(writer).unwrap_or_default().floors;
        let compacts = self.scenario.history.interval_ms > 0 && !self.groups.audit.is_settled;
        // The view of an interrupted catch-up keeps the history after it for ten minutes, whether or not its receiver returns.
        let process = self.process(writer).zip(self.shared());
        let pinned = process.and_then(|(it, shared)| it.machine.pinned(&shared));
        let is_pinned = pinned.is_some() && pinned <= self.oldest_revision(writer);
        match blocks.first_beyond(&floors) {
            Some(dot) if is_whole && compacts && !is_pinned => {
                Err((NO_HISTORY, format!("n{writer} never compacts {dot}")))
            }
            _ => Ok(part),
        }
    }
}
