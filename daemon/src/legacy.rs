//! Client of `/kvdb/fleet-http/1`, which carries one HTTP request per peer stream.
//!
//! It reaches members that are too old to serve siblings, stats, waits and drains over hoarder's
//! read protocol.

use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, header};
use hoarder::read::{ForwardingStats, Served};
use hyper_util::rt::TokioIo;
use kvdb::{PeerId, Streams};
use kvdb_client::limits::MAX_LINE_BYTES;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::limits::{BODY_TIMEOUT, FORWARD_HEAD_TIMEOUT, MAX_FORWARDED};
use crate::problem::{Code, Problem};

pub(crate) const PROTOCOL: &str = "/kvdb/fleet-http/1";
/// Response header with which a member that does not hold the database names those that do.
pub(crate) const HOLDERS: &str = "kvdb-holders";
/// Attempts per member. libp2p-stream drops some inbound streams of a burst.
const ATTEMPTS: usize = 3;

pub(crate) struct Client {
    streams: Streams,
    slots: Semaphore,
    stats: Mutex<ForwardingStats>,
}

/// An idempotent request: a POST if it has a body, otherwise a GET.
pub(crate) struct Call {
    pub(crate) target: String,
    pub(crate) body: Option<Vec<u8>>,
    /// How long the request asks the member to wait.
    pub(crate) wait: Duration,
}

/// A member's response: a document or a problem.
type Outcome<T> = Served<Result<T, Problem>>;

impl Client {
    pub(crate) fn new(streams: Streams) -> Self {
        Self {
            streams,
            slots: Semaphore::new(MAX_FORWARDED),
            stats: Mutex::default(),
        }
    }

    /// The counts of requests sent and received over this protocol.
    pub(crate) fn stats(&self) -> MutexGuard<'_, ForwardingStats> {
        self.stats.lock()
    }

    /// Tries each member in turn until one serves the call.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        members: &[PeerId],
        call: &Call,
    ) -> Result<Outcome<T>, Problem> {
        let Ok(_slot) = self.slots.try_acquire() else {
            let detail =
                format!("reached the limit of {MAX_FORWARDED} forwarded requests; retry later");
            return Err(Problem::new(Code::TooManyStreams, detail).with_limit(MAX_FORWARDED));
        };
        for &peer in members {
            for _ in 0..ATTEMPTS {
                match self.exchange(peer, call).await {
                    Ok(Some(outcome)) => {
                        self.stats().answered += 1;
                        return Ok(outcome);
                    }
                    Ok(None) => {
                        self.stats().stale_view += 1;
                        break;
                    }
                    Err(error) => {
                        self.stats().missed += 1;
                        tracing::debug!(%peer, %error, "forwarded request failed");
                        if error.is::<tokio::time::error::Elapsed>() {
                            break;
                        }
                    }
                }
            }
        }
        let detail = "no member that can serve the request responded; retry, or see `kvdb members`";
        Err(Problem::new(Code::NotReady, detail))
    }

    /// Returns `None` if the member does not hold the database.
    async fn exchange<T: DeserializeOwned>(
        &self,
        peer: PeerId,
        call: &Call,
    ) -> Result<Option<Outcome<T>>, BoxError> {
        let mut streams = self.streams.clone();
        let stream = timeout(FORWARD_HEAD_TIMEOUT, streams.open_passive(peer, PROTOCOL)).await??;
        let io = TokioIo::new(stream.compat());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        let request = Request::builder()
            .method(call.body.as_ref().map_or(Method::GET, |_| Method::POST))
            .uri(&call.target)
            .header(header::HOST, "member")
            .body(Body::from(call.body.clone().unwrap_or_default()))?;
        let response = sender.send_request(request);
        let response = timeout(FORWARD_HEAD_TIMEOUT + call.wait, response).await??;
        let (head, body) = response.into_parts();
        if head.headers.contains_key(HOLDERS) {
            return Ok(None);
        }
        let body = timeout(BODY_TIMEOUT, to_bytes(Body::new(body), MAX_LINE_BYTES)).await??;
        Ok(Some(Served {
            value: if head.status.is_success() {
                Ok(serde_json::from_slice(&body)?)
            } else {
                Err(serde_json::from_slice(&body)?)
            },
            served_by: peer,
            stale: head.headers.contains_key("kvdb-stale"),
        }))
    }
}
