//! Calls the handlers of gets and puts without the router, whose boxed layers cost more than such a get.

use std::sync::{Arc, LazyLock};

use axum::body::{Body, HttpBody as _};
use axum::http::{Method, Request, header};
use axum::response::{IntoResponse as _, Response};

use super::keys;
use crate::http::call::{Call, Endpoint, Exchange};
use crate::http::response::text_header;

fn endpoint(label: &str) -> Option<Arc<Endpoint>> {
    let mut all = keys::all().into_iter().flat_map(|route| route.endpoints());
    all.find(|it| it.label == label).map(Arc::new)
}

/// The endpoint of a get or put that has its key in the path.
pub(in crate::http) fn find(request: &Request<Body>) -> Option<&'static Arc<Endpoint>> {
    static GET: LazyLock<Option<Arc<Endpoint>>> = LazyLock::new(|| endpoint("get"));
    static PUT: LazyLock<Option<Arc<Endpoint>>> = LazyLock::new(|| endpoint("put"));
    let (database, rest) = request
        .uri()
        .path()
        .strip_prefix("/v1/databases/")?
        .split_once('/')?;
    match *request.method() {
        _ if database.is_empty() || !rest.starts_with("keys/") => None,
        Method::GET => GET.as_ref(),
        Method::PUT => PUT.as_ref(),
        _ => None,
    }
}

pub(in crate::http) async fn serve(
    endpoint: &Arc<Endpoint>,
    exchange: Arc<Exchange>,
    request: Request<Body>,
) -> Response {
    let is_get = request.method() == Method::GET;
    let mut response = match Call::admit(request.into_parts().0, exchange, endpoint).await {
        Ok(call) if is_get => keys::get(call).await.into_response(),
        // Boxed, because every idle connection has the memory of this future.
        Ok(call) => Box::pin(keys::put(call)).await.into_response(),
        Err(problem) => problem.into_response(),
    };
    if let Some(length) = response.body().size_hint().exact() {
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, text_header(length));
    }
    response
}
