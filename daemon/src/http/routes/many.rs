//! Many independent gets or writes in one request.

use axum::response::Response;
use kvdb::internal::op_of;
use kvdb_client::api;
use utoipa_axum::routes;

use super::options::{CONFIRMATION, READ, read, request_id, write};
use crate::config::Scope::{Read, Write};
use crate::http::call::Call;
use crate::http::response::json;
use crate::http::route::{Route, route};
use crate::limits::MAX_BATCH_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::service::read::ReadResult;
use crate::service::write::IndependentWrite;

pub(super) fn all() -> Vec<Route> {
    vec![
        route("get_many", Read, routes!(get_many)).with(READ),
        route("write_many", Write, routes!(write_many)).with(CONFIRMATION),
    ]
}

/// Reads several keys with one quorum check.
#[utoipa::path(post, path = "/v1/databases/{db}/get-many", request_body = api::GetMany,
    responses((status = 200, body = api::GetResults)))]
async fn get_many(call: Call) -> ReadResult<Response> {
    let read = read(&call)?;
    let request = parse(&call, |body| api::GetMany::read(body).map_err(Problem)).await?;
    Ok(read.many(&request.keys).await?.map(|found| json(&found)))
}

/// Runs independent writes concurrently. The status is 200 even if some or all of them fail.
#[utoipa::path(post, path = "/v1/databases/{db}/write-many", request_body = api::internal::WriteMany,
    responses((status = 200, body = api::WriteResults)))]
async fn write_many(call: Call) -> Result<Response, Problem> {
    if call.headers.contains_key("kvdb-request") {
        let detail = "kvdb-request identifies one write; give each write its own `request` field";
        return Err(Problem::bad_request(detail));
    }
    let write = write(&call)?;
    let writes = parse(&call, |body| {
        let decode = |write: api::internal::SingleWrite| {
            let request = write.request.as_deref().map(request_id).transpose()?;
            let batch = op_of(write.op.decode().map_err(Problem)?).into();
            Ok(IndependentWrite { batch, request })
        };
        let request = api::internal::WriteMany::read(body).map_err(Problem)?;
        Ok(request.writes.into_iter().map(decode).collect())
    });
    Ok(json(&write.many(writes.await?).await?))
}

async fn parse<T: Send + 'static>(
    call: &Call,
    parser: fn(&[u8]) -> Result<T, Problem>,
) -> Result<T, Problem> {
    let body = call.body(MAX_BATCH_BODY_BYTES, Code::BodyTooLong).await?;
    call.parse(body, parser).await
}
