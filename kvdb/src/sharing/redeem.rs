//! Drives a [`Redemption`], on the node that wants to subscribe.

use std::time::Duration;

use crate::Node;
use crate::transport::OpenError as StreamError;
use crdt::{Backoff, Zip215};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kvdb_proto::internal::find_lookup_failure;
use kvdb_sharing::{
    GroupError, GroupProtocol, REDEEM_TIMEOUT, Redeemer, Redemption, RedemptionStep, Response,
    Ticket, TicketAdmission,
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::messages::{FIRST_TIMEOUT, ask};

/// The delay between attempts to reach a writer.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Asks the ticket's writers for admission.
pub(super) async fn redeem(node: &Node, ticket: &Ticket) -> Result<TicketAdmission, GroupError> {
    let me = node.peer_id();
    if let Some(admission) = TicketAdmission::enclosed(ticket, &me, &mut Zip215(rand::rng()))? {
        return Ok(admission);
    }
    let mut redemption = Redemption::new(ticket, &me)?;
    node.admit_guests(true).await;
    // If another ticket of the same writer is redeemed meanwhile, the node would reconnect to the writer and lose a request.
    let pin = |peer| node.pin_connection(peer);
    let _pins: Vec<_> = redemption.writers().map(pin).collect();
    let began = crate::clock::now();
    // The error of the latest dial to the issuer.
    let dial_error = &Mutex::new(None::<String>);
    let mut has_response = false;
    let mut calls = FuturesUnordered::new();
    loop {
        match redemption.step(began.elapsed()) {
            RedemptionStep::Ask(writer) => {
                let errors = (writer.peer == ticket.issuer).then_some(dial_error);
                calls.push(async move {
                    (writer.peer, ask_until_response(node, &writer, errors).await)
                });
            }
            RedemptionStep::Wait(until) => tokio::select! {
                biased;
                Some((by, response)) = calls.next() => {
                    has_response = true;
                    redemption.responded(by, response, began.elapsed());
                }
                () = sleep(until.saturating_sub(began.elapsed())) => {}
            },
            RedemptionStep::Done(Err(error)) if !has_response => {
                let latest = dial_error.lock().take();
                return Err(latest.as_deref().and_then(unresolved).unwrap_or(error));
            }
            RedemptionStep::Done(outcome) => return outcome,
        }
    }
}

/// The error for a dial whose lookup has failed. The usual advice about the issuer and its firewall would not help.
fn unresolved(dial_error: &str) -> Option<GroupError> {
    let lookup = find_lookup_failure(dial_error)?;
    let cause = format!(
        "cannot reach the ticket's issuer: {lookup}; check this host's network and name server"
    );
    Some(GroupError::Unreachable { cause })
}

/// Retries until the writer responds. Tries an existing connection first, because a new one may be closed as a duplicate while it
/// carries the request.
async fn ask_until_response(
    node: &Node,
    writer: &Redeemer,
    dial_error: Option<&Mutex<Option<String>>>,
) -> Response {
    let mut limit = Backoff::new(FIRST_TIMEOUT, REDEEM_TIMEOUT);
    let mut logged = None;
    let mut pause = Duration::ZERO;
    loop {
        match timeout(limit.delay(), ask_once(node, writer)).await {
            Ok(Ok(response)) => return response,
            Ok(Err(_)) => sleep(std::mem::replace(&mut pause, RETRY_INTERVAL)).await,
            Err(_) => limit.increase(),
        }
        let dialled = node.connect_any(writer.peer, &writer.addresses).await;
        if let Some(latest) = dial_error {
            *latest.lock() = dialled.as_ref().err().cloned();
        }
        if let Err(cause) = dialled
            && logged.as_ref() != Some(&cause)
        {
            tracing::info!(peer = %writer.peer, cause, "cannot reach a ticket's writer yet");
            logged = Some(cause);
        }
    }
}

async fn ask_once(node: &Node, writer: &Redeemer) -> Result<Response, StreamError> {
    let mut response = Err(StreamError::Unreachable);
    for protocol in GroupProtocol::ALL {
        response = ask(node, writer.peer, protocol, &writer.request).await;
        if !matches!(response, Err(StreamError::Unsupported(_))) {
            break;
        }
    }
    response
}
