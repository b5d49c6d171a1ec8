//! Passes a request to its route, or reports that there is none.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::Poll;

use axum::Router;
use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use tower::ServiceExt as _;

use super::audit::Audit;
use super::body::Upload;
use super::call::Exchange;
use super::{charged, console, revocation, routes};
use crate::config::Scope;
use crate::problem::{Code, Problem};
use crate::service::Caller;
use crate::service::groups::has_ticket;

static ROUTER: LazyLock<Router> = LazyLock::new(|| routes::all().into());

/// Returns the route's label and its response.
pub(super) async fn dispatch(
    caller: Result<Caller, Problem>,
    mut request: Request<Body>,
    client: Option<SocketAddr>,
) -> (&'static str, Response) {
    let method = request.method().clone();
    let uri = request.uri().clone();
    if let Some(response) = console::serve(&method, uri.path()) {
        return ("console", response);
    }
    let exchange = Arc::new(Exchange::new(caller, Upload::take_from(&mut request)));
    let mut audit = Audit {
        exchange: &exchange,
        method: &method,
        uri: &uri,
        client,
        status: None,
    };
    let response = tokio::select! {
        biased;
        response = route(Arc::clone(&exchange), request) => response,
        // Only a parameter makes a read wait for long.
        Some(problem) = revocation::of_read(&exchange), if uri.query().is_some() => problem.into_response(),
    };
    let endpoint = exchange.endpoint.get();
    let mut response = match (endpoint, exchange.caller()) {
        (Some(endpoint), Ok(caller)) if !response.status().is_server_error() => {
            let is_read = endpoint.scope == Some(Scope::Read);
            let response = revocation::enforce(&exchange, caller, response).await;
            // A rejected request keeps its slot while its body is drained.
            let slot = exchange
                .slot
                .lock()
                .take_if(|_| response.status().is_success());
            charged::attach(caller, is_read, slot, response)
        }
        (Some(_), _) => response,
        // An unauthorized caller must not learn which routes exist.
        (None, caller) => match caller.and_then(|caller| caller.check_scope(Scope::Read)) {
            Ok(()) => no_route(&method, uri.path(), &response),
            Err(problem) => problem.into_response(),
        },
    };
    audit.status = Some(response.status());
    drop(audit);
    if method == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    if response.status() == StatusCode::NOT_MODIFIED {
        // The router sets 0, which a cache would take for the length of the value.
        response.headers_mut().remove(header::CONTENT_LENGTH);
    } else if !response.status().is_success() {
        exchange.body.discard().await;
    }
    (endpoint.map_or("none", |endpoint| endpoint.label), response)
}

async fn route(exchange: Arc<Exchange>, mut request: Request<Body>) -> Response {
    if let Some(endpoint) = routes::direct::find(&request) {
        return routes::direct::serve(endpoint, exchange, request).await;
    }
    request.extensions_mut().insert(Arc::clone(&exchange));
    let mut response = pin!(ROUTER.clone().oneshot(request));
    poll_fn(|context| match exchange.check_window() {
        Ok(()) => response.as_mut().poll(context).map(|Ok(it)| it),
        Err(problem) => Poll::Ready(problem.into_response()),
    })
    .await
}

/// Replaces the router's empty 404 or 405 with a problem document.
fn no_route(method: &Method, path: &str, refusal: &Response) -> Response {
    let Some(allowed) = refusal.headers().get(header::ALLOW) else {
        let detail = if has_ticket(path) {
            "a ticket belongs in the body of POST /v1/subscriptions".to_owned()
        } else if path.split('/').any(Caller::resembles_secret) {
            "there is no such route; the path is not shown because it may contain an invitation or a token".to_owned()
        } else {
            let path: String = path.chars().take(100).collect();
            format!("there is no route {path:?}")
        };
        return Problem::new(Code::RouteNotFound, detail).into_response();
    };
    let allowed = allowed.to_str().unwrap_or_default().replace(',', ", ");
    let detail = format!("{method} is not allowed here; allowed: {allowed}");
    let problem = Problem::new(Code::MethodNotAllowed, detail);
    ([(header::ALLOW, allowed)], problem).into_response()
}
