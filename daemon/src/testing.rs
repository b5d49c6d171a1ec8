//! Real fleet members or standalone peers inside the calling process, for applications' tests.
//!
//! ```rust,no_run
//! use daemon::testing::Cluster;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//!     let mut cluster = Cluster::start(3)?;
//!     let db = cluster.database("app")?;
//!     db.put(&"/a".parse()?, b"1", &Default::default())?;
//!     cluster.kill(0)?;
//!     assert!(db.get(&"/a".parse()?, &Default::default())?.is_some());
//!     cluster.restart(0)?;
//!     cluster.cut(&[0], &[1, 2])?;
//!     let minority = cluster.database_on(0, "app")?;
//!     assert!(minority.put(&"/a".parse()?, b"2", &Default::default()).is_err());
//!     cluster.heal()
//! }
//! ```

mod network;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kvdb::{DatabaseName, Node};
use kvdb_client::api::DatabaseSettings;
use kvdb_client::local::LocalNodes;
use kvdb_client::{Client, Database};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};

use crate::config::Settings;
use crate::run::{Daemon, init};
use network::Network;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Limits every wait. Generous, because test machines are often overloaded.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Fleet members or standalone peers with their own stores, threads and loopback ports. Dropping the cluster stops them and
/// deletes their data.
///
/// All calls block. In an async test, use `spawn_blocking`.
pub struct Cluster {
    members: Vec<Member>,
    kind: Kind,
    settings: String,
    /// The secret that every node requires of its clients.
    token: Option<String>,
    network: Network,
    /// Declared last, so that the nodes stop before their files are deleted.
    _directory: TempDir,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Fleet,
    Peers,
}

struct Member {
    directory: PathBuf,
    peer: String,
    http: SocketAddr,
    running: Option<(Runtime, Daemon)>,
    /// Keeps other tests off the HTTP port while the node is down. The socket refuses connections.
    reserved: Option<TcpSocket>,
    /// The same for earlier peer ports, which the other members keep dialing.
    retired: Vec<TcpSocket>,
}

impl Cluster {
    /// Starts `size` members, numbered from 0. Three tolerate one failure.
    ///
    /// # Errors
    /// If `size` is 0, or a node cannot start.
    pub fn start(size: usize) -> Result<Self> {
        Self::start_with(size, "")
    }

    /// As [`Self::start`], with settings in the format of `kvdb.toml`. The cluster chooses the data directories, addresses
    /// and members, turns off relays and mDNS, and its clients have no token from the settings.
    ///
    /// # Errors
    /// As [`Self::start`], or if the settings are invalid.
    pub fn start_with(size: usize, settings: &str) -> Result<Self> {
        Self::new(Kind::Fleet, size, settings, None)
    }

    /// Starts `size` standalone peers, numbered from 0, and connects each to all others. They admit no other node.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_peers(size: usize) -> Result<Self> {
        Self::start_peers_with(size, "")
    }

    /// As [`Self::start_peers`], with settings as for [`Self::start_with`].
    ///
    /// # Errors
    /// As [`Self::start_with`].
    pub fn start_peers_with(size: usize, settings: &str) -> Result<Self> {
        Self::new(Kind::Peers, size, settings, None)
    }

    pub(crate) fn new(
        kind: Kind,
        size: usize,
        settings: &str,
        token: Option<String>,
    ) -> Result<Self> {
        if size == 0 {
            return Err("a cluster needs at least one node".into());
        }
        let root = tempfile::tempdir()?;
        let runtime = runtime()?;
        let member = |index| {
            let directory = root.path().join(format!("node-{index}"));
            Ok(Member {
                peer: runtime.block_on(init(&directory, None))?.0.to_string(),
                directory,
                http: (Ipv4Addr::LOCALHOST, 0).into(),
                running: None,
                reserved: None,
                retired: Vec::new(),
            })
        };
        let mut cluster = Self {
            members: (0..size).map(member).collect::<Result<_>>()?,
            kind,
            settings: settings.to_owned(),
            token,
            network: Network::start(size)?,
            _directory: root,
        };
        (0..size).try_for_each(|index| cluster.launch(index))?;
        cluster.connect()?;
        Ok(cluster)
    }

    /// Each node's HTTP URL, which survives restarts.
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(Member::url).collect()
    }

    /// Creates a database if it is missing, and waits for its running holders. Between peers, every running one gets it. The
    /// handle starts with node 0, fails over, and retries for up to a minute.
    ///
    /// # Errors
    /// If the name is invalid, or too few members are running.
    pub fn database(&self, name: &str) -> Result<Database> {
        let name: DatabaseName = name.parse()?;
        let create = |database: &Database| {
            wait(|| Ok(database.create(&DatabaseSettings::default())?)).map(drop)
        };
        let database = self.client(self.urls())?.database(&name);
        create(&database)?;
        for member in self.running() {
            let client = self.client([member.url()])?;
            if self.kind == Kind::Peers {
                create(&client.database(&name))?;
                continue;
            }
            wait(|| {
                let placement = client.placement(&name)?;
                let mut holders = self
                    .running()
                    .filter(|m| placement.desired.contains(&m.peer));
                if placement.ready.is_empty() || holders.any(|m| !placement.ready.contains(&m.peer))
                {
                    return Err(format!("the holders of {name} are not ready").into());
                }
                Ok(())
            })?;
        }
        Ok(database.with_retries(TIMEOUT))
    }

    /// A handle that calls only one node, and does not retry. [`Self::database`] creates the database.
    ///
    /// # Errors
    /// If there is no such node, or the name is invalid.
    pub fn database_on(&self, index: usize, name: &str) -> Result<Database> {
        let client = self.client([self.member(index)?.url()])?;
        Ok(client.database(&name.parse()?).with_retries(Duration::ZERO))
    }

    /// Stops a node abruptly: its connections break, and it neither finishes requests nor notifies the others. Its store
    /// closes normally, so this does not simulate a power failure.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let member = self.member_mut(index)?;
        let port = member.peer_port();
        if let Some(running) = member.running.take() {
            drop(running);
            member.reserved = reserve(member.http.port()).ok();
            member.retired.extend(port.into_iter().flat_map(reserve));
        }
        Ok(())
    }

    /// Restarts a node with its data, identity and URL, killing it first if necessary. Its cuts remain. If all members of a
    /// fleet are then running and no link is cut, waits until they are ready.
    ///
    /// # Errors
    /// If there is no such node, or it cannot start.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        self.kill(index)?;
        // The previous store's threads may still hold its lock.
        wait(|| self.launch(index))?;
        self.wait_until_ready()
    }

    /// Breaks every link between a node of `side` and a node of `other`, in both directions, until [`Self::heal`]. Cuts
    /// add up, and clients still reach every node. A node on neither side keeps its links, and so passes on the writes of both.
    ///
    /// The connections are closed and new ones fail, so the nodes notice a cut sooner than they would notice lost packets.
    ///
    /// # Errors
    /// If there is no such node, a side is empty, or a node is on both sides. Nothing is cut then.
    pub fn cut(&mut self, side: &[usize], other: &[usize]) -> Result<()> {
        if side.is_empty() || other.is_empty() {
            return Err("each side of a cut needs at least one node".into());
        }
        if let Some(index) = side.iter().find(|index| other.contains(index)) {
            return Err(format!("node {index} is on both sides of the cut").into());
        }
        for &index in side.iter().chain(other) {
            self.member(index)?;
        }
        self.network.cut(side, other);
        self.wait_for_pairs(|a, b, is_cut| {
            if is_cut && (a.is_connected_to(b) || b.is_connected_to(a)) {
                return Err("they are still connected".into());
            }
            Ok(())
        })
    }

    /// Ends all cuts, and reconnects the running nodes. If all members of a fleet are running, waits until they are ready.
    ///
    /// # Errors
    /// If that takes over a minute.
    pub fn heal(&mut self) -> Result<()> {
        self.network.heal();
        self.connect()
    }

    /// Waits until all running nodes with a link between them have the same values in the databases that both have open.
    ///
    /// # Errors
    /// If that takes over a minute, as it may while clients keep writing.
    pub fn wait_converged(&self) -> Result<()> {
        self.wait_for_pairs(|a, b, is_cut| {
            let Some((a, b)) = a.node().zip(b.node()).filter(|_| !is_cut) else {
                return Ok(());
            };
            let open = a.databases()?.into_iter().filter(|it| it.open);
            let digests: BTreeMap<_, _> = open.map(|copy| (copy.id, copy.digest)).collect();
            for copy in b.databases()? {
                if copy.open && digests.get(&copy.id).is_some_and(|it| *it != copy.digest) {
                    return Err(format!("their copies of {} still differ", copy.name).into());
                }
            }
            Ok(())
        })
    }

    pub(crate) fn is_running(&self, index: usize) -> Result<bool> {
        Ok(self.member(index)?.running.is_some())
    }

    /// Dials the missing links, which the nodes themselves would do only after a backoff.
    fn connect(&self) -> Result<()> {
        self.wait_for_pairs(|a, b, _| {
            if a.is_connected_to(b) && b.is_connected_to(a) {
                return Ok(());
            }
            if let Some(((runtime, daemon), address)) = b.running.as_ref().zip(a.peer_address()) {
                runtime.block_on(daemon.node().dial(address.parse()?))?;
            }
            Err("they are not connected".into())
        })?;
        self.wait_until_ready()
    }

    /// Waits until one pass over all pairs of running nodes succeeds. The check's last argument is whether their link is cut.
    fn wait_for_pairs(&self, check: impl Fn(&Member, &Member, bool) -> Result<()>) -> Result<()> {
        let all = self.members.iter().enumerate();
        let running = all.filter(|(_, member)| member.running.is_some());
        wait(|| {
            for (i, a) in running.clone() {
                for (j, b) in running.clone().filter(|(j, _)| i < *j) {
                    check(a, b, self.network.is_cut(i, j))
                        .map_err(|error| format!("timed out on nodes {i} and {j}: {error}"))?;
                }
            }
            Ok(())
        })
    }

    fn launch(&mut self, index: usize) -> Result<()> {
        let member = self.member(index)?;
        let peers: Vec<_> = self.members.iter().map(|m| &m.peer).collect();
        let bootstrap: Vec<_> = self.running().filter_map(Member::peer_address).collect();
        let (membership, defaults) = match self.kind {
            Kind::Fleet => ("fleet.members", "fleet.reserve_mib = 0"),
            Kind::Peers => ("p2p.allow", ""),
        };
        // A relay would carry a link around its cut.
        let mut fixed = format!(
            "data_dir = '.'\nhttp.listen = '{}'\n{membership} = {peers:?}\n\
             p2p.listen = ['/ip4/127.0.0.1/tcp/0']\np2p.bootstrap = {bootstrap:?}\np2p.advertise = []\n\
             p2p.enabled = true\np2p.relay = false\np2p.mdns = false\n",
            member.http
        );
        if let Some(token) = &self.token {
            let scopes = "', scopes = ['read', 'write', 'admin'] }]";
            fixed.extend(["http.tokens = [{ token = '", token, scopes]);
        }
        let parse = |text: &str| Settings::parse(text, &member.directory);
        let mut config = parse(&fixed)?
            .over(parse(&self.settings)?)
            .over(parse(&format!("databases = []\n{defaults}"))?)
            .resolve()?;
        config.dial.proxy = self.network.proxy(index);
        let runtime = runtime()?;
        let member = self.member_mut(index)?;
        member.reserved = None;
        let daemon = runtime.block_on(Daemon::start_with(config))?;
        member.http = daemon.url().trim_start_matches("http://").parse()?;
        member.running = Some((runtime, daemon));
        if let Some(port) = member.peer_port() {
            self.network.register(index, port);
        }
        Ok(())
    }

    /// Does not wait during a fault, which may keep a member from ever being ready. Peers serve at once, but without a
    /// database they report that only after a grace period.
    fn wait_until_ready(&self) -> Result<()> {
        let has_fault = self.running().count() < self.members.len() || self.network.has_cuts();
        if has_fault || self.kind == Kind::Peers {
            return Ok(());
        }
        for url in self.urls() {
            let client = self.client([url])?;
            wait(|| Ok(client.send(kvdb_client::Method::GET, "/readyz", "", &[])?))?;
        }
        Ok(())
    }

    fn client(&self, urls: impl IntoIterator<Item = String>) -> Result<Client> {
        let directories = self.members.iter().map(|member| member.directory.clone());
        let client = Client::new(urls)?.finding_tokens_in(LocalNodes::new(directories));
        Ok(match &self.token {
            Some(token) => client.with_token(token),
            None => client,
        })
    }

    fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|m| m.running.is_some())
    }

    fn member(&self, index: usize) -> Result<&Member> {
        let missing = || no_node(index, self.members.len());
        self.members.get(index).ok_or_else(missing)
    }

    fn member_mut(&mut self, index: usize) -> Result<&mut Member> {
        let size = self.members.len();
        let missing = || no_node(index, size);
        self.members.get_mut(index).ok_or_else(missing)
    }
}

impl Member {
    fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    fn node(&self) -> Option<&Node> {
        self.running.as_ref().map(|(_, daemon)| daemon.node())
    }

    fn peer_address(&self) -> Option<String> {
        let address = self.node()?.listen_addresses().pop()?;
        Some(format!("{address}/p2p/{}", self.peer))
    }

    /// The port in /ip4/ADDRESS/tcp/PORT.
    fn peer_port(&self) -> Option<u16> {
        self.peer_address()?.split('/').nth(4)?.parse().ok()
    }

    fn is_connected_to(&self, other: &Self) -> bool {
        let peers = self.node().map_or_default(Node::peers);
        peers.iter().any(|it| it.peer.to_string() == other.peer)
    }
}

fn no_node(index: usize, size: usize) -> Box<dyn Error + Send + Sync> {
    format!("no node {index}; choose 0 to {}", size - 1).into()
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
}

fn reserve(port: u16) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

/// Repeats an attempt until it succeeds, or returns its last error after [`TIMEOUT`].
fn wait<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < TIMEOUT => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
