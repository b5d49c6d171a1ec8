//! The caller's member's part in the rule that **a request gets one plain attempt, and every other attempt is agreed**. See
//! `docs/design/retries.md`.
//!
//! ```text
//! Plain ── any failure ──▶ Fence ── confirmed ──▶ Agreed
//! ```

use std::collections::BTreeSet;

use crdt::internal::{Flaw, PlainAttempt, fence_id};
use crdt::{RequestId, WallTime, WriteRefusal};

use super::callers::Submission;
use crate::limits::REMEMBERED_ATTEMPTS;
use crate::wire::ops::encode_write;
use crate::wire::{Answer, Code, Operation, Refusal};

/// How a member attempts a write that needs a quorum, but whose ops need no agreement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// Without agreement.
    Plain,
    /// The holders agree on an empty write, after which none of them commits the plain attempt.
    Fence,
    /// The holders agree on the write, unless the decider has an earlier attempt.
    Agreed,
}

/// The requests whose plain attempt this process has started, and not seen confirmed. A proxy may repeat such a request unchanged. Once it
/// is confirmed, a quorum check finds its record instead.
#[derive(Debug, Default)]
pub(super) struct Started {
    recent: BTreeSet<RequestId>,
    older: BTreeSet<RequestId>,
}

impl Started {
    /// The round with which a call begins.
    pub(super) fn first_round(&mut self, call: &Submission) -> Round {
        let is_known = self.recent.contains(&call.request) || self.older.contains(&call.request);
        let is_retry = call.age.is_some() || (is_known && !Flaw::RepeatPlain.is_active());
        match (call.plain, is_retry) {
            (PlainAttempt::This, false) => {
                self.insert(call.request);
                Round::Plain
            }
            (PlainAttempt::Never, false) => Round::Agreed,
            _ if Flaw::RetryPlain.is_active() => Round::Plain,
            _ if Flaw::RetryUnfenced.is_active() => Round::Agreed,
            _ => Round::Fence,
        }
    }

    fn insert(&mut self, request: RequestId) {
        if self.recent.len() >= REMEMBERED_ATTEMPTS {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(request);
    }

    pub(super) fn remove(&mut self, request: &RequestId) {
        self.recent.remove(request);
        self.older.remove(request);
    }
}

/// The same write, ordered by agreement.
pub(super) fn agreed(write: &Operation) -> Operation {
    let mut write = write.clone();
    if let Operation::Write { conditional, .. } = &mut write {
        *conditional = true;
    }
    write
}

/// The request id and the empty write of a call's fence.
pub(super) fn fence_of(call: &Submission) -> (RequestId, Operation) {
    let mut fence = agreed(&call.operation);
    if let Operation::Write { payload, .. } = &mut fence {
        *payload = encode_write(&[], WallTime(0));
    }
    (fence_id(call.request), fence)
}

/// Whether a holder has refused to commit a write without agreement.
pub(super) fn needs_agreement(code: Code, answer: &Answer) -> bool {
    code == Code::Refused
        && Refusal::decode(answer.payload.clone()) == Ok(WriteRefusal::NeedsAgreement.into())
}
