//! Per-peer access control. [`Gatekeeper`] applies a [`Policy`] to connections and protocols, and the replication state
//! machine applies it to databases.

mod allow;
pub(crate) mod edge;
mod gatekeeper;
pub(crate) mod groups;
mod privacy;
pub(crate) mod relaying;
#[cfg(test)]
mod tests;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Flaw;
use crdt::mutation::Defect;
use crdt::{Block, DatabaseId};
use libp2p_identity::PeerId;

use crate::ids::PeerReplica;
pub use allow::Allow;
use edge::{EdgeRules, Scope};
pub use gatekeeper::{Gatekeeper, Tier};
use groups::{GroupRules, Owner, StreamNumber};

/// A peer's rights on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Every protocol and database.
    Member,
    /// Every protocol, and every database that is not [reserved](AccessRules::reserved).
    Peer,
    /// Sync of the named databases. The peer never counts as a copy of them.
    Replica {
        /// The databases.
        databases: BTreeSet<DatabaseId>,
        /// This node accepts no blocks, snapshots or purges from the peer.
        read_only: bool,
    },
    /// A short connection on which the peer can only ask for admission.
    Guest,
    /// No connection.
    Refused,
    /// Sync of the databases that are shared with the peer by tickets.
    Subscriber,
    /// A `kvdb relay` that this node uses. It gets no database.
    Relay,
}

impl Access {
    /// Whether the peer may open a sync stream.
    #[must_use]
    pub fn replicates(&self) -> bool {
        self.tier() >= Some(Tier::Replica)
    }

    /// The protocols that the peer may speak; `None` if it may not connect.
    #[must_use]
    pub fn tier(&self) -> Option<Tier> {
        match self {
            Self::Member | Self::Peer => Some(Tier::Full),
            Self::Replica { .. } | Self::Subscriber => Some(Tier::Replica),
            Self::Guest | Self::Relay => Some(Tier::Guest),
            Self::Refused => None,
        }
    }
}

/// How this node's peers have admitted it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LocalRole {
    /// As a member or an ordinary peer.
    #[default]
    Full,
    /// As an edge replica, which connects only to the peers that its rules name.
    Replica,
    /// As an edge replica that also refuses local writes and sends no blocks.
    ReadOnlyReplica,
}

/// Rules that take precedence over a node's allow list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AccessRules {
    /// The rights of individual peers.
    pub peers: BTreeMap<PeerId, Access>,
    /// Databases that only members may replicate.
    pub reserved: BTreeSet<DatabaseId>,
    /// This node's own role.
    pub role: LocalRole,
    /// The limits on the writes of edge replicas.
    #[doc(hidden, alias = "internal")]
    pub edge: EdgeRules,
    /// The rules of shared databases.
    #[doc(hidden, alias = "internal")]
    pub groups: GroupRules,
    /// The dedicated relays that may be connected.
    #[doc(hidden, alias = "internal")]
    pub relays: BTreeSet<PeerId>,
    pub(crate) withheld: BTreeSet<DatabaseId>,
}

/// Everything that determines a peer's rights. The default is that of a standalone node with a network key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy {
    /// The peers that need no ticket or invitation.
    pub allow: Allow,
    /// Whether other peers are admitted as guests.
    pub guests: bool,
    /// The rules that override `allow` and `guests`.
    pub rules: AccessRules,
}

impl Policy {
    /// A peer's rights.
    #[must_use]
    pub fn of(&self, peer: &PeerId) -> &Access {
        match self.rules.peers.get(peer) {
            Some(access) => access,
            None if self.rules.role != LocalRole::Full => &Access::Refused,
            None if self.allow.contains(peer) => &Access::Peer,
            None if self.rules.groups.peers.contains(peer) => &Access::Subscriber,
            None if self.rules.relays.contains(peer) => &Access::Relay,
            None if self.guests => &Access::Guest,
            None => &Access::Refused,
        }
    }

    /// Whether this node is neither a member nor an edge replica.
    pub(crate) fn is_standalone(&self) -> bool {
        let rules = &self.rules;
        rules.role == LocalRole::Full && rules.peers.is_empty() && rules.reserved.is_empty()
    }

    /// Whether this is a standalone node that needs a ticket of every peer, and is in no group.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn expects_nobody(&self) -> bool {
        let groups = &self.rules.groups;
        self.is_standalone()
            && self.allow.is_empty()
            && groups.peers.is_empty()
            && !groups.shared.keys().any(|it| groups.is_subscribed(it))
    }

    /// Whether this node is a read-only replica.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.rules.role == LocalRole::ReadOnlyReplica
    }

    /// Whether the peer may receive a database, or learn that it exists.
    #[must_use]
    pub fn may_read(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        !self.rules.is_withheld(database)
            && !self.rules.edge.switching.contains(database)
            && self.admits(peer, database)
    }

    /// Whether this node offers a database on a peer's stream.
    pub(crate) fn may_offer(
        &self,
        peer: &PeerId,
        stream: StreamNumber,
        database: &DatabaseId,
    ) -> bool {
        let groups = &self.rules.groups;
        let group = groups.shared.get(database);
        let knows_rights = group.is_none_or(|group| group.exchanged.get(peer) == Some(&stream));
        (knows_rights || Defect::DataBeforeRights.is_active())
            && (self.may_read(peer, database)
                || (groups.only_acknowledges(database) && self.admits(peer, database)))
    }

    /// As [`Self::may_read`], even if the database is withheld for now.
    fn admits(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        if let Some(subscribers) = self.rules.groups.shared.get(database) {
            return subscribers.peers.contains(peer);
        }
        match self.of(peer) {
            Access::Member => true,
            _ if self.rules.reserved.contains(database) => false,
            Access::Peer => true,
            Access::Replica { databases, .. } => databases.contains(database),
            Access::Subscriber | Access::Guest | Access::Relay | Access::Refused => false,
        }
    }

    /// Whether this node accepts writes to a database, or to part of it, from the peer.
    #[must_use]
    pub fn may_write(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.may_read(peer, database)
            && self.is_writer(peer, database)
            && !self.rules.groups.leaving.contains(database)
    }

    /// Whether this node accepts a database's purges from the peer. In a group, the two must have exchanged rosters.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn may_purge(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        let groups = &self.rules.groups;
        let owner = groups.shared.get(database).and_then(|it| it.owner);
        (owner.is_none_or(|it| it == Owner::Peer(*peer)) || Flaw::PurgerUnchecked.is_active())
            && groups.has_exchanged(peer, database)
            && self.may_replace(peer, database)
    }

    /// Whether a block *counts*: its author had the right to write it. A block from a file or a read-only subscriber is accepted only if it
    /// counts, or if an accepted block builds on it.
    pub(crate) fn counts(&self, block: &Block) -> bool {
        let database = block.database();
        let dot = block.dot();
        let Some(author) = crate::identity::peer_of(&block.author().public_key) else {
            return false;
        };
        match self.rules.groups.shared.get(&database) {
            Some(group) => dot.seq <= group.last_counted(&dot.replica, Some(&author)),
            None => self.is_writer(&author, &database),
        }
    }

    /// Whether a node has the right to write a database, even if it is withheld for now.
    pub(crate) fn is_writer(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        if let Some(subscribers) = self.rules.groups.shared.get(database) {
            return subscribers.writers.contains(peer);
        }
        self.admits(peer, database)
            && !matches!(self.of(peer), Access::Replica { read_only, .. } if *read_only)
            && self.scope(peer, database).is_none_or(|it| !it.is_empty())
    }

    /// Whether this node is an edge replica that must give no peer the database's blocks or rows.
    pub(crate) fn is_evicted(&self, database: &DatabaseId) -> bool {
        self.rules.edge.evicted.contains_key(database)
    }

    /// The values that a rebase must not download, if this node is an edge replica that has evicted or omitted values. Its rows then lack
    /// values that no write has removed, so it sends neither the rows nor their digest to any peer.
    pub(crate) fn omits(&self, database: &DatabaseId) -> Option<crdt::internal::mirror::Omit> {
        let evicted = self.rules.edge.evicted.get(database).map(|it| it.horizon);
        let omitted = self.rules.edge.omitted.get(database).map(|it| it.horizon);
        Some(crdt::internal::mirror::Omit {
            expired_by: evicted.max(omitted)?,
            merged: evicted.is_some(),
            new_keys: self.rules.edge.sends_first.contains(database),
        })
    }

    pub(crate) fn scope(&self, peer: &PeerId, database: &DatabaseId) -> Option<&Scope> {
        let peer = *peer;
        let database = *database;
        self.rules.edge.peers.get(&PeerReplica { peer, database })
    }

    /// Whether the peer takes part in a database's gossip. Replicas do not, because subscriptions reveal every database.
    #[must_use]
    pub fn may_gossip(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.of(peer).tier() == Some(Tier::Full)
            && self.is_gossiped(database)
            && self.admits(peer, database)
    }

    /// Whether a database may use gossip. Gossip reaches every peer that subscribes to the topic, so a database that is restricted to some
    /// peers, or withheld, must not use it.
    pub(crate) fn is_gossiped(&self, database: &DatabaseId) -> bool {
        !self.rules.groups.is_shared(database)
            && !self.rules.groups.leaving.contains(database)
            && !self.rules.is_withheld(database)
    }

    /// Whether this node keeps history and expired values for a former peer. A standalone node does so only if the peer may return.
    pub(crate) fn awaits(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        !self.is_standalone() || self.admits(peer, database)
    }

    /// Whether the peer's acknowledgements count toward durability. Those of replicas and removed nodes do not.
    #[must_use]
    pub fn counts_as_copy(&self, peer: &PeerId) -> bool {
        let rule = self.rules.peers.get(peer);
        rule.is_none_or(|access| access.tier() == Some(Tier::Full))
    }

    /// Whether the peer may replicate, and both ends of the link act as standalone peers rather than fleet members or edge replicas.
    #[doc(hidden)]
    #[must_use]
    pub fn is_standalone_link(&self, peer: &PeerId) -> bool {
        let access = self.of(peer);
        self.rules.role == LocalRole::Full
            && access.replicates()
            && !matches!(access, Access::Member | Access::Replica { .. })
    }

    /// The edge replicas of a database, connected or not.
    pub fn replicas_of(&self, database: DatabaseId) -> impl Iterator<Item = PeerId> {
        let named = self.rules.peers.keys().copied();
        named.filter(move |peer| !self.counts_as_copy(peer) && self.may_read(peer, &database))
    }
}
