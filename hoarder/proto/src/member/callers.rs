//! Local calls, from their submission to their [`Outcome`]: each attempt is one call of the controller, with the same request id.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::internal::PlainAttempt;
use crdt::{DatabaseId, DatabaseName, RequestId};

use super::queue::Step;
use super::retries::{Round, Started, agreed, fence_of, needs_agreement};
use super::{Action, Member};
use crate::limits::{RETRY_DELAY, WAY_BACK};
use crate::routing::{CallSpan, log_failover};
use crate::wire::{Answer, Code, Operation};
use crate::{Durability, Input, Moment};

/// The first delay of a write that waits for a registry lease.
const MIN_LEASE_DELAY: Duration = Duration::from_millis(1);

/// The outcome of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write has the requested durability.
    Confirmed,
    /// The write is committed, but on too few disks so far.
    Unconfirmed,
    /// The write may or may not take effect.
    Unknown,
    /// This call has no effect. An earlier one with the same request id may have.
    NotWritten,
    /// The holders have recorded that the write's condition failed, so no call with its request id takes effect.
    Refused,
}

impl Outcome {
    /// The outcome of a write that ended with this reply.
    pub fn of(code: Code, answer: &Answer) -> Self {
        match code {
            Code::Done => Self::Confirmed,
            Code::Unconfirmed => Self::Unconfirmed,
            _ if !code.is_unwritten() => Self::Unknown,
            _ if answer.holders.is_empty() => Self::NotWritten,
            _ => Self::Refused,
        }
    }
}

/// A read or write of a local caller.
#[derive(Debug)]
pub struct Submission {
    /// The name of an unpartitioned database, or of one partition.
    pub name: DatabaseName,
    /// The request id, which all attempts share.
    pub request: RequestId,
    /// The read or write.
    pub operation: Operation,
    /// Whether the write goes through agreement even without a condition, provided that it needs a quorum.
    pub prefers_agreement: bool,
    /// The attempt of the request that may be committed without agreement.
    pub plain: PlainAttempt,
    /// Set if the call repeats or continues a write that began this long ago. It then must not reach a database that has been re-created
    /// since.
    pub age: Option<Duration>,
    /// Whether the call is a write whose credential is stored in the registry. Such a write needs a registry lease whatever its durability,
    /// so that it sees revocations.
    pub is_revocable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waiting {
    /// Waits for the controller's reply to an attempt on this database.
    Attempt(Option<DatabaseId>),
    /// Waits for a registry sync, since the database may be too new for the local registry.
    RegistrySync,
    /// Waits for the next attempt. If none is made, the call ends with this code.
    Retry(Code),
}

#[derive(Debug)]
struct Caller {
    call: Submission,
    submitted: Moment,
    deadline: Moment,
    /// No attempt begins this close to the deadline.
    reserve: Duration,
    waiting: Waiting,
    /// The round of the latest attempt, if the write may have only one plain attempt.
    round: Option<Round>,
    earlier: Attempts,
    has_synced: bool,
    was_futile: bool,
}

/// The facts from earlier attempts that affect the final reply.
#[derive(Debug, Default)]
struct Attempts {
    /// The database generation in which an earlier attempt may have been written.
    in_doubt: Option<DatabaseId>,
    /// A holder was reached, and lacked the dot that a read waits for.
    was_behind: bool,
}

impl Attempts {
    fn qualify(&self, code: Code, answer: &Answer) -> Code {
        match Outcome::of(code, answer) {
            Outcome::NotWritten if self.in_doubt.is_some() => Code::Broken,
            _ if self.was_behind && code.is_retried() => Code::Behind,
            _ => code,
        }
    }
}

/// A write that waits for the fleet's time, from which its time to live counts.
#[derive(Debug)]
struct TimeWait {
    deadline: Moment,
    /// The write needs no other member, so a clock that no other member has confirmed suffices.
    works_alone: bool,
}

/// When a caller's retry is due, or its wait for the time ends. Timers fire in the order of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CallerTimer {
    at: Moment,
    token: u64,
}

/// The local callers, by their tokens.
#[derive(Debug, Default)]
pub(super) struct CallerState {
    calls: BTreeMap<u64, Caller>,
    times: BTreeMap<u64, TimeWait>,
    timers: BTreeSet<CallerTimer>,
    started: Started,
}

/// A member's local callers. Each gets one [`Action::Reply`] with its token, which no other request in progress may have.
#[derive(Debug)]
pub struct Callers<'a, H>(pub &'a mut Member<H>);

impl<H: Clone> Callers<'_, H> {
    /// Starts a call, which is retried while no holder is ready.
    pub fn submit(&mut self, token: u64, call: Submission, timeout: Duration, now: Moment) {
        // A write forwarded with no time left for its response would turn "not written" into "unknown".
        let way_back = match call.operation {
            Operation::Write { .. } => WAY_BACK.min(timeout / 4),
            Operation::Read { .. } => Duration::ZERO,
        };
        let caller = Caller {
            call,
            submitted: now,
            deadline: now + timeout,
            reserve: RETRY_DELAY + way_back,
            waiting: Waiting::Retry(Code::NotReady),
            round: None,
            earlier: Attempts::default(),
            has_synced: false,
            was_futile: false,
        };
        self.attempt(token, caller, now);
    }

    /// Replies with `Done` once this node's time is reliable enough to compute a write's expiry, or with `NotReady` at the deadline.
    pub fn await_time(
        &mut self,
        token: u64,
        name: &DatabaseName,
        durability: Option<Durability>,
        attempt: bool,
        deadline: Moment,
    ) {
        let member = &mut *self.0;
        let database = member.resolve(name).ok();
        let durability = durability.or(database.map(|it| member.controller.durability(&it, None)));
        let works_alone = attempt || !matches!(durability, None | Some(Durability::Require(2..)));
        let wait = TimeWait {
            deadline,
            works_alone,
        };
        member.callers.times.insert(token, wait);
        member.callers.timers.insert(CallerTimer {
            at: deadline,
            token,
        });
        member.queue.steps.push_back(Step::SetTime);
    }

    /// When [`Self::resume`] is due.
    pub fn deadline(member: &Member<H>) -> Option<Moment> {
        let retry = member.callers.timers.first().map(|it| it.at);
        retry
            .into_iter()
            .chain(member.copies.commits.deadline())
            .min()
    }

    /// Starts the retries that are due. `is_wanted` says whether a caller is still there, and still authorized.
    pub fn resume(&mut self, now: Moment, is_wanted: impl Fn(u64) -> bool) {
        while (self.0.callers.timers.first()).is_some_and(|it| now >= it.at)
            && let Some(CallerTimer { token, .. }) = self.0.callers.timers.pop_first()
        {
            if self.0.callers.times.remove(&token).is_some() {
                self.reply(token, Code::NotReady);
            } else if let Some(caller) = self.0.callers.calls.remove(&token) {
                match caller.waiting {
                    Waiting::Retry(code) if now >= caller.deadline || !is_wanted(token) => {
                        self.end(token, &caller, code, self.empty());
                    }
                    _ => self.attempt(token, caller, now),
                }
            }
        }
    }

    fn attempt(&mut self, token: u64, mut caller: Caller, now: Moment) {
        let resolved = self.0.resolve(&caller.call.name);
        caller.waiting = Waiting::Attempt(resolved.ok());
        let Submission { name, age, .. } = &caller.call;
        let was_recreated =
            age.is_some_and(|it| self.0.controller.was_recreated(name, caller.submitted, it));
        let database = match resolved {
            // The name was dropped and created again, and the write would take effect in both generations.
            Ok(database)
                if was_recreated || caller.earlier.in_doubt.is_some_and(|it| it != database) =>
            {
                return self.end(token, &caller, Code::NoDatabase, self.empty());
            }
            Ok(database) => database,
            Err(code) => return self.continue_after(token, caller, code, self.empty(), now),
        };
        if caller.call.is_revocable && !self.has_lease(&database, &caller, now) {
            let left = caller.deadline.saturating_sub(now);
            if left <= caller.reserve || self.0.controller.is_deserted(now) {
                return self.end(token, &caller, Code::NotReady, self.empty());
            }
            // A lease takes one round trip, so the delay starts short and doubles.
            let waited = now.saturating_sub(caller.submitted);
            let delay = waited.clamp(MIN_LEASE_DELAY, RETRY_DELAY);
            caller.waiting = Waiting::Retry(Code::NotReady);
            let at = now + delay;
            self.0.callers.timers.insert(CallerTimer { at, token });
            self.0.callers.calls.insert(token, caller);
            return;
        }
        if caller.call.prefers_agreement {
            let controller = &self.0.controller;
            controller.require_agreement(&database, &mut caller.call.operation);
        }
        let controller = &self.0.controller;
        if caller.round.is_none() && controller.is_only_attempt(&database, &caller.call.operation) {
            caller.round = Some(self.0.callers.started.first_round(&caller.call));
        }
        let (request, operation) = match caller.round {
            None | Some(Round::Plain) => (caller.call.request, caller.call.operation.clone()),
            Some(Round::Fence) => fence_of(&caller.call),
            Some(Round::Agreed) => (caller.call.request, agreed(&caller.call.operation)),
        };
        self.0.queue.input(Input::Call {
            token,
            request,
            database,
            operation,
            patience: caller.deadline.saturating_sub(now),
        });
        self.0.callers.calls.insert(token, caller);
    }

    fn has_lease(&mut self, database: &DatabaseId, caller: &Caller, now: Moment) -> bool {
        self.0.run(now, |it, now| {
            it.lease_for_write(database, &caller.call.operation, caller.submitted, now)
        })
    }

    /// Handles the controller's reply to an attempt, or to a call that the driver has passed to it directly.
    pub(super) fn replied(&mut self, token: u64, code: Code, answer: Answer, now: Moment) {
        match self.0.callers.calls.remove(&token) {
            Some(caller) => self.continue_after(token, caller, code, answer, now),
            None => self
                .0
                .queue
                .actions
                .push(Action::Reply(token, code, answer)),
        }
    }

    /// Handles the end of a registry operation, and returns whether it was a caller's sync.
    pub(super) fn synced(&mut self, token: u64, is_ok: bool, now: Moment) -> bool {
        let Some(mut caller) = self.0.callers.calls.remove(&token) else {
            return false;
        };
        caller.has_synced = is_ok;
        self.continue_after(token, caller, Code::NotReady, self.empty(), now);
        true
    }

    /// Releases the writes that wait for the time, if it is now reliable enough. Called with each [`Action::SetTime`].
    pub(super) fn time_set(&mut self, is_disputed: bool) {
        let is_agreed = self.0.controller.is_time_agreed();
        for (token, wait) in std::mem::take(&mut self.0.callers.times) {
            if is_agreed || (wait.works_alone && !is_disputed) {
                let at = wait.deadline;
                self.0.callers.timers.remove(&CallerTimer { at, token });
                self.reply(token, Code::Done);
            } else {
                self.0.callers.times.insert(token, wait);
            }
        }
    }

    fn continue_after(
        &mut self,
        token: u64,
        mut caller: Caller,
        mut code: Code,
        mut answer: Answer,
        now: Moment,
    ) {
        let round = caller.round;
        match (round, code) {
            (Some(Round::Fence), Code::Done) => {
                caller.round = Some(Round::Agreed);
                return self.attempt(token, caller, now);
            }
            // The fence writes nothing, whatever has become of it.
            (Some(Round::Fence), Code::Unconfirmed | Code::Broken) => {
                code = Code::NotReady;
                answer = self.empty();
            }
            (Some(_), Code::Done) => self.0.callers.started.remove(&caller.call.request),
            _ if needs_agreement(code, &answer) => {
                caller.round = Some(Round::Fence);
                return self.attempt(token, caller, now);
            }
            (Some(Round::Plain), _) => caller.round = Some(Round::Fence),
            _ => {}
        }
        let left = caller.deadline.saturating_sub(now);
        let Submission {
            name, operation, ..
        } = &caller.call;
        if let (Operation::Write { .. }, Waiting::Attempt(database)) = (operation, caller.waiting)
            && code == Code::Broken
        {
            caller.earlier.in_doubt = database;
            // The attempt's own span has ended with it.
            let span = CallSpan::new(|| name.as_str(), caller.call.request);
            log_failover(&span, caller.call.request);
        }
        caller.earlier.was_behind |= code == Code::Behind;
        if code == Code::NoDatabase && !caller.has_synced {
            caller.waiting = Waiting::RegistrySync;
            let patience = left;
            self.0.queue.input(Input::Compare { token, patience });
        } else {
            // Give up only after two futile attempts in a row. The obstacle may be newer than this response, and the next response then
            // names it.
            let is_futile = code.is_retried() && self.0.controller.is_futile(name, operation, now);
            let gives_up = std::mem::replace(&mut caller.was_futile, is_futile) && is_futile;
            let may_succeed = code == Code::Behind || code.is_retried();
            if !may_succeed || gives_up || left <= caller.reserve {
                return self.end(token, &caller, code, answer);
            }
            caller.waiting = Waiting::Retry(code);
            let delay = if is_futile || round == Some(Round::Plain) {
                Duration::ZERO
            } else {
                RETRY_DELAY
            };
            let at = now + delay;
            self.0.callers.timers.insert(CallerTimer { at, token });
        }
        self.0.callers.calls.insert(token, caller);
    }

    fn end(&mut self, token: u64, caller: &Caller, code: Code, answer: Answer) {
        let code = caller.earlier.qualify(code, &answer);
        self.0
            .queue
            .actions
            .push(Action::Reply(token, code, answer));
    }

    fn reply(&mut self, token: u64, code: Code) {
        let reply = Action::Reply(token, code, self.empty());
        self.0.queue.actions.push(reply);
    }

    fn empty(&self) -> Answer {
        Answer::plain(self.0.controller.me(), Bytes::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member as peer;

    #[test]
    fn only_a_final_refusal_rules_out_an_earlier_attempt() {
        let attempts = Attempts {
            in_doubt: Some(DatabaseId([1; 32])),
            was_behind: false,
        };
        let mut answer = Answer::plain(peer(1), Bytes::new());
        assert_eq!(attempts.qualify(Code::Refused, &answer), Code::Broken);
        answer.holders.push(peer(1));
        assert_eq!(attempts.qualify(Code::Refused, &answer), Code::Refused);
    }

    #[test]
    fn read_reports_a_missing_dot_even_if_later_attempts_reach_no_holder() {
        let attempts = Attempts {
            in_doubt: None,
            was_behind: true,
        };
        let answer = Answer::plain(peer(1), Bytes::new());
        assert_eq!(attempts.qualify(Code::NotReady, &answer), Code::Behind);
    }
}
