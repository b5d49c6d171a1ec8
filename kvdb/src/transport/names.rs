//! Resolves host names with the system's resolver, which follows changes to its configuration.

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use kvdb_proto::discovery::address::host_name;
use kvdb_proto::internal::lookup_failure;
use libp2p::core::Transport;
use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, dns};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use super::endpoint::Endpoint;
use super::errors::{UNSUPPORTED, chain};
use super::race::first_success;

/// Leaves the resolver time to give up on two name servers, and to ask a third.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
/// The head start of a record's handshake over that of the next record.
const STAGGER: Duration = Duration::from_millis(500);
/// The limit for a `/dnsaddr` address, whose records libp2p tries one after another.
const DNSADDR_TIMEOUT: Duration = Duration::from_secs(20);
/// Bounds the threads of the process that wait for a name server. A lookup cannot be cancelled, so it may outlive its dial.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// The addresses of a host, in the system's order of preference.
///
/// # Errors
/// The name is unknown, or no name server responds in time.
pub async fn lookup(name: String) -> io::Result<Vec<IpAddr>> {
    let found = async {
        let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
        let (reply, response) = oneshot::channel();
        // The thread is detached, because at shutdown the runtime would wait for a blocking task that hangs on a name server.
        let thread = std::thread::Builder::new().name("kvdb-resolve".to_owned());
        thread.spawn(move || {
            drop(reply.send((name, 0).to_socket_addrs()));
            drop(permit);
        })?;
        let sockets = response.await.map_err(io::Error::other)??;
        Ok(sockets.map(|it| it.ip()).collect())
    };
    let outcome = tokio::time::timeout(LOOKUP_TIMEOUT, found).await;
    outcome.unwrap_or_else(|_| Err(io::Error::other("no name server responds")))
}

/// Adds name resolution to a transport. libp2p's own reads the system's configuration only once.
pub(super) struct Resolving<O>(Arc<Mutex<Boxed<O>>>);

impl<O: Send + 'static> Resolving<O> {
    pub(super) fn new(inner: Boxed<O>) -> Self {
        Self(Arc::new(Mutex::new(inner)))
    }

    fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    async fn dial_name(self, address: Multiaddr, opts: DialOpts) -> io::Result<O> {
        let target = Endpoint::of(&address).ok_or_else(|| io::Error::other(UNSUPPORTED))?;
        let records = target.resolve().await?.into_iter();
        let resolved =
            records.filter_map(|record| address.replace(0, |_| Some(record.ip().into())));
        let attempts = resolved.map(|it| self.dial_record(it, opts)).collect();
        first_success(attempts, STAGGER)
            .await
            .map_err(Endpoint::first_error)
    }

    async fn dial_record(&self, address: Multiaddr, opts: DialOpts) -> io::Result<O> {
        let dial = self.0.lock().dial(address, opts);
        match dial {
            Ok(dial) => dial.await,
            Err(TransportError::MultiaddrNotSupported(_)) => Err(io::Error::other(UNSUPPORTED)),
            Err(TransportError::Other(error)) => Err(error),
        }
    }

    /// The system's resolver has no TXT records, so this uses a new one of libp2p's, which reads the current configuration.
    fn dial_dnsaddr(
        &self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> io::Result<BoxFuture<'static, io::Result<O>>> {
        let name = address.to_string();
        let resolver = dns::tokio::Transport::system(self.share());
        let resolver =
            resolver.map_err(|it| io::Error::other(lookup_failure(&name, &chain(&it))))?;
        let dial = TransportTimeout::new(resolver, DNSADDR_TIMEOUT).dial(address, opts);
        let dial = dial.map_err(|it| io::Error::other(chain(&it)))?;
        Ok(dial.map_err(|it| io::Error::other(chain(&it))).boxed())
    }
}

impl<O: Send + 'static> Transport for Resolving<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<O> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.0.lock().listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.0.lock().remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        if matches!(address.iter().next(), Some(Protocol::Dnsaddr(_))) {
            self.dial_dnsaddr(address, opts)
                .map_err(TransportError::Other)
        } else if host_name(&address).is_some() {
            Ok(self.share().dial_name(address, opts).boxed())
        } else {
            self.0.lock().dial(address, opts)
        }
    }

    fn poll(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut *self.0.lock()).poll(cx)
    }
}
