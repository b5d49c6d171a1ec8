//! Without faults, a block reaches every node within the scenario's time limit.

use std::collections::BTreeMap;

use super::{Check, Merging, Model, Verdict};
use crate::ids::BlockId;
use crate::time::Time;

/// Nodes are still connecting before this time.
const WARM_UP: Time = Time::secs(5);

#[derive(Debug)]
pub(super) struct Visible {
    limit: Option<Time>,
    created: BTreeMap<BlockId, Time>,
}

impl Visible {
    /// A limit of 0 disables the check.
    pub(super) fn within(ms: u64) -> Self {
        Self {
            limit: (ms > 0).then_some(Time::ms(ms)),
            created: BTreeMap::new(),
        }
    }
}

impl Check for Visible {
    fn name(&self) -> &'static str {
        "visible in time"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let Some(limit) = self.limit else {
            return Ok(());
        };
        let dot = merging.block.dot();
        let at = merging.at;
        let created = *self
            .created
            .entry(BlockId::new(merging.database, dot))
            .or_insert(at);
        if created >= WARM_UP && at.since(created) > limit {
            return Err(format!(
                "{dot} reached n{} {} s after its creation, the limit is {limit} s",
                merging.node,
                at.since(created)
            ));
        }
        Ok(())
    }
}
