//! Founds new groups from a copy, moves nodes between groups, and checks that no group gets what its users have not brought.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Dot, ReplicaId, VersionVector, WallTime};
use kvdb_proto::engine::machine::Work;
use kvdb_proto::internal::trash::TrashPurge;
use kvdb_sharing::{
    Charter, ExtraBlocks, Founding, Group, GroupError, GroupId, Host, Ticket, TicketAdmission,
};

use crate::ids::CopyId;
use crate::observe::NodeId;
use crate::world::World;

const BROUGHT: &str = "a new group has only what its users brought";
const SPARED: &str = "an earlier purge spares what the group never had";

/// After the faults, a user founds a new group once a condition has advised that for this many ticks.
const WAY_OUT_TICKS: u32 = 40;

#[derive(Debug, Default)]
pub(super) struct MovesAudit {
    /// For each group that was founded from another: the founder's copy, the merged copies, and the blocks written in the group.
    brought: BTreeMap<GroupId, VersionVector>,
    /// The group in which each block was written.
    written_in: BTreeMap<Dot, GroupId>,
    /// For each node that has arrived with further blocks, those that its group had then.
    pub(super) arrivals: BTreeMap<NodeId, VersionVector>,
    /// For each group and each writer id whose later blocks a user has set aside there: the last block that the group had then.
    set_aside: BTreeMap<GroupId, BTreeMap<ReplicaId, u64>>,
}

impl MovesAudit {
    pub(super) fn bring(&mut self, group: &GroupId, blocks: &VersionVector) {
        if let Some(brought) = self.brought.get_mut(group) {
            brought.merge(blocks);
        }
    }

    /// The blocks among these that no user has set aside in the group.
    pub(super) fn not_set_aside(
        &self,
        group: &GroupId,
        mut blocks: VersionVector,
    ) -> VersionVector {
        for (replica, last) in self.set_aside.get(group).into_iter().flatten() {
            blocks.lower(*replica, *last);
        }
        blocks
    }

    pub(super) fn is_from_other_group(&self, dot: &Dot, group: &GroupId) -> bool {
        // A stranger's blocks belong to the first group, which counts them by their author.
        let origin = self.written_in.get(dot);
        origin.map_or(self.brought.contains_key(group), |it| it != group)
    }
}

impl World {
    pub(crate) fn group_id(&self, id: NodeId) -> Option<GroupId> {
        self.groups.group(id).map(|it| *it.id())
    }

    pub(super) fn founding(&mut self, id: NodeId, is_successor: bool) -> Option<Founding> {
        let is_owned = self.groups.has_owners() && self.random.below(2) == 0;
        let now_ms = self.nodes.get(id)?.clock.read(self.now).0;
        Some(Founding {
            id: if is_successor {
                self.random.id()
            } else {
                [7; 16]
            },
            name: "database-0".parse().ok()?,
            generation: 0,
            charter: Charter {
                owner: self.peer_of(id).filter(|_| is_owned),
                succeeded_ms: is_successor.then_some(now_ms),
            },
        })
    }

    /// `kvdb share --new-group`
    pub(super) fn found_new_group(&mut self, id: NodeId) -> Option<()> {
        self.check_subscribed(id)?;
        let founding = self.founding(id, true)?;
        let brought = &mut self.groups.moves.brought;
        brought.insert(founding.id, VersionVector::default());
        self.switch_group(id, founding.id, true, "group_founded", move |old, host| {
            Ok(old.found_successor(founding.clone(), host))
        });
        Some(())
    }

    /// `kvdb subscribe --leave-group`
    pub(super) fn move_to_group(
        &mut self,
        id: NodeId,
        group: GroupId,
        ticket: Ticket,
        admission: TicketAdmission,
    ) {
        let drawn = match self.random.below(4) {
            0 => ExtraBlocks::Refuse,
            1 => ExtraBlocks::Merge,
            _ => ExtraBlocks::SetAside,
        };
        let choice = self.groups.move_choice.unwrap_or(drawn);
        let mark = match choice {
            ExtraBlocks::Refuse => "group_moved",
            ExtraBlocks::Merge => "group_moved_merging",
            ExtraBlocks::SetAside => "group_moved_setting_aside",
        };
        self.switch_group(
            id,
            group,
            choice == ExtraBlocks::Merge,
            mark,
            move |old, host| old.move_to(&ticket, admission.clone(), choice, host),
        );
    }

    /// As the real driver, freezes the copy and commits the queued blocks before it replaces the group.
    fn switch_group(
        &mut self,
        id: NodeId,
        group: GroupId,
        brings_copy: bool,
        mark: &'static str,
        replace: impl Fn(&Group, &mut Host<'_>) -> Result<Group, GroupError> + 'static,
    ) {
        self.groups.node(id).is_moving = true;
        self.apply_rules(id);
        let replace = move |world: &mut Self, _| {
            match world.replace_group(id, &group, brings_copy, replace) {
                Some(()) => {
                    world.count(mark);
                    world.note(Some(id), "group", || mark.to_owned());
                }
                None => world.count("group_move_refused"),
            }
            world.groups.node(id).is_moving = false;
            world.apply_rules(id);
        };
        let Some(database) = self.shared() else {
            return;
        };
        let last_delivery = Work::Blocks {
            database,
            blocks: Vec::new(),
            source: crdt::Source::default(),
        };
        self.submit_then(id, last_delivery, move |world, _| {
            world.submit_then(id, Work::Sync, replace);
        });
    }

    fn replace_group(
        &mut self,
        id: NodeId,
        group: &GroupId,
        brings_copy: bool,
        replace: impl Fn(&Group, &mut Host<'_>) -> Result<Group, GroupError>,
    ) -> Option<()> {
        let replaced =
            self.update_group(id, |group, host| Some(replace(group.as_ref()?, host)))??;
        if let Err(error @ GroupError::CannotSetAside { .. }) = &replaced
            && self.groups.moves.brought.contains_key(group)
        {
            self.fail_group(BROUGHT, &format!("n{id} cannot move: {error}"));
        }
        let new = replaced.ok()?;
        let brought = if brings_copy && new.is_writer() {
            self.shared_blocks(id)
        } else {
            VersionVector::default()
        };
        if !brings_copy {
            let extra = self.shared_blocks(id).beyond(new.target());
            let set_aside = self.groups.moves.set_aside.entry(*group).or_default();
            for (replica, _) in extra.iter() {
                set_aside.insert(replica, new.target().get(&replica));
            }
        }
        self.groups.moves.bring(new.id(), &brought);
        self.groups.rights.accepted.merge(&brought);
        self.arrive(id, new.target());
        self.observe_admission(id, new.target(), &[], None);
        self.audit_departure_from_group(id);
        self.update_group(id, |group, _| *group = Some(new))
    }

    /// Runs before a node enters a group that has the blocks `target`.
    pub(super) fn arrive(&mut self, id: NodeId, target: &VersionVector) {
        self.forget_purges(id);
        let has_more = !target.dominates(&self.shared_blocks(id));
        let arrivals = &mut self.groups.moves.arrivals;
        arrivals.remove(&id);
        if has_more && !target.is_empty() && !self.groups.node(id).is_rogue {
            self.groups.moves.arrivals.insert(id, target.clone());
        }
    }

    /// Updates the check of first copies. The node, which was admitted with the blocks `target`, is a newcomer for `senders`. If it
    /// lacks none of those blocks, that concerns only the blocks before `time`, by its admitter's clock.
    pub(super) fn observe_admission(
        &mut self,
        id: NodeId,
        target: &VersionVector,
        senders: &[NodeId],
        time: Option<WallTime>,
    ) -> Option<()> {
        let database = self.shared()?;
        // A node of an earlier release does not state what it wants.
        let senders = if self.is_current_release(id) {
            senders
        } else {
            &[]
        };
        if self.shared_blocks(id).dominates(target) {
            self.joined.insert(CopyId::new(id, database));
            self.observe_newcomer(id, database, senders, time);
        } else if !senders.is_empty() && self.joined.contains(&CopyId::new(id, database)) {
            self.observe_newcomer(id, database, senders, None);
            self.count("group_readmitted_behind");
        }
        Some(())
    }

    /// Runs when a node plans to purge its trash.
    pub(crate) fn audit_spared(&mut self, id: NodeId, purge: &TrashPurge) -> Option<()> {
        let known = self.groups.moves.arrivals.get(&id)?;
        known.dominates(&purge.horizon).then_some(())?;
        let trashes = self.nodes.get(id)?.disk().trashes.as_ref()?;
        let mut entries = trashes.of(&self.shared()?)?.entries.values();
        let own = entries.find(|it| !known.covers(&it.dot) && it.revision <= purge.through)?;
        if purge.covers(own) {
            self.fail_group(SPARED, &format!("n{id} erases {own:?}"));
        } else {
            self.count("group_trash_spared");
        }
        Some(())
    }

    /// Founds a new group on a node whose condition has long named that as its way out.
    pub(super) fn follow_way_out(&mut self, id: NodeId) -> Option<()> {
        let group = self
            .groups
            .subscribed(id)
            .filter(|_| self.groups.has_moves())?;
        let found = self.inspect_group(id, |view| view.obstacle(group.database().0))?;
        let is_stuck = group.right() != kvdb_sharing::Right::Removed
            && !group.is_writer()
            && found.is_some_and(|it| it.ends_wait && it.message.contains("--new-group"));
        // The condition pauses whenever a node that has moved away reconnects.
        let ticks = &mut self.groups.node(id).stuck_ticks;
        *ticks += u32::from(is_stuck);
        (*ticks >= WAY_OUT_TICKS).then_some(())?;
        *ticks = 0;
        (!self.groups.is_settled()).then_some(())?;
        self.count("group_way_out_taken");
        self.found_new_group(id)
    }

    pub(super) fn audit_origin(&mut self, id: NodeId, dot: Dot) -> Option<()> {
        let group = self.group_id(id)?;
        let audit = &mut self.groups.moves;
        audit.written_in.insert(dot, group);
        let block = [(dot.replica, dot.seq)].into_iter().collect();
        audit.bring(&group, &block);
        Some(())
    }

    /// A writer has no block that no user has brought into its group. A rogue brings whatever it has into its own group, and into
    /// those that it has left but that still take it for a writer.
    pub(super) fn audit_brought(&mut self, id: NodeId) -> Option<()> {
        let group = self.group_id(id)?;
        let blocks = self.shared_blocks(id);
        if self.groups.node(id).is_rogue {
            let me = self.peer_of(id)?;
            let all = (0..self.nodes.len()).filter_map(|it| self.groups.group(it));
            let trusting = all.filter(|it| it.roster().writers().contains(&me));
            let trusting: Vec<_> = trusting.map(|it| *it.id()).collect();
            for other in trusting.iter().chain([&group]) {
                self.groups.moves.bring(other, &blocks);
            }
        }
        let brought = self.groups.moves.brought.get(&group)?;
        // The disk has a node's new block before its commit is observed.
        let is_observed = |dot: &Dot| self.groups.is_written(dot);
        let extra = blocks.beyond(brought);
        let mut dots = extra.iter().map(|(replica, seq)| Dot { replica, seq });
        let dot = dots
            .find(is_observed)
            .filter(|_| self.groups.is_writer(id))?;
        self.fail_group(BROUGHT, &format!("the writer n{id} has {dot}"));
        Some(())
    }

    /// The nodes of one group. A node's roster still lists those that have moved away.
    pub(super) fn in_group_of(&self, id: NodeId) -> BTreeSet<NodeId> {
        let nodes = 0..self.nodes.len();
        nodes
            .filter(|it| self.group_id(*it) == self.group_id(id))
            .collect()
    }
}
