//! The terms that are fixed when a group is founded. Tickets and records carry them, and roster messages do not.
//!
//! **The rule of an owned group.** A change of the roster or a revocation counts only if the owner has signed it, whichever node sends it.
//! A node takes purges only from the owner. The other writers remain full writers of the data.

use crdt::internal::Flaw;
use crdt::{DatabaseName, WallTime};
use kvdb_proto::PeerId;

use super::GroupId;

/// How long a new group expects nodes of the old one. The trash keeps values as long.
const MOVING_TIME_MS: u64 = 30 * 24 * 3_600_000;

/// The terms of a group. The default is a group of equal writers, which only release 0.8.0 and earlier found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Charter {
    /// The only node that admits, restricts, removes and purges. Without an owner, every writer does.
    pub owner: Option<PeerId>,
    /// When the group was founded from the copy of another group, in Unix ms; `None` for any other group.
    pub succeeded_ms: Option<u64>,
}

impl Charter {
    /// Whether the group was founded from another, so that its writers may have signed blocks there that do not count here.
    pub(crate) fn is_successor(&self) -> bool {
        self.succeeded_ms.is_some()
    }

    /// The time until which the group deletes no expired value, because a node that has yet to move may have renewed it.
    pub(crate) fn awaits_movers_until(&self) -> Option<WallTime> {
        let founded = self
            .succeeded_ms
            .filter(|_| !Flaw::MoversUnawaited.is_active())?;
        Some(WallTime(founded.saturating_add(MOVING_TIME_MS)))
    }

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
