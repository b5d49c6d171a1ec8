//! The entry point for client requests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use axum::response::Response;
use kvdb::{DatabaseName, Node};
use tracing::Instrument as _;

use super::dispatch::dispatch;
use super::response::{SERVED_BY, text_header};
use super::{cors, guard};
use crate::config::{DaemonConfig, DatabaseDefaults, HttpConfig, Origin};
use crate::problem::Problem;
use crate::service::{Caller, Kvdb, Membership, Sender, Service, databases};

/// In a request, the id of the fleet that must serve it, or `any`. The response then has the id.
pub(super) const FLEET: HeaderName = HeaderName::from_static("kvdb-fleet");
/// In a member's response to a change, the id of its process. In a request, the only process that may commit it without agreement.
pub(super) const PROCESS: HeaderName = HeaderName::from_static("kvdb-process");

/// The HTTP API of a running node. Cloning is cheap.
#[derive(Clone)]
pub struct App {
    pub(crate) service: Arc<Service>,
    /// The listening address, which an open API accepts as `Host`.
    address: IpAddr,
    member_id: Option<HeaderValue>,
    process_id: HeaderValue,
    allowed_origins: Arc<[Origin]>,
}

impl App {
    /// Creates the API for a node. A fleet member also serves the databases of other members.
    pub fn new(node: Node, http: &HttpConfig, fleet: Membership<'_>) -> Self {
        let (fleet, config) = fleet.unzip();
        let kvdb = Kvdb::assemble(node, fleet, None);
        Self::of(
            Service::new(kvdb, &http.tokens, config, DatabaseDefaults::Configured),
            http,
        )
    }

    /// As [`Self::new`], with all settings of the daemon.
    pub(crate) fn configured(kvdb: &Kvdb, config: &DaemonConfig) -> Self {
        let http = &config.base.http;
        let fleet = config.base.fleet.as_ref();
        let service = Service::new(kvdb.clone(), &http.tokens, fleet, config.database_defaults);
        *service.metrics.database_labels.lock() = config.database_labels;
        service.quotas.configure(&config.quotas);
        let mut app = Self::of(service, http);
        app.allowed_origins = config.allowed_origins.clone().into();
        app.set_tokens(config);
        app
    }

    fn of(service: Service, http: &HttpConfig) -> Self {
        Self {
            member_id: service.member_id().map(|id| text_header(id.to_string())),
            process_id: text_header(&service.process_id),
            service: Arc::new(service),
            address: http.listen.ip(),
            allowed_origins: Arc::default(),
        }
    }

    /// Creates missing databases as soon as the fleet is ready. Does nothing on a standalone node.
    pub fn create_databases(&self, databases: Vec<DatabaseName>) {
        databases::create_configured(Arc::clone(&self.service), databases);
    }

    /// Replaces the configured tokens. An API that requires tokens keeps requiring them.
    pub(crate) fn set_tokens(&self, config: &DaemonConfig) {
        let tokens = &self.service.tokens;
        tokens.keyring.configure(&config.base.http.tokens);
        if config.require_tokens {
            tokens.keyring.require_tokens();
        }
        tokens.set_trusts_offline(config.trust_tokens_offline);
    }

    fn identify(
        &self,
        sender: Sender,
        request: &Request<Body>,
        is_listed: bool,
    ) -> Result<Caller, Problem> {
        let caller = self.caller(sender, request.headers());
        if caller.is_anonymous() {
            guard::check_host(self.address, request.headers(), request.uri())?;
            if !is_listed {
                guard::check_page(&self.allowed_origins, request.headers(), request.uri())?;
            }
        }
        Ok(caller)
    }

    /// The caller of a request on a connection that `sender` has opened.
    pub(super) fn caller(&self, sender: Sender, headers: &HeaderMap) -> Caller {
        let is_forwarded = sender != Sender::Unknown && guard::is_forwarded(headers);
        let sender = if is_forwarded {
            Sender::Unknown
        } else {
            sender
        };
        Caller::client(
            Arc::clone(&self.service),
            sender,
            guard::bearer_token(headers),
        )
    }

    /// Handles one request. Errors are returned as problem documents.
    pub(super) async fn answer(
        &self,
        client: Option<SocketAddr>,
        sender: Sender,
        request: Request<Body>,
    ) -> Response {
        let began = Instant::now();
        let span = super::trace::span(&request);
        let fleet = request.headers().get(FLEET).map(|expected| {
            self.service
                .check_fleet(expected.to_str().ok().filter(|id| *id != "any"))
        });
        let fleet = fleet.transpose();
        let origin = cors::listed_origin(&self.allowed_origins, request.headers());
        if origin.is_none() && cors::is_preflight(&request) {
            cors::log_refusal(request.headers());
        }
        let caller = fleet
            .clone()
            .and_then(|_| self.identify(sender, &request, origin.is_some()));
        // Clients find a holder by the name on `/readyz`, and must not move to one that would refuse them.
        let is_named = !(request.uri().path() == "/readyz"
            && caller.as_ref().is_ok_and(Caller::has_unknown_token));
        let is_change = !request.method().is_safe();
        let (route, mut response) =
            if origin.is_some() && caller.is_ok() && cors::is_preflight(&request) {
                ("preflight", cors::preflight())
            } else {
                dispatch(caller, request, client)
                    .instrument(span.clone())
                    .await
            };
        let status = response.status().as_u16();
        let took = began.elapsed();
        self.service.metrics.request(route, status, took);
        span.in_scope(|| tracing::debug!(route, status, seconds = took.as_secs_f64(), "answered"));
        let headers = response.headers_mut();
        if let Some(id) = self.member_id.as_ref().filter(|_| is_named && status < 400) {
            headers.entry(SERVED_BY).or_insert_with(|| id.clone());
            if is_change {
                headers.insert(PROCESS, self.process_id.clone());
            }
        }
        if let Ok(Some(Some(id))) = fleet {
            headers.insert(FLEET, text_header(id));
        }
        if let Some(origin) = origin {
            cors::share(origin, headers);
        }
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        response
    }
}
