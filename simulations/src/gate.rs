//! Drives each process's [`Gatekeeper`](kvdb_proto::replication::access::Gatekeeper), as the transport's gate does.

use std::sync::Arc;

use kvdb_proto::replication::access::{Policy, Tier};

use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

impl World {
    /// Puts a policy in force for connections and for replication.
    pub(crate) fn set_policy(&mut self, id: NodeId, policy: Policy) -> Option<()> {
        let now = self.now;
        let policy = Arc::new(policy);
        let process = self
            .process_mut(id)
            .filter(|it| *it.gate.policy() != policy)?;
        process.gate.set_policy(Arc::clone(&policy));
        for output in process
            .machine
            .set_access(policy, process.uptime(now).duration())
        {
            self.output(id, output);
        }
        self.arm(id);
        self.enforce_gate(id)
    }

    fn tier_at(&self, id: NodeId, other: NodeId) -> Option<Tier> {
        self.process(id)?.gate.admit(&self.peer_of(other)?)
    }

    /// The tier that both ends grant each other; `None` if either denies the connection. A dead process denies nothing.
    pub(crate) fn tier_between(&self, a: NodeId, b: NodeId) -> Option<Tier> {
        let at = |id, other| {
            self.process(id)
                .map_or(Some(Tier::Full), |_| self.tier_at(id, other))
        };
        at(a, b).min(at(b, a))
    }

    pub(crate) fn gate_connected(&mut self, id: NodeId, other: NodeId) -> Option<()> {
        let peer = self.peer_of(other)?;
        let tier = self.tier_at(id, other)?;
        let now = self.now;
        let process = self.process_mut(id)?;
        process
            .gate
            .connected(peer, tier, process.uptime(now).duration());
        self.enforce_gate(id)
    }

    /// The last connection has closed. Its dialer reconnects if the peer's tier has changed.
    pub(crate) fn gate_disconnected(
        &mut self,
        id: NodeId,
        other: NodeId,
        has_dialled: bool,
    ) -> Option<()> {
        let peer = self.peer_of(other)?;
        let address = self.nodes.get(other)?.address.clone();
        if self.process_mut(id)?.gate.disconnected(&peer) && has_dialled {
            drop(self.dial(id, Some(peer), &address));
        }
        Some(())
    }

    fn enforce_gate(&mut self, id: NodeId) -> Option<()> {
        let now = self.process(id)?.uptime(self.now).duration();
        for peer in self.process_mut(id)?.gate.due(now) {
            self.count("gate_disconnects");
            self.disconnect(id, self.node_of(&peer)?);
        }
        let process = self.process_mut(id)?;
        let wake = process.gate.wake()?;
        if process.gate_wake.replace(wake) != Some(wake) {
            self.spawn(
                id,
                Time::from_duration(wake.saturating_sub(now)),
                move |world| {
                    if let Some(process) = world.process_mut(id)
                        && process.gate_wake.take_if(|it| *it == wake).is_some()
                    {
                        world.enforce_gate(id);
                    }
                },
            );
        }
        Some(())
    }
}
