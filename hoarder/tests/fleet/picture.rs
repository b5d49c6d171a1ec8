//! What is shown of a world when something is wrong.

use crate::world::World;

impl World {
    pub(crate) fn picture(&self) -> String {
        use std::fmt::Write as _;
        let mut text = format!("at {}, cut {:?}\n", self.now, self.cut);
        for (number, node) in self.nodes.iter().enumerate() {
            let Some(controller) = &node.controller else {
                writeln!(
                    text,
                    "{number}: down, has {:?}",
                    node.disk.replicas.keys().collect::<Vec<_>>()
                )
                .unwrap();
                continue;
            };
            writeln!(
                text,
                "{number}: store {:?} live {} paused {}",
                node.disk.store,
                controller.membership().live().len(),
                node.paused.is_some()
            )
            .unwrap();
            for (database, live) in controller.registry().all() {
                let claims: Vec<String> = controller
                    .registry()
                    .claims(&database)
                    .iter()
                    .map(|(peer, claim)| {
                        format!(
                            "{}:{:?}{}{}",
                            self.number(peer),
                            claim.state,
                            if claim.was_ready { "+" } else { "" },
                            if claim.ever_ready { "!" } else { "" }
                        )
                    })
                    .collect();
                let desired: Vec<usize> = controller
                    .desired(&database)
                    .iter()
                    .map(|peer| self.number(peer))
                    .collect();
                let vv = self
                    .replica(number, &database)
                    .map(|replica| replica.vv.iter().map(|(_, seq)| seq).sum::<u64>());
                writeln!(
                    text,
                    "   {} k{} least {}: {:?} has {vv:?} desired {desired:?} claims {claims:?}",
                    live.name,
                    live.settings.holders,
                    live.least,
                    controller.readiness(&database)
                )
                .unwrap();
            }
        }
        text
    }
}
