//! Tells a slow link from a silent one.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::AsyncRead;
use tokio::time::Instant;

/// A frame that takes longer is slow.
const SLOW: Duration = Duration::from_millis(500);

/// Set when more of a slow frame arrives.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress(Arc<AtomicBool>);

impl Progress {
    pub(super) fn take(&self) -> bool {
        self.0.swap(false, Relaxed)
    }
}

/// A stream of frames that reports its [`Progress`].
pub(super) struct SlowFrames<R> {
    inner: R,
    progress: Progress,
    /// When the frame's first byte arrived.
    began: Option<Instant>,
}

impl<R> SlowFrames<R> {
    pub(super) fn new(inner: R) -> Self {
        Self {
            inner,
            progress: Progress::default(),
            began: None,
        }
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress.clone()
    }

    pub(super) fn frame_ended(&mut self) {
        self.began = None;
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for SlowFrames<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<std::io::Result<usize>> {
        let read = ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        let now = Instant::now();
        if now >= *self.began.get_or_insert(now) + SLOW {
            self.progress.0.store(true, Relaxed);
        }
        Poll::Ready(read)
    }
}
