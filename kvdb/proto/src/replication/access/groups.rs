//! A standalone node's rules for single databases: who subscribes to them, and which are paused or read-only here.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::AccessRules;

/// The nodes of a database that is shared by tickets. No other peer gets it, whatever the allow list says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscribers {
    /// The nodes that have a copy.
    pub peers: BTreeSet<PeerId>,
    /// The nodes that may write, including those that have unsubscribed. A block is accepted if its sender or its author is one.
    pub writers: BTreeSet<PeerId>,
}

/// The rules of all databases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupRules {
    pub(crate) shared: BTreeMap<DatabaseId, Subscribers>,
    /// The peers of all shared databases.
    pub(super) peers: BTreeSet<PeerId>,
    /// The databases that are replicated with no peer.
    pub paused: BTreeSet<DatabaseId>,
    /// The databases that refuse local writes, with the reason.
    pub read_only: BTreeMap<DatabaseId, &'static str>,
}

impl GroupRules {
    /// Limits a database to its subscribers.
    pub fn share(&mut self, database: DatabaseId, subscribers: Subscribers) {
        self.peers.extend(&subscribers.peers);
        self.shared.insert(database, subscribers);
    }

    /// Lets peers connect as subscribers, which alone gives them no database.
    pub fn expect(&mut self, peers: impl IntoIterator<Item = PeerId>) {
        self.peers.extend(peers);
    }

    /// Whether this node is in a database's group. One that has left shares the database with nobody.
    pub fn is_subscribed(&self, database: &DatabaseId) -> bool {
        self.shared
            .get(database)
            .is_some_and(|it| !it.writers.is_empty())
    }

    /// Whether a database is limited to its subscribers.
    pub fn is_shared(&self, database: &DatabaseId) -> bool {
        self.shared.contains_key(database)
    }
}

/// The rules for single databases.
pub fn group_rules(rules: &AccessRules) -> &GroupRules {
    &rules.groups
}

/// Replaces them.
pub fn set_group_rules(rules: &mut AccessRules, groups: GroupRules) {
    rules.groups = groups;
}
