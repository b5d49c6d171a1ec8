//! A default call that starts after a write was confirmed observes that write, through any member.
//!
//! The checker uses only what clients see: requests, responses and their order. Each key is a multi-value register. Reads,
//! conditions and deletes that find nothing all observe it, and each observation must satisfy three rules:
//!
//! - **No invented value.** Some client has sent each value.
//! - **No obsolete version.** If write A was confirmed before write B started, and B before the call started, A is gone.
//!   This catches stale reads, spurious siblings and ineffective deletes.
//! - **No lost put.** A put confirmed before the call started is present, unless a delete, or a put that is present, may
//!   have followed it.
//!
//! A request that fails over can commit on two holders. The client learns one dot, and the second rule applies to that one.
//! The other copy is a concurrent write; the mark `recency_duplicates` counts its appearances after an overwrite.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Change, Condition, DatabaseId, Dot, Key, RequestId, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Model, Verdict};
use crate::fleet::listing::{self, Version};
use crate::fleet::{Asked, FleetObservation};
use crate::observe::Observation;

/// A position in the order of all requests and responses.
type Position = u64;

/// One request's write to one key, over all attempts.
#[derive(Debug)]
struct Write {
    number: u64,
    /// `None` for a delete.
    value: Option<Bytes>,
    started: Position,
    /// The first confirmation, if the request has the database's durability.
    confirmed: Option<(Position, Option<Dot>)>,
    /// The client repeated the request.
    retried: bool,
}

impl Write {
    fn confirmed_before(&self, position: Position) -> bool {
        self.confirmed.is_some_and(|(at, _)| at < position)
    }

    fn dot(&self) -> Option<Dot> {
        self.confirmed?.1
    }

    /// Whether this write cannot have replaced `other`. A delete that found nothing leaves no record of its request, so
    /// another attempt can still take effect.
    fn precedes(&self, other: &Self) -> bool {
        self.confirmed_before(other.started) && (self.dot().is_some() || !self.retried)
    }
}

/// The history of one key.
#[derive(Debug, Default)]
struct Register(BTreeMap<RequestId, Write>);

impl Register {
    /// Among the writes confirmed before `start`, one that must have replaced `write`.
    fn successor(&self, write: &Write, start: Position) -> Option<&Write> {
        self.0
            .values()
            .find(|later| later.confirmed_before(start) && write.confirmed_before(later.started))
    }

    fn check_not_obsolete(&self, dot: Dot, start: Position) -> Verdict {
        for write in self.0.values().filter(|write| write.dot() == Some(dot)) {
            if let Some(later) = self.successor(write, start) {
                return Err(format!(
                    "sees #{} ({dot}), which the confirmed write #{} replaced",
                    write.number, later.number
                ));
            }
        }
        Ok(())
    }

    /// `present` holds the writes whose values `caller` saw.
    fn check_nothing_lost(&self, present: &[&Write], caller: &Asked, start: Position) -> Verdict {
        let others = self
            .0
            .iter()
            .filter(|(request, _)| **request != caller.request)
            .map(|(_, write)| write);
        let puts = others
            .clone()
            .filter(|write| write.value.is_some() && write.confirmed_before(start));
        let Some(latest) = puts.max_by_key(|write| write.started) else {
            return Ok(());
        };
        let deletes = others.filter(|write| write.value.is_none());
        if present
            .iter()
            .copied()
            .chain(deletes)
            .all(|write| write.precedes(latest))
        {
            return Err(format!("misses the confirmed put #{}", latest.number));
        }
        Ok(())
    }

    /// Returns how many of the siblings are second copies of overwritten requests.
    fn check_siblings(
        &self,
        siblings: &[&Version],
        caller: &Asked,
        start: Position,
    ) -> Result<u64, String> {
        let mut present = Vec::new();
        for Version { dot, value, .. } in siblings {
            let write = self
                .0
                .values()
                .find(|write| write.value.as_ref() == Some(value));
            present.push(write.ok_or_else(|| format!("sees {value:?}, which no client wrote"))?);
            self.check_not_obsolete(*dot, start)?;
        }
        if !siblings.iter().any(|version| version.hides_siblings) {
            self.check_nothing_lost(&present, caller, start)?;
        }
        Ok(present
            .iter()
            .filter(|write| self.successor(write, start).is_some())
            .count() as u64)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Recency {
    position: Position,
    /// The database and start of each call, by its number.
    calls: BTreeMap<(u64, RequestId), (DatabaseId, Position)>,
    /// A retry can return its first attempt's outcome, so it keeps that attempt's start.
    starts: BTreeMap<(DatabaseId, RequestId), Position>,
    registers: BTreeMap<DatabaseId, BTreeMap<Key, Register>>,
    dropped: BTreeSet<DatabaseId>,
    marks: BTreeMap<&'static str, u64>,
}

impl Recency {
    fn request(&mut self, database: DatabaseId, asked: &Asked) {
        let started = self.position;
        let first = self
            .starts
            .entry((database, asked.request))
            .or_insert(started);
        self.calls
            .insert((asked.number, asked.request), (database, *first));
        // The last operation of a batch on a key is the one that counts.
        let changes: BTreeMap<&Key, &Change> =
            asked.ops.iter().map(|op| (&op.key, &op.change)).collect();
        for (key, change) in changes {
            let value = if let Change::Put { value, .. } = change {
                Some(value.clone())
            } else {
                None
            };
            let write = Write {
                number: asked.number,
                value,
                started,
                confirmed: None,
                retried: false,
            };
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

    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer) -> Verdict {
        let Some(&(database, start)) = self.calls.get(&(asked.number, asked.request)) else {
            return Ok(());
        };
        let promised = if asked.read.is_some() {
            !asked.stale
        } else {
            asked.durability.is_none()
        };
        if !promised || self.dropped.contains(&database) {
            return Ok(());
        }
        match (&asked.read, code) {
            (Some(path), Code::Done | Code::Absent) => {
                self.read(database, path, asked, start, &answer.payload)
            }
            (None, Code::Done) => self.confirmed(database, asked, start, answer.dot),
            (None, Code::Refused) => match Refusal::decode(answer.payload.clone()) {
                Ok(Refusal::Write(WriteRefusal::Condition { key, current })) => {
                    self.mark("recency_conditions_failed", 1);
                    self.check_winner(database, &key, current, asked, start)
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
        asked: &Asked,
        start: Position,
        payload: &[u8],
    ) -> Verdict {
        let versions = listing::decode(payload).ok_or("has a malformed response")?;
        let registers = self.registers.entry(database).or_default();
        for version in &versions {
            registers.entry(version.key.clone()).or_default();
        }
        let (mut duplicates, mut conflicts) = (0, 0);
        for (key, register) in registers
            .iter()
            .filter(|(key, _)| listing::covers(path, key))
        {
            let siblings: Vec<&Version> = versions
                .iter()
                .filter(|version| version.key == *key)
                .collect();
            duplicates += register
                .check_siblings(&siblings, asked, start)
                .map_err(|what| format!("{what} at {key}"))?;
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
        start: Position,
        dot: Option<Dot>,
    ) -> Verdict {
        for op in &asked.ops {
            let observed = match op.terms.as_ref().and_then(|terms| terms.condition) {
                Some(Condition::IfAbsent) => Some(("recency_if_absent", None)),
                Some(Condition::IfMatch(winner)) => Some(("recency_if_match", Some(winner))),
                None => dot.is_none().then_some(("recency_absent_deletes", None)),
            };
            if let Some((mark, winner)) = observed {
                self.mark(mark, 1);
                self.check_winner(database, &op.key, winner, asked, start)?;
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
        asked: &Asked,
        start: Position,
    ) -> Verdict {
        let Some(register) = self
            .registers
            .get(&database)
            .and_then(|registers| registers.get(key))
        else {
            return Ok(());
        };
        let verdict = match winner {
            Some(dot) => register.check_not_obsolete(dot, start),
            None => register.check_nothing_lost(&[], asked, start),
        };
        verdict.map_err(|what| format!("{what} at {key}"))
    }

    fn mark(&mut self, name: &'static str, times: u64) {
        *self.marks.entry(name).or_default() += times;
    }
}

impl Check for Recency {
    fn name(&self) -> &'static str {
        "confirmed writes are observed"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        let Observation::Fleet(seen) = seen else {
            return Ok(());
        };
        self.position += 1;
        match seen {
            FleetObservation::Asked {
                database, asked, ..
            } => self.request(*database, asked),
            FleetObservation::Answered {
                node,
                asked,
                code,
                answer,
                ..
            } => {
                self.response(asked, *code, answer)
                    .map_err(|what| format!("{} through n{node} {what}", asked.text()))?;
            }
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
