//! The winners that default calls find at a key have one order. A key's history ends at its first write below the write quorum.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Change, Condition, DatabaseId, Dot, Key, RequestId, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Model, Verdict};
use super::recency::CallStart;
use super::recency::chains::Chains;
use super::recency::register::Position;
use crate::counters::is_counter_call;
use crate::fleet::{Asked, FleetObservation, listing};
use crate::ids::DatabaseKey;
use crate::observe::{Observation, WorldView};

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

/// What the clients have seen of one key. Only the disks tell which value a dot stands for.
#[derive(Debug, Default)]
struct History {
    /// A write outside the guarantee has begun, so later responses prove nothing.
    has_ended: bool,
    writers: BTreeMap<Bytes, u64>,
    conditions: BTreeMap<u64, Dot>,
    confirmed: Vec<ConfirmedCall>,
    winners: Vec<SeenWinner>,
}

#[derive(Debug, Default)]
pub(super) struct Linearizable {
    position: Position,
    starts: BTreeMap<RequestId, CallStart>,
    keys: BTreeMap<DatabaseKey, History>,
    dropped: BTreeSet<DatabaseId>,
    conflicts: u64,
}

impl Linearizable {
    fn key(&mut self, database: DatabaseId, key: &Key) -> &mut History {
        self.keys
            .entry(DatabaseKey::new(database, key.clone()))
            .or_default()
    }

    fn request(&mut self, database: DatabaseId, asked: &Asked, model: &Model) {
        let start = CallStart {
            database,
            start: self.position,
        };
        self.starts.entry(asked.request).or_insert(start);
        for op in &asked.ops {
            let key = self.key(database, &op.key);
            key.has_ended |= model.quorums.is_outdated
                || (asked.durability.is_some() && !model.names_quorum(&database, asked));
            if let Change::Put { value, .. } = &op.change {
                key.writers.insert(value.clone(), asked.number);
            }
            if let Some(Condition::IfMatch(dot)) = op.terms.as_ref().and_then(|it| it.condition) {
                key.conditions.insert(asked.number, dot);
            }
        }
    }

    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer, model: &Model) {
        let Some(&CallStart { database, start }) = self.starts.get(&asked.request) else {
            return;
        };
        let end = self.position;
        // The write quorum may have risen since the call began.
        self.request(database, asked, model);
        match (&asked.read, code) {
            (Some(_), Code::Done) if !asked.stale => {
                let versions = listing::decode(&answer.payload).unwrap_or_default();
                let end = asked.is_confirmed_read().then_some(end);
                for siblings in versions.chunk_by(|a, b| a.key == b.key) {
                    let Some(winner) = siblings.first() else {
                        continue;
                    };
                    let key = self.key(database, &winner.key);
                    if !key.has_ended {
                        key.winners.push(SeenWinner {
                            dot: winner.dot,
                            start,
                            end,
                        });
                        self.conflicts += u64::from(siblings.len() > 1);
                    }
                }
            }
            (None, Code::Done) => {
                for op in asked.ops.iter().filter(|op| op.touches().is_none()) {
                    let key = self.key(database, &op.key);
                    let confirmed = (!key.has_ended).then_some(ConfirmedCall {
                        write: asked.number,
                        start,
                        end,
                    });
                    key.confirmed.extend(confirmed);
                }
            }
            (None, Code::Refused) => {
                if let Ok(Refusal::Write(WriteRefusal::Condition {
                    key,
                    current: Some(dot),
                })) = Refusal::decode(answer.payload.clone())
                {
                    let key = self.key(database, &key);
                    let winner = (!key.has_ended).then_some(SeenWinner {
                        dot,
                        start,
                        end: Some(end),
                    });
                    key.winners.extend(winner);
                }
            }
            _ => {}
        }
    }
}

impl Check for Linearizable {
    fn name(&self) -> &'static str {
        "a key has one order"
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
            let mut chains = Chains::default();
            for (write, dot) in &history.conditions {
                if let Some(parent) = writer(*dot) {
                    chains.derive(*write, parent);
                }
            }
            for &ConfirmedCall { write, start, end } in &history.confirmed {
                chains.observe(write, start, Some(end));
            }
            for &SeenWinner { dot, start, end } in &history.winners {
                if let Some(write) = writer(dot) {
                    chains.observe(write, start, end);
                }
            }
            if let Some((violation, _)) = chains.first_violation() {
                return Err(format!("the history of {key} {violation}"));
            }
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("ordered_conflicts", self.conflicts)]
    }
}
