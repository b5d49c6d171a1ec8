//! The state that operations share, and the lookup of local copies.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hoarder::internal::{CallError, Databases, Handle, Parts, Role};
use hoarder::limits::DEFAULT_DEADLINE;
use hoarder::read::{Reader, StreamDemand};
use hoarder::{Fleet, FleetError, Kvdb, Replica, Serving};
use kvdb::{Database, DatabaseName, Node, PeerId};
use kvdb_client::ReadOptions;
use kvdb_platform::net::LocalUsers;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::budget::Budget;
use super::certificates::Certificates;
use super::errors::blocking;
use super::metrics::Metrics;
use super::quota::Quotas;
use super::strings;
use super::timeliness::{Drops, Pauses};
use super::token_store::TokenStore;
use crate::config::{DatabaseDefaults, FleetConfig, Token};
use crate::problem::{Code, Problem};

/// A node's fleet and its configuration; `None` for a standalone node.
pub(crate) type Membership<'a> = Option<(Fleet, &'a FleetConfig)>;

/// A running node, standalone or in a fleet.
pub(crate) struct Service {
    pub(crate) metrics: Metrics,
    pub(crate) budget: Budget,
    pub(crate) quotas: Quotas,
    pub(crate) certificates: Mutex<Certificates>,
    /// Signals that a new listing or watch needs the slot of a stalled one.
    pub(crate) demand: StreamDemand,
    pub(super) kvdb: Kvdb,
    pub(super) node: Node,
    pub(super) id: PeerId,
    pub(crate) tokens: Arc<TokenStore>,
    pub(super) local_users: LocalUsers,
    pub(super) started: Instant,
    /// Differs for each start, since only this process knows which requests it has already attempted.
    pub(crate) process_id: String,
    pub(crate) stopping: watch::Sender<bool>,
    /// When a failed authentication was last logged.
    pub(super) rejection_logged: Mutex<Option<Instant>>,
    /// Automatic outside a fleet, where databases have no settings.
    pub(super) defaults: DatabaseDefaults,
    pub(super) default_holders: u8,
    /// The default deadline of a call.
    pub(crate) deadline: Duration,
    pauses: Option<Arc<Pauses>>,
    /// Ends once this member has taken over from the one that it replaces.
    pub(crate) replacement: OnceLock<JoinHandle<()>>,
    pub(super) drops: Drops,
}

impl Service {
    pub(crate) fn new(
        kvdb: Kvdb,
        tokens: &[Token],
        config: Option<&FleetConfig>,
        defaults: DatabaseDefaults,
    ) -> Self {
        let node = kvdb.node().clone();
        let fleet = kvdb.fleet();
        let tokens = TokenStore::open(node.clone(), fleet.cloned(), tokens);
        Self {
            metrics: Metrics::new(),
            drops: Drops::load(node.data_dir()),
            budget: Budget::new(file_limit()),
            quotas: Quotas::default(),
            certificates: Mutex::default(),
            demand: kvdb.handles().demand().clone(),
            id: node.peer_id(),
            deadline: config.map_or(DEFAULT_DEADLINE, |it| it.deadline),
            defaults: fleet.map_or(DatabaseDefaults::Automatic, |_| defaults),
            default_holders: config.map_or(1, |it| it.holders),
            pauses: fleet.map(|_| Pauses::start()),
            kvdb,
            node,
            tokens,
            local_users: LocalUsers::open(),
            started: Instant::now(),
            process_id: hex::encode(hoarder::new_request().0),
            stopping: watch::Sender::new(false),
            rejection_logged: Mutex::default(),
            replacement: OnceLock::new(),
        }
    }

    /// Only a member whose clients can fail over refuses changes after a pause.
    pub(super) fn pauses(&self) -> Option<&Pauses> {
        self.pauses
            .as_deref()
            .filter(|_| self.role().has_other_members())
    }

    /// Ends all watches, for shutdown.
    pub(crate) fn stop_watches(&self) {
        self.stopping.send_replace(true);
    }

    /// Runs a wait that must not delay the shutdown.
    pub(super) async fn unless_stopping<T>(
        &self,
        wait: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let mut stopping = self.stopping.subscribe();
        let detail = "the node is stopping; wait again after it has restarted";
        tokio::select! {
            biased;
            done = wait => Ok(done),
            _ = stopping.wait_for(|it| *it) => Err(Problem::new(Code::Closed, detail)),
        }
    }

    pub(crate) fn data_dir(&self) -> &std::path::Path {
        self.node.data_dir()
    }

    /// This node's id, if it is a fleet member.
    pub(crate) fn member_id(&self) -> Option<PeerId> {
        self.kvdb.fleet().map(|_| self.id)
    }

    pub(super) fn databases(&self) -> &Databases {
        self.kvdb.handles()
    }

    /// The handle through which all data operations go.
    pub(super) fn database<'a>(&'a self, name: &'a DatabaseName) -> Handle<'a> {
        self.databases().get(name)
    }

    /// A database's partitions, or else the database itself. A member syncs the registry if it does not know the name.
    pub(super) async fn parts(&self, name: &DatabaseName) -> Result<Parts, Problem> {
        let parts = self.database(name).synced_parts().await;
        parts.map_err(|it| self.problem(name, it))
    }

    pub(super) fn require_plain(&self, name: &DatabaseName) -> Result<(), Problem> {
        Ok(self.database(name).parts()?.only().map(drop)?)
    }

    /// The database or partition for an atomic operation on these keys.
    pub(crate) fn route<'a>(
        &self,
        name: &DatabaseName,
        keys: impl IntoIterator<Item = &'a kvdb::Key>,
    ) -> Result<DatabaseName, Problem> {
        Ok(self.database(name).parts()?.of_keys(keys)?.clone())
    }

    pub(super) fn edge(&self) -> Option<&Replica> {
        self.kvdb.replica()
    }

    pub(crate) fn role(&self) -> Role<'_> {
        Role(&self.kvdb)
    }

    /// The fleet, for operations that only members have.
    pub(super) fn fleet(&self) -> Result<&Fleet, Problem> {
        self.kvdb.fleet().ok_or_else(|| {
            let detail = if self.edge().is_some() {
                "this node is an edge replica; send the request to a member of the fleet"
            } else if self.kvdb.groups().is_ok() {
                // `kvdb up` refuses the directory of a node that has peers.
                "this node is not in a fleet; share a database with `kvdb share`, or start a fleet with `kvdb up` in another data directory"
            } else {
                "this node is not in a fleet; start it with `kvdb up`, or set fleet.members"
            };
            Problem::new(Code::NoFleet, detail)
        })
    }

    /// Runs a call on the node that may wait for the disk.
    pub(super) async fn with_node<T: Send + 'static>(
        &self,
        call: impl FnOnce(Node) -> Result<T, kvdb::ReadError> + Send + 'static,
    ) -> Result<T, Problem> {
        let node = self.node.clone();
        blocking(move || Ok(call(node)?)).await
    }

    /// This node's replica of an existing database. A fleet member must be a ready holder.
    pub(super) async fn replica(&self, name: &DatabaseName) -> Result<Database, Problem> {
        let holders = match self.database(name).serving().await {
            Ok(Serving::Here(database)) => return Ok(database),
            Ok(Serving::There(holders)) => strings(holders).join(", "),
            Ok(Serving::Stale(..)) => {
                let detail = format!(
                    "this node is not a ready holder of {name}; retry, or see `kvdb placement`"
                );
                return Err(Problem::new(Code::NotReady, detail));
            }
            Err(CallError::Fleet(it, _)) if it.error == FleetError::NotReady => {
                "no member at present".to_owned()
            }
            Err(error) => return Err(self.problem(name, error)),
        };
        let detail = format!("send this request to a holder of {name}, which is held by {holders}");
        Err(Problem::new(Code::NotHeldHere, detail))
    }

    /// This node's replicas of all [parts](Self::parts).
    pub(super) async fn replicas(&self, name: &DatabaseName) -> Result<Vec<Database>, Problem> {
        let parts = self.parts(name).await?;
        let mut replicas = Vec::new();
        for part in parts.all() {
            match self.replica(part).await {
                // No member may have them all.
                Err(problem) if problem.code == Code::NotHeldHere => {
                    return parts
                        .only()
                        .map_or_else(|error| Err(error.into()), |_| Err(problem));
                }
                replica => replicas.push(replica?),
            }
        }
        Ok(replicas)
    }

    /// A reader of a database. The options apply in a fleet.
    pub(super) async fn reader(
        &self,
        name: &DatabaseName,
        options: &ReadOptions,
    ) -> Result<Reader, Problem> {
        let options = hoarder::ReadOptions {
            stale: options.stale && !options.confirmed,
            confirmed: options.confirmed,
            at: None,
            deadline: options.deadline.unwrap_or(self.deadline),
        };
        let reader = self.database(name).reader(options).await;
        reader.map_err(|it| self.problem(name, it))
    }

    /// The replicas that are open and served.
    pub(super) async fn open_replicas(&self) -> Result<Vec<Database>, Problem> {
        let infos = self.with_node(|node| node.databases()).await?;
        let mut open = Vec::new();
        for info in infos.into_iter().filter(|info| info.open) {
            let served = self.database(&info.name).served().await;
            open.extend(served.map_err(|it| self.problem(&info.name, it))?);
        }
        Ok(open)
    }
}

/// The process's limit on open files.
pub(super) fn file_limit() -> usize {
    kvdb_platform::process::file_limit()
        .and_then(|limit| limit.try_into().ok())
        .unwrap_or(usize::MAX)
}
