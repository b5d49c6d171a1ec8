//! Write timeouts for clients that stop reading, which TCP would otherwise keep connected indefinitely.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, header};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{sleep, timeout};

use super::hangup::HangupDetector;
use crate::limits::{
    ANSWER_STALL_TIMEOUT, CROWDED_STREAM_STALL_TIMEOUT, CROWDED_WATCH_STALL_TIMEOUT,
    STREAM_STALL_TIMEOUT, WATCH_STALL_TIMEOUT,
};
use crate::service::{StreamDemand, StreamKind};

/// How long a client may leave a response unread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timeouts {
    pub(super) usual: Duration,
    /// Applies while another client needs this stream's slot.
    pub(super) crowded: Duration,
    pub(super) stream: Option<StreamKind>,
}

impl Timeouts {
    pub(super) const DEFAULT: Self = Self {
        usual: ANSWER_STALL_TIMEOUT,
        crowded: ANSWER_STALL_TIMEOUT,
        stream: None,
    };

    pub(super) fn of(response: &HeaderMap) -> Self {
        let kind = response.get(header::CONTENT_TYPE);
        match kind.map(HeaderValue::as_bytes) {
            Some(b"application/x-ndjson") => Self {
                usual: STREAM_STALL_TIMEOUT,
                crowded: CROWDED_STREAM_STALL_TIMEOUT,
                stream: Some(StreamKind::Listing),
            },
            Some(b"text/event-stream") => Self {
                usual: WATCH_STALL_TIMEOUT,
                crowded: CROWDED_WATCH_STALL_TIMEOUT,
                stream: Some(StreamKind::Watch),
            },
            _ => Self::DEFAULT,
        }
    }

    /// Resolves when a write that is blocked from now on must fail.
    pub(super) async fn expire<F: Future>(self, slot_wanted: impl FnOnce(StreamKind) -> F) {
        let evicted = async {
            sleep(self.crowded).await;
            if let Some(kind) = self.stream {
                slot_wanted(kind).await;
            }
        };
        drop(timeout(self.usual, evicted).await);
    }
}

/// A connection whose writes fail once they have been blocked for too long.
pub(super) struct StallGuard<S> {
    stream: S,
    timeouts: Arc<Mutex<Timeouts>>,
    demand: StreamDemand,
    hangup: HangupDetector,
    /// Runs while a write is blocked.
    stalled: Option<BoxFuture<'static, ()>>,
}

impl<S> StallGuard<S> {
    /// Also returns the timeouts, which the caller sets for each response.
    pub(super) fn new(stream: S, demand: StreamDemand) -> (Self, Arc<Mutex<Timeouts>>) {
        let timeouts = Arc::new(Mutex::new(Timeouts::DEFAULT));
        let guard = Self {
            stream,
            timeouts: Arc::clone(&timeouts),
            demand,
            hangup: HangupDetector::default(),
            stalled: None,
        };
        (guard, timeouts)
    }

    fn check(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.stalled = None;
            self.hangup.wrote();
            return written;
        }
        self.blocked(context)
    }

    fn blocked<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let timeouts = *self.timeouts.lock();
        let stalled = self.stalled.get_or_insert_with(|| {
            let demand = self.demand.clone();
            Box::pin(timeouts.expire(|kind| async move { demand.wanted(kind).await }))
        });
        ready!(stalled.as_mut().poll(context));
        tracing::info!(?timeouts, "closing connection: the client stopped reading");
        Poll::Ready(Err(ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StallGuard<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(byte) = self.hangup.peeked.take_if(|_| buffer.remaining() > 0) {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for StallGuard<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.check(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes whenever it has nothing left to write.
        if self.timeouts.lock().stream.is_some() {
            let Self { stream, hangup, .. } = &mut *self;
            hangup.probe(Pin::new(stream), context)?;
        }
        // TLS buffers writes, so a flush or shutdown can block too.
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        if flushed.is_ready() {
            flushed
        } else {
            self.blocked(context)
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        if closed.is_ready() {
            closed
        } else {
            self.blocked(context)
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    const EVER: Duration = Duration::from_secs(3_600);

    /// The two ends of a connection with a 16-byte buffer.
    fn connection(usual: Duration) -> (StallGuard<DuplexStream>, DuplexStream) {
        let (near, far) = duplex(16);
        let (guard, timeouts) = StallGuard::new(near, StreamDemand::default());
        timeouts.lock().usual = usual;
        (guard, far)
    }

    #[tokio::test]
    async fn only_a_blocked_write_times_out() {
        let (mut server, client) = connection(Duration::from_millis(50));
        server.write_all(&[0; 16]).await.unwrap();
        assert_eq!(
            server.write_all(&[0; 1]).await.unwrap_err().kind(),
            ErrorKind::TimedOut
        );
        drop(client);
        let (mut server, mut client) = connection(Duration::from_millis(200));
        // Each pause is within the timeout, but their sum is not.
        let slow = async {
            for _ in 0..5 {
                sleep(Duration::from_millis(100)).await;
                client.read_exact(&mut [0; 16]).await.unwrap();
            }
        };
        let ((), written) = join(slow, server.write_all(&[0; 5 * 16])).await;
        written.unwrap();
        // An idle connection does not time out.
        sleep(Duration::from_millis(300)).await;
        let mut taken = [0; 32];
        let (read, written) = join(client.read_exact(&mut taken), server.write_all(&[0; 32])).await;
        assert!(read.is_ok() && written.is_ok());
    }

    #[tokio::test]
    async fn stalled_stream_is_closed_early_only_if_its_slot_is_wanted() {
        for (crowded, kind, closed) in [
            (EVER, StreamKind::Watch, false),
            (Duration::ZERO, StreamKind::Watch, true),
            (Duration::ZERO, StreamKind::Listing, false),
        ] {
            let timeouts = Timeouts {
                usual: EVER,
                crowded,
                stream: Some(kind),
            };
            let expired = timeouts.expire(|kind| async move {
                if kind != StreamKind::Watch {
                    sleep(EVER).await;
                }
            });
            let expired = timeout(Duration::from_millis(50), expired).await;
            assert_eq!(expired.is_ok(), closed, "{timeouts:?}");
        }
    }

    #[tokio::test]
    async fn probing_for_a_hangup_loses_no_input() {
        let (mut server, mut client) = connection(EVER);
        server.timeouts.lock().stream = Some(StreamKind::Listing);
        client.write_all(b"GET").await.unwrap();
        drop(client);
        server.flush().await.unwrap();
        server.flush().await.unwrap();
        let mut request = String::new();
        server.read_to_string(&mut request).await.unwrap();
        assert_eq!(request, "GET");
    }

    #[test]
    fn listings_may_stall_longest_and_watches_next() {
        let of = |kind: &'static str| {
            Timeouts::of(&HeaderMap::from_iter([(
                header::CONTENT_TYPE,
                HeaderValue::from_static(kind),
            )]))
        };
        let (listing, watch, other) = (
            of("application/x-ndjson"),
            of("text/event-stream"),
            of("application/json"),
        );
        assert!(listing.usual > watch.usual && watch.usual > other.usual);
        assert!(
            listing.crowded > watch.crowded && listing.crowded > Duration::from_secs(300),
            "one key a second for five minutes"
        );
        assert_eq!(other, Timeouts::of(&HeaderMap::new()));
    }
}
