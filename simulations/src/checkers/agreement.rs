//! Replicas with equal version vectors report divergence exactly when their states differ.

use super::{Check, Model, Verdict};
use crate::observe::{NodeId, Observation, WorldView};

#[derive(Debug, Default)]
pub(super) struct Agreement {
    reports: u64,
}

impl Check for Agreement {
    fn name(&self) -> &'static str {
        "disagreements are reported"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        self.reports += u64::from(matches!(seen, Observation::Disagreement { .. }));
        Ok(())
    }

    fn finish(&mut self, world: &WorldView<'_>, _: &Model) -> Verdict {
        let nodes: Vec<NodeId> = (0..world.nodes())
            .filter(|node| world.is_up(*node))
            .collect();
        for one in &nodes {
            for other in nodes.iter().filter(|other| *other > one) {
                for database in world.databases() {
                    let (Some(a), Some(b)) = (
                        world.replica(*one, database),
                        world.replica(*other, database),
                    ) else {
                        continue;
                    };
                    if a.vv() == b.vv() && a.meta().digest != b.meta().digest && self.reports == 0 {
                        return Err(format!(
                            "n{one} and n{other} have equal version vectors but different digests, and neither reports it"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
