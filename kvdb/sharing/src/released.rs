//! For tests: issues tickets as release 0.8.0 did. Nodes still redeem those, and 0.8.0 issues them until it is upgraded.

use kvdb_proto::internal::admission::InvitationSecret;
use kvdb_proto::{Multiaddr, PeerId};

use super::revocation::valid_from;
use super::ticket::TicketExtension;
use super::voucher::MAX_NAMED_WRITERS;
use super::{
    Group, GroupError, Host, IssuedTicket, SubscriptionState, Ticket, TicketTerms, Voucher,
};

const ADDRESSES_PER_WRITER: usize = 3;

impl Group {
    /// Issues a ticket for any number of nodes. Without an owner, it has a voucher for up to three other writers.
    ///
    /// # Errors
    /// As [`TicketIssuer::issue`](super::TicketIssuer::issue).
    pub fn issue_as_0_8_0(
        &mut self,
        secret: InvitationSecret,
        terms: TicketTerms,
        addresses: &[Multiaddr],
        host: &Host<'_>,
    ) -> Result<Ticket, GroupError> {
        let mut ticket = self.tickets().issue(secret, terms, addresses, host)?;
        let issued = self.record.tickets.last_mut().map(|stored| {
            stored.uses = None;
            stored.public()
        });
        let voucher = issued.and_then(|it| self.sign_voucher(it, host));
        ticket.extension = voucher.map(TicketExtension::Voucher);
        Ok(ticket)
    }

    fn sign_voucher(&self, ticket: IssuedTicket, host: &Host<'_>) -> Option<Voucher> {
        let roster = self.roster();
        let others = roster.writers().into_iter().filter(|it| *it != self.me);
        let mut writers: Vec<(PeerId, _)> = others
            .filter_map(|writer| Some((writer, roster.presence(&writer)?)))
            .collect();
        writers.retain(|(_, it)| it.state != SubscriptionState::Left);
        if writers.is_empty() || roster.is_mixed() || roster.charter.owner.is_some() {
            return None;
        }
        writers.sort_by_key(|(peer, _)| !host.peers.connections.contains_key(peer));
        let best = |all: &[Multiaddr]| all.iter().take(ADDRESSES_PER_WRITER).cloned().collect();
        let named = writers.into_iter().take(MAX_NAMED_WRITERS);
        let mut voucher = Voucher {
            ticket,
            issued_ms: host.now_ms.max(valid_from(roster, &self.me)),
            restrictions: roster.restrictions().count(),
            digest: roster.restrictions_digest(),
            writers: named
                .map(|(peer, it)| (peer, best(&it.addresses)))
                .collect(),
            signature: [0; 64],
        };
        voucher.signature = host.signer.sign(&voucher.message(self.id()));
        Some(voucher)
    }
}
