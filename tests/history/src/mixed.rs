//! Plain and conditional writes on the same keys, checked with rules on real-time order.
//!
//! Each rule reports only what no order of the calls explains. A write with an unknown outcome may take effect at any later time, or never.
//!
//! | Rule | Violation |
//! | --- | --- |
//! | Replaced | A call sees a value after a write that had to replace it: a plain put that began after its confirmation, or a conditional write that named it |
//! | Deleted | A call sees a value after a delete or purge that began after its confirmation, or after that of a value from which `If-Match` puts derived it |
//! | Lost | A call misses a confirmed value, and no sequence of writes that may have replaced each other leads from it to a visible value, a delete or an expiry |
//! | Order | Two values each come before the other, where `If-Match` writes count as part of the value that they descend from: see [`Chains`] |
//! | Exclusive | Two conditional writes replace the same version, or two if-absent puts succeed without a delete between them |
//! | Winner | A read or condition selects a value while a sibling outranks it, or a 412 names the version that the condition expected |

use std::iter::successors;

use crdt::Dot;
use rand::RngExt as _;
use rand::rngs::StdRng;
use simulations::checkers::register;
use simulations::internal::Chains;

use crate::check::{Anomaly, KeyHistory, Violation};
use crate::contended;
use crate::leases::LONG_TTL;
use crate::record::{Call, Op, Outcome, SECOND, Time, Version};
use crate::workload::{Workload, database};

/// Part of every key of this workload.
pub(crate) const KEYS: &str = "/mixed/";
/// All clients move to new keys this often, which limits how long a write with an unknown outcome can excuse a lost one.
const GENERATION: Time = 2 * SECOND;
/// Several updates show whether a put that raced with the first is lost.
const UPDATES_IN_A_ROW: usize = 6;
const SHORT_TTL: Time = SECOND / 20;

/// Reads a key and changes it. Unconditional writes are rare, because each excuses the loss of all earlier values.
pub(crate) fn step(workload: &Workload, node: usize, random: &mut StdRng) {
    let generation = workload.now() / GENERATION;
    let key = format!("/{generation}{KEYS}{}", random.random_range(0..2));
    let own = database([&workload.urls.read()[node]]);
    let choice = random.random_range(0..100);
    let reads_siblings = random.random_bool(0.7);
    // A value is the number of its request, which reports name.
    let value = || format!("#{}", workload.request());
    let mut call = |op: Op| {
        let request = op
            .value()
            .map_or_else(|| workload.request(), |value| value[1..].parse().unwrap());
        workload.call(&own, (request, node, &key), &op, random)
    };
    let Outcome::Saw(versions) = call(if reads_siblings {
        Op::ConfirmedSiblings
    } else {
        Op::ConfirmedGet
    }) else {
        return;
    };
    let op = match (choice, versions.into_iter().next()) {
        (..22, _) => {
            call(match choice {
                ..16 => Op::Put(value()),
                _ => Op::ExpiringPut(value(), SHORT_TTL),
            });
            // The put must stay through the updates that follow, and the next unconditional write would hide its loss.
            for _ in 1..UPDATES_IN_A_ROW {
                call(Op::ConfirmedSiblings);
            }
            return;
        }
        (22..27, _) => Op::Delete,
        (27..30, _) => Op::Purge,
        (30..34, _) => Op::Touch(LONG_TTL),
        (34..36, Some(winner)) => Op::Renew(winner, LONG_TTL),
        (36..42, Some(winner)) => Op::Unlock(winner),
        (_, mut from) => {
            for new in std::iter::repeat_with(value).take(UPDATES_IN_A_ROW) {
                let Outcome::Written(Some(dot)) = call(Op::Swap(from, new.clone())) else {
                    break;
                };
                from = Some((dot, new));
            }
            return;
        }
    };
    call(op);
}

/// A request that may have changed the key. Times that are not known are [`Time::MAX`].
struct Write<'a> {
    request: u64,
    op: &'a Op,
    start: Time,
    confirmed: Time,
    /// From this time on, it may have left the key absent.
    removes: Time,
    /// Its confirmation, or the end of an earlier `confirmed` read of its value.
    effective: Time,
}

impl Write<'_> {
    fn named(&self) -> Option<&Version> {
        match self.op {
            Op::Swap(from, _) => from.as_ref(),
            Op::Unlock(version) => Some(version),
            _ => None,
        }
    }

    fn may_replace(&self, put: &Self) -> bool {
        !matches!(self.op, Op::Swap(None, _)) && put.start <= self.confirmed
    }
}

struct Checker<'k, 'a> {
    key: &'k KeyHistory<'a>,
    writes: Vec<Write<'a>>,
}

pub(crate) fn violations<'a>(key: &KeyHistory<'a>) -> Vec<Violation<'a>> {
    let write = |write: &register::Write| {
        let op = &key.calls.iter().find(|it| it.request == write.number)?.op;
        let confirmed = write.confirmed.map_or(Time::MAX, |(at, _)| at);
        Some(Write {
            request: write.number,
            op,
            start: write.started,
            confirmed,
            removes: match op.value() {
                Some(_) => write.expires.unwrap_or(Time::MAX),
                None => write.started,
            },
            effective: confirmed.min(first_read(key, |(_, value)| {
                op.value() == Some(value.as_str())
            })),
        })
    };
    let writes = key.register.0.values().filter_map(write).collect();
    let checker = Checker { key, writes };
    let check = |call: &&'a Call| Some((*call, checker.check(call).err()?));
    let found: Vec<_> = key.calls.iter().filter_map(check).collect();
    if found.is_empty() {
        Vec::from_iter(checker.check_order())
    } else {
        found
    }
}

/// The end of the first `confirmed` read of such a version, which is on a write quorum from then on.
fn first_read(key: &KeyHistory<'_>, matches: impl Fn(&Version) -> bool) -> Time {
    let is_confirmed = |call: &&&Call| matches!(call.op, Op::ConfirmedGet | Op::ConfirmedSiblings);
    let mut reads = key.calls.iter().filter(is_confirmed);
    let first = reads.find(|call| call.saw().iter().any(&matches));
    first.map_or(Time::MAX, |call| call.end)
}

impl<'a> Checker<'_, 'a> {
    fn put_of(&self, value: &str) -> Option<&Write<'_>> {
        self.writes
            .iter()
            .find(|write| write.op.value() == Some(value))
    }

    /// A retry can return the outcome of the first attempt.
    fn start(&self, call: &Call) -> Time {
        let calls = self.key.calls.iter();
        let attempts = calls.filter(|it| it.request == call.request);
        attempts.map(|it| it.start).min().unwrap_or(call.start)
    }

    fn check_order(&self) -> Option<Violation<'a>> {
        let writer = |version: &Version| Some(self.put_of(&version.1)?.request);
        let mut chains = Chains::default();
        for write in &self.writes {
            if let Some(parent) = write.named().and_then(writer) {
                chains.derive(write.request, parent);
            }
            if write.effective < Time::MAX {
                chains.observe(write.request, write.start, Some(write.effective));
            }
        }
        for call in &self.key.calls {
            let winner = match (&call.op, &call.outcome) {
                (Op::Event | Op::Reset, _) => None,
                (_, Outcome::Saw(versions)) => versions.first().cloned(),
                (Op::Renew(named, _), Outcome::Written(_)) => Some(named.clone()),
                (_, Outcome::Rejected(current)) => current.and_then(|it| self.version_of(it)),
                _ => None,
            };
            if let Some(write) = winner.as_ref().and_then(writer) {
                let is_linearizable = !matches!(call.op, Op::Get | Op::Siblings | Op::Listed);
                chains.observe(write, self.start(call), is_linearizable.then_some(call.end));
            }
        }
        let (chains, at) = chains.first_violation()?;
        let call = self.key.calls.iter().find(|it| self.start(it) == at)?;
        Some((call, chains.into()))
    }

    fn check(&self, call: &Call) -> Result<(), Anomaly> {
        let start = self.start(call);
        let seen = match (&call.op, &call.outcome) {
            (Op::Event | Op::Reset, _) => return Ok(()),
            (_, Outcome::Saw(versions)) => versions.clone(),
            (Op::Swap(from, _), Outcome::Written(_)) => Vec::from_iter(from.clone()),
            (Op::Unlock(named) | Op::Renew(named, _), Outcome::Written(_)) => vec![named.clone()],
            (Op::Delete | Op::Touch(_), Outcome::Written(None)) => Vec::new(),
            (op, Outcome::Rejected(current)) => {
                let expected = match op {
                    Op::Swap(Some((dot, _)), _) | Op::Unlock((dot, _)) | Op::Renew((dot, _), _) => {
                        Some(*dot)
                    }
                    _ => None,
                };
                // After a failover, a recorded refusal is repeated although the condition may hold by now.
                if expected == *current {
                    let is_repeat = start < call.start || self.key.may_have_failed_over(call);
                    return is_repeat.then_some(()).ok_or(Anomaly::WrongWinner);
                }
                // A 412 can name a dot whose value no client saw.
                match current.map(|dot| self.version_of(dot)) {
                    Some(None) => return Ok(()),
                    version => Vec::from_iter(version.flatten()),
                }
            }
            _ => return Ok(()),
        };
        for version in &seen {
            contended::put_of(self.key, &version.1)?;
            self.check_not_removed(version, start)?;
        }
        // Other calls show only the winner.
        if call.op == Op::ConfirmedSiblings || seen.is_empty() {
            let mut lost = self.unexplained(&seen, call.end).into_iter();
            if let Some(put) = lost.find(|put| put.effective < start) {
                return Err(register::Anomaly::Lost(put.request).into());
            }
        }
        if let Some(winner) = seen.first() {
            self.check_winner(winner, start, call.end)?;
        }
        self.check_exclusive(call)?;
        match self.key.check_once(call) {
            // A plain put that failed over can have two dots.
            Err(Anomaly::AppliedTwice(request)) if self.is_plain_put(request) => Ok(()),
            result => result,
        }
    }

    fn is_plain_put(&self, request: u64) -> bool {
        let mut writes = self.writes.iter();
        writes.any(|write| {
            write.request == request && matches!(write.op, Op::Put(_) | Op::ExpiringPut(..))
        })
    }

    /// Plain puts in one group share a dot, so their responses do not tell which value it has.
    fn version_of(&self, dot: Dot) -> Option<Version> {
        let version = |call: &&Call| match (&call.op, &call.outcome) {
            (Op::Swap(_, value), Outcome::Written(Some(it))) if *it == dot => {
                Some((dot, value.clone()))
            }
            _ => call.saw().iter().find(|(seen, _)| *seen == dot).cloned(),
        };
        self.key.calls.iter().find_map(version)
    }

    /// A read confirms only the copy that it saw.
    fn confirmed(&self, version: &Version) -> Time {
        let put = self.put_of(&version.1);
        first_read(self.key, |it| it == version).min(put.map_or(Time::MAX, |it| it.confirmed))
    }

    fn check_not_removed(&self, version: &Version, start: Time) -> Result<(), Anomaly> {
        let Some(put) = self.put_of(&version.1) else {
            return Ok(());
        };
        let confirmed = self.confirmed(version);
        let origin = successors(Some(version), |(_, value)| self.put_of(value)?.named()).last();
        let origin = self.confirmed(origin.unwrap_or(version)).min(confirmed);
        let removes = |write: &&Write<'_>| match (write.op, write.named()) {
            (Op::Put(_) | Op::ExpiringPut(..), _) => confirmed < write.start,
            (Op::Delete | Op::Purge, _) => origin < write.start,
            (_, Some(named)) => {
                named == version || named.1 == version.1 && put.confirmed < write.start
            }
            _ => false,
        };
        let mut earlier = self.writes.iter().filter(|it| it.effective < start);
        earlier.find(removes).map_or(Ok(()), |write| {
            Err(match write.op.value() {
                Some(_) => Anomaly::Replaced(put.request, write.request),
                None => Anomaly::Undeleted(put.request, write.request),
            })
        })
    }

    /// The puts that must be among the siblings at `end` if they have taken effect, but are not among `seen`.
    fn unexplained(&self, seen: &[Version], end: Time) -> Vec<&Write<'_>> {
        let is_seen = |value| seen.iter().any(|(_, shown)| *shown == value);
        let begun = self.writes.iter().filter(|it| it.start <= end);
        let (mut explained, mut missing): (Vec<_>, Vec<_>) =
            begun.partition(|write| write.removes <= end || write.op.value().is_some_and(is_seen));
        while let Some(write) = explained.pop() {
            explained.extend(missing.extract_if(.., |put| write.may_replace(put)));
        }
        missing
    }

    /// Stamps do not change, so a sibling that outranks `winner` before a call and still exists after it does so during the call.
    fn check_winner(&self, winner: &Version, start: Time, end: Time) -> Result<(), Anomaly> {
        let calls = || self.key.calls.iter().filter(|it| it.op != Op::Event);
        let earlier = calls().filter(|call| call.end < start && call.saw().contains(winner));
        let mut higher = earlier.flat_map(|call| call.saw().iter().take_while(|it| *it != winner));
        if higher
            .any(|sibling| calls().any(|call| end < call.start && call.saw().contains(sibling)))
        {
            return Err(Anomaly::WrongWinner);
        }
        Ok(())
    }

    fn check_exclusive(&self, call: &Call) -> Result<(), Anomaly> {
        let has_succeeded = |write: &&Write<'_>| {
            matches!(write.op, Op::Swap(..) | Op::Unlock(_)) && write.effective < Time::MAX
        };
        let succeeded = || self.writes.iter().filter(has_succeeded);
        let Some(own) = succeeded().find(|it| it.request == call.request) else {
            return Ok(());
        };
        let outlasts = |put: &Write<'_>, other: &Write<'_>| {
            let present = self.unexplained(&[], other.effective);
            other.effective < put.start || present.iter().any(|it| it.request == put.request)
        };
        let mut rivals = succeeded().filter(|it| it.request != own.request);
        let rival = rivals.find(|rival| {
            rival.named() == own.named()
                && (own.named().is_some() || outlasts(own, rival) && outlasts(rival, own))
        });
        rival.map_or(Ok(()), |rival| Err(Anomaly::BothSucceeded(rival.request)))
    }
}
