//! The transport for connections that begin with HTTP: tunnels through a proxy, WebSocket, and the two combined.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kvdb_proto::discovery::address::{is_dialable, is_quic, is_relayed, is_websocket};
use libp2p::core::Transport;
use libp2p::core::transport::{DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, tcp};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::endpoint::{Endpoint, with_keepalive, with_timeouts};
use super::errors::{PROXY, SOCKET, WEBSOCKET, chain};
use super::options::DialOptions;
use super::proxy::Proxy;
use super::stack::KEEPALIVE;
use super::websocket::{self, Socket, WebSocket};

/// The time for each of the proxy's response, a direct connection, and the TLS and WebSocket handshakes.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// The longest that a dial of this transport takes.
pub(super) const DIAL_TIMEOUT: Duration = STEP_TIMEOUT.saturating_mul(3);
/// Distinct errors that are logged between two successful dials.
const MAX_LOGGED: usize = 64;

/// Refuses all other addresses as unsupported, which leaves them to the direct transports.
pub(super) struct Tunnels {
    options: Arc<DialOptions>,
    listeners: tcp::tokio::Transport,
    /// The errors logged since the last successful dial. Discovery reports only the error of a peer's best address, which behind
    /// a proxy is often a private one that never works.
    logged: Arc<Mutex<BTreeSet<String>>>,
}

impl Tunnels {
    pub(super) fn new(options: DialOptions) -> Self {
        if let Some(Proxy { endpoint, .. }) = &options.proxy {
            tracing::info!(proxy = %endpoint, "dialling remote peers through an HTTP proxy");
        }
        Self {
            options: Arc::new(options),
            logged: Arc::default(),
            listeners: tcp::tokio::Transport::new(tcp::Config::default().nodelay(true)),
        }
    }
}

impl Transport for Tunnels {
    type Output = Socket;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<Socket>>;
    type Dial = BoxFuture<'static, io::Result<Socket>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        if !is_websocket(&address) {
            return Err(TransportError::MultiaddrNotSupported(address));
        }
        let socket: Multiaddr = address.iter().take(2).collect();
        if address != socket.clone().with(plain_websocket()) {
            return Err(TransportError::Other(io::Error::other(
                "a WebSocket listener must end in /tcp/PORT/ws; leave TLS and paths to a reverse proxy",
            )));
        }
        self.listeners.listen_on(id, socket)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.listeners.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        _: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let options = Arc::clone(&self.options);
        let handled = options.tunnels(&address) && is_dialable(&address) && !is_relayed(&address);
        let Some(target) = Endpoint::of(&address).filter(|_| handled) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        if is_quic(&address) {
            let skipped = format!("{PROXY}in use, and QUIC cannot pass through it");
            return Err(TransportError::Other(io::Error::other(skipped)));
        }
        let logged = Arc::clone(&self.logged);
        Ok(Box::pin(async move {
            let outcome = connect(&options, &target, WebSocket::of(&address)).await;
            let mut logged = logged.lock();
            match outcome.as_ref().map_err(io::Error::to_string) {
                Ok(_) => logged.clear(),
                Err(cause) if logged.len() < MAX_LOGGED && logged.insert(cause.clone()) => {
                    tracing::warn!(%address, cause, "cannot connect");
                }
                Err(_) => {}
            }
            outcome
        }))
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.listeners).poll(cx).map(|mut event| {
            match &mut event {
                TransportEvent::NewAddress { listen_addr, .. }
                | TransportEvent::AddressExpired { listen_addr, .. } => {
                    listen_addr.push(plain_websocket());
                }
                TransportEvent::Incoming {
                    local_addr,
                    send_back_addr,
                    ..
                } => {
                    local_addr.push(plain_websocket());
                    send_back_addr.push(plain_websocket());
                }
                _ => {}
            }
            event.map_upgrade(|socket| {
                // The other end is a reverse proxy.
                let accept =
                    async { websocket::accept(with_keepalive(socket.await?, KEEPALIVE).0).await };
                step(WEBSOCKET, accept).boxed()
            })
        })
    }
}

fn plain_websocket() -> Protocol<'static> {
    Protocol::Ws("/".into())
}

async fn connect(
    options: &DialOptions,
    target: &Endpoint,
    websocket: Option<WebSocket>,
) -> io::Result<Socket> {
    let socket = match options.proxy_for(target) {
        Some(proxy) => through(proxy, target).await?,
        None => direct(SOCKET, target).await?,
    };
    match websocket {
        Some(it) => {
            step(
                WEBSOCKET,
                it.connect(socket, target, &options.roots).boxed(),
            )
            .await
        }
        None => Ok(Box::new(tcp::tokio::TcpStream(socket))),
    }
}

async fn direct(label: &str, target: &Endpoint) -> io::Result<TcpStream> {
    let socket = step(label, target.connect()).await?;
    Ok(with_timeouts(tcp::tokio::TcpStream(socket), KEEPALIVE).0)
}

async fn through(proxy: &Proxy, target: &Endpoint) -> io::Result<TcpStream> {
    let tunnel = async {
        let mut socket = proxy.endpoint.connect().await?;
        proxy.tunnel(&mut socket, target).await?;
        Ok(with_keepalive(tcp::tokio::TcpStream(socket), KEEPALIVE).0)
    };
    match step(&format!("{PROXY}{}: ", proxy.endpoint), tunnel).await {
        Err(refusal) if proxy.direct_fallback => {
            let label = format!("{refusal}; without the proxy: ");
            direct(&label, target).await
        }
        outcome => outcome,
    }
}

/// Limits the time of one stage of a connection, and labels its error.
async fn step<T>(label: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let outcome = tokio::time::timeout(STEP_TIMEOUT, work).await;
    let outcome = outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    outcome.map_err(|error| io::Error::other(format!("{label}{}", chain(&error))))
}
