//! The validated configuration that a daemon starts with.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use hoarder::controller::Options;
use hoarder::internal::ZoneSetting;
use kvdb::{DatabaseName, NodeOptions};

/// A daemon's complete configuration. New options go here, because applications construct [`Config`] field by field.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DaemonConfig {
    /// The node, its HTTP API and its fleet.
    pub base: Config,
    /// Discovery, relaying and advertised addresses.
    pub discovery: kvdb::DiscoveryOptions,
    pub(crate) dial: kvdb::DialOptions,
    pub(crate) send_interval: Duration,
    /// `None` leaves the choice to the command and the store.
    pub(crate) trash: Option<bool>,
    /// The default of a standalone peer or edge replica, if that is `require(k)` or `prefer(k)`.
    pub(crate) durability: Option<hoarder::Durability>,
    pub(crate) tls: Option<super::TlsConfig>,
    pub(crate) require_tokens: bool,
    /// `None` keeps the directory's last choice.
    pub(crate) private: Option<bool>,
    pub(crate) movable_ports: MovablePorts,
    pub(crate) trust_tokens_offline: bool,
    pub(crate) allowed_origins: Vec<super::Origin>,
    pub(crate) redis: Option<super::RedisConfig>,
    /// Doubtful settings, to be logged at startup.
    pub warnings: Vec<String>,
    pub(crate) log_format: super::LogFormat,
    pub(crate) database_labels: usize,
    /// How the node gets its fleet; `None` if it is standalone or has a member list.
    pub(crate) bootstrap: Option<hoarder::join::Bootstrap>,
    /// The command that starts the node.
    pub(crate) mode: super::Mode,
    /// This member's name; `None` uses the host name.
    pub(crate) member_name: Option<hoarder::MemberName>,
    pub(crate) replace_by_name: bool,
    pub(crate) zone: ZoneSetting,
    pub(crate) database_defaults: DatabaseDefaults,
    /// In bytes.
    pub(crate) quotas: BTreeMap<DatabaseName, usize>,
}

impl From<Config> for DaemonConfig {
    fn from(base: Config) -> Self {
        Self {
            base,
            discovery: kvdb::DiscoveryOptions::default(),
            dial: kvdb::DialOptions::default(),
            send_interval: Duration::ZERO,
            trash: None,
            durability: None,
            tls: None,
            require_tokens: false,
            private: None,
            movable_ports: MovablePorts::default(),
            trust_tokens_offline: false,
            allowed_origins: Vec::new(),
            redis: None,
            warnings: Vec::new(),
            log_format: super::LogFormat::default(),
            database_labels: kvdb::limits::MAX_OPEN_DATABASES,
            bootstrap: None,
            mode: super::Mode::Run,
            member_name: None,
            replace_by_name: false,
            zone: ZoneSetting::Keep,
            database_defaults: DatabaseDefaults::Configured,
            quotas: BTreeMap::new(),
        }
    }
}

/// The ports of `kvdb peer` that no setting names. The peer takes another one if such a port is in use.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MovablePorts {
    pub(crate) http: bool,
    pub(crate) p2p: bool,
}

/// A node's validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node.
    pub node: NodeOptions,
    /// Databases to open at the start.
    pub databases: Vec<DatabaseName>,
    /// The log filter.
    pub log: String,
    /// The HTTP interface.
    pub http: HttpConfig,
    /// The fleet that the node is a member of.
    pub fleet: Option<FleetConfig>,
}

/// The HTTP interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// Its address.
    pub listen: SocketAddr,
    /// Bearer tokens. Without these or stored ones, the API is unauthenticated and restricted to loopback.
    pub tokens: Vec<Token>,
}

/// A bearer token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The secret.
    pub secret: String,
    /// The scopes that the token grants.
    pub scopes: BTreeSet<Scope>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token(.., {:?})", self.scopes)
    }
}

/// A permission granted by a token. No scope implies another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Scope {
    /// Read keys, listings and metrics.
    Read,
    /// Put, delete, batch.
    Write,
    /// Administer the node, for example create databases and dial peers.
    Admin,
}

/// Validated fleet settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetConfig {
    /// Options for the fleet library. An empty member list means a single-node fleet.
    pub options: Options,
    /// Default number of holders for a new database.
    pub holders: u8,
    /// Default request deadline.
    pub deadline: Duration,
}

/// Where a database that is created without any settings gets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DatabaseDefaults {
    /// [`FleetConfig::holders`], all of which must acknowledge a write.
    Configured,
    /// The size of the fleet, as it grows.
    Automatic,
}
