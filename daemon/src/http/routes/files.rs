//! Files: streamed puts and downloads, resuming, listings and removals.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvdb::{Key, Prefix};
use kvdb_client::api;
use utoipa_axum::routes;

use super::keys::{Binary, key};
use super::options::{AFTER, CONFIRMATION, READ, read, write};
use crate::config::Scope::{Read, Write};
use crate::http::call::Call;
use crate::http::conditions;
use crate::http::params::Kind::{Flag, Header, Number, Text};
use crate::http::params::{Param, param};
use crate::http::range::{self, Selected};
use crate::http::response::{Reply, UNBUFFERED, etag, presized, text_header};
use crate::http::route::{Route, route};
use crate::problem::Problem;
use crate::service::files::{Download, FileKey, Put, Removal, Resume};

const BYTES: crate::http::params::Kind = Number(0, crdt::limits::MAX_UINT);
const LENGTH: Param = param("length", BYTES, "The length of the whole file");
const RESUME: Param = param("resume", Text, "The id of the upload to resume");
const OFFSET: Param = param("offset", BYTES, "With `resume`: where the body begins");
const SHA256: Param = param(
    "sha256",
    Text,
    "With `resume`: the hash of the source's bytes before `offset`",
);
const VERSION: Param = param(
    "version",
    Text,
    "The id of a version; by default the latest",
);
const RANGE: Param = param("range", Header, "One range of bytes");
const IF_RANGE: Param = param("if-range", Header, "The ETag to which the range applies");
const UNFINISHED: Param = param(
    "unfinished",
    Flag,
    "Delete this node's unfinished uploads instead of the versions",
);
const FORCE: Param = param("force", Flag, "Also delete every node's unfinished uploads");
const PREFIX: Param = param("prefix", Text, "Only files at or below this path");
const MAX_PAGE: usize = 1_000;
const LIMIT: Param = param("limit", Number(1, MAX_PAGE as u64), "Files per page");

pub(super) fn all() -> Vec<Route> {
    vec![
        route("get_file", Read, routes!(get_file))
            .with(READ)
            .conditional()
            .with(&[VERSION, RANGE, IF_RANGE]),
        route("put_file", Write, routes!(put_file))
            .with(CONFIRMATION)
            .with(&[LENGTH, RESUME, OFFSET, SHA256]),
        route("prepare_upload", Write, routes!(prepare_upload))
            .with(CONFIRMATION)
            .with(&[LENGTH]),
        route("delete_file", Write, routes!(delete_file))
            .with(CONFIRMATION)
            .with(&[UNFINISHED, FORCE]),
        route("list_files", Read, routes!(list_files))
            .with(READ)
            .with(&[PREFIX, AFTER, LIMIT]),
    ]
}

fn file(call: &Call) -> Result<FileKey, Problem> {
    Ok(FileKey::new(key(call)?)?)
}

/// Downloads a file. After a failure in the middle, the body is shorter than its `Content-Length`.
#[utoipa::path(get, path = "/v1/databases/{db}/files/{key}", responses(
    (status = 200, body = inline(Binary), content_type = "application/octet-stream", headers(
        ("etag"), ("kvdb-sha256"), ("kvdb-length" = u64), ("kvdb-version"), ("kvdb-versions" = u64), ("kvdb-modified-ms" = u64))),
    (status = 206, description = "The requested range", body = inline(Binary), content_type = "application/octet-stream",
        headers(("content-range"))),
    (status = 304, description = "The file matches `If-None-Match`")))]
async fn get_file(call: Call) -> Result<Response, Problem> {
    let file = file(&call)?;
    let headers = &call.headers;
    // Only `GET` honours a range (RFC 9110, section 14.2).
    let is_head = call.method == axum::http::Method::HEAD;
    let select = |version: &api::FileVersion| {
        if is_head {
            Selected::Whole
        } else {
            range::select(headers, &version.sha256, version.length)
        }
    };
    let wanted = |version: &api::FileVersion| match select(version) {
        _ if conditions::is_cached(headers, &version.sha256) => 0..0,
        Selected::Whole => 0..version.length,
        Selected::Part(range) => range,
        Selected::Unsatisfiable => 0..0,
    };
    let id = call.params.optional(VERSION)?;
    let Download {
        version,
        versions,
        bytes,
    } = read(&call)?.open_file(&file, id, wanted).await?;
    conditions::check_tag(headers, &version.sha256)?;
    let length = version.length;
    let bytes = bytes.map_err(|problem| {
        tracing::warn!(error = problem.detail, "ended a download early");
        std::io::Error::other(problem.0.detail)
    });
    let body = |count: u64| {
        let body = presized("application/octet-stream", Body::from_stream(bytes));
        ([(header::CONTENT_LENGTH, count)], UNBUFFERED, body)
    };
    let mut response = match select(&version) {
        _ if conditions::is_cached(headers, &version.sha256) => {
            StatusCode::NOT_MODIFIED.into_response()
        }
        Selected::Whole => body(length).into_response(),
        Selected::Part(part) => {
            let range = format!("bytes {}-{}/{length}", part.start, part.end - 1);
            let range = [(header::CONTENT_RANGE, range)];
            let body = body(part.end - part.start);
            (StatusCode::PARTIAL_CONTENT, range, body).into_response()
        }
        Selected::Unsatisfiable => return Ok(unsatisfiable(length)),
    };
    describe(response.headers_mut(), &version, versions);
    mark_as_data(response.headers_mut(), file.key());
    Ok(response)
}

fn unsatisfiable(length: u64) -> Response {
    let mut problem =
        Problem::bad_request(format!("the range is outside the file's {length} bytes"));
    problem.status = StatusCode::RANGE_NOT_SATISFIABLE.as_u16();
    let range = [(header::CONTENT_RANGE, format!("bytes */{length}"))];
    (range, problem).into_response()
}

fn describe(headers: &mut HeaderMap, version: &api::FileVersion, versions: usize) {
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(header::ETAG, etag(&version.sha256));
    headers.insert("kvdb-length", text_header(version.length));
    headers.insert("kvdb-modified-ms", text_header(version.modified_ms));
    headers.insert("kvdb-sha256", text_header(&version.sha256));
    headers.insert("kvdb-version", text_header(&version.id));
    headers.insert("kvdb-versions", text_header(versions));
}

/// Makes a browser save the file. One that shows it anyway gives it no origin and runs no script.
fn mark_as_data(headers: &mut HeaderMap, key: &Key) {
    let name = key.as_str().rsplit('/').next().unwrap_or_default();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let plain = name.replace(|c| !is_plain(c), "_");
    let encoded = kvdb_client::encode(name);
    let disposition = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}");
    headers.insert(header::CONTENT_DISPOSITION, text_header(disposition));
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("sandbox; default-src 'none'"),
    );
}

/// Stores the body as a file, and replaces the versions that this node has. A truncated body leaves an unfinished upload.
#[utoipa::path(put, path = "/v1/databases/{db}/files/{key}",
    request_body(content((inline(Binary) = "application/octet-stream"))),
    responses((status = 200, body = api::Uploaded)))]
async fn put_file(call: Call) -> Reply<api::Uploaded> {
    // `curl -C` would replace the file with its last part.
    if call.headers.contains_key(header::CONTENT_RANGE) {
        let detail = "content-range is not supported; resume an upload with `kvdb file put`, or with resume=";
        return Err(Problem::bad_request(detail));
    }
    let resume = resume(&call)?;
    let body_length = call.headers.get(header::CONTENT_LENGTH);
    let body_length = body_length.and_then(|text| text.to_str().ok()?.parse::<u64>().ok());
    let offset = resume.map_or(0, |resume| resume.offset);
    let implied = body_length.map(|length| length.saturating_add(offset));
    let length = call.params.number(LENGTH).or(implied);
    // Hyper ends the body of an HTTP/2 stream that was reset without an error code, and cancels the handler at its next wait.
    let end = stream::once(async {
        tokio::task::yield_now().await;
        Ok(Bytes::new())
    });
    let body = call.upload()?.chain(end).boxed();
    let put = Put { length, resume };
    let uploaded = write(&call)?.put_file(&file(&call)?, put, body).await;
    uploaded.map(Json)
}

fn resume(call: &Call) -> Result<Option<Resume>, Problem> {
    let params = &call.params;
    let sha256 = params.text(SHA256).map(hex::FromHex::from_hex);
    match (params.optional(RESUME)?, params.number(OFFSET), sha256) {
        (None, None, None) => Ok(None),
        (Some(id), Some(offset), Some(Ok(sha256))) => Ok(Some(Resume { id, offset, sha256 })),
        _ => Err(Problem::bad_request(
            "give resume=, offset= and sha256= together, the last with 64 hex digits",
        )),
    }
}

/// Checks that a file of this length can be stored, and lists the uploads that can resume. It changes nothing.
#[utoipa::path(post, path = "/v1/databases/{db}/uploads/{key}",
    responses((status = 200, body = api::ResumableUploads)))]
async fn prepare_upload(call: Call) -> Reply<api::ResumableUploads> {
    let length = call.params.number(LENGTH);
    let offers = write(&call)?.prepare_file(&file(&call)?, length).await;
    offers.map(Json)
}

/// Deletes a file's finished versions, or its unfinished uploads.
#[utoipa::path(delete, path = "/v1/databases/{db}/files/{key}",
    responses((status = 200, body = api::RemovedFile)))]
async fn delete_file(call: Call) -> Reply<api::RemovedFile> {
    let removal = Removal::of(call.params.flag(UNFINISHED), call.params.flag(FORCE));
    let removed = write(&call)?.remove_file(&file(&call)?, removal).await;
    removed.map(Json)
}

/// Lists files with their versions and unfinished uploads.
#[utoipa::path(get, path = "/v1/databases/{db}/list-files",
    responses((status = 200, body = api::FilePage)))]
async fn list_files(call: Call) -> Reply<api::FilePage> {
    let prefix = Prefix::parse(call.params.text(PREFIX).unwrap_or_default())?;
    let after = call.params.text(AFTER).map(Key::parse).transpose()?;
    let after = after.map(FileKey::new).transpose()?;
    let limit = call.params.number(LIMIT).unwrap_or(MAX_PAGE);
    let page = read(&call)?.list_files(prefix, after, limit).await;
    page.map(Json)
}
