//! Edge replicas: their administration on a member, and a replica's own progress.

use std::time::Duration;

use axum::Json;
use kvdb_client::api;
use kvdb_client::api::internal::{
    Discard, EdgeReplicas, ExcludedWrites, GrantRequest, Granted, ReplicaProgress,
};
use utoipa_axum::routes;

use super::databases::TIMEOUT;
use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::{Kind, Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::limits::DEFAULT_WAIT_MS;
use crate::service::{edge, replicas};

const SKIP: Param = param(
    "skip",
    Kind::Number(0, u32::MAX as u64),
    "Writes to leave out",
);

const OTHERS: Param = param(
    "others",
    Kind::Flag,
    "Instead, other nodes' writes that a restored fleet lacks",
);

pub(super) fn all() -> Vec<Route> {
    vec![
        route("replicas", Read, routes!(list_replicas)),
        route("remove_replica", Admin, routes!(remove_replica)),
        route("grant_replica", Admin, routes!(grant_replica)),
        route("replica", Read, routes!(replica_progress)),
        route("wait", Read, routes!(wait_until_sent)).with(&[TIMEOUT]),
        route("excluded", Admin, routes!(list_excluded)).with(&[SKIP, OTHERS]),
        route("excluded", Admin, routes!(discard_excluded)).with(&[OTHERS]),
    ]
}

/// Lists the edge replicas.
#[utoipa::path(get, path = "/v1/fleet/replicas",
    responses((status = 200, body = EdgeReplicas)))]
async fn list_replicas(call: Call) -> Reply<EdgeReplicas> {
    replicas::list(&call.caller).await.map(Json)
}

/// Removes an edge replica permanently.
#[utoipa::path(delete, path = "/v1/fleet/replicas/{peer}",
    responses((status = 200, body = api::ReplicaRemoved)))]
async fn remove_replica(call: Call) -> Reply<api::ReplicaRemoved> {
    let peer = call.path("{peer}")?.unwrap_or_default();
    replicas::remove(&call.caller, &peer).await.map(Json)
}

/// Changes the grant of a site or an edge replica.
#[utoipa::path(post, path = "/v1/fleet/replicas/{peer}/grant", request_body = GrantRequest,
    responses((status = 200, body = Granted)))]
async fn grant_replica(call: Call) -> Reply<Granted> {
    let peer = call.path("{peer}")?.unwrap_or_default();
    let request = call
        .json(r#"{"databases": […], "writable": […], "add_only": […]}"#)
        .await?;
    replicas::grant(&call.caller, &peer, request)
        .await
        .map(Json)
}

/// Reports what this edge replica has yet to send.
#[utoipa::path(get, path = "/v1/replica", responses((status = 200, body = ReplicaProgress)))]
async fn replica_progress(call: Call) -> Reply<ReplicaProgress> {
    edge::progress(&call.caller).await.map(Json)
}

/// Waits until the fleet has confirmed all writes of this edge replica.
#[utoipa::path(get, path = "/v1/replica/wait", responses((status = 200, body = ReplicaProgress)))]
async fn wait_until_sent(call: Call) -> Reply<ReplicaProgress> {
    let timeout = Duration::from_millis(call.params.number(TIMEOUT).unwrap_or(DEFAULT_WAIT_MS));
    edge::wait(&call.caller, timeout).await.map(Json)
}

/// Lists the writes that this edge replica's grant has excluded.
#[utoipa::path(get, path = "/v1/replica/excluded/{db}",
    responses((status = 200, body = ExcludedWrites)))]
async fn list_excluded(call: Call) -> Reply<ExcludedWrites> {
    let skip = call.params.number(SKIP).unwrap_or(0);
    edge::excluded(
        &call.caller,
        &call.database()?,
        call.params.flag(OTHERS),
        skip,
    )
    .await
    .map(Json)
}

/// Deletes the excluded writes.
#[utoipa::path(post, path = "/v1/replica/excluded/{db}/discard", request_body = Discard,
    responses((status = 200, body = ReplicaProgress)))]
async fn discard_excluded(call: Call) -> Reply<ReplicaProgress> {
    let Discard { count } = call.json(r#"{"count": …}"#).await?;
    edge::discard(
        &call.caller,
        &call.database()?,
        call.params.flag(OTHERS),
        count,
    )
    .await
    .map(Json)
}
