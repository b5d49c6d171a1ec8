//! Nodes and fleets inside the test's process, through the libraries.

use hoarder::controller::{Options, RegistryError};
use hoarder::{DatabaseSettings, Fleet, FleetError};
use kvdb::{DatabaseName, Key, NetworkKey, NetworkOptions, Node, NodeOptions};
use tempfile::TempDir;

use crate::wait::POLL_INTERVAL;
use crate::{Attempt, NETWORK_KEY, TIMEOUT, loopback};

/// As [`crate::wait_for`], for async tests. The timeout also ends an attempt that hangs.
pub async fn eventually<A: Attempt>(goal: &str, mut attempt: impl AsyncFnMut() -> A) -> A::Value {
    let mut last = String::new();
    let poll = async {
        loop {
            match attempt().await.into_result() {
                Ok(value) => return value,
                Err(text) => last = text,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, poll).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for {goal}{last}"))
}

/// Awaits a future. Panics after [`TIMEOUT`].
pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(TIMEOUT, future).await;
    result.expect("timed out")
}

pub fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

pub fn name(text: &str) -> DatabaseName {
    text.parse().unwrap()
}

/// Listens on a free loopback port, and admits the nodes that have [`NETWORK_KEY`].
pub fn network() -> NetworkOptions {
    NetworkOptions {
        listen: vec![loopback(0).parse().unwrap()],
        network_key: Some(NetworkKey::from_hex(NETWORK_KEY).unwrap()),
        ..NetworkOptions::default()
    }
}

/// Opens a node with default settings on [`network`].
pub async fn open_node(dir: &TempDir) -> Node {
    let options = NodeOptions::new(dir.path()).network(network());
    Node::open(options).await.unwrap()
}

pub async fn connect(from: &Node, to: &Node) {
    from.dial(to.listen_addresses().remove(0)).await.unwrap();
}

pub struct Member {
    pub fleet: Fleet,
    pub node: Node,
    pub dir: TempDir,
}

impl Member {
    /// Starts a fully connected fleet. The member list of `options` is replaced.
    pub async fn fleet(
        size: usize,
        options: Options,
        open: impl AsyncFn(&TempDir) -> Node,
    ) -> Vec<Self> {
        let mut nodes = Vec::new();
        let mut dirs = Vec::new();
        for _ in 0..size {
            let dir = TempDir::new().unwrap();
            let node = open(&dir).await;
            for other in &nodes {
                connect(&node, other).await;
            }
            nodes.push(node);
            dirs.push(dir);
        }
        let mut members = Vec::new();
        for (node, dir) in nodes.iter().zip(dirs) {
            members.push(Self::start(node.clone(), dir, &nodes, options.clone()).await);
        }
        members
    }

    /// Starts a closed member again from its directory.
    pub async fn restart(dir: TempDir, others: &[Self], options: Options) -> Self {
        let mut nodes = vec![open_node(&dir).await];
        for other in others {
            connect(&nodes[0], &other.node).await;
            nodes.push(other.node.clone());
        }
        Self::start(nodes[0].clone(), dir, &nodes, options).await
    }

    async fn start(node: Node, dir: TempDir, all: &[Node], mut options: Options) -> Self {
        options.members = all.iter().map(Node::peer_id).collect();
        let fleet = Fleet::start(node.clone(), dir.path().into(), options)
            .await
            .unwrap();
        Self { fleet, node, dir }
    }

    /// Creates a database, retrying until the fleet is ready.
    pub async fn create(&self, name: &DatabaseName, holders: u8) {
        let settings = DatabaseSettings {
            holders,
            durability: None,
        };
        eventually("the database to be created", async || {
            match self.fleet.create(name, settings).await {
                // An earlier attempt succeeded but was not confirmed in time.
                Err(FleetError::Registry(RegistryError::Exists)) => Ok(()),
                other => other.map(drop),
            }
        })
        .await;
    }

    pub async fn close(&self) {
        self.fleet.close().await;
        self.node.close().await.unwrap();
    }
}

/// Waits until every member sees exactly this many ready holders.
pub async fn wait_holders(members: &[Member], name: &DatabaseName, count: usize) {
    for member in members {
        eventually("the holders to be ready", async || {
            match member.fleet.placement(name).await {
                Ok(placement) if placement.ready.len() == count => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }
}

pub async fn close(members: &[Member]) {
    for member in members {
        member.close().await;
    }
}
