//! Carries the groups' requests and responses.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::transport::{Exchange, OpenError as StreamError};
use crate::{DatabaseName, Node, PeerId, Stream};
use crdt::Backoff;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use kvdb_sharing::{GroupProtocol, MAX_MESSAGE_BYTES, MAX_SERVED, Request, Response, Slots};
use tokio::time::{sleep, timeout};

use super::RETRY_DELAY;
use super::driver::Driver;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The first timeout of a request, which each retry doubles. It is short because sync waits for the exchange, and a request is lost
/// if its connection is closed as a duplicate.
pub(super) const FIRST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum consecutive requests to one peer in an exchange.
const MAX_CALLS: usize = 6;
/// How long a connection stays pinned after a response. Admitting a guest reconnects it, and the guest must read the response first.
const LINGER: Duration = Duration::from_millis(200);

fn limits(protocol: GroupProtocol) -> Exchange {
    Exchange {
        protocol: protocol.name(),
        request_bytes: MAX_MESSAGE_BYTES,
        response_bytes: MAX_MESSAGE_BYTES,
        timeout: TIMEOUT,
    }
}

/// Sends a request to a connected peer.
pub(super) async fn ask(
    node: &Node,
    peer: PeerId,
    protocol: GroupProtocol,
    request: &Request,
) -> Result<Response, StreamError> {
    let streams = node.streams().ok_or(StreamError::Unreachable)?;
    let response = limits(protocol)
        .ask(&streams, peer, &request.encode())
        .await?;
    Response::decode(response).ok_or(StreamError::Unreachable)
}

/// Exchanges rosters with a peer. `None` if the last call has failed.
pub(super) async fn exchange(driver: Arc<Driver>, name: DatabaseName, peer: PeerId) -> Option<()> {
    let mut limit = Backoff::new(FIRST_TIMEOUT, TIMEOUT);
    let mut has_response = false;
    for _ in 0..MAX_CALLS {
        let Some(call) = driver.group(&name).await.and_then(|it| it.request(&peer)) else {
            return Some(());
        };
        let response = timeout(
            limit.delay(),
            ask(&driver.node, peer, call.protocol, &call.request),
        )
        .await;
        has_response = matches!(response, Ok(Ok(_)));
        let handled = driver.update_group(&name, |group, host| {
            match response {
                Ok(Ok(response)) => group.responded(peer, &call, response, host),
                Ok(Err(StreamError::Unsupported(_))) => group.unsupported(&peer, &call),
                _ => limit.increase(),
            }
            Ok(())
        });
        handled.await.ok()?;
        if !has_response {
            sleep(RETRY_DELAY).await;
        }
    }
    has_response.then_some(())
}

async fn respond(
    driver: Arc<Driver>,
    peer: PeerId,
    protocol: GroupProtocol,
    request: Request,
) -> Option<Response> {
    let Some(name) = driver.name_of(request.group()).await else {
        return Some(request.refusal());
    };
    let responded = driver.update_group(&name, |group, host| {
        let response = group.respond(peer, protocol, &request, host);
        Ok((response, group.request(&peer).is_some()))
    });
    let (response, is_due) = responded.await.ok()?;
    match response {
        Response::Admitted(..) => driver.hurry(),
        // Sync with the peer waits until this node has sent its own request too.
        Response::Equal | Response::Agreed(_) if is_due => driver.hurry(),
        Response::Roster(_) | Response::Difference { .. } | Response::Removed(..) => {
            driver.mark_changed();
        }
        _ => {}
    }
    Some(response)
}

pub(super) async fn serve(
    driver: Weak<Driver>,
    protocol: GroupProtocol,
    incoming: BoxStream<'static, (PeerId, Stream)>,
) {
    let guests = &parking_lot::Mutex::new(Slots::of_guests());
    let subscribers = &parking_lot::Mutex::new(Slots::of_subscribers());
    let serve_one = |(peer, stream)| {
        let driver = driver.clone();
        async move {
            let is_guest = driver
                .upgrade()
                .is_some_and(|driver| !driver.node.access(&peer).replicates());
            let slots = if is_guest { guests } else { subscribers };
            if !slots.lock().take(peer) {
                return;
            }
            let _pin = driver.upgrade().map(|it| it.node.pin_connection(peer));
            let handle = |peer, bytes| async move {
                let driver = driver.upgrade()?;
                let request = Request::decode(bytes)?;
                // In a task, so that the exchange's timeout cannot interrupt an update.
                let response = tokio::spawn(respond(driver, peer, protocol, request));
                Some(response.await.ok()??.encode())
            };
            limits(protocol).respond(peer, stream, handle).await;
            // A subscriber may have many more requests, one for each database, so its slot does not linger.
            if !is_guest {
                slots.lock().release(peer);
            }
            sleep(LINGER).await;
            if is_guest {
                slots.lock().release(peer);
            }
        }
    };
    incoming.for_each_concurrent(MAX_SERVED, serve_one).await;
}
