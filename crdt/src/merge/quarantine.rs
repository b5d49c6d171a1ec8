//! The quarantine: pending and conflicting blocks, which an operator can list and clear.

use std::collections::BTreeMap;

use crate::data::block::BlockHash;
use crate::data::clock::WallTime;
use crate::data::dot::Dot;
use crate::data::limits::MAX_CONFLICTS;

/// One block that is not merged, or contradicts one that is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quarantined {
    /// Its address.
    pub hash: BlockHash,
    /// The block's dot.
    pub dot: Dot,
    /// When the block first arrived, by the local clock.
    pub since: WallTime,
    /// Why it is not merged.
    pub reason: QuarantineReason,
}

/// Why a block is not merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuarantineReason {
    /// A dependency is missing. The block is merged if and when the dependency arrives.
    Waits {
        /// The missing dependency.
        missing: Dot,
        /// The encoded size of the waiting block.
        bytes: usize,
    },
    /// A different block with the same dot was merged first and is kept.
    SecondOfItsName {
        /// The hash of the merged block.
        kept: BlockHash,
    },
    /// A merged block links to this hash as its parent, but a different block with that dot was merged. The linked block may not
    /// exist.
    LinkDiffers {
        /// The hash of the merged block with the parent's dot.
        kept: BlockHash,
        /// The block that contains the link.
        by: BlockHash,
    },
}

/// The conflicting blocks that were seen, up to [`MAX_CONFLICTS`]. Further conflicts are reported
/// as effects but not stored.
#[derive(Debug, Default)]
pub(crate) struct Conflicts(BTreeMap<BlockHash, Quarantined>);

impl Conflicts {
    pub(crate) fn note(&mut self, conflict: Quarantined) {
        if self.0.len() < MAX_CONFLICTS {
            self.0.entry(conflict.hash).or_insert(conflict);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Quarantined> {
        self.0.values()
    }

    /// Removes the entry with this hash, or all entries for `None`. Returns the number removed.
    pub(crate) fn forget(&mut self, which: Option<BlockHash>) -> usize {
        let before = self.0.len();
        self.0
            .retain(|hash, _| which.is_some_and(|which| which != *hash));
        before - self.0.len()
    }
}
