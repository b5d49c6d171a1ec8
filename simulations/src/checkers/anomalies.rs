//! Known wrong results of the product. Each entry excuses one checker in one circumstance, and counts as a mark.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{Change, Key, WallTime};
use hoarder_proto::wire::Code;

use crate::fleet::FleetObservation;
use crate::observe::{NodeId, Observation, WorldView};
use crate::time::Time;

/// How long a member needs after a suspend to notice that it was absent.
const RESUMING: Time = Time::secs(2);

/// The excused violations of one run, and the evidence for them.
#[derive(Debug, Default)]
pub(super) struct Anomalies {
    pub(super) marks: BTreeMap<&'static str, u64>,
    /// The expiry of each put with a TTL, by key and call number.
    expiries: BTreeMap<Key, BTreeMap<u64, WallTime>>,
    /// The puts that had expired by the clock of a holder when it confirmed a delete of their key.
    undeleted: BTreeSet<(u64, Key)>,
}

impl Anomalies {
    /// Whether a checker's objection to an observation is a known anomaly.
    pub(super) fn excuses(
        &mut self,
        (checker, objection): (&str, &str),
        seen: &Observation<'_>,
        world: &WorldView<'_>,
        now: Time,
    ) -> bool {
        let resuming = |node: &NodeId| {
            let process = world.nodes.get(*node).and_then(|node| node.process());
            process
                .and_then(|it| it.resumed)
                .is_some_and(|at| now < at + RESUMING)
        };
        let names = |(put, key): &(u64, Key)| {
            objection.contains(&format!("sees #{put} "))
                && objection.ends_with(&format!(" at {key}"))
        };
        let anomaly = match (checker, seen) {
            // The monotonic clock stops during a suspend, so the holder trusts its old readiness.
            (
                "ready holders have confirmed writes",
                Observation::Fleet(FleetObservation::Ready { node, .. }),
            ) if resuming(node) => "anomaly_ready_after_suspend",
            // A delete of an expired value writes nothing, so a holder with a slower clock still serves the value.
            ("confirmed writes are observed", _) if self.undeleted.iter().any(names) => {
                "anomaly_delete_under_clock_skew"
            }
            _ => return false,
        };
        *self.marks.entry(anomaly).or_default() += 1;
        true
    }

    pub(super) fn record(&mut self, seen: &Observation<'_>, world: &WorldView<'_>, now: Time) {
        let Observation::Fleet(FleetObservation::Answered {
            asked,
            code: Code::Done,
            answer,
            ..
        }) = seen
        else {
            return;
        };
        let holder = world.nodes.iter().find(|it| it.peer == answer.served_by);
        let clock = holder.map_or(WallTime(0), |it| it.clock.read(now));
        for op in &asked.ops {
            let puts = self.expiries.entry(op.key.clone()).or_default();
            match op.change {
                Change::Put { expiry, .. } => {
                    puts.extend(expiry.map(|it| (asked.number, WallTime(it.unix_ms()))));
                }
                Change::Tombstone => {
                    let expired = puts.iter().filter(|(_, expiry)| **expiry <= clock);
                    self.undeleted
                        .extend(expired.map(|(put, _)| (*put, op.key.clone())));
                }
            }
        }
    }
}
