//! Enforces the access policy on connections and protocols. The gate wraps all behaviours, so a new protocol is closed to
//! replicas and guests until their [`Tier`] lists it.

mod control;
mod filter;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use kvdb_proto::discovery::address::is_relayed;
use kvdb_proto::internal::Permit;
use kvdb_proto::replication::access::{Access, Tier};
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{
    CloseConnection, ConnectionDenied, ConnectionId, DialError, FromSwarm, NetworkBehaviour,
    THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId};
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};

use super::errors::explain_dial;
pub use control::ConnectionPin;
pub(crate) use control::GateControl;
use filter::Filtered;

/// The policy refuses the peer.
#[derive(Debug, Error)]
#[error("the peer is not admitted")]
pub(super) struct NotAllowed;

/// Receives the id of the peer at a probed address.
pub(super) type ProbeReply = oneshot::Sender<Result<PeerId, String>>;

/// A dial that discovers the peer id at an address, and the callers that wait for its result.
struct Probe {
    address: Multiaddr,
    replies: Vec<ProbeReply>,
}

/// A behaviour behind access control.
pub(super) struct Gate<B> {
    inner: B,
    control: Arc<GateControl>,
    me: PeerId,
    started: Instant,
    timer: Option<Pin<Box<Sleep>>>,
    disconnects: Vec<PeerId>,
    dials: Vec<DialOpts>,
    probes: BTreeMap<ConnectionId, Probe>,
}

impl<B> Gate<B> {
    pub(super) fn new(inner: B, me: PeerId, control: Arc<GateControl>) -> Self {
        Self {
            inner,
            control,
            me,
            started: Instant::now(),
            timer: None,
            disconnects: Vec::new(),
            dials: Vec::new(),
            probes: BTreeMap::new(),
        }
    }

    pub(super) fn control(&self) -> Arc<GateControl> {
        Arc::clone(&self.control)
    }

    /// Dials an address once, or joins the probe that is dialling it.
    pub(super) fn probe(&mut self, address: Multiaddr, reply: ProbeReply) {
        if let Some(probe) = self.probes.values_mut().find(|it| it.address == address) {
            probe.replies.retain(|it| !it.is_closed());
            return probe.replies.push(reply);
        }
        let dial = DialOpts::unknown_peer_id()
            .address(address.clone())
            .allocate_new_port()
            .build();
        let replies = vec![reply];
        self.probes
            .insert(dial.connection_id(), Probe { address, replies });
        self.dials.push(dial);
    }

    fn finish_probe(&mut self, connection: ConnectionId, outcome: &Result<PeerId, String>) {
        let probe = self.probes.remove(&connection);
        for reply in probe.into_iter().flat_map(|it| it.replies) {
            // The caller may have stopped waiting.
            let _ = reply.send(outcome.clone());
        }
    }

    fn admit(&self, peer: &PeerId) -> Result<Tier, ConnectionDenied> {
        let tier = self.control.keeper.lock().admit(peer);
        tier.ok_or_else(|| ConnectionDenied::new(NotAllowed))
    }

    fn connected<H>(&self, peer: PeerId, tier: Tier, handler: H) -> Filtered<H> {
        let now = self.started.elapsed();
        self.control
            .update(|keeper| keeper.connected(peer, tier, now));
        match self.control.policy().of(&peer) {
            Access::Relay => Filtered(handler, Permit::Relay),
            _ => Filtered(handler, Permit::Peer(tier)),
        }
    }
}

impl<B> Deref for Gate<B> {
    type Target = B;
    fn deref(&self) -> &B {
        &self.inner
    }
}

impl<B> DerefMut for Gate<B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.inner
    }
}

impl<B: NetworkBehaviour> NetworkBehaviour for Gate<B> {
    type ConnectionHandler = Filtered<THandler<B>>;
    type ToSwarm = B::ToSwarm;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        self.inner
            .handle_pending_inbound_connection(id, local, remote)
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        if let Some(peer) = &peer {
            self.admit(peer)?;
        }
        self.inner
            .handle_pending_outbound_connection(id, peer, addresses, role)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let tier = self.admit(&peer)?;
        if tier == Tier::Guest && peer != self.me {
            self.control.guest.record(peer);
        }
        let handler = self
            .inner
            .handle_established_inbound_connection(id, peer, local, remote)?;
        Ok(self.connected(peer, tier, handler))
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let tier = self.admit(&peer)?;
        let handler = self
            .inner
            .handle_established_outbound_connection(id, peer, address, role, port)?;
        Ok(self.connected(peer, tier, handler))
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        // `Presence` decides which peers learn of a relay.
        if matches!(event, FromSwarm::NewListenAddr(new) if is_relayed(new.addr)) {
            return;
        }
        self.inner.on_swarm_event(event);
        match event {
            FromSwarm::ConnectionEstablished(new) => {
                self.finish_probe(new.connection_id, &Ok(new.peer_id));
            }
            FromSwarm::DialFailure(failure) => {
                let outcome = match (failure.error, failure.peer_id) {
                    // The swarm removes its own listen addresses from a dial.
                    (DialError::LocalPeerId { .. } | DialError::NoAddresses, _) => Ok(self.me),
                    // The peer is at its connection limit, but the handshake has identified it, so the probe succeeds.
                    (DialError::Denied { .. }, Some(peer))
                        if self.control.keeper.lock().is_connected(&peer) =>
                    {
                        Ok(peer)
                    }
                    (error, _) => Err(explain_dial(error)),
                };
                self.finish_probe(failure.connection_id, &outcome);
            }
            FromSwarm::ConnectionClosed(closed) if closed.remaining_established == 0 => {
                let redial = self.control.keeper.lock().disconnected(&closed.peer_id);
                if redial && closed.endpoint.is_dialer() {
                    let address = closed.endpoint.get_remote_address().clone();
                    let dial = DialOpts::peer_id(closed.peer_id).addresses(vec![address]);
                    self.dials.push(dial.allocate_new_port().build());
                }
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        self.inner.on_connection_handler_event(peer, id, event);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<B::ToSwarm, THandlerInEvent<Self>>> {
        while self.control.take_changed(cx)
            || self
                .timer
                .as_mut()
                .is_some_and(|timer| timer.poll_unpin(cx).is_ready())
        {
            let mut keeper = self.control.keeper.lock();
            self.disconnects.extend(keeper.due(self.started.elapsed()));
            self.timer = keeper
                .wake()
                .map(|at| Box::pin(sleep_until(self.started + at)));
        }
        if let Some(peer_id) = self.disconnects.pop() {
            let connection = CloseConnection::All;
            return Poll::Ready(ToSwarm::CloseConnection {
                peer_id,
                connection,
            });
        }
        match self.dials.pop() {
            Some(opts) => Poll::Ready(ToSwarm::Dial { opts }),
            None => self.inner.poll(cx),
        }
    }
}
