//! Chooses the holder that opens a read.
//!
//! Each round tries the local replica, then the holders that the local member names, and then any holders to which those redirect. Rounds
//! repeat until the deadline while all failures are transient.
//!
//! Each holder gets a share of the deadline. A failure that is not transient is final once the remaining holders have been tried.
//! A plain get travels on the members' shared link, and every other read on its own stream. An open listing cannot fail over,
//! because no other holder has its snapshot.

use std::collections::VecDeque;
use std::time::Duration;

use kvdb_proto::PeerId;

use super::{FailureKind, Query, ReadFailure, Request};
use crate::Moment;
use crate::limits::{
    ANSWER_GRACE, DOT_PATIENCE, FORWARD_PATIENCE, MAX_DEADLINE, MAX_HOLDERS, RETRY_DELAY, WAY_BACK,
};

/// The driver's next action.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Open the read on this member.
    Local {
        /// The request, with the remaining time.
        request: Request,
        /// When to abandon the attempt.
        timeout: Duration,
    },
    /// Send the request to another member.
    Remote {
        /// The member.
        holder: PeerId,
        /// The request, with this holder's share of the time.
        request: Request,
        /// When to abandon the attempt.
        timeout: Duration,
    },
    /// Wait before the next round.
    Sleep(Duration),
    /// Give up.
    Fail(ReadFailure),
}

/// The requester's state until a holder has opened the read.
#[derive(Debug)]
pub struct HolderSearch {
    me: PeerId,
    request: Request,
    deadline: Moment,
    /// When the wait for `request.at` ends.
    wait_deadline: Moment,
    /// The other holders, as this member sees them.
    holders: Vec<PeerId>,
    queue: VecDeque<PeerId>,
    /// The members tried in this round, starting with this one.
    tried: Vec<PeerId>,
    /// A failure that ends the search unless another holder in this round succeeds.
    refusal: Option<ReadFailure>,
    /// A holder lacked `request.at`.
    behind: Option<ReadFailure>,
}

impl HolderSearch {
    /// Starts a search whose deadline is `request.timeout` from now.
    pub fn new(me: PeerId, mut request: Request, now: Moment) -> Self {
        request.timeout = request.timeout.min(MAX_DEADLINE);
        request.wait = request
            .at
            .map_or(Duration::ZERO, |_| request.wait.min(MAX_DEADLINE));
        Self {
            me,
            deadline: now + request.timeout,
            wait_deadline: now + request.wait,
            request,
            holders: Vec::new(),
            queue: VecDeque::new(),
            tried: Vec::new(),
            refusal: None,
            behind: None,
        }
    }

    /// The alternatives to pass to [`crate::Controller::should_fail_over`].
    pub fn holders(&self) -> &[PeerId] {
        &self.holders
    }

    /// The next action. The previous attempt, if any, has failed or timed out.
    pub fn next(&mut self, now: Moment) -> Step {
        let left = self.deadline.saturating_sub(now);
        let wait = self.wait_deadline.saturating_sub(now);
        if left.is_zero() {
            return Step::Fail(self.failure());
        }
        if self.tried.is_empty() {
            self.tried.push(self.me);
            let (request, waits) = self.attempt(left, wait);
            // Use the maximum, not the sum: the quorum check and the wait for a write overlap, unless the quorum check is slow.
            return Step::Local {
                request,
                timeout: left.max(waits) + ANSWER_GRACE,
            };
        }
        if self.tried.len() <= usize::from(MAX_HOLDERS)
            && let Some(holder) = self.queue.pop_front()
        {
            let candidates = u32::try_from(self.queue.len() + 1).unwrap_or(u32::MAX);
            let share = (left / candidates).min(FORWARD_PATIENCE);
            self.tried.push(holder);
            // Each holder gets only a slice of the wait for `request.at`, because another holder may already have the write.
            let (request, waits) = self.attempt(
                share.saturating_sub(WAY_BACK.min(share / 4)),
                (wait / candidates).min(DOT_PATIENCE),
            );
            return Step::Remote {
                holder,
                request,
                timeout: share + waits,
            };
        }
        if self.refusal.is_some() {
            return Step::Fail(self.failure());
        }
        self.tried.clear();
        self.queue.clear();
        Step::Sleep(RETRY_DELAY.min(left))
    }

    /// Records why the latest attempt failed.
    pub fn failed(&mut self, mut failure: ReadFailure) {
        let remote = self.tried.last().copied().filter(|peer| *peer != self.me);
        failure.served_by = remote.map(Box::new);
        match &mut failure.kind {
            FailureKind::NotHolder(named) => {
                named.retain(|peer| !self.tried.contains(peer));
                self.queue.retain(|peer| !named.contains(peer));
                for peer in named.iter().rev() {
                    self.queue.push_front(*peer);
                }
                if remote.is_none() {
                    self.holders.clone_from(named);
                }
            }
            FailureKind::NotReady => {}
            FailureKind::Closed | FailureKind::RegistryNotReady if remote.is_some() => {}
            FailureKind::NotCovered | FailureKind::NotHeld => {
                if let Some(dot) = self.request.at
                    && failure.kind == FailureKind::NotCovered
                {
                    failure.message =
                        format!("{dot} has not arrived within {:?}", self.request.wait);
                    self.behind = Some(failure);
                    self.deadline = self.wait_deadline;
                } else {
                    // The query has used up its own timeout.
                    self.queue.clear();
                    self.refusal = Some(failure);
                }
            }
            FailureKind::Legacy(members) => match &mut self.refusal {
                Some(ReadFailure {
                    kind: FailureKind::Legacy(earlier),
                    ..
                }) => earlier.append(members),
                refusal => *refusal = Some(failure),
            },
            _ => self.refusal = self.refusal.take().or(Some(failure)),
        }
    }

    /// Ends the search because this member is cut off from all others.
    pub fn isolated(&mut self) {
        self.deadline = Moment::ZERO;
        self.refusal
            .get_or_insert(FailureKind::NotReady.because(format!(
                "cannot read {}: no other member is reachable; try another member, or a stale read",
                self.request.database
            )));
    }

    /// The request for one attempt, and how long it may wait for writes.
    fn attempt(&self, timeout: Duration, wait: Duration) -> (Request, Duration) {
        let waits = match self.request.query {
            Query::Wait { timeout, .. } => wait + timeout.min(MAX_DEADLINE),
            _ => wait,
        };
        let mut request = self.request.clone();
        request.wait = wait;
        request.timeout = timeout;
        (request, waits)
    }

    fn failure(&mut self) -> ReadFailure {
        let failure = self.refusal.take().or(self.behind.take());
        failure.unwrap_or_else(|| self.request.timed_out())
    }
}

impl Request {
    /// The failure to report when no holder opened the read in time.
    pub fn timed_out(&self) -> ReadFailure {
        if self.timeout.is_zero() {
            return FailureKind::NoTime.because("a read needs a deadline above 0 ms");
        }
        let advice = if self.allows_stale() {
            ""
        } else {
            ", or none had a read quorum; a stale read needs no quorum"
        };
        FailureKind::NotReady.because(format!(
            "no ready holder of {} was reached within {:?}{advice}",
            self.database, self.timeout
        ))
    }
}
