//! Opens many streams at once on established connections, and queues the inbound ones.
//!
//! libp2p-stream negotiates one outbound stream per round trip, and drops an inbound stream while another is waiting.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use kvdb_proto::discovery::limits::MAX_STREAMS;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{InboundUpgrade, ReadyUpgrade, UpgradeInfo};
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::handler::ConnectionEvent;
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, DialError,
    FromSwarm, NetworkBehaviour, StreamUpgradeError, SubstreamProtocol, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, Stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

/// Concurrent negotiations per connection; half of what a swarm accepts.
const MAX_NEGOTIATIONS: usize = 64;
/// The default timeout for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks a connection for an outbound stream.
pub(super) struct OpenRequest {
    protocol: &'static str,
    reply: oneshot::Sender<Result<Stream, OpenError>>,
    timeout: Duration,
}

/// Why a stream did not open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The peer lacks this protocol.
    #[error("the peer does not support {0}")]
    Unsupported(&'static str),
    /// Any other failure.
    #[error("the peer is not connected, or did not respond")]
    Unreachable,
}

/// A handle for opening streams on one connection.
#[derive(Clone)]
pub(super) struct Link {
    requests: mpsc::Sender<OpenRequest>,
    pub(super) connection: ConnectionId,
    /// Whether the peer predates release 0.5.0, once that is known.
    pub(super) predates_0_5: Arc<OnceLock<bool>>,
}

impl Link {
    pub(super) async fn open(&self, protocol: &'static str) -> Result<Stream, OpenError> {
        self.open_within(protocol, OPEN_TIMEOUT).await
    }

    /// Opens a stream. That takes a round trip, which queues behind the connection's data, so `timeout` must allow for slow links.
    pub(super) async fn open_within(
        &self,
        protocol: &'static str,
        timeout: Duration,
    ) -> Result<Stream, OpenError> {
        let (reply, stream) = oneshot::channel();
        let request = OpenRequest {
            protocol,
            reply,
            timeout,
        };
        // A closed connection drops the reply.
        drop(self.requests.send(request).await);
        stream.await.unwrap_or(Err(OpenError::Unreachable))
    }
}

/// The behaviour that tracks connections and stream listeners. Clones share its state and serve as handles.
#[derive(Clone, Default)]
pub(super) struct Links(Arc<Mutex<State>>);

/// A connection, and the peer at its other end.
struct PeerLink {
    peer: PeerId,
    link: Link,
}

#[derive(Default)]
struct State {
    links: Vec<PeerLink>,
    listeners: BTreeMap<&'static str, mpsc::Sender<(PeerId, Stream)>>,
    /// The peers whose connection is awaited. A failed dial sends its cause.
    awaited: BTreeMap<PeerId, watch::Sender<String>>,
    dials: Vec<PeerId>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl State {
    fn to(&self, peer: PeerId) -> impl DoubleEndedIterator<Item = &Link> {
        let links = self.links.iter().filter(move |it| it.peer == peer);
        links
            .map(|it| &it.link)
            .filter(|it| !it.requests.is_closed())
    }
}

impl Links {
    /// The connections to a peer, oldest first.
    pub(super) fn to(&self, peer: PeerId) -> Vec<Link> {
        self.0.lock().to(peer).cloned().collect()
    }

    /// The peer's newest connection, which is the most likely to be alive.
    pub(super) fn newest(&self, peer: PeerId) -> Option<Link> {
        self.0.lock().to(peer).next_back().cloned()
    }

    pub(super) async fn open(
        &self,
        peer: PeerId,
        protocol: &'static str,
    ) -> Result<Stream, OpenError> {
        let link = self.newest(peer).ok_or(OpenError::Unreachable)?;
        link.open(protocol).await
    }

    /// As [`Self::newest`], but waits for a dial, and begins one if none is in progress.
    pub(super) async fn connect(&self, peer: PeerId) -> Result<Link, String> {
        loop {
            let mut failure = {
                let state = &mut *self.0.lock();
                if let Some(link) = state.to(peer).next_back() {
                    return Ok(link.clone());
                }
                if state.is_closed {
                    return Err("the network has stopped".into());
                }
                if !state.dials.contains(&peer) {
                    state.dials.push(peer);
                }
                state.waker.take().into_iter().for_each(Waker::wake);
                state.awaited.entry(peer).or_default().subscribe()
            };
            if failure.changed().await.is_ok() {
                return Err(failure.borrow().clone());
            }
        }
    }

    /// Records whether the peer on a connection predates release 0.5.0. Releases 0.2.0 and 0.4.0 report the version of their predecessor.
    pub(super) fn identified(&self, peer: PeerId, id: ConnectionId, agent: &str) {
        if let Some(link) = self.0.lock().to(peer).find(|link| link.connection == id) {
            link.predates_0_5
                .get_or_init(|| matches!(agent, "kvdb/0.1.0" | "kvdb/0.3.0"));
        }
    }

    /// The protocols that have a listener.
    pub(super) fn protocols(&self) -> Vec<&'static str> {
        let listeners = &mut self.0.lock().listeners;
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.keys().copied().collect()
    }

    /// Closes all listeners, and fails the calls that wait for a connection.
    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.listeners.clear();
        state.awaited.clear();
    }

    /// Registers a listener for a protocol's inbound streams; `None` if the protocol already has one.
    pub(super) fn listen(
        &self,
        protocol: &'static str,
    ) -> Option<mpsc::Receiver<(PeerId, Stream)>> {
        let listeners = &mut self.0.lock().listeners;
        listeners.retain(|_, listener| !listener.is_closed());
        let (sender, incoming) = mpsc::channel(MAX_STREAMS.into());
        (!listeners.contains_key(protocol)).then(|| {
            listeners.insert(protocol, sender);
            incoming
        })
    }

    fn connected(&self, peer: PeerId, id: ConnectionId) -> Handler {
        let (sender, requests) = mpsc::channel(MAX_NEGOTIATIONS);
        let links = &mut self.0.lock().links;
        links.retain(|it| !it.link.requests.is_closed());
        let link = Link {
            requests: sender,
            connection: id,
            predates_0_5: Arc::default(),
        };
        links.push(PeerLink { peer, link });
        Handler {
            peer,
            links: self.clone(),
            requests,
            negotiating: 0,
        }
    }
}

impl NetworkBehaviour for Links {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.connected(peer, id))
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.connected(peer, id))
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        let (peer, error) = match event {
            FromSwarm::ConnectionEstablished(it) => (Some(it.peer_id), None),
            // Wake the waiters to dial again: the closing connection may have prevented their dial.
            FromSwarm::ConnectionClosed(it) => (Some(it.peer_id), None),
            FromSwarm::DialFailure(it)
                if !matches!(it.error, DialError::DialPeerConditionFalse(_)) =>
            {
                (it.peer_id, Some(it.error))
            }
            _ => return,
        };
        let waiters = peer.and_then(|peer| self.0.lock().awaited.remove(&peer));
        if let Some((waiters, error)) = waiters.zip(error) {
            waiters.send_replace(error.to_string());
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, _: Infallible) {}

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Infallible, Infallible>> {
        let mut state = self.0.lock();
        state.waker = Some(cx.waker().clone());
        let dial = state
            .dials
            .pop()
            .map(|peer| DialOpts::peer_id(peer).build());
        dial.map_or(Poll::Pending, |opts| Poll::Ready(ToSwarm::Dial { opts }))
    }
}

pub(super) struct Handler {
    peer: PeerId,
    links: Links,
    requests: mpsc::Receiver<OpenRequest>,
    negotiating: usize,
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Infallible;
    type ToBehaviour = Infallible;
    type InboundProtocol = Protocols;
    type OutboundProtocol = ReadyUpgrade<&'static str>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = OpenRequest;

    fn listen_protocol(&self) -> SubstreamProtocol<Protocols> {
        SubstreamProtocol::new(Protocols(self.links.protocols()), ())
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, Self::OutboundOpenInfo, Infallible>>
    {
        while self.negotiating < MAX_NEGOTIATIONS
            && let Some(request) = ready!(self.requests.poll_recv(cx))
        {
            if !request.reply.is_closed() {
                self.negotiating += 1;
                let upgrade = ReadyUpgrade::new(request.protocol);
                let timeout = request.timeout;
                let protocol = SubstreamProtocol::new(upgrade, request).with_timeout(timeout);
                return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
            }
        }
        Poll::Pending
    }

    fn on_behaviour_event(&mut self, _: Infallible) {}

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, Protocols, Self::OutboundProtocol, (), Self::OutboundOpenInfo>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(inbound) => {
                let NegotiatedStream { name, stream } = inbound.protocol;
                if let Some(listener) = self.links.0.lock().listeners.get(name) {
                    drop(listener.try_send((self.peer, stream)));
                }
            }
            ConnectionEvent::FullyNegotiatedOutbound(outbound) => {
                self.negotiating -= 1;
                drop(outbound.info.reply.send(Ok(outbound.protocol)));
            }
            ConnectionEvent::DialUpgradeError(failure) => {
                self.negotiating -= 1;
                if let (StreamUpgradeError::NegotiationFailed, request) =
                    (failure.error, failure.info)
                {
                    let error = OpenError::Unsupported(request.protocol);
                    drop(request.reply.send(Err(error)));
                }
            }
            _ => {}
        }
    }
}

/// An inbound stream, and the name of its protocol.
pub(super) struct NegotiatedStream {
    name: &'static str,
    stream: Stream,
}

/// Accepts any of these protocols.
pub(super) struct Protocols(Vec<&'static str>);

impl UpgradeInfo for Protocols {
    type Info = &'static str;
    type InfoIter = Vec<&'static str>;

    fn protocol_info(&self) -> Self::InfoIter {
        self.0.clone()
    }
}

impl InboundUpgrade<Stream> for Protocols {
    type Output = NegotiatedStream;
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Infallible>>;

    fn upgrade_inbound(self, stream: Stream, name: &'static str) -> Self::Future {
        ready(Ok(NegotiatedStream { name, stream }))
    }
}
