//! Conditional writes and confirmed reads are linearizable.
//!
//! Keys below `/chain` are written only under conditions and never deleted, so their values must form one chain: each replaces its
//! predecessor, and no attempt that lost is merged anywhere. A call sees a link no earlier than any that a finished call has seen.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, Dot, Key, RequestId, WriteRefusal};
use hoarder_proto::wire::{Answer, Code, Refusal};

use super::super::{Check, Merging, Model, Verdict};
use crate::fleet::{Asked, FleetObservation, listing};
use crate::ids::DatabaseKey;
use crate::observe::Observation;

#[derive(Debug, Default)]
struct Links {
    /// The values in order.
    dots: Vec<Dot>,
    /// How many of them finished calls have seen.
    observed: usize,
}

/// A call's database, and the links observed before its first attempt.
#[derive(Debug, Clone, Copy)]
struct ChainStart {
    database: DatabaseId,
    observed: usize,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    chains: BTreeMap<DatabaseKey, Links>,
    /// By the call's number.
    starts: BTreeMap<u64, ChainStart>,
    applied: BTreeSet<RequestId>,
    refused: BTreeSet<RequestId>,
    checked: u64,
}

fn is_chain(key: &Key) -> bool {
    key.as_str().starts_with("/chain/")
}

fn key_of(asked: &Asked) -> Option<&Key> {
    let key = asked.read.as_ref().or(asked.ops.first().map(|op| &op.key));
    key.filter(|key| is_chain(key))
}

impl Chain {
    fn response(&mut self, asked: &Asked, code: Code, answer: &Answer) -> Option<Verdict> {
        let key = key_of(asked)?;
        let ChainStart {
            database,
            observed: start,
        } = *self.starts.get(&asked.number)?;
        let seen = match (code, &asked.read) {
            (Code::Done | Code::Absent, Some(_)) if asked.is_confirmed_read() => {
                listing::decode(&answer.payload)?.first().map(|it| it.dot)
            }
            (Code::Done, None) => answer.dot,
            (Code::Refused, None) => {
                let Ok(Refusal::Write(WriteRefusal::Condition { current, .. })) =
                    Refusal::decode(answer.payload.clone())
                else {
                    return None;
                };
                if self.applied.contains(&asked.request) {
                    return Some(Err("is refused, but has taken effect".to_owned()));
                }
                self.refused.insert(asked.request);
                current
            }
            _ => return None,
        };
        let links = self
            .chains
            .entry(DatabaseKey::new(database, key.clone()))
            .or_default();
        let position = links
            .dots
            .iter()
            .position(|dot| Some(*dot) == seen)
            .map_or(0, |at| at + 1);
        links.observed = links.observed.max(position);
        self.checked += 1;
        (position < start).then(|| {
            Err(format!(
                "sees value {position} of {key}, after an earlier call saw value {start}"
            ))
        })
    }
}

impl Check for Chain {
    fn name(&self) -> &'static str {
        "conditional writes are linearizable"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let node = merging.node;
        let block = merging.block;
        for op in block.ops().iter().filter(|op| is_chain(&op.key)) {
            let dots = &mut self
                .chains
                .entry(DatabaseKey::new(merging.database, op.key.clone()))
                .or_default()
                .dots;
            if dots.contains(&block.dot()) {
                continue;
            }
            if op.superseded.as_slice() != dots.last().copied().as_slice() {
                return Err(format!(
                    "n{node} merges {} at {}, which does not replace the latest value {:?}",
                    block.dot(),
                    op.key,
                    dots.last()
                ));
            }
            dots.push(block.dot());
            self.applied
                .extend(block.answers().iter().map(|it| it.request));
        }
        match block
            .answers()
            .iter()
            .find(|it| self.refused.contains(&it.request))
        {
            Some(answer) => Err(format!(
                "n{node} merges the refused write {:?}",
                answer.request
            )),
            None => Ok(()),
        }
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Fleet(FleetObservation::Asked {
                database, asked, ..
            }) => {
                if let Some(key) = key_of(asked) {
                    let observed = self
                        .chains
                        .get(&DatabaseKey::new(*database, key.clone()))
                        .map_or(0, |it| it.observed);
                    self.starts.entry(asked.number).or_insert(ChainStart {
                        database: *database,
                        observed,
                    });
                }
                Ok(())
            }
            Observation::Fleet(FleetObservation::Answered {
                node,
                asked,
                code,
                answer,
                ..
            }) => {
                let verdict = self.response(asked, *code, answer).unwrap_or(Ok(()));
                verdict.map_err(|what| format!("{} through n{node} {what}", asked.text()))
            }
            _ => Ok(()),
        }
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        let links = self.chains.values().map(|it| it.dots.len() as u64).sum();
        vec![("chain_calls", self.checked), ("chain_links", links)]
    }
}
