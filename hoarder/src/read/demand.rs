//! Reclaims listing and watch slots from stalled consumers when new reads need them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::{FailureKind, ReadFailure};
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
    /// Resolves the next time a read finds no free slot of this kind.
    pub async fn wanted(&self, kind: StreamKind) {
        match kind {
            StreamKind::Listing => self.listings.notified().await,
            StreamKind::Watch => self.watches.notified().await,
        }
    }

    /// Opens a stream on the blocking pool, retrying briefly while no slot is free.
    pub(super) async fn open<T: Send + 'static>(
        &self,
        timeout: Duration,
        open: impl FnOnce() -> Result<T, ReadFailure> + Clone + Send + 'static,
    ) -> Result<T, ReadFailure> {
        let started = driver::now();
        loop {
            let opened = blocking(open.clone()).await;
            match opened.as_ref().map_err(|failure| &failure.kind) {
                Err(FailureKind::TooManyStreams(_)) => self.listings.notify_waiters(),
                Err(FailureKind::TooManyWatchers(_)) => self.watches.notify_waiters(),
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
pub(super) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadFailure> + Send + 'static,
) -> Result<T, ReadFailure> {
    let joined = tokio::task::spawn_blocking(read).await;
    joined.map_err(|error| FailureKind::Internal.because(error))?
}
