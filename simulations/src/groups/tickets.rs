//! Checks that no writer redeems a ticket that it knows to be void.

use std::collections::BTreeSet;

use kvdb_sharing::{Roster, Ticket};

use crate::observe::NodeId;
use crate::world::World;

const VOID: &str = "a void ticket admits nobody";

#[derive(Debug)]
pub(super) struct TicketAudit {
    pub(super) ticket: Ticket,
    /// The restrictions that the issuer knew.
    restrictions: BTreeSet<[u8; 16]>,
    /// The nodes at which a user has revoked it.
    revoked_at: BTreeSet<NodeId>,
}

impl World {
    fn restrictions_in(&self, roster: &Roster) -> BTreeSet<[u8; 16]> {
        self.nodes
            .iter()
            .flat_map(|it| roster.restrictions_of(&it.peer))
            .collect()
    }

    pub(super) fn publish_ticket(&mut self, issuer: NodeId, ticket: Ticket) -> Option<()> {
        let restrictions = self.restrictions_in(self.groups.group(issuer)?.roster());
        self.groups.tickets.push(TicketAudit {
            ticket,
            restrictions,
            revoked_at: BTreeSet::new(),
        });
        Some(())
    }

    pub(super) fn revoke_last_ticket(&mut self, id: NodeId) -> Option<()> {
        let text = self.groups.tickets.last()?.ticket.reveal();
        self.update_group(id, |group, host| {
            group.as_mut()?.tickets().revoke(&text, host).ok()
        })??;
        self.groups.tickets.last_mut()?.revoked_at.insert(id);
        Some(())
    }

    /// `before` is the writer's roster when it received the ticket.
    pub(super) fn audit_redeemed(
        &mut self,
        writer: NodeId,
        before: &Roster,
        ticket: &Ticket,
    ) -> Option<()> {
        let audit = self.groups.tickets.iter().find(|it| it.ticket == *ticket)?;
        if audit.revoked_at.contains(&writer) {
            self.fail_group(
                VOID,
                &format!("n{writer} redeems a ticket that it has revoked"),
            );
        } else if !self.restrictions_in(before).is_subset(&audit.restrictions) {
            self.fail_group(
                VOID,
                &format!("n{writer} redeems a ticket from before a restriction"),
            );
        }
        Some(())
    }
}
