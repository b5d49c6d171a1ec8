//! Streams of `/kvdb/purge/1`: a request up to the end of the stream, then a one-byte response.

use std::time::Duration;

use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use kvdb_proto::purge::{MAX_REQUEST_BYTES, MAX_REQUESTS, PROTOCOL, PurgeState, Request};
use libp2p::{PeerId, Stream};
use tokio::time::timeout;

use super::{OpenError, Streams};

/// Time limit for one exchange.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request and returns the peer's progress.
pub(crate) async fn send(streams: Streams, peer: PeerId, request: &Request) -> PurgeState {
    let exchange = async {
        let mut stream = match streams.negotiate(peer, PROTOCOL).await {
            Err(OpenError::Unsupported(_)) => return Some(PurgeState::Unsupported),
            opened => opened.ok()?,
        };
        stream.write_all(&request.encode()).await.ok()?;
        stream.close().await.ok()?;
        let mut code = [0];
        stream.read_exact(&mut code).await.ok()?;
        PurgeState::from_code(code[0])
    };
    timeout(TIMEOUT, exchange)
        .await
        .ok()
        .flatten()
        .unwrap_or(PurgeState::Unreachable)
}

/// Registers the protocol and returns the future that serves it. The handler refuses a request with `None`.
pub(crate) fn serve<F: Future<Output = PurgeState>, H: Fn(PeerId, Request) -> Option<F>>(
    streams: &Streams,
    handler: H,
) -> impl Future<Output = ()> + use<F, H> {
    let incoming = streams.accept_queued(PROTOCOL);
    async move {
        let Some(incoming) = incoming else { return };
        let handler = &handler;
        incoming
            .for_each_concurrent(MAX_REQUESTS, |(peer, stream)| async move {
                if timeout(TIMEOUT, respond(stream, |request| handler(peer, request))).await != Ok(Some(())) {
                    tracing::debug!(%peer, "dropping an invalid, refused or interrupted purge request");
                }
            })
            .await;
    }
}

async fn respond<F: Future<Output = PurgeState>>(
    mut stream: Stream,
    handler: impl Fn(Request) -> Option<F>,
) -> Option<()> {
    let mut bytes = Vec::new();
    (&mut stream)
        .take(MAX_REQUEST_BYTES)
        .read_to_end(&mut bytes)
        .await
        .ok()?;
    let state = handler(Request::decode(bytes.into())?)?.await;
    stream.write_all(&[state.code()]).await.ok()?;
    stream.close().await.ok()
}
