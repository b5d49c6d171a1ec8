//! Links the batches of one prefix deletion, so that every node records them as one change.
//!
//! **The rule.** The batches' request ids share a *link*, and each has its index and a flag for the last batch. A node names the change
//! after the first batch that it merges, and knows the change's extent once it has merged all of them.

use crdt::{Block, Change, ReplicaId, RequestId, WallTime, WriteSet};

use super::{ChangeId, Extent};

/// The most keys in one batch of a prefix deletion.
pub(crate) const BATCH_KEYS: usize = 1_024;
/// The end of a linked request's id.
const TAG: [u8; 3] = [0xde, 0x1e, 0x7e];
/// The longest pause between two unlinked batches that may be one deletion.
const UNLINKED_PAUSE_MS: u64 = 10_000;

/// The start of the request ids of one deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link(pub(super) [u8; 10]);

/// One batch of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkedBatch {
    /// The deletion.
    pub link: Link,
    /// Counted from 0, and below 2^23.
    pub index: u32,
    /// No batch follows.
    pub is_last: bool,
}

impl Link {
    /// A link that is as unique as the start of this new request id.
    pub fn new(request: RequestId) -> Self {
        Self(request.0.first_chunk().copied().unwrap_or_default())
    }
}

impl LinkedBatch {
    /// The batch's request id.
    pub fn request(&self) -> RequestId {
        let [_, position @ ..] = (self.index << 1 | u32::from(self.is_last)).to_be_bytes();
        let id = [&self.link.0[..], &position, &TAG].concat();
        RequestId(id.try_into().unwrap_or_default())
    }

    fn of(request: RequestId) -> Option<Self> {
        let (link, rest) = request.0.strip_suffix(&TAG)?.split_first_chunk()?;
        let [high, middle, low] = rest.try_into().ok()?;
        let position = u32::from_be_bytes([0, high, middle, low]);
        Some(Self {
            link: Link(*link),
            index: position >> 1,
            is_last: position & 1 == 1,
        })
    }
}

/// A linked change, and how many of its batches a node has merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkedChange {
    pub(super) id: ChangeId,
    pub(super) merged: u32,
    /// The number of batches; 0 until the last one has arrived.
    pub(super) total: u32,
}

impl LinkedChange {
    /// Counts a batch. `earlier` is the change so far, unless the batch is the first to arrive.
    pub fn with(
        earlier: Option<Self>,
        batch: LinkedBatch,
        deletes: &DeleteBatch<'_>,
        now: WallTime,
    ) -> Self {
        let mut change = earlier.unwrap_or(Self {
            id: ChangeId {
                lost_at: now,
                revision: deletes.revision,
                request: deletes.request,
                link: Some(batch.link),
            },
            merged: 0,
            total: 0,
        });
        change.merged = change.merged.saturating_add(1);
        if batch.is_last {
            change.total = batch.index + 1;
        }
        change
    }

    /// Whether the node has merged all batches.
    pub fn is_whole(&self) -> bool {
        self.merged == self.total
    }

    /// When the first batch arrived.
    pub fn began(&self) -> WallTime {
        self.id.lost_at
    }

    /// The extent for the entries of its batches.
    pub fn extent(&self) -> Extent {
        match self.total {
            1 => Extent::Batch,
            _ => Extent::Linked(self.id),
        }
    }
}

/// A batch of a commit that begins with a delete.
#[derive(Debug, Clone, Copy)]
pub struct DeleteBatch<'a> {
    /// As in [`TrashedValue`](super::TrashedValue).
    pub revision: u64,
    /// As in [`TrashedValue`](super::TrashedValue).
    pub request: u16,
    /// `None` unless it is a part of a prefix deletion.
    pub linked: Option<LinkedBatch>,
    block: &'a Block,
    ops: usize,
}

impl<'a> DeleteBatch<'a> {
    /// The batches of a write set. A block without requests counts as one.
    pub fn all(set: &'a WriteSet) -> impl Iterator<Item = Self> {
        set.blocks.iter().flat_map(|(revision, block)| {
            let is_delete = |index: usize| {
                let op = block.ops().get(index);
                op.is_some_and(|op| op.change == Change::Tombstone)
            };
            let whole = Self {
                revision: *revision,
                request: 0,
                linked: None,
                block,
                ops: block.ops().len(),
            };
            let answers = block.answers().iter().zip(1..=u16::MAX);
            let requests = answers
                .filter(move |(answer, _)| {
                    answer.ops.first().is_some_and(|at| is_delete(*at as usize))
                })
                .map(move |(answer, request)| Self {
                    request,
                    linked: LinkedBatch::of(answer.request),
                    ops: answer.ops.len(),
                    ..whole
                });
            requests.chain((block.answers().is_empty() && is_delete(0)).then_some(whole))
        })
    }
}

/// Recognizes the batches that may be parts of a prefix deletion by release 0.8.0 or earlier, which does not link them: each full batch,
/// and its writer's deletes just after it.
#[derive(Debug, Default)]
pub struct UnlinkedDeletes {
    writer: Option<ReplicaId>,
    last_full_ms: u64,
}

impl UnlinkedDeletes {
    /// The extent of the next unlinked batch.
    pub fn extent_of(&mut self, deletes: &DeleteBatch<'_>) -> Extent {
        let writer = Some(deletes.block.dot().replica);
        let time_ms = deletes.block.stamp().unix_ms();
        if deletes.ops == BATCH_KEYS {
            self.writer = writer;
            self.last_full_ms = time_ms;
        }
        if self.writer == writer && time_ms <= self.last_full_ms + UNLINKED_PAUSE_MS {
            Extent::Unknown
        } else {
            Extent::Batch
        }
    }
}
