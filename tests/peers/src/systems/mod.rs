//! The interface that the load uses for every system.

mod etcd;
mod http;
mod kvdb;
mod nats;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use harness::{Links, Node};

use crate::Args;
use crate::processes::{nodes, until};

pub const DATABASE: &str = "bench-peers";
/// Half of the round trip in the WAN rows.
const WAN_DELAY: Duration = Duration::from_millis(50);
const WATCHED_PREFIX: &str = "/watched";
pub const WATCHED_KEY: &str = "/watched/key";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum System {
    Kvdb,
    KvdbGo,
    KvdbHttp,
    Etcd,
    Nats,
}

/// kvdb's read levels, which each system maps to its closest equivalent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    Stale,
    Default,
    Confirmed,
}

type Reply<'a, T> = BoxFuture<'a, Result<T>>;
type Values = BoxStream<'static, Result<Bytes>>;

/// A client of one node, shared by concurrent callers.
pub trait Client: Send + Sync {
    /// Succeeds once two of the three nodes have the value on disk.
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()>;

    /// As `put`, but fails unless the key is absent.
    fn create(&self, key: String, value: Bytes) -> Reply<'_, ()>;

    /// Puts all entries atomically.
    fn batch(&self, _: Vec<(String, Bytes)>) -> Reply<'_, ()> {
        Box::pin(async { bail!("the system has no batches") })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>>;

    /// The values that are put at [`WATCHED_KEY`] from now on.
    fn watch(&self) -> Reply<'_, Values>;

    /// Whether the node is the Raft leader, or for kvdb the first holder.
    fn is_leader(&self) -> Reply<'_, bool>;

    /// How many blocks the node's copy of the database has merged. Only kvdb has blocks.
    fn blocks(&self) -> Option<u64> {
        None
    }

    /// Whether the client moves a call to another node when its own dies.
    fn fails_over_at_once(&self) -> bool {
        false
    }
}

pub struct Cluster {
    /// One per node.
    pub clients: Vec<Arc<dyn Client>>,
    /// Empty for a fleet that was already running.
    pub nodes: Vec<Node>,
    /// The proxies between the nodes of a WAN cluster.
    _links: Option<Links>,
}

impl Cluster {
    pub async fn leader(&mut self) -> Result<usize> {
        if self.nodes.is_empty() {
            // The user has ordered the servers of a running fleet.
            return Ok(0);
        }
        let find = async || {
            for (node, client) in self.clients.iter().enumerate() {
                if client.is_leader().await? {
                    return Ok(node);
                }
            }
            bail!("the cluster has no leader")
        };
        until(&mut self.nodes, find).await
    }
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            Self::Kvdb => "kvdb async",
            Self::KvdbGo => "kvdb Go",
            Self::KvdbHttp => "kvdb HTTP/1.1",
            Self::Etcd => "etcd",
            Self::Nats => "NATS KV",
        }
    }

    pub fn is_kvdb(self) -> bool {
        matches!(self, Self::Kvdb | Self::KvdbGo | Self::KvdbHttp)
    }

    /// The server program, unless the cluster is already running.
    pub fn program(self, args: &Args) -> Option<&Path> {
        match self {
            Self::Kvdb | Self::KvdbGo | Self::KvdbHttp => {
                args.fleet.is_empty().then_some(&args.kvdb)
            }
            Self::Etcd => Some(&args.etcd),
            Self::Nats => Some(&args.nats_server),
        }
    }

    /// Starts a cluster and waits until every node accepts writes.
    pub async fn start(self, args: &Args, is_wan: bool) -> Result<Cluster> {
        let mut nodes = match self.program(args) {
            Some(program) => nodes(program, &args.dir, args.sync_delay)?,
            None => Vec::new(),
        };
        // The port at which the other nodes reach each node.
        let mut ports: Vec<u16> = nodes.iter().map(|node| node.peer).collect();
        let mut links = None;
        if is_wan {
            ensure!(
                args.fleet.is_empty(),
                "the WAN rows cannot be used with --fleet"
            );
            let (proxies, fronts) = Links::before(&ports, WAN_DELAY);
            links = Some(proxies);
            ports = fronts;
        }
        let clients = match self {
            Self::Kvdb | Self::KvdbGo | Self::KvdbHttp => {
                kvdb::start(&mut nodes, &ports, args, self).await?
            }
            _ if !args.fleet.is_empty() => bail!("--fleet measures only kvdb"),
            Self::Etcd => etcd::start(&mut nodes, &ports).await?,
            Self::Nats => nats::start(&mut nodes, &ports).await?,
        };
        for client in &clients {
            until(&mut nodes, async || {
                client.put("/ready".to_owned(), "yes".into()).await
            })
            .await?;
        }
        Ok(Cluster {
            clients,
            nodes,
            _links: links,
        })
    }
}
