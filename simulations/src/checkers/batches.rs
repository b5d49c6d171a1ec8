//! Each batch is in one block, and a block contains only requested operations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Change, Key, OpOutcome};

use super::{Check, Model, Verdict};
use crate::observe::Observation;

#[derive(Debug, Default)]
pub(super) struct Batches {
    /// Every value that a client submitted for each key.
    values: BTreeMap<Key, BTreeSet<Bytes>>,
}

impl Check for Batches {
    fn name(&self) -> &'static str {
        "whole batches"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        let asked: &[_] = match seen {
            Observation::Asked { ops, .. } => ops,
            // A proposal can be finished by another member than the one that judged its writes.
            Observation::Fleet(crate::fleet::FleetObservation::Asked { asked, .. }) => &asked.ops,
            _ => &[],
        };
        for op in asked {
            if let Change::Put { value, .. } = &op.change {
                self.values
                    .entry(op.key.clone())
                    .or_default()
                    .insert(value.clone());
            }
        }
        if let Observation::Answered {
            database,
            ops,
            answer: Ok(written),
            ..
        } = seen
        {
            let Some(dot) = written.dot else {
                return Ok(());
            };
            let Some(block) = model.blocks.get(&(*database, dot)) else {
                return Ok(());
            };
            for (asked, outcome) in ops.iter().zip(&written.ops) {
                if matches!(outcome, OpOutcome::Put | OpOutcome::Deleted)
                    && !block.ops().iter().any(|op| op.key == asked.key)
                {
                    return Err(format!(
                        "a batch was committed as {dot}, which has no op for {}",
                        asked.key
                    ));
                }
            }
            for op in block.ops().iter().filter(|op| !op.key.is_reserved()) {
                let Change::Put { value, .. } = &op.change else {
                    continue;
                };
                if !self
                    .values
                    .get(&op.key)
                    .is_some_and(|values| values.contains(value))
                {
                    return Err(format!(
                        "{dot} puts a value at {} that no client wrote",
                        op.key
                    ));
                }
            }
        }
        Ok(())
    }
}
