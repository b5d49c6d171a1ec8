//! Redeems a ticket, on the node that wants to subscribe.

use std::time::Duration;

use crate::Node;
use crate::transport::OpenError as StreamError;
use crdt::{Backoff, Zip215};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kvdb_sharing::{
    GroupError, GroupProtocol, Redeemer, Response, Ticket, TicketAdmission, TicketReach,
};
use tokio::time::{sleep, timeout};

use super::messages::{FIRST_TIMEOUT, ask};

/// How long a node retries unreachable writers. It is below the clients' timeouts.
const REDEEM_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between attempts, and the head start of each writer over the next.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Asks the ticket's writers for admission. The first writer that admits or refuses this node decides.
pub(super) async fn redeem(node: &Node, ticket: &Ticket) -> Result<TicketAdmission, GroupError> {
    let enclosed = TicketAdmission::enclosed(ticket, &node.peer_id(), &mut Zip215(rand::rng()))?;
    if let Some(admission) = enclosed {
        return Ok(admission);
    }
    let mut cause = TicketReach::of(ticket).ok_or(GroupError::Ticket)?.failure();
    node.admit_guests(true).await;
    let mut calls = FuturesUnordered::new();
    for (rank, writer) in (0..).zip(Redeemer::all(ticket, &node.peer_id())) {
        calls.push(async move {
            sleep(RETRY_INTERVAL * rank).await;
            (writer.peer, ask_until_response(node, &writer).await)
        });
    }
    let decision = async {
        loop {
            let (by, response) = calls.next().await?;
            let name = &ticket.database;
            cause = match response {
                Response::Admitted(roster, target) => {
                    return Some(Ok(TicketAdmission { by, roster, target }));
                }
                Response::Refused(refusal) => return Some(Err(refusal.into())),
                Response::Unavailable => format!(
                    "the writer {by} cannot open its copy of {name}; see `kvdb status` there, or get a ticket from another subscriber"
                ),
                _ => format!(
                    "the writer {by} cannot redeem the ticket for its issuer, because it has left, was restored, or has missed a change of the group; \
                     start the issuer, or get a ticket from another subscriber"
                ),
            };
            // Give up if the issuer cannot admit this node. Another writer would admit it, but without the writes that only the issuer has.
            if by == ticket.issuer {
                return None;
            }
        }
    };
    let decided = timeout(REDEEM_TIMEOUT, decision).await.ok().flatten();
    decided.unwrap_or(Err(GroupError::Unreachable { cause }))
}

/// Retries until the writer responds. Tries an existing connection first, because a new one may be closed as a duplicate while it
/// carries the request.
async fn ask_until_response(node: &Node, writer: &Redeemer) -> Response {
    let mut limit = Backoff::new(FIRST_TIMEOUT, REDEEM_TIMEOUT);
    let mut logged = None;
    // If another ticket of the same writer is redeemed meanwhile, the node would reconnect to the writer and lose this request.
    let _pin = node.pin_connection(writer.peer);
    let mut pause = Duration::ZERO;
    loop {
        match timeout(limit.delay(), ask_once(node, writer)).await {
            Ok(Ok(response)) => return response,
            Ok(Err(_)) => sleep(std::mem::replace(&mut pause, RETRY_INTERVAL)).await,
            Err(_) => limit.increase(),
        }
        if let Err(cause) = node.connect_any(writer.peer, &writer.addresses).await
            && logged.as_ref() != Some(&cause)
        {
            tracing::info!(peer = %writer.peer, cause, "cannot reach a ticket's writer yet");
            logged = Some(cause);
        }
    }
}

async fn ask_once(node: &Node, writer: &Redeemer) -> Result<Response, StreamError> {
    match ask(node, writer.peer, GroupProtocol::V2, &writer.request).await {
        Err(StreamError::Unsupported(_)) => {
            ask(node, writer.peer, GroupProtocol::V1, &writer.request).await
        }
        response => response,
    }
}
