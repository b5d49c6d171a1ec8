//! Ordered startup and shutdown of a node and its front ends.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hoarder::internal::{ChosenPort, Parts, Role, StartFailure, Startup, is_in_use};
use hoarder::join::{Bootstrap, Enrollment, JoinError};
use hoarder::{DatabaseSettings, FleetError, Kvdb, MemberName, OptionsError, Serving};
use kvdb::internal::AllowList;
use kvdb::limits::MAX_OPEN_DATABASES;
use kvdb::{
    CloseError, DatabaseName, Node, NodeOptions, OpenDatabaseError, OpenError, PeerId, ReadError,
};
use thiserror::Error;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::config::{self, Config, DaemonConfig, DatabaseDefaults, Mode, default_file};
use crate::http::{App, Server};
use crate::limits::{FLEET_GOOD_BYE, WANTED_FILES};
use crate::redis;
use crate::rendezvous::write_private;
use crate::service::private;

/// The longest wait for the configured databases of a new fleet.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(10);
const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running daemon.
pub struct Daemon {
    /// Dropped first, while this node still has its directory.
    server: Server,
    kvdb: Kvdb,
    redis: Option<redis::Server>,
    /// Any member may have to order the Redis writes of the others.
    router: tokio_util::sync::DropGuard,
    /// `p2p.allow` at startup.
    allow: Option<BTreeSet<PeerId>>,
    has_network_key: bool,
}

/// A startup failure. Nothing was modified unless the store's error says otherwise.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    /// The HTTP address cannot be bound.
    #[error("cannot listen on {address}: {source}; choose another http.listen")]
    Http {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The node cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The catalogue cannot be read.
    #[error(transparent)]
    Catalogue(#[from] ReadError),
    /// The fleet cannot be joined.
    #[error("fleet: {0}")]
    Fleet(#[from] FleetError),
    /// The node was not admitted to a fleet.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// A standalone node would offer a private fleet's data to its peers.
    #[error(
        "this data directory has a private fleet's data; start it with `kvdb up` (an edge replica also needs --join), or read it offline with --p2p-enabled false"
    )]
    Private,
    /// This node is missing from `fleet.members`.
    #[error("this node is missing from fleet.members; add its peer id {peer}")]
    NoMember {
        /// This node.
        peer: PeerId,
    },
    /// A database cannot be opened.
    #[error("database {name}: {source}")]
    Database {
        /// Its name.
        name: DatabaseName,
        /// The underlying error.
        source: OpenDatabaseError,
    },
    /// The Redis address cannot be bound.
    #[error("cannot listen on {address}: {source}; choose another redis.listen")]
    Redis {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A standalone node cannot start with these settings, or cannot read its subscriptions.
    #[error("{cause}")]
    Standalone {
        /// The cause and its remedy.
        cause: String,
    },
}

impl StartError {
    /// Whether another process holds a required resource. Other startup errors persist until their cause is fixed.
    pub fn is_taken(&self) -> bool {
        match self {
            Self::Http { source, .. } | Self::Redis { source, .. } => {
                source.kind() == ErrorKind::AddrInUse
            }
            Self::Open(error) => is_in_use(error),
            _ => false,
        }
    }
}

impl From<StartFailure> for StartError {
    fn from(failure: StartFailure) -> Self {
        match failure {
            StartFailure::Open(error) => error.into(),
            StartFailure::Join(error) => error.into(),
            StartFailure::Fleet(FleetError::Options(OptionsError::NoMember { me, .. })) => {
                Self::NoMember { peer: me }
            }
            StartFailure::Fleet(error) => error.into(),
        }
    }
}

impl Daemon {
    /// Binds the HTTP address, opens the node and its databases, and serves.
    ///
    /// # Errors
    /// See [`StartError`]; what was opened is closed again.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Box::pin(Self::start_with(config.into())).await
    }

    /// As [`Self::start`], with the result of [`config::Settings::resolve`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(mut config: DaemonConfig) -> Result<Self, StartError> {
        want_files();
        // First the addresses, so that a conflict leaves the data directory untouched.
        let default = config.base.http.listen;
        let http_port = config.movable_ports.http.then(|| {
            ChosenPort::for_http(&config.base.node.data_dir, default.ip(), default.port())
        });
        let port = http_port.as_ref().map_or(default.port(), |it| it.port);
        config.base.http.listen.set_port(port);
        let address = config.base.http.listen;
        let no_http = |source| StartError::Http { address, source };
        let listener = TcpListener::bind(address).await.map_err(no_http)?;
        let redis = bind_redis(config.redis.take()).await?;
        let alone = matches!(config.bootstrap, Some(Bootstrap::Found));
        let restored = kvdb::backup::restored_from(&config.base.node.data_dir);
        let started = match Box::pin(startup(&mut config).run()).await {
            Err(StartFailure::Fleet(FleetError::Start { cause }))
                if config.base.fleet.is_none() =>
            {
                return Err(StartError::Standalone { cause });
            }
            started => started?,
        };
        let kvdb = started.kvdb;
        let databases = &config.base.databases;
        let is_standalone = kvdb.fleet().is_none() && kvdb.replica().is_none();
        if is_standalone && let Err(error) = open_databases(&kvdb, databases.clone()).await {
            drop(kvdb.close_within(FLEET_GOOD_BYE).await);
            return Err(error);
        }
        let is_private = match private::choose(kvdb.node(), config.private).await {
            Ok(is_private) => is_private,
            Err(cause) => {
                drop(kvdb.close_within(FLEET_GOOD_BYE).await);
                return Err(StartError::Standalone { cause });
            }
        };
        let app = App::configured(&kvdb, &config);
        if is_private {
            app.service.tokens.keyring.make_private();
        }
        app.create_databases(databases.clone());
        if started.is_founder {
            await_databases(&kvdb, databases).await;
        }
        // A backup from before the fleet grew is a fleet of one too.
        if alone
            && (started.is_founder || matches!(restored, Ok(Some(_))))
            && let Err(problem) = app.service.founded().await
        {
            tracing::warn!(problem.detail, "cannot record the founding of the fleet");
        }
        if let Some((replacement, fleet)) = started.replacement.zip(kvdb.fleet().cloned()) {
            let anywhere = config.replace_by_name;
            let task = async move { drop(replacement.run(&fleet, anywhere).await) };
            app.service
                .replacement
                .get_or_init(|| kvdb::task::spawn(task));
        }

        let (jobs, router) = redis::Router::start(Arc::clone(&app.service));
        let server = Server::start_with(listener, app, config.tls).map_err(no_http)?;
        let tls = server.tls.as_ref().map(watch::Sender::subscribe);
        let redis = redis.map(|listener| listener.serve(jobs, server.shared_slots.clone(), tls));
        http_port.iter().for_each(ChosenPort::save);
        Ok(Self {
            kvdb,
            server,
            redis,
            router,
            has_network_key: config
                .base
                .node
                .network
                .as_ref()
                .is_some_and(|it| it.network_key.is_some()),
            allow: config.base.node.network.and_then(|it| it.allow),
        })
    }

    /// The HTTP interface's URL.
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// The address at which the daemon serves the Redis protocol, if it does.
    pub fn redis_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref().map(|server| server.address)
    }

    /// Applies the certificates, tokens and quotas of a new configuration, and ignores the rest. Streams end if their token or client
    /// certificate is no longer valid. Removing all tokens does not open the API.
    ///
    /// # Errors
    /// If the configuration turns TLS on or off. Nothing is changed then.
    pub fn reload(&self, config: &DaemonConfig) -> Result<(), String> {
        kvdb::internal::note_activity();
        self.server.reload(config)
    }

    /// As [`Self::reload`], and a standalone node also applies `p2p.allow`. A reload never admits all holders of the network key,
    /// because the new file may have replaced that key.
    pub(crate) async fn reload_with_peers(&self, config: &DaemonConfig) -> Result<(), String> {
        let node = self.node();
        let network = config.base.node.network.as_ref();
        let Some(network) = network.filter(|_| node.streams().is_some()) else {
            return self.reload(config);
        };
        let is_standalone = self.kvdb.fleet().is_none() && self.kvdb.replica().is_none();
        match &network.allow {
            Some(peers) if is_standalone => {
                AllowList::check(peers).map_err(|error| error.to_string())?;
                self.reload(config)?;
                AllowList(node).replace(Some(peers.clone())).await;
            }
            None if is_standalone && !self.has_network_key => {
                self.reload(config)?;
                AllowList(node).replace(None).await;
            }
            None if is_standalone && !node.admits_key_holders() => {
                let error = "removing p2p.allow admits every node with the network key, and needs a restart; to admit none, set it to []";
                return Err(error.to_owned());
            }
            allow => {
                self.reload(config)?;
                if *allow != self.allow {
                    tracing::warn!(
                        "keeping the previous p2p.allow: on a fleet member or edge replica, a change needs a restart"
                    );
                }
            }
        }
        Ok(())
    }

    /// Opens the data directories that are new in a configuration. Returns the failures.
    pub(crate) async fn add_directories(&self, config: &DaemonConfig) -> Vec<String> {
        let kvdb = self.kvdb.clone();
        let directories = config.base.node.directories.clone();
        let added = kvdb::task::spawn_blocking(move || {
            let results = directories
                .iter()
                .map(|directory| Role(&kvdb).add_directory(directory));
            results.filter_map(Result::err).collect()
        });
        added.await.unwrap_or_else(|error| vec![error.to_string()])
    }

    /// The copies that are catching up by rows.
    pub(crate) async fn transfers(&self) -> Vec<kvdb_client::api::Transfer> {
        crate::service::transfers::list(&self.kvdb).await
    }

    /// The node.
    pub fn node(&self) -> &Node {
        self.kvdb.node()
    }

    /// Resolves with the cause when the daemon has failed and needs a restart.
    pub async fn failed(&self) -> String {
        Role(&self.kvdb).failed().await
    }

    /// Lets requests under way finish, then closes the node.
    ///
    /// # Errors
    /// When the node's last sync failed.
    pub async fn stop(self) -> Result<(), CloseError> {
        // The HTTP server waits for all connection slots, including those of Redis clients.
        drop(self.redis);
        self.server.stop().await;
        drop(self.router);
        self.kvdb.close_within(FLEET_GOOD_BYE).await
    }
}

async fn bind_redis(
    config: Option<config::RedisConfig>,
) -> Result<Option<redis::Listener>, StartError> {
    let Some(config) = config else {
        return Ok(None);
    };
    let address = config.listen;
    let bound = redis::Listener::bind(config).await;
    bound
        .map(Some)
        .map_err(|source| StartError::Redis { address, source })
}

/// Every connection is a file, and many systems let a process have a thousand unless it asks for more.
fn want_files() {
    if let Err(error) = kvdb_platform::process::raise_file_limit(WANTED_FILES) {
        tracing::warn!(%error, "cannot raise the open file limit; fewer connections will be possible");
    }
}

fn startup(config: &mut DaemonConfig) -> Startup {
    let mut node = config.base.node.clone().discovery(config.discovery.clone());
    node.dial = config.dial.clone();
    node.send_interval = config.send_interval;
    node.leave_peers = config.mode == Mode::UpLeavingPeers;
    let fleet = config.base.fleet.as_ref();
    let configured = fleet.filter(|_| config.database_defaults == DatabaseDefaults::Configured);
    Startup {
        node,
        release_timeout: Duration::ZERO,
        bootstrap: config.bootstrap.take(),
        member: fleet.map(|it| it.options.clone()),
        is_peer: config.mode == Mode::Peer,
        may_change_port: config.movable_ports.p2p,
        trash: config.trash,
        settings: configured.map(|it| DatabaseSettings {
            holders: it.holders,
            durability: None,
        }),
        durability: config.durability,
        name: config.member_name.take(),
        default_name: host_name,
        zone: config.zone.clone(),
    }
}

/// Delays a new fleet's first requests, so that they find the configured databases.
async fn await_databases(kvdb: &Kvdb, names: &[DatabaseName]) {
    let created = async {
        for name in names {
            let parts = kvdb.handles().get(name).parts();
            let first = kvdb
                .handles()
                .get(parts.as_ref().map_or(name, Parts::first));
            while !matches!(
                first.serving().await,
                Ok(Serving::Here(_) | Serving::There(_))
            ) {
                tokio::time::sleep(FOUNDING_POLL_INTERVAL).await;
            }
        }
    };
    if tokio::time::timeout(FOUNDING_TIMEOUT, created)
        .await
        .is_err()
    {
        tracing::warn!("the configured databases are not ready yet; they may need more members");
    }
}

fn host_name() -> Option<MemberName> {
    let name = MemberName::of_host(&kvdb_platform::process::host_name());
    if name.is_none() {
        tracing::warn!("cannot use the host name as this node's name; set fleet.name");
    }
    name
}

/// Opens what is configured and what is there already, so that a restart replicates what was replicated before.
async fn open_databases(kvdb: &Kvdb, configured: Vec<DatabaseName>) -> Result<(), StartError> {
    let node = kvdb.node();
    if node.streams().is_some() && Enrollment::is_private(node)? {
        return Err(StartError::Private);
    }
    let there = node.databases()?.into_iter().map(|info| info.name);
    let needed = configured.len();
    let mut closed = 0;
    for (at, name) in configured.into_iter().chain(there).enumerate() {
        match node.database(&name).await {
            // Its partitions follow under their own names.
            Ok(_)
            | Err(OpenDatabaseError::Partition(hoarder::PartitionError::NeedsPartition(_))) => {}
            Err(
                source
                @ (OpenDatabaseError::Unavailable { .. } | OpenDatabaseError::Damaged { .. }),
            ) => {
                tracing::error!(%name, error = %source, "cannot open database; it will not be served");
            }
            // One that is there is opened when it is asked for, if there is room then.
            Err(OpenDatabaseError::TooManyOpen { .. }) if at >= needed => closed += 1,
            Err(source) => return Err(StartError::Database { name, source }),
        }
    }
    if closed > 0 {
        tracing::warn!(
            closed,
            limit = MAX_OPEN_DATABASES,
            "open database limit reached; the remaining databases are closed and do not replicate"
        );
    }
    Ok(())
}

/// A failure of `kvdb init`.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum InitError {
    /// A configuration file or node already exists.
    #[error("{path} already exists and kvdb init overwrites nothing; choose another path")]
    Exists {
        /// The existing path.
        path: PathBuf,
    },
    /// A file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The node cannot be created.
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Creates a data directory with an identity and an empty store, and writes a commented configuration file. A restored directory keeps
/// its file.
///
/// # Errors
/// See [`InitError`].
pub async fn init(data_dir: &Path, file: Option<&Path>) -> Result<(PeerId, PathBuf), InitError> {
    let file = file.map_or_else(|| default_file(data_dir), Path::to_path_buf);
    let is_restored = kvdb::backup::restored_from(data_dir).is_ok_and(|it| it.is_some());
    let keeps_file = is_restored && file == default_file(data_dir) && file.exists();
    for path in [&file, &data_dir.join("identity.key")] {
        if path.symlink_metadata().is_ok() && !(keeps_file && *path == file) {
            return Err(InitError::Exists { path: path.clone() });
        }
    }
    let data_dir = std::path::absolute(data_dir).map_err(|source| InitError::Write {
        path: data_dir.into(),
        source,
    })?;
    let node = Node::open(NodeOptions::new(&data_dir)).await?;
    let peer = node.peer_id();
    drop(node.close().await);
    if keeps_file {
        return Ok((peer, file));
    }
    // The file will hold secrets.
    let written = write_private(&file, &config::template(&data_dir));
    written
        .and_then(|it| it.sync_all())
        .map_err(|source| InitError::Write {
            path: file.clone(),
            source,
        })?;
    Ok((peer, file))
}
