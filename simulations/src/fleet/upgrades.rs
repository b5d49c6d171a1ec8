//! Rolling upgrades: which release each member's process runs.
//!
//! An old member is today's state machine at an earlier protocol level. For the releases that support a rolling upgrade, the driver
//! also imitates these differences:
//!
//! | Release | Difference |
//! | --- | --- |
//! | 0.5.0 and 0.6.0 | A batch of plain puts needs no agreement |
//! | 0.5.0 | A plain put does not say that it has passed a quorum check |
//! | 0.5.0 | Replication transfers whole snapshots, and has none of the later frames |
//!
//! All members merge and propose by today's rules. `checkers::fleet::upgrades` therefore checks that an old member gets no block that
//! its release would reject or treat differently.

use std::collections::BTreeMap;

use crdt::internal::{Origin, Write};
use hoarder_proto::internal::LEVELS;
use hoarder_proto::registry::FORMAT_2_LEVEL;

use crate::observe::{NodeId, WorldView};
use crate::time::Time;
use crate::world::World;

/// The protocol level of release 0.5.0.
pub(crate) const RELEASE_0_5: u64 = 5;
/// The protocol level of release 0.6.0.
pub(crate) const RELEASE_0_6: u64 = 6;

/// The `level` and `upgrade` lines of a script.
#[derive(Debug, Default)]
pub(crate) struct Upgrades {
    /// The protocol level of each node before its upgrade.
    pub(crate) levels: BTreeMap<NodeId, u64>,
    /// From this time on, a node starts with the current release. A node without an entry does so from its first restart.
    pub(super) times: BTreeMap<NodeId, Time>,
}

impl Upgrades {
    /// Returns `None` if the level or the list of nodes is invalid.
    pub(super) fn start_at(&mut self, level: u64, nodes: &[&str]) -> Option<()> {
        if nodes.is_empty() || !LEVELS.contains(&level) {
            return None;
        }
        for node in nodes {
            self.levels.insert(node.parse().ok()?, level);
        }
        Some(())
    }

    /// A node in these lines that does not exist, or that has no level to be upgraded from.
    #[cfg(feature = "cli")]
    pub(crate) fn stranger(&self, nodes: usize) -> Option<NodeId> {
        let mut named = self.levels.keys().chain(self.times.keys()).copied();
        named.find(|node| *node >= nodes || !self.levels.contains_key(node))
    }

    /// Whether some member starts without agreement on conditional writes.
    pub(crate) fn has_level_2(&self) -> bool {
        self.levels.values().any(|level| *level < FORMAT_2_LEVEL)
    }

    /// The level of upgraded members, unless it is the current one. Only level 3 decides conditional writes together with level 2.
    pub(super) fn ceiling(&self) -> Option<u64> {
        self.has_level_2().then_some(FORMAT_2_LEVEL)
    }
}

impl World {
    /// The protocol level of a process that starts now, unless its node is upgraded.
    pub(crate) fn old_level_at_start(&self, id: NodeId) -> Option<u64> {
        let upgrades = &self.fleet.directives.upgrades;
        let level = *upgrades.levels.get(&id)?;
        let is_old = match upgrades.times.get(&id) {
            Some(time) => self.now < *time,
            None => self.nodes.get(id)?.disk().state().is_none(),
        };
        is_old.then_some(level)
    }

    /// Whether the release of this member asks for agreement on a batch of plain puts.
    pub(super) fn agrees_on_batches(&self, id: NodeId) -> bool {
        let level = self.member(id).and_then(|member| member.old_level);
        !matches!(level, Some(RELEASE_0_5 | RELEASE_0_6))
    }

    /// A write as the release of this holder commits it.
    pub(super) fn as_released(&self, id: NodeId, mut write: Write) -> Write {
        if let Origin::Checked(began) = write.origin
            && self.member(id).and_then(|member| member.old_level) == Some(RELEASE_0_5)
        {
            write.origin = Origin::Attempt(began);
        }
        write
    }
}

impl WorldView<'_> {
    /// Whether a node's member runs, and is past its upgrade.
    pub(crate) fn is_upgraded(&self, id: NodeId) -> bool {
        let process = self.nodes.get(id).and_then(|node| node.process());
        let member = process.and_then(|process| process.member.as_ref());
        member.is_some_and(|member| member.old_level.is_none())
    }
}

#[cfg(test)]
mod tests {
    use crate::fleet::Directives;

    #[test]
    fn earlier_spellings_name_the_same_levels() {
        let earlier = Directives::of("outdated 0\nlevel-3 1\nlevel-4 2\nlevel-4 3");
        let current = Directives::of("level 2 0\nlevel 3 1\nlevel 4 2 3");
        assert_eq!(earlier.upgrades.levels, current.upgrades.levels);
        assert_eq!(current.upgrades.levels.len(), 4);
    }
}
