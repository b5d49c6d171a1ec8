//! The `backup` and `restore` commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use kvdb::backup::{RestoreOptions, verify as verify_it};
use kvdb::internal::restore_while;
use kvdb::internal::sharing::shared_databases;
use kvdb::{BackupError, BackupInfo, PeerId};
use kvdb_platform::paths::is_absolute_anywhere;
use kvdb_platform::signals::{Interruption, die_of};

use super::failure::{Exit, Failure};
use super::output::{fields, is_terminal, note, print};
use super::progress::Progress;
use super::recover::UNDONE;
use super::server_flags::ServerArgs;
use super::shell::quote;
use super::stored::{self, Origin};
use super::table::{Size, Table, date};
use crate::config::with_restored_paths;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// Backup directory on the node's machine; initialized if empty or missing
    #[arg(required = true)]
    dir: Option<PathBuf>,
    /// Number of this store's backups to keep, including this one [default: 7]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Subcommand)]
pub(super) enum BackupCommand {
    /// Check the hash and checksums of every file in every backup; exit code 1 if any is corrupt
    Verify {
        /// The backup directory
        dir: PathBuf,
    },
}

#[derive(Args)]
pub(super) struct RestoreArgs {
    /// The backup directory
    backup: PathBuf,
    /// One empty directory for each data directory in the backup, the primary one first
    #[arg(required = true, value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// Number of the backup to restore; required if several stores have backups there [default: the latest]
    #[arg(long, value_name = "N")]
    number: Option<u64>,
    /// Also restore the node's identity; use only if the original node will never run again
    #[arg(long)]
    keep_identity: bool,
}

/// `kvdb backup`
pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    if let Some(BackupCommand::Verify { dir }) = &args.command {
        return verify(dir);
    }
    let dir = args
        .dir
        .as_deref()
        .ok_or_else(|| Failure::bad_input("missing backup directory; run `kvdb backup DIR`"))?;
    // The node may run on another system.
    let dir = if dir.to_str().is_some_and(is_absolute_anywhere) {
        dir.to_owned()
    } else {
        std::path::absolute(dir).map_err(Failure::bad_input)?
    };
    let to = dir
        .to_str()
        .ok_or_else(|| Failure::bad_input("the directory's name is not UTF-8"))?;
    let client = args.server.one()?.client()?;
    let mut warning = None;
    let warn = |text| warning = Some(text);
    let done =
        client.backup_with_warnings(to, args.keep, Progress::bytes("copying").callback(), warn)?;
    if is_terminal() {
        print(format!(
            "backup {}: {}, {} copied",
            done.backup,
            amount(done.files, done.bytes),
            Size(done.copied_bytes)
        ))?;
    } else {
        print(fields!(done => backup, files, bytes, copied_bytes))?;
    }
    warning.map_or(Ok(()), |warning| Err(Failure::absent(warning)))
}

fn amount(files: impl std::fmt::Display, bytes: u64) -> String {
    if is_terminal() {
        format!("{} in {files} files", Size(bytes))
    } else {
        format!("files={files} bytes={bytes}")
    }
}

pub(super) fn progress(action: &str) -> impl FnMut(kvdb::BackupProgress) + use<> {
    let progress = Progress::bytes(action);
    move |at| progress.set(at.bytes, at.of)
}

fn verify(dir: &Path) -> Result<(), Failure> {
    let verified = verify_it(dir, &mut progress("verifying")).map_err(failure)?;
    // A first backup that fails leaves such a directory.
    if verified.backups.is_empty() && verified.damages.is_empty() {
        return Err(Failure::absent(format!(
            "{} holds no backup; take one with `kvdb backup`",
            dir.display()
        )));
    }
    let mut table =
        is_terminal().then(|| Table::new([">BACKUP", "TAKEN", "NODE", ">DIRECTORIES", "SIZE"]));
    for backup in &verified.backups {
        let number = backup.number;
        let taken = backup.taken_ms;
        let peer = &backup.peer_id;
        let directories = backup.directories.len();
        let size = amount(backup.files, backup.bytes);
        match &mut table {
            Some(table) => table.row([&number, &date(Some(taken)), peer, &directories, &size])?,
            None => print(format!(
                "backup {number} taken_ms={taken} peer={peer} directories={directories} {size}"
            ))?,
        }
    }
    table.iter_mut().try_for_each(Table::flush)?;
    verified
        .damages
        .iter()
        .try_for_each(|damage| print(format!("  {damage}")))?;
    match verified.damages.len() {
        0 => print(format!("sound: {}", amount(verified.files, verified.bytes))),
        some => Err(Failure::absent(format!(
            "{some} of {} files are corrupt",
            verified.files
        ))),
    }
}

/// `kvdb restore`
pub(super) fn restore(args: &RestoreArgs) -> Result<ExitCode, Failure> {
    let options = RestoreOptions {
        number: args.number,
        keep_identity: args.keep_identity,
    };
    let interruption = Interruption::defer()
        .map_err(|error| Failure::retry(format!("cannot wait for signals: {error}")))?;
    let mut show = progress("restoring");
    let absolute = args.directories.iter().map(std::path::absolute);
    let absolute = absolute
        .collect::<Result<Vec<_>, _>>()
        .map_err(Failure::bad_input)?;
    let adapt = |config: &str| with_restored_paths(config, &absolute);
    let restored = restore_while(
        &args.backup,
        &args.directories,
        &options,
        Some(&adapt),
        &mut |at| {
            show(at);
            interruption.signal().is_none()
        },
    );
    drop(show);
    if let (Err(BackupError::GivenUp), Some(signal)) = (&restored, interruption.signal()) {
        note(
            "the restore was interrupted, and its files were removed; run it again before you start the node",
        );
        return Ok(die_of(signal));
    }
    let restored = restored.map_err(failure)?;
    let identity = if args.keep_identity {
        "the node's own"
    } else {
        "a new one at the first start"
    };
    let taken = date(Some(restored.taken_ms));
    note(format!(
        "unless a peer has them, this undoes the changes since {taken}, including {UNDONE}"
    ));
    let origin = origin(args);
    if origin.is_none_or(|it| it == Origin::Standalone) {
        note(
            "on a standalone peer, it may also bring a removed subscriber back, which then reads new values until a peer that knows of the removal connects, or return this node to a group that it has left; check `kvdb subscribers NAME` for each shared database, and repeat the removal or the move",
        );
    }
    note(
        "peers that have later deletes repeat them here; to get deleted keys back, run `kvdb export PREFIX --db NAME --backup DIR` and import the result (see \"Undo a mistaken delete\" in docs/operations/backup.md)",
    );
    origin
        .and_then(|it| next_step(args, it, &restored))
        .into_iter()
        .for_each(note);
    new_machine_advice(args, &restored)
        .into_iter()
        .for_each(note);
    let size = amount(restored.files, restored.bytes);
    print(format!(
        "backup {} restored {size} identity: {identity}",
        restored.number
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// The kind of node that was restored.
fn origin(args: &RestoreArgs) -> Option<Origin> {
    let stores: Result<Vec<_>, _> = args.directories.iter().map(|it| stored::open(it)).collect();
    Origin::of(&stores.ok()?).ok()
}

/// How to start the restored node.
fn next_step(args: &RestoreArgs, origin: Origin, restored: &BackupInfo) -> Option<String> {
    let join = "KVDB_FLEET_JOIN=INVITATION kvdb up";
    let (command, more) = match (origin, args.keep_identity) {
        (Origin::Standalone, _) => ("kvdb peer", ", or `kvdb run` if the node used that"),
        (Origin::Member | Origin::ListedMember, true) => ("kvdb up", ""),
        (Origin::Member, false) => (
            join,
            " with an invitation from `kvdb invite`; if the fleet no longer runs, restore into an empty directory with --keep-identity instead",
        ),
        (Origin::ListedMember, false) => (
            "kvdb init",
            ", which prints the new peer id for fleet.members",
        ),
        (Origin::EdgeReplica, _) => (join, " with an invitation from `kvdb invite --replica`"),
    };
    let dir = quote(&args.directories.first()?.to_string_lossy());
    let config = if restored.has_config {
        "kvdb.toml was restored with the new data paths, but without any key or certificate file that it names"
    } else {
        "the backup does not include the node's configuration"
    };
    Some(format!(
        "next, run `{command} --data-dir {dir}`{more}; {config}"
    ))
}

/// What a peer loses with its identity, and the commands that avoid it.
fn new_machine_advice(args: &RestoreArgs, restored: &BackupInfo) -> Option<String> {
    let home = args.directories.first().filter(|_| !args.keep_identity)?;
    let (effect, remedy) = outside_groups(home, restored.peer_id.parse().ok()?)?;
    let word = |path: &PathBuf| quote(&path.to_string_lossy());
    let directories: Vec<_> = args.directories.iter().map(word).collect();
    let directories = directories.join(" ");
    Some(format!(
        "{effect}. If this machine replaces the original, which will never run again, delete {directories} and run \
         `kvdb restore {} {directories} --number {} --keep-identity` before you start the peer. Otherwise {remedy}",
        word(&args.backup),
        restored.number
    ))
}

/// If the stopped node `old` shares databases by tickets: what a new identity does to them, and how the node returns to their groups.
pub(super) fn outside_groups(directory: &Path, old: PeerId) -> Option<(String, String)> {
    let names = shared_databases(&stored::open(directory).ok()?, old);
    let (name, each) = match &names[..] {
        [] => return None,
        [name] => (name.as_str(), ""),
        _ => ("NAME", ", for each database"),
    };
    let names: Vec<_> = names.iter().map(kvdb::DatabaseName::as_str).collect();
    Some((
        format!(
            "under a new identity, this node can neither write nor sync {}",
            names.join(", ")
        ),
        format!(
            "run `kvdb share {name}` on the group's owner, and `kvdb subscribe TICKET --merge` here{each}"
        ),
    ))
}

/// A line of the list from which a user chooses a backup.
fn describe(backup: &BackupInfo) -> String {
    let stores: Vec<_> = backup
        .stores
        .iter()
        .map(|it| format!("{:.8}", it.to_string()))
        .collect();
    format!(
        "backup {}: taken {}, {}, store {} of node {}",
        backup.number,
        date(Some(backup.taken_ms)),
        Size(backup.bytes),
        stores.join("+"),
        backup.peer_id
    )
}

pub(super) fn failure(error: BackupError) -> Failure {
    if let BackupError::SeveralStores { backups, .. } = &error {
        backups.iter().map(describe).for_each(note);
        return Failure::bad_input(format!("{error}, with --number N"));
    }
    let exit = match &error {
        BackupError::Io { .. } | BackupError::Busy { .. } | BackupError::Store { .. } => {
            Exit::Retry
        }
        BackupError::NoSuchBackup { .. } => Exit::Absent,
        _ => Exit::BadInput,
    };
    Failure::new(exit, error)
}
