//! Request records: the outcome of each request, which retries receive.
//!
//! A record names the highest-ranked merged attempt of its request, so it does not depend on the
//! order of arrival.

use std::collections::BTreeMap;

use crate::data::limits::REPEATED_WITHIN_MS;
use crate::data::{Answer, Block, Dot, Expiry, RequestId, Sibling, Stamp, VersionVector};
use crate::interface::write::{IfExpiry, WriteOp};
use crate::interface::{Condition, RequestRecord, Turn, View};
use crate::util::mutation::{Mutation, active};
use crate::util::sha256::Sha256;

/// How many of its oldest records a holder keeps even when it has too many. When another holder
/// goes offline, the requests that it may also have committed are the ones from around that moment,
/// so their records are among the oldest.
pub const PINNED_REQUESTS: u64 = 1 << 16;

/// The op index that marks a derived record. No block has an op with this index, so a client's
/// request record cannot be mistaken for one.
const NO_OP: u32 = u32::MAX;

/// How much of the log one input searches for the writes that followed an attempt.
pub(crate) const MAX_REPLAYED_BLOCKS: usize = 4_096;
pub(crate) const MAX_REPLAYED_BYTES: u64 = 16 << 20;

/// The order of blocks that also picks the winner among siblings: by stamp, then by dot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) stamp: Stamp,
    pub(crate) dot: Dot,
}

impl Rank {
    pub(crate) fn of(sibling: &Sibling) -> Self {
        Self {
            stamp: sibling.stamp,
            dot: sibling.dot,
        }
    }

    pub(crate) fn of_block(block: &Block) -> Self {
        Self {
            stamp: block.stamp(),
            dot: block.dot(),
        }
    }
}

/// Another attempt of a request that a block applies, as found in the request's record.
#[derive(Debug)]
pub(crate) struct Twin<'a> {
    /// The request's ops in the block.
    pub(crate) ops: &'a [u32],
    pub(crate) record: RequestRecord,
}

impl<'a> Twin<'a> {
    /// Returns `None` if the record names this block, or if the stamps are so far apart that the id
    /// was reused for another request.
    pub(crate) fn of(block: &Block, ops: &'a [u32], record: RequestRecord) -> Option<Self> {
        let apart = block.stamp().unix_ms().abs_diff(record.stamp.unix_ms());
        (record.dot != block.dot() && apart <= REPEATED_WITHIN_MS).then_some(Self { ops, record })
    }

    /// The twins of a block among a snapshot's records.
    pub(crate) fn among(
        block: &'a Block,
        records: &BTreeMap<RequestId, RequestRecord>,
    ) -> Vec<Self> {
        let twin = |answer: &'a Answer| {
            Self::of(block, &answer.ops, records.get(&answer.request)?.clone())
        };
        block.answers().iter().filter_map(twin).collect()
    }
}

impl RequestRecord {
    pub(crate) fn rank(&self) -> Rank {
        Rank {
            stamp: self.stamp,
            dot: self.dot,
        }
    }

    /// Whether a record was derived by a holder, like that of a key's last put, rather than listed in a
    /// block.
    #[doc(hidden, alias = "internal")]
    pub fn is_derived(&self) -> bool {
        self.ops == [NO_OP]
    }
}

/// The id under which the refusal of a request is recorded; `None` without a condition.
///
/// It differs from the request's own id, because a node of release 0.3.0 treats any record under
/// that id as a success. The hash covers the conditions, so that a caller may reuse the request id
/// with different conditions.
#[must_use]
pub fn refusal_id(request: RequestId, ops: &[WriteOp]) -> Option<RequestId> {
    let mut conditional = ops.iter().filter(|op| op.is_conditional()).peekable();
    conditional.peek()?;
    let mut hash = Sha256::new_with_prefix(b"kvdb/refusal/1").chain_update(request.0);
    for op in conditional {
        let (replica, seq) = match op.condition {
            None | Some(Condition::IfAbsent) => ([0; 16], 0),
            Some(Condition::IfMatch(dot)) => (dot.replica.0, dot.seq),
        };
        // Keys contain no NUL.
        for part in [op.key.as_bytes(), &[0], &replica, &seq.to_be_bytes()] {
            hash.update(part);
        }
        if let Some(IfExpiry(expiry)) = op.if_expiry {
            hash.update([0]);
            hash.update(expiry.map_or(0, Expiry::unix_ms).to_be_bytes());
        }
    }
    hash.finalize().first_chunk().copied().map(RequestId)
}

/// The id of a record that belongs to no client request: a hash of the record's kind and subject.
pub(crate) fn derived_id(kind: &[u8], subject: &[u8]) -> RequestId {
    let hash = Sha256::new_with_prefix(kind)
        .chain_update(subject)
        .finalize();
    RequestId(hash.first_chunk().copied().unwrap_or_default())
}

/// The id under which a holder records the attempt that a block has displaced from its request's record.
#[must_use]
pub fn displaced_id(block: Dot) -> RequestId {
    let hash = Sha256::new_with_prefix(b"kvdb/displaced/1")
        .chain_update(block.replica.0)
        .chain_update(block.seq.to_be_bytes())
        .finalize();
    RequestId(hash.first_chunk().copied().unwrap_or_default())
}

/// The request records of one database, including the current turn's uncommitted changes.
pub(crate) struct Records<'a, V> {
    pub(crate) view: &'a V,
    pub(crate) turn: &'a mut Turn,
    pub(crate) merged: &'a VersionVector,
    /// [`crate::Meta::requests`].
    pub(crate) count: &'a mut u64,
}

impl<V: View> Records<'_, V> {
    /// Records the requests of a block that is being merged, and returns their other attempts.
    pub(crate) fn merge<'b>(&mut self, block: &'b Block) -> Result<Vec<Twin<'b>>, V::Error> {
        let mut twins = Vec::new();
        for answer in block.answers() {
            let record = RequestRecord {
                dot: block.dot(),
                ops: answer.ops.clone(),
                stamp: block.stamp(),
            };
            let other = self.offer(answer.request, record)?;
            twins.extend(other.and_then(|it| Twin::of(block, &answer.ops, it)));
        }
        Ok(twins)
    }

    /// Records the oldest attempt that a block outranks. A purge has no other way to tell that the
    /// block repeats an earlier request.
    pub(crate) fn note_displaced(
        &mut self,
        block: &Block,
        twins: &[Twin<'_>],
    ) -> Result<(), V::Error> {
        let others = twins.iter().filter(|it| !it.ops.is_empty());
        if let Some(oldest) = others.map(|it| it.record.rank()).min()
            && oldest < Rank::of_block(block)
        {
            self.derive(displaced_id(block.dot()), oldest)?;
        }
        Ok(())
    }

    /// As [`Self::offer`], for a record that no block lists.
    pub(crate) fn derive(
        &mut self,
        id: RequestId,
        Rank { stamp, dot }: Rank,
    ) -> Result<Option<Rank>, V::Error> {
        let ops = vec![NO_OP];
        let previous = self.offer(id, RequestRecord { dot, ops, stamp })?;
        Ok(previous.map(|it| it.rank()))
    }

    /// Stores a record unless one of equal or higher rank exists, and returns the previous record.
    pub(crate) fn offer(
        &mut self,
        request: RequestId,
        record: RequestRecord,
    ) -> Result<Option<RequestRecord>, V::Error> {
        let stored = self.view.request(&request)?;
        let previous = self.turn.requests.get(&request).or(stored.as_ref());
        // Ignore a record whose block is not merged. An abandoned snapshot join leaves such
        // records.
        let previous = previous.filter(|it| self.merged.covers(&it.dot)).cloned();
        let counts = previous
            .as_ref()
            .is_none_or(|previous| previous.rank() < record.rank());
        if (counts || active(Mutation::RequestReplaced)) && !active(Mutation::RequestForgotten) {
            let is_new = self.turn.requests.insert(request, record).is_none();
            let replaces = stored
                .is_some_and(|stored| self.turn.forgotten.insert(request, stored.stamp).is_none());
            *self.count += u64::from(is_new && !replaces);
        }
        Ok(previous)
    }

    /// Discards up to `limit` records, oldest first: those stamped before `before`, and any in
    /// excess of `keep`. The oldest `pinned` records from `before` on are always kept. Returns the
    /// number discarded.
    pub(crate) fn forget(
        &mut self,
        before: Stamp,
        keep: u64,
        mut pinned: u64,
        mut limit: usize,
    ) -> Result<usize, V::Error> {
        let mut discarded = 0;
        for oldest in self.view.oldest_requests() {
            let (stamp, request) = oldest?;
            let is_recent = stamp >= before && !active(Mutation::ForgottenEarly);
            if limit == 0 || (is_recent && *self.count <= keep) {
                break;
            }
            if is_recent && pinned > 0 {
                pinned -= 1;
                continue;
            }
            limit -= 1;
            if self.turn.forgotten.insert(request, stamp).is_none() {
                discarded += 1;
                *self.count = self.count.saturating_sub(1);
            }
        }
        Ok(discarded)
    }
}
