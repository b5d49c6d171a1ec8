//! The argument of every handler: a request that has passed its route's checks.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, Uri, header};
use bytes::Bytes;
use kvdb::DatabaseName;
use serde::de::DeserializeOwned;

use super::body::Upload;
use super::conditions;
use super::params::{Param, Params, decode};
use crate::config::Scope;
use crate::limits::MAX_JSON_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::service::Caller;

/// What a route accepts.
#[derive(Clone, Default)]
pub(super) struct Endpoint {
    /// The route's name in metrics and logs.
    pub(super) label: &'static str,
    /// The path template.
    pub(super) path: String,
    /// Checked before the request is parsed. The service then authorizes the operation itself.
    pub(super) scope: Option<Scope>,
    pub(super) params: Vec<Param>,
    /// Whether other members may forward requests to this route.
    pub(super) forwarded: bool,
    /// Whether the handler evaluates preconditions.
    pub(super) conditional: bool,
}

/// The state of a request that the dispatcher and the handler share.
pub(super) struct Exchange {
    pub(super) caller: Result<Caller, Problem>,
    pub(super) body: Upload,
    /// Set once a route has matched.
    pub(super) label: OnceLock<&'static str>,
}

impl Exchange {
    pub(super) fn admit(&self, scope: Option<Scope>) -> Result<Caller, Problem> {
        let caller = self.caller.clone()?;
        if let Some(scope) = scope.filter(|_| !caller.is_member()) {
            caller.authorize(scope)?;
        }
        Ok(caller)
    }
}

pub(super) struct Call {
    pub(super) caller: Caller,
    pub(super) params: Params,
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
        exchange.label.get_or_init(|| endpoint.label);
        let caller = exchange.admit(endpoint.scope)?;
        if caller.is_member() && !endpoint.forwarded {
            let detail = "only reads and drain requests can be forwarded";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        if !endpoint.conditional {
            conditions::reject(&head.method, &head.headers)?;
        }
        let query = head.uri.query().unwrap_or_default();
        Ok(Self {
            caller,
            params: Params::new(&endpoint.params, query, &head.headers)?,
            headers: head.headers,
            uri: head.uri,
            endpoint: Arc::clone(endpoint),
            exchange,
        })
    }
}

impl Call {
    /// The part of the path at a placeholder, decoded once and never normalized. A placeholder at the
    /// end takes the rest of the path. Axum's own extractor would accept malformed escapes.
    pub(super) fn path(&self, placeholder: &str) -> Result<Option<Cow<'_, str>>, Problem> {
        let template = self.endpoint.path.split('/');
        let parts = self.uri.path().splitn(template.clone().count(), '/');
        let found = template.zip(parts).find(|(name, _)| *name == placeholder);
        found.map(|(_, part)| decode(part)).transpose()
    }

    pub(super) fn database(&self) -> Result<DatabaseName, Problem> {
        let name = self.path("{db}")?.unwrap_or_default();
        Ok(DatabaseName::parse(&name)?)
    }

    /// Reads the body, or fails with `code` if it exceeds `limit` bytes.
    pub(super) async fn body(&self, limit: usize, code: Code) -> Result<Bytes, Problem> {
        for coding in self.headers.get_all(header::CONTENT_ENCODING) {
            if !coding.is_empty() && !coding.as_bytes().eq_ignore_ascii_case(b"identity") {
                return Err(Problem::bad_request(format!(
                    "content-encoding {coding:?} is not supported; send the body uncompressed, \
                     or omit the header to store the bytes as they are"
                )));
            }
        }
        self.exchange.body.read(limit, code).await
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
