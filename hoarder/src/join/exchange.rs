//! Both ends of one request and response on `/kvdb/join/1`.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{AsyncReadExt as _, StreamExt as _};
use hoarder_proto::join::{MAX_REQUEST_BYTES, Request, SignedResponse};
use kvdb::{Node, PeerId, Stream};
use tokio::time::timeout;

use crate::FleetError;
use crate::driver::{receive, send};
use crate::limits::DEFAULT_DEADLINE;

const PROTOCOL: &str = "/kvdb/join/1";
/// Most requests that a node serves at once.
pub(super) const MAX_EXCHANGES: usize = 64;
/// The time for transferring one message.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a request is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn accept(node: &Node) -> Result<BoxStream<'static, (PeerId, Stream)>, FleetError> {
    let incoming = node
        .streams()
        .and_then(|mut streams| streams.accept(PROTOCOL));
    let cause = "a fleet is already running on this node".to_owned();
    Ok(incoming.ok_or(FleetError::Start { cause })?.boxed())
}

/// Sends a request to a connected peer.
pub(super) async fn request(
    node: &Node,
    peer: PeerId,
    request: &Request,
) -> Result<SignedResponse, String> {
    let exchange = async {
        let mut streams = node.streams().ok_or("this node has no network")?;
        let mut stream = streams.open(peer, PROTOCOL).await?;
        let sent = send(&mut stream, &request.encode()).await;
        sent.map_err(|error| error.to_string())?;
        let response = receive(&mut stream).await.ok_or("the connection closed")?;
        SignedResponse::decode(response).map_err(|error| error.to_string())
    };
    let response = timeout(DEFAULT_DEADLINE + IO_TIMEOUT, exchange).await;
    response.map_err(|_| "the request timed out")?
}

/// Serves an inbound stream. After any failure the requester retries.
pub(super) async fn respond<F: Future<Output = Option<SignedResponse>>>(
    node: &Node,
    peer: PeerId,
    mut stream: Stream,
    handle: impl FnOnce(Request) -> F,
) -> Option<()> {
    // Admission reconnects the peer, which must first have read the response and closed the stream.
    let _pin = node.pin_connection(peer);
    let mut bounded = (&mut stream).take(MAX_REQUEST_BYTES);
    let request = timeout(IO_TIMEOUT, receive(&mut bounded)).await.ok()??;
    let response = handle(Request::decode(request).ok()?).await?;
    let finish = async {
        send(&mut stream, &response.encode()).await.ok()?;
        stream.read(&mut [0]).await.ok().map(drop)
    };
    timeout(IO_TIMEOUT, finish).await.ok()?
}
