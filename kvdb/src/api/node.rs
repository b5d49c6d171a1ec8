//! A node: one process's identity, store and network.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crdt::PartitionError;
use crdt::ballots::Ballots;
use crdt::{DatabaseId, DatabaseName, Durability, Store as _};
use futures::future::BoxFuture;
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::limits::{
    MAX_LIST_STREAMS, MAX_OPEN_DATABASES, MAX_STORE_OPEN_FILES, MAX_WATCHERS,
};
use kvdb_proto::replication::access::Allow;
use kvdb_proto::replication::status::PeerStatus;
use libp2p::identity::Keypair;
use libp2p::{Multiaddr, PeerId};
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::api::database::Database;
use crate::api::partitions::{self, Partitions};
use crate::error::{CloseError, DropError, OpenDatabaseError, OpenError};
use crate::maintenance::cleanup::Cleanup;
use crate::maintenance::clocks::Clocks;
use crate::maintenance::compaction::Compactor;
use crate::maintenance::health::{HealthHandle, HealthOptions, HealthTask};
use crate::maintenance::purge::Purger;
use crate::maintenance::{blocking, peer_addresses, peer_progress, rebalance};
use crate::options::{NodeConfig, NodeOptions};
use crate::shards::{
    DatabaseInfo, EngineBackend, FoundDatabase, PlaceError, Shard, ShardStatus, Shards, Stores,
    identity,
};
use crate::store::{DiskUse, RocksStore, StoreOptions, allowed_files};
use crate::transport::{
    DialError, GateControl, NetHandle, SpawnOptions, check_advertised, check_relay, spawn_with,
};

/// Partitions have their own listing slots, this many times as many as plain databases, because one listing may read all partitions at
/// once.
pub const PARTITION_STREAMS_FACTOR: usize = 4;
/// Enough for the maximum number of watches, each on a database with the maximum number of partitions.
pub(crate) const MAX_PARTITION_WATCHERS: usize =
    MAX_WATCHERS * crdt::internal::partition::MAX_PARTITIONS as usize;

/// A cheaply cloneable handle to a running node. [`Node::close`] shuts it down cleanly. Dropping the last node or database
/// handle also stops it, blocking until queued writes are committed.
#[derive(Debug, Clone)]
pub struct Node(pub(super) Arc<Inner>);

/// State shared by the handles of a node and its databases.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) clocks: Arc<Clocks>,
    peer_id: PeerId,
    home: PathBuf,
    signer: Identity,
    pub(crate) shards: Arc<Shards>,
    net: Option<NetHandle>,
    /// The network's access gate. Without a network, it only holds the rules for local calls.
    pub(crate) gate: Arc<GateControl>,
    pub(crate) durability: Durability,
    pub(super) leave_peers: bool,
    pub(crate) compactor: Arc<Compactor>,
    pub(crate) purger: Arc<Purger>,
    pub(crate) health: HealthHandle,
    /// Held while a database is opened, dropped or reinitialized.
    pub(crate) lifecycle: Arc<tokio::sync::Mutex<()>>,
    /// The background maintenance task, which is aborted when the node closes.
    upkeep: AbortHandle,
    /// The cause, if a store has been closed and cannot be reopened.
    gone: watch::Receiver<Option<String>>,
    /// Limits the number of concurrent listings.
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) partition_streams: Arc<Semaphore>,
    pub(crate) partitions: parking_lot::RwLock<partitions::Index>,
    /// Limits the number of concurrent initial listings of watches.
    pub(crate) watch_streams: Arc<Semaphore>,
    /// Held during a backup.
    pub(crate) backup: parking_lot::Mutex<()>,
    /// Keeps backups and changes that span data directories apart, because a backup captures the directories one after another. Taken
    /// before `lifecycle`.
    pub(crate) spanning: Arc<tokio::sync::RwLock<()>>,
    pub(crate) watchers: Arc<Semaphore>,
    pub(crate) partition_watchers: Arc<Semaphore>,
    /// Held during a scan for conflicts.
    pub(crate) counting: Arc<tokio::sync::Mutex<()>>,
}

impl Inner {
    pub(crate) fn signer(&self) -> Arc<dyn crdt::Signer + Send + Sync> {
        Arc::clone(&self.signer.0)
    }

    pub(crate) fn peer_id(&self) -> PeerId {
        self.peer_id
    }

    pub(crate) fn net(&self) -> Option<&NetHandle> {
        self.net.as_ref()
    }
}

/// Wraps the signer to keep it out of debug output.
struct Identity(Arc<dyn crdt::Signer + Send + Sync>);

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(..)")
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.upkeep.abort();
        self.purger.stop();
        // Stopping the engines closes their event streams, which also stops the network task.
        self.shards.stop();
    }
}

/// Node health and statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// The reason a store refuses writes, if any; see `shards` for details.
    pub poisoned: Option<String>,
    /// Bytes of writes and received blocks that wait for the engine.
    pub waiting_bytes: usize,
    /// Databases open.
    pub open_databases: usize,
    /// Watchers open.
    pub watchers: usize,
    /// Whether the node appears up to date: no connected peer has blocks it lacks, and it has compared with at least one
    /// peer. The latter is waived if none is configured or none responded within [`kvdb_proto::limits::CAUGHT_UP_GRACE`].
    pub caught_up: bool,
    /// The data directories.
    pub shards: Vec<ShardStatus>,
}

/// Loads the saved addresses and progress of peers, and starts the tasks that save them.
async fn restore_peers(net: &NetHandle, home: &Path) -> Result<(), OpenError> {
    crate::task::spawn(peer_addresses::run(net.clone(), home.to_owned()));
    let from = home.to_owned();
    let known = crate::task::spawn_blocking(move || peer_progress::load(&from))
        .await
        .map_err(|error| OpenError::Thread(error.into()))?;
    net.recall(known.clone()).await;
    crate::task::spawn(peer_progress::run(
        net.clone(),
        home.to_owned(),
        known,
        net.new_peers(),
    ));
    Ok(())
}

impl Node {
    /// Opens the store, generates an identity on first use, and starts the network.
    ///
    /// # Errors
    /// See [`OpenError`]. A locked, read-only, corrupt or newer-format directory is left unchanged.
    pub async fn open(options: NodeOptions) -> Result<Self, OpenError> {
        Self::open_with(options.into()).await
    }

    /// Like [`Self::open`], with further options.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_with(config: NodeConfig) -> Result<Self, OpenError> {
        Self::start_boxed(config).await
    }

    /// An `async fn` is compiled in each crate that awaits it, along with the tasks it spawns. Boxing keeps those in this crate.
    fn start_boxed(config: NodeConfig) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::start(config))
    }

    #[expect(clippy::too_many_lines, reason = "one step per part of the node")]
    async fn start(config: NodeConfig) -> Result<Self, OpenError> {
        let NodeOptions {
            data_dir,
            directories,
            store: store_options,
            network,
            durability,
            history,
            expiry_grace: grace,
        } = config.base;
        warn_of_low_file_limit();
        // Validate the network options first, so that a bad configuration creates no files.
        if let Some(network) = &network {
            network.check()?;
            check_relay(network, &config.discovery)?;
            check_advertised(&config.discovery.advertise)?;
        }
        let health = HealthOptions::new(network.as_ref(), history.clone());
        let home = data_dir.clone();
        let stores = directories.len() + 1;
        let opened = crate::task::spawn_blocking(move || {
            open_directory(&data_dir, &directories, &store_options)
        });
        let OpenedDirectory {
            shards,
            keypair,
            signer,
        } = opened
            .await
            .map_err(|error| OpenError::Thread(error.into()))??;
        let shards = Arc::new(shards);
        let peer_id = keypair.public().to_peer_id();
        let clocks = Arc::<Clocks>::default();
        crate::idle::note_activity();
        crate::maintenance::idle_watch::start(&shards, clocks.own.clone())
            .inspect_err(|_| shards.stop())
            .map_err(OpenError::Thread)?;
        let backend = EngineBackend::new(Arc::clone(&shards));
        let listeners = network
            .as_ref()
            .map_or(0, |network| network.listeners().count());
        let start = |(net, first): (_, &Arc<Shard>)| {
            let events = first.engine.news();
            let extras = SpawnOptions {
                discovery: config.discovery,
                dial: &config.dial,
                await_access: config.await_access,
            };
            spawn_with(&net, extras, &keypair, backend, events)
        };
        let net = network.zip(shards.all().first()).map(start).transpose();
        let net = net.inspect_err(|_| shards.stop())?;
        if let Some(net) = &net {
            shards.use_policy_of(net);
            net.set_send_interval(config.send_interval).await;
            net.listening(listeners).await;
            restore_peers(net, &home).await?;
        }
        clocks.own.inherit_offset(&home);
        clocks.setbacks.load(&home);
        for shard in shards.all() {
            shard.engine.use_clock(&clocks.own);
        }
        let comparing = Arc::clone(&clocks).run(net.clone());
        let upkeep = Cleanup {
            home: home.clone(),
            clocks: Arc::clone(&clocks),
            me: peer_id,
            shards: Arc::clone(&shards),
            net: net.clone(),
            grace,
        };
        let (gone, is_gone) = watch::channel(None);
        let store_options = store_options.share(stores);
        let heal = crate::maintenance::reopen::run(Arc::clone(&shards), store_options, gone);
        let removal = crate::maintenance::removal::run(Arc::clone(&shards));

        let lifecycle = Arc::default();
        let spanning = Arc::default();
        let moves = rebalance::run(&shards, &lifecycle, &spanning);
        let purger = Purger::load(Arc::clone(&shards), net.clone(), Arc::clone(&lifecycle)).await;
        let purging = Arc::clone(&purger).run();
        let health = HealthTask::new(shards.clone(), net.clone(), health, clocks.clone());
        let (monitor, health) = health.await;
        let compactor = Compactor::start(Arc::clone(&shards), net.clone(), history);
        let space =
            crate::maintenance::space::run(shards.clone(), compactor.clone(), clocks.clone());
        let upkeep = crate::task::spawn(async {
            let upkeep = upkeep.run();
            let monitor = monitor.run();
            let disks = async { tokio::join!(heal, removal, space, moves) };
            tokio::join!(upkeep, disks, purging, monitor, comparing);
        })
        .abort_handle();
        let node = Arc::new(Inner {
            peer_id,
            home,
            signer: Identity(signer),
            shards,
            gate: net.as_ref().map_or_default(|it| it.gate.clone()),
            net,
            durability,
            compactor,
            purger,
            health,
            clocks,
            lifecycle,
            upkeep,
            gone: is_gone,
            spanning,
            partitions: parking_lot::RwLock::default(),
            partition_streams: Arc::new(Semaphore::new(
                PARTITION_STREAMS_FACTOR * MAX_LIST_STREAMS,
            )),
            streams: Arc::new(Semaphore::new(MAX_LIST_STREAMS)),
            watch_streams: Arc::new(Semaphore::new(MAX_LIST_STREAMS)),
            backup: parking_lot::Mutex::new(()),
            watchers: Arc::new(Semaphore::new(MAX_WATCHERS)),
            partition_watchers: Arc::new(Semaphore::new(MAX_PARTITION_WATCHERS)),
            leave_peers: config.leave_peers,
            counting: Arc::default(),
        });
        Ok(Self(node).recover().await)
    }

    /// Finishes the drops and creations that a crash has interrupted.
    async fn recover(self) -> Self {
        if let Some(net) = &self.0.net {
            net.dropped(self.0.shards.dropped().unwrap_or_default())
                .await;
        }
        remove_dropped(&self.0);
        Partitions(&self).load().await;
        self
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.0
    }

    /// The node's signer, for higher-level protocols.
    pub fn signer(&self) -> Arc<dyn crdt::Signer + Send + Sync> {
        self.0.signer()
    }

    /// Streams of other protocols over this node's connections; `None` without a network.
    pub fn streams(&self) -> Option<crate::transport::Streams> {
        self.0.net().map(NetHandle::streams)
    }

    /// The durable version vectors of this node and, as acknowledged, of each connected peer. Empty if the database is not
    /// open or the node has no network.
    pub async fn durable(&self, database: DatabaseId) -> Vec<(PeerId, crdt::VersionVector)> {
        match &self.0.net {
            Some(net) => net.durable(database).await,
            None => Vec::new(),
        }
    }

    /// Whether the node admits every node that has its network key.
    pub fn admits_key_holders(&self) -> bool {
        let allows_all = |net: &NetHandle| net.gate.policy().allow == Allow::KeyHolders;
        self.0.net().is_some_and(allows_all)
    }

    /// Adds a peer to [`NetworkOptions::allow`](crate::transport::NetworkOptions::allow) until the node closes. Does nothing
    /// without a network.
    pub async fn let_in(&self, peer: PeerId) {
        if let Some(net) = &self.0.net {
            net.let_in(peer).await;
        }
    }

    /// Subscribes to possible changes in [`Self::durable`]; `None` without a network.
    pub fn durable_changes(&self) -> Option<crate::transport::DurableChanges> {
        self.0.net().map(NetHandle::durable_changes)
    }

    /// The data directory, the first one if there are several.
    pub fn data_dir(&self) -> &Path {
        &self.0.home
    }

    /// The node's identity.
    pub fn peer_id(&self) -> PeerId {
        self.0.peer_id
    }

    /// Addresses at which the node listens; empty without a network.
    pub fn listen_addresses(&self) -> Vec<Multiaddr> {
        self.0.net().map_or_default(NetHandle::listen_addresses)
    }

    /// The peers connected now.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.0.net().map_or_default(NetHandle::peers)
    }

    /// Counters of the network since the start.
    pub fn network_counters(&self) -> std::collections::BTreeMap<&'static str, u64> {
        self.0.net().map_or_default(NetHandle::counters)
    }

    /// Connects to a peer and, after the first success, reconnects as needed until the node closes. Bootstrap peers are
    /// retried indefinitely.
    ///
    /// # Errors
    /// The node has no network or the peer is unreachable.
    pub async fn dial(&self, address: Multiaddr) -> Result<(), DialError> {
        match &self.0.net {
            Some(net) => net.dial(address).await,
            None => Err(DialError::Closed),
        }
    }

    /// Opens a database, creating it if necessary. Nodes that independently create the same name share one database.
    ///
    /// # Errors
    /// See [`OpenDatabaseError`].
    pub async fn database(&self, name: &DatabaseName) -> Result<Database, OpenDatabaseError> {
        self.open_database(name, Wanted::Any).await
    }

    /// Opens an existing database.
    ///
    /// # Errors
    /// [`OpenDatabaseError::NotFound`] if it does not exist.
    pub async fn existing_database(
        &self,
        name: &DatabaseName,
    ) -> Result<Database, OpenDatabaseError> {
        self.open_database(name, Wanted::Existing).await
    }

    /// Like [`Node::database`], for callers that coordinate generations across nodes. Creates the given generation if the
    /// database does not exist locally and that generation was not dropped.
    ///
    /// # Errors
    /// [`OpenDatabaseError::Generation`] if a different generation exists or this one was dropped.
    pub async fn database_at(
        &self,
        name: &DatabaseName,
        generation: u64,
    ) -> Result<Database, OpenDatabaseError> {
        self.open_database(name, Wanted::Generation(generation))
            .await
    }

    async fn open_database(
        &self,
        name: &DatabaseName,
        which: Wanted,
    ) -> Result<Database, OpenDatabaseError> {
        // The lock prevents a drop between the catalogue lookup and the open.
        let _one = self.0.lifecycle.lock().await;
        let shards = Arc::clone(&self.0.shards);
        let wanted = name.clone();
        let open = shards.open_databases();
        let layout = Partitions(self).layout(name);
        let found = crate::task::spawn_blocking(move || {
            let there = shards.find(&wanted)?;
            if there.is_none() && !matches!(which, Wanted::Generation(_)) {
                if let Some(layout) = layout? {
                    return Err(PartitionError::NeedsPartition(layout.partitioning()).into());
                }
                if which == Wanted::Any && wanted.is_partition() {
                    return Err(PartitionError::NeedsDatabase.into());
                }
            }
            if which == Wanted::Existing && there.is_none() {
                return Err(OpenDatabaseError::NotFound(wanted));
            }
            if open.len() >= MAX_OPEN_DATABASES
                && !there
                    .as_ref()
                    .is_some_and(|it| open.contains(&it.record.id))
            {
                return Err(OpenDatabaseError::TooManyOpen {
                    limit: MAX_OPEN_DATABASES,
                });
            }
            let mut at_least = 0;
            if let Wanted::Generation(generation) = which {
                let here = shards.generation(&wanted)?;
                if here > generation || (here < generation && there.is_some()) {
                    return Err(OpenDatabaseError::Generation { here });
                }
                at_least = generation;
            }
            Ok(there.map_or_else(|| shards.find_or_make(&wanted, at_least), Ok)?)
        });
        let found = found.await.map_err(|error| OpenDatabaseError::Store {
            cause: error.to_string(),
        })?;
        let FoundDatabase {
            shard: place,
            record,
        } = found?;
        self.0.partitions.write().set(name, true);
        let shared = place.open(record.id).await.map_err(|error| match error {
            WriteError::Closed => OpenDatabaseError::Closed,
            WriteError::Read { cause } => OpenDatabaseError::Damaged { cause },
            error => OpenDatabaseError::Store {
                cause: error.to_string(),
            },
        })?;
        shared.generation.get_or_init(|| record.generation);
        Ok(Database::new(
            name.clone(),
            record.id,
            shared,
            place,
            Arc::clone(&self.0),
        ))
    }

    /// Drops a database on this node. The name is free immediately and the data is removed in the background. Remaining
    /// handles, streams and watches fail with `Dropped`. Reusing the name creates the next generation, which never merges
    /// with the old one, even on nodes that were offline.
    ///
    /// # Errors
    /// See [`DropError`].
    ///
    /// # Durability
    /// Durable on return.
    ///
    /// # Cancel safety
    /// Once polled, the operation continues even if the future is dropped.
    pub async fn drop_database(&self, name: &DatabaseName) -> Result<(), DropError> {
        self.take_out(name, None, Leaves::Generation).await
    }

    /// Like [`Node::drop_database`], but only if the generation matches.
    ///
    /// # Errors
    /// See [`DropError`]. A different generation gives `NotFound`.
    pub async fn drop_generation(
        &self,
        name: &DatabaseName,
        generation: u64,
    ) -> Result<(), DropError> {
        self.take_out(name, Some(generation), Leaves::Generation)
            .await
    }

    /// Deletes only the local copy of a database generation. Peers keep theirs and are not notified of a drop. The same
    /// generation can be reopened empty. The caller must ensure that another node has the data.
    ///
    /// # Errors
    /// See [`DropError`]. A different generation gives `NotFound`.
    ///
    /// # Durability
    /// Durable on return.
    pub async fn remove_copy(&self, name: &DatabaseName, generation: u64) -> Result<(), DropError> {
        self.take_out(name, Some(generation), Leaves::Nothing).await
    }

    /// Forgets which databases this node has dropped, so that [`Node::database_at`] accepts any generation of their names. For
    /// a node that joins a fleet, which counts generations itself. Dropped data stay deleted here, but a peer that still has a
    /// dropped generation replicates it again once it is opened.
    ///
    /// # Errors
    /// When a store cannot be written.
    pub async fn forget_drops(&self) -> Result<(), ReadError> {
        self.forget_drops_of(|_| true).await
    }

    pub(super) async fn forget_drops_of(
        &self,
        wanted: impl Fn(&DatabaseName) -> bool + Send + 'static,
    ) -> Result<(), ReadError> {
        let _one = self.0.lifecycle.lock().await;
        let shards = Arc::clone(&self.0.shards);
        let forget = move || {
            shards
                .all()
                .iter()
                .try_for_each(|shard| shard.read(|store| store.forget_drops(&wanted)))
        };
        blocking(forget).await
    }

    async fn take_out(
        &self,
        name: &DatabaseName,
        generation: Option<u64>,
        leaves: Leaves,
    ) -> Result<(), DropError> {
        let task = drop_database(Arc::clone(&self.0), name.clone(), generation, leaves);
        tokio::spawn(task).await.map_err(drop_failed)?
    }

    /// All databases in the catalogue, by name.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn databases(&self) -> Result<Vec<DatabaseInfo>, ReadError> {
        self.databases_after(None, usize::MAX)
    }

    /// Up to `limit` databases in the catalogue after a name, by name, open or not.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn databases_after(
        &self,
        after: Option<&DatabaseName>,
        limit: usize,
    ) -> Result<Vec<DatabaseInfo>, ReadError> {
        self.0.shards.databases_after(after, limit)
    }

    /// Whether a database is in the catalogue, open or not.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn has_database(&self, name: &DatabaseName) -> Result<bool, ReadError> {
        match self.0.shards.find(name) {
            Ok(found) => Ok(found.is_some()),
            Err(PlaceError::Unavailable { .. }) => Ok(true),
            Err(PlaceError::Read(error)) => Err(error),
            Err(PlaceError::Notes(cause)) => Err(ReadError::Store { cause }),
        }
    }

    /// The corruption that made the last attempt to open a database fail, if any; see [`Node::begin_anew`].
    pub fn damage(&self, name: &DatabaseName) -> Option<String> {
        let found = self.0.shards.find(name).ok()??;
        found.shard.damage(&found.record.id)
    }

    /// The stored state of an open or closed database; `None` if it does not exist. If the database has not been opened
    /// since startup, all of that state is durable.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn stored(&self, name: &DatabaseName) -> Result<Option<crdt::VersionVector>, ReadError> {
        Ok(self.stored_ballots(name)?.map(|it| it.merged()))
    }

    /// The merged blocks and the state of agreement of a database, open or closed; `None` if it is not stored here.
    ///
    /// # Errors
    /// The store cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn stored_ballots(&self, name: &DatabaseName) -> Result<Option<Ballots>, ReadError> {
        let found = match self.0.shards.find(name) {
            Ok(found) => found,
            Err(PlaceError::Unavailable { .. }) => None,
            Err(PlaceError::Read(error)) => return Err(error),
            Err(PlaceError::Notes(cause)) => return Err(ReadError::Store { cause }),
        };
        let Some(FoundDatabase { shard, record }) = found else {
            return Ok(None);
        };
        let ballots = shard.read(|store| Ballots::read(record.id, &store.view(&record.id)?))?;
        Ok(Some(ballots))
    }

    /// Free bytes available to this process on the database's disk or, for an unknown database, on the disk with the most.
    /// May block on disk I/O.
    ///
    /// # Errors
    /// The store is unreadable or the filesystem query fails.
    pub fn free_bytes(&self, name: &DatabaseName) -> Result<u64, ReadError> {
        Ok(self.0.shards.space_for(name)?.free)
    }

    /// Disk usage by category. May block on disk I/O.
    ///
    /// # Errors
    /// When the store's directory cannot be read.
    pub fn disk_use(&self) -> Result<DiskUse, ReadError> {
        Ok(self.0.shards.usage()?.total)
    }

    /// Number of write slowdowns and stops caused by a slow disk since startup. May block on disk I/O.
    pub fn write_stalls(&self) -> u64 {
        self.0.shards.write_stalls()
    }

    /// Returns node health and statistics.
    pub fn status(&self) -> NodeStatus {
        NodeStatus {
            poisoned: self.refuses_writes(),
            waiting_bytes: self.0.shards.waiting_bytes(),
            open_databases: self.0.shards.open_databases().len(),
            watchers: (MAX_WATCHERS + MAX_PARTITION_WATCHERS)
                - (self.0.watchers.available_permits()
                    + self.0.partition_watchers.available_permits()),
            caught_up: self.0.net().is_none_or(NetHandle::caught_up),
            shards: self.0.shards.status(),
        }
    }

    /// The reason writes are refused, if any: a full or failed disk. See [`NodeStatus::shards`] for details.
    pub fn refuses_writes(&self) -> Option<String> {
        self.0.shards.poison()
    }

    /// Waits for a fatal condition and returns its cause. Either a store could not be reopened after a disk failure, leaving
    /// its databases unavailable until restart, or replication stopped because of a bug or shutdown.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub async fn failed(&self) -> String {
        let mut gone = self.0.gone.clone();
        let store = async {
            match gone
                .wait_for(Option::is_some)
                .await
                .map(|cause| cause.clone().unwrap_or_default())
            {
                Ok(cause) => format!("a store was closed and cannot be reopened: {cause}"),
                // The node is closed.
                Err(_) => std::future::pending().await,
            }
        };
        let network = async {
            match &self.0.net {
                Some(net) => net.ended().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            cause = store => cause,
            () = network => "replication has ended".to_owned(),
        }
    }

    /// Disconnects peers, finishes queued work and syncs. The directory is unlocked once all listing streams are closed. All
    /// handles then return `Closed`.
    ///
    /// # Errors
    /// The final sync failed. The node is still closed.
    pub async fn close(&self) -> Result<(), CloseError> {
        self.0.upkeep.abort();
        self.0.purger.stop();
        self.0
            .compactor
            .finish(&self.0.shards.open_databases())
            .await;
        if let Some(net) = &self.0.net {
            net.exchange_reports().await;
            peer_progress::save_last(net, &self.0.home).await;
            crate::clock::saved::save_last(&self.0.clocks.own).await;
            net.close().await;
        }
        let closed = self.0.shards.close().await.map_err(CloseError::Sync);
        let shards = Arc::clone(&self.0.shards);
        // Flushes the stores. If the task cannot run, dropping the node does the same.
        drop(crate::task::spawn_blocking(move || shards.release()).await);
        closed
    }
}

/// Which generation of a name to open, and whether to create it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// The current generation, created if the database does not exist.
    Any,
    /// This generation, created if the database does not exist.
    Generation(u64),
    /// The current generation, only if the database exists.
    Existing,
}

/// What remains of a database after its removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leaves {
    /// A drop: the next database of this name gets the next generation, and peers are notified.
    Generation,
    /// Only the local copy is removed, and the same generation can be opened again.
    Nothing,
}

async fn drop_database(
    node: Arc<Inner>,
    name: DatabaseName,
    generation: Option<u64>,
    leaves: Leaves,
) -> Result<(), DropError> {
    let spans =
        generation.is_none() && Partitions(&Node(Arc::clone(&node))).layout(&name) != Ok(None);
    let _no_backup = if spans {
        Some(node.spanning.write().await)
    } else {
        None
    };
    let _one = node.lifecycle.lock().await;
    if generation.is_none() {
        let node = Node(Arc::clone(&node));
        let partitions = Partitions(&node);
        if let Some(layout) = partitions.layout(&name)? {
            return partitions.drop_all(&name, &layout).await;
        }
        if name.is_partition() {
            return Err(PartitionError::NeedsDatabase.into());
        }
    }
    unlink(&node, name, generation, leaves).await
}

/// Removes one database. The caller holds the lifecycle lock.
pub(super) async fn unlink(
    node: &Inner,
    name: DatabaseName,
    generation: Option<u64>,
    leaves: Leaves,
) -> Result<(), DropError> {
    let dropped_for_all = leaves == Leaves::Generation;
    let shards = Arc::clone(&node.shards);
    let wanted = name.clone();
    let found = crate::task::spawn_blocking(move || shards.find(&wanted)).await;
    let found = found.map_err(drop_failed)??;
    let found =
        found.filter(|found| generation.is_none_or(|wanted| wanted == found.record.generation));
    let FoundDatabase {
        shard: place,
        record,
    } = found.ok_or_else(|| DropError::NotFound(name.clone()))?;
    if dropped_for_all && node.gate.policy().rules.groups.is_subscribed(&record.id) {
        return Err(DropError::Subscribed(name));
    }
    let shared = place.engine.shared(&record.id);
    if let Some(shared) = &shared {
        if dropped_for_all {
            shared.set_dropped();
        } else {
            shared.set_removed();
        }
    }
    // Close the database first, so that the engine writes no data for a database that is no longer in the catalogue.
    let dropped = match place.engine.close_database(record.id).await {
        Ok(()) => {
            let shards = Arc::clone(&node.shards);
            crate::task::spawn_blocking(move || shards.unlink(&place, &name, dropped_for_all))
                .await
                .unwrap_or_else(|error| Err(read_error(&error).into()))
                .map_err(DropError::from)
        }
        Err(WriteError::Closed) => Err(DropError::Closed),
        Err(error) => Err(drop_failed(error)),
    };
    if let Err(error) = dropped {
        if let Some(shared) = &shared {
            shared.keep();
        }
        return Err(error);
    }
    if let Some(net) = &node.net {
        net.forget_holder(record.id, None).await;
        if dropped_for_all {
            net.dropped(vec![record.id]).await;
        }
    }
    node.partitions.write().set(&record.name, false);
    remove_dropped(node);
    Ok(())
}

pub(super) fn drop_failed(cause: impl std::fmt::Display) -> DropError {
    DropError::Store {
        cause: cause.to_string(),
    }
}

/// Removes the data of dropped databases in the background, with one task per data directory.
pub(crate) fn remove_dropped(node: &Inner) {
    for shard in node.shards.all().iter().map(Arc::clone) {
        crate::task::spawn_blocking(move || match shard.read(RocksStore::remove_dropped) {
            Ok(()) | Err(ReadError::Closed) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot remove a dropped database's data; it will be removed at the next start");
            }
        });
    }
}

fn warn_of_low_file_limit() {
    let wanted = 2 * u64::from(MAX_STORE_OPEN_FILES.unsigned_abs());
    if let Some(allowed) = allowed_files().filter(|allowed| *allowed < wanted) {
        tracing::warn!(
            allowed,
            wanted,
            "open file limit is low, so the store keeps fewer files open; raise it with `ulimit -n`"
        );
    }
}

/// The stores and the identity of a node that is starting.
struct OpenedDirectory {
    shards: Shards,
    keypair: Keypair,
    signer: Arc<dyn crdt::Signer + Send + Sync>,
}

/// Opens the stores and the identity, and creates them if they are missing.
fn open_directory(
    data_dir: &Path,
    directories: &[PathBuf],
    options: &StoreOptions,
) -> Result<OpenedDirectory, OpenError> {
    kvdb_platform::fs::create_private_dir(data_dir).map_err(|source| OpenError::Directory {
        path: data_dir.to_owned(),
        source,
    })?;
    let stores = Stores::open(data_dir, directories, options)?;
    let keypair = identity::load_or_create(data_dir)?;
    let signer = identity::BlockSigner::of(&keypair).ok_or_else(|| OpenError::Identity {
        path: data_dir.to_owned(),
        reason: "it is not an ed25519 key".to_owned(),
    })?;
    let signer: Arc<dyn crdt::Signer + Send + Sync> = Arc::new(signer);
    Ok(OpenedDirectory {
        shards: stores.start(&signer)?,
        keypair,
        signer,
    })
}
