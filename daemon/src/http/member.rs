//! Serves `/kvdb/fleet-http/1`, over which older members forward reads and drain requests.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderValue, Request};
use futures::StreamExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kvdb::{PeerId, Stream, Streams};
use tokio::sync::watch;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::dispatch::dispatch;
use super::response::SERVED_BY;
use super::stall::{Stall, StallGuard, Timeouts};
use crate::legacy::PROTOCOL;
use crate::limits::{FORWARD_HEAD_TIMEOUT, MAX_HEAD_BYTES};
use crate::service::{Caller, Service};

/// Accepts streams until the node closes. `id` names this member in responses.
pub(super) fn listen(mut streams: Streams, service: Arc<Service>, id: HeaderValue) {
    let Some(mut incoming) = streams.accept(PROTOCOL) else {
        return tracing::error!("{PROTOCOL} already has a handler");
    };
    kvdb::task::spawn(async move {
        // Await nothing else here: libp2p-stream drops inbound streams while one is waiting.
        while let Some((peer, stream)) = incoming.next().await {
            kvdb::task::spawn(serve(peer, stream, Arc::clone(&service), id.clone()));
        }
    });
}

async fn serve(peer: PeerId, stream: Stream, service: Arc<Service>, id: HeaderValue) {
    let stall = Stall::new(service.demand.clone(), watch::Sender::new(()));
    let (stream, stall) = StallGuard::new(stream.compat(), stall);
    let Some(caller) = Caller::member(service, peer).await else {
        return;
    };
    let handler = service_fn(|request: Request<Incoming>| async {
        let (_, mut response) = dispatch(Ok(caller.clone()), request.map(Body::new), None).await;
        response.headers_mut().insert(SERVED_BY, id.clone());
        stall.lock().timeouts = Timeouts::of(response.headers());
        Ok::<_, Infallible>(response)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(FORWARD_HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), handler)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "request from a member was interrupted");
    }
}
