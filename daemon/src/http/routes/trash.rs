//! The trash and undo.

use std::time::UNIX_EPOCH;

use axum::Json;
use kvdb::{Key, Prefix, Selection};
use kvdb_client::api;
use utoipa_axum::routes;

use super::options::{AFTER, CONFIRMATION, write};
use crate::config::Scope::Admin;
use crate::http::call::Call;
use crate::http::params::Kind::{Flag, Number, Text};
use crate::http::params::{Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::problem::Problem;
use crate::service::trash::{
    self as service, MAX_TRASH_PAGE, Since, TrashQuery, Undo, UndoOptions,
};

const KEY: Param = param("key", Text, "Only this key");
const PREFIX: Param = param("prefix", Text, "The keys below this prefix");
const LIMIT: Param = param(
    "limit",
    Number(1, MAX_TRASH_PAGE as u64),
    "Entries per page",
);
const KEYS_ONLY: Param = param("keys_only", Flag, "Omit the values");
const SINCE: Param = param(
    "since_ms",
    Number(0, u64::MAX),
    "Cover the losses since this Unix time; with `overwrite`, take each key's latest value from before it",
);
const WITHIN: Param = param(
    "within_ms",
    Number(0, u64::MAX),
    "As `since_ms`, this long before the node's time",
);
const CHANGE: Param = param(
    "change",
    Text,
    "Take the values with this `change` in the trash",
);
const OVERWRITE: Param = param("overwrite", Flag, "Also replace current values");
const FORCE: Param = param(
    "force",
    Flag,
    "Discard the replaced values if the trash cannot hold them",
);
const DRY_RUN: Param = param("dry_run", Flag, "Write nothing, and list what would return");

pub(super) fn all() -> Vec<Route> {
    vec![
        route("trash", Admin, routes!(list_trash)).with(&[KEY, PREFIX, AFTER, LIMIT, KEYS_ONLY]),
        route("empty_trash", Admin, routes!(empty_trash)),
        route("undo", Admin, routes!(undo))
            .with(&[
                KEY, PREFIX, SINCE, WITHIN, CHANGE, OVERWRITE, FORCE, DRY_RUN, AFTER,
            ])
            .with(CONFIRMATION),
    ]
}

/// Lists a page of the values that this node has lost.
#[utoipa::path(get, path = "/v1/databases/{db}/trash",
    responses((status = 200, body = api::TrashPage)))]
async fn list_trash(call: Call) -> Reply<api::TrashPage> {
    let params = &call.params;
    let query = TrashQuery {
        selection: selection(&call)?,
        after: params
            .text(AFTER)
            .map(service::parse_position)
            .transpose()?,
        limit: params.number(LIMIT).unwrap_or(MAX_TRASH_PAGE),
        loads_values: !params.flag(KEYS_ONLY),
    };
    service::list(&call.caller, &call.database()?, &query)
        .await
        .map(Json)
}

/// Erases the database's values from this node's trash.
#[utoipa::path(delete, path = "/v1/databases/{db}/trash",
    responses((status = 200, body = api::TrashEmptied)))]
async fn empty_trash(call: Call) -> Reply<api::TrashEmptied> {
    service::empty(&call.caller, &call.database()?)
        .await
        .map(Json)
}

/// Puts back lost values, for up to 1,000 keys in one request. Also needs the scope `write`.
#[utoipa::path(post, path = "/v1/databases/{db}/undo",
    responses((status = 200, body = api::UndoPage)))]
async fn undo(call: Call) -> Reply<api::UndoPage> {
    let params = &call.params;
    // An unset variable in a script must not select the whole database.
    if params.text(KEY).is_none() && params.text(PREFIX).is_none_or(str::is_empty) {
        return Err(Problem::bad_request(
            "specify key= or prefix=; use prefix=/ for all keys",
        ));
    }
    let mut options = UndoOptions::default();
    options.overwrite = params.flag(OVERWRITE);
    options.force = params.flag(FORCE);
    options.dry_run = params.flag(DRY_RUN);
    options.since = match (params.millis(SINCE), params.millis(WITHIN)) {
        (Some(_), Some(_)) => {
            return Err(Problem::bad_request(
                "specify since_ms= or within_ms=, not both",
            ));
        }
        (Some(time), None) => Some(Since::Time(UNIX_EPOCH + time)),
        (None, age) => age.map(Since::Ago),
    };
    if let Some(text) = params.text(CHANGE) {
        let malformed = |cause| Problem::bad_request(format!("change={text:?}: {cause}"));
        options.change = Some(text.parse().map_err(malformed)?);
    }
    let mut undo = Undo::new(selection(&call)?, options);
    if let Some(cursor) = params.text(AFTER) {
        service::resume(&mut undo, cursor)?;
    }
    service::undo(&write(&call)?, &undo).await.map(Json)
}

fn selection(call: &Call) -> Result<Selection, Problem> {
    Ok(match (call.params.text(KEY), call.params.text(PREFIX)) {
        (Some(key), None) => Key::parse(key)?.into(),
        (None, prefix) => Prefix::parse(prefix.unwrap_or_default())?.into(),
        (Some(_), Some(_)) => {
            return Err(Problem::bad_request("specify key= or prefix=, not both"));
        }
    })
}
