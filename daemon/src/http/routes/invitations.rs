//! Invitations to the fleet.

use axum::Json;
use kvdb_client::api;
use utoipa_axum::routes;

use crate::config::Scope::Admin;
use crate::http::call::Call;
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::service::invitations;

pub(super) fn all() -> Vec<Route> {
    vec![
        route("invitations", Admin, routes!(invite)),
        route("invitations", Admin, routes!(list_invitations)),
        route("invitations", Admin, routes!(revoke_invitation)),
    ]
}

/// Creates an invitation and returns its token.
#[utoipa::path(post, path = "/v1/fleet/invitations", request_body = Option<api::internal::InviteRequest>,
    responses((status = 200, body = api::Invited)))]
async fn invite(call: Call) -> Reply<api::Invited> {
    let shape = r#"{"ttl_ms": …, "uses": …, "replica": […], "writable": […], "add_only": […], "read_only": …, "site": …, "addresses": […]}, or empty"#;
    let request = call.optional_json(shape).await?.unwrap_or_default();
    invitations::create(&call.caller, request).await.map(Json)
}

/// Lists the invitations, without their tokens.
#[utoipa::path(get, path = "/v1/fleet/invitations",
    responses((status = 200, body = api::Invitations)))]
async fn list_invitations(call: Call) -> Reply<api::Invitations> {
    invitations::list(&call.caller).await.map(Json)
}

/// Revokes an invitation.
#[utoipa::path(delete, path = "/v1/fleet/invitations/{id}",
    responses((status = 200, body = api::InvitationRevoked)))]
async fn revoke_invitation(call: Call) -> Reply<api::InvitationRevoked> {
    let id = call.path("{id}")?.unwrap_or_default();
    invitations::revoke(&call.caller, &id).await.map(Json)
}
