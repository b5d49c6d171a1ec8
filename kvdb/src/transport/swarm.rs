//! The libp2p swarm. Other modules see only [`Event`]s and peers.

#![expect(
    unreachable_code,
    reason = "`NetworkBehaviour` derives code for events that cannot occur"
)]

mod dials;
mod identity;
mod lan;
mod mdns;
mod on_wake;
mod paths;
mod presence;
mod upnp;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kvdb_proto::discovery::address::{ip, is_quic, is_relayed};

use kvdb_proto::discovery::{self, DiscoveryOptions, Route};
use kvdb_proto::internal::{Change, RelayAddress, relay_of};
use kvdb_proto::replication::access::{Access, Policy};
use kvdb_proto::replication::limits::{
    GOSSIP_FRAME_BYTES, MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER, MAX_GOSSIP_FRAME_MESSAGES,
    MAX_PENDING_OUTGOING, MAX_SUBSCRIPTIONS,
};
use kvdb_proto::replication::machine::Input;
use libp2p::core::ConnectedPoint;
use libp2p::core::transport::PortUse;
use libp2p::gossipsub::{
    self, IdentTopic, MessageAcceptance, MessageAuthenticity, MessageId, TopicHash, ValidationMode,
};
use libp2p::identity::Keypair;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, ListenError, NetworkBehaviour, Swarm, SwarmEvent};
use libp2p::{Multiaddr, PeerId, connection_limits, dcutr, identify, relay};
use sha2::{Digest as _, Sha256};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;

use super::EventLoop;
use super::errors::{WEBSOCKET, chain, explain_dial, explain_listen};
use super::gate::{Gate, GateControl, ProbeReply};
use super::links::Links;
use super::options::{DialOptions, NetworkError, NetworkOptions};
use super::ping::{Pinger, Pong};
use super::relay::log_in;
use super::routing::{self, Routing};
use super::stack;
use super::throttle::Throttled;
use super::twins;
use dials::Dials;
use identity::Identity;
use lan::{Lan, LanEvent};
pub(super) use mdns::Neighbour;
use on_wake::OnWake;
use paths::Paths;
pub(super) use presence::relay_config;
use presence::{Presence, direct_listeners, offer_quic};
pub(super) use upnp::{Mapped, UpnpStatus};

/// The protocol family, for identify.
pub(super) const FAMILY: &str = "kvdb/1";
/// The interval of gossipsub's heartbeat, which visits all topics and peers.
const MESH_UPKEEP: Duration = Duration::from_secs(5);
/// The heartbeat interval of a standalone node, which may run on a battery. A slow heartbeat is safe, because the node publishes to all its
/// peers whatever the state of the mesh.
const STANDALONE_MESH_UPKEEP: Duration = Duration::from_secs(15);
/// How long message ids are kept for deduplication.
const DUPLICATE_CACHE: Duration = Duration::from_secs(120);
// A node subscribes to one topic per open database, and must stay within its peers' subscription limit.
const _: () = assert!(kvdb_proto::limits::MAX_OPEN_DATABASES <= MAX_SUBSCRIPTIONS);
/// Peers announce changes of their addresses at once, so this only repairs a lost announcement.
const IDENTIFY_INTERVAL: Duration = Duration::from_secs(3_600);
/// Disables a timeout of libp2p.
pub(super) const NEVER: Duration = Duration::from_hours(10 * 365 * 24);

#[derive(NetworkBehaviour)]
struct Behaviour {
    limits: connection_limits::Behaviour,
    gossipsub: Throttled<gossipsub::Behaviour<gossipsub::IdentityTransform, Filter>>,
    identify: Identity,
    routing: Toggle<Routing>,
    relay: Toggle<relay::Behaviour>,
    circuits: relay::client::Behaviour,
    hole_punching: dcutr::Behaviour,
    stream: libp2p_stream::Behaviour,
    links: Links,
}

/// Tracks every well-formed topic: peers announce a subscription only once, and the database may be
/// opened here later.
struct Topics;

impl gossipsub::TopicSubscriptionFilter for Topics {
    fn can_subscribe(&mut self, topic: &TopicHash) -> bool {
        let hex = |id: &str| {
            id.len() == 32
                && id
                    .bytes()
                    .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        };
        topic.as_str().strip_prefix("kvdb/1/").is_some_and(hex)
    }
}

type Filter = gossipsub::MaxCountSubscriptionFilter<Topics>;

/// A swarm event.
#[derive(Debug)]
pub(super) enum Event {
    /// A connection was established.
    Connected(PeerId, Box<Input<OwnedSemaphorePermit>>),
    /// A connection is gone.
    Disconnected {
        peer: PeerId,
        left: u32,
        cause: Option<String>,
    },
    /// An inbound connection failed.
    IncomingFailed { address: Multiaddr, cause: String },
    /// A new listen address.
    Listening(Multiaddr),
    /// A listen address expired, with the cause if known.
    ListenEnded(Multiaddr, Option<String>),
    /// This node's announced addresses changed.
    Announced(Vec<Multiaddr>),
    /// The port mappings have changed.
    Upnp(Mapped),
    /// A peer reported its software version. The preceding event passed its addresses to discovery.
    Identified {
        peer: PeerId,
        agent: String,
        protocol: String,
    },
    /// Passed to the discovery machine.
    Discovery(discovery::Event),
    /// Also passed to the discovery machine.
    Change(Change),
    /// mDNS has found a node.
    Nearby(Neighbour),
    /// A gossip message, which the machine must accept, ignore or reject.
    Gossip {
        from: PeerId,
        id: MessageId,
        topic: String,
        data: Bytes,
    },
    /// Passed to the machine unchanged.
    Input(Box<Input<OwnedSemaphorePermit>>),
}

impl From<Input<OwnedSemaphorePermit>> for Event {
    fn from(input: Input<OwnedSemaphorePermit>) -> Self {
        Self::Input(Box::new(input))
    }
}

/// The swarm.
pub(super) struct Network {
    swarm: OnWake<Swarm<Gate<Behaviour>>>,
    dials: Dials,
    presence: Presence,
    lan: Lan,
    paths: Paths,
    /// The relay logins in progress. Each returns its relay's address, as `Err` if the login failed.
    logins: JoinSet<Result<RelayAddress, RelayAddress>>,
    pub(super) pinger: Pinger,
    pub(super) event_loop: EventLoop,
    /// Events not yet returned by `next`. One swarm event can yield an event for both the replication and the discovery machine.
    events: VecDeque<Event>,
    /// The checks for duplicate identities, one for each additional connection to a peer.
    checks: JoinSet<ConnectionId>,
    /// The connections under such a check, and whether to close them after it.
    checked: BTreeMap<ConnectionId, bool>,
}

impl Network {
    pub(super) fn new(
        identity: &Keypair,
        options: &NetworkOptions,
        discovery: &DiscoveryOptions,
        dial: &DialOptions,
        exempt: &[PeerId],
    ) -> Result<Self, NetworkError> {
        let setup = |cause: String| NetworkError::Setup { cause };
        let peer = identity.public().to_peer_id();
        let (relayed, circuits) = relay::client::new(peer);
        let event_loop = EventLoop::start();
        let transport = stack::build(
            identity,
            options.network_key,
            dial.clone(),
            discovery.is_standalone,
            relayed,
            &event_loop,
        )
        .map_err(setup)?;
        let mut limits = connection_limits::Behaviour::new(
            connection_limits::ConnectionLimits::default()
                .with_max_pending_outgoing(Some(MAX_PENDING_OUTGOING))
                .with_max_established(Some(MAX_CONNECTIONS))
                // Allow surplus connections, so that the state machines see them: a new connection may mean that the older ones are dead.
                .with_max_established_per_peer(Some(2 * MAX_CONNECTIONS_PER_PEER)),
        );
        for peer in exempt {
            limits.bypass_peer_id(peer);
        }
        let agent = format!("kvdb/{}", env!("CARGO_PKG_VERSION"));
        let about_us = identify::Config::new_with_signed_peer_record(FAMILY.to_owned(), identity)
            .with_agent_version(agent)
            // `Presence` chooses the addresses to announce, and discovery those to dial.
            .with_hide_listen_addrs(true)
            .with_interval(IDENTIFY_INTERVAL)
            .with_cache_size(0);
        let control = Arc::<GateControl>::default();
        let reserving = Arc::clone(&control);
        let connecting = Arc::clone(&control);
        let service = relay_config(
            move |peer| reserving.policy().of(peer).replicates(),
            move |peer| connecting.may_open_circuit(peer),
        );
        let behaviour = Behaviour {
            limits,
            gossipsub: Throttled::new(gossipsub(discovery.is_standalone).map_err(setup)?),
            identify: Identity::new(about_us),
            routing: discovery.enabled.then(|| Routing::new(peer)).into(),
            relay: discovery
                .relay
                .then(|| relay::Behaviour::new(peer, service))
                .into(),
            circuits,
            hole_punching: dcutr::Behaviour::new(peer),
            stream: libp2p_stream::Behaviour::new(),
            links: Links::default(),
        };
        let config =
            libp2p::swarm::Config::with_tokio_executor().with_idle_connection_timeout(NEVER);
        let gate = Gate::new(behaviour, peer, control);
        let dials = Dials::default();
        let transport = gate.control().pausable(dials.wrap(transport));
        let mut swarm = Swarm::new(transport, gate, peer, config);
        for address in &options.listen {
            if let Some(reason) = options.reason_to_skip(address) {
                tracing::warn!(%address, "not listening on QUIC: {reason}");
                continue;
            }
            let refused = |cause: String| NetworkError::Listen {
                address: address.clone(),
                cause,
            };
            swarm
                .listen_on(address.clone())
                .map_err(|error| refused(chain(&error)))?;
        }
        let presence = Presence::new(discovery.advertise.clone());
        let lan = Lan::new(peer, options, discovery);
        let events = [Event::Announced(presence.announce(&mut swarm, &lan))].into();
        twins::serve(&swarm.behaviour().links, swarm.behaviour().control());
        Ok(Self {
            event_loop,
            pinger: Pinger::new(&swarm.behaviour().links, swarm.behaviour().control()),
            swarm: OnWake::new(swarm),
            dials,
            presence,
            lan,
            paths: Paths::default(),
            logins: JoinSet::new(),
            events,
            checks: JoinSet::new(),
            checked: BTreeMap::new(),
        })
    }

    pub(super) fn set_policy(&mut self, policy: &Arc<Policy>) {
        // A new allow list restarts mDNS too, since a neighbour that was ignored may be allowed now.
        if self.lan.set_policy(policy) || self.gate().policy().allow != policy.allow {
            self.lan.restart(&direct_listeners(&self.swarm));
        }
        self.gate().set_policy(Arc::clone(policy));
        self.event_loop.set_policy(Arc::clone(policy));
        self.pinger.policy_changed();
        self.swarm
            .behaviour_mut()
            .identify
            .set_policy(Arc::clone(policy));
        self.route(|table| table.policy = Arc::clone(policy));
    }

    /// Exempts a peer from the connection limits.
    pub(super) fn exempt(&mut self, peer: &PeerId) {
        self.swarm.behaviour_mut().limits.bypass_peer_id(peer);
    }

    /// The libp2p-stream control. It is kept only for `Streams::accept`, whose signature is part of the released API.
    pub(super) fn control(&self) -> libp2p_stream::Control {
        self.swarm.behaviour().stream.new_control()
    }

    pub(super) fn links(&self) -> Links {
        self.swarm.behaviour().links.clone()
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            if let Some(event) = self.events.pop_front() {
                return event;
            }
            let event = tokio::select! {
                biased;
                Some(Ok(id)) = self.checks.join_next() => {
                    if self.checked.remove(&id) == Some(true) {
                        self.swarm.close_connection(id);
                    }
                    continue;
                }
                Some(pong) = self.pinger.pongs.recv() => {
                    self.pong(pong);
                    continue;
                }
                event = std::future::poll_fn(|cx| self.swarm.poll_item(cx)) => event,
                Some(Ok(login)) = self.logins.join_next() => {
                    match login {
                        Ok(relay) => self.reserve(relay.id, relay.circuit()),
                        Err(relay) => self.reservation_ended(relay.id),
                    }
                    continue;
                }
                event = self.lan.next(), if self.lan.is_followed => {
                    self.lan_event(event);
                    continue;
                }
            };
            self.track_connections(&event);
            self.track_presence(&event);
            self.events
                .extend(for_discovery(&event).map(Event::Discovery));
            self.events.extend(translate(event));
        }
    }

    fn lan_event(&mut self, event: LanEvent) {
        match event {
            LanEvent::Found(neighbour) => self.events.push_back(Event::Nearby(neighbour)),
            LanEvent::Expired(lost) => self.events.push_back(Input::Lost(lost).into()),
            LanEvent::SearchEnded => self.lan.restart(&direct_listeners(&self.swarm)),
            LanEvent::Mapped => {
                let mapped = self.lan.mapped.borrow().clone();
                self.events.push_back(Event::Upnp(mapped));
                self.announce();
            }
            LanEvent::Moved => {
                tracing::info!("this host's network has changed");
                for connection in self.paths.stranded(&self.lan.host.borrow()) {
                    self.swarm.close_connection(connection);
                }
                self.pinger.ping_all();
                self.lan.restart(&direct_listeners(&self.swarm));
                self.announce();
                self.events.push_back(Event::Change(Change::Network));
            }
        }
    }

    /// See [`Lan::search`].
    pub(super) fn search_lan(&mut self) {
        if self.lan.search() {
            self.lan.restart(&direct_listeners(&self.swarm));
        }
    }

    /// See [`Lan::close`].
    pub(super) async fn leave_lan(&mut self) {
        self.lan.close().await;
    }

    /// See [`Lan::track`].
    pub(super) fn track(&mut self, neighbour: Neighbour) -> Vec<(PeerId, Multiaddr)> {
        self.lan.track(neighbour)
    }

    /// See [`Paths::in_use`].
    pub(super) fn paths(&self) -> BTreeMap<PeerId, Multiaddr> {
        self.paths.in_use()
    }

    fn track_connections(&mut self, event: &SwarmEvent<BehaviourEvent>) {
        match *event {
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id: id,
                num_established,
                ref endpoint,
                ..
            } => {
                self.paths
                    .add(id, peer_id, endpoint, &self.lan.host.borrow());
                let mut links = self.links().to(peer_id).into_iter();
                if let Some(link) = links.find(|link| link.connection == id) {
                    self.pinger.connected(
                        peer_id,
                        id,
                        link,
                        is_quic(endpoint.get_remote_address()),
                    );
                }
                if num_established.get() > 1 {
                    let check = twins::check(self.links(), peer_id);
                    self.checks.spawn(check.map(move |()| id));
                    self.checked.insert(id, false);
                }
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                ..
            } => {
                self.paths.remove(connection_id);
                self.pinger.closed(peer_id, connection_id);
            }
            SwarmEvent::Behaviour(BehaviourEvent::Identify(identify::Event::Received {
                peer_id,
                connection_id: id,
                ref info,
            })) => {
                self.links().identified(peer_id, id, &info.agent_version);
                if *self.gate().policy().of(&peer_id) == Access::Relay {
                    offer_quic(&mut self.swarm, &info.observed_addr);
                }
                let direct = self.swarm.listeners().filter(|it| !is_relayed(it));
                let own: Vec<_> = direct.filter_map(ip).collect();
                self.pinger
                    .observed_at(peer_id, id, &info.observed_addr, &own);
            }
            _ => {}
        }
    }

    fn pong(&mut self, pong: Pong) {
        let Pong {
            peer,
            connection,
            time,
        } = pong;
        if let Some(time) = time {
            let pong = Event::Discovery(discovery::Event::Pong(peer, connection));
            self.events.extend([pong, Input::Ping(peer, time).into()]);
        } else if self.swarm.close_connection(connection) {
            // TCP does not notice a process that hangs.
            tracing::info!(%peer, "ping failed; closing the connection");
        }
    }

    fn track_presence(&mut self, event: &SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::ListenerClosed {
                listener_id,
                reason,
                ..
            } => {
                if let Some(relay) = self.presence.listener_closed(*listener_id) {
                    tracing::debug!(%relay, ?reason, "relay reservation ended");
                    return self.reservation_ended(relay);
                }
            }
            SwarmEvent::NewListenAddr { address, .. }
            | SwarmEvent::ExpiredListenAddr { address, .. }
                if !is_relayed(address) =>
            {
                self.lan.restart(&direct_listeners(&self.swarm));
            }
            SwarmEvent::ExternalAddrConfirmed { address } => self
                .events
                .extend(relay_of(address).map(|relay| Event::Change(Change::Reserved(relay)))),
            SwarmEvent::ExternalAddrExpired { .. } => {}
            _ => return,
        }
        self.announce();
    }

    fn announce(&mut self) {
        let addresses = self.presence.announce(&mut self.swarm, &self.lan);
        self.events.push_back(Event::Announced(addresses));
    }

    /// Asks a relay to accept connections for this node.
    pub(super) fn reserve(&mut self, relay: PeerId, circuit: Multiaddr) {
        if let Some(relay) = RelayAddress::of(&circuit) {
            let links = self.links();
            self.logins.spawn(async move {
                match log_in(&links, &relay).await {
                    Some(()) => Ok(relay),
                    None => Err(relay),
                }
            });
            return;
        }
        match self.swarm.listen_on(circuit) {
            Ok(listener) => self.presence.reserved(listener, relay),
            Err(_) => self.reservation_ended(relay),
        }
    }

    fn reservation_ended(&mut self, relay: PeerId) {
        let event = discovery::Event::ReservationEnded(relay);
        self.events.push_back(Event::Discovery(event));
    }

    /// Calls Kademlia, unless discovery is off.
    pub(super) fn route(&mut self, call: impl FnOnce(&mut Routing)) {
        if let Some(routing) = self.swarm.behaviour_mut().routing.as_mut() {
            call(routing);
        }
    }

    /// Dials; the id comes back with `Connected` or `DialFailed`. Fails if redundant or refused at once.
    pub(super) fn dial(
        &mut self,
        peer: Option<PeerId>,
        addresses: Vec<Multiaddr>,
    ) -> Result<ConnectionId, String> {
        self.dial_if(PeerCondition::DisconnectedAndNotDialing, peer, addresses)
    }

    /// Like [`Self::dial`]; the condition applies if the peer is named.
    pub(super) fn dial_if(
        &mut self,
        condition: PeerCondition,
        peer: Option<PeerId>,
        addresses: Vec<Multiaddr>,
    ) -> Result<ConnectionId, String> {
        // Dial from a new port. Simultaneous dials between listening ports merge into one TCP
        // connection, on which both ends wait for a listener's handshake.
        let opts = match (peer, addresses.into_iter()) {
            (Some(peer), addresses) => DialOpts::peer_id(peer)
                .addresses(addresses.collect())
                .condition(condition)
                .allocate_new_port()
                .build(),
            (None, mut addresses) => match addresses.next() {
                Some(address) => DialOpts::unknown_peer_id()
                    .address(address)
                    .allocate_new_port()
                    .build(),
                None => return Err("no address".to_owned()),
            },
        };
        let id = opts.connection_id();
        self.dials
            .start(id, || self.swarm.dial(opts))
            .map(|()| id)
            .map_err(|error| explain_dial(&error))
    }

    pub(super) fn gate(&self) -> Arc<GateControl> {
        self.swarm.behaviour().control()
    }

    pub(super) fn probe(&mut self, address: Multiaddr, reply: ProbeReply) {
        self.swarm.behaviour_mut().probe(address, reply);
    }

    pub(super) fn disconnect(&mut self, peer: PeerId) {
        // Fails only if the peer is not connected.
        let _ = self.swarm.disconnect_peer_id(peer);
    }

    pub(super) fn close_connection(&mut self, connection: ConnectionId) {
        self.dials.cancel(connection);
        match self.checked.get_mut(&connection) {
            Some(close) => *close = true,
            None => _ = self.swarm.close_connection(connection),
        }
    }

    pub(super) fn subscribe(&mut self, topic: &str) -> Result<(), String> {
        let topic = IdentTopic::new(topic);
        self.swarm
            .behaviour_mut()
            .gossipsub
            .subscribe(&topic)
            .map(|_| ())
            .map_err(|error| error.to_string())
    }

    pub(super) fn unsubscribe(&mut self, topic: &str) {
        self.swarm
            .behaviour_mut()
            .gossipsub
            .unsubscribe(&IdentTopic::new(topic));
    }

    pub(super) fn publish(&mut self, topic: &str, data: Bytes) -> Result<(), &'static str> {
        use gossipsub::PublishError as E;
        let result = self
            .swarm
            .behaviour_mut()
            .gossipsub
            .publish(IdentTopic::new(topic), data);
        result.map(|_| ()).map_err(|error| match error {
            E::Duplicate => "gossip_publish_duplicate",
            E::NoPeersSubscribedToTopic => "gossip_publish_no_peers",
            E::AllQueuesFull(_) => "gossip_publish_queues_full",
            _ => "gossip_publish_failed",
        })
    }

    /// Pauses gossip with a peer in both directions.
    pub(super) fn pause_gossip(&self, peer: PeerId, pause: Duration) {
        self.swarm.behaviour().gossipsub.pause(peer, pause);
    }

    pub(super) fn verdict(
        &mut self,
        id: &MessageId,
        from: &PeerId,
        verdict: kvdb_proto::replication::gossip::Verdict,
    ) {
        use kvdb_proto::replication::gossip::Verdict;
        let acceptance = match verdict {
            Verdict::Accept => MessageAcceptance::Accept,
            Verdict::Ignore => MessageAcceptance::Ignore,
            Verdict::Reject => MessageAcceptance::Reject,
        };
        self.swarm
            .behaviour_mut()
            .gossipsub
            .report_message_validation_result(id, from, acceptance);
    }
}

fn gossipsub(
    is_standalone: bool,
) -> Result<gossipsub::Behaviour<gossipsub::IdentityTransform, Filter>, String> {
    let mut builder = gossipsub::ConfigBuilder::default();
    if is_standalone {
        // The message cache's length is measured in heartbeats, so shorten it to offset the longer interval.
        builder
            .heartbeat_interval(STANDALONE_MESH_UPKEEP)
            .history_length(2)
            .history_gossip(1);
    } else {
        builder.heartbeat_interval(MESH_UPKEEP);
    }
    let config = builder
        .validation_mode(ValidationMode::Anonymous)
        .validate_messages()
        .message_id_fn(|message| MessageId::new(&Sha256::digest(&message.data)))
        .duplicate_cache_time(DUPLICATE_CACHE)
        .max_transmit_size(GOSSIP_FRAME_BYTES)
        .max_control_message_size(GOSSIP_FRAME_BYTES)
        .max_publish_messages(MAX_GOSSIP_FRAME_MESSAGES)
        // Clusters are small, so publish to every subscriber and not only to the mesh.
        .flood_publish(true)
        .mesh_n_low(4)
        .mesh_n(6)
        .mesh_n_high(12)
        .mesh_outbound_min(1)
        .heartbeat_initial_delay(Duration::from_millis(200))
        .build()
        .map_err(|error| error.to_string())?;
    // The default filter ignores subscriptions beyond 100 topics.
    let filter = Filter {
        filter: Topics,
        max_subscribed_topics: MAX_SUBSCRIPTIONS,
        max_subscriptions_per_request: MAX_SUBSCRIPTIONS,
    };
    gossipsub::Behaviour::new_with_subscription_filter(
        MessageAuthenticity::Anonymous,
        config,
        filter,
    )
    .map_err(str::to_owned)
}

fn for_discovery(event: &SwarmEvent<BehaviourEvent>) -> Option<discovery::Event> {
    use discovery::Event;
    Some(match event {
        SwarmEvent::ConnectionEstablished {
            peer_id,
            connection_id,
            endpoint,
            ..
        } => {
            let address = endpoint.get_remote_address().clone();
            let route = match endpoint {
                _ if endpoint.is_relayed() => Route::Relayed,
                // Only an ordinary dial uses a new port. Hole punching reuses the listening port, and counts as accepted.
                ConnectedPoint::Dialer {
                    port_use: PortUse::New,
                    ..
                } => Route::Dialled(address),
                _ => Route::Accepted(address),
            };
            Event::Connected(*peer_id, *connection_id, route)
        }
        SwarmEvent::ConnectionClosed {
            peer_id,
            connection_id,
            ..
        } => Event::Closed(*peer_id, *connection_id),
        SwarmEvent::OutgoingConnectionError {
            connection_id,
            error,
            ..
        } => Event::DialFailed(*connection_id, explain_dial(error)),
        SwarmEvent::Behaviour(BehaviourEvent::Identify(identify::Event::Received {
            peer_id,
            info,
            ..
        })) => Event::Identified {
            peer: *peer_id,
            addresses: info.listen_addrs.clone(),
            routes: info.protocols.contains(&routing::PROTOCOL),
            relays: info.protocols.contains(&relay::HOP_PROTOCOL_NAME),
        },
        _ => return None,
    })
}

fn translate(event: SwarmEvent<BehaviourEvent>) -> Option<Event> {
    Some(match event {
        SwarmEvent::Behaviour(event) => return translate_behaviour(event),
        SwarmEvent::ConnectionEstablished {
            peer_id,
            connection_id,
            endpoint,
            num_established,
            ..
        } => {
            let input = Input::Connected {
                peer: peer_id,
                connection: connection_id,
                address: endpoint.get_remote_address().clone(),
                outgoing: matches!(endpoint, ConnectedPoint::Dialer { .. }),
                count: num_established.get(),
            };
            Event::Connected(peer_id, Box::new(input))
        }
        SwarmEvent::ConnectionClosed {
            peer_id,
            num_established,
            cause,
            ..
        } => Event::Disconnected {
            peer: peer_id,
            left: num_established,
            cause: cause.map(|cause| cause.to_string()),
        },
        SwarmEvent::OutgoingConnectionError {
            connection_id,
            error,
            ..
        } => Event::from(Input::DialFailed {
            connection: connection_id,
            ourself: matches!(error, DialError::LocalPeerId { .. }),
            cause: explain_dial(&error),
        }),
        SwarmEvent::IncomingConnectionError {
            send_back_addr,
            error,
            ..
        } if !matches!(error, ListenError::LocalPeerId { .. }) => {
            let address = send_back_addr;
            let cause = explain_listen(&error);
            // Log these quietly: load balancers probe the port every few seconds, and a real peer reports the failure on its own side.
            if cause.contains(WEBSOCKET) {
                tracing::debug!(%address, cause, "inbound connection is no WebSocket");
                return None;
            }
            Event::IncomingFailed { address, cause }
        }
        SwarmEvent::NewListenAddr { address, .. } if !is_relayed(&address) => {
            Event::Listening(address)
        }
        SwarmEvent::ExpiredListenAddr { address, .. } if !is_relayed(&address) => {
            Event::ListenEnded(address, None)
        }
        SwarmEvent::ListenerClosed {
            addresses, reason, ..
        } => {
            let address = addresses.into_iter().find(|address| !is_relayed(address))?;
            Event::ListenEnded(address, reason.err().map(|error| error.to_string()))
        }
        SwarmEvent::ListenerError { error, .. } => {
            tracing::warn!(%error, "listener error");
            return None;
        }
        _ => return None,
    })
}

fn translate_behaviour(event: BehaviourEvent) -> Option<Event> {
    Some(match event {
        BehaviourEvent::Gossipsub(gossipsub::Event::Message {
            propagation_source,
            message_id,
            message,
        }) => Event::Gossip {
            from: propagation_source,
            id: message_id,
            topic: message.topic.into_string(),
            data: message.data.into(),
        },
        BehaviourEvent::Gossipsub(gossipsub::Event::Subscribed { peer_id, topic, .. }) => {
            Event::from(Input::Subscribed(peer_id, topic.into_string()))
        }
        BehaviourEvent::Gossipsub(gossipsub::Event::Unsubscribed { peer_id, topic, .. }) => {
            Event::from(Input::Unsubscribed(peer_id, topic.into_string()))
        }
        BehaviourEvent::Identify(identify::Event::Received { peer_id, info, .. }) => {
            Event::Identified {
                peer: peer_id,
                agent: info.agent_version,
                protocol: info.protocol_version,
            }
        }
        BehaviourEvent::HolePunching(dcutr::Event {
            remote_peer_id: peer,
            result: Err(error),
        }) => {
            tracing::info!(%peer, %error, "hole punching failed; the connection stays relayed");
            return None;
        }
        BehaviourEvent::Routing(event) => Event::Discovery(event),
        _ => return None,
    })
}
