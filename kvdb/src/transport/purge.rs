//! Streams of `/kvdb/purge/1`: a request up to the end of the stream, then a one-byte response.

use std::time::Duration;

use kvdb_proto::purge::{MAX_REQUEST_BYTES, MAX_REQUESTS, PROTOCOL, PurgeState, Request};
use libp2p::PeerId;

use super::exchange::Exchange;
use super::{OpenError, Streams};

const PURGE: Exchange = Exchange {
    protocol: PROTOCOL,
    request_bytes: MAX_REQUEST_BYTES,
    response_bytes: 1,
    timeout: Duration::from_secs(5),
};

/// Sends a request and returns the peer's progress.
pub(crate) async fn send(streams: Streams, peer: PeerId, request: &Request) -> PurgeState {
    match PURGE
        .ask(&streams, peer, &request.encode())
        .await
        .as_deref()
    {
        Ok([code]) => PurgeState::from_code(*code).unwrap_or(PurgeState::Unreachable),
        Err(OpenError::Unsupported(_)) => PurgeState::Unsupported,
        _ => PurgeState::Unreachable,
    }
}

/// Registers the protocol and returns the future that serves it. The handler refuses a request with `None`.
pub(crate) fn serve<F: Future<Output = PurgeState>, H: Fn(PeerId, Request) -> Option<F>>(
    streams: &Streams,
    handler: H,
) -> impl Future<Output = ()> + use<F, H> {
    PURGE.serve(streams, MAX_REQUESTS, move |peer, bytes| {
        let state = Request::decode(bytes).and_then(|request| handler(peer, request));
        async { Some(vec![state?.await.code()].into()) }
    })
}
