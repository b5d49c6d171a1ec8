//! Write timeouts for clients that stop reading, which TCP would otherwise keep connected indefinitely.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::sleep;

use super::hangup::HangupDetector;
use crate::limits::{
    ANSWER_STALL_TIMEOUT, CROWDED_STALL_TIMEOUT, CROWDED_STREAM_STALL_TIMEOUT,
    CROWDED_WATCH_STALL_TIMEOUT, HALF_CLOSED_IDLE_TIMEOUT, REVOKED_STALL_TIMEOUT,
    STOPPING_STALL_TIMEOUT, STREAM_STALL_TIMEOUT, WATCH_STALL_TIMEOUT,
};
use crate::service::{Caller, StreamDemand, StreamKind};

/// How long a client may leave a response unread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timeouts {
    pub(super) usual: Duration,
    /// Applies while another client needs this stream's slot, or this connection.
    pub(super) crowded: Duration,
    pub(super) stream: Option<StreamKind>,
}

impl Timeouts {
    pub(super) const DEFAULT: Self = Self {
        usual: ANSWER_STALL_TIMEOUT,
        crowded: CROWDED_STALL_TIMEOUT,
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
}

/// A request without a response yet, which is cancelled once its client has gone.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pending {
    Read,
    /// A prefix deletion, a purge or a drop, which would otherwise go on to delete what the client writes next.
    Deletion,
}

impl Pending {
    pub(super) fn of<B>(request: &hyper::Request<B>) -> Option<Self> {
        let method = request.method();
        let mut segments = request.uri().path().split('/');
        let deletes = match [2, 0, 0, 0].map(|skipped| segments.nth(skipped)) {
            _ if method.is_safe() => return Some(Self::Read),
            [.., Some("get-many"), None] => return Some(Self::Read),
            [.., Some("delete-prefix" | "purge"), None] => true,
            [Some("databases"), Some(_), None, _] => method == hyper::Method::DELETE,
            _ => false,
        };
        // HTTP libraries name themselves, and never half-close. A script that uses netcat does the opposite.
        (deletes && request.headers().contains_key(header::USER_AGENT)).then_some(Self::Deletion)
    }
}

/// Decides when to give up on a client that has stopped reading its current response.
#[derive(Clone)]
pub(super) struct Stall {
    pub(super) timeouts: Timeouts,
    pending: Option<Pending>,
    caller: Option<Caller>,
    demand: StreamDemand,
    /// Signals that a client is waiting for a connection.
    crowded: watch::Sender<()>,
    stopping: watch::Sender<bool>,
    has_had_request: bool,
}

impl Stall {
    pub(super) fn new(
        demand: StreamDemand,
        crowded: watch::Sender<()>,
        stopping: watch::Sender<bool>,
    ) -> Self {
        Self {
            timeouts: Timeouts::DEFAULT,
            pending: None,
            caller: None,
            demand,
            crowded,
            stopping,
            has_had_request: false,
        }
    }

    pub(super) fn begin(&mut self, pending: Option<Pending>) {
        self.timeouts = Timeouts::DEFAULT;
        self.pending = pending;
        self.has_had_request = true;
    }

    pub(super) fn has_had_request(&self) -> bool {
        self.has_had_request
    }

    /// Resolves when a client that is stalled from now on would delay the server's stop.
    pub(super) fn delays_stop(&self) -> impl Future<Output = ()> + use<> {
        let stopping = self.stopping.clone();
        async move {
            sleep(STOPPING_STALL_TIMEOUT).await;
            drop(stopping.subscribe().wait_for(|stopping| *stopping).await);
        }
    }

    pub(super) fn respond(&mut self, timeouts: Timeouts, response: &mut Response) {
        self.timeouts = timeouts;
        self.caller = response.extensions_mut().remove();
        self.pending = None;
    }

    /// Resolves when a client whose input has ended counts as gone.
    async fn abandoned(self) {
        if matches!(self.pending, Some(Pending::Deletion)) {
            return;
        }
        sleep(HALF_CLOSED_IDLE_TIMEOUT).await;
        if self.pending.is_some() {
            let mut crowded = self.crowded.subscribe();
            tokio::select! {
                () = self.demand.wanted(StreamKind::Listing) => {}
                () = self.demand.wanted(StreamKind::Watch) => {}
                _ = crowded.changed() => {}
            }
        }
    }

    /// Resolves when a write that is blocked from now on must fail.
    pub(super) async fn expire(self) {
        let displaced = async {
            sleep(self.timeouts.crowded).await;
            match self.timeouts.stream {
                Some(kind) => self.demand.wanted(kind).await,
                None => drop(self.crowded.subscribe().changed().await),
            }
        };
        let revoked = async {
            self.caller.as_ref()?.ended().await;
            sleep(REVOKED_STALL_TIMEOUT).await;
            Some(())
        };
        tokio::select! {
            () = sleep(self.timeouts.usual) => {}
            () = displaced => {}
            () = self.delays_stop() => {}
            Some(()) = revoked => {}
        }
    }
}

/// A connection whose writes fail once they have been blocked for too long.
pub(super) struct StallGuard<S> {
    stream: S,
    stall: Arc<Mutex<Stall>>,
    hangup: HangupDetector,
    /// Runs while a write is blocked.
    stalled: Option<BoxFuture<'static, ()>>,
}

impl<S> StallGuard<S> {
    /// Also returns the policy, which the caller updates for each response.
    pub(super) fn new(stream: S, stall: Stall) -> (Self, Arc<Mutex<Stall>>) {
        let stall = Arc::new(Mutex::new(stall));
        let guard = Self {
            stream,
            stall: Arc::clone(&stall),
            hangup: HangupDetector::default(),
            stalled: None,
        };
        (guard, stall)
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
        let timeouts = self.stall.lock().timeouts;
        let stalled = self
            .stalled
            .get_or_insert_with(|| Box::pin(self.stall.lock().clone().expire()));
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
            // Otherwise probes and reads would alternate, and take a body one byte at a time.
            let _pending = Pin::new(&mut self.stream).poll_read(context, buffer)?;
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
        if let skipped @ 1.. = self.hangup.skip(bytes.len()) {
            return Poll::Ready(Ok(skipped));
        }
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let skipped @ 1.. = self.hangup.skip(parts.iter().map(|it| it.len()).sum()) {
            return Poll::Ready(Ok(skipped));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.check(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes whenever it has nothing left to write.
        let Self {
            stream,
            hangup,
            stall,
            ..
        } = &mut *self;
        let stall = stall.lock();
        if stall.pending.is_some() || stall.timeouts.stream.is_some() {
            let timeout = || stall.clone().abandoned().boxed();
            hangup.probe(Pin::new(&mut *stream), context, timeout)?;
        }
        if matches!(stall.pending, Some(Pending::Read)) {
            let _waiting = hangup.send_early(Pin::new(&mut *stream), context)?;
        }
        drop(stall);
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
    use tokio::time::timeout;

    use super::*;

    const EVER: Duration = Duration::from_secs(3_600);

    /// The two ends of a connection with a 16-byte buffer.
    fn connection(usual: Duration) -> (StallGuard<DuplexStream>, DuplexStream) {
        let (near, far) = duplex(16);
        let (guard, stall) = StallGuard::new(
            near,
            Stall::new(
                StreamDemand::default(),
                watch::Sender::new(()),
                watch::Sender::new(false),
            ),
        );
        stall.lock().timeouts.usual = usual;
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
            let demand = StreamDemand::default();
            let stall = Stall {
                timeouts,
                ..Stall::new(
                    demand.clone(),
                    watch::Sender::new(()),
                    watch::Sender::new(false),
                )
            };
            let mut expired = std::pin::pin!(stall.expire());
            assert!(
                timeout(Duration::from_millis(20), &mut expired)
                    .await
                    .is_err()
            );
            demand.want(StreamKind::Watch);
            let expired = timeout(Duration::from_millis(50), expired).await;
            assert_eq!(expired.is_ok(), closed, "{timeouts:?}");
        }
    }

    #[tokio::test]
    async fn probing_for_a_hangup_loses_no_input() {
        let (mut server, mut client) = connection(EVER);
        server.stall.lock().timeouts.stream = Some(StreamKind::Listing);
        client.write_all(b"GET").await.unwrap();
        drop(client);
        server.flush().await.unwrap();
        server.flush().await.unwrap();
        let mut request = String::new();
        server.read_to_string(&mut request).await.unwrap();
        assert_eq!(request, "GET");
    }

    #[test]
    fn stall_timeouts_decrease_from_listings_to_watches_to_other_responses() {
        let of = |kind: &'static str| {
            Timeouts::of(&HeaderMap::from_iter([(
                header::CONTENT_TYPE,
                HeaderValue::from_static(kind),
            )]))
        };
        let listing = of("application/x-ndjson");
        let watch = of("text/event-stream");
        let other = of("application/json");
        assert!(listing.usual > watch.usual && watch.usual > other.usual);
        assert!(
            listing.crowded > watch.crowded && listing.crowded > Duration::from_secs(300),
            "one key a second for five minutes"
        );
        assert_eq!(other, Timeouts::of(&HeaderMap::new()));
    }
}
