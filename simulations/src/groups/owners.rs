//! Lets the other nodes of an owned group act as its owner, and checks that only the owner changes a roster or purges.

use std::collections::BTreeMap;

use hoarder_proto::join::InvitationSecret;
use kvdb_sharing::{Group, GroupId, Request, Right};

use crate::observe::NodeId;
use crate::world::World;

const GOVERNS: &str = "only the owner changes its group";
const PURGES: &str = "a purge comes from a node that may purge in this group";

/// The group in which each node has last started or accepted a purge.
pub(super) type PurgeOrigins = BTreeMap<NodeId, Option<GroupId>>;

impl World {
    /// Signs an admission, a restriction or a revocation with a modified program, and sends that and a purge to every node.
    pub(super) fn usurp(&mut self, id: NodeId) -> Option<()> {
        let group = self.groups.subscribed(id)?;
        group
            .roster()
            .charter()
            .owner
            .filter(|_| !group.is_owner())?;
        let mut forged = group.ignoring_owner();
        let victim = self.random.index(self.nodes.len());
        let peer = self.peer_of(victim)?;
        let secret = InvitationSecret(self.random.id());
        let kind = self.random.below(4);
        self.update_group(id, |_, host| match kind {
            0 => drop(
                forged
                    .tickets()
                    .issue_to(peer, None, secret, Right::Write, host),
            ),
            1 => forged.tickets().void_all(host),
            2 => drop(forged.restrict(peer, Right::Read, host)),
            _ => drop(forged.restrict(peer, Right::Removed, host)),
        });
        let request = Request::Merge(*forged.id(), forged.roster().clone());
        for other in self.in_group_of(id).into_iter().filter(|it| *it != id) {
            self.ask_group(id, other, &request);
            self.send_forged_purge(id, other);
        }
        Some(())
    }

    pub(super) fn audit_signers(&mut self, id: NodeId) -> Option<()> {
        let roster = self.groups.group(id)?.roster();
        let owner = roster.charter().owner?;
        let signer = roster.signers().into_iter().find(|it| *it != owner)?;
        let what = format!("n{id} accepts what n{} has signed", self.node_of(&signer)?);
        self.fail_group(GOVERNS, &what);
        Some(())
    }

    /// Runs when a node has decided to leave unforced.
    pub(super) fn audit_owner_stays(&mut self, id: NodeId) {
        if self.groups.group(id).is_some_and(Group::is_owner) {
            self.fail_group(GOVERNS, &format!("the owner n{id} unsubscribes unforced"));
        }
    }

    /// Whether the node's front end starts a purge.
    pub(crate) fn admits_purges(&self, id: NodeId) -> bool {
        let groups = self.process(id).map(|it| &it.machine.access().rules.groups);
        let has_other_owner = groups
            .zip(self.shared())
            .is_some_and(|(groups, database)| groups.has_other_owner(&database));
        self.admits_writes(id) && !has_other_owner
    }

    pub(crate) fn audit_purge_started(&mut self, id: NodeId) {
        let group = self.group_id(id);
        self.groups.purge_origins.insert(id, group);
    }

    /// The group that a node's purge belongs to. A rogue's belongs wherever it is accepted.
    pub(crate) fn purge_origin(&self, id: NodeId) -> Option<GroupId> {
        let is_honest = self.groups.nodes.get(&id).is_some_and(|it| !it.is_rogue);
        *self.groups.purge_origins.get(&id).filter(|_| is_honest)?
    }

    /// Runs when a peer's request has changed a node's horizon. `origin` is the peer's [`Self::purge_origin`] when it sent that.
    pub(crate) fn audit_purge_accepted(
        &mut self,
        from: NodeId,
        to: NodeId,
        origin: Option<GroupId>,
    ) -> Option<()> {
        self.audit_purge_started(to);
        self.groups.nodes.get(&to).filter(|it| !it.is_rogue)?;
        let group = self.groups.group(to)?;
        let owner = group.roster().charter().owner;
        if owner.is_some() && owner != self.peer_of(from) {
            self.fail_group(
                PURGES,
                &format!("n{to} takes a purge from n{from}, which is not the owner"),
            );
        } else if origin.is_some_and(|it| it != *group.id()) {
            self.fail_group(
                PURGES,
                &format!("n{to} takes n{from}'s purge of another group"),
            );
        } else if owner.is_some() {
            self.count("group_owner_purged");
        }
        Some(())
    }

    /// For each part of the settled group, the nodes that spread their purges, each with the nodes that must finish those.
    pub(crate) fn purge_audiences(&self) -> Option<Vec<(NodeId, Vec<NodeId>)>> {
        self.groups.has_tickets().then_some(())?;
        let parts = self.groups.parts().iter();
        let audiences = parts.flat_map(|part| {
            let sources = part
                .iter()
                .filter(|it| self.groups.is_writer(**it) && self.admits_purges(**it));
            sources.map(|source| (*source, part.iter().copied().collect()))
        });
        Some(audiences.collect())
    }
}
