//! Fleet administration.

use axum::Json;
use axum::response::IntoResponse;
use kvdb_client::api;
use utoipa_axum::routes;

use super::options::{PAGE, page};
use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::{Kind::Flag, Param, param};
use crate::http::response::{Reply, SERVED_BY};
use crate::http::route::{Route, route};
use crate::problem::Problem;
use crate::service::fleet;

const REPLACE_LOST: Param = param(
    "replace_lost",
    Flag,
    "Databases without a copy start again empty",
);

pub(super) fn all() -> Vec<Route> {
    vec![
        route("members", Read, routes!(members)),
        route("add_member", Admin, routes!(add_member)),
        route("can_stop", Read, routes!(can_stop)),
        route("forget", Admin, routes!(forget_member)).before_founding(),
        route("drain", Admin, routes!(drain)).before_founding(),
        route("placement", Read, routes!(placements)).with(PAGE),
        route("placement", Read, routes!(placement)),
        route("claims", Read, routes!(claims)).with(PAGE),
        route("recovery", Admin, routes!(recovery_plan))
            .with(&[REPLACE_LOST])
            .before_sync(),
        route("recovery", Admin, routes!(recover))
            .with(&[REPLACE_LOST])
            .before_founding(),
    ]
}

/// Lists the members.
#[utoipa::path(get, path = "/v1/fleet/members", responses((status = 200, body = api::Members)))]
async fn members(call: Call) -> Reply<api::Members> {
    fleet::members(&call.caller).await.map(Json)
}

/// Adds a member.
#[utoipa::path(put, path = "/v1/fleet/members/{peer}",
    responses((status = 200, body = api::MemberAdded)))]
async fn add_member(call: Call) -> Reply<api::MemberAdded> {
    let peer = fleet::resolve_peer(&call.caller, &call.path("{peer}")?.unwrap_or_default()).await?;
    fleet::add_member(&call.caller, peer).await.map(Json)
}

/// Checks whether a member can stop now without costing a quorum.
#[utoipa::path(get, path = "/v1/fleet/members/{peer}/can-stop",
    responses((status = 200, body = api::CanStop)))]
async fn can_stop(call: Call) -> Reply<api::CanStop> {
    let peer = fleet::resolve_peer(&call.caller, &call.path("{peer}")?.unwrap_or_default()).await?;
    fleet::can_stop(&call.caller, peer).await.map(Json)
}

/// Removes a member permanently. A running member is drained first.
#[utoipa::path(post, path = "/v1/fleet/members/{peer}/forget",
    responses((status = 200, body = api::MemberForgotten)))]
async fn forget_member(call: Call) -> Reply<api::MemberForgotten> {
    let peer = fleet::resolve_peer(&call.caller, &call.path("{peer}")?.unwrap_or_default()).await?;
    fleet::forget(&call.caller, peer).await.map(Json)
}

/// Starts or stops moving all databases off a member.
#[utoipa::path(post, path = "/v1/fleet/drain", request_body = Option<api::DrainRequest>,
    responses((status = 200, body = api::DrainState)))]
async fn drain(call: Call) -> Result<impl IntoResponse, Problem> {
    let request = call.optional_json(r#"{"peer_id": …, "draining": …}, or empty"#);
    let request: api::DrainRequest = request.await?.unwrap_or_default();
    let peer = match &request.peer_id {
        Some(text) => Some(fleet::resolve_peer(&call.caller, text).await?),
        None => None,
    };
    let draining = request.draining.unwrap_or(true);
    let state = fleet::drain(&call.caller, peer, draining).await?;
    Ok(([(SERVED_BY, state.peer_id.clone())], Json(state)))
}

/// Lists the holders of each database.
#[utoipa::path(get, path = "/v1/fleet/placement",
    responses((status = 200, body = api::PlacementsResponse)))]
async fn placements(call: Call) -> Reply<api::PlacementsResponse> {
    let page = page(&call)?;
    fleet::placements(&call.caller, page).await.map(Json)
}

/// Reports the holders of a database.
#[utoipa::path(get, path = "/v1/fleet/placement/{db}",
    responses((status = 200, body = api::PlacementResponse)))]
async fn placement(call: Call) -> Reply<api::PlacementResponse> {
    let name = call.database()?;
    fleet::placement(&call.caller, &name).await.map(Json)
}

/// Lists claims, paged by database.
#[utoipa::path(get, path = "/v1/fleet/claims", responses((status = 200, body = api::Claims)))]
async fn claims(call: Call) -> Reply<api::Claims> {
    fleet::claims(&call.caller, page(&call)?).await.map(Json)
}

/// Plans a recovery from lost members, and changes nothing.
#[utoipa::path(get, path = "/v1/fleet/recovery",
    responses((status = 200, body = api::RecoveryPlan)))]
async fn recovery_plan(call: Call) -> Reply<api::RecoveryPlan> {
    fleet::recovery_plan(&call.caller, call.params.flag(REPLACE_LOST))
        .await
        .map(Json)
}

/// Plans a recovery again and applies it. This may lose confirmed writes.
#[utoipa::path(post, path = "/v1/fleet/recovery", request_body = api::RecoveryRequest,
    responses((status = 200, body = api::RecoveryPlan)))]
async fn recover(call: Call) -> Reply<api::RecoveryPlan> {
    let shape = r#"{"forget": [peer id, ...]}, as in the plan from GET"#;
    let api::RecoveryRequest { forget } = call.json(shape).await?;
    let mut peers = std::collections::BTreeSet::new();
    for text in &forget {
        peers.insert(fleet::resolve_peer(&call.caller, text).await?);
    }
    fleet::recover(&call.caller, &peers, call.params.flag(REPLACE_LOST))
        .await
        .map(Json)
}
