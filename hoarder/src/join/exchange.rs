//! Both ends of one request and response on `/kvdb/join/1`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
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
/// Maximum concurrent inbound requests.
const MAX_EXCHANGES: usize = 64;
/// Maximum concurrent requests from one peer, which may reach this node through several seed addresses.
const MAX_EXCHANGES_PER_PEER: usize = 2;
/// The time for transferring one message.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a request is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn accept(node: &Node) -> Result<BoxStream<'static, (PeerId, Stream)>, FleetError> {
    let incoming = node
        .streams()
        .and_then(|streams| streams.accept_queued(PROTOCOL));
    let cause = "a fleet is already running on this node".to_owned();
    incoming.ok_or(FleetError::Start { cause })
}

/// Sends a request to a connected peer.
pub(super) async fn request(
    node: &Node,
    peer: PeerId,
    request: &Request,
) -> Result<SignedResponse, String> {
    let exchange = async {
        let mut streams = node.streams().ok_or("this node has no network")?;
        let mut stream = streams.open_passive(peer, PROTOCOL).await?;
        let sent = send(&mut stream, &request.encode()).await;
        sent.map_err(|error| error.to_string())?;
        let response = receive(&mut stream).await.ok_or("the connection closed")?;
        SignedResponse::decode(response).map_err(|error| error.to_string())
    };
    let response = timeout(DEFAULT_DEADLINE + IO_TIMEOUT, exchange).await;
    response.map_err(|_| "the request timed out")?
}

/// Serves inbound streams until the node closes. A peer's surplus streams are dropped; cancelling its older exchanges instead
/// could interrupt a vote that is being written.
pub(super) async fn serve<F: Future<Output = Option<SignedResponse>>>(
    node: &Node,
    incoming: BoxStream<'static, (PeerId, Stream)>,
    handle: impl Fn(PeerId, Request) -> F,
) {
    let mut slots = Slots::default();
    let handle = &handle;
    let exchanges = incoming.for_each_concurrent(MAX_EXCHANGES, |(peer, stream)| {
        let slot = slots.take(peer);
        async move {
            if let Some(_slot) = slot {
                respond(node, peer, stream, |request| handle(peer, request)).await;
            }
        }
    });
    exchanges.await;
}

/// Counts each peer's running exchanges.
#[derive(Default)]
struct Slots(BTreeMap<PeerId, Weak<()>>);

impl Slots {
    /// Dropping the result frees the slot.
    fn take(&mut self, peer: PeerId) -> Option<Arc<()>> {
        self.0.retain(|_, held| held.strong_count() > 0);
        let held = self.0.entry(peer).or_default();
        let slot = held.upgrade().unwrap_or_default();
        *held = Arc::downgrade(&slot);
        (held.strong_count() <= MAX_EXCHANGES_PER_PEER).then_some(slot)
    }
}

/// Serves an inbound stream. After any failure the requester retries.
async fn respond<F: Future<Output = Option<SignedResponse>>>(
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
