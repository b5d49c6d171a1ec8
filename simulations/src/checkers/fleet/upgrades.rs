//! A member of an earlier release gets no block that only a later release understands. Its simulated engine would merge that block correctly.
//!
//! The coverage marks show that old and upgraded members have worked on the same requests:
//!
//! | Mark | Situation |
//! | --- | --- |
//! | `confirmed_across_levels` | Holders of different protocol levels confirm a write together |
//! | `agreed_across_upgrade` | A holder merges the agreed writes of a decider on the other side of the upgrade |
//! | `retried_across_upgrade` | A client sends one write to an old member and to an upgraded one |
//! | `committed_across_upgrade` | An old holder and an upgraded one each commit an attempt of one write |
//! | `settled_after_upgrade` | The fence of a retry is merged after the last upgrade |

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Role;
use crdt::{Block, ReplicaId, RequestId};
use hoarder_proto::internal::LEVELS;

use super::super::{Check, Merging, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::fleet::upgrades::{RELEASE_0_5, RELEASE_0_6};
use crate::observe::{NodeId, Observation};

/// Where a process stands in the upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Old,
    Upgraded,
}

impl Side {
    fn of(node: NodeId, model: &Model) -> Self {
        if model.old_levels.contains_key(&node) {
            Self::Old
        } else {
            Self::Upgraded
        }
    }
}

/// The sides that have first seen a client's write.
#[derive(Debug)]
struct FirstAttempt {
    asked: Side,
    committed: Option<Side>,
}

#[derive(Debug, Default)]
pub(super) struct MixedFleet {
    /// The script upgrades members.
    is_enabled: bool,
    /// A writer lasts no longer than its process, which merges the writer's first block before any other node does.
    writers: BTreeMap<ReplicaId, Side>,
    writes: BTreeMap<RequestId, FirstAttempt>,
    marks: BTreeMap<&'static str, u64>,
}

fn is_fence(block: &Block, model: &Model) -> bool {
    let mut answers = block.answers().iter();
    model.is_term(block) && answers.any(|answer| model.is_fence(&answer.request))
}

/// The property of a block that the release with this protocol level does not know.
fn unknown_feature(block: &Block, level: u64, model: &Model) -> Option<&'static str> {
    let (role, _) = Role::of(block);
    match level {
        RELEASE_0_5 if block.version() >= 3 => Some("has version 3"),
        _ if is_fence(block, model) => Some("is a fence"),
        RELEASE_0_5 | RELEASE_0_6 if matches!(role, Role::Timed | Role::Untimed) => {
            Some("needs the second version of a key's order")
        }
        _ => None,
    }
}

impl MixedFleet {
    fn mark(&mut self, name: &'static str, is_reached: bool) {
        if is_reached {
            *self.marks.entry(name).or_default() += 1;
        }
    }

    fn mark_merge(&mut self, merging: &Merging<'_>, model: &Model) {
        let block = merging.block;
        let side = Side::of(merging.node, model);
        let author = *self.writers.entry(block.dot().replica).or_insert(side);
        let is_mixed = !model.old_levels.is_empty();
        for answer in block.answers().iter().filter(|it| !it.ops.is_empty()) {
            let Some(first) = self.writes.get_mut(&answer.request) else {
                continue;
            };
            let has_twin = *first.committed.get_or_insert(author) != author;
            self.mark("committed_across_upgrade", has_twin);
            let crosses = is_mixed && author != side;
            self.mark("agreed_across_upgrade", crosses && model.is_term(block));
        }
        self.mark("settled_after_upgrade", !is_mixed && is_fence(block, model));
    }
}

impl Check for MixedFleet {
    fn name(&self) -> &'static str {
        "old members understand every block"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        if self.is_enabled {
            self.mark_merge(merging, model);
        }
        let node = merging.node;
        if let Some(&level) = model.old_levels.get(&node)
            && let Some(feature) = unknown_feature(merging.block, level, model)
        {
            let dot = merging.block.dot();
            return Err(format!(
                "n{node} has protocol level {level} and merges {dot}, which {feature}"
            ));
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        self.is_enabled |= !model.old_levels.is_empty();
        match seen {
            _ if !self.is_enabled => {}
            Observation::Fleet(FleetObservation::Asked { node, asked, .. })
                if asked.read.is_none() =>
            {
                let side = Side::of(*node, model);
                let first = self.writes.entry(asked.request).or_insert(FirstAttempt {
                    asked: side,
                    committed: None,
                });
                let crosses = first.asked != side;
                self.mark("retried_across_upgrade", crosses);
            }
            Observation::Fleet(FleetObservation::Served {
                named, done: true, ..
            }) => {
                let current = *LEVELS.end();
                let level = |node: &NodeId| model.old_levels.get(node).copied().unwrap_or(current);
                let levels: BTreeSet<_> = named.iter().map(level).collect();
                self.mark("confirmed_across_levels", levels.len() > 1);
            }
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        self.marks.clone().into_iter().collect()
    }
}
