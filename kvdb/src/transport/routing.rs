//! Kademlia on a private protocol. Its dials become events, so that the discovery machine decides on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::discovery::limits::{MAX_PROVIDER_KEYS, PROVIDER_TTL};
use kvdb_proto::discovery::{Event, address};
use kvdb_proto::replication::access::{Access, Policy};
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::kad::store::{MemoryStore, MemoryStoreConfig, RecordStore as _};
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, DialError, DialFailure, FromSwarm, NetworkBehaviour, THandler,
    THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, StreamProtocol, kad};

pub(super) const PROTOCOL: StreamProtocol = StreamProtocol::new("/kvdb/kad/1");
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on concurrent queries. The discovery machine retries the queries that are dropped.
const MAX_QUERIES: usize = 256;
/// More than one, because a lookup may be waiting for a silent node.
const MAX_LOOKUPS_PER_PEER: usize = 2;
/// Keys are hashed, so a distant one has to be found by trial.
const FAR_KEY_SAMPLES: usize = 256;
/// Fits 20 peers and 20 providers with all of their addresses.
const MAX_MESSAGE_BYTES: usize = 128 << 10;

pub(super) struct Routing {
    me: PeerId,
    pub(super) policy: Arc<Policy>,
    kad: kad::Behaviour<MemoryStore>,
    /// The providers that each search has reported. Most responses repeat them.
    searches: BTreeMap<DatabaseId, BTreeSet<PeerId>>,
    has_looked_far: bool,
}

fn store(me: PeerId) -> MemoryStore {
    let config = MemoryStoreConfig {
        max_provided_keys: MAX_PROVIDER_KEYS,
        ..MemoryStoreConfig::default()
    };
    MemoryStore::with_config(me, config)
}

fn database(key: &kad::RecordKey) -> Option<DatabaseId> {
    key.as_ref().try_into().ok().map(DatabaseId)
}

/// Strips the `/p2p` suffixes, which take almost half of a response, from the addresses in it. The receiver appends them again.
fn shorten(message: &mut THandlerInEvent<Routing>) {
    if let THandlerInEvent::<Routing>::FindNodeRes { closer_peers, .. }
    | THandlerInEvent::<Routing>::GetProvidersRes { closer_peers, .. } = message
    {
        for address in closer_peers.iter_mut().flat_map(|it| &mut it.multiaddrs) {
            *address = address::without_peer(address);
        }
    }
}

impl Routing {
    pub(super) fn new(me: PeerId) -> Self {
        let mut config = kad::Config::new(PROTOCOL);
        config
            .set_query_timeout(QUERY_TIMEOUT)
            .set_max_packet_size(MAX_MESSAGE_BYTES)
            .set_kbucket_inserts(kad::BucketInserts::Manual)
            .set_record_filtering(kad::StoreInserts::FilterBoth)
            .set_provider_record_ttl(Some(PROVIDER_TTL))
            .set_provider_publication_interval(None)
            .set_periodic_bootstrap_interval(None);
        let mut kad = kad::Behaviour::with_config(me, store(me), config);
        // Nodes behind NAT serve too, since relays reach them.
        kad.set_mode(Some(kad::Mode::Server));
        Self {
            me,
            policy: Arc::default(),
            kad,
            searches: BTreeMap::new(),
            has_looked_far: false,
        }
    }

    pub(super) fn set_route(&mut self, peer: PeerId, addresses: Vec<Multiaddr>) {
        self.kad.remove_peer(&peer);
        for address in addresses {
            // Keep subscribers out of the table explicitly: a subscriber offers Kademlia if this node is on its allow list.
            if *self.policy.of(&peer) != Access::Subscriber && self.policy.may_route(&address) {
                self.kad.add_address(&peer, address);
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.kad.iter_queries().count() < MAX_QUERIES
    }

    fn entries(&mut self) -> usize {
        self.kad.kbuckets().map(|bucket| bucket.num_entries()).sum()
    }

    /// Cancels a query if it is an automatic bootstrap, and returns whether the query has ended. Kademlia looks up a key in every bucket
    /// whenever its table gains a peer, and has no option to disable that. `refresh` finds the same peers with far fewer requests.
    fn cancel_if_redundant(&mut self, query: kad::QueryId) -> bool {
        if let Some(mut query) = self.kad.query_mut(&query)
            && matches!(query.info(), kad::QueryInfo::Bootstrap { .. })
        {
            query.finish();
        }
        self.kad.query(&query).is_none()
    }

    /// Refreshes the routing table with one lookup. While the table is small, it looks up this node's neighbours; then once the most
    /// distant nodes; then random keys. The first two kinds of lookup cover a group of forty nodes.
    pub(super) fn refresh(&mut self) {
        if self.entries() < kad::K_VALUE.get() {
            self.lookup(self.me);
        } else if self.has_capacity() {
            let samples = if std::mem::replace(&mut self.has_looked_far, true) {
                1
            } else {
                FAR_KEY_SAMPLES
            };
            let me = kad::KBucketKey::from(self.me);
            let keys =
                (0..samples).map(|_| kad::KBucketKey::new(rand::random::<[u8; 32]>().to_vec()));
            if let Some(key) = keys.max_by_key(|it| me.distance(it)) {
                self.kad.get_closest_peers(key.into_preimage());
            }
        }
    }

    pub(super) fn lookup(&mut self, peer: PeerId) {
        let wanted = peer.to_bytes();
        let running = self.kad.iter_queries().filter(|query| {
            matches!(query.info(), kad::QueryInfo::GetClosestPeers { key, .. } if *key == wanted)
        });
        if running.count() < MAX_LOOKUPS_PER_PEER && self.has_capacity() {
            self.kad.get_closest_peers(peer);
        }
    }

    pub(super) fn search(&mut self, database: DatabaseId) {
        if !self.has_capacity() || self.searches.contains_key(&database) {
            return;
        }
        let key = kad::RecordKey::new(&database.0);
        if self.kad.start_providing(key.clone()).is_err() {
            self.clear_providers();
        }
        self.searches.entry(database).or_default();
        self.kad.get_providers(key);
    }

    /// Empties a full store, which drops expired records only when they are requested. Live providers publish again.
    fn clear_providers(&mut self) {
        *self.kad.store_mut() = store(self.me);
    }

    pub(super) fn skip(&mut self, peer: PeerId) {
        self.kad.on_swarm_event(FromSwarm::DialFailure(DialFailure {
            peer_id: Some(peer),
            error: &DialError::Aborted,
            connection_id: ConnectionId::new_unchecked(0),
        }));
    }

    fn translate(&mut self, event: kad::Event) -> Option<Event> {
        match event {
            kad::Event::InboundRequest {
                request: kad::InboundRequest::AddProvider { record },
            } => {
                let mut record = record.filter(|record| database(&record.key).is_some())?;
                // Searches use only the id, but a record without an address is not served.
                record.addresses = address::ranked(&record.addresses);
                record.addresses.truncate(1);
                if self.kad.store_mut().add_provider(record).is_err() {
                    self.clear_providers();
                }
                None
            }
            kad::Event::OutboundQueryProgressed {
                result: kad::QueryResult::GetProviders(result),
                ..
            } => {
                let Ok(kad::GetProvidersOk::FoundProviders { key, providers }) = result else {
                    self.drop_finished_searches();
                    return None;
                };
                let database = database(&key)?;
                let seen = self.searches.get_mut(&database)?;
                let is_new = |peer: &PeerId| seen.len() < MAX_QUERIES && seen.insert(*peer);
                let new: Vec<_> = providers.into_iter().filter(is_new).collect();
                (!new.is_empty()).then_some(Event::Providers(database, new))
            }
            _ => None,
        }
    }

    fn drop_finished_searches(&mut self) {
        let searched = |query: kad::QueryRef<'_>| match query.info() {
            kad::QueryInfo::GetProviders { key, .. } => database(key),
            _ => None,
        };
        let running: BTreeSet<_> = self.kad.iter_queries().filter_map(searched).collect();
        self.searches
            .retain(|database, _| running.contains(database));
    }
}

impl NetworkBehaviour for Routing {
    type ConnectionHandler = THandler<kad::Behaviour<MemoryStore>>;
    type ToSwarm = Event;

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.kad
            .handle_established_inbound_connection(connection, peer, local, remote)
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.kad
            .handle_established_outbound_connection(connection, peer, address, role, port)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        // Hide dial failures: the discovery machine tries the peer's other addresses, and calls `skip` if all fail. Hide new listen
        // addresses too: they would start a bootstrap, which logs a warning on a lone node. Kademlia still gets the announced addresses, as
        // external ones.
        match event {
            FromSwarm::DialFailure(_) | FromSwarm::NewListenAddr(_) => {}
            FromSwarm::ExternalAddrConfirmed(new) if !self.policy.may_route(new.addr) => {}
            _ => self.kad.on_swarm_event(event),
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        self.kad
            .on_connection_handler_event(peer, connection, event);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<Event, THandlerInEvent<Self>>> {
        loop {
            let event = match ready!(self.kad.poll(cx)) {
                ToSwarm::GenerateEvent(event) => self.translate(event),
                ToSwarm::Dial { opts } => opts.get_peer_id().map(|peer| {
                    let addresses = self.kad.handle_pending_outbound_connection(
                        opts.connection_id(),
                        Some(peer),
                        &[],
                        Endpoint::Dialer,
                    );
                    Event::Reported(peer, addresses.unwrap_or_default())
                }),
                ToSwarm::NotifyHandler {
                    event: THandlerInEvent::<Self>::FindNodeReq { query_id, .. },
                    ..
                } if self.cancel_if_redundant(query_id) => None,
                ToSwarm::NotifyHandler {
                    peer_id,
                    handler,
                    mut event,
                } => {
                    shorten(&mut event);
                    return Poll::Ready(ToSwarm::NotifyHandler {
                        peer_id,
                        handler,
                        event,
                    });
                }
                _ => None,
            };
            if let Some(event) = event {
                return Poll::Ready(ToSwarm::GenerateEvent(event));
            }
        }
    }
}
