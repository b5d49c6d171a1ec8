//! The argument of every handler: a request that has passed its route's checks.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::{FromRequest, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use bytes::Bytes;
use crdt::WallTime;
use futures::stream::BoxStream;
use kvdb::DatabaseName;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::body::Upload;
use super::conditions;
use super::guard::bearer_token;
use super::params::{Param, Params, decode};
use super::routes::DEADLINE;
use crate::config::Scope;
use crate::limits::MAX_JSON_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};
use crate::service::grant::Target;

/// Parsing a larger body on the async runtime would delay other requests.
const MAX_INLINE_BYTES: usize = 128 << 10;
const NOT_AFTER: HeaderName = HeaderName::from_static("kvdb-not-after-ms");
const RETRY_AGE: HeaderName = HeaderName::from_static("kvdb-retry-age-ms");

/// What a route accepts.
#[derive(Clone, Default)]
pub(super) struct Endpoint {
    /// The route's name in metrics and logs.
    pub(super) label: &'static str,
    /// The path template.
    pub(super) path: String,
    /// The segments of `path`, from the first request on.
    pub(super) segments: OnceLock<Vec<String>>,
    /// Checked before the request is parsed. The service then authorizes the operation itself.
    pub(super) scope: Option<Scope>,
    pub(super) params: Vec<Param>,
    /// Whether the handler evaluates preconditions.
    pub(super) conditional: bool,
    pub(super) audience: Audience,
}

/// Exceptions to the rules of admission; see the methods of `Route`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Audience {
    #[default]
    Standard,
    AnyToken,
    BeforeSync,
    BeforeFounding,
}

impl Endpoint {
    pub(super) fn needs_token(&self) -> bool {
        self.scope.is_some() || self.audience == Audience::AnyToken
    }

    pub(super) fn names_database(&self) -> bool {
        self.segments().iter().any(|it| it == "{db}")
    }

    fn segments(&self) -> &[String] {
        self.segments
            .get_or_init(|| self.path.split('/').map(String::from).collect())
    }

    /// Whether an operator may need the route to get a new member in sync.
    fn works_before_sync(&self, caller: &Caller) -> bool {
        let is_diagnostic =
            matches!(self.scope, None | Some(Scope::Read)) && !self.names_database();
        is_diagnostic
            || self.audience == Audience::BeforeSync
            || (self.audience == Audience::BeforeFounding && !caller.is_at_enrolled_member())
    }
}

/// The state of a request that the dispatcher and the handler share.
pub(super) struct Exchange {
    pub(super) body: Upload,
    /// Set once a route has matched.
    pub(super) endpoint: OnceLock<Arc<Endpoint>>,
    /// The request's slot, unless it uses the reserve.
    pub(super) slot: Mutex<Option<Charge>>,
    /// Set for a read whose quorum check also brings the fleet's revocations.
    pub(super) has_quorum_check: AtomicBool,
    caller: Result<Caller, Problem>,
    /// Replaces a provisional caller.
    confirmed: OnceLock<Caller>,
    /// Set for an administrative change.
    changer: OnceLock<Caller>,
}

impl Exchange {
    pub(super) fn new(caller: Result<Caller, Problem>, body: Upload) -> Self {
        Self {
            body,
            endpoint: OnceLock::new(),
            slot: Mutex::default(),
            has_quorum_check: AtomicBool::new(false),
            caller,
            confirmed: OnceLock::new(),
            changer: OnceLock::new(),
        }
    }

    /// Fails if an administrative change in progress must take no further step. Writes check that before each attempt.
    pub(super) fn check_window(&self) -> Result<(), Problem> {
        let checked = self.changer.get().map_or(Ok(()), Caller::check_window);
        checked.map_err(|problem| {
            let detail = format!(
                "the change was stopped, and may have been made: {}",
                problem.detail
            );
            Problem::new(Code::NoAnswer, detail)
        })
    }

    pub(super) fn caller(&self) -> Result<&Caller, Problem> {
        let caller = self.caller.as_ref().map_err(Clone::clone)?;
        Ok(self.confirmed.get().unwrap_or(caller))
    }

    /// Refuses a caller by the route alone, before any error in the request is reported.
    async fn admit(
        &self,
        endpoint: &Endpoint,
        head: &Parts,
        params: Option<&Params>,
    ) -> Result<&Caller, Problem> {
        let mut caller = self.caller()?;
        if !endpoint.needs_token() {
            return Ok(caller);
        }
        if caller.is_provisional() && !(caller.is_anonymous() && endpoint.works_before_sync(caller))
        {
            let deadline = params.and_then(|params| params.millis(DEADLINE));
            // Boxed to keep this rare wait out of every request's future.
            let confirmed = Box::pin(caller.confirm(bearer_token(&head.headers), deadline)).await?;
            caller = self.confirmed.get_or_init(|| confirmed);
        }
        match endpoint.scope {
            None => caller.check_valid()?,
            Some(scope) if !caller.is_limited() || endpoint.audience == Audience::AnyToken => {
                caller.check_scope(scope)?;
            }
            Some(scope) => {
                match path_part(endpoint, &head.uri, "{db}")? {
                    Some(name) => caller.authorize_in(scope, &name.parse()?, Target::NoKeys)?,
                    None => caller.authorize(scope)?,
                };
            }
        }
        let is_data = endpoint.names_database() && endpoint.scope != Some(Scope::Admin);
        if is_data || !caller.is_privileged() {
            self.slot
                .lock()
                .insert(caller.charge(Resource::Requests))
                .try_set(1)?;
        }
        Ok(caller)
    }
}

/// Parses a header whose value is in milliseconds. `meaning` describes it in the error.
fn millis(headers: &HeaderMap, name: &HeaderName, meaning: &str) -> Result<Option<u64>, Problem> {
    let parse = |value: &HeaderValue| {
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| Problem::bad_request(format!("{name} must be {meaning}")))
    };
    headers.get(name).map(parse).transpose()
}

fn path_part<'a>(
    endpoint: &Endpoint,
    uri: &'a Uri,
    placeholder: &str,
) -> Result<Option<Cow<'a, str>>, Problem> {
    let template = endpoint.segments().iter();
    let parts = uri.path().splitn(template.len(), '/');
    let found = template.zip(parts).find(|(name, _)| *name == placeholder);
    found.map(|(_, part)| decode(part)).transpose()
}

pub(super) struct Call {
    pub(super) caller: Caller,
    pub(super) params: Params,
    pub(super) method: axum::http::Method,
    pub(super) headers: HeaderMap,
    uri: Uri,
    endpoint: Arc<Endpoint>,
    exchange: Arc<Exchange>,
}

impl FromRequest<Arc<Endpoint>> for Call {
    type Rejection = Problem;

    async fn from_request(request: Request, endpoint: &Arc<Endpoint>) -> Result<Self, Problem> {
        let (mut head, _) = request.into_parts();
        let Some(exchange) = head.extensions.remove::<Arc<Exchange>>() else {
            return Err(Problem::new(Code::Internal, "the request has no caller"));
        };
        Self::admit(head, exchange, endpoint).await
    }
}

impl Call {
    /// Applies a route's checks.
    pub(super) async fn admit(
        head: Parts,
        exchange: Arc<Exchange>,
        endpoint: &Arc<Endpoint>,
    ) -> Result<Self, Problem> {
        exchange.endpoint.get_or_init(|| Arc::clone(endpoint));
        let query = head.uri.query().unwrap_or_default();
        let params = Params::new(&endpoint.params, query, &head.headers);
        let is_change = !head.method.is_safe() && endpoint.scope != Some(Scope::Read);
        let received = is_change.then(Instant::now);
        let admitted = exchange.admit(endpoint, &head, params.as_ref().ok());
        let mut caller = admitted.await?.clone();
        if let Some(received) = received {
            let time = "a Unix time in milliseconds, by the kvdb-time-ms of /healthz";
            let not_after = millis(&head.headers, &NOT_AFTER, time)?.map(WallTime);
            let age = millis(
                &head.headers,
                &RETRY_AGE,
                "the milliseconds since the first attempt",
            )?;
            let age = age.map(Duration::from_millis);
            let process = head.headers.get(&super::app::PROCESS);
            caller = caller.for_change(
                received,
                not_after,
                age,
                process.map(axum::http::HeaderValue::as_bytes),
            );
            caller.check_window()?;
            if endpoint.scope == Some(Scope::Admin) {
                exchange.changer.get_or_init(|| caller.clone());
            }
        }
        if !endpoint.conditional {
            conditions::reject(&head.method, &head.headers)?;
        }
        Ok(Self {
            caller,
            params: params?,
            method: head.method,
            headers: head.headers,
            uri: head.uri,
            endpoint: Arc::clone(endpoint),
            exchange,
        })
    }

    pub(super) fn note_quorum_check(&self) {
        self.exchange.has_quorum_check.store(true, Relaxed);
    }

    /// The part of the path at a placeholder, decoded once and never normalized. A placeholder at the
    /// end takes the rest of the path. Axum's own extractor would accept malformed escapes.
    pub(super) fn path(&self, placeholder: &str) -> Result<Option<Cow<'_, str>>, Problem> {
        path_part(&self.endpoint, &self.uri, placeholder)
    }

    pub(super) fn database(&self) -> Result<DatabaseName, Problem> {
        let name = self.path("{db}")?.unwrap_or_default();
        Ok(DatabaseName::parse(&name)?)
    }

    /// Reads the body, or fails with `code` if it exceeds `limit` bytes.
    pub(super) async fn body(&self, limit: usize, code: Code) -> Result<Bytes, Problem> {
        self.check_encoding()?;
        self.exchange.body.read(&self.caller, limit, code).await
    }

    /// Streams a body of any size.
    pub(super) fn upload(&self) -> Result<BoxStream<'_, Result<Bytes, Problem>>, Problem> {
        self.check_encoding()?;
        self.exchange.body.chunks()
    }

    fn check_encoding(&self) -> Result<(), Problem> {
        for coding in self.headers.get_all(header::CONTENT_ENCODING) {
            if !coding.is_empty() && !coding.as_bytes().eq_ignore_ascii_case(b"identity") {
                return Err(Problem::bad_request(format!(
                    "content-encoding {coding:?} is not supported; send the body uncompressed, \
                     or omit the header to store the bytes as they are"
                )));
            }
        }
        Ok(())
    }

    /// Parses a body, within the node's CPU budget if it is large.
    pub(super) async fn parse<T: Send + 'static>(
        &self,
        body: Bytes,
        parser: impl FnOnce(&[u8]) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        if body.len() <= MAX_INLINE_BYTES {
            return parser(&body);
        }
        self.caller.compute(move || parser(&body)).await
    }

    /// Parses a JSON body, unless it is empty. `shape` describes a valid one in the error.
    pub(super) async fn optional_json<T: DeserializeOwned>(
        &self,
        shape: &str,
    ) -> Result<Option<T>, Problem> {
        let body = self.body(MAX_JSON_BODY_BYTES, Code::BodyTooLong).await?;
        let document = (!body.is_empty()).then(|| serde_json::from_slice(&body));
        let malformed = |error| Problem::bad_request(format!("the body must be {shape}: {error}"));
        document.transpose().map_err(malformed)
    }

    pub(super) async fn json<T: DeserializeOwned>(&self, shape: &str) -> Result<T, Problem> {
        let document = self.optional_json(shape).await?;
        document.ok_or_else(|| Problem::bad_request(format!("the body must be {shape}")))
    }
}
