//! Blocks by CID, and CAR files. These routes use this node's copy, and are never forwarded.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use kvdb_client::api::internal::{CarExport, CarImported, DagVersion};
use utoipa_axum::routes;

use super::keys::Binary;
use crate::config::Scope::{Admin, Read};
use crate::http::call::Call;
use crate::http::params::parse;
use crate::http::response::{Reply, UNBUFFERED, presized};
use crate::http::route::{Route, route};
use crate::limits::MAX_BATCH_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::service::car as service;

pub(super) fn all() -> Vec<Route> {
    vec![
        route("block", Read, routes!(block)),
        route("version", Read, routes!(version)),
        route("export_car", Read, routes!(export_car)),
        route("import_car", Admin, routes!(import_car)),
    ]
}

/// Reads a retained block.
#[utoipa::path(get, path = "/v1/databases/{db}/blocks/{cid}", responses(
    (status = 200, body = inline(Binary), content_type = "application/octet-stream")))]
async fn block(call: Call) -> Result<Response, Problem> {
    let hash = parse("cid", &call.path("{cid}")?.unwrap_or_default())?;
    let bytes = service::block(&call.caller, &call.database()?, hash).await?;
    Ok(presized("application/octet-stream", bytes))
}

/// Names the blocks that this node has, for an export on any node.
#[utoipa::path(get, path = "/v1/databases/{db}/version",
    responses((status = 200, body = DagVersion)))]
async fn version(call: Call) -> Reply<DagVersion> {
    service::version(&call.caller, &call.database()?)
        .await
        .map(Json)
}

/// Streams retained blocks as a CAR (v1) file. `kvdb-compacted` says that older blocks are no longer retained.
#[utoipa::path(post, path = "/v1/databases/{db}/export-car", request_body = Option<CarExport>, responses(
    (status = 200, body = inline(Binary), content_type = "application/octet-stream",
        headers(("kvdb-compacted" = bool)))))]
async fn export_car(call: Call) -> Result<Response, Problem> {
    // A version can be too long for a query.
    let body = call.body(MAX_BATCH_BODY_BYTES, Code::BodyTooLong).await?;
    let request = call.parse(body, |body| match body {
        [] => Ok(CarExport::default()),
        _ => serde_json::from_slice(body).map_err(|error| {
            Problem::bad_request(format!(
                r#"the body must be empty or {{"since": version}}: {error}"#
            ))
        }),
    });
    let since = request.await?.since;
    let export = service::export(&call.caller, &call.database()?, since).await?;
    let compacted = export.is_compacted.then_some([("kvdb-compacted", "true")]);
    let file = presized("application/octet-stream", Body::from_stream(export.chunks));
    Ok((compacted, UNBUFFERED, file).into_response())
}

/// Merges the blocks of a CAR (v1) file at a standalone node. A file that is refused changes nothing.
#[utoipa::path(post, path = "/v1/databases/{db}/import-car",
    request_body(content = inline(Binary), content_type = "application/octet-stream"),
    responses((status = 200, body = CarImported)))]
async fn import_car(call: Call) -> Reply<CarImported> {
    service::import(&call.caller, &call.database()?, call.upload()?)
        .await
        .map(Json)
}
