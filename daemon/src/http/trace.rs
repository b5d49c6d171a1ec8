//! The tracing span of a request.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::http::Request;
use tracing::Span;

use crate::limits::MAX_TRACE_ID_BYTES;

/// Opens a span at debug level. At the default level, its fields are not evaluated.
///
/// The path is left out, because readers of the log may have no access to keys.
pub(super) fn span(request: &Request<Body>) -> Span {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    tracing::debug_span!(
        "request",
        id = NEXT.fetch_add(1, Ordering::Relaxed),
        method = request.method().as_str(),
        x_request_id = header(request, "x-request-id"),
        traceparent = header(request, "traceparent"),
    )
}

fn header<'a>(request: &'a Request<Body>, name: &str) -> Option<&'a str> {
    let value = request.headers().get(name)?.to_str().ok()?;
    value.get(..value.len().min(MAX_TRACE_ID_BYTES))
}
