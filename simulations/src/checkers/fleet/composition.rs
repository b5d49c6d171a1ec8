//! Deletes and conditional writes with the database's durability have one order.
//!
//! If two of them replaced the same value, neither followed the other, and a put would survive a delete that no order allows it to.

use std::collections::BTreeMap;

use crdt::{Block, Change, DatabaseId, Dot, Key, LocalOp, Op, RequestId};

use super::super::{Check, Merging, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::observe::Observation;

/// A value that an ordered block has replaced.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReplacedValue {
    database: DatabaseId,
    key: Key,
    dot: Dot,
}

#[derive(Debug, Default)]
pub(super) struct Composition {
    /// The ops of the requests that agreement must order.
    ordered: BTreeMap<RequestId, Vec<LocalOp>>,
    /// The ordered block that has replaced each value.
    successors: BTreeMap<ReplacedValue, Dot>,
}

impl Composition {
    fn check(&mut self, block: &Block, op: &Op, merging: &Merging<'_>) -> Verdict {
        let dot = block.dot();
        let key = &op.key;
        for replaced in &op.superseded {
            let value = ReplacedValue {
                database: merging.database,
                key: key.clone(),
                dot: *replaced,
            };
            let first = *self.successors.entry(value).or_insert(dot);
            if first != dot {
                return Err(format!(
                    "{first} and {dot} both replace {replaced} at {key}"
                ));
            }
        }
        Ok(())
    }
}

impl Check for Composition {
    fn name(&self) -> &'static str {
        "plain and conditional writes compose"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let block = merging.block;
        for answer in block.answers() {
            let ops = answer
                .ops
                .iter()
                .filter_map(|at| block.ops().get(*at as usize));
            for op in ops.filter(|op| op.touch().is_none()) {
                let mut asked = self.ordered.get(&answer.request).into_iter().flatten();
                let is_it = |ordered: &LocalOp| {
                    ordered.key == op.key
                        && (ordered.change == Change::Tombstone) == (op.change == Change::Tombstone)
                };
                if asked.any(is_it) {
                    self.check(block, op, merging)?;
                }
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        if let Observation::Fleet(FleetObservation::Asked {
            database, asked, ..
        }) = seen
            && (asked.conditional || asked.deletes())
            && model.quorums.needs_agreement(database, asked)
        {
            self.ordered.insert(asked.request, asked.ops.clone());
        }
        Ok(())
    }
}
