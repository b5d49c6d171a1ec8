//! Checks that no writer redeems a ticket that it knows to be void, and that a ticket admits exactly as many nodes as it has uses.

use std::collections::BTreeSet;

use kvdb_proto::internal::admission::InvitationId;
use kvdb_sharing::{Response, Roster, Ticket, TicketRefusal};

use crate::observe::NodeId;
use crate::world::World;

const VOID: &str = "a void ticket admits nobody";
const USES: &str = "a ticket admits as many nodes as it has uses";

/// The uses of a ticket. Unlike its issuer's record, this survives a restore.
#[derive(Debug)]
pub(super) struct UsesAudit {
    limit: usize,
    admitted: BTreeSet<NodeId>,
}

impl UsesAudit {
    pub(super) fn new(limit: u32) -> Self {
        Self {
            limit: limit as usize,
            admitted: BTreeSet::new(),
        }
    }
}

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

    /// Runs when an issuer has responded to a ticket, even if the response is then lost.
    pub(super) fn audit_uses(&mut self, ticket: InvitationId, bearer: NodeId, response: &Response) {
        let is_used = *response == Response::Refused(TicketRefusal::Used);
        let Some(UsesAudit { limit, admitted }) = self.groups.uses.get_mut(&ticket) else {
            if is_used {
                self.fail_group(USES, "a ticket of release 0.8.0 counts as used");
            }
            return;
        };
        let has_used = admitted.contains(&bearer);
        let has_use = has_used || admitted.len() < *limit;
        let what = format!("n{bearer}, with a ticket for {limit} that has admitted {admitted:?},");
        match response {
            Response::Admitted(..) if !has_use => {
                self.fail_group(USES, &format!("{what} is admitted"));
            }
            Response::Admitted(..) if has_used => self.count("group_ticket_used_again"),
            Response::Admitted(..) => _ = admitted.insert(bearer),
            _ if is_used && has_use => self.fail_group(USES, &format!("{what} is refused")),
            _ if is_used => self.count("group_used_ticket_refused"),
            _ => {}
        }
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
