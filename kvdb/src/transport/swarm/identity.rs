//! Wraps libp2p's identify protocol, so that each peer learns only the addresses that it may see. libp2p sends the same list to all.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use kvdb_proto::replication::access::Policy;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler as _, ConnectionId, ExternalAddresses, FromSwarm,
    NetworkBehaviour, NotifyHandler, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, identify};

type Command = THandlerInEvent<identify::Behaviour>;

pub(super) struct Identity {
    pub(super) inner: identify::Behaviour,
    policy: Arc<Policy>,
    addresses: ExternalAddresses,
    connections: BTreeMap<ConnectionId, PeerId>,
    /// The connections whose list dates from an earlier policy.
    outdated: BTreeMap<ConnectionId, PeerId>,
}

impl Identity {
    pub(super) fn new(config: identify::Config) -> Self {
        Self {
            inner: identify::Behaviour::new(config),
            policy: Arc::default(),
            addresses: ExternalAddresses::default(),
            connections: BTreeMap::new(),
            outdated: BTreeMap::new(),
        }
    }

    pub(super) fn set_policy(&mut self, policy: Arc<Policy>) {
        let mut changed = self.connections.clone();
        changed.retain(|_, peer| self.visible(&policy, peer) != self.visible(&self.policy, peer));
        self.inner
            .push(changed.values().copied().collect::<BTreeSet<_>>());
        self.outdated.append(&mut changed);
        self.policy = policy;
    }

    fn visible(&self, policy: &Policy, peer: &PeerId) -> HashSet<Multiaddr> {
        let all = self.addresses.iter();
        all.filter(|it| policy.may_announce(it, peer))
            .cloned()
            .collect()
    }

    fn list_for(&self, peer: &PeerId) -> Command {
        Command::AddressesChanged(self.visible(&self.policy, peer))
    }
}

impl NetworkBehaviour for Identity {
    type ConnectionHandler = THandler<identify::Behaviour>;
    type ToSwarm = identify::Event;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let mut handler = self
            .inner
            .handle_established_inbound_connection(id, peer, local, remote)?;
        handler.on_behaviour_event(self.list_for(&peer));
        Ok(handler)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let mut handler = self
            .inner
            .handle_established_outbound_connection(id, peer, address, role, port)?;
        handler.on_behaviour_event(self.list_for(&peer));
        Ok(handler)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        self.addresses.on_swarm_event(&event);
        self.inner.on_swarm_event(event);
        match event {
            FromSwarm::ConnectionEstablished(new) => {
                self.connections.insert(new.connection_id, new.peer_id);
            }
            FromSwarm::ConnectionClosed(closed) => {
                self.connections.remove(&closed.connection_id);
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

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<identify::Event, Command>> {
        let (peer_id, handler) = match self.outdated.pop_first() {
            Some((id, peer)) => (peer, NotifyHandler::One(id)),
            None => match ready!(self.inner.poll(cx)) {
                ToSwarm::NotifyHandler {
                    peer_id,
                    handler,
                    event: Command::AddressesChanged(_),
                } => (peer_id, handler),
                other => return Poll::Ready(other),
            },
        };
        let event = self.list_for(&peer_id);
        Poll::Ready(ToSwarm::NotifyHandler {
            peer_id,
            handler,
            event,
        })
    }
}
