//! One client connection: its share of the server's limits, and HTTP/1.1.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::HeaderMap;
use futures::FutureExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::app::App;
use super::head_timer::HeadTimer;
use super::stall::{Pending, Stall, StallGuard, Timeouts};
use crate::limits::{HEAD_TIMEOUT, MAX_HEAD_BYTES, NEW_CONNECTION_GRACE};
use crate::service::Sender;

/// Chooses the write timeouts from a response's headers.
pub(super) type StallPolicy = fn(&HeaderMap) -> Timeouts;

/// What the connections of a server share.
pub(super) struct Shared {
    pub(super) app: App,
    pub(super) policy: StallPolicy,
    pub(super) slots: Arc<Semaphore>,
    /// Signals that a client is waiting for a slot.
    pub(super) crowded: watch::Sender<()>,
}

impl Shared {
    pub(super) fn stall(&self) -> Stall {
        let service = &self.app.service;
        Stall::new(
            service.demand.clone(),
            self.crowded.clone(),
            service.stopping.clone(),
        )
    }

    /// Waits for a connection slot. At the limit, idle connections are closed to free theirs.
    pub(super) async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        if self.slots.available_permits() == 0 {
            let times = self.app.service.metrics.connections_waited.inc() + 1;
            if times.is_power_of_two() {
                tracing::warn!(
                    times,
                    limit = self.app.service.budget.connections,
                    "reached the limit of HTTP connections; closing idle ones and queuing new ones"
                );
            }
        }
        let signal = async {
            loop {
                self.crowded.send_replace(());
                sleep(NEW_CONNECTION_GRACE).await;
            }
        };
        tokio::select! {
            biased;
            // The semaphore is never closed.
            slot = tokio::task::unconstrained(Arc::clone(&self.slots).acquire_owned()) => slot.ok(),
            never = signal => never,
        }
    }
}

/// The server's connection slots, for another front end that shares them.
#[derive(Clone)]
pub(crate) struct ConnectionSlots(pub(super) Arc<Shared>);

impl ConnectionSlots {
    /// Waits for a slot, and closes idle HTTP connections if there is none.
    pub(crate) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.0.slot().await
    }
}

pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) client: Option<SocketAddr>,
    pub(super) sender: Sender,
    stopped: watch::Receiver<bool>,
    crowded: watch::Receiver<()>,
    accepted: Instant,
}

impl Connection {
    pub(super) fn new(shared: Arc<Shared>, stopped: watch::Receiver<bool>) -> Self {
        let crowded = shared.crowded.subscribe();
        Self {
            shared,
            client: None,
            sender: Sender::Unknown,
            stopped,
            crowded,
            accepted: Instant::now(),
        }
    }

    /// Resolves when the connection must close after its current requests.
    pub(super) async fn closing(&mut self) {
        let displaced = async {
            while self.crowded.changed().await.is_ok()
                && self.accepted.elapsed() < NEW_CONNECTION_GRACE
            {}
        };
        tokio::select! {
            _ = self.stopped.wait_for(|stop| *stop) => {}
            () = displaced => {}
        }
    }

    pub(super) async fn serve_http1(mut self, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let Shared { app, policy, .. } = &*Arc::clone(&self.shared);
        let client = self.client;
        let sender = self.sender;
        let (stream, stall) = StallGuard::new(stream, self.shared.stall());
        let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| async {
            stall.lock().begin(Pending::of(&request));
            // An empty body needs no allocation.
            let request = request.map(|body| {
                if hyper::body::Body::is_end_stream(&body) {
                    Body::empty()
                } else {
                    Body::new(body)
                }
            });
            let mut response = app.answer(client, sender, request).await;
            stall
                .lock()
                .respond(policy(response.headers()), &mut response);
            Ok::<_, Infallible>(response)
        });
        let connection = http1::Builder::new()
            .timer(HeadTimer::default())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        let ended = tokio::select! {
            // A request that has arrived is read first, so that it is served before the connection closes.
            biased;
            ended = connection.as_mut() => ended,
            () = self.closing() => {
                // Closes after the current request, or at once if there is none.
                connection.as_mut().graceful_shutdown();
                // hyper takes a part of the first head for a request in progress.
                let delays_stop = stall.lock().delays_stop();
                tokio::select! {
                    biased;
                    ended = connection => ended,
                    false = delays_stop.map(|()| stall.lock().has_had_request()) => Ok(()),
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection ended");
        }
    }
}
