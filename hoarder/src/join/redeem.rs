//! The joiner's side of an invitation.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hoarder_proto::join::{JoinRefusal, Request, Response, Roster, Token};
use kvdb::internal::{latest_address, reach};
use kvdb::{Multiaddr, Node, PeerId};
use kvdb_proto::internal::first_hop;
use tokio::time::{sleep, timeout};

use super::JoinError;
use super::exchange::{self, RETRY_INTERVAL};
use crate::MemberName;

/// How long a joiner retries an unavailable issuer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The head start of each address over the next.
const DIAL_STAGGER: Duration = Duration::from_millis(250);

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
    connect(node, token.issuer, &token.addresses).await?;
    match exchange::request(node, token.issuer, request)
        .await?
        .response
    {
        Response::Refused(refusal @ JoinRefusal::Unavailable) => Err(refusal.to_string()),
        response => Ok(response),
    }
}

/// Connects to a node at the first of its addresses that works, unless it is connected. Concurrent calls share their dials.
/// It also tries the address that mDNS gives for the node.
pub(crate) async fn connect(
    node: &Node,
    issuer: PeerId,
    addresses: &[Multiaddr],
) -> Result<(), String> {
    let dial = |rank: u32, address: Multiaddr| async move {
        sleep(DIAL_STAGGER * rank).await;
        let outcome = reach(node, issuer, &address).await;
        (address, outcome)
    };
    let mut dials: FuturesUnordered<_> = (0..)
        .zip(addresses)
        .map(|(rank, address)| dial(rank, address.clone()))
        .collect();
    let mut causes = Vec::new();
    let mut found = None;
    loop {
        if found.is_none() {
            found = latest_address(node, issuer)
                .await
                .filter(|it| !addresses.contains(it));
            dials.extend(found.clone().map(|it| dial(0, it)));
        }
        let Ok(next) = timeout(DIAL_STAGGER, dials.next()).await else {
            continue;
        };
        let Some((address, outcome)) = next else {
            break;
        };
        match outcome {
            Ok(peer) if peer == issuer => return Ok(()),
            Ok(_) => causes.push(format!("{} leads to another node", first_hop(&address))),
            Err(error) => causes.push(error.to_string()),
        }
    }
    Err(causes.join("; "))
}
