//! A new block's stamp is above those of all that it builds on, but no more than the drift ahead of its author's clock.

use std::collections::BTreeMap;

use crdt::limits::MAX_CLOCK_DRIFT_MS;
use crdt::{Change, Key, Op, WallTime};

use super::{Check, Merging, Model, Verdict, needs};
use crate::fleet::FleetObservation;
use crate::ids::CopyId;
use crate::observe::Observation;

#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// When each holder's latest group commit began its quorum check. Its requests may be stamped with that time.
    attempts: BTreeMap<CopyId, WallTime>,
}

impl Check for Stamps {
    fn name(&self) -> &'static str {
        "stamps"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        if let Observation::Fleet(FleetObservation::Attempts {
            node,
            database,
            began,
        }) = seen
        {
            self.attempts.insert(CopyId::new(*node, *database), *began);
        }
        Ok(())
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let node = merging.node;
        let block = merging.block;
        let wall = merging.wall;
        if !merging.local {
            return Ok(());
        }
        let stamp = block.stamp().0;
        let dot = block.dot();
        let ceiling = (wall.0 + MAX_CLOCK_DRIFT_MS) << 16;
        if stamp > ceiling + 1 {
            return Err(format!(
                "{dot} of n{node} is stamped {} ms, too far ahead of its clock at {} ms",
                stamp >> 16,
                wall.0
            ));
        }
        let began = self
            .attempts
            .get(&CopyId::new(node, block.database()))
            .filter(|_| !block.answers().is_empty());
        // Ballots and a holder's own deletes take no time from its clock.
        let is_value = |op: &Op| op.change != Change::Tombstone && op.key != Key::ballots();
        let is_timed = !block.answers().is_empty() || block.ops().iter().any(is_value);
        if is_timed && stamp < began.map_or(wall, |it| wall.min(*it)).0 << 16 {
            return Err(format!(
                "{dot} of n{node} is stamped {} ms, before its clock of {} ms",
                stamp >> 16,
                wall.0
            ));
        }
        for before in needs(block).filter_map(|dot| model.blocks.get(&(block.database(), dot))) {
            // An attempt need not exceed a block that is stamped after its quorum check began, unless that has a value at its keys.
            let is_sibling = |op: &Op| merging.before.row(&op.key).contains(&before.dot());
            if began.is_some_and(|&WallTime(began_ms)| before.stamp().unix_ms() > began_ms)
                && !block.ops().iter().any(is_sibling)
            {
                continue;
            }
            // A stamp beyond the drift limit cannot be overtaken.
            if before.stamp().0 >= stamp && before.stamp().0 < ceiling {
                return Err(format!(
                    "{dot} of n{node} is stamped no later than {}, on which it builds",
                    before.dot()
                ));
            }
        }
        Ok(())
    }
}
