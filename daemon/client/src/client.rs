//! HTTP requests and failover between servers.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{HeaderValue, Method, Request, Response};
use ureq::{Agent, AsSendBody, Body, Error, SendBody};

use crate::database::{Database, SERVED_BY, header};
use crate::deadline::Deadline;
use crate::delay::{NOT_AFTER, not_after, retry_age};
use crate::error::ClientError;
use crate::fleet_id::FleetId;
use crate::holder::HolderSearch;
use crate::limits::{
    IDLE_TIMEOUT, MAX_LINE_BYTES, PROBE_TIMEOUT, RESPONSE_TIMEOUT, SOLE_SERVER_PROBE_TIMEOUT,
};
use crate::local::{LocalNodes, OwnNode};
use crate::process::{PROCESS, Processes};
use crate::retry::{Attempts, CurrentServer, Retry, Timing};
use crate::tls::TlsOptions;
use crate::transport::{Timeouts, agent, unsent_cause};

/// A blocking HTTP client for one node or several interchangeable nodes. Clones are cheap and share the current server.
///
/// If another of its servers executes the client's writes, the client moves there.
#[derive(Debug, Clone)]
pub struct Client {
    agent: Agent,
    pub(crate) timeouts: Timeouts,
    pub(crate) tls: TlsOptions,
    pub(crate) servers: Arc<[String]>,
    pub(crate) at: Arc<CurrentServer>,
    pub(crate) search: Arc<HolderSearch>,
    pub(crate) fleet: FleetId,
    pub(crate) processes: Arc<Processes>,
    token: Option<Arc<str>>,
    /// Where a client without a token finds that of its server.
    local: Arc<LocalNodes>,
    /// Replaces `servers`.
    pub(crate) own: Option<Arc<OwnNode>>,
    pub(crate) max_delay: Option<Duration>,
    retry_for: Duration,
    /// See [`crate::api::internal::retrying_not_ready`].
    pub(crate) not_ready_for: Duration,
}

/// A header that only some requests have, such as a precondition.
#[derive(Clone)]
pub(crate) struct ExtraHeader {
    pub(crate) name: &'static str,
    pub(crate) value: String,
}

impl ExtraHeader {
    pub(crate) fn new(name: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        Self { name, value }
    }
}

/// A request that can be sent to any server.
struct Call<'a> {
    /// The request changes nothing.
    reads: bool,
    method: Method,
    path: &'a str,
    kind: &'a str,
    header: Option<&'a ExtraHeader>,
    process: Option<&'a HeaderValue>,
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
            agent: agent(timeouts, &tls, None),
            timeouts,
            tls,
            at: Arc::new(CurrentServer::new(0, servers.len())),
            search: Arc::new(HolderSearch::new()),
            fleet: FleetId::new(servers.len()),
            processes: Arc::default(),
            servers,
            token: None,
            local: Arc::new(LocalNodes::of_user()),
            own: None,
            max_delay: None,
            retry_for: Duration::ZERO,
            not_ready_for: Duration::ZERO,
        })
    }

    /// Sets the bearer token sent with each request.
    ///
    /// Without one, or with an empty one, a request to the URL of a node that runs in `KVDB_DATA_DIR` or in the default data directory has
    /// the token from that directory.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Self {
            token: (!token.is_empty()).then(|| token.into()),
            ..self
        }
    }

    /// Makes the client send no token, not even one that it can find.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn without_token(self) -> Self {
        Self {
            token: Some(Arc::default()),
            ..self
        }
    }

    /// Replaces the directories in which a client without a token finds that of its server.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn finding_tokens_in(self, nodes: LocalNodes) -> Self {
        let local = Arc::new(nodes);
        Self { local, ..self }
    }

    /// Makes a blocking client with one server call this node instead, and fail while it does not run.
    #[doc(hidden, alias = "internal")]
    #[must_use]
    pub fn reaching_only(mut self, node: OwnNode) -> Self {
        self.own = Some(Arc::new(node));
        self.agent = agent(self.timeouts, &self.tls, self.own.as_ref());
        self
    }

    /// The `Authorization` header for a request that goes to this server now.
    pub(crate) fn authorization(&self, server: &str) -> Option<String> {
        let bearer = |token: &str| (!token.is_empty()).then(|| format!("Bearer {token}"));
        if let Some(token) = &self.token {
            return bearer(token);
        }
        let nodes = self.own.as_ref().map_or(&*self.local, |own| &own.nodes);
        bearer(nodes.at(server)?.token.as_ref()?)
    }

    /// Sets the certificate authorities and the client certificate for `https://` servers.
    #[must_use]
    pub fn with_tls(self, tls: TlsOptions) -> Self {
        let agent = agent(self.timeouts, &tls, self.own.as_ref());
        Self { agent, tls, ..self }
    }

    /// Sets the timeouts for the start of a response and for a pause within it. A frozen server is detected sooner: see
    /// [`Self::with_probe_timeout`].
    #[must_use]
    pub fn with_timeouts(mut self, response: Duration, idle: Duration) -> Self {
        self.timeouts.response = response;
        self.timeouts.idle = idle;
        self.agent = agent(self.timeouts, &self.tls, self.own.as_ref());
        self
    }

    /// Sets the timeout of health probes; `None` disables them.
    ///
    /// While a call makes no progress, the client requests `/healthz` on a second connection and abandons the server if that
    /// times out. The default is [`PROBE_TIMEOUT`], or [`SOLE_SERVER_PROBE_TIMEOUT`] with one server.
    /// Each 32 KiB of a request adds the timeout once more, up to 12 times or 12 s in all, because the probe may queue behind it.
    #[must_use]
    pub fn with_probe_timeout(mut self, probe: Option<Duration>) -> Self {
        self.timeouts.probe = probe;
        self.agent = agent(self.timeouts, &self.tls, self.own.as_ref());
        self
    }

    /// Retries temporary failures with backoff, until `retry_for` has passed since the call began. A write keeps its request
    /// id. A response that breaks off midway is not retried. By default, the client tries each server at most once.
    #[must_use]
    pub fn with_retries(self, retry_for: Duration) -> Self {
        Self { retry_for, ..self }
    }

    /// Makes the server refuse each attempt of a change that it has not carried out within `max_delay`, wherever the request was
    /// held up. A deletion of a prefix stops then. This costs one more request per attempt, for the server's time, and needs
    /// release 0.5.0.
    #[must_use]
    pub fn with_max_delay(self, max_delay: Duration) -> Self {
        let max_delay = Some(max_delay);
        Self { max_delay, ..self }
    }

    /// Index of the server that requests go to.
    pub(crate) fn current_server(&self) -> usize {
        self.at.get()
    }

    /// As [`Processes::name`], for a call that begins now.
    pub(crate) fn name_process(&self, is_new: bool) -> Option<HeaderValue> {
        self.processes.name(self.current_server(), is_new)
    }

    /// Moves on from a failed server, unless another caller already has.
    pub(crate) fn fail_over(&self, failed: usize) {
        self.search.failed(failed);
        self.at.fail_over(failed);
    }

    /// Moves to the server that has responded in place of `first`, unless another caller has already left that.
    pub(crate) fn settle(&self, first: usize, responded: usize) {
        if responded != first {
            self.search.failed(first);
            self.at.switch(first, responded);
        }
    }

    /// Whether later attempts should go elsewhere: the server did not respond, or it is a member of a fleet, where overload, a full
    /// disk or a lost link may affect only one.
    pub(crate) fn avoids(&self, error: &ClientError) -> bool {
        error.is_server_specific() || (error.retry && self.fleet.is_known())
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
        let has_ids = path.contains("request=") || crate::url::route(path) == Some("write-many");
        let process = has_ids.then(|| self.name_process(false)).flatten();
        self.send_with(method, path, kind, None, process.as_ref(), body)
    }

    /// As [`Self::send`], with one more header and the process to name.
    pub(crate) fn send_with(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        header: Option<&ExtraHeader>,
        process: Option<&HeaderValue>,
        body: &[u8],
    ) -> Result<Response<Body>, ClientError> {
        self.run(&Call {
            reads: matches!(method, Method::GET | Method::HEAD),
            method,
            path,
            kind,
            header,
            process,
            body,
        })
    }

    /// Sends a read whose arguments are a JSON body.
    pub(crate) fn post_read(&self, path: &str, body: &[u8]) -> Result<Response<Body>, ClientError> {
        self.post_read_with(path, None, body)
    }

    /// As [`Self::post_read`], with one more header.
    pub(crate) fn post_read_with(
        &self,
        path: &str,
        header: Option<&ExtraHeader>,
        body: &[u8],
    ) -> Result<Response<Body>, ClientError> {
        self.run(&Call {
            reads: true,
            method: Method::POST,
            path,
            kind: "application/json",
            header,
            process: None,
            body,
        })
    }

    /// Makes one attempt at a write with a JSON body.
    pub(crate) fn post_once(
        &self,
        at: usize,
        timing: Timing,
        path: &str,
        process: Option<&HeaderValue>,
        body: &[u8],
    ) -> Result<Vec<u8>, ClientError> {
        let call = Call {
            reads: false,
            method: Method::POST,
            path,
            kind: "application/json",
            header: None,
            process,
            body,
        };
        read_body(self.attempt(at, timing, &call)?, false)
    }

    /// Makes one attempt at a touch.
    pub(crate) fn patch_once(
        &self,
        at: usize,
        timing: Timing,
        path: &str,
        header: Option<&ExtraHeader>,
    ) -> Result<Response<Body>, ClientError> {
        let call = Call {
            reads: false,
            method: Method::PATCH,
            path,
            kind: "",
            header,
            process: None,
            body: &[],
        };
        self.attempt(at, timing, &call)
    }

    /// Makes one attempt at a write with a body of any size.
    pub(crate) fn upload(
        &self,
        path: &str,
        kind: &str,
        body: &mut dyn std::io::Read,
    ) -> Result<Response<Body>, ClientError> {
        let call = Call {
            reads: false,
            method: Method::POST,
            path,
            kind,
            // A refusal would otherwise be lost when the server stops reading.
            header: Some(&ExtraHeader::new("expect", "100-continue")),
            process: None,
            body: &[],
        };
        self.attempt_with(
            self.current_server(),
            Timing::default(),
            &call,
            SendBody::from_reader(body),
        )
    }

    /// Makes one attempt at a put with a body of any size.
    pub(crate) fn put_stream(
        &self,
        path: &str,
        body: &mut dyn std::io::Read,
    ) -> Result<Response<Body>, ClientError> {
        let call = Call {
            reads: false,
            method: Method::PUT,
            path,
            kind: "application/octet-stream",
            header: None,
            process: None,
            body: &[],
        };
        let body = SendBody::from_reader(body);
        self.attempt_with(self.current_server(), Timing::default(), &call, body)
    }

    /// Makes one attempt at a read without a body.
    pub(crate) fn get_once(
        &self,
        at: usize,
        timing: Timing,
        path: &str,
    ) -> Result<Response<Body>, ClientError> {
        let call = Call {
            reads: true,
            method: Method::GET,
            path,
            kind: "",
            header: None,
            process: None,
            body: &[],
        };
        self.attempt(at, timing, &call)
    }

    pub(crate) fn attempts(&self, url: &str, idempotent: bool) -> Attempts {
        Attempts::new(url, idempotent, self.servers.len(), self.retry_for)
    }

    fn run(&self, call: &Call<'_>) -> Result<Response<Body>, ClientError> {
        let idempotent = call.reads || call.path.contains("request=");
        self.retry(call.path, idempotent, |at, timing| {
            let response = self.attempt(at, timing, call)?;
            // The header is a precondition. A lock alone gains nothing from a move, and a member fails over sooner than the client.
            if !call.reads && call.header.is_none() {
                self.follow(at, header(response.headers(), SERVED_BY).as_deref());
            }
            Ok(response)
        })
    }

    /// Repeats an attempt, which gets the index of its server, as the retry rules allow.
    pub(crate) fn retry<T>(
        &self,
        path: &str,
        idempotent: bool,
        mut attempt: impl FnMut(usize, Timing) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.retry_with(path, idempotent, |at, attempts| {
            attempt(at, attempts.timing())
        })
    }

    /// As [`Self::retry`], for an attempt that changes the retry time.
    pub(crate) fn retry_with<T>(
        &self,
        path: &str,
        idempotent: bool,
        mut attempt: impl FnMut(usize, &mut Attempts) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut attempts = self.attempts(path, idempotent);
        if !path.contains("deadline_ms=") {
            attempts.not_ready_for = self.not_ready_for;
        }
        loop {
            let at = self.current_server();
            let error = match attempt(at, &mut attempts) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if self.avoids(&error) {
                self.fail_over(at);
            }
            match attempts.failed(at, error)? {
                Retry::FailOver => self.fail_over(at),
                Retry::After(delay) => std::thread::sleep(delay),
            }
        }
    }

    fn attempt(
        &self,
        at: usize,
        timing: Timing,
        call: &Call<'_>,
    ) -> Result<Response<Body>, ClientError> {
        self.attempt_with(at, timing, call, call.body)
    }

    fn attempt_with(
        &self,
        at: usize,
        timing: Timing,
        call: &Call<'_>,
        body: impl AsSendBody,
    ) -> Result<Response<Body>, ClientError> {
        let own = self.own.as_deref().map(OwnNode::running).transpose()?;
        let server = own.as_ref().map(|node| &node.url).or(self.servers.get(at));
        let server = server.map_or("", String::as_str);
        let reads = call.reads;
        let mut request = Request::builder().method(call.method.clone()).uri(format!(
            "{server}{}",
            Deadline::apply(timing.deadline, call.path)
        ));
        if let Some(extra) = call.header {
            request = request.header(extra.name, extra.value.as_str());
        }
        if let Some(process) = call.process {
            request = request.header(PROCESS, process.clone());
        }
        // The bound would end an upload that is still being sent.
        let is_upload =
            || call.method == Method::PUT && crate::url::route(call.path) == Some("files");
        if let Some(delay) = self.max_delay.filter(|_| !reads && !is_upload()) {
            let health = self.get_once(at, timing, "/healthz")?;
            request = request.header(NOT_AFTER, not_after(health.headers(), delay)?);
            read_body(health, true)?;
        }
        if let Some(authorization) = self.authorization(server) {
            request = request.header("authorization", authorization);
        }
        if !call.kind.is_empty() {
            request = request.header("content-type", call.kind);
        }
        if let Some(headers) = request.headers_mut() {
            self.fleet.expect(headers);
            headers.extend(timing.began.filter(|_| !reads).map(retry_age));
        }
        let bad = |error| {
            ClientError::bad_input(format!(
                "the server's address or the token is malformed: {error}"
            ))
        };
        let sent = if matches!(call.method, Method::GET | Method::HEAD) {
            self.exchange(call, timing, request.body(()).map_err(bad)?)
        } else {
            self.exchange(call, timing, request.body(body).map_err(bad)?)
        };
        let response = sent.map_err(|error| unreached(server, &error, reads, timing.deadline))?;
        self.fleet.observe(&response);
        self.processes.observe(at, response.headers());
        if response.status().is_success() {
            Ok(response)
        } else if call.method == Method::HEAD {
            // Only a body tells an absent key from an absent database.
            drop(response);
            self.attempt(
                at,
                timing,
                &Call {
                    method: Method::GET,
                    ..*call
                },
            )
        } else {
            Err(refused(response, reads))
        }
    }

    fn exchange(
        &self,
        call: &Call<'_>,
        timing: Timing,
        request: Request<impl AsSendBody>,
    ) -> Result<Response<Body>, Error> {
        let Some(limit) = timing.deadline.map(Deadline::timeout) else {
            return self.agent.run(request);
        };
        let config = self.agent.configure_request(request);
        let is_stream = matches!(
            crate::url::route(call.path),
            Some("list" | "conflicts" | "watch" | "files")
        );
        // A deadline limits only the start of a stream.
        let config = if is_stream {
            let limit = Some(limit.min(self.timeouts.response));
            config
                .timeout_resolve(limit)
                .timeout_connect(limit)
                .timeout_recv_response(limit)
        } else {
            config.timeout_global(Some(limit))
        };
        self.agent.run(config.build())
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
        ClientError::check_body(&body)?;
        self.send(method, path, "application/json", &body)
    }

    /// Gives a call this long for retries once a server has responded `not_ready`, unless it has a deadline of its own. Unlike with
    /// [`Self::with_retries`], a wrong address still fails at once.
    #[doc(hidden, alias = "internal")]
    pub fn retrying_not_ready(mut self, limit: Duration) -> Self {
        self.not_ready_for = limit;
        self
    }
}

fn unreached(server: &str, error: &Error, reads: bool, deadline: Option<Deadline>) -> ClientError {
    let unsent = unsent_cause(error);
    let error = unsent.unwrap_or(error);
    if matches!(error, Error::BadUri(_) | Error::InvalidProxyUrl) {
        return ClientError::bad_input(format!(
            "the server's address {server:?} is malformed: {error}"
        ));
    }
    if let Error::Io(error) = error
        && let Some(rejected) = ClientError::tls_rejection(server, error)
    {
        return rejected;
    }
    let is_closed = matches!(error, Error::Io(error) if matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted | ErrorKind::BrokenPipe
    ));
    let passed = deadline.filter(|deadline| !is_closed && deadline.left().is_zero());
    let cause = passed.map_or_else(|| error.to_string(), Deadline::passed);
    let mut failure = ClientError::unreached(server, cause, reads, unsent.is_none());
    failure.is_silence = !is_closed;
    failure
}

fn refused(response: Response<Body>, reads: bool) -> ClientError {
    let status = response.status();
    let body = response.into_body().read_to_vec().unwrap_or_default();
    ClientError::refused(status, &body, reads)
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
    parse_json(&read_body(response, reads)?, reads)
}

pub(crate) fn parse_json<T: DeserializeOwned>(body: &[u8], reads: bool) -> Result<T, ClientError> {
    serde_json::from_slice(body).map_err(|error| ClientError::invalid(reads, error))
}
