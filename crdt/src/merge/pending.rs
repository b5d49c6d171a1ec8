//! The pending pool: blocks waiting for dependencies, bounded by count, size and share per sender.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::block::{Block, BlockHash};
use crate::data::clock::WallTime;
use crate::data::dot::{Dot, ReplicaId};
use crate::data::limits::{MAX_PENDING_BLOCKS, MAX_PENDING_BYTES, MAX_PENDING_SHARE_PERCENT};
use crate::interface::source::Source;
use crate::merge::quarantine::{QuarantineReason, Quarantined};
use crate::util::mutation::{Mutation, active};

/// Bounds of the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingLimits {
    /// Maximum number of blocks.
    pub blocks: usize,
    /// Maximum total bytes.
    pub bytes: usize,
    /// Maximum bytes per sender.
    pub source_bytes: usize,
    /// Maximum number of blocks per sender.
    pub source_blocks: usize,
}

impl Default for PendingLimits {
    fn default() -> Self {
        Self {
            blocks: MAX_PENDING_BLOCKS,
            bytes: MAX_PENDING_BYTES,
            source_bytes: MAX_PENDING_BYTES * MAX_PENDING_SHARE_PERCENT / 100,
            source_blocks: MAX_PENDING_BLOCKS * MAX_PENDING_SHARE_PERCENT / 100,
        }
    }
}

/// Blocks waiting for a dot that is not merged yet.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    limits: PendingLimits,
    blocks: BTreeMap<Dot, Held>,
    /// For each missing dot the blocks that wait for it.
    waiting: BTreeMap<Dot, BTreeSet<Dot>>,
    bytes: usize,
    shares: BTreeMap<Source, Share>,
}

#[derive(Debug)]
struct Held {
    block: Block,
    source: Source,
    missing: Dot,
    since: WallTime,
}

#[derive(Debug, Default)]
struct Share {
    blocks: usize,
    bytes: usize,
}

/// A block's approximate size in memory. A superseded dot can take three bytes on the wire but is
/// much larger once decoded, so the dots are counted separately.
fn memory(block: &Block) -> usize {
    let superseded: usize = block.ops().iter().map(|op| op.superseded.len()).sum();
    block.bytes().len() + superseded * size_of::<Dot>()
}

impl Pending {
    pub(crate) fn new(limits: PendingLimits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The missing dependencies that are not themselves in the pool.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = Dot> + '_ {
        self.waiting
            .keys()
            .filter(|dot| !self.blocks.contains_key(dot))
            .copied()
    }

    /// The writers of all pooled blocks and of their missing dependencies.
    pub(crate) fn replicas(&self) -> BTreeSet<ReplicaId> {
        self.waiting
            .keys()
            .chain(self.blocks.keys())
            .map(|dot| dot.replica)
            .collect()
    }

    /// Holds a block until `missing` is merged. Returns `false` if the pool or the sender's share
    /// is full. If the pool already has a block with this dot, that block stays.
    pub(crate) fn hold(
        &mut self,
        block: Block,
        source: Source,
        missing: Dot,
        since: WallTime,
    ) -> bool {
        let dot = block.dot();
        if self.blocks.contains_key(&dot) {
            return true;
        }
        let size = memory(&block);
        let share = self.shares.entry(source).or_default();
        let full = self.blocks.len() >= self.limits.blocks
            || self.bytes + size > self.limits.bytes
            || share.blocks >= self.limits.source_blocks
            || share.bytes + size > self.limits.source_bytes;
        if full {
            if share.blocks == 0 {
                self.shares.remove(&source);
            }
            return false;
        }
        share.blocks += 1;
        share.bytes += size;
        self.bytes += size;
        self.waiting.entry(missing).or_default().insert(dot);
        self.blocks.insert(
            dot,
            Held {
                block,
                source,
                missing,
                since,
            },
        );
        true
    }

    /// Removes and returns the blocks that wait for a dot of `replica` up to `seq`, or that have
    /// such a dot themselves.
    pub(crate) fn release(&mut self, replica: ReplicaId, seq: u64) -> Vec<(Block, Source)> {
        let range = Dot { replica, seq: 0 }..=Dot { replica, seq };
        let mut dots: BTreeSet<Dot> = self
            .waiting
            .range(range.clone())
            .flat_map(|(_, dots)| dots)
            .copied()
            .collect();
        dots.extend(self.blocks.range(range).map(|(dot, _)| *dot));
        dots.retain(|_| !active(Mutation::PendingKept));
        dots.into_iter().filter_map(|dot| self.take(dot)).collect()
    }

    /// The pooled blocks, as quarantine entries.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Quarantined> + '_ {
        self.blocks.values().map(|held| Quarantined {
            hash: held.block.hash(),
            dot: held.block.dot(),
            since: held.since,
            reason: QuarantineReason::Waits {
                missing: held.missing,
                bytes: held.block.bytes().len(),
            },
        })
    }

    /// Drops the block with this hash, or all blocks for `None`. Returns the number dropped.
    pub(crate) fn forget(&mut self, which: Option<BlockHash>) -> usize {
        let unwanted = |block: &Block| which.is_none_or(|which| which == block.hash());
        let dots: Vec<Dot> = self
            .blocks
            .iter()
            .filter(|(_, held)| unwanted(&held.block))
            .map(|(dot, _)| *dot)
            .collect();
        dots.into_iter().filter_map(|dot| self.take(dot)).count()
    }

    fn take(&mut self, dot: Dot) -> Option<(Block, Source)> {
        let Held {
            block,
            source,
            missing,
            ..
        } = self.blocks.remove(&dot)?;
        if let Some(dots) = self.waiting.get_mut(&missing) {
            dots.remove(&dot);
            if dots.is_empty() {
                self.waiting.remove(&missing);
            }
        }
        let size = memory(&block);
        self.bytes -= size;
        if let Some(share) = self.shares.get_mut(&source) {
            share.blocks -= 1;
            share.bytes -= size;
            if share.blocks == 0 {
                self.shares.remove(&source);
            }
        }
        Some((block, source))
    }
}
