//! Applies members' access rules to replication. Connections are not gated, so the state machines must refuse by themselves.

use std::sync::Arc;

use hoarder_proto::replicas::Standing;
use kvdb_proto::replication::access::{Access, AccessRules, Policy};

use crate::observe::NodeId;
use crate::world::World;

impl World {
    pub(super) fn apply_access(&mut self, id: NodeId) {
        let (Some(controller), Some(process)) = (self.controller(id), self.process(id)) else {
            return;
        };
        let mut rules = controller.access_rules(controller.registry());
        // A real member admits a replica that it does not know yet only as a guest, and reconnects to promote it.
        let mut promoted = Vec::new();
        for &till in &self.fleet.directives.site {
            if let Some(peer) = self.peer_of(till) {
                let access = rules.peers.entry(peer).or_insert(Access::Guest);
                if access.replicates() && !process.machine.access().of(&peer).replicates() {
                    promoted.push(till);
                }
            }
        }
        for till in promoted {
            self.disconnect(id, till);
        }
        self.set_access(id, rules);
    }

    pub(super) fn set_access(&mut self, id: NodeId, rules: AccessRules) {
        let now = self.since_start(id).duration();
        let process = self.nodes.get_mut(id).and_then(|node| node.process_mut());
        let Some(process) = process.filter(|it| it.machine.access().rules != rules) else {
            return;
        };
        let policy = Arc::new(Policy {
            rules,
            ..Policy::default()
        });
        for output in process.machine.set_access(policy, now) {
            self.output(id, output);
        }
        self.arm(id);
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
