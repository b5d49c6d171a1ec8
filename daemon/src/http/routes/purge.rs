//! Prefix deletion and purge.

use std::time::Duration;

use axum::Json;
use kvdb::{Key, Prefix};
use kvdb_client::api;
use utoipa_axum::routes;

use super::options::{CONFIRMATION, write};
use crate::config::Scope::{Admin, Write};
use crate::http::call::Call;
use crate::http::params::Kind::{Number, RequiredText, Text};
use crate::http::params::{Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::limits::MAX_WAIT_MS;
use crate::problem::Problem;
use crate::service::purge as service;

const DELETED: Param = param("prefix", RequiredText, "Delete the keys below this prefix");
const KEY: Param = param("key", Text, "Purge this key");
const PREFIX: Param = param("prefix", Text, "Purge the keys below this prefix");
const WAIT: Param = param(
    "wait",
    Number(0, MAX_WAIT_MS),
    "Time to wait for the nodes, in ms",
);

/// How long a purge waits unless the request says otherwise.
const DEFAULT_WAIT: Duration = Duration::from_secs(30);

pub(super) fn all() -> Vec<Route> {
    vec![
        route("delete_prefix", Write, routes!(delete_prefix))
            .with(&[DELETED])
            .with(CONFIRMATION),
        route("purge", Admin, routes!(purge)).with(&[KEY, PREFIX, WAIT]),
        route("purge", Admin, routes!(purge_status)).with(&[WAIT]),
    ]
}

/// Deletes all keys below a prefix, in batches.
#[utoipa::path(post, path = "/v1/databases/{db}/delete-prefix",
    responses((status = 200, body = api::PrefixDeleted)))]
async fn delete_prefix(call: Call) -> Reply<api::PrefixDeleted> {
    let prefix = prefix(call.params.text(DELETED).unwrap_or_default())?;
    service::delete_prefix(&write(&call)?, &prefix)
        .await
        .map(Json)
}

/// Deletes a key or prefix and erases its values from every node's disk.
#[utoipa::path(post, path = "/v1/databases/{db}/purge",
    responses((status = 200, body = api::PurgeReport)))]
async fn purge(call: Call) -> Reply<api::PurgeReport> {
    let selection = match (call.params.text(KEY), call.params.text(PREFIX)) {
        (Some(key), None) => Key::parse(key)?.into(),
        (None, Some(text)) => prefix(text)?.into(),
        _ => return Err(Problem::bad_request("specify either key= or prefix=")),
    };
    let wait = call.params.millis(WAIT).unwrap_or(DEFAULT_WAIT);
    service::purge(&call.caller, &call.database()?, selection, wait)
        .await
        .map(Json)
}

/// Reports the progress of earlier purges.
#[utoipa::path(get, path = "/v1/databases/{db}/purge",
    responses((status = 200, body = api::PurgeReport)))]
async fn purge_status(call: Call) -> Reply<api::PurgeReport> {
    let wait = call.params.millis(WAIT).unwrap_or_default();
    service::status(&call.caller, &call.database()?, wait)
        .await
        .map(Json)
}

/// An unset variable in a script must not select the whole database.
fn prefix(text: &str) -> Result<Prefix, Problem> {
    if text.is_empty() {
        return Err(Problem::bad_request("prefix= is empty; use / for all keys"));
    }
    Ok(Prefix::parse(text)?)
}
