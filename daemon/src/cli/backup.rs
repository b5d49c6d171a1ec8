//! The `backup` and `restore` commands.

use std::path::Path;

use kvdb::BackupError;
use kvdb::backup::{RestoreOptions, restore as restore_it, verify as verify_it};

use super::args::{BackupArgs, BackupCommand, RestoreArgs};
use super::failure::{Exit, Failure};
use super::output::{fields, print};
use super::progress::Progress;

/// `kvdb backup`
pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    if let Some(BackupCommand::Verify { dir }) = &args.command {
        return verify(dir);
    }
    let dir = args
        .dir
        .as_deref()
        .ok_or_else(|| Failure::bad_input("missing backup directory; run `kvdb backup DIR`"))?;
    let dir = std::path::absolute(dir).map_err(Failure::bad_input)?;
    let to = dir
        .to_str()
        .ok_or_else(|| Failure::bad_input("the directory's name is not UTF-8"))?;
    let client = args.server.one()?.client()?;
    let done = client.backup(to, args.keep, Progress::bytes("copying").callback())?;
    print(fields!(done => backup, files, bytes, copied_bytes))
}

fn progress(action: &str) -> impl FnMut(kvdb::BackupProgress) + use<> {
    let progress = Progress::bytes(action);
    move |at| progress.set(at.bytes, at.of)
}

fn verify(dir: &Path) -> Result<(), Failure> {
    let verified = verify_it(dir, &mut progress("verifying")).map_err(failure)?;
    for backup in &verified.backups {
        let (number, taken, peer) = (backup.number, backup.taken_ms, &backup.peer_id);
        let (directories, files, bytes) = (backup.directories.len(), backup.files, backup.bytes);
        print(format!(
            "backup {number} taken_ms={taken} peer={peer} directories={directories} files={files} bytes={bytes}"
        ))?;
    }
    verified
        .damages
        .iter()
        .try_for_each(|damage| print(format!("  {damage}")))?;
    match verified.damages.len() {
        0 => print(format!(
            "sound: files={} bytes={}",
            verified.files, verified.bytes
        )),
        some => Err(Failure::new(
            Exit::Absent,
            format!("{some} of {} files are corrupt", verified.files),
        )),
    }
}

/// `kvdb restore`
pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let options = RestoreOptions {
        number: args.number,
        keep_identity: args.keep_identity,
    };
    let restored = restore_it(
        &args.backup,
        &args.directories,
        &options,
        &mut progress("restoring"),
    )
    .map_err(failure)?;
    let identity = if args.keep_identity {
        "the node's own"
    } else {
        "a new one at the first start"
    };
    let (number, files, bytes) = (restored.number, restored.files, restored.bytes);
    print(format!(
        "backup {number} restored files={files} bytes={bytes} identity: {identity}"
    ))
}

fn failure(error: BackupError) -> Failure {
    let exit = match &error {
        BackupError::Io { .. } | BackupError::Busy { .. } | BackupError::Store { .. } => {
            Exit::Retry
        }
        BackupError::NoSuchBackup { .. } => Exit::Absent,
        _ => Exit::BadInput,
    };
    Failure::new(exit, error)
}
