//! HTTP requests and failover between servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crdt::{Backoff, DatabaseName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Method, Request, Response};
use ureq::{Agent, Body, Error};

use crate::database::Database;
use crate::error::ClientError;
use crate::limits::{
    IDLE_TIMEOUT, MAX_LINE_BYTES, PROBE_TIMEOUT, RESPONSE_TIMEOUT, SOLE_SERVER_PROBE_TIMEOUT,
};
use crate::problem::{Outcome, Problem};
use crate::tls::{TlsOptions, rejection};
use crate::transport::{Timeouts, agent, unsent_cause};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// A blocking HTTP client for one node or several interchangeable nodes. Clones are cheap and share the current server.
#[derive(Debug, Clone)]
pub struct Client {
    agent: Agent,
    timeouts: Timeouts,
    tls: TlsOptions,
    servers: Arc<[String]>,
    /// Index of the current server.
    at: Arc<AtomicUsize>,
    token: Option<Arc<str>>,
    retry_for: Duration,
}

/// A request that can be sent to any server.
struct Call<'a> {
    method: Method,
    path: &'a str,
    kind: &'a str,
    header: Option<(&'a str, &'a str)>,
    body: &'a [u8],
}

impl Client {
    /// Creates a client for the given URLs, such as `http://127.0.0.1:7070`. Connections open on first use.
    ///
    /// # Errors
    /// If `servers` is empty or a URL does not start with `http://` or `https://`.
    pub fn new<S: AsRef<str>>(servers: impl IntoIterator<Item = S>) -> Result<Self, ClientError> {
        let servers: Arc<[String]> = servers
            .into_iter()
            .map(|server| server.as_ref().trim().trim_end_matches('/').to_owned())
            .collect();
        if let Some(server) = servers
            .iter()
            .find(|server| !server.starts_with("http://") && !server.starts_with("https://"))
        {
            return Err(ClientError::bad_input(format!(
                "the server {server:?} must start with http:// or https://"
            )));
        }
        if servers.is_empty() {
            return Err(ClientError::bad_input(
                "no server given; specify a URL such as http://127.0.0.1:7070",
            ));
        }
        let probe = Some(if servers.len() > 1 {
            PROBE_TIMEOUT
        } else {
            SOLE_SERVER_PROBE_TIMEOUT
        });
        let timeouts = Timeouts {
            response: RESPONSE_TIMEOUT,
            idle: IDLE_TIMEOUT,
            probe,
        };
        let tls = TlsOptions::default();
        Ok(Self {
            agent: agent(timeouts, &tls),
            timeouts,
            tls,
            servers,
            at: Arc::default(),
            token: None,
            retry_for: Duration::ZERO,
        })
    }

    /// Sets the bearer token sent with each request.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Self {
            token: Some(token.into()),
            ..self
        }
    }

    /// Sets the certificate authorities and the client certificate for `https://` servers.
    #[must_use]
    pub fn with_tls(self, tls: TlsOptions) -> Self {
        let agent = agent(self.timeouts, &tls);
        Self { agent, tls, ..self }
    }

    /// Sets the timeouts for the start of a response and for a pause within it. A frozen server is detected sooner: see
    /// [`Self::with_probe_timeout`].
    #[must_use]
    pub fn with_timeouts(mut self, response: Duration, idle: Duration) -> Self {
        self.timeouts.response = response;
        self.timeouts.idle = idle;
        self.agent = agent(self.timeouts, &self.tls);
        self
    }

    /// Sets the timeout of health probes; `None` disables them.
    ///
    /// While a call makes no progress, the client requests `/healthz` on a second connection and abandons the server if that
    /// times out. The default is [`PROBE_TIMEOUT`], or [`SOLE_SERVER_PROBE_TIMEOUT`] with one server.
    #[must_use]
    pub fn with_probe_timeout(mut self, probe: Option<Duration>) -> Self {
        self.timeouts.probe = probe;
        self.agent = agent(self.timeouts, &self.tls);
        self
    }

    /// Retries temporary failures with backoff, until `retry_for` has passed since the call began. A write keeps its request
    /// id. A response that breaks off midway is not retried. By default, the client tries each server at most once.
    #[must_use]
    pub fn with_retries(self, retry_for: Duration) -> Self {
        Self { retry_for, ..self }
    }

    /// Index of the server that requests go to.
    pub(crate) fn current_server(&self) -> usize {
        self.at.load(Ordering::Relaxed)
    }

    /// Moves on from a failed server, unless another caller already has.
    pub(crate) fn fail_over(&self, failed: usize) {
        let _ = self.at.compare_exchange(
            failed,
            (failed + 1) % self.servers.len(),
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
    }

    /// Returns a handle to a database without contacting a server.
    #[must_use]
    pub fn database(&self, name: &DatabaseName) -> Database {
        Database::new(self.clone(), name)
    }

    /// Sends a request with the given content type and body to any route.
    ///
    /// The client starts with the server that last responded and fails over to the others. A write with an unknown outcome is
    /// retried only if it carries a request id (`request=`).
    ///
    /// # Errors
    /// If no server completes the request. [`ClientError::outcome`] says whether a write may exist.
    pub fn send(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: &[u8],
    ) -> Result<Response<Body>, ClientError> {
        self.send_with(method, path, kind, None, body)
    }

    /// As [`Self::send`], with one more header.
    pub(crate) fn send_with(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Response<Body>, ClientError> {
        let repeatable = method == Method::GET || path.contains("request=");
        let call = Call {
            method,
            path,
            kind,
            header,
            body,
        };
        let mut others = self.servers.len() - 1;
        let mut unknown = false;
        let (started, mut backoff) = (Instant::now(), RETRY_BACKOFF);
        loop {
            let at = self.current_server();
            let error = match self.attempt(at, &call) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let safe = repeatable || error.outcome == Outcome::NotWritten;
            unknown |= error.outcome != Outcome::NotWritten;
            if safe && others > 0 && error.is_server_specific() {
                others -= 1;
                self.fail_over(at);
            } else if safe && error.retry && started.elapsed() + backoff.delay() < self.retry_for {
                others = self.servers.len() - 1;
                std::thread::sleep(backoff.next_delay());
            } else if unknown {
                return Err(error.after_unknown());
            } else {
                return Err(error);
            }
        }
    }

    fn attempt(&self, at: usize, call: &Call<'_>) -> Result<Response<Body>, ClientError> {
        let server = self.servers.get(at).map_or("", String::as_str);
        let reads = call.method == Method::GET;
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(format!("{server}{}", call.path));
        if let Some((name, value)) = call.header {
            request = request.header(name, value);
        }
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if !call.kind.is_empty() {
            request = request.header("content-type", call.kind);
        }
        let bad = |error| {
            ClientError::bad_input(format!(
                "the server's address or the token is malformed: {error}"
            ))
        };
        let sent = if reads {
            self.agent.run(request.body(()).map_err(bad)?)
        } else {
            self.agent.run(request.body(call.body).map_err(bad)?)
        };
        let response = sent.map_err(|error| unreached(server, &error, reads))?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(refused(response, reads))
        }
    }

    /// Gets a JSON document.
    ///
    /// # Errors
    /// As [`Self::send`], or if the response does not deserialize as `T`.
    pub fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        read_json(self.send(Method::GET, path, "", &[])?, true)
    }

    /// Posts a JSON document and parses the response.
    ///
    /// # Errors
    /// As [`Self::send`], or if the response does not deserialize as `T`.
    pub fn post_json<T: DeserializeOwned>(
        &self,
        path: &str,
        document: &serde_json::Value,
    ) -> Result<T, ClientError> {
        self.call_with(Method::POST, path, document)
    }

    /// Sends a write without a body and parses the response.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> Result<T, ClientError> {
        read_json(self.send(method, path, "", &[])?, false)
    }

    /// Sends a write with a JSON body and parses the response.
    pub(crate) fn call_with<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        read_json(self.send_json(method, path, body)?, false)
    }

    pub(crate) fn send_json(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Response<Body>, ClientError> {
        let body = serde_json::to_vec(body).map_err(ClientError::bad_input)?;
        self.send(method, path, "application/json", &body)
    }
}

fn unreached(server: &str, error: &Error, reads: bool) -> ClientError {
    let unsent = unsent_cause(error);
    let error = unsent.unwrap_or(error);
    if matches!(error, Error::BadUri(_) | Error::InvalidProxyUrl) {
        return ClientError::bad_input(format!(
            "the server's address {server:?} is malformed: {error}"
        ));
    }
    if let Error::Io(error) = error
        && let Some(cause) = rejection(error)
    {
        // Retryable, so that one server's expired certificate causes a failover.
        return ClientError::retry(format!("cannot connect to {server}: {cause}"));
    }
    if reads || unsent.is_some() {
        let outcome = if reads {
            ""
        } else {
            "; the request was not sent"
        };
        return ClientError::retry(format!("cannot reach {server}: {error}{outcome}"));
    }
    ClientError::unanswered(
        false,
        format!("no response from {server}, so the write may or may not have happened: {error}"),
    )
}

fn refused(response: Response<Body>, reads: bool) -> ClientError {
    let status = response.status();
    let body = response.into_body().read_to_vec().unwrap_or_default();
    match serde_json::from_slice::<Problem>(&body) {
        Ok(problem) => problem.into(),
        // A proxy may have forwarded the request.
        Err(_) if status.is_server_error() && !reads => ClientError::unanswered(
            false,
            format!("a proxy returned {status}, so the write may or may not have happened"),
        ),
        Err(_) if matches!(status.as_u16(), 413 | 414 | 431) => ClientError::bad_input(format!(
            "the request was rejected with {status}; raise the proxy's size limit or connect to the node directly"
        )),
        Err(_) => ClientError::retry(format!(
            "unexpected HTTP status {status}; check that the server is a kvdb node"
        )),
    }
}

/// Reads a small response body into memory. Set `reads` if the request was read-only.
///
/// # Errors
/// If the response is interrupted. Unless `reads` is set, the write may exist.
pub fn read_body(response: Response<Body>, reads: bool) -> Result<Vec<u8>, ClientError> {
    let body = response
        .into_body()
        .into_with_config()
        .limit(MAX_LINE_BYTES as u64)
        .read_to_vec();
    body.map_err(|error| {
        ClientError::unanswered(reads, format!("the response was interrupted: {error}"))
    })
}

/// Reads a small response body and parses it as JSON.
///
/// # Errors
/// As [`read_body`], or if the body does not deserialize as `T`.
pub fn read_json<T: DeserializeOwned>(
    response: Response<Body>,
    reads: bool,
) -> Result<T, ClientError> {
    let body = read_body(response, reads)?;
    let none = |error| {
        ClientError::unanswered(
            reads,
            format!("invalid response ({error}); check that the server is a kvdb node"),
        )
    };
    serde_json::from_slice(&body).map_err(none)
}
