//! Streams of `/kvdb/access/1`. Each side sends one message and closes its half.

use hoarder_proto::internal::{Request, Response};
use hoarder_proto::replicas::{MAX_POLL_BYTES, MAX_STANDING_BYTES, POLL_TIMEOUT, PROTOCOL};
use kvdb::internal::Exchange;
use kvdb::{Node, PeerId};

pub(super) const POLL: Exchange = Exchange {
    protocol: PROTOCOL,
    request_bytes: MAX_POLL_BYTES,
    response_bytes: MAX_STANDING_BYTES,
    timeout: POLL_TIMEOUT,
};

/// Asks a member for this node's standing; `None` if it does not respond.
pub(crate) async fn poll(node: &Node, member: PeerId, poll: &Request) -> Option<Response> {
    Response::decode(&POLL.call(node.streams()?, member, &poll.encode()).await?).ok()
}
