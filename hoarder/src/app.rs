//! The application API: one builder, one node and one database handle, whatever the mode.

mod batch;
mod builder;
mod dag;
mod database;
mod error;
mod file_store;
mod files;
#[cfg(feature = "json")]
mod json;
mod name;
mod portable;
mod ports;
mod role;
mod salvage;
mod startup;
mod swap;
mod trash;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvdb::{CloseError, DatabaseName, Node};
use tempfile::TempDir;

use crate::counter::CounterWriter;
use crate::group::{GroupError, Groups, ShareOptions, SubscribeOptions};
use crate::handle::Databases;
use crate::join::InviteOptions;
use crate::local::LocalCopies;
use crate::parts::Parts;
use crate::{Fleet, FleetError, PartitionError, Partitioning, Replica, ReplicaGrant};
pub use batch::BatchBuilder;
pub use builder::Builder;
pub use database::{Database, Stream};
use error::Because as _;
pub use error::Error;
pub use files::OpenFile;
#[cfg(feature = "json")]
pub use json::Json;
use kvdb::internal::sharing::Subscribed;
#[doc(inline)]
pub use kvdb_db::{Change, Db, DbError, ErrorKind, Update};
pub use ports::{ChosenPort, is_running};
pub use role::Role;
pub use startup::{StartFailure, Started, Startup, is_in_use};
pub use watch::{Event, Start};

/// A running node: a standalone peer, a fleet member or an edge replica. Clones share the node.
///
/// End it with [`Self::close`]. Dropping all its handles and streams also stops it and loses no acknowledged write, but reports no
/// error, and a member or replica then releases its directory in the background.
#[derive(Debug, Clone)]
pub struct Kvdb {
    databases: Databases,
    replica: Option<Replica>,
    groups: Option<Groups>,
    counters: Arc<CounterWriter>,
    /// Declared last, so that the node stops before its directory is deleted.
    _temporary: Option<Arc<TempDir>>,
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

    /// Opens a database. A standalone peer or member creates it if necessary; in a fleet, it grows to three holders. A standalone
    /// peer syncs its subscriptions, and the other databases that it has opened in this run.
    ///
    /// # Errors
    /// The name is invalid, creating the database needs members that are unreachable, or a replica has no grant for it.
    pub async fn database(&self, name: &str) -> Result<Database, Error> {
        self.open(name, None).await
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
        self.open(name, Some(partitioning)).await
    }

    async fn open(&self, name: &str, rule: Option<Partitioning>) -> Result<Database, Error> {
        let name = DatabaseName::parse(name)?;
        if name.is_partition() {
            return Err(PartitionError::NeedsDatabase.into());
        }
        let database = Database::new(self.clone(), name);
        let handle = database.handle()?;
        let fits = |parts: Parts| rule.is_none_or(|rule| parts.partitioning() == Some(rule));
        match (self.fleet(), self.replica(), rule) {
            (_, Some(_), _) if fits(handle.parts()?) => {}
            (_, Some(_), _) => return Err(PartitionError::Differs.into()),
            (Some(fleet), _, None) => match fleet.partitioning(handle.name).await {
                Err(FleetError::NoDatabase) => _ = handle.create(None, None).await?,
                found => _ = found?,
            },
            _ => {
                let rule = rule.filter(|_| !handle.parts().is_ok_and(fits));
                if rule.is_some() || self.fleet().is_none() {
                    handle.create(rule, None).await?;
                }
            }
        }
        Ok(database)
    }

    /// Shares a database of a standalone peer, and returns a ticket with which one node can [subscribe](Self::subscribe) within a day,
    /// to read and write. The ticket is a secret. The node that first shares a database owns its group, and only it issues tickets.
    /// [`Groups::share`] has more options.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub async fn share(&self, database: &str) -> Result<String, Error> {
        let name = DatabaseName::parse(database)?;
        Ok(self
            .groups()?
            .share(&name, ShareOptions::default())
            .await?
            .reveal())
    }

    /// Subscribes to the database of a ticket, or by its name to one that this node has paused or left, and waits until it has caught
    /// up. That wait has no timeout; if the future is dropped during it, the download continues.
    ///
    /// # Errors
    /// See [`GroupError`]. A ticket for the database `default` needs [`Groups::subscribe`] with `merge`.
    pub async fn subscribe(&self, ticket_or_name: &str) -> Result<Database, Error> {
        let groups = self.groups()?;
        let Subscribed { name, is_offline } =
            Subscribed::to(groups, ticket_or_name, SubscribeOptions::default()).await?;
        if !is_offline {
            groups.caught_up(&name).await?;
        }
        Ok(Database::new(self.clone(), name))
    }

    /// A standalone peer's subscriptions: to pause or leave them, and to list or remove subscribers.
    ///
    /// # Errors
    /// The node is in a fleet, or has no network.
    pub fn groups(&self) -> Result<&Groups, GroupError> {
        self.groups.as_ref().ok_or(GroupError::NotPeer)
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

    /// The underlying node, for health, backups and maintenance.
    pub fn node(&self) -> &Node {
        &self.databases.copies.node
    }

    /// The fleet's administration, if this node is a member.
    pub fn fleet(&self) -> Option<&Fleet> {
        self.databases.fleet.as_ref()
    }

    /// The replica's status, if this node is an edge replica.
    pub fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    /// Stops the node and releases its directory. Its handles and streams then fail.
    ///
    /// # Errors
    /// The last sync to disk failed.
    pub async fn close(&self) -> Result<(), Error> {
        Ok(self.close_within(Duration::MAX).await?)
    }

    /// Builds a `Kvdb` from a running node and its member or replica, if it has one.
    #[doc(hidden, alias = "internal")]
    pub fn assemble(node: Node, fleet: Option<Fleet>, replica: Option<Replica>) -> Self {
        Self {
            databases: Databases {
                copies: LocalCopies::new(node),
                demand: fleet.as_ref().map_or_default(Fleet::stream_demand),
                fleet,
                is_replica: replica.is_some(),
                durability: None,
            },
            replica,
            groups: None,
            counters: Arc::default(),
            _temporary: None,
        }
    }

    /// The handles of a node's databases.
    #[doc(hidden, alias = "internal")]
    pub fn handles(&self) -> &Databases {
        &self.databases
    }

    /// The writer of a node's counters.
    #[doc(hidden, alias = "internal")]
    pub fn counter_writer(&self) -> &CounterWriter {
        &self.counters
    }

    /// As [`Self::close`]. A member takes at most `timeout` to notify the others.
    ///
    /// # Errors
    /// The last sync to disk failed.
    #[doc(hidden, alias = "internal")]
    pub async fn close_within(&self, timeout: Duration) -> Result<(), CloseError> {
        if let Some(fleet) = self.fleet() {
            drop(tokio::time::timeout(timeout, fleet.close()).await);
        }
        if let Some(replica) = self.replica() {
            replica.close().await;
        }
        if let Some(groups) = &self.groups {
            groups.close();
        }
        self.node().close().await
    }
}
