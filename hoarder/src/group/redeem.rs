//! The bearer's side of a ticket.

use std::time::Duration;

use hoarder_proto::internal::group::{
    GroupError, GroupProtocol, Request, Response, Ticket, TicketAdmission,
};
use kvdb::Node;
use kvdb::internal::StreamError;
use tokio::time::{sleep, timeout};

use super::messages::ask;
use crate::join::connect;

/// How long a node retries an unreachable issuer. It is below the clients' timeouts.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn redeem(node: &Node, ticket: &Ticket) -> Result<TicketAdmission, GroupError> {
    if ticket.issuer == node.peer_id() {
        return Err(GroupError::OwnTicket);
    }
    node.admit_guests(true).await;
    let request = Request::redeem(ticket, &node.peer_id());
    let mut last = "the dial timed out".to_owned();
    let attempts = async {
        loop {
            last = match attempt(node, ticket, &request).await {
                Ok(Some(Response::Admitted(roster, target))) => {
                    return Ok(TicketAdmission { roster, target });
                }
                Ok(Some(Response::Unavailable)) => {
                    let cause = format!(
                        "the ticket's issuer {} cannot open its copy of {}; see `kvdb status` there, or get a ticket from another subscriber",
                        ticket.issuer, ticket.database
                    );
                    return Err(GroupError::Unreachable { cause });
                }
                Ok(Some(Response::Refused(refusal))) => return Err(refusal.into()),
                Ok(_) => "it does not respond; check its disk and its log".to_owned(),
                Err(cause) => cause,
            };
            sleep(RETRY_INTERVAL).await;
        }
    };
    let outcome = timeout(TIMEOUT, attempts).await;
    outcome.map_err(|_| GroupError::Unreachable {
        cause: format!(
            "cannot reach the ticket's issuer {}: {last}; start it, or get a ticket from another subscriber",
            ticket.issuer
        ),
    })?
}

/// Prefers an existing connection, because a further one may be closed as surplus with the request on it.
async fn attempt(
    node: &Node,
    ticket: &Ticket,
    request: &Request,
) -> Result<Option<Response>, String> {
    if let Some(response) = ask_issuer(node, ticket, request).await {
        return Ok(Some(response));
    }
    connect(node, ticket.issuer, &ticket.addresses).await?;
    Ok(ask_issuer(node, ticket, request).await)
}

async fn ask_issuer(node: &Node, ticket: &Ticket, request: &Request) -> Option<Response> {
    match ask(node, ticket.issuer, GroupProtocol::V2, request).await {
        Err(StreamError::Unsupported(_)) => ask(node, ticket.issuer, GroupProtocol::V1, request)
            .await
            .ok(),
        response => response.ok(),
    }
}
