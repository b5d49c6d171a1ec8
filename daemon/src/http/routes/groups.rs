//! Tickets, subscriptions and subscribers. A ticket travels only in bodies, which are never logged.

use axum::Json;
use kvdb_client::api;
use serde::de::DeserializeOwned;
use utoipa_axum::routes;

use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::{Kind, Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::limits::MAX_TICKET_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::service::groups::{self, GroupProblem, Right};

type GroupReply<T> = Result<Json<T>, GroupProblem>;

const FORCE: Param = param(
    "force",
    Kind::Flag,
    "Even if this may be the last copy of some writes, or the node owns the group",
);
const CONFIRMED: Param = param(
    "confirmed",
    Kind::Flag,
    "Ask the connected subscribers before reporting `caught_up`",
);

pub(super) fn all() -> Vec<Route> {
    vec![
        route("share", Admin, routes!(share)),
        route("tickets", Admin, routes!(list_tickets)),
        route("revoke_ticket", Admin, routes!(revoke_ticket)),
        route("subscribe", Admin, routes!(subscribe)),
        route("subscribers", Read, routes!(list_subscribers)).with(&[CONFIRMED]),
        route("pause", Admin, routes!(pause)),
        route("unsubscribe", Admin, routes!(unsubscribe)).with(&[FORCE]),
        route("remove_subscriber", Admin, routes!(remove_subscriber)),
        route("make_read_only", Admin, routes!(make_read_only)),
    ]
}

/// As [`Call::json`], but without the parser's error, which quotes the body.
async fn secret_json<T: DeserializeOwned + Send + 'static>(
    call: &Call,
    shape: &'static str,
) -> Result<T, Problem> {
    let body = call.body(MAX_TICKET_BODY_BYTES, Code::BodyTooLong).await?;
    let malformed = move |_| Problem::bad_request(format!("the body must be {shape}"));
    call.parse(body, move |bytes| {
        serde_json::from_slice(bytes).map_err(malformed)
    })
    .await
}

/// Issues a ticket for a database.
#[utoipa::path(post, path = "/v1/tickets", request_body = api::ShareRequest,
    responses((status = 200, body = api::Shared)))]
async fn share(call: Call) -> GroupReply<api::Shared> {
    let shape = r#"{"database": …, "read_only": …, "ttl_ms": …, "uses": …, "leave_peers": …, "peer_id": …, "new_group": …}"#;
    let request = call.json(shape).await?;
    groups::share(&call.caller, request).await.map(Json)
}

/// Lists the valid tickets that this node has issued for a database, without their secrets.
#[utoipa::path(get, path = "/v1/databases/{db}/tickets",
    responses((status = 200, body = api::Tickets)))]
async fn list_tickets(call: Call) -> Reply<api::Tickets> {
    groups::tickets(&call.caller, &call.database()?)
        .await
        .map(Json)
}

/// Revokes a ticket, for the whole group.
#[utoipa::path(post, path = "/v1/databases/{db}/revoke-ticket", request_body = api::RevokeTicketRequest,
    responses((status = 200, body = api::Subscription)))]
async fn revoke_ticket(call: Call) -> GroupReply<api::Subscription> {
    let name = call.database()?;
    let request = secret_json(&call, r#"{"ticket_or_id": text}"#).await?;
    groups::revoke(&call.caller, name, request).await.map(Json)
}

/// Subscribes to a database, without waiting for its data.
#[utoipa::path(post, path = "/v1/subscriptions", request_body = api::SubscribeRequest,
    responses((status = 200, body = api::Subscription)))]
async fn subscribe(call: Call) -> GroupReply<api::Subscription> {
    let shape =
        r#"{"ticket_or_name": text, "merge": true or false, "leave_group": …, "set_aside": …}"#;
    let request = secret_json(&call, shape).await?;
    groups::subscribe(&call.caller, request).await.map(Json)
}

/// Lists a database's subscribers, and reports whether this node has caught up.
#[utoipa::path(get, path = "/v1/databases/{db}/subscribers",
    responses((status = 200, body = api::Subscription)))]
async fn list_subscribers(call: Call) -> Reply<api::Subscription> {
    let name = call.database()?;
    groups::status(&call.caller, &name, call.params.flag(CONFIRMED))
        .await
        .map(Json)
}

/// Stops replicating a database, and keeps the copy.
#[utoipa::path(post, path = "/v1/databases/{db}/pause",
    responses((status = 200, body = api::Subscription)))]
async fn pause(call: Call) -> GroupReply<api::Subscription> {
    let name = call.database()?;
    groups::pause(&call.caller, name).await.map(Json)
}

/// Removes this node's copy of a database.
#[utoipa::path(post, path = "/v1/databases/{db}/unsubscribe",
    responses((status = 200, body = api::Unsubscribed)))]
async fn unsubscribe(call: Call) -> GroupReply<api::Unsubscribed> {
    let name = call.database()?;
    let force = call.params.flag(FORCE);
    groups::unsubscribe(&call.caller, name, force)
        .await
        .map(Json)
}

/// Removes a subscriber, for the whole group.
#[utoipa::path(delete, path = "/v1/databases/{db}/subscribers/{peer}",
    responses((status = 200, body = api::Subscription)))]
async fn remove_subscriber(call: Call) -> GroupReply<api::Subscription> {
    restrict(&call, Right::Removed).await
}

/// Makes a subscriber read-only, for the whole group.
#[utoipa::path(post, path = "/v1/databases/{db}/subscribers/{peer}/read-only",
    responses((status = 200, body = api::Subscription)))]
async fn make_read_only(call: Call) -> GroupReply<api::Subscription> {
    restrict(&call, Right::Read).await
}

async fn restrict(call: &Call, right: Right) -> GroupReply<api::Subscription> {
    let name = call.database()?;
    let peer = call.path("{peer}")?.unwrap_or_default().into_owned();
    groups::restrict(&call.caller, name, peer, right)
        .await
        .map(Json)
}
