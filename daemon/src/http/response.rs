//! Renders problems, read results and NDJSON streams.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, BoxStream, StreamExt as _};
use serde::Serialize;

use super::headers::{self, formatted};
use crate::limits::STREAM_CHUNK_BYTES;
use crate::problem::{Code, Problem};
use crate::service::ReadProblem;
use crate::service::groups::GroupProblem;
use crate::service::read::Served;
use crate::service::write::WriteProblem;

pub(super) const NDJSON: &str = "application/x-ndjson";
pub(super) const PROBLEM_JSON: &str = "application/problem+json";
pub(super) const SERVED_BY: HeaderName = HeaderName::from_static("kvdb-served-by");

/// Tells nginx to relay a stream as it arrives.
pub(super) const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

pub(super) type Reply<T> = Result<Json<T>, Problem>;

pub(super) fn text_header(text: impl std::fmt::Display) -> HeaderValue {
    formatted(format_args!("{text}"))
}

pub(super) fn etag(dot: &str) -> HeaderValue {
    formatted(format_args!("\"{dot}\""))
}

/// A response with capacity for the headers that a get or put goes on to add.
pub(super) fn presized(content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    let headers = response.headers_mut();
    headers.reserve(12);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// For frequent responses: serializing into a `Vec` is faster than [`Json`]'s writer.
pub(super) fn json(document: &impl Serialize) -> Response {
    let mut body = Vec::with_capacity(512);
    match serde_json::to_writer(&mut body, document) {
        Ok(()) => presized("application/json", body),
        Err(error) => Problem::new(Code::Internal, error.to_string()).into_response(),
    }
}

/// Streams a JSON object whose last field is a list. `empty` is that object without the items.
pub(super) fn json_list<T: Serialize + 'static>(
    empty: &impl Serialize,
    items: BoxStream<'static, T>,
) -> Response {
    const END: &str = "]}";
    let start = serde_json::to_string(empty).map(|text| text.trim_end_matches(END).into());
    let items = items.enumerate().map(|(at, item)| {
        let mut chunk = Vec::from(if at == 0 { "" } else { "," });
        serde_json::to_writer(&mut chunk, &item).map(|()| chunk)
    });
    let chunks = stream::iter([start])
        .chain(items)
        .chain(stream::iter([Ok(END.into())]));
    presized("application/json", Body::from_stream(chunks))
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        problem_response(&self, &self)
    }
}

impl IntoResponse for WriteProblem {
    fn into_response(self) -> Response {
        problem_response(&self.problem, &self)
    }
}

impl IntoResponse for GroupProblem {
    fn into_response(self) -> Response {
        problem_response(&self.problem, &self)
    }
}

fn problem_response(problem: &Problem, body: &impl Serialize) -> Response {
    let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, Json(body)).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
    if problem.code == Code::Unauthorized {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if let Some(current) = &problem.current
        && let Some(dot) = current.as_str()
    {
        headers.insert(header::ETAG, etag(dot));
    }
    if problem.retry && status != StatusCode::REQUEST_TIMEOUT {
        headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

impl IntoResponse for ReadProblem {
    fn into_response(self) -> Response {
        let served_by = self.served_by.map(|holder| [(SERVED_BY, holder)]);
        (served_by, *self.problem).into_response()
    }
}

impl<T: IntoResponse> IntoResponse for Served<T> {
    fn into_response(self) -> Response {
        let served_by = self.by.map(|holder| [(SERVED_BY, headers::peer(holder))]);
        let stale = self.stale.then_some([("kvdb-stale", "true")]);
        (served_by, stale, self.value).into_response()
    }
}

/// Streams one line per item at the client's pace. A line waits at most `linger` for a full chunk.
pub(super) fn ndjson<T: Serialize + Send + 'static>(
    lines: BoxStream<'static, T>,
    linger: Duration,
) -> Response {
    let chunks = stream::try_unfold(lines.fuse(), move |mut lines| async move {
        let mut chunk = Vec::new();
        let mut next = lines.next().await;
        let mut flush = std::pin::pin!(tokio::time::sleep(linger));
        while let Some(line) = next {
            serde_json::to_writer(&mut chunk, &line)?;
            chunk.push(b'\n');
            if chunk.len() >= STREAM_CHUNK_BYTES {
                break;
            }
            next = tokio::select! {
                biased;
                line = lines.next() => line,
                () = &mut flush => None,
            };
        }
        serde_json::Result::Ok((!chunk.is_empty()).then_some((chunk, lines)))
    });
    let body = Body::from_stream(chunks);
    ([(header::CONTENT_TYPE, NDJSON)], UNBUFFERED, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn first_chunk(lines: BoxStream<'static, u8>, linger: Duration) -> bytes::Bytes {
        let mut body = ndjson(lines, linger).into_body().into_data_stream();
        body.next().await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn slow_stream_flushes_a_partial_chunk() {
        let lines = stream::iter([1, 2]).chain(stream::pending()).boxed();
        assert_eq!(first_chunk(lines, Duration::from_millis(1)).await, "1\n2\n");
    }

    #[tokio::test]
    async fn fast_stream_is_read_one_chunk_at_a_time() {
        let lines = stream::repeat(1).take(STREAM_CHUNK_BYTES).boxed();
        assert_eq!(
            first_chunk(lines, Duration::MAX).await.len(),
            STREAM_CHUNK_BYTES
        );
    }
}
