//! The write barrier between peers: which nodes have a block on disk, and which of them confirm a write.
//!
//! The sync sessions carry the acknowledgements; see `sync::acks`. A fleet has its own barrier, in `hoarder-proto`.

mod copies;
pub(super) mod presence;

use crdt::{DatabaseId, VersionVector};

use crate::PeerId;
use crate::access::Policy;

/// Why a standalone node's own rules let no peer confirm a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// The database is paused.
    Paused,
    /// The database is not shared, and the node admits only subscribers.
    Private,
    /// The database is shared, but no other subscriber may write.
    OnlyWriter,
}

impl Policy {
    /// Why no peer can confirm a write to this database on a node outside a fleet; `None` if a peer could.
    #[doc(hidden, alias = "internal")]
    pub fn isolation(&self, database: &DatabaseId) -> Option<Isolation> {
        let rules = &self.rules;
        if rules.groups.paused.contains(database) {
            return Some(Isolation::Paused);
        }
        if rules.groups.is_shared(database) {
            return (!rules.groups.has_other_writer(database)).then_some(Isolation::OnlyWriter);
        }
        let needs_ticket = self.is_standalone() && self.allow.is_empty();
        needs_ticket.then_some(Isolation::Private)
    }

    /// The write barrier outside a fleet: returns the nodes among `copies`, the result of [`NetMachine::durable`], that confirm `blocks`. A
    /// read-only subscriber confirms nothing, because it discards a write whose author is removed.
    #[doc(hidden, alias = "internal")]
    pub fn confirming(
        &self,
        database: &DatabaseId,
        copies: &[(PeerId, VersionVector)],
        blocks: &VersionVector,
    ) -> Vec<PeerId> {
        let is_shared = self.rules.groups.is_shared(database);
        let holders = copies
            .iter()
            .filter(|(_, durable)| durable.dominates(blocks));
        let holders = holders.map(|(peer, _)| *peer);
        holders
            .filter(|holder| !is_shared || self.is_writer(holder, database))
            .collect()
    }
}
