//! Command-line arguments.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use kvdb::{DatabaseName, Dot};
use kvdb_client::api::internal::retrying_not_ready;
use kvdb_client::{Client, Condition, Database, Durability, ReadOptions, WriteOptions};

use super::failure::{Exit, Failure};
use super::signals::note_on_interrupt;
use super::{groups, help};
use crate::config::{Mode, Settings};
use crate::limits::{MAX_WAIT_MS, WORK_TIMEOUT};

/// How long a request is repeated while a node refuses it as `not_ready`, as a member does just after a pause.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// kvdb: a replicated key-value store for path-shaped keys
#[derive(Parser)]
#[command(name = "kvdb", version, after_help = help::ROOT)]
pub(super) struct Cli {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write a configuration file and an identity before a node's first start; `peer` and `up` also work without
    Init(InitArgs),
    /// Run a standalone peer, which admits no node without a ticket
    #[command(after_help = help::PEER, mut_arg("fleet.name", |name| name.visible_alias("name")))]
    Peer(Box<RunArgs>),
    /// Run a relay, which connects peers on different networks
    #[command(after_help = super::relay::HELP)]
    Relay(super::relay::RelayArgs),
    /// Print a ticket with which other peers can subscribe to a database
    #[command(after_help = groups::SHARE)]
    Share(groups::ShareArgs),
    /// List this peer's tickets for a database, or revoke a ticket
    Tickets(groups::TicketsArgs),
    /// Fetch a shared database and keep it in sync, or resume one
    #[command(after_help = groups::SUBSCRIBE)]
    Subscribe(groups::SubscribeArgs),
    /// Stop syncing a database, and keep this peer's copy
    Pause(groups::PauseArgs),
    /// Remove this peer's copy of a database; the other peers keep theirs
    Unsubscribe(groups::UnsubscribeArgs),
    /// List a database's subscribers, remove one or make it read-only
    #[command(after_help = groups::SUBSCRIBERS)]
    Subscribers(groups::SubscribersArgs),
    /// Run a node of a fleet: found one, join one, or restart
    #[command(after_help = help::UP)]
    Up(Box<UpArgs>),
    /// Print an invitation with which another node can join the fleet
    #[command(after_help = super::invite::EXAMPLES)]
    Invite(super::invite::InviteArgs),
    /// Run a node whose peers you configure yourself; unless restricted, it admits any node
    #[command(after_help = help::RUN)]
    Run(Box<RunArgs>),
    /// Write a value from an argument, a file or standard input
    #[command(after_help = help::PUT)]
    Put(PutArgs),
    /// Print a key's value; a pipe or file gets its exact bytes
    #[command(after_help = help::GET)]
    Get(GetArgs),
    /// Change when a key expires, without rewriting its value
    Touch(TouchArgs),
    /// Delete a key
    #[command(visible_alias = "del")]
    Rm(RmArgs),
    /// Delete a key or prefix and erase its values from every node's disk
    #[command(after_help = super::purge::EXAMPLES)]
    Purge(super::purge::PurgeArgs),
    /// List keys below a prefix
    #[command(after_help = help::LS)]
    Ls(LsArgs),
    /// Show the keys below a prefix as a tree
    Tree(super::tree::TreeArgs),
    /// Count the keys below a prefix
    Count(CountArgs),
    /// Find key layouts that can lose or hide data
    Lint(super::lint::LintArgs),
    /// Stream changes below a prefix or to one key, one per line
    #[command(after_help = help::WATCH)]
    Watch(WatchArgs),
    /// Apply JSON ops atomically, one op per input line
    #[command(after_help = help::BATCH)]
    Batch(BatchArgs),
    /// Read or add to a counter that stays exact across disconnected nodes
    #[command(subcommand, arg_required_else_help = false, after_help = super::counter::EXAMPLES)]
    Counter(super::counter::CounterCommand),
    /// Run a command while holding a lock
    #[command(after_help = super::lock::EXAMPLES)]
    Lock(super::lock::LockArgs),
    /// Show all live values of a key, winner first
    Siblings(SiblingsArgs),
    /// List keys with unresolved concurrent writes
    Conflicts(ConflictsArgs),
    /// Replace a key's concurrent values with one
    Resolve(super::siblings::ResolveArgs),
    /// Show which node changed a key and when, as far as history is retained
    History(super::dag::HistoryArgs),
    /// Show a database's latest blocks; concurrent writers leave several
    Heads(super::dag::HeadsArgs),
    /// Read a block by its CID, or export and import blocks as CAR files
    #[command(subcommand, arg_required_else_help = false, after_help = super::car::EXAMPLES)]
    Dag(super::car::DagCommand),
    /// Show the node's addresses, databases and peers
    Status(StatusArgs),
    /// List the connected peers or those that history is kept for, or connect to one
    Peers(PeersArgs),
    /// Create, list or revoke API tokens
    #[command(subcommand, arg_required_else_help = false, after_help = super::token::EXAMPLES)]
    Token(super::token::TokenCommand),
    /// Show or discard blocks that cannot be merged
    Quarantine(QuarantineArgs),
    /// The same as `kvdb peers --known`
    #[command(hide = true)]
    KnownPeers(KnownPeersArgs),
    /// Discard unneeded history and reclaim disk space
    Compact(CompactArgs),
    /// Back up a running node, or verify backups
    #[command(after_help = help::BACKUP)]
    Backup(BackupArgs),
    /// Restore data directories from a backup
    #[command(after_help = help::BACKUP)]
    Restore(RestoreArgs),
    /// Check stored data for corruption (exit code 1 if found)
    #[command(after_help = help::VERIFY)]
    Verify(VerifyArgs),
    /// Delete a database from the node, or from its whole fleet
    Drop(DropArgs),
    /// Create, list, configure, drop or move databases
    #[command(visible_alias = "database", after_help = help::DB)]
    Db(DbArgs),
    /// List databases with their state, key count, digest and id
    Databases(ShowArgs),
    /// List, add or forget fleet members
    #[command(after_help = help::MEMBERS)]
    Members(MembersArgs),
    /// List edge replicas, change their grants or remove them
    Replicas(super::replicas::ReplicasArgs),
    /// Show the desired and actual holders of databases
    Placement(PlacementArgs),
    /// The claims of `kvdb placement` alone
    #[command(hide = true)]
    Claims(ShowArgs),
    /// Move all databases off a member
    #[command(after_help = help::MEMBERS)]
    Drain(DrainArgs),
    /// Recover a fleet that has lost members or disks
    #[command(subcommand, arg_required_else_help = false)]
    Fleet(super::recover::FleetCommand),
    /// Wait for a write to replicate or a peer to catch up
    #[command(after_help = help::WAIT)]
    Wait(WaitArgs),
    /// Load JSON, CSV, configuration files, a directory, or an export from kvdb, Consul or etcd
    #[command(after_help = help::IMPORT)]
    Import(super::import::ImportArgs),
    /// Print the keys and values below a prefix as NDJSON
    #[command(after_help = help::EXPORT)]
    Export(ExportArgs),
    /// Run temporary nodes for a test, and inject the faults named on standard input
    #[command(after_help = help::TEST_CLUSTER)]
    TestCluster(super::test_cluster::TestClusterArgs),
    /// Print a shell completion script
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write a man page for every command
    Man {
        /// The directory for the pages, such as /usr/local/share/man/man1
        directory: PathBuf,
    },
}

#[derive(Args)]
pub(super) struct InitArgs {
    /// Directory for the node's data and identity
    #[arg(long, env = "KVDB_DATA_DIR")]
    pub(super) data_dir: PathBuf,
    /// The configuration file to write [default: kvdb.toml in the data directory]
    #[arg(long, env = "KVDB_CONFIG")]
    pub(super) config: Option<PathBuf>,
    /// Give a copy of another node's directory its own identity, and keep its data and configuration
    #[arg(long)]
    pub(super) new_identity: bool,
}

#[derive(Args)]
pub(super) struct UpArgs {
    /// Found or join a fleet even if the data directory has standalone peers; the fleet gets its databases, and the peers no longer sync with it
    #[arg(long)]
    pub(super) leave_peers: bool,
    #[command(flatten)]
    pub(super) run: RunArgs,
}

#[derive(Args, Clone)]
pub(super) struct RunArgs {
    /// The configuration file [default: kvdb.toml in the data directory, if present]
    #[arg(long, env = "KVDB_CONFIG")]
    pub(super) config: Option<PathBuf>,
    /// Only validate the configuration
    #[arg(long)]
    pub(super) check: bool,
    /// Stop only when standard input has a byte, and die when it ends; for the Python client
    #[arg(long, hide = true)]
    pub(super) owned_by_stdin: bool,
    /// Settings in the format of kvdb.toml, which may contain secrets; for the Python client
    #[arg(long, hide = true, env = "KVDB_OWNER_SETTINGS", hide_env_values = true)]
    pub(super) owner_settings: Option<String>,
    #[command(flatten)]
    pub(super) flags: Settings,
    #[arg(skip = Mode::Run)]
    pub(super) mode: Mode,
}

/// Where the node is.
#[derive(Args)]
pub(super) struct ServerArgs {
    /// The node's URL or HOST:PORT, or several separated by commas for failover
    #[arg(
        long,
        env = "KVDB_SERVER",
        default_value = "http://127.0.0.1:7070",
        value_name = "URL,..."
    )]
    pub(super) server: String,
    /// Bearer token; prefer the variable, because other local users can see flags
    #[arg(long, env = "KVDB_TOKEN", hide_env_values = true)]
    pub(super) token: Option<String>,
    /// Let no change take effect later than this after it was sent, such as 5s [default: no limit]
    #[arg(long, env = "KVDB_MAX_DELAY", value_name = "DURATION", value_parser = duration)]
    pub(super) max_delay: Option<Duration>,
    #[command(flatten)]
    pub(super) tls: super::tls::TlsArgs,
}

impl ServerArgs {
    /// Rejects several servers, for commands that must not fail over.
    pub(super) fn one(&self) -> Result<&Self, Failure> {
        let several =
            || Failure::bad_input("this command acts on one node; pass a single URL to --server");
        if self.server.contains(',') {
            Err(several())
        } else {
            Ok(self)
        }
    }

    pub(super) fn count(&self) -> usize {
        self.server.split(',').count()
    }

    pub(super) fn client(&self) -> Result<Client, Failure> {
        let client = Client::new(self.server.split(',').map(|server| {
            let has_scheme = server.contains(":/");
            let scheme = if server.contains(':') && !has_scheme {
                self.tls.scheme()
            } else {
                ""
            };
            format!("{scheme}{}", server.trim())
        }))?
        .with_tls(self.tls.options()?);
        let client = self
            .max_delay
            .into_iter()
            .fold(client, Client::with_max_delay);
        let client = retrying_not_ready(client, NOT_READY_TIMEOUT);
        client.choose_fleet()?;
        Ok(self
            .token
            .iter()
            .fold(client, |client, token| client.with_token(token)))
    }

    /// A single-server client for long-running operations.
    pub(super) fn work_client(&self) -> Result<Client, Failure> {
        Ok(self
            .one()?
            .client()?
            .with_timeouts(WORK_TIMEOUT, WORK_TIMEOUT))
    }
}

/// Where the database is.
#[derive(Args)]
pub(super) struct ClientArgs {
    #[command(flatten)]
    pub(super) server: ServerArgs,
    /// The database
    #[arg(long, env = "KVDB_DB", default_value = "default", value_name = "NAME")]
    pub(super) db: DatabaseName,
}

impl ClientArgs {
    pub(super) fn database(&self) -> Result<Database, Failure> {
        Ok(self.server.client()?.database(&self.db))
    }

    /// As [`Self::database`], for long-running operations.
    pub(super) fn work_database(&self) -> Result<Database, Failure> {
        let client = self.server.client()?;
        Ok(client
            .with_timeouts(WORK_TIMEOUT, WORK_TIMEOUT)
            .database(&self.db))
    }
}

/// Where to list keys.
#[derive(Args)]
pub(super) struct SourceArgs {
    /// Read the directory of a stopped standalone node instead of calling a server
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// How to write.
#[derive(Args)]
pub(super) struct WriteArgs {
    /// Acknowledge after (sync) or before (buffered) syncing to disk [default: the node's setting]
    #[arg(long, value_parser = ["sync", "buffered"])]
    pub(super) durability: Option<String>,
    #[command(flatten)]
    pub(super) fleet: FleetWriteArgs,
}

impl WriteArgs {
    /// The options of a write with this request id.
    pub(super) fn options(&self, request: Option<String>) -> WriteOptions {
        let fleet = &self.fleet;
        let durability = match (fleet.require, fleet.prefer, self.durability.as_deref()) {
            (Some(holders), ..) => Some(Durability::Require(holders)),
            (None, Some(holders), _) => Some(Durability::Prefer(holders)),
            _ if fleet.local => Some(Durability::Local),
            (.., Some("buffered")) => Some(Durability::Buffered),
            (.., given) => given.map(|_| Durability::Sync),
        };
        WriteOptions {
            durability,
            deadline: fleet.deadline,
            attempt: fleet.attempt,
            request,
            ..WriteOptions::default()
        }
    }
}

/// How many nodes a write waits for.
#[derive(Args)]
pub(super) struct FleetWriteArgs {
    /// Wait until K nodes have the write on disk; exit code 4 on timeout [default: the database's or node's durability]
    #[arg(long, value_name = "K", conflicts_with_all = ["prefer", "local", "durability"], value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) require: Option<u8>,
    /// Wait for K nodes, but succeed with fewer at the deadline
    #[arg(long, value_name = "K", conflicts_with_all = ["local", "durability"], value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) prefer: Option<u8>,
    /// Wait only until one node has the write on disk
    #[arg(long, conflicts_with = "durability")]
    pub(super) local: bool,
    /// Write even if too few holders are ready to confirm it, as a standalone peer or edge replica always does
    #[arg(long)]
    pub(super) attempt: bool,
    /// Timeout of the write and its retries, at most 1m; for `rm -r`, only of the confirmation [default: the node's setting]
    #[arg(long, value_name = "TIME", value_parser = request_timeout)]
    pub(super) deadline: Option<Duration>,
}

/// What must hold for a write, and what it replaces.
#[derive(Args)]
pub(super) struct ConditionArgs {
    /// Write only if the key is absent
    #[arg(long, conflicts_with = "if_match")]
    pub(super) if_absent: bool,
    /// Write only if the current value has this dot
    #[arg(long, value_name = "DOT")]
    pub(super) if_match: Option<Dot>,
    /// Replace only the values with these dots; others remain as siblings
    #[arg(long, value_name = "DOT,...", value_delimiter = ',')]
    pub(super) seen: Vec<Dot>,
    #[command(flatten)]
    pub(super) request: RequestArgs,
}

impl ConditionArgs {
    /// Adds these preconditions to a write.
    pub(super) fn apply(&self, options: WriteOptions) -> WriteOptions {
        let condition = self
            .if_match
            .map(Condition::IfMatch)
            .or(self.if_absent.then_some(Condition::IfAbsent));
        WriteOptions {
            condition,
            seen: self.seen.clone(),
            ..options
        }
    }
}

/// Which write this is.
#[derive(Args)]
pub(super) struct RequestArgs {
    /// Request id, 32 hex digits; a retry with the same id returns the original result
    #[arg(long, value_name = "ID", value_parser = request_id)]
    pub(super) request: Option<String>,
}

impl RequestArgs {
    /// Returns the given id or a new one, so that every write can be retried safely. From now on, Ctrl-C reports that id.
    pub(super) fn begin(&self) -> String {
        let id = self
            .request
            .clone()
            .unwrap_or_else(kvdb_client::new_request);
        let interrupted = Failure::new(Exit::Unknown, "interrupted; the write may exist");
        note_on_interrupt(interrupted.of_request(&id).message);
        id
    }
}

fn request_id(text: &str) -> Result<String, String> {
    <[u8; 16] as hex::FromHex>::from_hex(text)
        .map(hex::encode)
        .map_err(|_| "expected 32 hex digits".to_owned())
}

/// Parses a duration such as `90s` or `1h30m`. The API counts whole milliseconds.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    // humantime reads `5M` as five months.
    if text.contains('M') {
        return Err("M is ambiguous; write m for minutes, or months".to_owned());
    }
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 250ms, 90s or 1h30m"))?;
    if time.subsec_nanos() % 1_000_000 != 0 {
        return Err("expected a whole number of milliseconds".to_owned());
    }
    u64::try_from(time.as_millis())
        .map(Duration::from_millis)
        .map_err(|_| "the duration is too long".to_owned())
}

/// Parses a duration that a server must wait within one request.
fn request_timeout(text: &str) -> Result<Duration, String> {
    let (time, limit) = (duration(text)?, Duration::from_millis(MAX_WAIT_MS));
    if time > limit {
        return Err(format!("expected at most {limit:?}"));
    }
    Ok(time)
}

#[derive(Args)]
pub(super) struct PutArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// The value; read from standard input if omitted or `-`
    pub(super) value: Option<OsString>,
    /// Read the value from this file; `-` is standard input
    #[arg(long, conflicts_with = "value")]
    pub(super) file: Option<PathBuf>,
    /// Time to live, such as 250ms, 90s, 1h30m or 7d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(super) ttl: Option<Duration>,
    /// Print the response as JSON, including the dot
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) conditions: ConditionArgs,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct GetArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// Print a JSON record with key, dot, stamp, encoding and value
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) at: AtArgs,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// How to read in a fleet.
#[derive(Args)]
pub(super) struct ReadArgs {
    /// In a fleet: a linearizable read, which checks with a quorum instead of relying on a lease
    #[arg(long, conflicts_with = "stale")]
    confirmed: bool,
    /// In a fleet: read the nearest copy without a quorum check; it may lack confirmed writes
    #[arg(long)]
    stale: bool,
    /// Timeout of the read and its retries, at most 1m [default: the node's setting]
    #[arg(long, value_name = "TIME", value_parser = request_timeout)]
    deadline: Option<Duration>,
}

impl ReadArgs {
    pub(super) fn options(&self) -> ReadOptions {
        ReadOptions {
            confirmed: self.confirmed,
            stale: self.stale,
            deadline: self.deadline,
            ..ReadOptions::default()
        }
    }
}

/// Which writes a read must see.
#[derive(Args)]
pub(super) struct AtArgs {
    /// Wait until the node has the write with this dot
    #[arg(long, value_name = "DOT")]
    pub(super) at: Option<Dot>,
    /// Timeout for --at, at most 1m [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = request_timeout, requires = "at")]
    pub(super) wait: Option<Duration>,
}

impl AtArgs {
    pub(super) fn apply(&self, read: &ReadArgs) -> ReadOptions {
        ReadOptions {
            at: self.at,
            wait: self.wait,
            ..read.options()
        }
    }
}

#[derive(Args)]
pub(super) struct SiblingsArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// Print a JSON document that includes the values
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) at: AtArgs,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct ConflictsArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    pub(super) prefix: String,
    /// Print at most this many lines
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) limit: Option<u32>,
    /// Resume after this line of an earlier listing
    #[arg(long, value_name = "LINE")]
    pub(super) after: Option<String>,
    /// Print NDJSON records with dots and winning values
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct BatchArgs {
    /// The file with the ops; `-` is standard input
    #[arg(default_value = "-")]
    pub(super) file: PathBuf,
    #[command(flatten)]
    pub(super) request: RequestArgs,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct TouchArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// New time to live, such as 250ms, 90s, 1h30m or 7d
    #[arg(long, value_name = "TIME", value_parser = duration, required_unless_present = "no_ttl")]
    pub(super) ttl: Option<Duration>,
    /// Remove the expiry
    #[arg(long, conflicts_with = "ttl")]
    pub(super) no_ttl: bool,
    /// Touch only if the current value has this dot
    #[arg(long, value_name = "DOT")]
    pub(super) if_match: Option<Dot>,
    /// Print the response as JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) request: RequestArgs,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct RmArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// Delete all keys below KEY, in batches; /a covers /a/b, but not /a
    #[arg(short, long, conflicts_with_all = ["if_absent", "if_match", "seen", "request", "durability"])]
    pub(super) recursive: bool,
    /// Do not ask on a terminal before deleting all keys
    #[arg(long, requires = "recursive")]
    pub(super) yes: bool,
    /// Print the response as JSON, including the dot
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) conditions: ConditionArgs,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command line")]
pub(super) struct LsArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    pub(super) prefix: String,
    /// Only keys matching this unanchored regular expression; repeat to match any of several
    #[arg(long, value_name = "PATTERN")]
    pub(super) regex: Vec<String>,
    /// Collapse nested keys into one line per segment, ending in a slash
    #[arg(long)]
    pub(super) delimiter: bool,
    /// Print at most this many lines
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) limit: Option<u32>,
    /// Resume after this line of an earlier listing
    #[arg(long, value_name = "LINE")]
    pub(super) after: Option<String>,
    /// Also show each value's size, sibling count, write time and expiry
    #[arg(short, long, conflicts_with_all = ["json", "null"])]
    pub(super) long: bool,
    /// Print each value after its key and a tab; both are escaped to fit one line
    #[arg(long, conflicts_with_all = ["json", "null", "long", "keys_only"])]
    pub(super) values: bool,
    /// In descending order
    #[arg(long)]
    pub(super) reverse: bool,
    /// Print NDJSON records with dots and values
    #[arg(long)]
    pub(super) json: bool,
    /// Omit values from --json output
    #[arg(long)]
    pub(super) keys_only: bool,
    /// End each key with a NUL byte instead of a new line
    #[arg(short = '0', long, conflicts_with = "json")]
    pub(super) null: bool,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) source: SourceArgs,
}

#[derive(Args)]
pub(super) struct CountArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    pub(super) prefix: String,
    /// Only keys matching this unanchored regular expression; repeat to match any of several
    #[arg(long, value_name = "PATTERN")]
    pub(super) regex: Vec<String>,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) source: SourceArgs,
}

#[derive(Args)]
pub(super) struct WatchArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    pub(super) prefix: String,
    /// Watch exactly this key instead of a prefix
    #[arg(short, long, conflicts_with = "prefix")]
    pub(super) key: Option<String>,
    /// Resume after this token from an earlier watch of the same node or fleet [default: now]
    #[arg(long, value_name = "TOKEN", conflicts_with = "list")]
    pub(super) from: Option<String>,
    /// With a pattern: resume from this file if it exists, and keep it current
    #[arg(long, value_name = "FILE")]
    pub(super) cursors: Option<PathBuf>,
    /// List the current keys first
    #[arg(long)]
    pub(super) list: bool,
    /// Also print a put when a key gains or loses a sibling that does not win
    #[arg(long)]
    pub(super) siblings: bool,
    /// Exit after this many lines
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) limit: Option<u64>,
    /// Print NDJSON records with tokens, dots and values up to 64 KiB
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) server: ServerArgs,
    /// The database, or a pattern such as 'sales-*'
    #[arg(long, env = "KVDB_DB", default_value = "default", value_name = "NAME", value_parser = name_or_pattern)]
    pub(super) db: String,
}

fn name_or_pattern(text: &str) -> Result<String, kvdb::DatabaseNameError> {
    // The server checks a pattern.
    if !text.contains('*') {
        DatabaseName::parse(text)?;
    }
    Ok(text.to_owned())
}

#[derive(Args)]
pub(super) struct ShowArgs {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Args)]
pub(super) struct WaitArgs {
    /// The dot to wait for, as printed by `put --json` or `get --json` [default: on an edge replica, all its writes; on a standalone peer, those of the other peers]
    pub(super) dot: Option<Dot>,
    /// Instead of a dot, wait until this peer has all of the node's current writes on disk
    #[arg(long, value_name = "PEER", conflicts_with_all = ["dot", "holders"])]
    pub(super) peer: Option<String>,
    /// Number of nodes that must have the write on disk
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) holders: Option<u32>,
    /// How long to wait
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "5s")]
    pub(super) wait: Duration,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct MembersArgs {
    #[command(subcommand)]
    pub(super) command: Option<MembersCommand>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Subcommand)]
pub(super) enum MembersCommand {
    /// List the members, as without a subcommand
    List(ShowArgs),
    /// Add a member before starting it; several additions can be pending at once
    Add {
        /// The member's peer id
        peer: String,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Check whether a member can stop now without costing a quorum
    #[command(after_help = help::CAN_STOP)]
    CanStop {
        /// The member's peer id or name
        peer: String,
        /// Wait up to this long until it can
        #[arg(long, value_name = "TIME", value_parser = duration)]
        wait: Option<Duration>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Remove a member permanently, unless a quorum needs it
    #[command(after_help = help::FORGET)]
    Forget {
        /// The member's peer id or name
        peer: String,
        /// Confirm that the member will never return
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
}

#[derive(Args)]
pub(super) struct StatusArgs {
    /// Show the size and location of this database's partitions, and their skew
    #[arg(long, value_name = "DB")]
    pub(super) partitions: Option<DatabaseName>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Args)]
pub(super) struct PlacementArgs {
    /// Show the size and location of this database's partitions, and their skew
    #[arg(long, value_name = "DB", conflicts_with = "database")]
    pub(super) partitions: Option<DatabaseName>,
    /// Only this database [default: all]
    pub(super) database: Option<DatabaseName>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Args)]
pub(super) struct DrainArgs {
    /// The member's peer id or name [default: the node at --server]
    #[arg(value_name = "PEER_ID")]
    pub(super) node: Option<String>,
    /// Allow the member to hold databases again
    #[arg(long, conflicts_with = "wait")]
    pub(super) undo: bool,
    /// Wait up to this long until the member is safe to remove; exit code 3 on timeout
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(super) wait: Option<Duration>,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Args)]
pub(super) struct PeersArgs {
    /// Connect to this peer first; data syncs in the background, see `kvdb wait --help`
    #[arg(long, value_name = "MULTIADDR")]
    pub(super) dial: Option<String>,
    /// List the peers, connected or not, for which this node keeps the history of this database
    #[arg(long, value_name = "DB", conflicts_with = "dial")]
    pub(super) known: Option<DatabaseName>,
    /// Stop keeping that history for a peer that will not return
    #[arg(long, value_name = "PEER", requires = "known", conflicts_with = "dial")]
    pub(super) forget: Option<String>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Args)]
pub(super) struct VerifyArgs {
    /// Verify a stopped node, including its further data directories
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Only this database [default: all]
    #[arg(long, value_name = "NAME")]
    pub(super) db: Option<DatabaseName>,
    /// Compare with this connected peer and list the keys that differ
    #[arg(long, value_name = "PEER", conflicts_with = "data_dir")]
    pub(super) from: Option<String>,
    /// Replace this node's replica with the peer's; discarded values are saved to a file first
    #[arg(long, requires = "from", requires = "db")]
    pub(super) repair: bool,
    /// Repair even if writes that the peer lacks are lost
    #[arg(long, requires = "repair")]
    pub(super) lose: bool,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Args)]
pub(super) struct CompactArgs {
    /// Keep history younger than this [default: the node's setting]
    #[arg(long, value_name = "SECONDS")]
    pub(super) min_age_seconds: Option<u32>,
    /// Keep at most this many bytes of history [default: the node's setting]
    #[arg(long, value_name = "BYTES")]
    pub(super) max_bytes: Option<u64>,
    /// Also discard history that no other node has; nodes that join later need a snapshot. Ignored in a site, and among a fleet's members
    #[arg(long)]
    pub(super) alone: bool,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct QuarantineArgs {
    /// The database
    pub(super) name: DatabaseName,
    /// Discard this block
    #[arg(long, value_name = "CID", conflicts_with = "all")]
    pub(super) forget: Option<String>,
    /// Discard all quarantined blocks
    #[arg(long)]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Args)]
pub(super) struct KnownPeersArgs {
    /// The database
    pub(super) name: DatabaseName,
    /// Stop keeping history for a peer that will not return
    #[arg(long, value_name = "PEER")]
    pub(super) forget: Option<String>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

#[derive(Args)]
pub(super) struct DropArgs {
    /// The database
    pub(super) name: DatabaseName,
    /// Confirm the deletion, which cannot be undone
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Args)]
pub(super) struct DbArgs {
    #[command(subcommand)]
    pub(super) command: DbCommand,
}

#[derive(Subcommand)]
pub(super) enum DbCommand {
    /// Create a database if it does not exist
    Create {
        /// The database
        name: DatabaseName,
        /// In a fleet: number of holders, 1 to 5 [default: fleet.holders; with no settings, grows with the fleet to 3 with
        /// require(2)]
        #[arg(long, value_name = "K", value_parser = clap::value_parser!(u8).range(1..))]
        holders: Option<u8>,
        /// In a fleet: default write durability: require(k), prefer(k) or local [default: require all holders, but see --holders]
        #[arg(long)]
        durability: Option<String>,
        /// Spread the database over this many partitions, 2 to 64; cannot be changed
        #[arg(long, value_name = "N", requires = "partition_depth")]
        partitions: Option<u8>,
        /// Keep keys together that share this many leading segments, 1 to 16; a batch cannot span more
        #[arg(long, value_name = "SEGMENTS", requires = "partitions")]
        partition_depth: Option<u8>,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Change a fleet database's number of holders online
    Holders {
        /// The database
        name: DatabaseName,
        /// The new number of holders
        #[arg(value_name = "K", value_parser = clap::value_parser!(u8).range(1..))]
        holders: u8,
        /// Change the default durability in the same step, e.g. require(2) [default: a majority, if the database has default
        /// settings or requires a majority now]
        #[arg(long)]
        durability: Option<String>,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Change a fleet database's default write durability
    Durability {
        /// The database
        name: DatabaseName,
        /// require(K), prefer(K) or local
        durability: String,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Delete a database from the node, or from its whole fleet
    Drop(DropArgs),
    /// List the databases
    List(ShowArgs),
    /// Move a database between the data directories of a stopped node
    #[command(after_help = help::MOVE)]
    Move(Box<MoveArgs>),
}

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    pub(super) command: Option<BackupCommand>,
    /// Backup directory on the node's machine; initialized if empty or missing
    #[arg(required = true)]
    pub(super) dir: Option<PathBuf>,
    /// Number of backups to keep, including this one [default: 7]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) keep: Option<u32>,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Subcommand)]
pub(super) enum BackupCommand {
    /// Check the hash of every file in every backup; exit code 1 if any is corrupt
    Verify {
        /// The backup directory
        dir: PathBuf,
    },
}

#[derive(Args)]
pub(super) struct RestoreArgs {
    /// The backup directory
    pub(super) backup: PathBuf,
    /// One empty directory for each data directory in the backup, the primary one first
    #[arg(required = true, value_name = "DIR")]
    pub(super) directories: Vec<PathBuf>,
    /// Number of the backup to restore [default: the latest]
    #[arg(long, value_name = "N")]
    pub(super) number: Option<u64>,
    /// Also restore the node's identity; use only if the original node will never run again
    #[arg(long)]
    pub(super) keep_identity: bool,
}

#[derive(Args)]
pub(super) struct MoveArgs {
    /// The database
    pub(super) name: DatabaseName,
    /// One of the node's data directories
    #[arg(long, value_name = "DIR")]
    pub(super) to: PathBuf,
    #[command(flatten)]
    pub(super) run: RunArgs,
}

#[derive(Args)]
pub(super) struct ExportArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    pub(super) prefix: String,
    /// Export all siblings with their dots, stamps and expiry; importing recreates them as siblings
    #[arg(long, conflicts_with = "data_dir")]
    pub(super) siblings: bool,
    #[command(flatten)]
    pub(super) read: ReadArgs,
    #[command(flatten)]
    pub(super) source: SourceArgs,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_single_and_combined_units() {
        for (text, ms) in [
            ("0s", 0),
            ("1000ms", 1_000),
            ("007s", 7_000),
            ("15m", 900_000),
            ("12h", 43_200_000),
            ("7d", 604_800_000),
            ("1h30m", 5_400_000),
            ("1.5s", 1_500),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "5", "-5s", "5M", "10us", "18446744073709551615s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
