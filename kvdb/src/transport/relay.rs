//! The dedicated relay server, and the login that nodes use with it.
//!
//! A node sends the relay's secret on [`RELAY_LOGIN`], once the handshake has proved the relay's identity, and gets one byte back.
//! Until then it is a guest, which gets neither a reservation nor a circuit.

#![expect(
    unreachable_code,
    reason = "`NetworkBehaviour` derives code for events that cannot occur"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use kvdb_proto::discovery::address::{ip, ranked};
use kvdb_proto::internal::{RELAY_LOGIN, RelayAddress, RelaySecret, is_public};
use kvdb_proto::replication::access::{Allow, Gatekeeper, Policy, Tier};
use kvdb_proto::replication::limits::{
    HANDSHAKE_TIMEOUT, MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER,
};
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{ConnectionId, NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Stream, Swarm, identify, ping, relay};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::errors::chain;
use super::links::Links;
use super::ping::answer_pings;
use super::swarm::{FAMILY, NEVER, relay_config};
use super::{
    DialOptions, EventLoop, NetworkError, NetworkOptions, check_advertised, interfaces, stack,
};

/// The relay's pings only detect vanished nodes, so they can be rare. The nodes ping more often.
const PING_INTERVAL: Duration = Duration::from_secs(300);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Presents the secret; `None` unless the relay accepts it.
pub(super) async fn log_in(links: &Links, relay: &RelayAddress) -> Option<()> {
    let exchange = async {
        let mut stream = links.open(relay.id, RELAY_LOGIN).await.ok()?;
        stream.write_all(&relay.secret).await.ok()?;
        stream.flush().await.ok()?;
        stream.read_exact(&mut [0]).await.ok()
    };
    timeout(HANDSHAKE_TIMEOUT, exchange).await.ok()?
}

#[derive(NetworkBehaviour)]
struct Behaviour {
    limits: connection_limits::Behaviour,
    relay: relay::Behaviour,
    identify: identify::Behaviour,
    /// Must precede `ping` so that it receives the inbound pings, which `ping` can leave unanswered on an idle connection.
    links: Links,
    ping: ping::Behaviour,
    /// Unused, but the transport needs it.
    circuits: relay::client::Behaviour,
}

/// Times out and evicts guests as a node does. Its allow list has the connected nodes that have logged in.
type Keeper = Arc<Mutex<Gatekeeper>>;

#[derive(Default)]
struct Client {
    /// Oldest first.
    connections: Vec<ConnectionId>,
    login: Option<JoinHandle<Option<()>>>,
}

/// A relay without a store.
pub struct RelayServer {
    /// The address, including the secret, that nodes need to use this relay.
    pub address: RelayAddress,
    /// The same for nodes without IPv4, if `address` is an IPv4 address and this host also has a public IPv6 address.
    pub ipv6_address: Option<RelayAddress>,
    swarm: Swarm<Behaviour>,
    keeper: Keeper,
    clients: BTreeMap<PeerId, Client>,
    started: Instant,
}

impl std::fmt::Debug for RelayServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RelayServer({:?})", self.address)
    }
}

impl RelayServer {
    pub(crate) async fn bind(
        identity: &Keypair,
        listen: Vec<Multiaddr>,
        host: Option<&str>,
    ) -> Result<Self, NetworkError> {
        let options = NetworkOptions {
            listen,
            ..NetworkOptions::default()
        };
        options.check()?;
        let secret = identity
            .derive_secret(b"kvdb relay")
            .and_then(|secret| secret.first_chunk().copied());
        let secret = secret.ok_or(NetworkError::Identity)?;
        let keeper = Keeper::default();
        change_users(&mut keeper.lock(), |_| {});
        let mut swarm = swarm(identity, &keeper).map_err(|cause| NetworkError::Setup { cause })?;
        for address in options.listen.iter().cloned() {
            swarm
                .listen_on(address.clone())
                .map_err(|error| NetworkError::Listen {
                    address,
                    cause: chain(&error),
                })?;
        }
        // A listen address has the port, which the system may have chosen. Connections can arrive before it.
        let mut early = Vec::new();
        let bound = loop {
            match swarm.select_next_some().await {
                SwarmEvent::NewListenAddr { address, .. } => break address,
                event => early.push(event),
            }
        };
        let (location, others) = await_locations(&bound, &options.listen, host).await;
        check_advertised(std::slice::from_ref(&location))?;
        if !is_public(&location) {
            tracing::warn!(%location, "the address is not public; for peers on other networks, forward the port and give --host");
        }
        swarm.add_external_address(location.clone());
        let address = RelayAddress {
            id: *swarm.local_peer_id(),
            location,
            secret,
        };
        let is_ipv6 = |location: &Multiaddr| ip(location).is_some_and(|it| it.is_ipv6());
        let ipv6 = others.into_iter().find(|it| is_ipv6(it) && is_public(it));
        let ipv6 = ipv6.filter(|_| !is_ipv6(&address.location));
        let mut server = Self {
            ipv6_address: ipv6.map(|location| RelayAddress {
                location,
                ..address.clone()
            }),
            address,
            swarm,
            keeper,
            clients: BTreeMap::new(),
            started: Instant::now(),
        };
        for event in &early {
            server.track(event);
        }
        Ok(server)
    }

    /// Serves until it is dropped.
    pub async fn run(mut self) -> Infallible {
        let _pings = answer_pings(&self.swarm.behaviour().links, |_| {});
        let mut logins = self.swarm.behaviour().links.listen(RELAY_LOGIN);
        loop {
            for peer in self.keeper.lock().due(self.started.elapsed()) {
                let _ = self.swarm.disconnect_peer_id(peer);
            }
            let wake = self.started + self.keeper.lock().wake().unwrap_or(NEVER);
            tokio::select! {
                biased;
                Some(event) = self.swarm.next() => self.track(&event),
                Some((peer, stream)) = async { logins.as_mut()?.recv().await } => {
                    if let Some(client) = self.clients.get_mut(&peer) {
                        let login = admit(stream, peer, self.address.secret, Arc::clone(&self.keeper));
                        client.login.replace(tokio::spawn(login)).inspect(JoinHandle::abort);
                    }
                }
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    fn track(&mut self, event: &SwarmEvent<BehaviourEvent>) {
        match *event {
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id: connection,
                ..
            } => {
                if !self.clients.contains_key(&peer_id) {
                    self.keeper
                        .lock()
                        .connected(peer_id, Tier::Guest, self.started.elapsed());
                }
                self.clients
                    .entry(peer_id)
                    .or_default()
                    .connections
                    .push(connection);
            }
            // Close the node's older connections: it may have moved, and circuits must not go to its old reservation. Wait for identify
            // rather than the handshake, because a node also completes a handshake when it looks for an earlier relay at this address.
            SwarmEvent::Behaviour(BehaviourEvent::Identify(identify::Event::Received {
                peer_id,
                connection_id,
                ..
            })) => {
                if let Some(client) = self.clients.get(&peer_id) {
                    let newest_first = client.connections.iter().rev();
                    for old in newest_first.skip_while(|it| **it != connection_id).skip(1) {
                        self.swarm.close_connection(*old);
                    }
                }
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                num_established: 0,
                ..
            } => {
                self.clients.remove(&peer_id);
                self.keeper.lock().disconnected(&peer_id);
                change_users(&mut self.keeper.lock(), |users| _ = users.remove(&peer_id));
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                ..
            } => {
                if let Some(client) = self.clients.get_mut(&peer_id) {
                    client.connections.retain(|it| *it != connection_id);
                }
            }
            SwarmEvent::Behaviour(BehaviourEvent::Relay(
                relay::Event::ReservationReqAccepted {
                    src_peer_id: peer,
                    renewed: false,
                },
            )) => {
                tracing::info!(%peer, "relaying for a peer");
            }
            _ => {}
        }
    }
}

fn change_users(keeper: &mut Gatekeeper, change: impl FnOnce(&mut BTreeSet<PeerId>)) {
    let mut users = keeper.policy().allow.listed().collect();
    change(&mut users);
    let policy = Policy {
        allow: Allow::Listed(users),
        guests: true,
        ..Policy::default()
    };
    keeper.set_policy(Arc::new(policy));
}

async fn admit(
    mut stream: Stream,
    peer: PeerId,
    secret: RelaySecret,
    keeper: Keeper,
) -> Option<()> {
    let mut given = RelaySecret::default();
    stream.read_exact(&mut given).await.ok()?;
    {
        let keeper = &mut keeper.lock();
        // Compare hashes, so that the timing reveals nothing about the secret.
        if Sha256::digest(given) != Sha256::digest(secret) || !keeper.is_connected(&peer) {
            return None;
        }
        change_users(keeper, |users| _ = users.insert(peer));
        // No protocol depends on the tier here, so it changes without a reconnect.
        keeper.disconnected(&peer);
        keeper.connected(peer, Tier::Full, Duration::ZERO);
    }
    stream.write_all(&[1]).await.ok()?;
    stream.close().await.ok()
}

fn swarm(identity: &Keypair, keeper: &Keeper) -> Result<Swarm<Behaviour>, String> {
    let me = identity.public().to_peer_id();
    let (relayed, circuits) = relay::client::new(me);
    let transport = stack::build(
        identity,
        None,
        DialOptions::default(),
        true,
        relayed,
        &EventLoop::start(),
    )?;
    let keeper = Arc::clone(keeper);
    let is_user = move |peer: &PeerId| keeper.lock().policy().of(peer).replicates();
    let limits = ConnectionLimits::default()
        .with_max_established(Some(MAX_CONNECTIONS))
        .with_max_established_per_peer(Some(2 * MAX_CONNECTIONS_PER_PEER));
    let about = identify::Config::new(FAMILY.to_owned(), identity.public())
        .with_hide_listen_addrs(true)
        .with_interval(NEVER)
        .with_cache_size(0);
    let behaviour = Behaviour {
        limits: connection_limits::Behaviour::new(limits),
        relay: relay::Behaviour::new(me, relay_config(is_user.clone(), is_user)),
        identify: identify::Behaviour::new(about),
        ping: ping::Behaviour::new(ping::Config::new().with_interval(PING_INTERVAL)),
        links: Links::default(),
        circuits,
    };
    let config = libp2p::swarm::Config::with_tokio_executor().with_idle_connection_timeout(NEVER);
    Ok(Swarm::new(transport, behaviour, me, config))
}

/// The best of [`locations`], and the others. Waits for one, because a service may start before the network.
async fn await_locations(
    bound: &Multiaddr,
    listen: &[Multiaddr],
    host: Option<&str>,
) -> (Multiaddr, Vec<Multiaddr>) {
    let mut has_warned = false;
    loop {
        let mut all = locations(bound, listen, host).into_iter();
        if let Some(best) = all.next() {
            return (best, all.collect());
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("waiting for a network address; connect this host, or give --host");
        }
        tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
    }
}

/// The port of `bound`, at the given host or else at the addresses that are listened on, best first.
fn locations(bound: &Multiaddr, listen: &[Multiaddr], host: Option<&str>) -> Vec<Multiaddr> {
    let at = |host| bound.replace(0, |_| Some(host));
    if let Some(host) = host {
        let ip = host.parse::<IpAddr>();
        return Vec::from_iter(at(ip.map_or(Protocol::Dns(host.into()), Protocol::from)));
    }
    let wildcards: Vec<_> = listen
        .iter()
        .filter_map(ip)
        .filter(IpAddr::is_unspecified)
        .collect();
    if wildcards.is_empty() {
        return vec![bound.clone()];
    }
    let network = interfaces::read().unwrap_or_default();
    let own = network
        .addresses
        .keys()
        .filter(|ip| wildcards.iter().any(|any| any.is_ipv4() == ip.is_ipv4()));
    let mut all: Vec<_> = own.filter_map(|ip| at((*ip).into())).collect();
    network.sort(&mut all);
    let mut all = ranked(&all);
    all.sort_by_key(|it| !is_public(it));
    all
}
