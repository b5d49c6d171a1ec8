//! The winners that default calls find at a key have one order.
//!
//! A *weak* write, such as one below the write quorum, is outside that order. Its value is ignored, and each of its blocks can remove
//! different values at different holders. Such a block therefore ends a period of its key's history, and the next period begins once
//! every copy has the block on disk. Each period is checked alone, with the calls that lie wholly within it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Change, Condition, DatabaseId, Dot, Key, LocalOp, RequestId, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Copy, Merging, Model, Verdict};
use super::recency::CallStart;
use super::recency::chains::Chains;
use super::recency::register::Position;
use crate::counters::is_counter_call;
use crate::fleet::upgrades::RELEASE_0_5;
use crate::fleet::{Asked, FleetObservation, listing};
use crate::ids::DatabaseKey;
use crate::observe::{End, NodeId, Observation, WorldView};

/// A confirmed write, by the number of its call.
#[derive(Debug, Clone, Copy)]
struct ConfirmedCall {
    write: u64,
    start: Position,
    end: Position,
}

/// The winner that a call has found.
#[derive(Debug, Clone, Copy)]
struct SeenWinner {
    dot: Dot,
    start: Position,
    /// `None` if a later call may miss this winner.
    end: Option<Position>,
}

/// The calls of a key between two weak writes.
#[derive(Debug, Default)]
struct Period {
    confirmed: Vec<ConfirmedCall>,
    winners: Vec<SeenWinner>,
}

/// What the clients have seen of one key. Only the disks tell which value a dot stands for.
#[derive(Debug, Default)]
struct History {
    writers: BTreeMap<Bytes, u64>,
    conditions: BTreeMap<u64, Dot>,
    /// By their starts.
    periods: BTreeMap<Position, Period>,
    /// The start of the latest period.
    resumed: Position,
}

#[derive(Debug, Default)]
pub(super) struct Linearizable {
    position: Position,
    starts: BTreeMap<RequestId, CallStart>,
    keys: BTreeMap<DatabaseKey, History>,
    weak: BTreeSet<RequestId>,
    /// The keys between two periods, each with the weak blocks that some copy lacks.
    suspended: BTreeMap<DatabaseKey, BTreeSet<Dot>>,
    /// Nodes that have started and have not left for good.
    nodes: BTreeSet<NodeId>,
    dropped: BTreeSet<DatabaseId>,
    conflicts: u64,
    resumed_calls: u64,
}

/// The copies of a database. A node without blocks catches up before it serves.
fn copies<'a>(
    nodes: &'a BTreeSet<NodeId>,
    database: DatabaseId,
    model: &'a Model,
) -> impl Iterator<Item = &'a Copy> + Clone {
    let all = nodes.iter().map(move |node| model.copy(*node, database));
    all.filter(|copy| !copy.order.is_empty())
}

/// Whether every copy has a block on disk, or faults have destroyed it everywhere.
fn has_converged<'a>(mut copies: impl Iterator<Item = &'a Copy> + Clone, dot: &Dot) -> bool {
    let is_synced = |copy: &Copy| {
        let mut unsynced = copy.order.iter().skip(copy.synced);
        copy.covers(dot) && !unsynced.any(|other| other == dot)
    };
    copies.clone().all(is_synced) || !copies.any(|copy| copy.covers(dot))
}

impl Linearizable {
    fn key(&mut self, database: DatabaseId, key: &Key) -> &mut History {
        self.keys
            .entry(DatabaseKey::new(database, key.clone()))
            .or_default()
    }

    /// The period that contains a call which ends now.
    fn period(&mut self, call: CallStart, key: &Key) -> Option<&mut Period> {
        let key = DatabaseKey::new(call.database, key.clone());
        if self.suspended.contains_key(&key) {
            return None;
        }
        let history = self.keys.entry(key).or_default();
        if call.start < history.resumed {
            return None;
        }
        self.resumed_calls += u64::from(history.resumed > 0);
        Some(history.periods.entry(history.resumed).or_default())
    }

    fn suspend(&mut self, database: DatabaseId, key: &Key, block: Dot) {
        let key = DatabaseKey::new(database, key.clone());
        self.suspended.entry(key).or_default().insert(block);
    }

    /// Begins a new period at each key whose weak blocks have converged.
    fn resume(&mut self, model: &Model) {
        self.suspended.retain(|key, blocks| {
            blocks.retain(|dot| !has_converged(copies(&self.nodes, key.database, model), dot));
            if blocks.is_empty() {
                self.keys.entry(key.clone()).or_default().resumed = self.position;
            }
            !blocks.is_empty()
        });
    }

    fn request(&mut self, database: DatabaseId, asked: &Asked, model: &Model) {
        let start = CallStart {
            database,
            start: self.position,
        };
        self.starts.entry(asked.request).or_insert(start);
        let is_weak = model.quorums.is_outdated
            || (asked.durability.is_some() && !model.names_quorum(&database, asked));
        if is_weak && asked.read.is_none() && self.weak.insert(asked.request) {
            return self.weaken(database, &asked.request, &asked.ops, model);
        }
        if self.weak.contains(&asked.request) {
            return;
        }
        for op in &asked.ops {
            let key = self.key(database, &op.key);
            if let Change::Put { value, .. } = &op.change {
                key.writers.insert(value.clone(), asked.number);
            }
            if let Some(Condition::IfMatch(dot)) = op.terms.as_ref().and_then(|it| it.condition) {
                key.conditions.insert(asked.number, dot);
            }
        }
    }

    /// Takes a request out of the order. It has blocks already if it has turned out weak after its start.
    fn weaken(
        &mut self,
        database: DatabaseId,
        request: &RequestId,
        ops: &[LocalOp],
        model: &Model,
    ) {
        let blocks: BTreeSet<Dot> = copies(&self.nodes, database, model)
            .filter_map(|copy| copy.answers.get(request).copied())
            .collect();
        for op in ops {
            if let Change::Put { value, .. } = &op.change {
                self.key(database, &op.key).writers.remove(value);
            }
            for block in &blocks {
                self.suspend(database, &op.key, *block);
            }
        }
    }

    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer, model: &Model) {
        let Some(&call) = self.starts.get(&asked.request) else {
            return;
        };
        let start = call.start;
        let end = self.position;
        // The write quorum may have risen since the call began.
        self.request(call.database, asked, model);
        if self.weak.contains(&asked.request) {
            return;
        }
        match (&asked.read, code) {
            (Some(_), Code::Done) if !asked.stale => {
                let versions = listing::decode(&answer.payload).unwrap_or_default();
                let end = asked.is_confirmed_read().then_some(end);
                for siblings in versions.chunk_by(|a, b| a.key == b.key) {
                    if let Some(winner) = siblings.first()
                        && let Some(period) = self.period(call, &winner.key)
                    {
                        let dot = winner.dot;
                        period.winners.push(SeenWinner { dot, start, end });
                        self.conflicts += u64::from(siblings.len() > 1);
                    }
                }
            }
            (None, Code::Done) => {
                for op in asked.ops.iter().filter(|op| op.touches().is_none()) {
                    if let Some(period) = self.period(call, &op.key) {
                        let write = asked.number;
                        period.confirmed.push(ConfirmedCall { write, start, end });
                    }
                }
            }
            (None, Code::Refused) => {
                if let Ok(Refusal::Write(WriteRefusal::Condition {
                    key,
                    current: Some(dot),
                })) = Refusal::decode(answer.payload.clone())
                    && let Some(period) = self.period(call, &key)
                {
                    let end = Some(end);
                    period.winners.push(SeenWinner { dot, start, end });
                }
            }
            _ => {}
        }
    }

    fn verdict(&self, model: &Model) -> Verdict {
        for (DatabaseKey { database, key }, history) in &self.keys {
            if self.dropped.contains(database) {
                continue;
            }
            let writer = |dot: Dot| {
                let ops = model.blocks.get(&(*database, dot))?.ops();
                match &ops.iter().find(|op| op.key == *key)?.change {
                    Change::Put { value, .. } => history.writers.get(value).copied(),
                    Change::Tombstone => None,
                }
            };
            for period in history.periods.values() {
                let mut chains = Chains::default();
                for (write, dot) in &history.conditions {
                    if let Some(parent) = writer(*dot) {
                        chains.derive(*write, parent);
                    }
                }
                for &ConfirmedCall { write, start, end } in &period.confirmed {
                    chains.observe(write, start, Some(end));
                }
                for &SeenWinner { dot, start, end } in &period.winners {
                    if let Some(write) = writer(dot) {
                        chains.observe(write, start, end);
                    }
                }
                if let Some((violation, _)) = chains.first_violation() {
                    return Err(format!("the history of {key} {violation}"));
                }
            }
        }
        Ok(())
    }
}

impl Check for Linearizable {
    fn name(&self) -> &'static str {
        "a key has one order"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let block = merging.block;
        let dot = block.dot();
        for answer in block.answers() {
            if self.weak.contains(&answer.request)
                && !copies(&self.nodes, merging.database, model).any(|copy| copy.covers(&dot))
            {
                let ops = answer.ops.iter();
                for op in ops.filter_map(|at| block.ops().get(*at as usize)) {
                    self.suspend(merging.database, &op.key, dot);
                }
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Booted { node } => _ = self.nodes.insert(*node),
            Observation::Ended {
                node,
                how: End::Gone,
                ..
            } => _ = self.nodes.remove(node),
            // A holder of 0.5.0 does not mark its plain puts, so no holder can order them against agreed writes.
            Observation::Asked {
                node,
                database,
                request,
                ops,
                ..
            } if model.old_levels.get(node) == Some(&RELEASE_0_5)
                && self.starts.contains_key(request) =>
            {
                self.weak.insert(*request);
                self.weaken(*database, request, ops, model);
            }
            _ => {}
        }
        let Observation::Fleet(seen) = seen else {
            return Ok(());
        };
        self.position += 1;
        match seen {
            // The attempts of an add write different keys and values. The counter has its own check of what its reads see.
            FleetObservation::Asked { asked, .. } if is_counter_call(asked) => {}
            FleetObservation::Asked {
                database, asked, ..
            } => {
                self.resume(model);
                self.request(*database, asked, model);
            }
            FleetObservation::Answered {
                asked,
                code,
                answer,
                ..
            } => self.response(asked, *code, answer, model),
            FleetObservation::Drops { database } => drop(self.dropped.insert(*database)),
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, _: &WorldView<'_>, model: &Model) -> Verdict {
        self.verdict(model)
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("ordered_conflicts", self.conflicts),
            ("ordered_after_weak_writes", self.resumed_calls),
        ]
    }
}

#[cfg(test)]
mod tests;
