//! The application API: one builder, one node and one database handle, whatever the mode.

mod batch;
mod builder;
mod database;
mod error;
#[cfg(feature = "json")]
mod json;
mod swap;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;

use crdt::internal::partition::{Layout, is_partition};
use kvdb::internal::Partitions;
use kvdb::{DatabaseName, Node};
use tempfile::TempDir;

use crate::counter::CounterWriter;
use crate::join::InviteOptions;
use crate::read::StreamDemand;
use crate::{
    Fleet, FleetError, PartitionError, Partitioning, RegistryError, Replica, ReplicaGrant,
};
pub use batch::BatchBuilder;
pub use builder::Builder;
use database::Backend;
pub use database::{Database, Stream};
pub use error::{Error, ErrorKind};
#[cfg(feature = "json")]
pub use json::Json;
pub use swap::Update;
pub use watch::{Change, Event, Start};

/// A running node: a standalone peer, a fleet member or an edge replica. Clones share the node.
///
/// End it with [`Self::close`]. Dropping all its handles and streams also stops it and loses no acknowledged write, but reports no
/// error, and a member or replica then releases its directory in the background.
#[derive(Debug, Clone)]
pub struct Kvdb {
    node: Node,
    mode: Mode,
    demand: StreamDemand,
    counters: Arc<CounterWriter>,
    /// Last, so that the node stops before its directory is deleted.
    temporary: Option<Arc<TempDir>>,
}

#[derive(Debug, Clone)]
enum Mode {
    Standalone,
    Member(Fleet),
    Replica(Replica),
}

impl Kvdb {
    /// Configures a node that keeps its identity and data in this directory.
    pub fn builder(directory: impl Into<PathBuf>) -> Builder {
        Builder::new(directory.into())
    }

    /// Configures a node for a test. Its directory is deleted with its last handle, and if it needs a network, it listens on a free
    /// loopback port.
    pub fn temporary() -> Builder {
        Builder::temporary()
    }

    fn new(node: Node, mode: Mode, temporary: Option<Arc<TempDir>>) -> Self {
        let demand = StreamDemand::default();
        Self {
            node,
            mode,
            demand,
            counters: Arc::default(),
            temporary,
        }
    }

    /// Opens a database. A standalone peer or member creates it if necessary; in a fleet, it grows to three holders. A standalone
    /// peer syncs only the databases that it has opened in this run.
    ///
    /// # Errors
    /// The name is invalid, creating the database needs members that are unreachable, or a replica has no grant for it.
    pub async fn database(&self, name: &str) -> Result<Database, Error> {
        let name = DatabaseName::parse(name)?;
        if is_partition(&name) {
            return Err(PartitionError::NeedsDatabase.into());
        }
        let backend = match &self.mode {
            Mode::Standalone => match Partitions(&self.node).layout(&name)? {
                Some(layout) => {
                    for partition in layout.names() {
                        // This starts its sync. Calls that need an unavailable partition report the error.
                        drop(self.node.existing_database(partition).await);
                    }
                    Backend::Partitioned
                }
                None => Backend::Standalone(self.node.database(&name).await?),
            },
            Mode::Replica(replica) => Backend::Replica(replica.clone()),
            Mode::Member(fleet) => {
                let found = match fleet.partitioning(&name).await {
                    Err(FleetError::NoDatabase) => fleet.create_default(&name).await.map(drop),
                    found => found.map(drop),
                };
                match found {
                    Ok(()) | Err(FleetError::Registry(RegistryError::Exists)) => {}
                    Err(error) => return Err(error.into()),
                }
                Backend::Member(fleet.clone())
            }
        };
        Database::new(self, name, backend)
    }

    /// As [`Self::database`], in partitions that spread over the data directories or members. The keys of a batch must then share
    /// an [entity](Partitioning), and a wider listing has no common snapshot.
    ///
    /// # Errors
    /// As [`Self::database`], or the database exists with other partitioning.
    pub async fn partitioned_database(
        &self,
        name: &str,
        partitioning: Partitioning,
    ) -> Result<Database, Error> {
        let parsed = DatabaseName::parse(name)?;
        let is_known =
            |layout: Option<Layout>| layout.is_some_and(|it| it.partitioning() == partitioning);
        match &self.mode {
            Mode::Member(fleet) if is_known(fleet.layout(&parsed)?) => {}
            Mode::Member(fleet) => {
                match fleet.create_partitioned(&parsed, partitioning, None).await {
                    Err(FleetError::Registry(RegistryError::Exists)) => {}
                    created => created?,
                }
            }
            _ if is_known(Partitions(&self.node).layout(&parsed)?) => {}
            Mode::Standalone => _ = Partitions(&self.node).create(&parsed, partitioning).await?,
            Mode::Replica(_) => {
                return self
                    .database(name)
                    .await
                    .and(Err(PartitionError::Differs.into()));
            }
        }
        self.database(name).await
    }

    /// Creates a token that admits one new member within an hour. [`Fleet::invite`] has more options.
    ///
    /// # Errors
    /// This node is not a member, or cannot reach a majority.
    pub async fn invite(&self) -> Result<String, Error> {
        self.token(None).await
    }

    /// As [`Self::invite`], for an edge replica that may read and write these databases.
    ///
    /// # Errors
    /// As [`Self::invite`].
    pub async fn invite_replica(&self, databases: &[&str]) -> Result<String, Error> {
        let names = databases.iter().map(|name| DatabaseName::parse(name));
        let grant = ReplicaGrant {
            databases: names.collect::<Result<_, _>>()?,
            read_only: false,
        };
        self.token(Some(grant)).await
    }

    async fn token(&self, replica: Option<ReplicaGrant>) -> Result<String, Error> {
        let no_member = || ErrorKind::Invalid.because("only a fleet member can invite nodes");
        let mut options = InviteOptions::default();
        options.replica = replica;
        let token = self.fleet().ok_or_else(no_member)?.invite(options);
        Ok(token.await?.reveal())
    }

    /// The node below, for health, backups and maintenance.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The fleet's administration, if this node is a member.
    pub fn fleet(&self) -> Option<&Fleet> {
        match &self.mode {
            Mode::Member(fleet) => Some(fleet),
            _ => None,
        }
    }

    /// The replica's status, if this node is an edge replica.
    pub fn replica(&self) -> Option<&Replica> {
        match &self.mode {
            Mode::Replica(replica) => Some(replica),
            _ => None,
        }
    }

    /// Stops the node and releases its directory. Its handles and streams then fail.
    ///
    /// # Errors
    /// The last sync to disk failed.
    pub async fn close(&self) -> Result<(), Error> {
        match &self.mode {
            Mode::Standalone => {}
            Mode::Member(fleet) => fleet.close().await,
            Mode::Replica(replica) => replica.close().await,
        }
        Ok(self.node.close().await?)
    }
}
