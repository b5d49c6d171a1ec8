//! Retries of conditional writes.
//!
//! A retry returns the outcome of the first attempt without evaluating the condition again. If the decider failed before it had replicated
//! that attempt, its successor may have confirmed another write under the same condition. The two writes are siblings, and confirming the
//! retry would let both succeed, so the retry ends unconfirmed.

use crdt::{Dot, Key, LocalOp, OpOutcome, ReplicaId};

use crate::Input;
use crate::wire::Code;

/// The keys at which a write must be the only value: it has a condition there and replaces all siblings.
#[must_use]
pub fn exclusive_keys(ops: &[LocalOp]) -> Vec<Key> {
    let exclusive = |op: &&LocalOp| {
        op.terms
            .as_ref()
            .is_some_and(|terms| terms.condition.is_some() && terms.seen.is_none())
    };
    ops.iter()
        .filter(exclusive)
        .map(|op| op.key.clone())
        .collect()
}

/// Whether the store returned the outcome of an earlier attempt.
#[must_use]
pub fn is_replay(outcomes: &[OpOutcome]) -> bool {
    outcomes.contains(&OpOutcome::Repeated)
}

/// The response to `Commit` if the replayed write `dot` has a rival, that is, if it is one of several `siblings` at an exclusive key.
#[must_use]
pub fn contested(call: u64, dot: Dot, siblings: &[Dot]) -> Option<Input> {
    let payload = || {
        [dot.replica.0.as_slice(), &dot.seq.to_be_bytes()]
            .concat()
            .into()
    };
    (siblings.len() > 1 && siblings.contains(&dot))
        .then(|| Input::Answered(call, Code::Unconfirmed, payload()))
}

/// The write named by the payload of [`contested`].
pub(super) fn contested_dot(payload: &[u8]) -> Option<Dot> {
    let (replica, seq) = payload.split_first_chunk()?;
    Some(Dot {
        replica: ReplicaId(*replica),
        seq: u64::from_be_bytes(seq.try_into().ok()?),
    })
}
