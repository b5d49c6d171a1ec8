//! Dials directly first, and then through the HTTP proxy, for a peer that moves between networks with and without that proxy.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use libp2p::Multiaddr;
use libp2p::core::Transport;
use libp2p::core::transport::{
    Boxed, DialOpts, ListenerId, PortUse, TransportError, TransportEvent,
};

use super::endpoint::Endpoint;
use super::errors::chain;
use super::fallback::name_proxy;
use super::options::DialOptions;
use super::race::first_success;

/// The head start of the direct dial. A firewall usually drops its packets, so that it fails only at its timeout.
const HEAD_START: Duration = Duration::from_secs(2);

pub(super) struct Detour<O> {
    pub(super) options: Arc<DialOptions>,
    pub(super) direct: Boxed<O>,
    /// Its dials must do nothing until they are polled.
    pub(super) proxied: Boxed<O>,
}

impl<O: Send + 'static> Transport for Detour<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<O> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.direct.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.direct.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let direct = self.direct.dial(address.clone(), opts)?;
        let proxy = Endpoint::of(&address).and_then(|it| self.options.proxy_for(&it));
        // Only hole punching reuses the listening port, and a proxy cannot help with that.
        let Some(proxy) = proxy.filter(|_| opts.port_use == PortUse::New).cloned() else {
            return Ok(direct);
        };
        // This fails for a QUIC address.
        let Ok(proxied) = self.proxied.dial(address.clone(), opts) else {
            return Ok(direct);
        };
        let direct = direct.map(|outcome| outcome.map_err(|it| chain(&it)));
        let proxied = async move {
            let outcome = proxied.await;
            let connection = outcome.map_err(|it| name_proxy(&proxy, &address, chain(&it)))?;
            tracing::info!(%address, proxy = %proxy.endpoint, "connected through the HTTP proxy");
            Ok(connection)
        };
        Ok(Box::pin(async move {
            let outcome = first_success(vec![direct.boxed(), proxied.boxed()], HEAD_START).await;
            outcome.map_err(|causes| io::Error::other(causes.join(", and then ")))
        }))
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.direct).poll(cx)
    }
}
