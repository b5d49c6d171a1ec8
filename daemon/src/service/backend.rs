//! The state that operations share, and the lookup of local replicas in either mode.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hoarder::internal::{CounterWriter, LocalCopies, LocalError};
use hoarder::read::{Reader, StreamDemand};
use hoarder::{Fleet, FleetError, Serving};
use kvdb::{Database, DatabaseId, DatabaseName, Node, PeerId};
use kvdb_client::ReadOptions;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::budget::Budget;
use super::certificates::Certificates;
use super::errors::{blocking, in_database};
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
    pub(super) node: Node,
    pub(super) id: PeerId,
    pub(crate) tokens: Arc<TokenStore>,
    pub(super) started: Instant,
    pub(super) stopping: watch::Sender<bool>,
    /// When a failed authentication was last logged.
    pub(super) rejection_logged: Mutex<Option<Instant>>,
    member: Option<Member>,
    /// Set before the first request if this node is an edge replica, which otherwise serves like a standalone node.
    pub(crate) edge: OnceLock<hoarder::Replica>,
    /// Ends once this member has taken over from the one that it replaces.
    pub(crate) replacement: OnceLock<JoinHandle<()>>,
    /// The databases of a node that is not a member.
    pub(super) copies: LocalCopies,
    pub(super) counters: CounterWriter,
    pub(super) drops: Drops,
}

/// The additional state of a fleet member.
pub(super) struct Member {
    pub(super) fleet: Fleet,
    pub(super) default_holders: u8,
    pub(super) defaults: DatabaseDefaults,
    pub(super) deadline: Duration,
    pub(super) pauses: Arc<Pauses>,
}

impl Service {
    pub(crate) fn new(
        node: Node,
        tokens: &[Token],
        fleet: Membership<'_>,
        defaults: DatabaseDefaults,
    ) -> Self {
        let handle = fleet.as_ref().map(|(fleet, _)| fleet.clone());
        let tokens = TokenStore::open(node.clone(), handle, tokens);
        let demand = fleet.as_ref().map(|(fleet, _)| fleet.stream_demand());
        let member = fleet.map(|(fleet, config)| Member {
            fleet,
            default_holders: config.holders,
            defaults,
            deadline: config.deadline,
            pauses: Pauses::start(),
        });
        Self {
            metrics: Metrics::new(),
            drops: Drops::load(node.data_dir()),
            budget: Budget::new(file_limit()),
            quotas: Quotas::default(),
            certificates: Mutex::default(),
            demand: demand.unwrap_or_default(),
            id: node.peer_id(),
            copies: LocalCopies::new(node.clone()),
            counters: CounterWriter::default(),
            node,
            tokens,
            started: Instant::now(),
            stopping: watch::Sender::new(false),
            rejection_logged: Mutex::default(),
            member,
            edge: OnceLock::new(),
            replacement: OnceLock::new(),
        }
    }

    /// Ends all watches, for shutdown.
    pub(crate) fn stop_watches(&self) {
        self.stopping.send_replace(true);
    }

    /// This node's id, if it is a fleet member.
    pub(crate) fn member_id(&self) -> Option<PeerId> {
        self.member().map(|_| self.id)
    }

    /// The switch between the modes: `None` on a standalone node.
    pub(super) fn member(&self) -> Option<&Member> {
        self.member.as_ref()
    }

    /// The fleet, for operations that a standalone node rejects.
    pub(super) fn fleet(&self) -> Result<&Fleet, Problem> {
        Ok(&self.require_member()?.fleet)
    }

    pub(super) fn require_member(&self) -> Result<&Member, Problem> {
        let detail = if self.edge.get().is_some() {
            "this node is an edge replica; send the request to a member of the fleet"
        } else {
            "this node is not in a fleet; start it with `kvdb up`, or set fleet.members"
        };
        self.member()
            .ok_or_else(|| Problem::new(Code::NoFleet, detail))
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
        if let Some(member) = self.member() {
            return member.replica(name).await;
        }
        self.copies
            .open(name)
            .await
            .map_err(|it| self.not_opened(it))
    }

    pub(super) fn local<T>(
        &self,
        result: Result<T, LocalError<impl Into<Problem>>>,
    ) -> Result<T, Problem> {
        result.map_err(|error| match error {
            LocalError::Open(error) => self.not_opened(error),
            LocalError::Call(error) => error.into(),
        })
    }

    /// A reader of a database in either mode. The options apply in a fleet.
    pub(super) async fn reader(
        &self,
        name: &DatabaseName,
        options: &ReadOptions,
    ) -> Result<Reader, Problem> {
        let Some(member) = self.member() else {
            let reader = self.copies.reader(name, self.demand.clone());
            return reader.await.map_err(|it| self.not_opened(it));
        };
        let options = hoarder::ReadOptions {
            stale: options.stale && !options.confirmed,
            confirmed: options.confirmed,
            at: None,
            deadline: options.deadline.unwrap_or(member.deadline),
        };
        Ok(member.fleet.reader(name, options))
    }

    /// Opens a standalone database, creating it if necessary.
    pub(super) async fn open(&self, name: &DatabaseName) -> Result<Database, Problem> {
        self.node.database(name).await?;
        self.replica(name).await
    }

    /// The names of databases, from the fleet's registry or else the cached handles.
    pub(super) async fn names_of(
        &self,
        ids: BTreeSet<DatabaseId>,
    ) -> Result<BTreeMap<DatabaseId, String>, Problem> {
        let Some(member) = self.member() else {
            let named = self
                .copies
                .handles()
                .into_iter()
                .map(|db| (db.id(), db.name().to_string()));
            return Ok(named.filter(|(id, _)| ids.contains(id)).collect());
        };
        let names = member.fleet.look(|fleet, _| {
            let named = |id| Some((id, fleet.registry().name_of(&id)?.0.to_string()));
            ids.into_iter().filter_map(named).collect()
        });
        Ok(names.await?)
    }

    /// The replicas that are open and served.
    pub(super) async fn open_replicas(&self) -> Result<Vec<Database>, Problem> {
        let infos = self.with_node(|node| node.databases()).await?;
        let mut open = Vec::new();
        for info in infos.into_iter().filter(|info| info.open) {
            match self.member() {
                // Asking the node instead would reopen a replica that is being handed off.
                Some(member) => open.extend(member.fleet.served(&info.name).await?),
                None => match self.replica(&info.name).await {
                    Err(dropped) if dropped.code == Code::DatabaseNotFound => {}
                    database => open.push(database?),
                },
            }
        }
        Ok(open)
    }
}

/// The process's limit on open files.
pub(super) fn file_limit() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit
        .and_then(|it| it.try_into().ok())
        .unwrap_or(usize::MAX)
}

impl Member {
    async fn replica(&self, name: &DatabaseName) -> Result<Database, Problem> {
        let holders = match self.fleet.serving(name).await {
            Ok(Serving::Here(database)) => return Ok(database),
            Ok(Serving::There(holders)) => strings(holders).join(", "),
            Ok(Serving::Stale(..)) => {
                let detail = format!(
                    "this node is not a ready holder of {name}; retry, or see `kvdb placement`"
                );
                return Err(Problem::new(Code::NotReady, detail));
            }
            Err(FleetError::NotReady) => "no member at present".to_owned(),
            Err(error) => return Err(in_database(name, error)),
        };
        let detail = format!("send this request to a holder of {name}, which is held by {holders}");
        Err(Problem::new(Code::NotHeldHere, detail))
    }
}
