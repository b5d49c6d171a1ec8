//! A conditional write is applied only if its condition holds, and refused only if it does not. A refused write leaves no trace.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Condition, DatabaseId, Dot, Key, OpOutcome, RequestId, WallTime, WriteRefusal};
use kvdb_proto::engine::types::WriteError;

use super::{Check, Merging, Model, Verdict};
use crate::observe::{ClientId, NodeId, Observation};

#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// Whether any write had a condition.
    any: bool,
    /// The winners that each block found at its keys when it was created.
    found: BTreeMap<(DatabaseId, Dot), BTreeMap<Key, Option<Dot>>>,
    /// How often each key was touched on each node.
    touched: BTreeMap<(NodeId, Key), u64>,
    /// The key, its write count and its winner when each request arrived.
    asked: BTreeMap<(ClientId, RequestId), (Key, u64, Option<Dot>)>,
    /// Refused requests that were not retried.
    refused: BTreeSet<(NodeId, RequestId)>,
    /// The request records without ops, which include those of refusals.
    records: BTreeSet<RequestId>,
    /// Attempts whose request already had a recorded refusal. They are refused again, also if the condition holds by now.
    repeated: BTreeSet<(ClientId, RequestId)>,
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
        let (node, block, before) = (merging.node, merging.block, merging.before);
        for op in block.ops() {
            *self.touched.entry((node, op.key.clone())).or_default() += 1;
        }
        if merging.local {
            let found = block
                .ops()
                .iter()
                .map(|op| (op.key.clone(), before.winner(&op.key, merging.wall)))
                .collect();
            self.found.insert((merging.database, block.dot()), found);
            if let Some(answer) = block
                .answers()
                .iter()
                .find(|answer| self.refused.contains(&(node, answer.request)))
            {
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
                self.refused.remove(&(*node, *request));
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
                    self.repeated.insert((*client, *request));
                }
                let touched = self
                    .touched
                    .get(&(*node, op.key.clone()))
                    .copied()
                    .unwrap_or(0);
                // A value with an expiry can stop being the winner without a write.
                let copy = model.copy(*node, *database);
                let plain = copy
                    .alive
                    .get(&op.key)
                    .is_none_or(|puts| puts.values().all(|put| put.expiry.is_none()));
                // An earlier attempt may have gone to another node.
                self.asked.remove(&(*client, *request));
                if plain {
                    self.asked.insert(
                        (*client, *request),
                        (op.key.clone(), touched, copy.winner(&op.key, WallTime(0))),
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
                let asked = self.asked.remove(&(*client, *request));
                let is_repeated = self.repeated.remove(&(*client, *request));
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
                            self.refused.insert((*node, *request));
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
        let Some(found) = dot.and_then(|dot| self.found.get(&(database, dot))?.get(key)) else {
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
        asked: Option<&(Key, u64, Option<Dot>)>,
    ) -> Verdict {
        if let Some(condition) = condition.filter(|it| holds(*it, current)) {
            return Err(format!(
                "n{node} refuses a write under {condition:?}, but reports the winner {current:?}"
            ));
        }
        let untouched = |(key, touched, _): &&(Key, u64, Option<Dot>)| {
            self.touched.get(&(node, key.clone())).copied().unwrap_or(0) == *touched
        };
        match asked.filter(untouched) {
            Some((key, _, winner)) if *winner != current => Err(format!(
                "n{node} refuses a write at {key} because of {current:?}, but the winner was {winner:?} throughout"
            )),
            _ => Ok(()),
        }
    }
}
