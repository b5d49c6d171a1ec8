//! Applies members' access rules, and exchanges their standings.

use hoarder_proto::replicas::Standing;
use kvdb_proto::replication::access::{AccessRules, Allow, Policy};

use crate::observe::NodeId;
use crate::world::World;

impl World {
    pub(super) fn apply_access(&mut self, id: NodeId) {
        if let Some(controller) = self.controller(id) {
            self.set_access(id, controller.access_rules(controller.registry()));
        }
    }

    /// The tills of a site are on no allow list, so they are guests until the rules name them.
    pub(super) fn set_access(&mut self, id: NodeId, rules: AccessRules) {
        let tills = &self.fleet.directives.site;
        let listed = self.nodes.iter().filter(|it| !tills.contains(&it.id));
        let guests = !tills.is_empty();
        let list = guests.then(|| listed.map(|it| it.peer).collect());
        let allow = list.map_or(Allow::KeyHolders, Allow::Listed);
        self.set_policy(
            id,
            Policy {
                allow,
                guests,
                rules,
            },
        );
    }

    pub(super) fn reach(&self, id: NodeId, other: NodeId) -> Option<()> {
        self.net.conns_of(id, other).next()?;
        let paused = self.nodes.get(other)?.frozen.is_some();
        (!paused && !self.net.is_cut(id, other) && !self.net.is_cut(other, id)).then_some(())
    }

    /// An instantaneous exchange of `/kvdb/clock/1`.
    pub(crate) fn ask_time(&self, id: NodeId, other: NodeId) -> Option<crdt::WallTime> {
        self.reach(id, other)?;
        self.process(other)?;
        let knows_time = self.is_edge(other) || !self.member(other)?.is_time_disputed;
        self.nodes
            .get(other)?
            .clock
            .trusted(self.now)
            .filter(|_| knows_time)
    }

    /// An instantaneous exchange of `/kvdb/access/1`; `None` if the member is unreachable.
    pub(super) fn poll_standing(&mut self, id: NodeId, member: NodeId) -> Option<Standing> {
        self.reach(id, member)?;
        Some(self.controller(member)?.standing_of(&self.peer_of(id)?))
    }

    pub(super) fn detect_removal(&mut self, id: NodeId) {
        let members = self.fleet.members.clone();
        let reports = |member: &NodeId| self.poll_standing(id, *member) == Some(Standing::Removed);
        let reporter = members.into_iter().find(reports);
        if let Some(peer) = reporter.and_then(|member| self.peer_of(member)) {
            self.run_controller(id, |controller, _| ((), controller.removed_by(&peer)));
        }
    }
}
