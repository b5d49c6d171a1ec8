//! The metrics that are updated as requests are served.

use std::time::Duration;

use hoarder::FleetError;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

const WRITE_BUCKETS_SECONDS: [f64; 12] = [
    0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 10.0,
];

pub(crate) struct Metrics {
    pub(crate) connections_waited: Counter,
    pub(super) requests: Family<RequestLabels, Counter>,
    pub(super) items: Family<RequestLabels, Counter>,
    pub(super) writes: WriteCounts,
    pub(super) write_seconds: Histogram,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct RequestLabels {
    route: &'static str,
    status: u16,
}

#[derive(Default)]
pub(super) struct WriteCounts {
    pub(super) confirmed: Counter,
    pub(super) unconfirmed: Counter,
    pub(super) not_enough_holders: Counter,
    pub(super) not_ready: Counter,
    pub(super) unknown: Counter,
    pub(super) refused: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        Self {
            connections_waited: Counter::default(),
            requests: Family::default(),
            items: Family::default(),
            writes: WriteCounts::default(),
            write_seconds: Histogram::new(WRITE_BUCKETS_SECONDS),
        }
    }

    pub(crate) fn request(&self, route: &'static str, status: u16) {
        let labels = RequestLabels { route, status };
        self.requests.get_or_create(&labels).inc();
    }

    /// Counts the results of a multi-key request by the status that each would have had alone.
    pub(super) fn items<T>(&self, route: &'static str, results: &[T], status: fn(&T) -> u16) {
        for run in results.chunk_by(|a, b| status(a) == status(b)) {
            let status = run.first().map_or(0, status);
            let labels = RequestLabels { route, status };
            self.items.get_or_create(&labels).inc_by(run.len() as u64);
        }
    }

    pub(super) fn fleet_write(&self, error: Option<&FleetError>, took: Duration) {
        self.write_seconds.observe(took.as_secs_f64());
        match error {
            None => self.writes.confirmed.inc(),
            Some(FleetError::Unconfirmed(_)) => self.writes.unconfirmed.inc(),
            Some(FleetError::NotEnoughHolders { .. }) => self.writes.not_enough_holders.inc(),
            Some(FleetError::NotReady) => self.writes.not_ready.inc(),
            Some(FleetError::Unknown { .. }) => self.writes.unknown.inc(),
            Some(_) => self.writes.refused.inc(),
        };
    }
}
