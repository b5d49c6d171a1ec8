//! A standalone node's per-database rules: each database's subscribers, and which databases are paused or read-only on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdt::{DatabaseId, ReplicaId, VersionVector, WallTime};
use libp2p_identity::PeerId;

use crate::discovery::relays::RelayAddress;

/// Tells apart a node's successive sync streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamNumber(pub u64);

/// The only node of an owned group that may purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// This node.
    ThisNode,
    /// Another node.
    Peer(PeerId),
}

/// What a subscriber may get as blocks. It fetches rows for the rest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WantedBlocks {
    /// It has its first copy.
    #[default]
    All,
    /// It has no complete first copy, but takes the blocks that were written from this time on.
    Since(WallTime),
    /// It awaits its first copy.
    None,
}

impl WantedBlocks {
    /// Its form in frames and records.
    pub fn encode(self) -> u64 {
        match self {
            Self::None => 0,
            Self::All => 1,
            Self::Since(time) => time.0.saturating_add(2).min(crdt::limits::MAX_UINT),
        }
    }

    /// Reverses [`Self::encode`].
    pub fn decode(number: u64) -> Self {
        match number {
            0 => Self::None,
            1 => Self::All,
            number => Self::Since(WallTime(number - 2)),
        }
    }
}

/// The nodes of a database that is shared by tickets. No other peer gets it, whatever the allow list says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subscribers {
    /// The nodes that have a copy.
    pub peers: BTreeSet<PeerId>,
    /// The nodes that may write, including those that have unsubscribed. Every block that a writer sends is accepted.
    pub writers: BTreeSet<PeerId>,
    /// The writers that were once restricted, or may have written in an earlier group, so that `cutoffs` applies to their blocks too.
    pub readmitted: BTreeSet<PeerId>,
    /// For each writer id whose node was restricted, the cutoff: the number of its blocks that some writer has accepted. See
    /// `last_counted`.
    pub cutoffs: BTreeMap<ReplicaId, u64>,
    /// For each peer, the sync stream during which this node exchanged rosters (the group's member lists) with it. The database is offered
    /// only on that stream, so that no data flows before both sides know the current rights.
    pub exchanged: BTreeMap<PeerId, StreamNumber>,
    /// A hash that changes whenever a node is admitted or restricted, or leaves.
    pub membership: [u8; 16],
    /// `None` if every writer may purge.
    pub owner: Option<Owner>,
    /// The group's blocks when this node arrived, if its copy had others.
    pub arrival: Option<Arc<VersionVector>>,
    /// What this node may get as blocks.
    pub wanted: WantedBlocks,
    /// In a group that was founded from another, the time until which nodes may still move in with their renewals.
    pub awaits_movers_until: Option<WallTime>,
}

impl Subscribers {
    /// Whether all of an author's blocks are accepted, regardless of `cutoffs`.
    pub fn is_unrestricted(&self, author: &PeerId) -> bool {
        self.writers.contains(author) && !self.readmitted.contains(author)
    }

    /// The highest seq of a writer id that is accepted even if no writer sends the block. `author` is `None` for blocks that only a peer
    /// has. They are assumed to be acceptable, because that peer declares a cutoff if they are not.
    pub fn last_counted(&self, id: &ReplicaId, author: Option<&PeerId>) -> u64 {
        let cutoff = self.cutoffs.get(id).copied();
        match author {
            Some(author) if self.is_unrestricted(author) => u64::MAX,
            Some(author) if !self.writers.contains(author) => cutoff.unwrap_or(0),
            _ => cutoff.unwrap_or(u64::MAX),
        }
    }
}

/// The rules of all databases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupRules {
    pub(crate) shared: BTreeMap<DatabaseId, Subscribers>,
    /// The peers of all shared databases.
    pub(super) peers: BTreeSet<PeerId>,
    /// The dedicated relays in the rosters, each with the peers of its groups.
    pub relays: BTreeMap<RelayAddress, BTreeSet<PeerId>>,
    /// The databases that are replicated with no peer.
    pub paused: BTreeSet<DatabaseId>,
    /// The databases that refuse local writes, with the reason.
    pub read_only: BTreeMap<DatabaseId, &'static str>,
    /// The databases whose local copies are about to be removed, and accept no more blocks. If such a database is also paused, it still has
    /// sessions, but they carry only acknowledgements.
    pub leaving: BTreeSet<DatabaseId>,
    /// The databases whose copies are being replaced to undo refused blocks, and not because they are corrupt.
    pub rolling_back: BTreeSet<DatabaseId>,
    /// The writer ids that this node must not continue, because they have a cutoff.
    pub ended_writers: Arc<BTreeSet<ReplicaId>>,
    /// The distinct display names of this node and of all subscribers. A name grants no rights.
    pub names: Arc<BTreeMap<PeerId, String>>,
}

impl GroupRules {
    /// Limits a database to its subscribers.
    pub fn share(&mut self, database: DatabaseId, subscribers: Subscribers) {
        self.peers.extend(&subscribers.peers);
        self.shared.insert(database, subscribers);
    }

    /// Keeps a copy unchanged while the node moves it to another group.
    pub fn freeze(&mut self, database: DatabaseId) {
        self.paused.insert(database);
        let cause = "this node is moving the database to another group; try again in a moment";
        self.read_only.insert(database, cause);
    }

    /// Whether a database's group keeps its expired values for the nodes of an earlier group.
    pub(crate) fn awaits_movers(&self, database: &DatabaseId, now: WallTime) -> bool {
        let group = self.shared.get(database);
        group.is_some_and(|it| it.awaits_movers_until > Some(now))
    }

    /// Lets peers connect as subscribers. This alone gives them access to no database.
    pub fn expect(&mut self, peers: impl IntoIterator<Item = PeerId>) {
        self.peers.extend(peers);
    }

    /// Whether this node is in a database's group. After the node has left, the database stays in `shared` without any writers.
    pub fn is_subscribed(&self, database: &DatabaseId) -> bool {
        self.shared
            .get(database)
            .is_some_and(|it| !it.writers.is_empty())
    }

    /// Whether the peer has exchanged rosters with this node since this node entered the database's group. If both ends know that, they are
    /// in the same group. `true` without a group.
    pub(crate) fn has_exchanged(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        let group = self.shared.get(database);
        group.is_none_or(|it| it.exchanged.contains_key(peer))
    }

    /// Whether another node owns a database's group, so that this node must neither start nor spread a purge.
    pub fn has_other_owner(&self, database: &DatabaseId) -> bool {
        self.other_owner(database).is_some()
    }

    /// The owner of a database's group, unless that is this node.
    pub fn other_owner(&self, database: &DatabaseId) -> Option<PeerId> {
        match self.shared.get(database)?.owner? {
            Owner::Peer(owner) => Some(owner),
            Owner::ThisNode => None,
        }
    }

    /// Whether a database's sessions carry only acknowledgements.
    pub(crate) fn only_acknowledges(&self, database: &DatabaseId) -> bool {
        self.leaving.contains(database) && self.paused.contains(database)
    }

    /// The other nodes that have a copy of a shared database.
    pub fn subscribers(&self, database: &DatabaseId) -> impl Iterator<Item = &PeerId> {
        self.shared
            .get(database)
            .into_iter()
            .flat_map(|it| &it.peers)
    }

    /// Whether another node that may write a shared database has a copy, or is expected to fetch one.
    pub(crate) fn has_other_writer(&self, database: &DatabaseId) -> bool {
        self.shared
            .get(database)
            .is_some_and(|it| !it.writers.is_disjoint(&self.peers))
    }

    /// Whether a database is limited to its subscribers.
    pub fn is_shared(&self, database: &DatabaseId) -> bool {
        self.shared.contains_key(database)
    }
}
