//! The terms that are fixed when a group is founded. Tickets and records carry them, and roster messages do not.
//!
//! **The rule of an owned group.** A change of the roster or a revocation counts only if the owner has signed it, whichever node sends it.
//! A node takes purges only from the owner. The other writers remain full writers of the data.

use crdt::DatabaseName;
use kvdb_proto::PeerId;

use super::GroupId;

/// The terms of a group. The default is a group of equal writers, the only kind that release 0.7.0 knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Charter {
    /// The only node that admits, restricts, removes and purges. Without an owner, every writer does.
    pub owner: Option<PeerId>,
    /// The group was founded from the copy of another group, so its writers may have signed blocks there that do not count here.
    pub is_successor: bool,
}

impl Charter {
    /// Whether a node may change the group, provided that it may write.
    pub(crate) fn lets_govern(&self, peer: &PeerId) -> bool {
        self.owner.is_none_or(|owner| owner == *peer)
    }
}

/// A group that is about to be founded.
#[derive(Debug, Clone)]
pub struct Founding {
    /// Its id, which must be random.
    pub id: GroupId,
    /// The database's name.
    pub name: DatabaseName,
    /// The database's generation.
    pub generation: u64,
    /// Its terms. The owner, if there is one, must be the founder.
    pub charter: Charter,
}
