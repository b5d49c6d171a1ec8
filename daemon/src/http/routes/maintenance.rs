//! Maintenance of this node's replicas. These routes are never forwarded.

use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use kvdb::{CompactOptions, RepairLoss};
use kvdb_client::api;
use utoipa_axum::routes;

use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::Kind::{Flag, Number, RequiredText, Text};
use crate::http::params::{Param, param};
use crate::http::response::{Reply, ndjson};
use crate::http::route::{Route, route};
use crate::limits::MAX_BACKUPS_KEPT;
use crate::problem::Problem;
use crate::service::fleet::resolve_peer;
use crate::service::{maintenance, repair, salvage};

const TO: Param = param("to", RequiredText, "Absolute path on the node's machine");
const KEEP: Param = param(
    "keep",
    Number(1, MAX_BACKUPS_KEPT),
    "Backups of this store to keep",
);
const MIN_AGE: Param = param(
    "min_age_seconds",
    Number(0, u32::MAX as u64),
    "Keep history younger than this",
);
const MAX_BYTES: Param = param("max_bytes", Number(0, u64::MAX), "History size limit");
const ALONE: Param = param("alone", Flag, "Also drop under-replicated history");
const COMPARE: Param = param("from", Text, "The id of a peer to compare with");
const PROGRESS: Param = param(
    "progress",
    Flag,
    "Stream the progress and the result as NDJSON",
);
const SOURCE: Param = param(
    "from",
    Text,
    "The id of the peer to copy from; optional for a database that does not open",
);
const LOSE: Param = param("lose", Flag, "Accept losing writes that the peer lacks");
const CID: Param = param("cid", Text, "The block to discard");
const ALL: Param = param("all", Flag, "Discard all blocks");
const PEER: Param = param("peer", RequiredText, "The id of the peer");
const FILE: Param = param("file", RequiredText, "The name of the salvage file");

pub(super) fn all() -> Vec<Route> {
    vec![
        route("backup", Admin, routes!(backup)).with(&[TO, KEEP]),
        route("compact", Admin, routes!(compact)).with(&[MIN_AGE, MAX_BYTES, ALONE]),
        route("verify", Admin, routes!(verify)).with(&[COMPARE, PROGRESS]),
        route("disagreements", Read, routes!(disagreements)),
        route("repair", Admin, routes!(repair)).with(&[SOURCE, LOSE]),
        route("salvage", Read, routes!(salvage_files)),
        route("salvage", Admin, routes!(dismiss_salvage)).with(&[FILE]),
        route("quarantine", Read, routes!(quarantine)),
        route("quarantine", Admin, routes!(forget_blocks)).with(&[CID, ALL]),
        route("known_peers", Read, routes!(known_peers)),
        route("known_peers", Admin, routes!(forget_peer)).with(&[PEER]),
    ]
}

/// Backs up the node. Disconnecting cancels the backup. If it contains corrupt data, the end has `corrupt`, and a line `{"warning": TEXT}` precedes it.
#[utoipa::path(post, path = "/v1/backup",
    responses((status = 200, body = api::BackupLine, content_type = "application/x-ndjson")))]
async fn backup(call: Call) -> Result<Response, Problem> {
    let to = call.params.required(TO)?;
    let lines = maintenance::backup(&call.caller, to, call.params.number(KEEP)).await?;
    Ok(ndjson(lines, Duration::ZERO))
}

/// Drops old history. Disconnecting cancels the compaction.
#[utoipa::path(post, path = "/v1/databases/{db}/compact",
    responses((status = 200, body = api::CompactLine, content_type = "application/x-ndjson")))]
async fn compact(call: Call) -> Result<Response, Problem> {
    let options = CompactOptions {
        min_age: call.params.number(MIN_AGE).map(Duration::from_secs),
        max_bytes: call.params.number(MAX_BYTES),
        alone: call.params.flag(ALONE),
    };
    let lines = maintenance::compact(&call.caller, &call.database()?, options).await?;
    Ok(ndjson(lines, Duration::ZERO))
}

/// Checks the replica for corruption.
#[utoipa::path(get, path = "/v1/databases/{db}/verify",
    responses((status = 200, content(
        (api::Verified = "application/json"), (repair::VerifyLine = "application/x-ndjson")))))]
async fn verify(call: Call) -> Result<Response, Problem> {
    let name = call.database()?;
    let peer = match call.params.text(COMPARE) {
        Some(text) => Some(resolve_peer(&call.caller, text).await?),
        None => None,
    };
    if call.params.flag(PROGRESS) {
        let lines = repair::verify_with_progress(call.caller.clone(), name, peer)?;
        return Ok(ndjson(lines, Duration::ZERO));
    }
    let report = repair::verify(&call.caller, &name, peer, |_, _| {}).await?;
    Ok(Json(report).into_response())
}

/// Reports comparisons with divergent peers.
#[utoipa::path(get, path = "/v1/databases/{db}/disagreements",
    responses((status = 200, body = api::Disagreements)))]
async fn disagreements(call: Call) -> Reply<api::Disagreements> {
    let name = call.database()?;
    repair::disagreements(&call.caller, &name).await.map(Json)
}

/// Replaces the replica with a peer's.
#[utoipa::path(post, path = "/v1/databases/{db}/repair",
    responses((status = 200, body = api::Repaired)))]
async fn repair(call: Call) -> Reply<api::Repaired> {
    let name = call.database()?;
    let from = match call.params.text(SOURCE) {
        Some(text) => Some(resolve_peer(&call.caller, text).await?),
        None => None,
    };
    let loss = if call.params.flag(LOSE) {
        RepairLoss::Accept
    } else {
        RepairLoss::Refuse
    };
    Ok(Json(repair::repair(&call.caller, &name, from, loss).await?))
}

/// Lists the files of values that repairs and rollbacks have saved, unless they are dismissed.
#[utoipa::path(get, path = "/v1/salvage", responses((status = 200, body = api::SalvageFiles)))]
async fn salvage_files(call: Call) -> Reply<api::SalvageFiles> {
    salvage::list(&call.caller).await.map(Json)
}

/// Ends the health condition of a salvage file, keeps the file, and lists the remaining ones.
#[utoipa::path(post, path = "/v1/salvage/dismiss", responses((status = 200, body = api::SalvageFiles)))]
async fn dismiss_salvage(call: Call) -> Reply<api::SalvageFiles> {
    let file = call.params.required::<String>(FILE)?;
    salvage::dismiss(&call.caller, &file).await.map(Json)
}

/// Lists the blocks that cannot be merged.
#[utoipa::path(get, path = "/v1/databases/{db}/quarantine",
    responses((status = 200, body = api::Quarantine)))]
async fn quarantine(call: Call) -> Reply<api::Quarantine> {
    let name = call.database()?;
    maintenance::quarantine(&call.caller, &name).await.map(Json)
}

/// Discards quarantined blocks.
#[utoipa::path(delete, path = "/v1/databases/{db}/quarantine",
    responses((status = 200, body = api::BlocksForgotten)))]
async fn forget_blocks(call: Call) -> Reply<api::BlocksForgotten> {
    let block = call.params.optional(CID)?;
    if block.is_some() == call.params.flag(ALL) {
        return Err(Problem::bad_request("specify either cid=CID or all=true"));
    }
    maintenance::forget_blocks(&call.caller, &call.database()?, block)
        .await
        .map(Json)
}

/// Lists the peers for which history is retained.
#[utoipa::path(get, path = "/v1/databases/{db}/known-peers",
    responses((status = 200, body = api::KnownPeers)))]
async fn known_peers(call: Call) -> Reply<api::KnownPeers> {
    let name = call.database()?;
    Ok(Json(maintenance::known_peers(&call.caller, &name).await?))
}

/// Stops retaining history for a peer.
#[utoipa::path(delete, path = "/v1/databases/{db}/known-peers",
    responses((status = 200, body = api::PeerForgotten)))]
async fn forget_peer(call: Call) -> Reply<api::PeerForgotten> {
    let peer = resolve_peer(&call.caller, &call.params.required::<String>(PEER)?).await?;
    maintenance::forget_peer(&call.caller, &call.database()?, peer)
        .await
        .map(Json)
}
