//! A new block's stamp is above those of all that it builds on, but no more than the drift ahead of its author's clock.

use crdt::limits::MAX_CLOCK_DRIFT_MS;

use super::{Check, Merging, Model, Verdict, needs};
use crate::observe::Observation;

#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// A fleet stamps a request with the time of its quorum check.
    is_fleet: bool,
}

impl Check for Stamps {
    fn name(&self) -> &'static str {
        "stamps"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        self.is_fleet |= matches!(seen, Observation::Fleet(_));
        Ok(())
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let (node, block, wall) = (merging.node, merging.block, merging.wall);
        if !merging.local {
            return Ok(());
        }
        let (stamp, dot) = (block.stamp().0, block.dot());
        let ceiling = (wall.0 + MAX_CLOCK_DRIFT_MS) << 16;
        if stamp > ceiling + 1 {
            return Err(format!(
                "{dot} of n{node} is stamped {} ms, too far ahead of its clock at {} ms",
                stamp >> 16,
                wall.0
            ));
        }
        if stamp < wall.0 << 16 && (!self.is_fleet || block.answers().is_empty()) {
            return Err(format!(
                "{dot} of n{node} is stamped {} ms, before its clock of {} ms",
                stamp >> 16,
                wall.0
            ));
        }
        for before in needs(block).filter_map(|dot| model.blocks.get(&(block.database(), dot))) {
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
