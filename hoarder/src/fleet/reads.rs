//! The limits and counters that a member's reads share.

use std::sync::Arc;

use kvdb::Streams;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::demand::StreamDemand;
use crate::limits::MAX_FORWARDED_READS;

/// Counts of the read requests exchanged with other members since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardingStats {
    /// Sent and answered by the other member.
    pub answered: u64,
    /// Sent to a member that does not serve the database.
    pub stale_view: u64,
    /// Sent without a timely response.
    pub missed: u64,
    /// Received from members.
    pub accepted: u64,
    /// Rejected because too many were in progress.
    pub overloaded: u64,
    /// Rejected because the sender is not a member.
    pub non_member: u64,
}

/// The state that a member's reads share.
#[derive(Debug)]
pub(crate) struct Reads {
    /// `None` without a network.
    pub(crate) streams: Option<Streams>,
    pub(crate) forwarded: Arc<Semaphore>,
    pub(crate) demand: StreamDemand,
    pub(crate) stats: Mutex<ForwardingStats>,
}

impl Reads {
    pub(crate) fn new(streams: Option<Streams>) -> Self {
        Self {
            streams,
            forwarded: Arc::new(Semaphore::new(MAX_FORWARDED_READS)),
            demand: StreamDemand::default(),
            stats: Mutex::default(),
        }
    }
}
