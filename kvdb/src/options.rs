//! Node options. The library reads no configuration files or environment variables.

use std::path::PathBuf;
use std::time::Duration;

use crdt::Durability;
use kvdb_proto::limits::EXPIRY_GRACE;

pub use crate::store::StoreOptions;
pub use crate::transport::{DialOptions, NetworkKey, NetworkOptions, Proxy};
pub use kvdb_proto::discovery::DiscoveryOptions;
pub use kvdb_proto::engine::history::HistoryOptions;

/// A node's complete configuration. New options go here, because applications construct [`NodeOptions`] field by field.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The store and the network.
    pub base: NodeOptions,
    /// Discovery, relaying and advertised addresses.
    pub discovery: DiscoveryOptions,
    /// Delays all connections until the first [`crate::Node::set_access`], which a starting fleet or edge replica calls. Otherwise
    /// the allow list alone applies until then. Default: off.
    pub await_access: bool,
    /// A proxy and private certificate authorities for outgoing connections.
    pub dial: DialOptions,
    /// How long an edge replica buffers writes before it sends them, unless a caller waits for the fleet. Capped at one hour. Other nodes
    /// ignore this option. Default: zero.
    pub send_interval: Duration,
    /// Lets the node join a fleet even if it has standalone peers or a shared database. The node's databases become the fleet's, and its
    /// former peers no longer sync with it. Default: off.
    pub leave_peers: bool,
}

impl From<NodeOptions> for NodeConfig {
    fn from(base: NodeOptions) -> Self {
        base.discovery(DiscoveryOptions::default())
    }
}

/// Options for opening a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Directory for the identity and store, created if missing. Only one process can open it at a time.
    pub data_dir: PathBuf,
    /// Additional data directories on other disks, each with its own store. A new database is placed in the least loaded one
    /// and stays there. At most [`kvdb_proto::limits::MAX_SHARDS`], including `data_dir`; none by default. Directories can be
    /// added at any time, but one that contains databases must stay configured.
    pub directories: Vec<PathBuf>,
    /// The store's memory and file limits.
    pub store: StoreOptions,
    /// Network options; `None` disables networking.
    pub network: Option<NetworkOptions>,
    /// Default write durability. `Sync` (the default) waits for the disk. `Buffered` is faster, but a power failure may lose
    /// recent writes unless they had replicated to a peer.
    pub durability: Durability,
    /// History retention for lagging peers.
    pub history: HistoryOptions,
    /// Delay between a value's expiry and its deletion; reads hide it immediately. Default [`kvdb_proto::limits::EXPIRY_GRACE`].
    /// If clock skew exceeds this, nodes with slow clocks see values disappear early.
    pub expiry_grace: Duration,
}

impl NodeOptions {
    /// A node in this directory with default options and no network.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            directories: Vec::new(),
            store: StoreOptions::default(),
            network: None,
            durability: Durability::Sync,
            history: HistoryOptions::default(),
            expiry_grace: EXPIRY_GRACE,
        }
    }

    /// Sets additional data directories.
    #[must_use]
    pub fn directories(mut self, directories: impl IntoIterator<Item = PathBuf>) -> Self {
        self.directories = directories.into_iter().collect();
        self
    }

    /// Enables networking.
    #[must_use]
    pub fn network(mut self, network: NetworkOptions) -> Self {
        self.network = Some(network);
        self
    }

    /// Adds discovery options, for [`crate::Node::open_with`].
    #[must_use]
    pub fn discovery(self, discovery: DiscoveryOptions) -> NodeConfig {
        NodeConfig {
            base: self,
            discovery,
            await_access: false,
            dial: DialOptions::default(),
            send_interval: Duration::ZERO,
            leave_peers: false,
        }
    }

    /// Sets history retention.
    #[must_use]
    pub fn history(mut self, history: HistoryOptions) -> Self {
        self.history = history;
        self
    }

    /// Sets the delay between expiry and deletion.
    #[must_use]
    pub fn expiry_grace(mut self, grace: Duration) -> Self {
        self.expiry_grace = grace;
        self
    }

    /// Sets the default durability.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }
}
