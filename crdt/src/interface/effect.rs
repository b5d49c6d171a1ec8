//! The effects that a replica releases after its writes are committed.

use thiserror::Error;

use crate::data::block::{Block, BlockError, BlockHash};
use crate::data::dot::Dot;
use crate::data::key::Key;
use crate::data::limits::{
    MAX_BLOCK_BYTES, MAX_BLOCK_OPS, MAX_OP_SUPERSEDED, MAX_VALUE_BYTES, MAX_WRITER_SIBLINGS,
};
use crate::interface::input::{LocalOp, Token};
use crate::interface::source::Source;
use crate::interface::write::Write;

/// One effect of a committed step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// A local write is committed.
    Written {
        /// The caller's handle.
        token: Token,
        /// The result.
        outcome: WriteOutcome,
    },
    /// A local write was refused and left no trace.
    Refused {
        /// The caller's handle.
        token: Token,
        /// The reason.
        refusal: WriteRefusal,
    },
    /// A local block was sealed and merged: publish it.
    Sealed {
        /// Its log revision.
        revision: u64,
        /// The block.
        block: Block,
    },
    /// A received block was merged.
    Merged {
        /// Its log revision.
        revision: u64,
        /// The block's dot.
        dot: Dot,
        /// The sending peer.
        source: Source,
    },
    /// A received block was merged already.
    Duplicate {
        /// The block's dot.
        dot: Dot,
        /// The sending peer.
        source: Source,
    },
    /// A received block waits for another.
    Held {
        /// The block's dot.
        dot: Dot,
        /// A block that it waits for.
        missing: Dot,
        /// The sending peer.
        source: Source,
    },
    /// A received block was dropped, because the pending pool or the sender's share of it is full,
    /// or because the block has add-only prefixes and cannot be merged at once. Sync fetches it
    /// again.
    Dropped {
        /// The block's dot.
        dot: Dot,
        /// The sending peer.
        source: Source,
    },
    /// History was dropped.
    Truncated {
        /// The caller's handle.
        token: Token,
        /// How many blocks.
        blocks: usize,
        /// Their bytes.
        bytes: u64,
        /// The revision up to which the log and its blocks have been discarded.
        log_floor: u64,
    },
    /// Request outcomes were discarded.
    Forgotten {
        /// The caller's handle.
        token: Token,
        /// The number discarded.
        requests: usize,
    },
    /// Two different blocks have the same dot. The first one merged is kept, and the other is ignored.
    Disagreement {
        /// The shared dot.
        dot: Dot,
        /// The block that stays.
        kept: BlockHash,
        /// The conflicting block, received directly or referenced by a child.
        other: BlockHash,
        /// The peer that sent the conflicting block or its child.
        source: Source,
    },
}

/// The result of a local write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOutcome {
    /// The dot of the write's block; `None` if the write was a no-op.
    pub dot: Option<Dot>,
    /// One outcome for each op, in the caller's order.
    pub ops: Vec<OpOutcome>,
}

/// The result of one op of a local write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpOutcome {
    /// The value was put.
    Put,
    /// The key's values were deleted.
    Deleted,
    /// The key to delete did not exist; nothing was written.
    Absent,
    /// A later op on the same key in the same batch took precedence.
    Overridden,
    /// A touch replaced the expiry, and the value keeps its dot. A holder of a release before 0.7.0 also reports this for a put
    /// that a simultaneous put replaced; the dot then identifies that other value.
    Replaced,
    /// The write is a retry. Its first attempt was committed with the outcome's dot.
    Repeated,
}

/// Why a local write was refused. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WriteRefusal {
    /// The batch has too many ops, counting repeated ops on one key separately.
    #[error("the batch has {ops} ops, the limit is {MAX_BLOCK_OPS}")]
    TooManyOps {
        /// The number of ops.
        ops: usize,
    },
    /// A value exceeds the size limit.
    #[error(
        "the value has {bytes} bytes, the limit is {MAX_VALUE_BYTES}; store larger data as a file, with `kvdb file put` or `put_file`"
    )]
    ValueTooLarge {
        /// Its length.
        bytes: usize,
    },
    /// The batch exceeds the block size limit.
    #[error("the batch takes up to {bytes} bytes, the limit is {MAX_BLOCK_BYTES}")]
    BatchTooLarge {
        /// An upper bound on the size of the block and, in a fleet, of the forwarded batch.
        bytes: usize,
    },
    /// An op lists more seen dots than it may supersede.
    #[error("an op lists {dots} dots as seen, the limit is {MAX_OP_SUPERSEDED}")]
    TooManySeen {
        /// The number of dots listed.
        dots: usize,
    },
    /// A put with seen dots would exceed the limit of siblings that one writer may have at a key.
    #[error(
        "{key} has reached the limit of {MAX_WRITER_SIBLINGS} siblings written by this node; read them and pass their dots as seen"
    )]
    TooManySiblings {
        /// The key.
        key: Key,
    },
    /// A condition does not hold.
    #[error("the condition on {key} does not hold: {}", at(current.as_ref()))]
    Condition {
        /// The key of the first op whose condition does not hold.
        key: Key,
        /// The current winner; `None` if the key is absent.
        current: Option<Dot>,
    },
    /// An edge replica may only create this key, and the write would replace, touch or delete it.
    #[error(
        "this replica may only add new keys there, and may not change or delete {key}, even if it has expired; nothing was written; use a member"
    )]
    #[non_exhaustive]
    AddOnly {
        /// The key.
        key: Key,
    },
    /// Another node committed the request, and its result is in a snapshot that is still being joined. Retry after the join.
    #[error(
        "the request was already committed as {dot}, which this node is still receiving; retry with the same request id"
    )]
    Arriving {
        /// The block that applied the request.
        dot: Dot,
    },
    /// Between a fleet's members: the holder may not commit this attempt without agreement.
    #[doc(hidden)]
    #[error("the write needs the holders' agreement; retry with the same request id")]
    NeedsAgreement,
    /// No longer reported.
    #[doc(hidden)]
    #[error("the request was already committed as {dot}, but cannot be confirmed yet")]
    Unsettled {
        /// The recorded attempt.
        dot: Dot,
        /// The time since that attempt's stamp.
        age_ms: u64,
    },
    /// The block could not be sealed.
    #[error("the block cannot be sealed: {0}")]
    Block(#[from] BlockError),
}

impl WriteRefusal {
    /// Checks a batch against the limits that do not depend on stored rows.
    #[must_use]
    pub fn of(ops: &[LocalOp]) -> Option<Self> {
        Write::from_local(ops.to_vec(), None).exceeded_limit()
    }
}

fn at(current: Option<&Dot>) -> String {
    current.map_or_else(
        || "the key does not exist".to_owned(),
        |dot| format!("the current value has dot {dot}"),
    )
}
