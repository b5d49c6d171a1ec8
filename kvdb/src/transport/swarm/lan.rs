//! Follows the host's network, and runs mDNS and UPnP where the node listens.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use kvdb_proto::discovery::DiscoveryOptions;
use kvdb_proto::discovery::address::{ip, is_dialable, is_websocket};
use kvdb_proto::internal::HostNetwork;
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::limits::MAX_FOUND_ADDRESSES;
use libp2p::{Multiaddr, PeerId};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use super::mdns::{self, Local, Neighbour};
use super::upnp;
use crate::transport::{NetworkOptions, interfaces};

/// How long a node that stops waits for the router to remove its mappings.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a search for one node keeps mDNS on.
const SEARCH: Duration = Duration::from_secs(10);

pub(super) enum LanEvent {
    /// mDNS is no longer needed, and [`Lan::restart`] ends it.
    SearchEnded,
    /// [`Lan::host`] has changed.
    Moved,
    /// [`Lan::mapped`] has changed.
    Mapped,
    Found(Neighbour),
    Expired(Vec<(PeerId, Multiaddr)>),
}

pub(super) struct Lan {
    me: PeerId,
    /// Whether the host's network is being monitored. If not, [`Self::next`] never yields an event.
    pub(super) is_followed: bool,
    pub(super) host: watch::Receiver<HostNetwork>,
    pub(super) mapped: watch::Receiver<upnp::Mapped>,
    /// The tasks of mDNS, if it is on.
    mdns: Option<JoinSet<()>>,
    /// mDNS reveals the peer id to every network, so by default it runs only while the node has a use for it.
    may_hide: bool,
    expects_nobody: bool,
    search_ends: Option<Instant>,
    /// The listen addresses for UPnP to map.
    mapping: watch::Sender<Vec<Multiaddr>>,
    upnp: Option<JoinHandle<()>>,
    found: mpsc::Receiver<Neighbour>,
    expiry: HashMap<(PeerId, Multiaddr), Instant>,
}

impl Lan {
    pub(super) fn new(me: PeerId, options: &NetworkOptions, discovery: &DiscoveryOptions) -> Self {
        let (changes, mut host) = watch::channel(HostNetwork::default());
        let is_loopback = |address| ip(address).is_some_and(|ip| ip.is_loopback());
        if options.listen.is_empty() || !options.listen.iter().all(is_loopback) {
            changes.send_replace(interfaces::read().unwrap_or_default());
            host.mark_unchanged();
            if discovery.is_standalone || discovery.upnp || options.mdns {
                crate::task::spawn(interfaces::follow(changes.clone()));
            }
        }
        drop(changes);
        let (mapping, local) = watch::channel(Vec::new());
        let (results, mapped) = watch::channel(upnp::Mapped::default());
        let upnp = discovery.upnp.then(|| upnp::run(local, results));
        Self {
            me,
            is_followed: host.has_changed().is_ok(),
            host,
            mapped,
            mdns: options.mdns.then(JoinSet::new),
            may_hide: discovery.is_mdns_implied
                && discovery.is_standalone
                && options.network_key.is_none(),
            expects_nobody: true,
            search_ends: None,
            mapping,
            upnp: upnp.map(crate::task::spawn),
            found: mpsc::channel(1).1,
            expiry: HashMap::new(),
        }
    }

    fn is_hidden(&self) -> bool {
        self.may_hide && self.expects_nobody && self.search_ends.is_none()
    }

    /// Returns whether mDNS must start or end, for which the caller calls [`Self::restart`].
    pub(super) fn set_policy(&mut self, policy: &Policy) -> bool {
        let was_hidden = self.is_hidden();
        self.expects_nobody = policy.expects_nobody();
        self.is_hidden() != was_hidden
    }

    /// Keeps mDNS on for a while, because the node looks for a ticket's writer. Returns whether mDNS must start.
    pub(super) fn search(&mut self) -> bool {
        let was_hidden = self.is_hidden();
        self.search_ends = Some(Instant::now() + SEARCH);
        was_hidden
    }

    /// Updates mDNS and UPnP for the current direct listen addresses and host network, and queries for neighbours again.
    pub(super) fn restart(&mut self, listeners: &[Multiaddr]) {
        let host = self.host.borrow().clone();
        let at = |local: &IpAddr| -> Vec<_> {
            let is_up = host.addresses.get(local).is_some_and(|it| it.is_up);
            let own = listeners
                .iter()
                .filter(|address| is_up && ip(address) == Some(*local) && is_dialable(address));
            own.cloned().collect()
        };
        let is_hidden = self.is_hidden();
        if let Some(tasks) = &mut self.mdns {
            let (found, receiver) = mpsc::channel(64);
            *tasks = JoinSet::new();
            self.found = receiver;
            let mut served = Vec::new();
            for (local, interface) in host.addresses.iter().filter(|_| !is_hidden) {
                let me = Local {
                    peer: self.me,
                    ip: *local,
                    index: interface.index,
                    addresses: at(local),
                };
                // IPv4 addresses sort first. Use IPv6 only on an interface that mDNS does not serve yet.
                if !me.addresses.is_empty()
                    && (local.is_ipv4() || !served.contains(&interface.index))
                {
                    served.push(interface.index);
                    tasks.spawn(mdns::run(me, found.clone()));
                }
            }
        }
        // The router is on the default route, so map only that route's private IPv4 address.
        let behind_nat = host
            .defaults
            .iter()
            .filter(|address| matches!(address, IpAddr::V4(ip) if ip.is_private()));
        let mut local: Vec<_> = behind_nat
            .flat_map(at)
            .filter(|it| !is_websocket(it))
            .collect();
        local.sort();
        if local != *self.mapping.borrow() {
            self.mapping.send_replace(local);
        }
    }

    /// Withdraws the mDNS records, and removes the port mappings.
    pub(super) async fn close(&mut self) {
        if let Some(tasks) = &mut self.mdns {
            tasks.shutdown().await;
        }
        self.mapping = watch::Sender::default();
        if let Some(task) = self.upnp.take() {
            // The leases end by themselves if the router does not respond.
            drop(timeout(REMOVAL_TIMEOUT, task).await);
        }
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> LanEvent {
        let first = self.expiry.values().min().copied();
        let expired = async {
            sleep_until(first?).await;
            first
        };
        let search_ends = self
            .search_ends
            .filter(|_| self.may_hide && self.expects_nobody);
        let searched = async {
            sleep_until(search_ends?).await;
            search_ends
        };
        tokio::select! {
            Some(_) = searched => {
                self.search_ends = None;
                LanEvent::SearchEnded
            }
            Ok(()) = self.host.changed() => LanEvent::Moved,
            Ok(()) = self.mapped.changed() => LanEvent::Mapped,
            Some(neighbour) = self.found.recv() => self.heard(neighbour),
            Some(now) = expired => {
                let lost = self.expiry.extract_if(|_, at| *at <= now);
                LanEvent::Expired(lost.map(|(key, _)| key).collect())
            }
            else => std::future::pending().await,
        }
    }

    fn heard(&mut self, neighbour: Neighbour) -> LanEvent {
        if !neighbour.ttl.is_zero() {
            return LanEvent::Found(neighbour);
        }
        let addresses = neighbour.addresses.into_iter();
        let keys = addresses.map(|it| (neighbour.peer, it));
        LanEvent::Expired(keys.filter(|it| self.expiry.remove(it).is_some()).collect())
    }

    /// Records a neighbour's addresses, and returns those that are new and fit the limit. Each is later reported as expired if the
    /// neighbour stops announcing it.
    pub(super) fn track(&mut self, neighbour: Neighbour) -> Vec<(PeerId, Multiaddr)> {
        let until = Instant::now() + neighbour.ttl;
        let keys = neighbour
            .addresses
            .into_iter()
            .map(|it| (neighbour.peer, it));
        keys.filter(|key| {
            (self.expiry.len() <= MAX_FOUND_ADDRESSES || self.expiry.contains_key(key))
                && self.expiry.insert(key.clone(), until).is_none()
        })
        .collect()
    }
}
