//! Reclaims listing and watch slots from stalled consumers when new reads need them.

use std::sync::Arc;
use std::time::Duration;

use hoarder_proto::read::{FailureKind, ReadFailure};
use tokio::sync::Notify;

use crate::driver;
use crate::limits::{RETRY_DELAY, STREAM_SLOT_WAIT};

/// A kind of stream of which a node allows a limited number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// A listing.
    Listing,
    /// A watch.
    Watch,
}

/// Signals that a read is waiting for a slot. Servers respond by closing stalled streams.
#[derive(Debug, Clone, Default)]
pub struct StreamDemand {
    listings: Arc<Notify>,
    watches: Arc<Notify>,
}

impl StreamDemand {
    /// Resolves the next time a read of this kind finds no free slot.
    pub async fn wanted(&self, kind: StreamKind) {
        self.signal(kind).notified().await;
    }

    /// Reports that a read of this kind has found no free slot.
    pub fn want(&self, kind: StreamKind) {
        self.signal(kind).notify_waiters();
    }

    fn signal(&self, kind: StreamKind) -> &Notify {
        match kind {
            StreamKind::Listing => &self.listings,
            StreamKind::Watch => &self.watches,
        }
    }

    /// Opens a stream on the blocking pool, retrying briefly while no slot is free.
    pub(crate) async fn open<T: Send + 'static>(
        &self,
        kind: StreamKind,
        timeout: Duration,
        open: impl FnOnce() -> Result<T, ReadFailure> + Clone + Send + 'static,
    ) -> Result<T, ReadFailure> {
        let started = driver::now();
        loop {
            let opened = blocking(open.clone()).await;
            match opened.as_ref().map_err(|failure| &failure.kind) {
                Err(FailureKind::TooManyStreams(_) | FailureKind::TooManyWatchers(_)) => {
                    self.want(kind);
                }
                _ => return opened,
            }
            if started.elapsed() + RETRY_DELAY >= timeout.min(STREAM_SLOT_WAIT) {
                return opened;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Runs a store read, which may wait for the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadFailure> + Send + 'static,
) -> Result<T, ReadFailure> {
    let joined = kvdb::task::spawn_blocking(read).await;
    joined.map_err(|error| FailureKind::Internal.because(error))?
}
