//! Counts the uses of a ticket.
//!
//! **The rule.** A ticket admits the first nodes that present it to its issuer, up to its number of uses. Each of those may present it
//! again, since its response may have been lost. The issuer records the node together with its admission, and before it responds.
//!
//! Only the issuer redeems such a ticket, so no second count exists. A restriction, a departure and a restore each delete the issuer's
//! records of its tickets, so neither a removed node nor an old count can bring one back.

use std::collections::BTreeSet;

use crdt::internal::Flaw;
use kvdb_proto::PeerId;

/// How many nodes a ticket admits, and which it has admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Uses {
    pub(crate) limit: u32,
    pub(crate) bearers: BTreeSet<PeerId>,
}

impl Uses {
    pub(crate) fn new(limit: u32) -> Self {
        Self {
            limit,
            bearers: BTreeSet::new(),
        }
    }

    /// The number of further nodes that the ticket admits.
    pub(crate) fn left(&self) -> u32 {
        let used = u32::try_from(self.bearers.len()).unwrap_or(u32::MAX);
        self.limit.saturating_sub(used)
    }

    pub(crate) fn admits(&self, peer: &PeerId) -> bool {
        let is_bearer = self.bearers.contains(peer) && !Flaw::BearerRefused.is_active();
        is_bearer || self.left() > 0 || Flaw::UsedTicketAdmits.is_active()
    }
}
