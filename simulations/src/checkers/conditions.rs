//! A conditional write is applied only if its condition holds, and refused only if it does not. A refused write leaves no trace.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Condition, DatabaseId, Dot, Key, OpOutcome, RequestId, WallTime, WriteRefusal};
use kvdb_proto::engine::types::WriteError;

use super::{Check, Merging, Model, Verdict};
use crate::ids::{BlockId, ClientRequest, NodeKey};
use crate::observe::{NodeId, Observation};

/// A condition's key, with its write count and its winner when the request arrived.
#[derive(Debug)]
struct KeyAtArrival {
    key: Key,
    touched: u64,
    winner: Option<Dot>,
}

/// A request at one node.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NodeRequest {
    node: NodeId,
    request: RequestId,
}

#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// Whether any write had a condition.
    any: bool,
    /// The winners that each block found at its keys when it was created.
    found: BTreeMap<BlockId, BTreeMap<Key, Option<Dot>>>,
    /// How often each key was touched on each node.
    touched: BTreeMap<NodeKey, u64>,
    asked: BTreeMap<ClientRequest, KeyAtArrival>,
    /// Refused requests that were not retried.
    refused: BTreeSet<NodeRequest>,
    /// The request records without ops, which include those of refusals.
    records: BTreeSet<RequestId>,
    /// Attempts whose request already had a recorded refusal. They are refused again, also if the condition holds by now.
    repeated: BTreeSet<ClientRequest>,
    judged: u64,
}

impl Check for Conditions {
    fn name(&self) -> &'static str {
        "conditions hold"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let empty = merging
            .block
            .answers()
            .iter()
            .filter(|it| it.ops.is_empty());
        self.records.extend(empty.map(|it| it.request));
        if !self.any {
            return Ok(());
        }
        let node = merging.node;
        let block = merging.block;
        let before = merging.before;
        for op in block.ops() {
            *self
                .touched
                .entry(NodeKey::new(node, op.key.clone()))
                .or_default() += 1;
        }
        if merging.local {
            let found = block
                .ops()
                .iter()
                .map(|op| (op.key.clone(), before.winner(&op.key, merging.wall)))
                .collect();
            self.found
                .insert(BlockId::new(merging.database, block.dot()), found);
            if let Some(answer) = block.answers().iter().find(|answer| {
                self.refused.contains(&NodeRequest {
                    node,
                    request: answer.request,
                })
            }) {
                return Err(format!(
                    "{} of n{node} contains the refused write {:?}",
                    block.dot(),
                    answer.request
                ));
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Asked {
                client,
                node,
                database,
                request,
                ops,
                ..
            } => {
                self.refused.remove(&NodeRequest {
                    node: *node,
                    request: *request,
                });
                let Some(op) = ops.iter().find(|op| {
                    op.terms
                        .as_ref()
                        .is_some_and(|terms| terms.condition.is_some())
                }) else {
                    return Ok(());
                };
                self.any = true;
                let refusal = model.refusal_id(*request, ops);
                if refusal.is_some_and(|it| self.records.contains(&it)) {
                    self.repeated.insert(ClientRequest::new(*client, *request));
                }
                let touched = self
                    .touched
                    .get(&NodeKey::new(*node, op.key.clone()))
                    .copied()
                    .unwrap_or(0);
                // A value with an expiry can stop being the winner without a write.
                let copy = model.copy(*node, *database);
                let plain = copy
                    .alive
                    .get(&op.key)
                    .is_none_or(|puts| puts.values().all(|put| put.expiry.is_none()));
                // An earlier attempt may have gone to another node.
                self.asked.remove(&ClientRequest::new(*client, *request));
                if plain {
                    self.asked.insert(
                        ClientRequest::new(*client, *request),
                        KeyAtArrival {
                            key: op.key.clone(),
                            touched,
                            winner: copy.winner(&op.key, WallTime(0)),
                        },
                    );
                }
                Ok(())
            }
            Observation::Answered {
                client,
                node,
                database,
                request,
                ops,
                answer,
                ..
            } => {
                let asked = self.asked.remove(&ClientRequest::new(*client, *request));
                let is_repeated = self.repeated.remove(&ClientRequest::new(*client, *request));
                for (at, op) in ops.iter().enumerate() {
                    let Some(condition) = op.terms.as_ref().and_then(|terms| terms.condition)
                    else {
                        continue;
                    };
                    match answer {
                        Ok(written) if written.ops.get(at) != Some(&OpOutcome::Repeated) => {
                            self.judged += 1;
                            self.held(*node, *database, &op.key, condition, written.dot)?;
                        }
                        Err(WriteError::Refused(WriteRefusal::Condition { key, current }))
                            if *key == op.key =>
                        {
                            self.judged += 1;
                            self.refused.insert(NodeRequest {
                                node: *node,
                                request: *request,
                            });
                            // The op's condition on the expiry may be the one that has failed.
                            let exact = model.exact_ops(request).get(at);
                            let is_alone = exact.is_none_or(|it| it.if_expiry.is_none());
                            let condition = (is_alone && !is_repeated).then_some(condition);
                            self.failed(*node, condition, *current, asked.as_ref())?;
                        }
                        _ => {}
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("conditions_judged", self.judged)]
    }
}

fn holds(condition: Condition, winner: Option<Dot>) -> bool {
    match condition {
        Condition::IfAbsent => winner.is_none(),
        Condition::IfMatch(dot) => winner == Some(dot),
    }
}

impl Conditions {
    fn held(
        &self,
        node: NodeId,
        database: DatabaseId,
        key: &Key,
        condition: Condition,
        dot: Option<Dot>,
    ) -> Verdict {
        let Some(found) = dot.and_then(|dot| self.found.get(&BlockId { database, dot })?.get(key))
        else {
            return Ok(());
        };
        if holds(condition, *found) {
            Ok(())
        } else {
            Err(format!(
                "n{node} applied a write at {key} under {condition:?}, but the winner was {found:?}"
            ))
        }
    }

    fn failed(
        &self,
        node: NodeId,
        condition: Option<Condition>,
        current: Option<Dot>,
        asked: Option<&KeyAtArrival>,
    ) -> Verdict {
        if let Some(condition) = condition.filter(|it| holds(*it, current)) {
            return Err(format!(
                "n{node} refuses a write under {condition:?}, but reports the winner {current:?}"
            ));
        }
        let untouched = |arrival: &&KeyAtArrival| {
            let touched = self.touched.get(&NodeKey::new(node, arrival.key.clone()));
            touched.copied().unwrap_or(0) == arrival.touched
        };
        match asked.filter(untouched) {
            Some(KeyAtArrival { key, winner, .. }) if *winner != current => Err(format!(
                "n{node} refuses a write at {key} because of {current:?}, but the winner was {winner:?} throughout"
            )),
            _ => Ok(()),
        }
    }
}
