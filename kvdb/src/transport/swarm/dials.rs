//! Cancels single dials. The swarm can cancel only all of a peer's dials, together with its connections.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use libp2p::Multiaddr;
use libp2p::core::Transport;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::swarm::ConnectionId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The cancellation handle of the transport's latest dial. `Dials::start` pairs it with the connection id, which libp2p does not pass to
/// transports.
type Latest = Arc<Mutex<Option<oneshot::Sender<()>>>>;

/// The dials in progress.
#[derive(Default)]
pub(super) struct Dials {
    latest: Latest,
    pending: BTreeMap<ConnectionId, oneshot::Sender<()>>,
}

impl Dials {
    pub(super) fn wrap<O: Send + 'static>(&self, transport: Boxed<O>) -> Boxed<O> {
        Cancellable(transport, Arc::clone(&self.latest)).boxed()
    }

    /// Calls `dial`, and records the dial that it starts under `id`, so that it can be cancelled.
    pub(super) fn start<T>(&mut self, id: ConnectionId, dial: impl FnOnce() -> T) -> T {
        self.pending.retain(|_, cancel| !cancel.is_closed());
        *self.latest.lock() = None;
        let result = dial();
        self.pending
            .extend(self.latest.lock().take().map(|it| (id, it)));
        result
    }

    pub(super) fn cancel(&mut self, id: ConnectionId) {
        if let Some(cancel) = self.pending.remove(&id) {
            // The dial may have finished.
            let _ = cancel.send(());
        }
    }
}

struct Cancellable<O>(Boxed<O>, Latest);

impl<O: Send + 'static> Transport for Cancellable<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<O> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.0.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.0.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let dial = self.0.dial(address, opts)?;
        let (cancel, cancelled) = oneshot::channel();
        *self.1.lock() = Some(cancel);
        Ok(Box::pin(async move {
            tokio::select! {
                // Prefer a finished dial to its cancellation: the peer may already rely on a connection whose handshake is complete.
                biased;
                outcome = dial => outcome,
                Ok(()) = cancelled => Err(io::Error::other("the peer connected at another address")),
            }
        }))
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.0).poll(cx)
    }
}
