//! Disks that are short of space. The free space is drawn at random, since the simulated disk has no size.

use std::time::Duration;

use kvdb_proto::engine::internal::{HistoryLimit, Level, Oversized, Screened, Space, Task};
use kvdb_proto::engine::machine::TurnOutcome;
use kvdb_proto::engine::types::SnapshotOutcome;

use crate::observe::NodeId;
use crate::world::World;

/// Its reserve is 64 MiB.
const DISK_MIB: u64 = 512;
/// Ample, nearly full, full, and below a half and a quarter of the reserve.
const FREE_MIB: [u64; 8] = [400, 400, 80, 80, 50, 20, 20, 10];

#[derive(Debug, Default)]
pub(super) struct Gauge {
    space: Space,
    oversized: Oversized,
}

impl World {
    pub(super) fn change_free_space(&mut self, id: NodeId) -> Option<&'static str> {
        let free = *self.random.pick(&FREE_MIB)?;
        let gauge = self.groups.node(id).gauge.get_or_insert_default();
        gauge.space = gauge.space.measured(free << 20, DISK_MIB << 20);
        Some("group_space_changed")
    }

    fn space(&self, id: NodeId) -> Option<Space> {
        Some(self.groups.nodes.get(&id)?.gauge.as_ref()?.space)
    }

    pub(crate) fn history_limit(&self, id: NodeId) -> Option<HistoryLimit> {
        Some(self.space(id)?.history_limit(Duration::ZERO))
    }

    /// `None` if the node's disk has no limit.
    pub(crate) fn screen(&mut self, id: NodeId, tasks: &mut Vec<Task>) -> Option<Screened> {
        let Gauge { space, oversized } = self.groups.nodes.get_mut(&id)?.gauge.as_mut()?;
        let process = self.nodes.get(id)?.process()?;
        let policy = process.machine.access();
        let now = self.now.duration();
        Some(space.screen(tasks, &process.engine, policy, oversized, now))
    }

    /// Runs after each turn.
    pub(crate) fn observe_joins(&mut self, id: NodeId, outcome: &TurnOutcome) -> Option<()> {
        let (database, result) = outcome.snapshots.first()?;
        let gauge = self.groups.nodes.get_mut(&id)?.gauge.as_mut()?;
        let is_joined = *result == SnapshotOutcome::Joined;
        gauge
            .oversized
            .retain(|oversized| !is_joined || oversized != database);
        if gauge.space.level == Level::Exhausted {
            self.count(if is_joined {
                "full_disk_joined"
            } else {
                "full_disk_refused_join"
            });
        }
        Some(())
    }
}
