//! Administration of edge replicas.

use axum::Json;
use kvdb_client::api;
use utoipa_axum::routes;

use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::service::replicas;

pub(super) fn all() -> Vec<Route> {
    vec![
        route("replicas", Read, routes!(list_replicas)),
        route("remove_replica", Admin, routes!(remove_replica)),
    ]
}

/// Lists the edge replicas.
#[utoipa::path(get, path = "/v1/fleet/replicas",
    responses((status = 200, body = api::EdgeReplicas)))]
async fn list_replicas(call: Call) -> Reply<api::EdgeReplicas> {
    replicas::list(&call.caller).await.map(Json)
}

/// Removes an edge replica permanently.
#[utoipa::path(delete, path = "/v1/fleet/replicas/{peer}",
    responses((status = 200, body = api::ReplicaRemoved)))]
async fn remove_replica(call: Call) -> Reply<api::ReplicaRemoved> {
    let peer = call.path("{peer}")?.unwrap_or_default();
    replicas::remove(&call.caller, &peer).await.map(Json)
}
