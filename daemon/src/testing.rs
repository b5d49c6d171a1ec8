//! A fleet of real nodes inside the calling process, for applications' tests.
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
//!     cluster.restart(0)
//! }
//! ```

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kvdb::{DatabaseName, Multiaddr};
use kvdb_client::api::DatabaseSettings;
use kvdb_client::{Client, Database};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};

use crate::config::Settings;
use crate::run::{Daemon, init};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Limits every wait. Generous, because test machines are often overloaded.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Fleet members with their own stores, threads and loopback ports. Dropping the cluster stops them and deletes their data.
///
/// All calls block. In an async test, use `spawn_blocking`.
pub struct Cluster {
    members: Vec<Member>,
    settings: String,
    /// Declared last, so that the nodes stop before their files are deleted.
    _directory: TempDir,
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
    /// and members, and its clients send no token.
    ///
    /// # Errors
    /// As [`Self::start`], or if the settings are invalid.
    pub fn start_with(size: usize, settings: &str) -> Result<Self> {
        if size == 0 {
            return Err("a cluster needs at least one node".into());
        }
        let (root, runtime) = (tempfile::tempdir()?, runtime()?);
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
            settings: settings.to_owned(),
            _directory: root,
        };
        (0..size).try_for_each(|index| cluster.launch(index))?;
        cluster.wait_until_ready()?;
        Ok(cluster)
    }

    /// Each member's HTTP URL, which survives restarts.
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(Member::url).collect()
    }

    /// Creates a database if it is missing, and waits for its running holders. The handle starts with member 0, fails
    /// over, and retries for up to a minute.
    ///
    /// # Errors
    /// If the name is invalid, or too few members are running.
    pub fn database(&self, name: &str) -> Result<Database> {
        let name: DatabaseName = name.parse()?;
        let database = Client::new(self.urls())?.database(&name);
        wait(|| Ok(database.create(&DatabaseSettings::default())?))?;
        for member in self.running() {
            let client = Client::new([member.url()])?;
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

    /// Stops a member abruptly: its connections break, and it neither finishes requests nor notifies the fleet. Its store
    /// closes normally, so this does not simulate a power failure.
    ///
    /// # Errors
    /// If there is no such member.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let member = self.member(index)?;
        let addresses = member.peer_addresses();
        if let Some(running) = member.running.take() {
            drop(running);
            member.reserved = reserve(member.http.port()).ok();
            // The port in /ip4/ADDRESS/tcp/PORT.
            let ports = addresses
                .iter()
                .filter_map(|address| address.split('/').nth(4)?.parse().ok());
            member.retired.extend(ports.flat_map(reserve));
        }
        Ok(())
    }

    /// Restarts a member with its data, killing it first if necessary. If all members are then running, waits until they
    /// are ready.
    ///
    /// # Errors
    /// If there is no such member, or it cannot start.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        self.kill(index)?;
        // The previous store's threads may still hold its lock.
        wait(|| self.launch(index))?;
        if self.running().count() == self.members.len() {
            self.wait_until_ready()?;
        }
        Ok(())
    }

    fn launch(&mut self, index: usize) -> Result<()> {
        let peers: Vec<_> = self.members.iter().map(|m| m.peer.clone()).collect();
        let bootstrap: Vec<_> = self.running().flat_map(Member::peer_addresses).collect();
        let custom = self.settings.clone();
        let member = self.member(index)?;
        let fixed = format!(
            "data_dir = '.'\n[http]\nlisten = '{}'\n[fleet]\nmembers = {peers:?}\n\
             [p2p]\nlisten = ['/ip4/127.0.0.1/tcp/0']\nbootstrap = {bootstrap:?}",
            member.http
        );
        let parse = |text| Settings::parse(text, &member.directory);
        let defaults = parse("databases = []\n[fleet]\nreserve_mib = 0")?;
        let config = parse(&fixed)?
            .over(parse(&custom)?)
            .over(defaults)
            .resolve()?;
        let runtime = runtime()?;
        member.reserved = None;
        let daemon = runtime.block_on(Daemon::start_with(config))?;
        member.http = daemon.url().trim_start_matches("http://").parse()?;
        member.running = Some((runtime, daemon));
        Ok(())
    }

    fn wait_until_ready(&self) -> Result<()> {
        for url in self.urls() {
            let client = Client::new([url])?;
            wait(|| Ok(client.send(kvdb_client::Method::GET, "/readyz", "", &[])?))?;
        }
        Ok(())
    }

    fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|m| m.running.is_some())
    }

    fn member(&mut self, index: usize) -> Result<&mut Member> {
        let last = self.members.len() - 1;
        let missing = || format!("no member {index}; choose 0 to {last}").into();
        self.members.get_mut(index).ok_or_else(missing)
    }
}

impl Member {
    fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    fn peer_addresses(&self) -> Vec<String> {
        let addresses = self
            .running
            .as_ref()
            .map(|(_, daemon)| daemon.node().listen_addresses());
        addresses
            .iter()
            .flatten()
            .map(Multiaddr::to_string)
            .collect()
    }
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
