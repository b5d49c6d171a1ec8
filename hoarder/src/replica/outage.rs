//! Stores when a replica went offline, so that a restart does not reset that time. Only going offline or online writes the record.

use std::time::Duration;

use kvdb::Node;
use kvdb::task::spawn_blocking;

/// The node's time in Unix milliseconds, as a big-endian `u64`; empty while online.
const RECORD: &str = "replica-offline-since";

#[derive(Debug)]
pub(super) struct Outage {
    is_recorded: bool,
    /// How long the current outage had lasted when this run began.
    pub(super) before_start: Duration,
}

impl Outage {
    pub(super) async fn load(node: &Node) -> Self {
        let now = node.time().0;
        let node = node.clone();
        let record = spawn_blocking(move || node.local_records().ok()?.remove(RECORD)).await;
        let since = record
            .ok()
            .flatten()
            .and_then(|bytes| bytes.first_chunk().copied());
        let millis = since.map_or(0, |bytes| now.saturating_sub(u64::from_be_bytes(bytes)));
        Self {
            is_recorded: since.is_some(),
            before_start: Duration::from_millis(millis),
        }
    }

    /// If the write fails, the next call repeats it. The store reports its own failures.
    pub(super) async fn record(&mut self, node: &Node, is_offline: bool) {
        if !is_offline {
            self.before_start = Duration::ZERO;
        }
        if is_offline == self.is_recorded {
            return;
        }
        let since = is_offline.then(|| node.time().0.to_be_bytes().to_vec());
        let node = node.clone();
        let write = move || node.put_local_record(RECORD, &since.unwrap_or_default(), &[]);
        if spawn_blocking(write).await.is_ok_and(|it| it.is_ok()) {
            self.is_recorded = is_offline;
        }
    }
}
