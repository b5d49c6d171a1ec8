//! Tracks partially received frames, so that a slow link is not mistaken for a dead one.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::AsyncRead;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A frame that takes longer is slow.
const SLOW: Duration = Duration::from_millis(500);

/// The progress of the frame that is being read.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress(Arc<Mutex<PartialFrame>>);

#[derive(Debug, Default)]
struct PartialFrame {
    /// When its first byte arrived.
    began: Option<Instant>,
    has_grown: bool,
}

impl Progress {
    /// Whether the frame is slow, and more of it has arrived since this was last true.
    pub(super) fn take(&self) -> bool {
        let mut frame = self.0.lock();
        frame.began.is_some_and(|at| at.elapsed() >= SLOW) && std::mem::take(&mut frame.has_grown)
    }
}

/// A stream of frames that reports its [`Progress`].
pub(super) struct SlowFrames<R> {
    inner: R,
    progress: Progress,
}

impl<R> SlowFrames<R> {
    pub(super) fn new(inner: R) -> Self {
        Self {
            inner,
            progress: Progress::default(),
        }
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress.clone()
    }

    pub(super) fn frame_ended(&mut self) {
        self.progress.0.lock().began = None;
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for SlowFrames<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<std::io::Result<usize>> {
        let read = ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        let mut frame = self.progress.0.lock();
        let now = Instant::now();
        if now >= *frame.began.get_or_insert(now) + SLOW {
            // Keep the node from going idle, because its health samples must collect the progress.
            crate::idle::note_activity();
        }
        frame.has_grown = true;
        Poll::Ready(read)
    }
}

#[cfg(test)]
mod tests {
    use futures::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn only_new_bytes_of_a_slow_incomplete_frame_are_progress() {
        let mut stream = SlowFrames::new(futures::io::repeat(7));
        let progress = stream.progress();
        let mut byte = [0];
        stream.read_exact(&mut byte).await.unwrap();
        tokio::time::sleep(SLOW).await;
        assert_eq!([progress.take(), progress.take()], [true, false]);
        stream.read_exact(&mut byte).await.unwrap();
        assert!(progress.take());
        stream.read_exact(&mut byte).await.unwrap();
        stream.frame_ended();
        assert!(!progress.take());
    }
}
