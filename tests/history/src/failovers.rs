//! The writes that failed over, according to the members' logs. A busy machine causes failovers without a fault.

use std::collections::BTreeSet;

use crate::record::{Call, Time};

/// The default filter, and the module that logs [`MESSAGE`].
pub(crate) const LOG_FILTER: &str =
    "info,libp2p_swarm=warn,quinn_udp=error,hoarder_proto::routing=debug";
pub(crate) const MESSAGE: &str = "an attempt of a write has an unknown outcome";
/// A member forwards a call to a second holder after this time at the earliest.
const MIN_FAILOVER: Time = 400_000;

/// The id that a client sends for a request. Its hex digits are the request's number in decimal.
pub(crate) fn request_id(request: u64) -> String {
    format!("{request:032}")
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Failovers {
    pub requests: BTreeSet<u64>,
    /// Until this time, some node ran an earlier release, which may not log its failovers.
    pub unlogged_until: Time,
}

impl Failovers {
    /// Adds the failovers in a node's log. Other clients' request ids are no numbers.
    pub(crate) fn read(&mut self, log: &str) {
        let request = |line: &str| {
            let (_, fields) = line.split_once(MESSAGE)?;
            fields.trim().strip_prefix("request=")?.parse::<u64>().ok()
        };
        self.requests.extend(log.lines().filter_map(request));
    }

    pub(crate) fn include(&self, call: &Call) -> bool {
        self.requests.contains(&call.request)
            || (call.start < self.unlogged_until && call.end - call.start >= MIN_FAILOVER)
    }
}
