//! TCP transport with failure detection.
//!
//! Silence alone does not distinguish a frozen server from a long call. While a connection makes no progress, the transport
//! requests `/healthz` from the same address on a second connection, and gives up only if that goes unanswered too.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};
use ureq::{Agent, Error};

use crate::host::Host;
use crate::limits::{CONNECT_TIMEOUT, PROBE_AFTER, PROBE_INTERVAL};
use crate::local::OwnNode;
use crate::socket::{Endpoint, Socket, TlsTarget};
use crate::tls::{TlsOptions, rejection, server_name};

/// Longest single blocking socket call; timeouts are checked between calls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The capacity of [`ResolvedSocketAddrs`].
const MAX_ADDRESSES: usize = 16;
const UPLOAD_STEP_BYTES: usize = 32 << 10;
const MAX_UPLOAD_STEPS: u32 = 12;
const MAX_UPLOAD_PROBE_TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// Until the response begins, and for each write of the request.
    pub(crate) response: Duration,
    /// Between two reads of the response.
    pub(crate) idle: Duration,
    /// For a health probe; `None` disables probing.
    pub(crate) probe: Option<Duration>,
}

pub(crate) fn agent(timeouts: Timeouts, tls: &TlsOptions, own: Option<&Arc<OwnNode>>) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        // Web proxies from the environment are not meant for database traffic.
        .proxy(None)
        .timeout_per_write(Some(timeouts.response))
        .timeout_recv_response(Some(timeouts.response))
        .timeout_per_read(Some(timeouts.idle));
    let dialer = Dialer {
        probe_timeout: timeouts.probe,
        tls: tls.clone(),
        own: own.cloned(),
    };
    Agent::with_parts(config.build(), dialer, Lookup::default())
}

/// A failure before the whole request was sent, so the server cannot have executed it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotSent(Error);

fn not_sent(error: Error) -> Error {
    Error::Io(io::Error::other(NotSent(error)))
}

/// The cause of a failure, if the server cannot have received the whole request.
pub(crate) fn unsent_cause(error: &Error) -> Option<&Error> {
    let Error::Io(error) = error else { return None };
    error.get_ref()?.downcast_ref().map(|NotSent(cause)| cause)
}

#[derive(Debug, Default)]
struct Lookup(Mutex<BTreeMap<String, Arc<Host>>>);

impl Resolver for Lookup {
    fn resolve(
        &self,
        uri: &Uri,
        _: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let name = (uri.scheme().zip(uri.authority()))
            .and_then(|(scheme, authority)| DefaultResolver::host_and_port(scheme, authority))
            .ok_or_else(|| Error::BadUri("no host".to_owned()))?;
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let host = Arc::clone(
            hosts
                .entry(name)
                .or_insert_with_key(|name| Host::new(name.clone())),
        );
        drop(hosts);
        let found = host
            .resolve(*timeout.after)
            .map_err(Error::Io)
            .map_err(not_sent)?;
        let mut addresses = self.empty();
        for address in found.into_iter().take(MAX_ADDRESSES) {
            addresses.push(address);
        }
        Ok(addresses)
    }
}

#[derive(Debug)]
struct Dialer {
    probe_timeout: Option<Duration>,
    tls: TlsOptions,
    own: Option<Arc<OwnNode>>,
}

impl Dialer {
    fn dial(
        &self,
        address: SocketAddr,
        timeout: Duration,
        details: &ConnectionDetails<'_>,
    ) -> io::Result<Connection> {
        let mut endpoint = Endpoint {
            address,
            tls: None,
            own: self.own.clone(),
        };
        if details.needs_tls() {
            let name = server_name(details.uri.host().unwrap_or_default())?;
            let config = self.tls.config()?;
            endpoint.tls = Some(TlsTarget { config, name });
        }
        let socket = endpoint.connect(timeout)?;
        let configured = [
            details.config.timeout_per_read(),
            details.config.timeout_per_write(),
        ];
        let poll = configured
            .into_iter()
            .flatten()
            .fold(POLL_INTERVAL, Duration::min)
            .max(Duration::from_millis(1));
        socket.tcp.set_read_timeout(Some(poll))?;
        socket.tcp.set_write_timeout(Some(poll))?;
        let buffers = LazyBuffers::new(
            details.config.input_buffer_size(),
            details.config.output_buffer_size(),
        );
        Ok(Connection {
            socket,
            buffers,
            uploaded: 0,
            probe: self
                .probe_timeout
                .map(|timeout| Probe::new(endpoint, details.uri, timeout)),
        })
    }
}

impl Connector for Dialer {
    type Out = Connection;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<Connection>, Error> {
        let share = CONNECT_TIMEOUT.min(*details.timeout.after)
            / u32::try_from(details.addrs.len())
                .unwrap_or(u32::MAX)
                .max(1);
        // A handshake is its own health probe.
        let share = self
            .probe_timeout
            .map_or(share, |probe| share.min(probe.saturating_add(PROBE_AFTER)));
        let mut failure = Error::HostNotFound;
        for address in &details.addrs {
            match self.dial(*address, share, details) {
                Ok(connection) => return Ok(Some(connection)),
                // A later address that is merely unreachable must not hide this cause.
                Err(_) if matches!(&failure, Error::Io(error) if rejection(error).is_some()) => {}
                Err(error) => failure = Error::Io(error),
            }
        }
        Err(not_sent(failure))
    }
}

#[derive(Debug)]
struct Probe {
    endpoint: Endpoint,
    request: String,
    timeout: Duration,
}

impl Probe {
    fn new(endpoint: Endpoint, uri: &Uri, timeout: Duration) -> Self {
        let host = uri
            .authority()
            .and_then(|authority| authority.as_str().rsplit('@').next())
            .unwrap_or_default();
        // A reverse proxy may serve the node below a path.
        let base = uri.path().split_once("/v1/").map_or("", |(base, _)| base);
        Self {
            endpoint,
            request: format!(
                "GET {base}/healthz HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n"
            ),
            timeout,
        }
    }

    fn check(&self, timeout: Duration) -> io::Result<()> {
        let exchange = || {
            let mut socket = self.endpoint.connect(timeout)?;
            socket.write_all(self.request.as_bytes())?;
            socket.read(&mut [0; 1_024])
        };
        judge_probe(exchange(), timeout)
    }
}

/// On a slow link, a probe queues behind the call's upload, so its timeout grows with that.
pub(crate) fn probe_timeout(base: Duration, uploaded: usize) -> Duration {
    let steps = u32::try_from(1 + uploaded / UPLOAD_STEP_BYTES).unwrap_or(u32::MAX);
    let extended = base.saturating_mul(steps.min(MAX_UPLOAD_STEPS));
    extended.min(MAX_UPLOAD_PROBE_TIMEOUT).max(base)
}

/// The pause between probes. Frequent probes pay off only with a short timeout.
pub(crate) fn probe_interval(timeout: Duration) -> Duration {
    (timeout / 2).clamp(PROBE_AFTER, PROBE_INTERVAL)
}

/// Any response is a sign of life, and so is a refusal: a server that shuts down stops listening but finishes its requests.
pub(crate) fn judge_probe<T>(result: io::Result<T>, timeout: Duration) -> io::Result<()> {
    let unreachable = |error: &io::Error| {
        matches!(
            error.kind(),
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
        )
    };
    if result.is_err_and(|error| is_timeout(&error) || unreachable(&error)) {
        let cause = format!(
            "the server stopped responding (no response to a health check within {timeout:?})"
        );
        return Err(io::Error::new(ErrorKind::TimedOut, cause));
    }
    Ok(())
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
}

/// Repeats a socket call until it completes. The outer error is a stall: the timeout expired or a probe failed.
fn complete(
    probe: Option<&Probe>,
    uploaded: usize,
    timeout: NextTimeout,
    mut call: impl FnMut() -> io::Result<usize>,
) -> Result<io::Result<usize>, Error> {
    let began = Instant::now();
    let mut probe_at = PROBE_AFTER;
    let mut health = Ok(());
    loop {
        match call() {
            Err(error) if is_timeout(&error) || error.kind() == ErrorKind::Interrupted => {}
            result => return Ok(result),
        }
        // Checked after one more call, because the response may have arrived during the probe.
        std::mem::replace(&mut health, Ok(())).map_err(Error::Io)?;
        let left = timeout.after.saturating_sub(began.elapsed());
        if left.is_zero() {
            return Err(Error::Timeout(timeout.reason));
        }
        if let Some(probe) =
            probe.filter(|probe| began.elapsed() >= probe_at && probe.timeout < left)
        {
            health = probe.check(probe_timeout(probe.timeout, uploaded).min(left));
            probe_at = began.elapsed() + probe_interval(probe.timeout);
        }
    }
}

#[derive(Debug)]
struct Connection {
    socket: Socket,
    buffers: LazyBuffers,
    probe: Option<Probe>,
    /// The bytes sent since the server last responded.
    uploaded: usize,
}

impl Transport for Connection {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.uploaded += amount;
        let mut rest = self.buffers.output().get(..amount).unwrap_or_default();
        while !rest.is_empty() {
            match complete(
                self.probe.as_ref(),
                self.uploaded,
                timeout.for_write(),
                || self.socket.write(rest),
            )
            .map_err(not_sent)??
            {
                0 => return Err(Error::Io(ErrorKind::WriteZero.into())),
                written => rest = rest.get(written..).unwrap_or_default(),
            }
        }
        if self.socket.is_tls() {
            let flush = || self.socket.flush().map(|()| 0);
            complete(
                self.probe.as_ref(),
                self.uploaded,
                timeout.for_write(),
                flush,
            )
            .map_err(not_sent)??;
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let input = self.buffers.input_append_buf();
        let amount = complete(
            self.probe.as_ref(),
            self.uploaded,
            timeout.for_read(),
            || self.socket.read(input),
        )??;
        self.uploaded = 0;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.socket.is_idle()
    }

    fn is_tls(&self) -> bool {
        self.socket.is_tls()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::problem::Outcome;
    use crate::{Client, Method};

    const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n7";

    fn server() -> (TcpListener, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client =
            Client::new([format!("http://{}/base", listener.local_addr().unwrap())]).unwrap();
        (listener, client)
    }

    fn accept(listener: &TcpListener, expected: &str) -> TcpStream {
        let mut socket = listener.accept().unwrap().0;
        let mut request = [0; 4_096];
        assert!(socket.read(&mut request).unwrap() > 0 && request.starts_with(expected.as_bytes()));
        socket
    }

    #[test]
    fn long_call_survives_while_probes_are_answered_or_refused() {
        let (listener, client) = server();
        let serving = std::thread::spawn(move || {
            let mut call = accept(&listener, "GET /base/v1/status ");
            accept(&listener, "GET /base/healthz ")
                .write_all(OK)
                .unwrap();
            drop(listener);
            std::thread::sleep(PROBE_INTERVAL + 10 * POLL_INTERVAL);
            call.write_all(OK).unwrap();
        });
        assert_eq!(client.get_json::<u8>("/v1/status").unwrap(), 7);
        serving.join().unwrap();
    }

    #[test]
    fn write_to_frozen_server_is_unknown_only_if_fully_sent() {
        let (_never_accepting, client) = server();
        let client = client.with_probe_timeout(Some(Duration::from_millis(100)));
        for (bytes, outcome) in [(1, Outcome::MaybeWritten), (64 << 20, Outcome::NotWritten)] {
            let error = client
                .send(Method::PUT, "/v1/x", "", &vec![0; bytes])
                .unwrap_err();
            assert!(error.to_string().contains("stopped responding"), "{error}");
            assert_eq!((error.outcome, error.retry), (outcome, true));
        }
    }

    #[test]
    fn next_call_avoids_a_server_that_died_during_a_write() {
        let (dying, _) = server();
        let (next, _) = server();
        let urls =
            [&dying, &next].map(|listener| format!("http://{}", listener.local_addr().unwrap()));
        let client = Client::new(urls).unwrap().with_probe_timeout(None);
        let serving = std::thread::spawn(move || drop(accept(&dying, "DELETE /v1/x ")));
        let error = client.send(Method::DELETE, "/v1/x", "", b"").unwrap_err();
        serving.join().unwrap();
        assert_eq!(error.outcome, Outcome::MaybeWritten);
        assert_eq!(client.current_server(), 1);
    }

    #[test]
    fn response_timeout_applies_without_probes() {
        let (_never_accepting, client) = server();
        let client = client
            .with_probe_timeout(None)
            .with_timeouts(Duration::from_millis(50), Duration::from_secs(60));
        let error = client.get_json::<u8>("/v1/status").unwrap_err();
        assert!(error.to_string().contains("timeout"), "{error}");
    }

    #[test]
    fn write_after_failed_lookup_is_not_written() {
        // No DNS query can carry a label this long, so the lookup fails locally.
        let client = Client::new([format!("http://{}.invalid", "x".repeat(70))]).unwrap();
        let error = client.send(Method::PUT, "/v1/x", "", b"v").unwrap_err();
        assert_eq!(
            (error.outcome, error.retry),
            (Outcome::NotWritten, true),
            "{error}"
        );
    }
}
