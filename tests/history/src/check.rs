//! Judges a history, one key at a time.
//!
//! | Check | Rule |
//! | --- | --- |
//! | Linearizability | Conditional writes, their 412s and `confirmed` reads of a counter, checked with `todc-utils` |
//! | Redis | `INCR`, `SET`, `SET NX`, `GETDEL`, scripts with hashes and `RENAME`, and `WATCH` transactions of one key are linearizable. A command with an unknown outcome takes effect once or never |
//! | Recency | A read sees every write confirmed before it began, and no value that was replaced or refused. The simulator shares these rules |
//! | Contended keys | A key becomes absent only by a delete. A value that was confirmed and then replaced or deleted never returns under any dot, in reads or watches. A refused value never appears |
//! | Mixed keys | Real-time order explains every result of plain and conditional writes to one key. See [the rules](crate::mixed) |
//! | Transactions | `MGET` finds a value that transactions move between two keys exactly once |
//! | Once | A request has one dot in all responses, reads and events |
//! | Expiry | A value disappears neither before nor after its TTL, within 50 ms |
//! | Leases | After an acquisition or renewal succeeds, no rival gets the lock and no call misses it until one TTL after that call began, less 0.1 % and 250 ms. A session renewed offline is in every final listing |
//! | Edge replica | Every put that it acknowledged within its grant is in all final listings. An excluded put is in none, and is exported |
//! | Watches | Events never go back to a replaced value, and add up to the final listing, which is equal on all nodes |
//! | Availability | Every call succeeds, except between a fault and 2 s after the fleet has recovered |

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Dot, RequestId};
use simulations::checkers::register::{self, Observer, Register, Write};
use simulations::internal::Interleaved;
use thiserror::Error;

use crate::record::{Call, History, Op, Outcome, Time, Version};
use crate::{contended, grants, impatient, leases, linearizable, mixed, redis, transactions};

/// Expiry times are rounded to milliseconds and follow the wall clock, which may slew.
const EXPIRY_TOLERANCE: Time = 50_000;

#[derive(Debug, Clone, PartialEq, Error, strum::IntoStaticStr)]
pub(crate) enum Anomaly {
    #[error(transparent)]
    Recency(#[from] register::Anomaly),
    #[error(transparent)]
    Interleaved(#[from] Interleaved),
    #[error("is the first call that makes the history of its key not linearizable")]
    NotLinearizable,
    #[error("shows that request #{0} was applied twice")]
    AppliedTwice(u64),
    #[error("does not repeat the outcome of its confirmed attempt")]
    RetryEvaluated,
    #[error("sees #{0}, which was refused")]
    Refused(u64),
    #[error("sees #{0}, which #{1} replaced")]
    Replaced(u64, u64),
    #[error("sees #{0}, which #{1} must have deleted or prevented")]
    Undeleted(u64, u64),
    #[error("succeeds although #{0} succeeded on the same condition")]
    BothSucceeded(u64),
    #[error("disagrees with the winner of its key")]
    WrongWinner,
    #[error("sees half of a transaction")]
    Torn,
    #[error("sees #{0} after its TTL")]
    LateExpiry(u64),
    #[error("gets a lock that #{0} still holds")]
    TwoOwners(u64),
    #[error("misses the value of #{0} before its TTL has passed")]
    EarlyExpiry(u64),
    #[error("goes back to #{0}")]
    WatchWentBack(u64),
    #[error("differs from the final state of {0}")]
    Diverged(String),
    #[error("failed without a fault")]
    Unavailable,
}

impl Anomaly {
    /// Groups the violations in a summary.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Recency(register::Anomaly::Invented(_)) => "Invented",
            Self::Recency(register::Anomaly::Obsolete { .. }) => "Obsolete",
            Self::Recency(register::Anomaly::Lost(_)) => "Lost",
            other => other.into(),
        }
    }

    /// The requests that the message names.
    pub(crate) fn requests(&self) -> Vec<u64> {
        match *self {
            Self::Recency(register::Anomaly::Obsolete { write, by, .. })
            | Self::Interleaved(Interleaved(write, by))
            | Self::Replaced(write, by)
            | Self::Undeleted(write, by) => vec![write, by],
            Self::Recency(register::Anomaly::Lost(put))
            | Self::AppliedTwice(put)
            | Self::BothSucceeded(put)
            | Self::TwoOwners(put)
            | Self::EarlyExpiry(put)
            | Self::Refused(put) => vec![put],
            _ => Vec::new(),
        }
    }
}

pub(crate) type Violation<'a> = (&'a Call, Anomaly);

/// The calls of one key.
pub(crate) struct KeyHistory<'a> {
    pub history: &'a History,
    pub calls: Vec<&'a Call>,
    /// The writes that may have taken effect.
    pub register: Register,
}

pub(crate) fn by_key(history: &History) -> Vec<KeyHistory<'_>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for call in &history.calls {
        keys.entry(&call.key).or_default().push(call);
    }
    let key = |calls: Vec<_>| KeyHistory {
        history,
        register: writes(&calls),
        calls,
    };
    keys.into_values().map(key).collect()
}

fn id(call: &Call) -> RequestId {
    RequestId(u128::from(call.request).to_be_bytes())
}

fn writes(calls: &[&Call]) -> Register {
    let mut writes = BTreeMap::<_, Write>::new();
    for call in calls {
        let expires = match call.op {
            Op::ExpiringPut(_, ttl) => Some(call.start + ttl - EXPIRY_TOLERANCE),
            Op::Put(_) | Op::EdgePut(_) | Op::Swap(..) | Op::Delete | Op::Unlock(_) | Op::Purge => {
                None
            }
            _ => continue,
        };
        let confirmed = match call.outcome {
            Outcome::Written(dot) => Some((call.end, dot)),
            Outcome::Unknown(_) => None,
            // A purge deletes the key first, and can fail afterwards.
            Outcome::Failed(_) if call.op == Op::Purge => None,
            // A 412 is final, also after an attempt with an unknown outcome.
            Outcome::Rejected(_) => {
                writes.retain(|_, write| write.number != call.request || write.confirmed.is_some());
                continue;
            }
            _ => continue,
        };
        let write = writes
            .entry(id(call))
            .and_modify(|write| write.retried = true);
        let write = write.or_insert(Write {
            number: call.request,
            value: call.op.value().map(|value| value.to_owned().into()),
            started: call.start,
            expires,
            ..Write::default()
        });
        // Attempts may overlap, so the first to end need not be the first that began.
        write.started = write.started.min(call.start);
        // Only the final listings read the keys of an edge replica, so its acknowledgement can stand for a confirmation.
        write.confirmed = write.confirmed.or(confirmed);
    }
    Register(writes)
}

impl<'a> KeyHistory<'a> {
    pub(crate) fn violations(&self) -> Vec<Violation<'a>> {
        let key = &self.calls[0].key;
        let is_lease = key.starts_with(leases::KEYS);
        let is_impatient =
            is_lease || key.contains(impatient::BURST_KEYS) || key.contains(impatient::LOCK_KEYS);
        let mut found = if is_lease {
            leases::violations(&self.calls)
        } else if is_impatient {
            contended::violations(self)
        } else if key.contains(mixed::KEYS) {
            mixed::violations(self)
        } else if key.starts_with(transactions::KEYS) {
            let torn = transactions::torn_reads(&self.calls).into_iter();
            torn.map(|call| (call, Anomaly::Torn)).collect()
        } else if key.contains(redis::KEYS) {
            // Redis replies have no dots, so the checks of versions do not apply.
            let failure = redis::first_failure(&self.calls);
            Vec::from_iter(failure.map(|call| (call, Anomaly::NotLinearizable)))
        } else {
            grants::violations(self).unwrap_or_else(|| self.version_violations())
        };
        let is_unavailable = |call: &&&Call| {
            let gave_up = is_impatient && call.end - call.start >= impatient::DEADLINE / 2;
            call.failed() && !gave_up && !self.history.overlaps_outage(call)
        };
        let failed = self.calls.iter().filter(is_unavailable);
        found.extend(failed.map(|call| (*call, Anomaly::Unavailable)));
        found.extend(self.divergence());
        found
    }

    fn version_violations(&self) -> Vec<Violation<'a>> {
        let mut found = Vec::new();
        for call in &self.calls {
            let checks = [
                self.check_recency(call),
                self.check_once(call),
                self.check_expiry(call),
            ];
            found.extend(
                checks
                    .into_iter()
                    .filter_map(Result::err)
                    .map(|anomaly| (*call, anomaly)),
            );
        }
        for node in &self.history.watches {
            let events: Vec<_> = self.events(*node).collect();
            for events in events.split(|call| call.op == Op::Reset) {
                for (at, event) in events.iter().enumerate() {
                    found.extend(
                        self.check_event(event, &events[..at])
                            .err()
                            .map(|anomaly| (*event, anomaly)),
                    );
                }
            }
        }
        let failure = linearizable::first_failure(self);
        found.extend(failure.map(|call| (call, Anomaly::NotLinearizable)));
        found
    }

    /// The call that wrote a value, even if it failed.
    pub(crate) fn writer(&self, value: &str) -> Option<&'a Call> {
        let mut calls = self.calls.iter().copied();
        calls.find(|call| call.op.value() == Some(value))
    }

    pub(crate) fn write(&self, call: &Call) -> Option<&Write> {
        self.register.0.get(&id(call))
    }

    /// The requests whose effects a call reveals, each with the dot that it has there.
    pub(crate) fn effects(&self, call: &Call) -> Vec<(u64, Dot)> {
        let effect = |(dot, value): &Version| Some((self.writer(value)?.request, *dot));
        match call.outcome {
            Outcome::Written(Some(dot)) => vec![(call.request, dot)],
            _ => call.saw().iter().filter_map(effect).collect(),
        }
    }

    pub(crate) fn observer(&self, call: &Call) -> Observer {
        Observer {
            request: id(call),
            // A retry can return the outcome of its first attempt.
            start: self.write(call).map_or(call.start, |write| write.started),
            end: call.end,
        }
    }

    fn check_recency(&self, call: &Call) -> Result<(), Anomaly> {
        let register = &self.register;
        let observer = self.observer(call);
        match (&call.op, &call.outcome) {
            (Op::Event | Op::Reset, _) => {}
            (_, Outcome::Saw(versions)) => {
                let check =
                    |(dot, value): &Version| register.check_value(*dot, value.as_bytes(), observer);
                let present: Vec<_> = versions.iter().map(check).collect::<Result<_, _>>()?;
                register.check_nothing_lost(&present, observer)?;
            }
            (Op::Swap(from, _), Outcome::Written(_)) => {
                register.check_winner(from.as_ref().map(|from| from.0), observer)?;
            }
            (Op::Delete, Outcome::Written(None)) => register.check_winner(None, observer)?,
            (_, Outcome::Rejected(current)) => register.check_winner(*current, observer)?,
            _ => {}
        }
        Ok(())
    }

    /// Every call shows a request with the dot of its first confirmation, or else of its first appearance. After a failed attempt or a
    /// failover, a plain write may have a second dot until it is confirmed, and in the responses to its retries.
    pub(crate) fn check_once(&self, call: &Call) -> Result<(), Anomaly> {
        if matches!(call.outcome, Outcome::Rejected(_) | Outcome::Written(None))
            && self.write(call).and_then(Write::dot).is_some()
        {
            return Err(Anomaly::RetryEvaluated);
        }
        for (request, dot) in self.effects(call) {
            let confirmed = self
                .register
                .0
                .values()
                .find(|write| write.number == request)
                .and_then(Write::dot);
            let mut attempts = self.calls.iter().filter(|it| it.request == request);
            let is_settled = self
                .register
                .0
                .values()
                .any(|write| write.number == request && write.confirmed_before(call.start));
            if (!is_settled || matches!(call.op, Op::Event) || call.request == request)
                && attempts.any(|attempt| {
                    !matches!(attempt.op, Op::Swap(..)) && self.may_have_failed_over(attempt)
                })
            {
                continue;
            }
            let mut effects = self.calls.iter().flat_map(|call| self.effects(call));
            let first = || {
                effects
                    .find(|effect| effect.0 == request)
                    .map(|effect| effect.1)
            };
            if confirmed.or_else(first) != Some(dot) {
                return Err(Anomaly::AppliedTwice(request));
            }
        }
        Ok(())
    }

    /// A member that a fault has killed may not have logged its failovers.
    pub(crate) fn may_have_failed_over(&self, call: &Call) -> bool {
        call.failed() || self.history.overlaps_outage(call) || self.history.failovers.include(call)
    }

    /// An early expiry is a lost put. This checks the opposite.
    fn check_expiry(&self, call: &Call) -> Result<(), Anomaly> {
        for (dot, value) in call.saw().iter().filter(|_| call.op != Op::Event) {
            if let Some(
                put @ Call {
                    op: Op::ExpiringPut(_, ttl),
                    ..
                },
            ) = self.writer(value)
                && let Some(write) = self.write(put).filter(|write| write.dot() == Some(*dot))
                && write.confirmed_before(call.start.saturating_sub(ttl + EXPIRY_TOLERANCE))
            {
                return Err(Anomaly::LateExpiry(put.request));
            }
        }
        Ok(())
    }

    pub(crate) fn events(&self, node: usize) -> impl Iterator<Item = &'a Call> {
        let calls = self.calls.iter().copied();
        calls.filter(move |call| {
            call.node == node && matches!(call.op, Op::Event | Op::Reset) && !call.failed()
        })
    }

    /// Checks an event against the earlier ones since the watch's last reset.
    fn check_event(&self, event: &Call, earlier: &[&Call]) -> Result<(), Anomaly> {
        let put = |event: &Call| self.register.put_of(event.saw().first()?.1.as_bytes()).ok();
        let Some((dot, value)) = event.saw().first() else {
            let observer = Observer {
                request: id(event),
                start: event.start,
                end: event.end,
            };
            let removed = earlier.last().and_then(|last| put(last));
            return Ok(removed.map_or(Ok(()), |put| {
                self.register.check_not_lost(put, &[], observer)
            })?);
        };
        let write = self.register.put_of(value.as_bytes())?;
        let mut shown = earlier.iter().filter_map(|event| put(event));
        let replaced =
            write.dot() == Some(*dot) && shown.any(|shown| write.confirmed_before(shown.started));
        let mut since = earlier
            .iter()
            .skip_while(|earlier| earlier.saw() != event.saw());
        if replaced || since.any(|event| event.saw().is_empty()) {
            return Err(Anomaly::WatchWentBack(write.number));
        }
        Ok(())
    }

    /// All final listings are equal, and the events of each watch add up to them.
    pub(crate) fn divergence(&self) -> Option<Violation<'a>> {
        let mut listings = self.calls.iter().filter(|call| call.op == Op::Listed);
        let first = *listings.next()?;
        let node = listings
            .find(|call| call.saw() != first.saw())
            .map(|call| format!("n{}", call.node));
        let differs =
            |node: &&usize| self.events(**node).last().map_or(&[][..], Call::saw) != first.saw();
        let watch = self
            .history
            .watches
            .iter()
            .find(differs)
            .map(|node| format!("the watch at n{node}"));
        Some((first, Anomaly::Diverged(node.or(watch)?)))
    }

    /// The requests whose effects some call revealed by `time`.
    pub(crate) fn visible(&self, time: Time) -> BTreeSet<u64> {
        let calls = self.calls.iter().filter(|call| call.end <= time);
        calls
            .flat_map(|call| self.effects(call))
            .map(|(request, _)| request)
            .collect()
    }
}
