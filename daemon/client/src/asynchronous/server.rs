//! Pooled HTTP/1.1 connections to one server, with detection of a frozen server.

use std::error::Error as _;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::response::Response;
use crate::client::ExtraHeader;
use crate::deadline::Deadline;
use crate::delay::{NOT_AFTER, not_after, retry_age};
use crate::fleet_id::FleetId;
use crate::host::Host;
use crate::limits::{CONNECT_TIMEOUT, PROBE_AFTER};
use crate::process::{PROCESS, Processes};
use crate::retry::Timing;
use crate::socket::explain_handshake;
use crate::transport::{Timeouts, judge_probe, probe_interval, probe_timeout};
use crate::{Client, ClientError, tls};

/// Well below the time after which a node closes an idle connection.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);

pub(super) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Ends when the sender and its response are dropped.
    driver: JoinHandle<hyper::Result<()>>,
}

impl Connection {
    /// The cause of a failed request. A TLS alert that precedes the request reaches only the driver.
    async fn cause(self, error: hyper::Error) -> io::Error {
        if error.is_canceled()
            && let Ok(Ok(Err(cause))) = timeout(PROBE_AFTER, self.driver).await
        {
            return io_error(cause);
        }
        io_error(error)
    }
}

/// A connection in the pool.
struct IdleConnection {
    connection: Connection,
    since: Instant,
}

/// A request that can be sent to any server.
#[derive(Clone, Default)]
pub(super) struct Call {
    /// The request changes nothing.
    pub(super) reads: bool,
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) header: Option<ExtraHeader>,
    pub(super) process: Option<HeaderValue>,
    pub(super) body: Bytes,
    pub(super) timing: Timing,
}

impl Call {
    pub(super) fn get(path: String) -> Self {
        Self {
            reads: true,
            path,
            ..Self::default()
        }
    }

    /// Such a write never moves the client, since a lock alone gains nothing from that.
    pub(super) fn has_precondition(&self) -> bool {
        let name = self.header.as_ref().map(|it| it.name);
        matches!(name, Some("if-match" | "if-none-match"))
    }

    pub(super) fn timed(&self, timing: Timing) -> Self {
        Self {
            // A retry by the application has begun before its first attempt.
            timing: Timing {
                began: self.timing.began.or(timing.began),
                ..timing
            },
            ..self.clone()
        }
    }

    /// Ends a step of the request at the deadline.
    async fn limit<T>(&self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let Some(deadline) = self.timing.deadline else {
            return step.await;
        };
        let passed = |_| Err(io::Error::new(ErrorKind::TimedOut, deadline.passed()));
        Box::pin(timeout(deadline.timeout(), step))
            .await
            .unwrap_or_else(passed)
    }

    pub(super) fn post(path: String, json: Vec<u8>, reads: bool) -> Self {
        Self {
            reads,
            method: Method::POST,
            path,
            header: Some(ExtraHeader::new("content-type", "application/json")),
            process: None,
            body: json.into(),
            timing: Timing::default(),
        }
    }
}

pub(super) struct Server {
    /// The position among the client's servers.
    pub(super) index: usize,
    pub(super) timeouts: Timeouts,
    /// The member's peer id, once known.
    pub(super) peer: Mutex<Option<String>>,
    url: String,
    host: String,
    addresses: Arc<Host>,
    /// A reverse proxy may serve the node below a path.
    base: String,
    headers: HeaderMap,
    /// For the token, which may change with each start of the node.
    settings: Client,
    fleet: FleetId,
    processes: Arc<Processes>,
    max_delay: Option<Duration>,
    tls: Option<TlsConnector>,
    idle: Mutex<Vec<IdleConnection>>,
    /// When a probe last had a response. A probe holds the lock, so waiting calls share one connection for it.
    probed: tokio::sync::Mutex<Option<Instant>>,
}

impl Server {
    pub(super) fn new(index: usize, url: &str, settings: &Client) -> Result<Self, ClientError> {
        let uri: Uri = url.parse().map_err(malformed)?;
        let authority = uri.authority().ok_or_else(|| malformed("no host"))?;
        if authority.as_str().contains('@') {
            return Err(malformed(
                "credentials in the URL are not supported; use a token",
            ));
        }
        let secure = uri.scheme_str() == Some("https");
        let port = match authority.port_u16() {
            Some(port) => port,
            None if authority.as_str() != authority.host() => {
                return Err(malformed("invalid port"));
            }
            None if secure => 443,
            None => 80,
        };
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, authority.as_str().parse().map_err(malformed)?);
        headers.insert(header::USER_AGENT, HeaderValue::from_static("kvdb-client"));
        if let Some(authorization) = settings.authorization(url) {
            HeaderValue::try_from(authorization).map_err(malformed)?;
        }
        let tls = secure.then(|| settings.tls.config()).transpose();
        Ok(Self {
            index,
            timeouts: settings.timeouts,
            peer: Mutex::default(),
            url: url.to_owned(),
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            addresses: Host::new(format!("{}:{port}", authority.host())),
            base: uri.path().trim_end_matches('/').to_owned(),
            headers,
            settings: settings.clone(),
            fleet: settings.fleet.clone(),
            processes: Arc::clone(&settings.processes),
            max_delay: settings.max_delay,
            tls: tls.map_err(ClientError::bad_input)?.map(Into::into),
            idle: Mutex::default(),
            probed: tokio::sync::Mutex::default(),
        })
    }

    /// Sends a request once and reads the whole response.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        call: &Call,
    ) -> Result<(HeaderMap, Vec<u8>), ClientError> {
        let response = call.limit(self.open(call).await?.collect()).await;
        response.map_err(|error| self.unreached(&error, call, true))
    }

    /// Sends a request once and waits for the start of a successful response.
    pub(super) async fn open(self: &Arc<Self>, call: &Call) -> Result<Response, ClientError> {
        if call.method == Method::PUT {
            ClientError::check_value(&call.body)?;
        }
        ClientError::check_body(&call.body)?;
        let mut bound = None;
        if let Some(delay) = self.max_delay.filter(|_| !call.reads) {
            let health = Call::get("/healthz".to_owned()).timed(Timing {
                began: None,
                ..call.timing
            });
            let (headers, _) = Box::pin(self.fetch(&health)).await?;
            bound = Some((NOT_AFTER, not_after(&headers, delay)?));
        }
        let (response, connection) = loop {
            let mut request = self.request(call).map_err(malformed)?;
            request.headers_mut().extend(bound.clone());
            let checkout = call.limit(self.checkout()).await;
            let (mut connection, reused) =
                checkout.map_err(|error| self.unreached(&error, call, false))?;
            let sent = self.guard(
                self.timeouts.response,
                call.body.len(),
                connection.sender.try_send_request(request),
            );
            let mut failure = match call.limit(sent).await {
                Ok(Ok(response)) => break (response, connection),
                Ok(Err(failure)) => failure,
                Err(stall) => return Err(self.unreached(&stall, call, true)),
            };
            let sent = failure.take_message().is_none();
            // The server may have closed a pooled connection just before the request.
            if !reused || (sent && !call.reads) {
                let cause = connection.cause(failure.into_error()).await;
                return Err(self.unreached(&cause, call, sent));
            }
        };
        self.fleet.observe(&response);
        self.processes.observe(self.index, response.headers());
        let status = response.status();
        let response = Response::new(response, connection, Arc::clone(self));
        if status.is_success() {
            return Ok(response);
        }
        let (_, body) = call.limit(response.collect()).await.unwrap_or_default();
        if call.method == Method::HEAD {
            // Only a body tells an absent key from an absent database.
            return Box::pin(self.open(&Call::get(call.path.clone()).timed(call.timing))).await;
        }
        Err(ClientError::refused(status, &body, call.reads))
    }

    fn request(&self, call: &Call) -> hyper::http::Result<Request<Full<Bytes>>> {
        let mut request = Request::new(Full::new(call.body.clone()));
        *request.method_mut() = call.method.clone();
        *request.uri_mut() = [
            &*self.base,
            &Deadline::apply(call.timing.deadline, &call.path),
        ]
        .concat()
        .try_into()?;
        *request.headers_mut() = self.headers.clone();
        if let Some(authorization) = self.settings.authorization(&self.url) {
            let value = authorization.try_into()?;
            request.headers_mut().insert(header::AUTHORIZATION, value);
        }
        self.fleet.expect(request.headers_mut());
        request
            .headers_mut()
            .extend(call.timing.began.map(retry_age));
        if let Some(process) = &call.process {
            request.headers_mut().insert(PROCESS, process.clone());
        }
        if let Some(ExtraHeader { name, value }) = &call.header {
            request.headers_mut().insert(*name, value.parse()?);
        }
        Ok(request)
    }

    fn unreached(&self, error: &io::Error, call: &Call, sent: bool) -> ClientError {
        ClientError::tls_rejection(&self.url, error)
            .unwrap_or_else(|| ClientError::unreached(&self.url, error, call.reads, sent))
    }

    /// Returns a connection, and whether it comes from the pool.
    async fn checkout(&self) -> io::Result<(Connection, bool)> {
        loop {
            let Some(IdleConnection {
                mut connection,
                since,
            }) = self.idle.lock().pop()
            else {
                return Ok((Box::pin(self.dial()).await?, false));
            };
            if since.elapsed() < MAX_IDLE_TIME
                && self
                    .guard(CONNECT_TIMEOUT, 0, connection.sender.ready())
                    .await?
                    .is_ok()
            {
                return Ok((connection, true));
            }
        }
    }

    pub(super) fn release(&self, connection: Connection) {
        self.idle.lock().push(IdleConnection {
            connection,
            since: Instant::now(),
        });
    }

    async fn dial(&self) -> io::Result<Connection> {
        // A slow name server says nothing about this server, so the lookup has no guard.
        let addresses = self.addresses.resolve_async().await?;
        self.guard(CONNECT_TIMEOUT, 0, self.connect(&addresses))
            .await?
    }

    async fn connect(&self, addresses: &[SocketAddr]) -> io::Result<Connection> {
        let socket = TcpStream::connect(addresses).await?;
        socket.set_nodelay(true)?;
        let Some(connector) = &self.tls else {
            return handshake(socket).await;
        };
        let stream = connector.connect(tls::server_name(&self.host)?, socket);
        handshake(stream.await.map_err(explain_handshake)?).await
    }

    /// Waits for `work`, unless the limit expires or the server fails a health probe first.
    pub(super) async fn guard<T>(
        &self,
        limit: Duration,
        uploaded: usize,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        let stalled = async {
            sleep(PROBE_AFTER.min(limit)).await;
            let frozen = Box::pin(timeout(
                limit.saturating_sub(PROBE_AFTER),
                self.frozen(uploaded),
            ));
            let expired =
                |_| io::Error::new(ErrorKind::TimedOut, format!("timeout after {limit:?}"));
            frozen.await.unwrap_or_else(expired)
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            error = stalled => Err(error),
        }
    }

    async fn frozen(&self, uploaded: usize) -> io::Error {
        let Some(limit) = self.timeouts.probe.map(|it| probe_timeout(it, uploaded)) else {
            return std::future::pending().await;
        };
        let call = Call::get("/healthz".to_owned());
        loop {
            let addresses = self.addresses.resolve_async().await;
            let probe = timeout(limit, async {
                let asked = Instant::now();
                let mut probed = self.probed.lock().await;
                if *probed >= Some(asked) {
                    return Ok(());
                }
                let request = self.request(&call).map_err(io::Error::other)?;
                self.connect(&addresses?)
                    .await?
                    .sender
                    .send_request(request)
                    .await
                    .map_err(io_error)?;
                *probed = Some(Instant::now());
                Ok(())
            });
            if let Err(error) = judge_probe(probe.await.map_err(Into::into).flatten(), limit) {
                return error;
            }
            sleep(probe_interval(limit)).await;
        }
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> io::Result<Connection> {
    let (sender, driver) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io_error)?;
    let driver = tokio::spawn(driver);
    Ok(Connection { sender, driver })
}

/// Recovers the socket or TLS error, which hyper's message omits.
pub(super) fn io_error(error: hyper::Error) -> io::Error {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<io::Error>()) else {
        return io::Error::other(error);
    };
    match cause
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(tls) => io::Error::new(cause.kind(), tls.clone()),
        None => io::Error::new(cause.kind(), cause.to_string()),
    }
}

fn malformed(cause: impl Display) -> ClientError {
    ClientError::bad_input(format!(
        "the server's address, the token or an option is malformed: {cause}"
    ))
}
