//! A default call that starts after a write was confirmed observes that write, through any member.
//!
//! Feeds what simulated clients see to one [`Register`] per key. Late copies of a request must stay hidden, unless it began
//! while a member was outdated; the mark `recency_duplicates` counts those that show.

pub(crate) mod chains;
pub mod register;

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Action;
use crdt::{Change, Condition, DatabaseId, Dot, Key, RequestId, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Model, Verdict};
use crate::counters::is_counter_call;
use crate::fleet::listing::{self, Version};
use crate::fleet::{Asked, FleetObservation};
use crate::ids::DatabaseRequest;
use crate::observe::Observation;
use register::{Anomaly, Observer, Position, Register, Write};

/// Returns how many of the siblings are second copies of overwritten requests.
fn check_siblings(
    register: &Register,
    siblings: &[&Version],
    observer: Observer,
) -> Result<u64, Anomaly> {
    let mut present = Vec::new();
    for Version { dot, value, .. } in siblings {
        register.check_winner(Some(*dot), observer)?;
        present.push(register.put_of(value)?);
    }
    if !siblings.iter().any(|version| version.hides_siblings) {
        register.check_nothing_lost(&present, observer)?;
    }
    present.retain(|write| register.successor(write, observer.start).is_some());
    Ok(present.len() as u64)
}

/// A call's number and its request.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NumberedCall {
    number: u64,
    request: RequestId,
}

impl NumberedCall {
    fn of(asked: &Asked) -> Self {
        Self {
            number: asked.number,
            request: asked.request,
        }
    }
}

/// A call's database, and the start of its request's first attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallStart {
    pub(super) database: DatabaseId,
    pub(super) start: Position,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Recency {
    /// Since when no member is outdated.
    upgraded: Option<Position>,
    position: Position,
    calls: BTreeMap<NumberedCall, CallStart>,
    /// A retry can return its first attempt's outcome, so it keeps that attempt's start.
    starts: BTreeMap<DatabaseRequest, Position>,
    registers: BTreeMap<DatabaseId, BTreeMap<Key, Register>>,
    dropped: BTreeSet<DatabaseId>,
    marks: BTreeMap<&'static str, u64>,
}

impl Recency {
    pub(super) fn new(is_upgraded: bool) -> Self {
        Self {
            upgraded: is_upgraded.then_some(0),
            ..Self::default()
        }
    }

    fn request(&mut self, database: DatabaseId, asked: &Asked, model: &Model) {
        let started = self.position;
        let first = self
            .starts
            .entry(DatabaseRequest::new(database, asked.request))
            .or_insert(started);
        self.calls.insert(
            NumberedCall::of(asked),
            CallStart {
                database,
                start: *first,
            },
        );
        // The last operation of a batch on a key is the one that counts.
        let (touches, others): (Vec<_>, Vec<_>) =
            asked.ops.iter().partition(|op| op.touches().is_some());
        let changes: BTreeMap<&Key, &Change> = touches
            .iter()
            .chain(&others)
            .map(|op| (&op.key, &op.change))
            .collect();
        // A touch counts as a delete that is never confirmed, since it may end the value at any time.
        for (key, change) in changes {
            let mut write = Write {
                number: asked.number,
                started,
                ..Write::default()
            };
            if let Change::Put { value, expiry } = change {
                write.value = Some(value.clone());
                // Positions are not times, so this checker cannot tell an early expiry from a timely one.
                let is_touched = touches.iter().any(|op| op.key == *key);
                let mut exact = model.exact_ops(&asked.request).iter();
                let is_kept =
                    exact.any(|op| op.key == *key && matches!(op.action, Action::Update(_)));
                write.expires = (expiry.is_some() || is_touched || is_kept).then_some(started);
            }
            let register = self
                .registers
                .entry(database)
                .or_default()
                .entry(key.clone())
                .or_default();
            register
                .0
                .entry(asked.request)
                .and_modify(|write| write.retried = true)
                .or_insert(write);
        }
    }

    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer, model: &Model) -> Verdict {
        let Some(&CallStart { database, start }) = self.calls.get(&NumberedCall::of(asked)) else {
            return Ok(());
        };
        let promised = if asked.read.is_some() {
            !asked.stale
        } else {
            asked.durability.is_none() || model.names_quorum(&database, asked)
        };
        if !promised || self.dropped.contains(&database) {
            return Ok(());
        }
        let observer = Observer {
            request: asked.request,
            start,
            end: self.position,
        };
        match (&asked.read, code) {
            (Some(path), Code::Done | Code::Absent) => {
                self.read(database, path, observer, &answer.payload)
            }
            (None, Code::Done) => self.confirmed(database, asked, observer, answer.dot),
            (None, Code::Refused) => match Refusal::decode(answer.payload.clone()) {
                Ok(Refusal::Write(WriteRefusal::Condition { key, current })) => {
                    self.mark("recency_conditions_failed", 1);
                    self.check_winner(database, &key, current, observer)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn read(
        &mut self,
        database: DatabaseId,
        path: &Key,
        observer: Observer,
        payload: &[u8],
    ) -> Verdict {
        let versions = listing::decode(payload).ok_or("has a malformed response")?;
        let registers = self.registers.entry(database).or_default();
        for version in &versions {
            registers.entry(version.key.clone()).or_default();
        }
        let mut duplicates = 0;
        let mut conflicts = 0;
        for (key, register) in registers
            .iter()
            .filter(|(key, _)| listing::covers(path, key))
        {
            let siblings: Vec<&Version> = versions
                .iter()
                .filter(|version| version.key == *key)
                .collect();
            duplicates += check_siblings(register, &siblings, observer)
                .map_err(|what| format!("{what} at {key}"))?;
            for Version { dot, value, .. } in &siblings {
                let started = register.put_of(value).ok().map(|it| it.started);
                if self.upgraded.is_some() && started >= self.upgraded {
                    register
                        .check_not_late(*dot, value, observer)
                        .map_err(|what| format!("{what} at {key}"))?;
                }
            }
            conflicts += u64::from(siblings.len() > 1);
        }
        self.mark(
            if versions.iter().all(|version| version.key == *path) {
                "recency_gets"
            } else {
                "recency_lists"
            },
            1,
        );
        self.mark("recency_siblings", conflicts);
        self.mark("recency_duplicates", duplicates);
        Ok(())
    }

    fn confirmed(
        &mut self,
        database: DatabaseId,
        asked: &Asked,
        observer: Observer,
        dot: Option<Dot>,
    ) -> Verdict {
        for op in asked.ops.iter().filter(|op| op.touches().is_none()) {
            let evidence = match op.terms.as_ref().and_then(|terms| terms.condition) {
                Some(Condition::IfAbsent) => Some(("recency_if_absent", None)),
                Some(Condition::IfMatch(winner)) => Some(("recency_if_match", Some(winner))),
                None => dot.is_none().then_some(("recency_absent_deletes", None)),
            };
            if let Some((mark, winner)) = evidence {
                self.mark(mark, 1);
                self.check_winner(database, &op.key, winner, observer)?;
            }
            let register = self
                .registers
                .get_mut(&database)
                .and_then(|registers| registers.get_mut(&op.key));
            if let Some(write) = register.and_then(|register| register.0.get_mut(&asked.request)) {
                write.confirmed.get_or_insert((self.position, dot));
            }
        }
        Ok(())
    }

    /// Checks an observation that reveals only the winning version of a key.
    fn check_winner(
        &self,
        database: DatabaseId,
        key: &Key,
        winner: Option<Dot>,
        observer: Observer,
    ) -> Verdict {
        let Some(register) = self
            .registers
            .get(&database)
            .and_then(|registers| registers.get(key))
        else {
            return Ok(());
        };
        register
            .check_winner(winner, observer)
            .map_err(|what| format!("{what} at {key}"))
    }

    fn mark(&mut self, name: &'static str, times: u64) {
        *self.marks.entry(name).or_default() += times;
    }
}

impl Check for Recency {
    fn name(&self) -> &'static str {
        "confirmed writes are observed"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        let Observation::Fleet(seen) = seen else {
            return Ok(());
        };
        self.position += 1;
        match seen {
            // The attempts of an add write different keys and values. The counter has its own check of what its reads see.
            FleetObservation::Asked { asked, .. } if is_counter_call(asked) => {}
            FleetObservation::Asked {
                database, asked, ..
            } => self.request(*database, asked, model),
            FleetObservation::Answered {
                node,
                asked,
                code,
                answer,
                ..
            } => {
                self.response(asked, *code, answer, model)
                    .map_err(|what| format!("{} through n{node} {what}", asked.text()))?;
            }
            // Holders mark attempts only once every member is upgraded.
            FleetObservation::Attempts { .. } => _ = self.upgraded.get_or_insert(self.position),
            FleetObservation::Drops { database } => drop(self.dropped.insert(*database)),
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        self.marks.clone().into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
