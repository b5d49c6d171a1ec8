//! Gets, puts, touches, deletes, batches, counters, siblings, history, heads and recent blocks.

use axum::Json;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use crdt::Condition;
use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::limits::MAX_UINT;
use kvdb::internal::op_of;
use kvdb::{Batch, Dot, Entry, Expiry, Key, Op};
use kvdb_client::api;
use kvdb_client::api::internal::{
    self, BatchOp, BatchRequest, IMPORT_LINES, MAX_EXPIRES_MS, MIN_EXPIRES_MS,
};
use utoipa_axum::routes;

use super::options::{READ, WRITE, read, write};
use crate::config::Scope::{Read, Write};
use crate::http::app::FLEET;
use crate::http::call::Call;
use crate::http::conditions;
use crate::http::params::Kind::{Flag, Number, Text};
use crate::http::params::{Param, param, parse};
use crate::http::response::{NDJSON, SERVED_BY, etag, json, json_list, presized, text_header};
use crate::http::route::{KEY, Route, route};
use crate::limits::{MAX_BATCH_BODY_BYTES, MAX_TTL_MS, MAX_VALUE_BYTES};
use crate::problem::{Code, Problem};
use crate::service::node;
use crate::service::read::ReadResult;
use crate::service::receipt::{Form, Receipt};
use crate::service::write::{Ordering, WriteProblem, parse_durability};
use kvdb::internal::Offset;

const SEEN: Param = param("seen", Text, "Comma-separated dots to replace");
const TTL: Param = param("ttl_ms", Number(1, MAX_TTL_MS), "Time to live").or_header("kvdb-ttl-ms");
const EXPIRES: Param = param(
    "expires_ms",
    Number(MIN_EXPIRES_MS, MAX_EXPIRES_MS),
    "Expiry in Unix milliseconds",
);
const KEEP_TTL: Param = param("keep_ttl", Flag, "Keep the current expiry");
const IF_EXPIRES: Param = param(
    "if_expires_ms",
    Number(0, MAX_UINT),
    "Required expiry; 0 for none",
);
const NO_TTL: Param = param("no_ttl", Flag, "Remove the expiry");
const DEFAULT_CHANGES: usize = 100;
const MAX_CHANGES: u64 = 10_000;
const SPLIT: Param = param(
    "split",
    Flag,
    "In a partitioned database, be atomic only within each entity",
);
const CHANGES: Param = param("limit", Number(1, MAX_CHANGES), "Changes to return");
const DEFAULT_BLOCKS: u8 = 50;
const MAX_BLOCKS: u64 = 250;
const BLOCKS: Param = param("limit", Number(1, MAX_BLOCKS), "Blocks to return");
const BLOCK_KEYS: Param = param("keys", Flag, "Name up to three keys of each block");
const DOT: HeaderName = HeaderName::from_static("kvdb-dot");
const STAMP: HeaderName = HeaderName::from_static("kvdb-stamp");
const EXPIRES_AT: HeaderName = HeaderName::from_static("kvdb-expires-ms");
const SIBLINGS: HeaderName = HeaderName::from_static("kvdb-siblings");

/// The bytes of a value, block or file.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a body")]
pub(super) struct Binary(Vec<u8>);

pub(super) fn all() -> Vec<Route> {
    vec![
        route("get", Read, routes!(get)).with(READ).conditional(),
        route("put", Write, routes!(put))
            .with(WRITE)
            .conditional()
            .with(&[SEEN, TTL, EXPIRES, KEEP_TTL, IF_EXPIRES]),
        route("touch", Write, routes!(touch))
            .with(WRITE)
            .conditional()
            .with(&[TTL, EXPIRES, NO_TTL, IF_EXPIRES]),
        route("delete", Write, routes!(delete))
            .with(WRITE)
            .conditional()
            .with(&[SEEN, IF_EXPIRES]),
        route("batch", Write, routes!(batch))
            .with(WRITE)
            .with(&[SPLIT]),
        route("counter", Read, routes!(counter)).with(READ),
        route("add", Write, routes!(add)).with(WRITE),
        route("history", Read, routes!(history))
            .with(READ)
            .with(&[KEY, CHANGES]),
        route("heads", Read, routes!(heads)).with(READ),
        route("blocks", Read, routes!(blocks))
            .with(READ)
            .with(&[BLOCKS, BLOCK_KEYS]),
        route("siblings", Read, routes!(siblings))
            .with(READ)
            .with(&[KEY]),
    ]
}

/// Reads the winning value of a key.
#[utoipa::path(get, path = "/v1/databases/{db}/keys/{key}", responses(
    (status = 200, body = inline(Binary), content_type = "application/octet-stream", headers(
        ("etag"), ("kvdb-dot"), ("kvdb-stamp"), ("kvdb-siblings" = u64), ("kvdb-expires-ms" = u64),
        ("kvdb-served-by"), ("kvdb-stale" = bool))),
    (status = 304, description = "The value matches `If-None-Match`")))]
pub(super) async fn get(call: Call) -> ReadResult<Result<Response, Problem>> {
    let key = key(&call)?;
    let found = read(&call)?.get(&key).await?;
    Ok(found.map(|entry| {
        let absent = || Problem::new(Code::KeyNotFound, format!("key {key} not found"));
        let entry = entry.ok_or_else(absent)?;
        conditions::check_read(&call.headers, entry.dot)?;
        Ok(value(entry, &call.headers, node::offset(&call.caller)))
    }))
}

fn value(entry: Entry, request: &HeaderMap, offset: Offset) -> Response {
    let dot = text_header(entry.dot);
    let text = dot.to_str().unwrap_or_default();
    let mut response = if conditions::is_cached(request, text) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        presized("application/octet-stream", entry.value)
    };
    let headers = response.headers_mut();
    headers.insert(header::ETAG, etag(text));
    headers.insert(DOT, dot);
    headers.insert(STAMP, text_header(entry.stamp));
    headers.insert(SIBLINGS, text_header(entry.siblings));
    if let Some(expiry) = offset.shown(entry.expiry) {
        headers.insert(EXPIRES_AT, text_header(expiry));
    }
    response
}

/// Writes the body as the value of a key.
#[utoipa::path(put, path = "/v1/databases/{db}/keys/{key}",
    request_body(content((inline(Binary) = "application/octet-stream"))),
    responses((status = 200, body = api::WriteResponse, headers(("etag"), ("kvdb-dot")))))]
pub(super) async fn put(call: Call) -> Result<Response, WriteProblem> {
    // A resumed upload (`curl -C`) would replace the value with its last part.
    if call.headers.contains_key(header::CONTENT_RANGE) {
        let detail = "content-range is not supported; put the whole value";
        return Err(Problem::bad_request(detail).into());
    }
    let constrain = preconditions(&call)?;
    let write = write(&call)?;
    let key = key(&call)?;
    let value = call.body(MAX_VALUE_BYTES, Code::ValueTooLong).await?;
    let op = op_of(WriteOp::new(key, Action::put(value, lifetime(&call)?)));
    write.one(constrain(op)).await.map(written)
}

/// Sets or removes the expiry of a key without rewriting its value, which keeps its `ETag`. The dot is null if the key is absent.
#[utoipa::path(patch, path = "/v1/databases/{db}/keys/{key}", responses((status = 200, body = api::WriteResponse)))]
async fn touch(call: Call) -> Result<Response, WriteProblem> {
    let lifetime = lifetime(&call)?.unwrap_or(Lifetime::Forever);
    if (lifetime == Lifetime::Forever) != call.params.flag(NO_TTL) {
        return Err(Problem::bad_request("give one of ttl_ms, expires_ms and no_ttl=true").into());
    }
    let op = preconditions(&call)?(op_of(WriteOp::new(key(&call)?, Action::Touch(lifetime))));
    let mut response = write(&call)?.one(op).await?;
    response.form = Form::Touch;
    Ok(written(response))
}

/// Deletes a key. The dot is null if the key was absent.
#[utoipa::path(delete, path = "/v1/databases/{db}/keys/{key}",
    responses((status = 200, body = api::WriteResponse)))]
async fn delete(call: Call) -> Result<Response, WriteProblem> {
    let constrain = preconditions(&call)?;
    let op = constrain(Op::delete(key(&call)?));
    write(&call)?.one(op).await.map(written)
}

/// Writes several ops atomically.
#[utoipa::path(post, path = "/v1/databases/{db}/batch",
    request_body(content(
        (BatchRequest = "application/json"), (BatchOp = "application/x-ndjson"))),
    responses((status = 200, body = api::WriteResponse)))]
async fn batch(call: Call) -> Result<Response, WriteProblem> {
    let mut write = write(&call)?;
    let kind = call.headers.get(header::CONTENT_TYPE);
    let kind = kind.map_or("application/json", |kind| kind.to_str().unwrap_or("?"));
    let ordering = if kind == IMPORT_LINES {
        Ordering::Import
    } else {
        Ordering::Default
    };
    let parse = match kind {
        kind if kind.starts_with("application/json") => BatchRequest::read,
        kind if kind.starts_with(NDJSON) => BatchRequest::read_lines,
        kind => {
            return Err(Problem::bad_request(format!(
                "unsupported content-type {kind:?}; use application/json or {NDJSON}"
            ))
            .into());
        }
    };
    let body = call.body(MAX_BATCH_BODY_BYTES, Code::BodyTooLong).await?;
    let decoded = call.parse(body, move |body| {
        let mut request = parse(body).map_err(Problem)?;
        let durability = request.durability.take();
        let ops = request.into_ops();
        let ops = ops.map_err(Problem)?.into_iter().map(op_of);
        Ok((ops.fold(Batch::new(), Batch::op), durability))
    });
    let (batch, durability) = decoded.await?;
    if let Some(word) = durability {
        let durability = parse_durability(&word)?;
        if *write.durability.get_or_insert(durability) != durability {
            return Err(Problem::bad_request(format!(
                "durability {word:?} in the body conflicts with the header or query parameter"
            ))
            .into());
        }
    }
    if call.params.flag(SPLIT) {
        return Ok(written(Box::pin(write.split(batch, ordering)).await?));
    }
    write.batch(batch, ordering).await.map(written)
}

/// Reads a counter, which is 0 before the first add.
#[utoipa::path(get, path = "/v1/databases/{db}/counters/{key}",
    responses((status = 200, body = internal::Counter)))]
async fn counter(call: Call) -> ReadResult<Json<internal::Counter>> {
    Ok(read(&call)?.counter(&key(&call)?).await?.map(Json))
}

/// Adds to a counter. In a fleet, this needs the write quorum.
#[utoipa::path(post, path = "/v1/databases/{db}/counters/{key}", request_body = internal::CounterAdd,
    responses((status = 200, body = api::WriteResponse)))]
async fn add(call: Call) -> Result<Response, WriteProblem> {
    let write = write(&call)?;
    let key = key(&call)?;
    let shape = r#"{"add": N}, with a signed 64-bit integer"#;
    let internal::CounterAdd { add } = call.json(shape).await?;
    // Only a client with several servers names a fleet.
    let fails_over = call.headers.contains_key(FLEET);
    Ok(json(&Box::pin(write.add(&key, add, fails_over)).await?))
}

/// Lists the retained changes of a key, without their values.
#[utoipa::path(get, path = "/v1/databases/{db}/history",
    responses((status = 200, body = api::KeyHistory)))]
async fn history(call: Call) -> ReadResult<Json<api::KeyHistory>> {
    let limit = call.params.number(CHANGES).unwrap_or(DEFAULT_CHANGES);
    Ok(read(&call)?.history(&key(&call)?, limit).await?.map(Json))
}

/// Lists the blocks that no other block builds on.
#[utoipa::path(get, path = "/v1/databases/{db}/heads",
    responses((status = 200, body = api::Heads)))]
async fn heads(call: Call) -> ReadResult<Json<api::Heads>> {
    Ok(read(&call)?.heads().await?.map(Json))
}

/// Lists the most recently merged blocks with their parents.
#[utoipa::path(get, path = "/v1/databases/{db}/blocks",
    responses((status = 200, body = internal::RecentBlocks)))]
async fn blocks(call: Call) -> ReadResult<Json<internal::RecentBlocks>> {
    let limit = call.params.number(BLOCKS).unwrap_or(DEFAULT_BLOCKS);
    let keys = call.params.flag(BLOCK_KEYS);
    Ok(read(&call)?.recent_blocks(limit, keys).await?.map(Json))
}

/// Reads all live values of a key.
#[utoipa::path(get, path = "/v1/databases/{db}/siblings",
    responses((status = 200, body = api::internal::Siblings)))]
async fn siblings(call: Call) -> ReadResult<Response> {
    let key = key(&call)?;
    let siblings = read(&call)?.siblings(&key).await?;
    let key = key.as_str().to_owned();
    let empty = api::internal::Siblings {
        key,
        siblings: Vec::new(),
    };
    Ok(siblings.map(|siblings| json_list(&empty, siblings)))
}

pub(super) fn key(call: &Call) -> Result<Key, Problem> {
    let detail = match (call.path("{key}")?.as_deref(), call.params.text(KEY)) {
        (Some(text), None) | (None, Some(text)) => return Ok(Key::parse(text)?),
        (Some(_), Some(_)) => "give the key in the path or in ?key=, not both",
        (None, None) => "no key: give it at the end of the path, or as ?key=",
    };
    Err(Problem::bad_request(detail))
}

fn lifetime(call: &Call) -> Result<Option<Lifetime>, Problem> {
    let params = &call.params;
    internal::lifetime(
        params.number(TTL),
        params.number(EXPIRES),
        params.flag(KEEP_TTL),
    )
    .map_err(Problem)
}

/// Returns a function that adds the request's condition and seen dots to an op.
fn preconditions(call: &Call) -> Result<impl FnOnce(Op) -> Op, Problem> {
    let condition = conditions::of_write(&call.headers)?;
    let seen = call.params.text(SEEN).map(|list| {
        let dots = list.split(',').filter(|dot| !dot.is_empty());
        dots.map(|dot| parse(SEEN.name, dot)).collect()
    });
    let seen: Option<Vec<Dot>> = seen.transpose()?;
    let expiry = call.params.number(IF_EXPIRES).map(Expiry::at_unix_ms);
    Ok(move |op: Op| {
        let op = expiry.into_iter().fold(op, Op::if_expiry);
        let op = match condition {
            None => op,
            Some(Condition::IfAbsent) => op.if_absent(),
            Some(Condition::IfMatch(dot)) => op.if_match(dot),
        };
        match seen {
            Some(dots) => op.seen(dots),
            None => op,
        }
    })
}

fn written(receipt: Receipt) -> Response {
    let mut response = json(&receipt);
    let headers = response.headers_mut();
    if let Some(done) = receipt.fleet {
        headers.insert(
            SERVED_BY,
            crate::service::with_peer_text(done.served_by, |it| text_header(it)),
        );
    }
    if let Some(dot) = receipt.dot.filter(|_| receipt.form != Form::Batch) {
        // A value that a simultaneous write has replaced has no ETag.
        if receipt.ops == [kvdb::OpOutcome::Put] {
            headers.insert(header::ETAG, text_header(format_args!("\"{dot}\"")));
        }
        headers.insert(DOT, text_header(dot));
    }
    response
}
