//! The trash: the values that this node has lost. It is never replicated.
//!
//! **The commit that removes a value without an expiry, or gives it one, records that value. A join records what it removes in the same
//! way.** An entry leaves when it is too old, when the trash is too large, or when a purge covers its commit.
//!
//! `docs/design/trash.md` has the reasons. The store and the simulator keep the entries; this module has the rules.

mod change;
mod limits;
mod link;
mod losses;
mod records;
#[cfg(test)]
mod tests;
mod undo;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use crdt::internal::Flaw;
use crdt::{Dot, Key, Stamp, VersionVector, WallTime};

pub use change::{ChangeId, Extent};
pub use limits::{DISK_SHARE, MAX_AGE_MS, MAX_OVERWRITTEN_BYTES, Queue, QueueTotals, TrashTotals};
pub(crate) use link::BATCH_KEYS;
pub use link::{DeleteBatch, Link, LinkedBatch, LinkedChange, UnlinkedDeletes};
pub use losses::{LossTime, lost_by_commit, lost_by_join, skips_blocks};
pub use records::{
    QueuedEntry, TRASH_SWITCH, TrashKeys, decode_gap, decode_horizon, encode_horizon, gap_key,
};
pub use undo::{CurrentValue, UndoChoice, UndoStep};

/// How a value was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossKind {
    /// Its key was deleted.
    Deleted = 0,
    /// Its key got another value.
    Replaced = 1,
    /// A touch gave it an expiry.
    Expiring = 2,
}

/// A value in the trash. Its key and dot identify it.
#[derive(Clone, PartialEq, Eq)]
pub struct TrashedValue {
    /// Its key.
    pub key: Key,
    /// The block that put it.
    pub dot: Dot,
    /// That block's stamp.
    pub stamp: Stamp,
    /// The value's length.
    pub len: u32,
    /// `None` for a large value that is not loaded.
    pub value: Option<Bytes>,
    /// How it was lost.
    pub kind: LossKind,
    /// The public key of the node that removed it. A join does not show that.
    pub remover: Option<[u8; 32]>,
    /// When this node lost it, by its own clock.
    pub lost_at: WallTime,
    /// The log revision at which it did.
    pub revision: u64,
    /// Which request of that revision's block removed it, counted from 1; 0 if that is unknown. Concurrent writes can share a block.
    pub request: u16,
    /// Whether that request is the whole change.
    pub extent: Extent,
    /// Decides how early it is evicted.
    pub queue: Queue,
}

impl fmt::Debug for TrashedValue {
    // Values never appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} {:?} at revision {}",
            self.key, self.dot, self.kind, self.revision
        )
    }
}

/// A purge's effect on one database's trash.
///
/// A node repeats a purge whenever its copy has changed, and after a restore or a repair does so up to its latest revision. So the trash
/// stores the horizon for which it was erased, and later entries survive those repetitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashPurge {
    /// The purge's horizon.
    pub horizon: VersionVector,
    /// The revision up to which it truncates the history.
    pub through: u64,
    /// The group's blocks when this node arrived, if those include the horizon. The node that purged had no value of any other block.
    pub known: Option<Arc<VersionVector>>,
}

impl TrashPurge {
    /// Whether a trash that was last erased for the horizon `erased` must be erased again.
    pub fn is_due(&self, erased: &VersionVector) -> bool {
        !erased.dominates(&self.horizon) || Flaw::TrashHorizonIgnored.is_active()
    }

    /// Whether it erases this entry.
    pub fn covers(&self, lost: &TrashedValue) -> bool {
        let is_known = self.known.as_ref().is_none_or(|it| it.covers(&lost.dot));
        lost.revision <= self.through
            && (is_known || Flaw::PurgeErasesArrivals.is_active())
            && !Flaw::PurgeSkipsTrash.is_active()
    }

    /// The part of the stored horizon that still holds once a repair has replaced the copy by one with the blocks `merged`. An older
    /// copy may bring a purged value back, and lose it again.
    pub fn after_replacement(erased: &VersionVector, merged: &VersionVector) -> VersionVector {
        let mut kept = erased.clone();
        if !Flaw::RepairKeepsTrashHorizon.is_active() {
            for (replica, _) in erased.iter() {
                kept.lower(replica, merged.get(&replica));
            }
        }
        kept
    }
}
