//! HTTP/2, under the limits and timeouts of HTTP/1.1.
//!
//! Each concurrent request after a connection's first takes a connection slot. A client can stall one response through flow
//! control while the socket stays writable, so write timeouts follow each response's buffers instead of the socket.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::body::Queued;
use super::connection::{Connection, Shared};
use super::stall::{Pending, Stall};
use crate::limits::{
    HEAD_TIMEOUT, MAX_HEAD_BYTES, MAX_HTTP2_STREAMS, STREAM_CHUNK_BYTES, UNCHARGED_BYTES,
};
use crate::service::Sender;
use crate::service::budget::Resource;

/// The unit in which a client's progress is measured: one frame of the default size.
const PIECE_BYTES: usize = 16 << 10;
/// The receive window of a request, which bounds what it buffers before its body is within the memory budget.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// h2 ends a connection whose unread small frames, at up to 256 bytes each, exceed half of this. A batch may have 16,384 lines.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// How long a reset stream or a closing connection gets to flush.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// Links a response to the task that sends it, for which hyper has no other channel.
    static BACKLOG: watch::Sender<Backlog>;
}

/// The part of a response that hyper has taken but not sent.
struct Backlog {
    pieces: usize,
    stall: Stall,
}

pub(super) async fn serve(mut connection: Connection, stream: impl AsyncRead + AsyncWrite + Unpin) {
    let shared = Arc::clone(&connection.shared);
    let client = connection.client;
    let sender = connection.sender;
    let streams = Streams {
        shared: Arc::clone(&shared),
        own_slot: Semaphore::new(1).into(),
        extra_slots: Arc::default(),
        active: watch::Sender::new(0),
        closed: CancellationToken::new(),
    };
    let _close = streams.closed.clone().drop_guard();
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let shared = Arc::clone(&shared);
        // This runs on arrival, and the future only once the stream has a slot.
        let request = charge_window(&shared, sender, request);
        async move {
            let mut response = if Pending::of(&request).is_some() {
                shared.app.answer(client, sender, request).await
            } else {
                // A reset drops this future but does not stop a write, which must keep its share of the budgets.
                let app = shared.app.clone();
                tokio::spawn(async move { app.answer(client, sender, request).await }).await?
            };
            let backlog = BACKLOG.get();
            backlog.send_modify(|backlog| {
                backlog
                    .stall
                    .respond((shared.policy)(response.headers()), &mut response);
            });
            Ok::<_, JoinError>(response.map(|body| TrackedBody {
                body,
                rest: Bytes::new(),
                backlog,
            }))
        }
    });
    let served = http2::Builder::new(streams.clone())
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_HTTP2_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES.try_into().unwrap_or(u32::MAX))
        .max_send_buf_size(2 * STREAM_CHUNK_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut served = pin!(served);
    let ended = streams.closed.run_until_cancelled(async {
        tokio::select! {
            ended = served.as_mut() => return ended,
            () = connection.closing() => {}
            () = streams.idle_for(HEAD_TIMEOUT) => {}
        }
        // This waits for the client's acknowledgement, which an idle client may never send.
        served.as_mut().graceful_shutdown();
        tokio::select! {
            ended = served => ended,
            () = streams.idle_for(CLOSE_TIMEOUT) => Ok(()),
        }
    });
    if let Some(Err(error)) = ended.await {
        tracing::debug!(?error, "a connection ended");
    }
}

/// Charges for what the client may send before its body is read. Beyond the budget, dropping the body frees its buffers.
fn charge_window(
    shared: &Shared,
    sender: Sender,
    request: hyper::Request<Incoming>,
) -> hyper::Request<Body> {
    let window = u64::from(STREAM_WINDOW_BYTES);
    let declared = request.body().size_hint().upper().unwrap_or(window);
    let bytes = usize::try_from(declared.min(window)).unwrap_or(usize::MAX);
    // The connection limit bounds the small bodies of streams that get a slot.
    let may_queue = shared.slots.available_permits() < MAX_HTTP2_STREAMS as usize;
    let mut request = request.map(|body| Body::new(RequestBody(body)));
    if bytes > UNCHARGED_BYTES || (may_queue && bytes > 0) {
        let caller = shared.app.caller(sender, request.headers());
        let mut charge = caller.charge(Resource::QueuedBytes);
        let charged = charge.try_set(bytes).map(|()| Arc::new(charge));
        if charged.is_err() {
            *request.body_mut() = Body::empty();
        }
        request.extensions_mut().insert(Queued(charged));
    }
    request
}

/// Runs the streams of one connection.
#[derive(Clone)]
struct Streams {
    shared: Arc<Shared>,
    /// The slot that the connection itself holds.
    own_slot: Arc<Semaphore>,
    /// One for each further stream that runs.
    extra_slots: Arc<Mutex<Vec<OwnedSemaphorePermit>>>,
    active: watch::Sender<u32>,
    closed: CancellationToken,
}

/// A running stream's slot. Extra slots are released first, so that a watch that outlasts the other streams holds only one.
struct StreamSlot<'a>(&'a Streams);

impl Drop for StreamSlot<'_> {
    fn drop(&mut self) {
        let extra = self.0.extra_slots.lock().pop();
        if extra.is_none() {
            self.0.own_slot.add_permits(1);
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        // A stream that the client resets while it waits for a slot no longer counts toward hyper's limit. Dropping resets this one.
        if *self.active.borrow() >= 2 * MAX_HTTP2_STREAMS {
            return;
        }
        self.active.send_modify(|active| *active += 1);
        let streams = self.clone();
        let stream = Box::pin(stream);
        kvdb::task::spawn(async move {
            streams
                .closed
                .run_until_cancelled(streams.run(stream))
                .await;
            streams.active.send_modify(|active| *active -= 1);
        });
    }
}

impl Streams {
    async fn slot(&self) -> StreamSlot<'_> {
        tokio::select! {
            biased;
            Ok(slot) = self.own_slot.acquire() => slot.forget(),
            slot = self.shared.slot() => self.extra_slots.lock().extend(slot),
        }
        StreamSlot(self)
    }

    async fn run(&self, stream: impl Future<Output = ()>) {
        let _slot = self.slot().await;
        let backlog = watch::Sender::new(Backlog {
            pieces: 0,
            stall: self.shared.stall(),
        });
        let flushed = || async {
            drop(
                backlog
                    .subscribe()
                    .wait_for(|backlog| backlog.pieces == 0)
                    .await,
            );
        };
        let sent = async {
            BACKLOG.scope(backlog.clone(), stream).await;
            flushed().await;
        };
        tokio::select! {
            () = sent => return,
            () = Self::stalled(backlog.subscribe()) => {}
        }
        tracing::info!("closing stream: the client stopped reading");
        // Dropping the stream has reset it, unless its end was already queued. Then only closing the connection frees its buffers.
        if timeout(CLOSE_TIMEOUT, flushed()).await.is_err() {
            self.closed.cancel();
        }
    }

    async fn stalled(mut backlog: watch::Receiver<Backlog>) {
        loop {
            let (pieces, stall) = {
                let backlog = backlog.borrow_and_update();
                (backlog.pieces, backlog.stall.clone())
            };
            tokio::select! {
                _ = backlog.changed() => {}
                () = stall.expire(), if pieces > 0 => return,
            }
        }
    }

    async fn idle_for(&self, time: Duration) {
        let mut active = self.active.subscribe();
        loop {
            drop(active.wait_for(|active| *active == 0).await);
            if timeout(time, active.changed()).await.is_err() {
                return;
            }
        }
    }
}

/// A request's body. hyper reports a reset with `NO_ERROR` as its end, which would store a part of a value.
struct RequestBody(Incoming);

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.0).poll_frame(context)) {
            None if !self.0.is_end_stream() => Some(Err(axum::Error::new("the stream was reset"))),
            frame => frame.map(|frame| frame.map_err(axum::Error::new)),
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Splits a body into pieces that count in the backlog until hyper drops them.
struct TrackedBody {
    body: Body,
    rest: Bytes,
    backlog: watch::Sender<Backlog>,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => {
                    self.rest = frame.into_data().unwrap_or_default();
                }
                other => return Poll::Ready(other),
            }
        }
        let length = self.rest.len().min(PIECE_BYTES);
        self.backlog.send_modify(|backlog| backlog.pieces += 1);
        let piece = Piece(self.rest.split_to(length), self.backlog.clone());
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

struct Piece(Bytes, watch::Sender<Backlog>);

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.1.send_modify(|backlog| backlog.pieces -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::client::conn::http2::{Builder, SendRequest};
    use hyper_util::rt::TokioExecutor;
    use kvdb::{Key, Node, NodeOptions};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::config::HttpConfig;
    use crate::http::App;
    use crate::http::stall::Timeouts;

    const WINDOW: u32 = 1_000;

    /// One connection with a small stream window and a short stall timeout, to a server with one spare slot.
    struct Rig {
        client: SendRequest<Body>,
        served: JoinHandle<()>,
        shared: Arc<Shared>,
        stop: watch::Sender<bool>,
        node: Node,
        _directory: tempfile::TempDir,
    }

    impl Rig {
        async fn start() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let node = Node::open(NodeOptions::new(directory.path()))
                .await
                .unwrap();
            let database = node.database(&"d".parse().unwrap()).await.unwrap();
            for (key, length) in [("/large", 500_000), ("/small", 2 * WINDOW as usize)] {
                database
                    .put(&Key::parse(key).unwrap(), vec![b'x'; length])
                    .await
                    .unwrap();
            }
            let http = HttpConfig {
                listen: ([127, 0, 0, 1], 0).into(),
                tokens: Vec::new(),
            };
            let shared = Arc::new(Shared {
                app: App::new(node.clone(), &http, None),
                policy: |headers| Timeouts {
                    usual: Duration::from_millis(500),
                    ..Timeouts::of(headers)
                },
                slots: Semaphore::new(1).into(),
                crowded: watch::Sender::new(()),
            });
            let (stop, stopped) = watch::channel(false);
            let (near, far) = tokio::io::duplex(1 << 20);
            let mut connection = Connection::new(Arc::clone(&shared), stopped);
            connection.sender = Sender::NodeUser;
            let served = tokio::spawn(serve(connection, far));
            let mut builder = Builder::new(TokioExecutor::new());
            let handshake = builder
                .initial_stream_window_size(WINDOW)
                .handshake(TokioIo::new(near));
            let (client, connection) = handshake.await.unwrap();
            tokio::spawn(connection);
            Self {
                client,
                served,
                shared,
                stop,
                node,
                _directory: directory,
            }
        }

        async fn get(&self, route: &str) -> Body {
            let request = hyper::Request::get(format!("https://localhost/v1/databases/d/{route}"));
            let response = self
                .client
                .clone()
                .send_request(request.body(Body::empty()).unwrap());
            let response = response.await.unwrap();
            assert_eq!(response.status(), 200);
            Body::new(response.into_body())
        }
    }

    async fn length(body: Body) -> Option<usize> {
        Some(axum::body::to_bytes(body, usize::MAX).await.ok()?.len())
    }

    #[tokio::test]
    async fn stalled_stream_is_reset_and_idle_watch_is_kept() {
        let rig = Rig::start().await;
        let _idle = rig.get("watch").await;
        let unread = rig.get("list").await;
        drop(
            timeout(HEAD_TIMEOUT / 2, rig.shared.slots.acquire())
                .await
                .unwrap(),
        );
        assert_eq!(length(unread).await, None);
        assert_eq!(length(rig.get("keys/large").await).await, Some(500_000));
        assert_eq!(rig.node.status().watchers, 1);
    }

    #[tokio::test]
    async fn stalled_end_of_a_response_closes_the_connection() {
        let rig = Rig::start().await;
        let unread = rig.get("keys/small").await;
        timeout(HEAD_TIMEOUT / 2, rig.served)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(length(unread).await, None);
    }

    #[tokio::test]
    async fn concurrent_streams_count_toward_the_connection_limit() {
        let rig = Rig::start().await;
        let watches = (rig.get("watch").await, rig.get("watch").await);
        let mut third = pin!(rig.get("keys/small"));
        assert!(
            timeout(Duration::from_millis(200), &mut third)
                .await
                .is_err()
        );
        drop(watches);
        assert_eq!(length(third.await).await, Some(2_000));
    }

    #[tokio::test]
    async fn watch_that_outlasts_the_first_stream_holds_no_extra_slot() {
        let rig = Rig::start().await;
        let first = rig.get("watch").await;
        let _second = rig.get("watch").await;
        assert_eq!(rig.shared.slots.available_permits(), 0);
        drop(first);
        let spare = timeout(HEAD_TIMEOUT, rig.shared.slots.acquire()).await;
        assert!(spare.is_ok());
    }

    #[tokio::test]
    async fn batch_in_one_frame_per_line_is_accepted() {
        let mut rig = Rig::start().await;
        let line = |n| Ok::<_, Infallible>(format!("{{\"delete\":\"/{n}\"}}\n"));
        let body = Body::from_stream(futures::stream::iter((0..16_000).map(line)));
        let request = hyper::Request::post("https://localhost/v1/databases/d/batch")
            .header("content-type", "application/x-ndjson");
        // The request queues behind these, so its frames stay unread.
        let watches = (rig.get("watch").await, rig.get("watch").await);
        let mut response = pin!(rig.client.send_request(request.body(body).unwrap()));
        assert!(
            timeout(Duration::from_millis(500), &mut response)
                .await
                .is_err()
        );
        drop(watches);
        assert_eq!(response.await.unwrap().status(), 200);
    }

    #[tokio::test]
    async fn flood_of_queued_bodies_is_refused_beyond_the_budget() {
        const BODY_BYTES: usize = 20_000;
        let mut rig = Rig::start().await;
        let caller = rig
            .shared
            .app
            .caller(Sender::NodeUser, &axum::http::HeaderMap::new());
        let mut others = [(); 2].map(|()| caller.charge(Resource::QueuedBytes));
        for charge in &mut others {
            charge.try_set((64 << 20) - 2 * BODY_BYTES).unwrap();
        }
        // The second flood finds the first one's charges released.
        for _ in 0..2 {
            let put = |n| {
                let request =
                    hyper::Request::put(format!("https://localhost/v1/databases/d/keys/{n}"));
                rig.client
                    .send_request(request.body(Body::from(vec![1; BODY_BYTES])).unwrap())
            };
            let responses = futures::future::try_join_all(
                (0..24)
                    .map(put)
                    .map(|sent| async { sent.await.map(|response| response.status().as_u16()) }),
            );
            let statuses = responses.await.unwrap();
            assert_eq!(statuses[..4], [200; 4]);
            assert!(statuses.contains(&429), "{statuses:?}");
            for (n, _) in statuses.iter().enumerate().filter(|(_, it)| **it == 200) {
                assert_eq!(
                    length(rig.get(&format!("keys/{n}")).await).await,
                    Some(BODY_BYTES)
                );
            }
        }
    }

    #[tokio::test]
    async fn shutdown_finishes_responses_in_progress() {
        let rig = Rig::start().await;
        let body = rig.get("keys/large").await;
        rig.stop.send_replace(true);
        assert_eq!(length(body).await, Some(500_000));
        timeout(HEAD_TIMEOUT / 2, rig.served)
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn foreign_authority_and_oversized_head_are_refused() {
        let mut rig = Rig::start().await;
        for (host, padding, status) in [
            ("localhost", MAX_HEAD_BYTES / 2, 200),
            ("other.example", 1, 403),
            ("localhost", MAX_HEAD_BYTES, 431),
        ] {
            let request = hyper::Request::get(format!("https://{host}/healthz"))
                .header("padding", "x".repeat(padding));
            let response = rig
                .client
                .send_request(request.body(Body::empty()).unwrap());
            assert_eq!(response.await.unwrap().status(), status);
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn idle_connection_is_closed() {
        let rig = Rig::start().await;
        assert_eq!(length(rig.get("keys/small").await).await, Some(2_000));
        timeout(2 * HEAD_TIMEOUT, rig.served)
            .await
            .unwrap()
            .unwrap();
    }
}
