//! Compaction and snapshot staging change no visible row.

use crdt::{SnapshotWrite, WriteSet};

use super::{Check, Model, Verdict};
use crate::observe::NodeId;

#[derive(Debug, Default)]
pub(super) struct Unchanged {
    /// Batches that only compacted history or staged a snapshot.
    quiet: u64,
}

impl Check for Unchanged {
    fn name(&self) -> &'static str {
        "housekeeping changes no row"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, _: &Model) -> Verdict {
        let visible = |write: &SnapshotWrite| {
            matches!(
                write,
                SnapshotWrite::Switch { .. } | SnapshotWrite::Replace { .. }
            )
        };
        let works = !set.truncation.entries.is_empty() || !set.snapshot.is_empty();
        if !works || !set.blocks.is_empty() || set.snapshot.iter().any(visible) {
            return Ok(());
        }
        self.quiet += 1;
        match set.rows.first() {
            Some(write) => Err(format!(
                "n{node} changes {} while it drops history or stages a snapshot",
                write.key
            )),
            None if !set.vv.is_empty() => Err(format!(
                "n{node} changes its version vector without merging a block"
            )),
            None => Ok(()),
        }
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("quiet_batches", self.quiet)]
    }
}
