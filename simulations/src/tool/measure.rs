//! Collects the metrics of a run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use kvdb_proto::replication::wire::Message;

use super::plot::as_f64;
use super::report::Samples;
use crate::ids::ClientRequest;
use crate::observe::{Checker, Observation, WorldView};
use crate::time::Time;

#[derive(Debug, Default)]
struct Totals {
    asked: BTreeMap<ClientRequest, Time>,
    latencies: Vec<f64>,
    sent_bytes: u64,
    blocks: u64,
    peak_pending: u64,
}

/// A checker that only measures. Keep a clone to read the samples.
#[derive(Debug, Clone, Default)]
pub struct Measure(Rc<RefCell<Totals>>);

impl Checker for Measure {
    fn name(&self) -> &'static str {
        "metrics"
    }

    fn observe(
        &mut self,
        at: Time,
        seen: &Observation<'_>,
        world: &WorldView<'_>,
    ) -> Result<(), String> {
        let mut totals = self.0.borrow_mut();
        match seen {
            Observation::Asked {
                client, request, ..
            } => {
                totals
                    .asked
                    .entry(ClientRequest::new(*client, *request))
                    .or_insert(at);
            }
            Observation::Answered {
                client,
                request,
                answer: Ok(_),
                ..
            } => {
                if let Some(asked) = totals.asked.remove(&ClientRequest::new(*client, *request)) {
                    totals.latencies.push(milliseconds(at.since(asked)));
                }
            }
            Observation::Sent { blocks, .. } => {
                totals.sent_bytes += blocks.iter().map(|block| block.len() as u64).sum::<u64>();
            }
            // A published block reaches every other node, and an announcement only the neighbours.
            Observation::Published { node, message, .. } => {
                let process = world.nodes.get(*node).and_then(|it| it.process());
                let reached = match Message::decode(message.to_vec().into()) {
                    Ok(Message::Announce(_)) => process.map_or(0, |it| it.subscribed.len()),
                    _ => world.nodes().saturating_sub(1),
                };
                totals.sent_bytes += (message.len() * reached) as u64;
            }
            Observation::Committed { node, writes, .. } => {
                for set in *writes {
                    totals.blocks += set.blocks.len() as u64;
                    let pending = world
                        .replica(*node, &set.database)
                        .map_or(0, |replica| replica.pending().1);
                    totals.peak_pending = totals.peak_pending.max(pending as u64);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Measure {
    /// The samples of a run that has ended.
    #[must_use]
    pub fn samples(&self, equal_after: Option<Time>) -> Samples {
        let mut totals = self.0.borrow_mut();
        // `blocks` counts each block once per node that merged it, including its author.
        let per_block = as_f64(totals.sent_bytes) / as_f64(totals.blocks.max(1));
        Samples::from([
            (
                "time_to_equality",
                equal_after.map(milliseconds).into_iter().collect(),
            ),
            ("bytes_per_write", vec![per_block]),
            ("ack_latency", std::mem::take(&mut totals.latencies)),
            ("memory", vec![as_f64(totals.peak_pending)]),
        ])
    }
}

fn milliseconds(time: Time) -> f64 {
    as_f64(time.0) / 1_000.0
}
