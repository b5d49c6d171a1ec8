//! Streams of `/kvdb/access/`. Each side sends one message and closes its half.

use std::time::Duration;

use hoarder_proto::internal::{HOLD_PROTOCOL, HOLD_TIME, LongPoll, PollReply, Request, Response};
use hoarder_proto::replicas::{MAX_POLL_BYTES, MAX_STANDING_BYTES, POLL_TIMEOUT, PROTOCOL};
use kvdb::internal::Exchange;
use kvdb::{Node, PeerId};

pub(super) const POLL: Exchange = Exchange {
    protocol: PROTOCOL,
    request_bytes: MAX_POLL_BYTES,
    response_bytes: MAX_STANDING_BYTES,
    timeout: POLL_TIMEOUT,
};

/// The time for the messages of a long poll, which may wait behind data on a slow link.
const TRANSFER_TIME: Duration = Duration::from_secs(90);

pub(super) const LONG_POLL: Exchange = Exchange {
    protocol: HOLD_PROTOCOL,
    request_bytes: 2 * MAX_POLL_BYTES,
    timeout: HOLD_TIME.saturating_add(TRANSFER_TIME),
    ..POLL
};

/// Sends a replica's poll; `None` if the member does not respond.
pub(crate) async fn long_poll(node: &Node, member: PeerId, long: LongPoll) -> Option<PollReply> {
    let timeout = long.known.map_or(TRANSFER_TIME, |_| LONG_POLL.timeout);
    let exchange = Exchange {
        timeout,
        ..LONG_POLL
    };
    let streams = node.streams()?;
    let request = long.encode();
    PollReply::decode(&exchange.try_call(&streams, member, &request).await?).ok()
}

/// Asks a member for this node's standing; `None` if it does not respond.
pub(crate) async fn poll(node: &Node, member: PeerId, poll: &Request) -> Option<Response> {
    Response::decode(&POLL.call(node.streams()?, member, &poll.encode()).await?).ok()
}
