//! Runs the discovery machine and executes its actions.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs as _};

use kvdb_proto::discovery::{Action, Event, Route, address};
use kvdb_proto::replication::backend::Backend;
use libp2p::Multiaddr;
use libp2p::swarm::dial_opts::PeerCondition;

use super::{Done, Driver};
use crate::transport::routing::Routing;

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

    pub(super) fn poll_discovery(&mut self) {
        self.touch_status();
        let actions = self.discovery.poll(&*self.machine.lock(), self.now());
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

    /// Uses a detached thread: the runtime would wait at shutdown for a blocking task that hangs on a name server.
    fn resolve(&mut self, seed: Multiaddr) {
        let (done, name) = (self.done.clone(), seed.clone());
        let thread = std::thread::Builder::new().name("kvdb-resolve".to_owned());
        let started = thread.spawn(move || {
            let result = lookup(&name);
            drop(done.blocking_send(Done::Discovery(Event::Resolved(name, result))));
        });
        if let Err(error) = started {
            self.discover(Event::Resolved(seed, Err(error.to_string())));
        }
    }
}

/// Asks the system's resolver, which follows changes to its configuration.
fn lookup(seed: &Multiaddr) -> Result<BTreeSet<IpAddr>, String> {
    let host = address::host_name(seed).unwrap_or_default();
    let found = (host, 0).to_socket_addrs();
    let found = found.map_err(|error| error.to_string())?;
    Ok(found.map(|socket| socket.ip()).collect())
}
