//! Opens a node in one of the three modes.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvdb::internal::{RelayAddress, has_ipv6};
use kvdb::{Multiaddr, NetworkKey, NetworkOptions, NodeConfig, NodeOptions};
use multiaddr::Protocol;

use super::error::Because as _;
use super::{Error, ErrorKind, Kvdb, Started, Startup};
use crate::join::{Bootstrap, Enrollment, Formation, Seed};
use crate::{Durability, MemberName, Options, Replica};

const DEFAULT_PORT: u16 = 7071;
/// How long `open` waits for a node that was just dropped to release the directory and the port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Configures and opens a [`Kvdb`]. No mode admits a peer that lacks a key, a token or a secret.
///
/// Of [`sharing`](Self::sharing), [`peers`](Self::peers), [`found`](Self::found), [`join`](Self::join) and [`form`](Self::form), the
/// last call applies. With none, a member or replica restarts in its fleet, and any other node has no network.
#[derive(Debug)]
#[must_use]
pub struct Builder {
    config: NodeConfig,
    /// An invalid argument is reported by `open`.
    bootstrap: Result<Option<Bootstrap>, Error>,
    durability: Option<Durability>,
    listen: Option<SocketAddr>,
    name: Option<Result<MemberName, Error>>,
    options: Options,
    relay: Option<Result<RelayAddress, Error>>,
    temporary: bool,
    is_peer: bool,
    trash: Option<bool>,
}

impl Builder {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            config: NodeOptions::new(directory).into(),
            bootstrap: Ok(None),
            durability: None,
            listen: None,
            name: None,
            options: Options::default(),
            relay: None,
            temporary: false,
            is_peer: false,
            trash: None,
        }
    }

    pub(super) fn temporary() -> Self {
        let mut builder = Self::new(PathBuf::new());
        builder.temporary = true;
        builder.listen((Ipv4Addr::LOCALHOST, 0).into())
    }

    /// Runs a standalone peer that admits no node without a ticket, as `kvdb peer` does; see [`Kvdb::share`] and [`Kvdb::subscribe`].
    /// It finds its fellow subscribers by mDNS, on the interfaces that it listens on.
    pub fn sharing(mut self) -> Self {
        self.is_peer = true;
        let defaults = NetworkOptions {
            mdns: true,
            ..NetworkOptions::default()
        };
        self.config.discovery.is_mdns_implied |= self.config.base.network.is_none();
        self.config.base.network.get_or_insert(defaults);
        self.bootstrap = Ok(None);
        self
    }

    /// Makes a [sharing](Self::sharing) node reachable through the `kvdb relay` that printed this address. The node's tickets
    /// include the address.
    pub fn relay(mut self, address: &str) -> Self {
        self.relay = Some(
            address
                .parse()
                .map_err(|error: &str| ErrorKind::Invalid.because(error)),
        );
        self
    }

    /// Asks the router to forward this node's port, by UPnP, so that peers on other networks can reach it.
    pub fn upnp(mut self) -> Self {
        self.config.discovery.upnp = true;
        self
    }

    /// Runs a standalone peer that syncs with the nodes that have the same key. One reachable seed, such as `host:7071`, is enough
    /// to find the others.
    pub fn peers(mut self, key: NetworkKey, seeds: &[&str]) -> Self {
        let network = self.config.base.network.get_or_insert_default();
        network.network_key = Some(key);
        let seeds = seeds.iter().try_for_each(|text| {
            let invalid = |error| ErrorKind::Invalid.because(format!("seed {text:?}: {error}"));
            network
                .bootstrap
                .push(text.parse::<Seed>().map_err(invalid)?.0);
            Ok(())
        });
        self.bootstrap = seeds.map(|()| None);
        self
    }

    /// Founds a fleet, as `kvdb up` does. The directory's standalone databases become the fleet's.
    pub fn found(mut self) -> Self {
        self.bootstrap = Ok(Some(Bootstrap::Found));
        self
    }

    /// Joins a fleet with a token from [`Kvdb::invite`], [`Kvdb::invite_replica`] or `kvdb invite`. The token decides whether this
    /// node is a member or an edge replica, and is needed only for the first start. A new token gives a replica a new grant.
    pub fn join(mut self, token: &str) -> Self {
        let token = token.trim().parse().map(Bootstrap::Join).map(Some);
        self.bootstrap = token.map_err(|error| ErrorKind::Invalid.because(error));
        self
    }

    /// Forms or joins the fleet that has a shared secret. [`open`](Self::open) waits until enough nodes are present.
    pub fn form(mut self, formation: Formation) -> Self {
        let network = self.config.base.network.get_or_insert_default();
        network
            .bootstrap
            .extend(formation.seeds.iter().map(|seed| seed.0.clone()));
        self.bootstrap = Ok(Some(Bootstrap::Form(formation)));
        self
    }

    /// Allows a directory to enter a fleet although it has standalone peers, a shared database, or data from
    /// [`sharing`](Self::sharing), as `kvdb up --leave-peers` does. The fleet gets all its databases, including private ones, and
    /// its peers no longer sync with it. Without this call, [`open`](Self::open) refuses such a directory.
    pub fn leave_peers(mut self) -> Self {
        self.config.leave_peers = true;
        self
    }

    /// Sets the address for peers, over TCP and QUIC. The default is `0.0.0.0:7071`, and for a standalone peer also
    /// `[::]:7071`. If that port is in use, a [sharing](Self::sharing) node takes another one, and keeps it. An edge replica only dials.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the default durability of a standalone peer's or edge replica's writes; see [`crate::Database::with_writes`]. A member
    /// refuses to open with it, because each database of a fleet has its own.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }

    /// Turns a standalone node's trash on, or turns it off and erases it; see [`crate::Database::undo`]. Without this call, a
    /// standalone node with a network has a trash, and one without keeps its last choice, which is off at first. A member
    /// or edge replica has none, and refuses to open with `true`.
    pub fn trash(mut self, is_on: bool) -> Self {
        self.trash = Some(is_on);
        self
    }

    /// Lets an edge replica collect its writes for this long, up to an hour, and send them together, which saves traffic. A call
    /// that waits for the fleet sends them at once. Other nodes ignore it.
    pub fn send_interval(mut self, interval: Duration) -> Self {
        self.config.send_interval = interval;
        self
    }

    /// Names a member, a new replica or a subscriber, for `kvdb status` and the console.
    pub fn name(mut self, name: MemberName) -> Self {
        self.name = Some(Ok(name));
        self
    }

    /// As [`name`](Self::name), from text such as `shop-1`.
    pub fn named(mut self, name: &str) -> Self {
        let invalid = |error| ErrorKind::Invalid.because(format!("name {name:?}: {error}"));
        self.name = Some(MemberName::parse_with_advice(name).map_err(invalid));
        self
    }

    /// Changes the store, network and discovery options, or a member's options. The listen addresses follow from
    /// [`listen`](Self::listen), and the members from the data directory.
    pub fn configure(mut self, change: impl FnOnce(&mut NodeConfig, &mut Options)) -> Self {
        change(&mut self.config, &mut self.options);
        self
    }

    /// Opens the node. Only a first start needs other nodes to be reachable. A fleet's second and third member then wait up to
    /// 10 s for a majority to record their start, so that new databases count them.
    ///
    /// # Errors
    /// An argument is invalid, the directory or port stays [in use](Error::is_in_use) for 3 s, or the fleet does not admit the node.
    /// Repeating the call is safe.
    pub async fn open(mut self) -> Result<Kvdb, Error> {
        let name = self.name.transpose()?;
        if let Some(relay) = self.relay.transpose()? {
            self.config.discovery.relay_address = Some(relay.with_secret());
        }
        let temporary = self.temporary.then(tempfile::tempdir).transpose();
        let temporary = temporary.map_err(|error| ErrorKind::Failed.because(error))?;
        if let Some(directory) = &temporary {
            self.config.base.data_dir = directory.path().into();
        }
        let directory = &self.config.base.data_dir;
        let was_replica = Replica::is_enrolled(directory);
        let enrolled = was_replica || Enrollment::exists(directory);
        let bootstrap = self.bootstrap?.or(enrolled.then_some(Bootstrap::Found));
        let is_replica =
            was_replica || matches!(&bootstrap, Some(Bootstrap::Join(token)) if token.replica);
        let network = &mut self.config.base.network;
        if bootstrap.is_some() {
            network
                .get_or_insert_default()
                .allow
                .get_or_insert_with(BTreeSet::new);
        }
        if let Some(network) = network {
            let default = (!is_replica).then_some((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT).into());
            let adds_ipv6 = self.listen.is_none() && bootstrap.is_none() && has_ipv6();
            let ipv6 = adds_ipv6.then_some((Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into());
            network.listen.clear();
            for address in self.listen.or(default).into_iter().chain(ipv6) {
                listen_on(network, address);
            }
        }
        self.options.members.clear();
        let startup = Startup {
            node: self.config,
            release_timeout: RELEASE_TIMEOUT,
            may_change_port: self.is_peer && self.listen.is_none() && bootstrap.is_none(),
            member: bootstrap.is_some().then_some(self.options),
            bootstrap,
            is_peer: self.is_peer,
            trash: self.trash,
            settings: None,
            durability: self.durability,
            name,
            default_name: || None,
            zone: crate::driver::ZoneSetting::Keep,
        };
        let Started { kvdb, .. } = Box::pin(startup.run()).await?;
        Ok(Kvdb {
            _temporary: temporary.map(Arc::new),
            ..kvdb
        })
    }
}

fn listen_on(network: &mut NetworkOptions, address: SocketAddr) {
    let host = Multiaddr::from(address.ip());
    let port = address.port();
    network.listen.push(host.clone().with(Protocol::Tcp(port)));
    if network.network_key.is_none() {
        network
            .listen
            .push(host.with(Protocol::Udp(port)).with(Protocol::QuicV1));
    }
}
