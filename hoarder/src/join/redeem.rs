//! The joiner's side of an invitation.

use std::time::Duration;

use hoarder_proto::join::{JoinRefusal, Request, Response, Roster, Token};
use kvdb::Node;
use kvdb_proto::discovery::HANDSHAKE_HINT;
use kvdb_sharing::TicketReach;
use tokio::time::{sleep, timeout};

use super::JoinError;
use super::exchange::{self, RETRY_INTERVAL};
use crate::MemberName;

/// How long a joiner retries an unavailable issuer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn redeem(
    node: &Node,
    token: &Token,
    name: Option<MemberName>,
) -> Result<Roster, JoinError> {
    let request = Request::Redeem(token.secret.prove(&node.peer_id(), &token.issuer), name);
    let mut last = None;
    let attempts = async {
        loop {
            match attempt(node, token, &request).await {
                Ok(response) => return response,
                Err(cause) if last.as_ref() == Some(&cause) => {}
                Err(cause) => {
                    tracing::warn!(issuer = %token.issuer, cause, "cannot join yet; retrying");
                    last = Some(cause);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    let response = timeout(JOIN_TIMEOUT, attempts).await;
    let response = response.map_err(|_| JoinError::Unavailable {
        cause: last.unwrap_or_else(|| "the request timed out".to_owned()),
    })?;
    match (response, token.replica) {
        (Response::Member(mut roster), false) | (Response::Replica(mut roster), true) => {
            tracing::info!(invitation = %token.id(), issuer = %token.issuer, "admitted to the fleet");
            roster.insert(token.issuer, token.addresses.clone());
            Ok(roster)
        }
        (Response::Refused(refusal), _) => Err(refusal.into()),
        _ => Err(JoinError::WrongRole),
    }
}

/// Fails if the attempt should be repeated.
async fn attempt(node: &Node, token: &Token, request: &Request) -> Result<Response, String> {
    let connected = node.connect_any(token.issuer, &token.addresses).await;
    connected.map_err(|cause| with_reach(cause, token))?;
    match exchange::request(node, token.issuer, request)
        .await?
        .response
    {
        Response::Refused(refusal @ JoinRefusal::Unavailable) => Err(refusal.to_string()),
        response => Ok(response),
    }
}

/// Adds from where the invitation works to a dial error, unless the dial has reached a host.
fn with_reach(cause: String, token: &Token) -> String {
    match TicketReach::limit_of_invitation(&token.addresses) {
        Some(limit) if !cause.contains(HANDSHAKE_HINT) => format!("{cause}; {limit}"),
        _ => cause,
    }
}
