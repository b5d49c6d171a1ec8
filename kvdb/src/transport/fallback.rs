//! Wraps the dials of [`super::tunnels`]: adds the proxy's name to their errors, and retries without the proxy if that is allowed.
//!
//! This wraps all handshakes, because a proxy that inspects TLS accepts a tunnel first, and rejects its contents later.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use kvdb_proto::discovery::address::is_websocket;
use libp2p::Multiaddr;
use libp2p::core::Transport;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportError, TransportEvent};
use parking_lot::Mutex;

use super::endpoint::Endpoint;
use super::errors::{PROXY, chain};
use super::options::DialOptions;
use super::proxy::Proxy;

/// Distinct errors that are logged between two successful dials.
const MAX_LOGGED: usize = 64;

pub(super) struct Fallback<O> {
    tunnels: Boxed<O>,
    shared: Arc<Shared<O>>,
}

struct Shared<O> {
    options: Arc<DialOptions>,
    /// Dials the same addresses without the proxy.
    direct: Mutex<Boxed<O>>,
    /// The errors logged since the last successful dial. They are logged here because discovery reports only the error of a peer's best
    /// address, and behind a proxy that is often a private address that never works.
    logged: Mutex<BTreeSet<String>>,
}

impl<O> Fallback<O> {
    pub(super) fn new(options: Arc<DialOptions>, tunnels: Boxed<O>, direct: Boxed<O>) -> Self {
        if let Some(Proxy { endpoint, .. }) = &options.proxy {
            tracing::info!(proxy = %endpoint, "dialling remote peers through an HTTP proxy");
        }
        let shared = Arc::new(Shared {
            options,
            direct: Mutex::new(direct),
            logged: Mutex::default(),
        });
        Self { tunnels, shared }
    }
}

impl<O> Shared<O> {
    async fn recover(
        &self,
        address: &Multiaddr,
        opts: DialOpts,
        cause: String,
    ) -> Result<O, String> {
        let Some(proxy) = Endpoint::of(address).and_then(|it| self.options.proxy_for(&it)) else {
            return Err(cause);
        };
        let cause = name_proxy(proxy, address, cause);
        if !proxy.direct_fallback {
            return Err(cause);
        }
        let both = |direct| format!("{cause}; without the proxy: {direct}");
        let dial = self.direct.lock().dial(address.clone(), opts);
        let dial = dial.map_err(|error| both(chain(&error)))?;
        let connection = dial.await.map_err(|error| both(chain(&error)))?;
        tracing::info!(%address, cause, "connected without the proxy");
        Ok(connection)
    }

    fn log(&self, address: &Multiaddr, outcome: &Result<O, String>) {
        let mut logged = self.logged.lock();
        match outcome {
            Ok(_) => logged.clear(),
            Err(cause) if logged.len() < MAX_LOGGED && logged.insert(cause.clone()) => {
                tracing::warn!(%address, cause, "cannot connect");
            }
            Err(_) => {}
        }
    }
}

pub(super) fn name_proxy(proxy: &Proxy, address: &Multiaddr, cause: String) -> String {
    if cause.contains(PROXY) {
        return cause;
    }
    let advice = if is_websocket(address) {
        ""
    } else {
        " (a proxy that inspects TLS needs a /tls/ws address)"
    };
    format!(
        "{PROXY}{}: inside the tunnel{advice}: {cause}",
        proxy.endpoint
    )
}

impl<O: Send + 'static> Transport for Fallback<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<O> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.tunnels.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.tunnels.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let first = self.tunnels.dial(address.clone(), opts)?;
        let shared = Arc::clone(&self.shared);
        Ok(Box::pin(async move {
            let outcome = match first.await {
                Ok(connection) => Ok(connection),
                Err(error) => {
                    let cause = chain(&error);
                    shared.recover(&address, opts, cause).await
                }
            };
            shared.log(&address, &outcome);
            outcome.map_err(io::Error::other)
        }))
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.tunnels).poll(cx)
    }
}
