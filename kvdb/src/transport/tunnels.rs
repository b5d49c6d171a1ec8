//! The transport for connections that begin with HTTP: tunnels through a proxy, WebSocket, and the two combined.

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
use tokio::net::TcpStream;

use super::endpoint::{Endpoint, with_keepalive, with_timeouts};
use super::errors::{PROXY, SOCKET, WEBSOCKET, chain};
use super::logins::Logins;
use super::options::DialOptions;
use super::proxy::Proxy;
use super::stack::KEEPALIVE;
use super::websocket::{self, Socket, WebSocket};

/// The timeout for each stage of a dial: the proxy's response, a direct connection, and the TLS and WebSocket handshakes together.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// The longest that a dial of this transport takes, excluding a slow lookup and any wait for another proxy login. Even with libp2p's handshake added, a
/// joining node has time left for a direct attempt.
pub(super) const DIAL_TIMEOUT: Duration = STEP_TIMEOUT.saturating_mul(2);

/// How to reach the hosts that the proxy covers.
#[derive(Clone)]
pub(super) enum Route {
    Proxy(Arc<Logins>),
    Direct,
}

/// The transport for proxied and WebSocket addresses. It refuses all others as unsupported, which leaves them to the direct transports.
pub(super) struct Tunnels {
    options: Arc<DialOptions>,
    route: Route,
    listeners: tcp::tokio::Transport,
}

impl Tunnels {
    pub(super) fn new(options: Arc<DialOptions>, route: Route) -> Self {
        Self {
            options,
            route,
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
        let route = self.route.clone();
        Ok(Box::pin(async move {
            connect(&options, &route, &target, WebSocket::of(&address)).await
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
                // Set only the keep-alive, because the other end is a reverse proxy, which may forward to a slow link.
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
    route: &Route,
    target: &Endpoint,
    websocket: Option<WebSocket>,
) -> io::Result<Socket> {
    let socket = match (options.proxy_for(target), route) {
        (Some(proxy), Route::Proxy(logins)) => through(proxy, logins, target).await?,
        _ => direct(target).await?,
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

async fn direct(target: &Endpoint) -> io::Result<TcpStream> {
    let records = target.resolve().await;
    let records = records.map_err(|it| labelled(SOCKET, &it))?;
    let socket = step(SOCKET, Endpoint::connect(records)).await?;
    Ok(with_timeouts(tcp::tokio::TcpStream(socket), KEEPALIVE).0)
}

async fn through(proxy: &Proxy, logins: &Logins, target: &Endpoint) -> io::Result<TcpStream> {
    let label = |error| labelled(&format!("{PROXY}{}: ", proxy.endpoint), &error);
    let records = proxy.endpoint.resolve().await.map_err(label)?;
    let tunnel = async {
        let mut socket = Endpoint::connect(records).await?;
        proxy.tunnel(&mut socket, target).await?;
        Ok(with_keepalive(tcp::tokio::TcpStream(socket), KEEPALIVE).0)
    };
    let outcome = if proxy.has_credentials() {
        logins.run(limited(tunnel).boxed()).await
    } else {
        limited(tunnel).await
    };
    outcome.map_err(label)
}

/// Limits the time of one stage of a connection, and labels its error.
async fn step<T>(label: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    limited(work).await.map_err(|error| labelled(label, &error))
}

async fn limited<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let outcome = tokio::time::timeout(STEP_TIMEOUT, work).await;
    outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn labelled(label: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("{label}{}", chain(error)))
}
