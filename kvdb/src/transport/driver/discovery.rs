//! Runs the discovery machine and executes its actions.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::discovery::{Action, Event, Route, address};
use kvdb_proto::internal::Change;
use kvdb_proto::replication::backend::Backend;
use kvdb_proto::replication::machine::Input;
use libp2p::swarm::dial_opts::PeerCondition;
use libp2p::{Multiaddr, PeerId};

use super::{Done, Driver};
use crate::transport::names::lookup;
use crate::transport::routing::Routing;
use crate::transport::swarm::Neighbour;

impl<B: Backend> Driver<B> {
    pub(super) fn discover(&mut self, event: Event) {
        match &event {
            Event::Connected(peer, _, Route::Relayed) => {
                tracing::info!(%peer, "connected through a relay");
                self.count("connections_relayed");
            }
            Event::Identified { .. } => self.identified = true,
            _ => {}
        }
        self.discovery
            .handle(event, &*self.machine.lock(), self.now());
    }

    pub(super) fn apply(&mut self, change: Change) {
        let now = self.now();
        let machine = &mut *self.machine.lock();
        match change {
            Change::Network => machine.redial_seeds(now),
            Change::Demand(_) => machine.demand_seeds(),
            _ => {}
        }
        self.discovery.apply_change(change, machine, now);
    }

    /// Members and edge replicas need no demand, because they redial their peers every few seconds.
    pub(super) fn demand(&mut self, database: DatabaseId) {
        if self.is_standalone {
            self.apply(Change::Demand(database));
        }
    }

    pub(super) fn nearby(&mut self, neighbour: Neighbour) {
        if self
            .machine
            .lock()
            .dials_neighbour(&neighbour.peer, self.is_standalone)
        {
            let found = self.network.track(neighbour);
            self.input(Input::Found(found));
        } else {
            self.apply(Change::Nearby(neighbour.peer, neighbour.addresses));
        }
    }

    pub(super) fn latest_address(&mut self, peer: &PeerId) -> Option<Multiaddr> {
        self.network.search_lan();
        self.discovery.latest_address(peer)
    }

    /// Publishes the relays to the status and the access policy. Must run before a relay is dialled, or the gate may refuse it.
    fn publish_relays(&mut self) {
        let relays = self.discovery.relay_statuses();
        let ids = relays.iter().map(|it| it.address.id).collect();
        super::activity::set_status(&mut self.shared.lock().relays, relays);
        if self.network.gate().policy().rules.relays != ids {
            self.change_access(|policy| policy.rules.relays = ids);
        }
    }

    pub(super) fn poll_discovery(&mut self) {
        self.touch_status();
        let actions = self.discovery.poll(&*self.machine.lock(), self.now());
        self.publish_relays();
        for action in actions {
            match action {
                Action::Dial(peer, address) => {
                    let addresses = vec![address.clone()];
                    let outcome =
                        self.network
                            .dial_if(PeerCondition::Always, Some(peer), addresses);
                    self.discover(Event::Dialling(peer, address, outcome));
                }
                Action::Close(connection) => self.network.close_connection(connection),
                Action::Disconnect(peer) => self.network.disconnect(peer),
                Action::SetRoute(peer, to) => self.network.route(|table| table.set_route(peer, to)),
                Action::Refresh => self.network.route(Routing::refresh),
                Action::Lookup(peer) => self.network.route(|table| table.lookup(peer)),
                Action::Skip(peer) => self.network.route(|table| table.skip(peer)),
                Action::Search(database) => self.network.route(|table| table.search(database)),
                Action::Reserve(relay, circuit) => self.network.reserve(relay, circuit),
                Action::Resolve(seed) => self.resolve(seed),
                Action::SeedRecords(records) => {
                    self.machine.lock().set_seed_records(&records, self.now());
                }
            }
        }
    }

    fn resolve(&self, seed: Multiaddr) {
        self.tasks.spawn(async move {
            let found = lookup(address::host_name(&seed).unwrap_or_default()).await;
            let found = found.map(BTreeSet::from_iter).map_err(|it| it.to_string());
            Done::Discovery(Event::Resolved(seed, found))
        });
    }
}
