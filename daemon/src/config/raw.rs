//! Unvalidated configuration: every key is optional and only types are checked.

use std::path::{Path, PathBuf};

use clap::Args;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// One layer of configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Raw {
    /// Directory for the node's data and identity.
    pub data_dir: Option<PathBuf>,
    /// Databases to open at the start.
    pub databases: Option<Vec<String>>,
    /// Default durability.
    pub durability: Option<String>,
    /// Delay between hiding and deleting an expired value.
    pub expiry_grace_seconds: Option<u64>,
    /// Log filter.
    pub log: Option<String>,
    /// HTTP.
    pub http: RawHttp,
    /// Replication.
    pub p2p: RawP2p,
    /// Storage.
    pub store: RawStore,
    /// History.
    pub history: RawHistory,
    /// The fleet.
    pub fleet: RawFleet,
}

/// The `[http]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawHttp {
    /// Address.
    pub listen: Option<String>,
    /// Tokens.
    pub tokens: Option<Vec<RawToken>>,
}

/// One token.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawToken {
    /// The secret.
    pub token: String,
    /// The scopes that the token grants.
    pub scopes: Vec<String>,
}

impl std::fmt::Debug for RawToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RawToken(.., {:?})", self.scopes)
    }
}

/// The `[p2p]` section.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawP2p {
    /// Whether to replicate at all.
    pub enabled: Option<bool>,
    /// Addresses to listen on.
    pub listen: Option<Vec<String>>,
    /// Addresses to dial.
    pub bootstrap: Option<Vec<String>>,
    /// The pre-shared key in hex.
    pub network_key: Option<String>,
    /// A file with the pre-shared key in hex.
    pub network_key_file: Option<PathBuf>,
    /// The allowed peers.
    pub allow: Option<Vec<String>>,
    /// Whether to discover local peers with mDNS.
    pub mdns: Option<bool>,
    /// Seconds between announcements.
    pub rebroadcast_seconds: Option<u64>,
}

impl std::fmt::Debug for RawP2p {
    // Without the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawP2p")
            .field("listen", &self.listen)
            .field("bootstrap", &self.bootstrap)
            .finish_non_exhaustive()
    }
}

/// The `[store]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawStore {
    /// Further data directories.
    pub directories: Option<Vec<PathBuf>>,
    /// Block cache.
    pub block_cache_mib: Option<u64>,
    /// Write buffers.
    pub write_buffer_mib: Option<u64>,
    /// Write-ahead log.
    pub max_wal_mib: Option<u64>,
    /// Id of a write-ahead log corruption whose data loss is accepted.
    #[serde(deserialize_with = "accepted_loss")]
    pub accept_loss: Option<u32>,
}

/// `false` is what earlier templates had.
fn accepted_loss<'de, D: Deserializer<'de>>(value: D) -> Result<Option<u32>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Value {
        Number(u32),
        Switch(bool),
    }
    match Value::deserialize(value) {
        Ok(Value::Number(number)) => Ok(Some(number)),
        Ok(Value::Switch(false)) => Ok(None),
        _ => Err(D::Error::custom(
            "accept_loss must be the number shown in the startup error",
        )),
    }
}

/// The `[history]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawHistory {
    /// Number of other nodes that must have a block before it is compacted.
    pub holders: Option<u64>,
    /// History retention time.
    pub min_age_seconds: Option<u64>,
    /// History size per database that overrides the retention time.
    pub max_mib: Option<u64>,
    /// Size of under-replicated history at which writes fail.
    pub hard_mib: Option<u64>,
    /// Compaction interval; 0 disables periodic compaction.
    pub interval_seconds: Option<u64>,
}

/// The `[fleet]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawFleet {
    /// The peer ids of all members.
    pub members: Option<Vec<String>>,
    /// Whether to run a single-node fleet.
    pub single: Option<bool>,
    /// Default number of holders for a new database.
    pub holders: Option<u64>,
    /// This node's weight in placement.
    pub capacity: Option<u64>,
    /// Default request deadline.
    pub deadline_ms: Option<u64>,
    /// Time between heartbeats.
    pub beat_ms: Option<u64>,
    /// Silence after which a member is probed.
    pub suspect_ms: Option<u64>,
    /// Silence after which a member is probed through others.
    pub indirect_ms: Option<u64>,
    /// Silence after which a member is dead.
    pub dead_ms: Option<u64>,
    /// Retry interval for requests between members.
    pub ask_again_ms: Option<u64>,
    /// Longest wait for all members at startup before databases move.
    pub settle_ms: Option<u64>,
    /// Delay before a surplus holder hands off a database.
    pub quiet_ms: Option<u64>,
    /// Timeout of one handoff or eviction attempt.
    pub leave_attempt_ms: Option<u64>,
    /// Absence after which a holder is replaced and its claim evicted.
    pub dead_claim_seconds: Option<u64>,
    /// Maximum number of open databases.
    pub max_open_databases: Option<u64>,
    /// Maximum concurrent joins, and maximum concurrent handoffs.
    pub max_moving: Option<u64>,
    /// Free disk space below which this node declines new databases.
    pub reserve_mib: Option<u64>,
}

/// The flags and environment variables of `kvdb run`.
#[derive(Clone, Default, Args)]
#[command(next_help_heading = "Node settings (override the configuration file)")]
pub struct RunFlags {
    /// Directory for the node's data and identity
    #[arg(long, env = "KVDB_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Databases to open at the start, separated by commas
    #[arg(long, env = "KVDB_DATABASES", value_delimiter = ',')]
    databases: Option<Vec<String>>,
    /// Default write durability: sync or buffered
    #[arg(long, env = "KVDB_DURABILITY")]
    durability: Option<String>,
    /// Delay between hiding and deleting an expired value
    #[arg(long, env = "KVDB_EXPIRY_GRACE_SECONDS")]
    expiry_grace_seconds: Option<u64>,
    /// Log filter, such as info,kvdb=debug
    #[arg(long, env = "KVDB_LOG")]
    log: Option<String>,
    /// Address of the HTTP interface
    #[arg(long, env = "KVDB_HTTP_LISTEN", value_name = "IP:PORT")]
    http_listen: Option<String>,
    /// Comma-separated tokens, each like `read+write=SECRET`; prefer the variable, because other local users can see flags
    #[arg(
        long,
        env = "KVDB_HTTP_TOKENS",
        value_delimiter = ',',
        hide_env_values = true,
        value_name = "SCOPES=SECRET"
    )]
    http_tokens: Option<Vec<String>>,
    /// Enable replication
    #[arg(long, env = "KVDB_P2P_ENABLED", value_name = "true|false")]
    p2p_enabled: Option<bool>,
    /// Addresses to listen on for other nodes, separated by commas
    #[arg(
        long,
        env = "KVDB_P2P_LISTEN",
        value_delimiter = ',',
        value_name = "MULTIADDR"
    )]
    p2p_listen: Option<Vec<String>>,
    /// Nodes to connect to, separated by commas
    #[arg(
        long,
        env = "KVDB_P2P_BOOTSTRAP",
        value_delimiter = ',',
        value_name = "MULTIADDR"
    )]
    p2p_bootstrap: Option<Vec<String>>,
    /// Pre-shared network key in hex; prefer the key file, because other local users can see flags
    #[arg(
        long,
        env = "KVDB_P2P_NETWORK_KEY",
        hide_env_values = true,
        value_name = "HEX"
    )]
    p2p_network_key: Option<String>,
    /// A file with the network key
    #[arg(long, env = "KVDB_P2P_NETWORK_KEY_FILE", value_name = "FILE")]
    p2p_network_key_file: Option<PathBuf>,
    /// Peer ids allowed to connect, separated by commas
    #[arg(
        long,
        env = "KVDB_P2P_ALLOW",
        value_delimiter = ',',
        value_name = "PEER_ID"
    )]
    p2p_allow: Option<Vec<String>>,
    /// Discover peers and advertise this node on the local network with mDNS
    #[arg(long, env = "KVDB_P2P_MDNS", value_name = "true|false")]
    p2p_mdns: Option<bool>,
    /// Seconds between announcements
    #[arg(long, env = "KVDB_P2P_REBROADCAST_SECONDS", value_name = "SECONDS")]
    p2p_rebroadcast_seconds: Option<u64>,
    /// Further data directories on other disks, separated by commas
    #[arg(
        long,
        env = "KVDB_STORE_DIRECTORIES",
        value_delimiter = ',',
        value_name = "DIR"
    )]
    store_directories: Option<Vec<PathBuf>>,
    /// Read cache size
    #[arg(long, env = "KVDB_STORE_BLOCK_CACHE_MIB", value_name = "MIB")]
    store_block_cache_mib: Option<u64>,
    /// Memtable budget for all databases
    #[arg(long, env = "KVDB_STORE_WRITE_BUFFER_MIB", value_name = "MIB")]
    store_write_buffer_mib: Option<u64>,
    /// Write-ahead log size that triggers a flush
    #[arg(long, env = "KVDB_STORE_MAX_WAL_MIB", value_name = "MIB")]
    store_max_wal_mib: Option<u64>,
    /// Open a corrupt write-ahead log, losing the writes after the corruption; takes the number from the startup error
    #[arg(long, env = "KVDB_STORE_ACCEPT_LOSS", value_name = "NUMBER")]
    store_accept_loss: Option<u32>,
    /// Number of other nodes that must have a block before it is compacted; 0 for a lone node
    #[arg(long, env = "KVDB_HISTORY_HOLDERS", value_name = "NODES")]
    history_holders: Option<u64>,
    /// History retention time
    #[arg(long, env = "KVDB_HISTORY_MIN_AGE_SECONDS", value_name = "SECONDS")]
    history_min_age_seconds: Option<u64>,
    /// History size per database that overrides the retention time
    #[arg(long, env = "KVDB_HISTORY_MAX_MIB", value_name = "MIB")]
    history_max_mib: Option<u64>,
    /// Size of under-replicated history at which writes to a database fail
    #[arg(long, env = "KVDB_HISTORY_HARD_MIB", value_name = "MIB")]
    history_hard_mib: Option<u64>,
    /// Compaction interval; 0 disables periodic compaction
    #[arg(long, env = "KVDB_HISTORY_INTERVAL_SECONDS", value_name = "SECONDS")]
    history_interval_seconds: Option<u64>,
    #[command(flatten)]
    fleet: FleetFlags,
}

/// The part of [`RunFlags`] about the fleet.
#[derive(Clone, Default, Args)]
#[command(next_help_heading = "Fleet settings (override the configuration file)")]
struct FleetFlags {
    /// Peer ids of all members, including this node, separated by commas
    #[arg(
        long = "fleet-members",
        id = "fleet_members",
        env = "KVDB_FLEET_MEMBERS",
        value_delimiter = ',',
        value_name = "PEER_ID"
    )]
    members: Option<Vec<String>>,
    /// Run a single-node fleet, with no redundancy
    #[arg(long = "single", id = "fleet_single", env = "KVDB_FLEET_SINGLE", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    single: Option<bool>,
    /// Default number of holders for a new database
    #[arg(
        long = "fleet-holders",
        id = "fleet_holders",
        env = "KVDB_FLEET_HOLDERS",
        value_name = "NODES"
    )]
    holders: Option<u64>,
    /// This node's weight in placement
    #[arg(
        long = "fleet-capacity",
        id = "fleet_capacity",
        env = "KVDB_FLEET_CAPACITY",
        value_name = "WEIGHT"
    )]
    capacity: Option<u64>,
    /// Default request deadline
    #[arg(
        long = "fleet-deadline-ms",
        id = "fleet_deadline_ms",
        env = "KVDB_FLEET_DEADLINE_MS",
        value_name = "MS"
    )]
    deadline_ms: Option<u64>,
    /// Time between heartbeats
    #[arg(
        long = "fleet-beat-ms",
        id = "fleet_beat_ms",
        env = "KVDB_FLEET_BEAT_MS",
        value_name = "MS"
    )]
    beat_ms: Option<u64>,
    /// Silence after which a member is probed
    #[arg(
        long = "fleet-suspect-ms",
        id = "fleet_suspect_ms",
        env = "KVDB_FLEET_SUSPECT_MS",
        value_name = "MS"
    )]
    suspect_ms: Option<u64>,
    /// Silence after which a member is probed through others
    #[arg(
        long = "fleet-indirect-ms",
        id = "fleet_indirect_ms",
        env = "KVDB_FLEET_INDIRECT_MS",
        value_name = "MS"
    )]
    indirect_ms: Option<u64>,
    /// Silence after which a member is dead
    #[arg(
        long = "fleet-dead-ms",
        id = "fleet_dead_ms",
        env = "KVDB_FLEET_DEAD_MS",
        value_name = "MS"
    )]
    dead_ms: Option<u64>,
    /// Retry interval for requests between members
    #[arg(
        long = "fleet-ask-again-ms",
        id = "fleet_ask_again_ms",
        env = "KVDB_FLEET_ASK_AGAIN_MS",
        value_name = "MS"
    )]
    ask_again_ms: Option<u64>,
    /// Longest wait for all members at startup before databases move
    #[arg(
        long = "fleet-settle-ms",
        id = "fleet_settle_ms",
        env = "KVDB_FLEET_SETTLE_MS",
        value_name = "MS"
    )]
    settle_ms: Option<u64>,
    /// Delay before a surplus holder hands off a database
    #[arg(
        long = "fleet-quiet-ms",
        id = "fleet_quiet_ms",
        env = "KVDB_FLEET_QUIET_MS",
        value_name = "MS"
    )]
    quiet_ms: Option<u64>,
    /// Timeout of one handoff or eviction attempt
    #[arg(
        long = "fleet-leave-attempt-ms",
        id = "fleet_leave_attempt_ms",
        env = "KVDB_FLEET_LEAVE_ATTEMPT_MS",
        value_name = "MS"
    )]
    leave_attempt_ms: Option<u64>,
    /// Absence after which a holder is replaced and its claim evicted
    #[arg(
        long = "fleet-dead-claim-seconds",
        id = "fleet_dead_claim_seconds",
        env = "KVDB_FLEET_DEAD_CLAIM_SECONDS",
        value_name = "SECONDS"
    )]
    dead_claim_seconds: Option<u64>,
    /// Maximum number of open databases
    #[arg(
        long = "fleet-max-open-databases",
        id = "fleet_max_open_databases",
        env = "KVDB_FLEET_MAX_OPEN_DATABASES",
        value_name = "DATABASES"
    )]
    max_open_databases: Option<u64>,
    /// Maximum concurrent joins, and maximum concurrent handoffs
    #[arg(
        long = "fleet-max-moving",
        id = "fleet_max_moving",
        env = "KVDB_FLEET_MAX_MOVING",
        value_name = "DATABASES"
    )]
    max_moving: Option<u64>,
    /// Free disk space below which this node declines new databases
    #[arg(
        long = "fleet-reserve-mib",
        id = "fleet_reserve_mib",
        env = "KVDB_FLEET_RESERVE_MIB",
        value_name = "MIB"
    )]
    reserve_mib: Option<u64>,
}

impl FleetFlags {
    fn into_raw(self) -> RawFleet {
        RawFleet {
            members: self.members.map(without_empty),
            single: self.single,
            holders: self.holders,
            capacity: self.capacity,
            deadline_ms: self.deadline_ms,
            beat_ms: self.beat_ms,
            suspect_ms: self.suspect_ms,
            indirect_ms: self.indirect_ms,
            dead_ms: self.dead_ms,
            ask_again_ms: self.ask_again_ms,
            settle_ms: self.settle_ms,
            quiet_ms: self.quiet_ms,
            leave_attempt_ms: self.leave_attempt_ms,
            dead_claim_seconds: self.dead_claim_seconds,
            max_open_databases: self.max_open_databases,
            max_moving: self.max_moving,
            reserve_mib: self.reserve_mib,
        }
    }
}

impl RawFleet {
    fn over(self, lower: Self) -> Self {
        Self {
            members: self.members.or(lower.members),
            single: self.single.or(lower.single),
            holders: self.holders.or(lower.holders),
            capacity: self.capacity.or(lower.capacity),
            deadline_ms: self.deadline_ms.or(lower.deadline_ms),
            beat_ms: self.beat_ms.or(lower.beat_ms),
            suspect_ms: self.suspect_ms.or(lower.suspect_ms),
            indirect_ms: self.indirect_ms.or(lower.indirect_ms),
            dead_ms: self.dead_ms.or(lower.dead_ms),
            ask_again_ms: self.ask_again_ms.or(lower.ask_again_ms),
            settle_ms: self.settle_ms.or(lower.settle_ms),
            quiet_ms: self.quiet_ms.or(lower.quiet_ms),
            leave_attempt_ms: self.leave_attempt_ms.or(lower.leave_attempt_ms),
            dead_claim_seconds: self.dead_claim_seconds.or(lower.dead_claim_seconds),
            max_open_databases: self.max_open_databases.or(lower.max_open_databases),
            max_moving: self.max_moving.or(lower.max_moving),
            reserve_mib: self.reserve_mib.or(lower.reserve_mib),
        }
    }
}

impl std::fmt::Debug for RunFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RunFlags(..)")
    }
}

impl RunFlags {
    /// The data directory, if given here.
    pub fn data_dir(&self) -> Option<&Path> {
        self.data_dir.as_deref()
    }

    /// These flags as a layer of configuration.
    pub fn into_raw(self) -> Raw {
        let token = |text: String| {
            let (scopes, token) = text.split_once('=').unwrap_or(("", &text));
            RawToken {
                token: token.to_owned(),
                scopes: scopes.split('+').map(str::to_owned).collect(),
            }
        };
        Raw {
            data_dir: self.data_dir,
            databases: self.databases.map(without_empty),
            durability: self.durability,
            expiry_grace_seconds: self.expiry_grace_seconds,
            log: self.log,
            http: RawHttp {
                listen: self.http_listen,
                tokens: self
                    .http_tokens
                    .map(|tokens| without_empty(tokens).into_iter().map(token).collect()),
            },
            p2p: RawP2p {
                enabled: self.p2p_enabled,
                listen: self.p2p_listen.map(without_empty),
                bootstrap: self.p2p_bootstrap.map(without_empty),
                network_key: self.p2p_network_key,
                network_key_file: self.p2p_network_key_file,
                allow: self.p2p_allow.map(without_empty),
                mdns: self.p2p_mdns,
                rebroadcast_seconds: self.p2p_rebroadcast_seconds,
            },
            store: RawStore {
                directories: self.store_directories.map(|all| {
                    all.into_iter()
                        .filter(|dir| !dir.as_os_str().is_empty())
                        .collect()
                }),
                block_cache_mib: self.store_block_cache_mib,
                write_buffer_mib: self.store_write_buffer_mib,
                max_wal_mib: self.store_max_wal_mib,
                accept_loss: self.store_accept_loss,
            },
            history: RawHistory {
                holders: self.history_holders,
                min_age_seconds: self.history_min_age_seconds,
                max_mib: self.history_max_mib,
                hard_mib: self.history_hard_mib,
                interval_seconds: self.history_interval_seconds,
            },
            fleet: self.fleet.into_raw(),
        }
    }
}

/// An empty flag or variable is an empty list.
fn without_empty(list: Vec<String>) -> Vec<String> {
    list.into_iter().filter(|item| !item.is_empty()).collect()
}

/// The parser's message without the value that it quotes when that is of a wrong type: it may be a secret.
fn without_value(message: &str) -> String {
    match (message.split_once(": "), message.rsplit_once(", expected ")) {
        (Some((what @ ("invalid type" | "invalid value"), _)), Some((_, wanted))) => {
            format!("{what}, expected {wanted}")
        }
        _ => message.to_owned(),
    }
}

impl Raw {
    /// Reads a configuration file, resolving relative paths against its directory.
    ///
    /// # Errors
    /// If the file cannot be read or parsed. The one-line message names the file and the cause.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let base = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, base).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn parse(text: &str, base: &Path) -> Result<Self, String> {
        let mut raw: Self = toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(1, |span| {
                1 + text
                    .bytes()
                    .take(span.start)
                    .filter(|b| *b == b'\n')
                    .count()
            });
            format!(
                "line {line}: {}",
                without_value(error.message()).replace('\n', " ")
            )
        })?;
        let several = raw.store.directories.iter_mut().flatten();
        for path in [&mut raw.data_dir, &mut raw.p2p.network_key_file]
            .into_iter()
            .flatten()
            .chain(several)
        {
            *path = base.join(&path);
        }
        Ok(raw)
    }

    /// Merges two layers. Values in `self` override `lower`; lists are replaced as a whole.
    #[must_use]
    pub fn over(self, lower: Self) -> Self {
        // A key and a file with a key exclude each other, so the upper layer's choice replaces both.
        let keyed = self.p2p.network_key.is_some() || self.p2p.network_key_file.is_some();
        let (network_key, network_key_file) = if keyed {
            (self.p2p.network_key, self.p2p.network_key_file)
        } else {
            (lower.p2p.network_key, lower.p2p.network_key_file)
        };
        Self {
            data_dir: self.data_dir.or(lower.data_dir),
            databases: self.databases.or(lower.databases),
            durability: self.durability.or(lower.durability),
            expiry_grace_seconds: self.expiry_grace_seconds.or(lower.expiry_grace_seconds),
            log: self.log.or(lower.log),
            http: RawHttp {
                listen: self.http.listen.or(lower.http.listen),
                tokens: self.http.tokens.or(lower.http.tokens),
            },
            p2p: RawP2p {
                enabled: self.p2p.enabled.or(lower.p2p.enabled),
                listen: self.p2p.listen.or(lower.p2p.listen),
                bootstrap: self.p2p.bootstrap.or(lower.p2p.bootstrap),
                network_key,
                network_key_file,
                allow: self.p2p.allow.or(lower.p2p.allow),
                mdns: self.p2p.mdns.or(lower.p2p.mdns),
                rebroadcast_seconds: self
                    .p2p
                    .rebroadcast_seconds
                    .or(lower.p2p.rebroadcast_seconds),
            },
            store: RawStore {
                directories: self.store.directories.or(lower.store.directories),
                block_cache_mib: self.store.block_cache_mib.or(lower.store.block_cache_mib),
                write_buffer_mib: self.store.write_buffer_mib.or(lower.store.write_buffer_mib),
                max_wal_mib: self.store.max_wal_mib.or(lower.store.max_wal_mib),
                accept_loss: self.store.accept_loss.or(lower.store.accept_loss),
            },
            history: RawHistory {
                holders: self.history.holders.or(lower.history.holders),
                min_age_seconds: self
                    .history
                    .min_age_seconds
                    .or(lower.history.min_age_seconds),
                max_mib: self.history.max_mib.or(lower.history.max_mib),
                hard_mib: self.history.hard_mib.or(lower.history.hard_mib),
                interval_seconds: self
                    .history
                    .interval_seconds
                    .or(lower.history.interval_seconds),
            },
            fleet: self.fleet.over(lower.fleet),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_names_its_faults_by_line_and_its_paths_count_from_it() {
        let error = Raw::parse(
            "durability = \"sync\"\n[http]\nlissten = \"x\"\n",
            Path::new("/etc"),
        )
        .unwrap_err();
        assert!(
            error.starts_with("line 3: ") && error.contains("lissten"),
            "{error}"
        );
        let error = Raw::parse("[store]\nblock_cache_mib = -1\n", Path::new("/etc")).unwrap_err();
        assert!(error.starts_with("line 2: "), "{error}");
        let raw = Raw::parse("data_dir = \"data\"\n", Path::new("/etc/kvdb")).unwrap();
        assert_eq!(raw.data_dir, Some(PathBuf::from("/etc/kvdb/data")));
    }

    #[test]
    fn a_value_of_a_wrong_type_is_not_shown_since_it_may_be_a_secret() {
        let secret = "1234554321, expected 1234554321";
        for text in [
            format!("[http]\ntokens = {secret:?}\n"),
            format!("[[http.tokens]]\ntoken = \"a\"\nscopes = {secret:?}\n"),
            "[p2p]\nnetwork_key = 1234554321\n".to_owned(),
        ] {
            let error = Raw::parse(&text, Path::new("")).unwrap_err();
            assert!(
                error.contains("invalid type, expected ") && !error.contains("1234554321"),
                "{error}"
            );
        }
    }

    quickcheck::quickcheck! {
        fn whatever_is_written_is_a_configuration_or_a_fault(at: usize, line: String, number: i64, cut: u16) -> bool {
            let template = super::super::template(Path::new("/var/lib/kvdb"));
            let mut lines: Vec<String> = template.lines().map(|line| line.trim_start_matches("# ").to_owned()).collect();
            let at = at % lines.len();
            let name = lines[at].split(" = ").next().unwrap_or_default().to_owned();
            lines[at] = if number % 3 == 0 { line.clone() } else { format!("{name} = {number}") };
            let mut text = lines.join("\n");
            let end = usize::from(cut) % (2 * text.len());
            text.truncate((0..=end.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0));
            for text in [text, line] {
                if let Ok(raw) = Raw::parse(&text, Path::new("/nowhere")) {
                    let _ = super::super::Config::resolve(raw);
                }
            }
            true
        }
    }

    #[test]
    fn the_upper_layer_wins_and_lists_are_replaced() {
        let lower = Raw::parse(
            "log = \"warn\"\ndatabases = [\"a\"]\n[p2p]\nnetwork_key_file = \"k\"\n",
            Path::new(""),
        )
        .unwrap();
        let flags = RunFlags {
            databases: Some(vec!["b".into(), String::new()]),
            p2p_network_key: Some("00".into()),
            http_tokens: Some(vec!["read+write=secret=1".into()]),
            ..RunFlags::default()
        };
        let both = flags.into_raw().over(lower);
        assert_eq!(
            (both.log.as_deref(), both.databases),
            (Some("warn"), Some(vec!["b".to_owned()]))
        );
        assert_eq!(
            (both.p2p.network_key.as_deref(), both.p2p.network_key_file),
            (Some("00"), None)
        );
        let token = RawToken {
            token: "secret=1".into(),
            scopes: vec!["read".into(), "write".into()],
        };
        assert_eq!(both.http.tokens, Some(vec![token]));
    }

    #[test]
    fn s07_a_loss_is_accepted_by_its_number_only() {
        let parse =
            |value: &str| Raw::parse(&format!("[store]\naccept_loss = {value}\n"), Path::new(""));
        assert_eq!(parse("7").unwrap().store.accept_loss, Some(7));
        assert_eq!(parse("false").unwrap().store.accept_loss, None);
        assert!(parse("true").is_err() && parse("-1").is_err());
    }

    #[test]
    fn the_template_says_the_defaults() {
        let template = super::super::template(Path::new("/var/lib/kv \"db\""));
        let raw = Raw::parse(&template, Path::new("/")).unwrap();
        assert_eq!(raw.data_dir, Some(PathBuf::from("/var/lib/kv \"db\"")));
        let written = super::super::Config::resolve(raw).unwrap();
        let bare = Raw {
            data_dir: Some(PathBuf::from("/var/lib/kv \"db\"")),
            ..Raw::default()
        };
        assert_eq!(
            format!("{written:?}"),
            format!("{:?}", super::super::Config::resolve(bare).unwrap())
        );
    }
}
