//! The metrics that are updated as requests are served. Labels are formatted only by a scrape.

use std::sync::OnceLock;
use std::time::Duration;

use hoarder::FleetError;
use hoarder::internal::LeastTolerance;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

const WRITE_BUCKETS_SECONDS: [f64; 12] = [
    0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 10.0,
];

pub(crate) struct Metrics {
    pub(super) tolerance: LeastTolerance,
    pub(crate) connections_waited: Counter,
    pub(super) authentication_failures: Counter,
    /// How many databases have their own series.
    pub(crate) database_labels: Mutex<usize>,
    /// The frequent routes need no lookup.
    get: RouteMetrics,
    put: RouteMetrics,
    routes: Series<&'static str, RouteMetrics>,
    pub(super) writes: WriteCounts,
    pub(super) write_seconds: Histogram,
}

#[derive(Default)]
pub(super) struct RouteMetrics {
    pub(super) statuses: Series<u16, Counter>,
    pub(super) items: Series<u16, Counter>,
    pub(super) latency: kvdb::health::Histogram,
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
            tolerance: LeastTolerance::default(),
            connections_waited: Counter::default(),
            authentication_failures: Counter::default(),
            database_labels: Mutex::new(kvdb::limits::MAX_OPEN_DATABASES),
            get: RouteMetrics::default(),
            put: RouteMetrics::default(),
            routes: Series::default(),
            writes: WriteCounts::default(),
            write_seconds: Histogram::new(WRITE_BUCKETS_SECONDS),
        }
    }

    /// The routes that have been used.
    pub(super) fn routes(&self) -> impl Iterator<Item = (&'static str, &RouteMetrics)> {
        let frequent = [("get", &self.get), ("put", &self.put)].into_iter();
        frequent
            .filter(|(_, metrics)| metrics.statuses.0.get().is_some())
            .chain(self.routes.iter())
    }

    pub(crate) fn request(&self, route: &'static str, status: u16, took: Duration) {
        let route = match route {
            "get" => &self.get,
            "put" => &self.put,
            other => self.routes.get(other),
        };
        route.statuses.get(status).inc();
        route.latency.observe(took);
    }

    /// Counts the results of a multi-key request by the status that each would have had alone.
    pub(super) fn items<T>(&self, route: &'static str, results: &[T], status: fn(&T) -> u16) {
        let items = &self.routes.get(route).items;
        for run in results.chunk_by(|a, b| status(a) == status(b)) {
            let status = run.first().map_or(0, status);
            items.get(status).inc_by(run.len() as u64);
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

/// An append-only list of metrics, for a label with few values. Only a value's first use locks
/// or allocates.
#[derive(Default)]
pub(super) struct Series<L, M>(OnceLock<Box<SeriesEntry<L, M>>>);

struct SeriesEntry<L, M> {
    label: L,
    metric: M,
    rest: Series<L, M>,
}

impl<L: Copy + Default + PartialEq, M: Default> Series<L, M> {
    fn get(&self, label: L) -> &M {
        let mut list = self;
        loop {
            let create = || {
                Box::new(SeriesEntry {
                    label,
                    metric: M::default(),
                    rest: Self::default(),
                })
            };
            let entry = list.0.get_or_init(create);
            if entry.label == label {
                return &entry.metric;
            }
            list = &entry.rest;
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (L, &M)> {
        std::iter::successors(self.0.get(), |entry| entry.rest.0.get())
            .map(|entry| (entry.label, &entry.metric))
    }
}
