//! The list of commands. Each command declares its arguments in the module that runs it.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use super::{
    backup, batch, car, compact, console, counter, dag, database, export, file, fleet, groups,
    help, import, invite, key, lint, list, lock, node, purge, quarantine, recover, relay, replicas,
    resolve, salvage, serve, server_flags, siblings, status, test_cluster, token, trash, tree,
    undo, verify, wait, watch,
};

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
    Init(serve::InitArgs),
    /// Run a standalone peer, which admits no node without a ticket
    #[command(after_help = help::PEER, mut_arg("fleet.name", |name| name.visible_alias("name")))]
    Peer(Box<serve::RunArgs>),
    /// Run a relay, which connects peers on different networks
    #[command(after_help = relay::HELP)]
    Relay(relay::RelayArgs),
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
    /// Remove this peer's copy of a database and its trash; the other peers keep theirs
    Unsubscribe(groups::UnsubscribeArgs),
    /// List a database's subscribers, remove one or make it read-only
    #[command(after_help = groups::SUBSCRIBERS)]
    Subscribers(groups::SubscribersArgs),
    /// Run a node of a fleet: found one, join one, or restart
    #[command(after_help = help::UP)]
    Up(Box<serve::UpArgs>),
    /// Print an invitation with which another node can join the fleet
    #[command(after_help = invite::EXAMPLES)]
    Invite(invite::InviteArgs),
    /// Run a node as its settings describe it, without the defaults of `peer` or `up`
    #[command(after_help = help::RUN)]
    Run(Box<serve::RunArgs>),
    /// Write a value from an argument, a file or standard input
    #[command(after_help = help::PUT)]
    Put(key::PutArgs),
    /// Print a key's value; a pipe or file gets its exact bytes
    #[command(after_help = help::GET)]
    Get(key::GetArgs),
    /// Change when a key expires, without rewriting its value
    Touch(key::TouchArgs),
    /// Delete a key
    #[command(visible_alias = "del")]
    Rm(key::RmArgs),
    /// Store, download, list or delete files of up to 16 GiB
    #[command(subcommand, arg_required_else_help = false, after_help = file::EXAMPLES)]
    File(file::FileCommand),
    /// List the deleted and replaced values that this node keeps
    #[command(after_help = trash::EXAMPLES)]
    Trash(trash::TrashArgs),
    /// Put back a deleted or replaced value, or all those below a prefix
    #[command(after_help = undo::EXAMPLES)]
    Undo(undo::UndoArgs),
    /// Delete a key or prefix and erase its values from every node's disk
    #[command(after_help = purge::EXAMPLES)]
    Purge(purge::PurgeArgs),
    /// List keys below a prefix
    #[command(after_help = help::LS)]
    Ls(list::LsArgs),
    /// Show the keys below a prefix as a tree
    Tree(tree::TreeArgs),
    /// Count the keys below a prefix
    Count(list::CountArgs),
    /// Find key layouts that can lose or hide data
    Lint(lint::LintArgs),
    /// Stream changes below a prefix or to one key, one per line
    #[command(after_help = help::WATCH)]
    Watch(watch::WatchArgs),
    /// Apply JSON ops atomically, one op per input line
    #[command(after_help = help::BATCH)]
    Batch(batch::BatchArgs),
    /// Read or add to a counter that stays exact across disconnected nodes
    #[command(subcommand, arg_required_else_help = false, after_help = counter::EXAMPLES)]
    Counter(counter::CounterCommand),
    /// Run a command while holding a lock
    #[command(after_help = lock::EXAMPLES)]
    Lock(lock::LockArgs),
    /// Show all live values of a key, winner first
    Siblings(siblings::SiblingsArgs),
    /// List keys with unresolved concurrent writes
    Conflicts(list::ConflictsArgs),
    /// Replace a key's concurrent values with one
    Resolve(resolve::ResolveArgs),
    /// Show which node changed a key and when, as far as history is retained
    History(dag::HistoryArgs),
    /// Show a database's latest blocks; concurrent writers leave several
    Heads(dag::HeadsArgs),
    /// Read a block by its CID, or export and import blocks as CAR files
    #[command(subcommand, arg_required_else_help = false, after_help = car::EXAMPLES)]
    Dag(car::DagCommand),
    /// Show the node's addresses, databases and peers
    Status(status::StatusArgs),
    /// Open the node's web console in a browser, signed in if the node is yours
    Console(console::ConsoleArgs),
    /// List the connected peers or those that history is kept for, or connect to one
    Peers(node::PeersArgs),
    /// Create, list or revoke API tokens
    #[command(subcommand, arg_required_else_help = false, after_help = token::EXAMPLES)]
    Token(token::TokenCommand),
    /// List or dismiss the files of values that repairs and rollbacks have saved
    Salvage(salvage::SalvageArgs),
    /// Show or discard blocks that cannot be merged
    Quarantine(quarantine::QuarantineArgs),
    /// The same as `kvdb peers --known`
    #[command(hide = true)]
    KnownPeers(quarantine::KnownPeersArgs),
    /// Discard unneeded history and reclaim disk space
    Compact(compact::CompactArgs),
    /// Back up a running node, or verify backups
    #[command(after_help = help::BACKUP)]
    Backup(backup::BackupArgs),
    /// Restore data directories from a backup
    #[command(after_help = help::BACKUP)]
    Restore(backup::RestoreArgs),
    /// Check stored data for corruption (exit code 1 if found)
    #[command(after_help = help::VERIFY)]
    Verify(verify::VerifyArgs),
    /// Delete a database from the node, or from its whole fleet
    Drop(database::DropArgs),
    /// Create, list, configure, drop or move databases
    #[command(visible_alias = "database", after_help = help::DB)]
    Db(database::DbArgs),
    /// List databases with their state, key count, digest and id
    Databases(server_flags::ShowArgs),
    /// List, add or forget fleet members
    #[command(after_help = help::MEMBERS)]
    Members(fleet::MembersArgs),
    /// List edge replicas, change their grants or remove them
    Replicas(replicas::ReplicasArgs),
    /// Show the desired and actual holders of databases
    Placement(fleet::PlacementArgs),
    /// The claims of `kvdb placement` alone
    #[command(hide = true)]
    Claims(server_flags::ShowArgs),
    /// Move all databases off a member
    #[command(after_help = help::MEMBERS)]
    Drain(fleet::DrainArgs),
    /// Recover a fleet that has lost members or disks
    #[command(subcommand, arg_required_else_help = false)]
    Fleet(recover::FleetCommand),
    /// Wait for a write to replicate or a peer to catch up
    #[command(after_help = help::WAIT)]
    Wait(wait::WaitArgs),
    /// Load JSON, CSV, configuration files, a directory, or an export from kvdb, Consul or etcd
    #[command(after_help = help::IMPORT)]
    Import(import::ImportArgs),
    /// Print the keys and values below a prefix as NDJSON
    #[command(after_help = help::EXPORT)]
    Export(export::ExportArgs),
    /// Run temporary nodes for a test, and inject the faults named on standard input
    #[command(after_help = help::TEST_CLUSTER)]
    TestCluster(test_cluster::TestClusterArgs),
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
