//! Probes, metrics, status and peers.

use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use kvdb_client::api;
use utoipa_axum::routes;

use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::problem::Problem;
use crate::service::{health, node, scrape};

pub(super) fn all() -> Vec<Route> {
    vec![
        route("healthz", None, routes!(health)),
        route("readyz", None, routes!(ready)),
        route("metrics", Read, routes!(metrics)),
        route("status", Read, routes!(status)),
        route("health", Read, routes!(conditions)),
        route("peers", Read, routes!(peers)),
        route("dial", Admin, routes!(dial)).before_sync(),
    ]
}

/// Succeeds while the process runs.
#[utoipa::path(get, path = "/healthz", responses((status = 200, body = String, headers(("kvdb-time-ms" = u64)))))]
async fn health(call: Call) -> ([(&'static str, u64); 1], &'static str) {
    (
        [("kvdb-time-ms", node::shown_time(&call.caller))],
        "alive\n",
    )
}

/// Succeeds if the node accepts writes and has caught up.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = String)))]
async fn ready(call: Call) -> Result<&'static str, Problem> {
    node::check_ready(&call.caller).await.map(|()| "ready\n")
}

/// Reports metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String)))]
async fn metrics(call: Call) -> Result<Response, Problem> {
    let text = scrape::collect(&call.caller).await?;
    Ok(([(header::CONTENT_TYPE, scrape::CONTENT_TYPE)], text).into_response())
}

/// Reports the state of this node.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = api::StatusResponse)))]
async fn status(call: Call) -> Reply<api::StatusResponse> {
    node::full_status(&call.caller).await.map(Json)
}

/// Reports what needs attention, and the lag with each peer.
#[utoipa::path(get, path = "/v1/health", responses((status = 200, body = api::Health)))]
async fn conditions(call: Call) -> Reply<api::Health> {
    health::report(&call.caller).map(Json)
}

/// Lists the connected peers.
#[utoipa::path(get, path = "/v1/peers", responses((status = 200, body = api::PeersResponse)))]
async fn peers(call: Call) -> Reply<api::PeersResponse> {
    node::peers(&call.caller).await.map(Json)
}

/// Connects to a peer, and redials it until shutdown.
#[utoipa::path(post, path = "/v1/peers", request_body = api::DialRequest,
    responses((status = 200, body = api::Dialed)))]
async fn dial(call: Call) -> Reply<api::Dialed> {
    let api::DialRequest { address } = call.json(r#"{"address": multiaddr}"#).await?;
    let address = address.parse().map_err(|error| {
        Problem::bad_request(format!(
            "address {address:?} is not a multiaddr such as /ip4/10.0.0.2/tcp/7071: {error}"
        ))
    })?;
    node::dial(&call.caller, address).await.map(Json)
}
