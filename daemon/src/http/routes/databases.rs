//! Database lifecycle, stats, and waiting for replication.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use kvdb_client::api;
use utoipa_axum::routes;

use super::options::{CONSISTENCY, PAGE, page, read};
use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::Kind::{Flag, Number, Text};
use crate::http::params::{Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::limits::{DEFAULT_WAIT_MS, MAX_HOLDERS, MAX_WAIT_MS};
use crate::problem::Problem;
use crate::service::groups::{Recipients, wait_sent};
use crate::service::read::ReadResult;
use crate::service::{ReadProblem, databases, partitions};

const DOT: Param = param("dot", Text, "The write to wait for");
const HOLDERS: Param = param("holders", Number(1, MAX_HOLDERS), "Copies of it on disk");
const SENT: Param = param(
    "sent",
    Flag,
    "On a peer: wait until other writers have all current writes",
);
const READERS: Param = param(
    "readers",
    Flag,
    "With `sent`: if no other writer is connected, the connected readers suffice",
);
const PEER: Param = param("peer", Text, "Wait until this peer has all current writes");
pub(super) const TIMEOUT: Param = param("timeout_ms", Number(0, MAX_WAIT_MS), "How long to wait");

pub(super) fn all() -> Vec<Route> {
    vec![
        route("databases", Read, routes!(list_databases))
            .filtered()
            .with(PAGE),
        route("database", Read, routes!(database_stats)).with(CONSISTENCY),
        route("partitions", Read, routes!(list_partitions)),
        route("create_database", Admin, routes!(create_database)),
        route("change_database", Admin, routes!(change_database)),
        route("drop_database", Admin, routes!(drop_database)),
        route("wait", Read, routes!(wait))
            .with(CONSISTENCY)
            .with(&[DOT, HOLDERS, PEER, SENT, READERS, TIMEOUT]),
    ]
}

/// Lists the databases.
#[utoipa::path(get, path = "/v1/databases", responses((status = 200, body = api::Databases)))]
async fn list_databases(call: Call) -> Reply<api::Databases> {
    databases::list(&call.caller, page(&call)?).await.map(Json)
}

/// Reads the stats of a replica.
#[utoipa::path(get, path = "/v1/databases/{db}",
    responses((status = 200, body = api::DatabaseStats)))]
async fn database_stats(call: Call) -> ReadResult<Json<api::DatabaseStats>> {
    Ok(read(&call)?.stats().await?.map(Json))
}

/// Shows the size and location of each partition.
#[utoipa::path(get, path = "/v1/databases/{db}/partitions",
    responses((status = 200, body = api::Partitions)))]
async fn list_partitions(call: Call) -> Reply<api::Partitions> {
    partitions::describe(&call.caller, &call.database()?)
        .await
        .map(Json)
}

/// Creates a database.
#[utoipa::path(put, path = "/v1/databases/{db}", request_body = Option<api::internal::NewDatabase>,
    responses(
        (status = 201, body = api::DatabaseCreated),
        (status = 200, body = api::DatabaseCreated, description = "It already exists")))]
async fn create_database(call: Call) -> Result<(StatusCode, Json<api::DatabaseCreated>), Problem> {
    let name = call.database()?;
    let shape = format!(
        "empty (to write a key, use …/keys/{{key}}), {{\"partitions\": n, \"partition_depth\": n}} or, in a fleet, {}",
        settings_shape()
    );
    let settings = call.optional_json(&shape).await?;
    Ok(
        match databases::create(&call.caller, &name, settings).await? {
            (database, true) => (StatusCode::CREATED, Json(database)),
            (database, false) => (StatusCode::OK, Json(database)),
        },
    )
}

/// Changes the settings of a fleet database.
#[utoipa::path(patch, path = "/v1/databases/{db}", request_body = api::DatabaseSettings,
    responses((status = 200, body = api::DatabaseChanged)))]
async fn change_database(call: Call) -> Reply<api::DatabaseChanged> {
    let name = call.database()?;
    let shape = settings_shape();
    let settings = call.optional_json(&shape).await?.unwrap_or_default();
    let changed = databases::change(&call.caller, &name, settings);
    changed.await.map(Json)
}

fn settings_shape() -> String {
    let most = databases::MAX_HOLDERS;
    format!(r#"{{"holders": n, "durability": word}}, with 1 to {most} holders"#)
}

/// Drops a database.
#[utoipa::path(delete, path = "/v1/databases/{db}",
    responses((status = 200, body = api::DatabaseDropped)))]
async fn drop_database(call: Call) -> Reply<api::DatabaseDropped> {
    let name = call.database()?;
    databases::drop(&call.caller, &name).await.map(Json)
}

/// Waits for a write to replicate, or for a peer to catch up.
#[utoipa::path(get, path = "/v1/databases/{db}/wait",
    responses((status = 200, body = api::Waited)))]
async fn wait(call: Call) -> Result<Response, ReadProblem> {
    let read = read(&call)?;
    let timeout = Duration::from_millis(call.params.number(TIMEOUT).unwrap_or(DEFAULT_WAIT_MS));
    let holders = call.params.number(HOLDERS);
    if call.params.flag(SENT) {
        if holders.is_some() || call.params.text(DOT).or(call.params.text(PEER)).is_some() {
            let detail = "sent= cannot be combined with dot=, holders= or peer=";
            return Err(Problem::bad_request(detail).into());
        }
        let recipients = if call.params.flag(READERS) {
            Recipients::WritersOrReaders
        } else {
            Recipients::Writers
        };
        let waited = wait_sent(&call.caller, &call.database()?, recipients, timeout).await?;
        return Ok(Json(waited).into_response());
    }
    if call.params.flag(READERS) {
        return Err(Problem::bad_request("readers= requires sent=true").into());
    }
    let Some(peer) = call.params.text(PEER) else {
        let waited = read.wait(call.params.required(DOT)?, holders, timeout);
        return Ok(waited.await?.map(Json).into_response());
    };
    if holders.is_some() || call.params.text(DOT).is_some() {
        let detail =
            "peer= waits for all current writes and cannot be combined with dot= or holders=";
        return Err(Problem::bad_request(detail).into());
    }
    Ok(Json(read.wait_for_peer(peer, timeout).await?).into_response())
}
