//! Opens a database straight from backups, without changing or copying them.

use std::path::{Path, PathBuf};

use kvdb::internal::{LinkedBackup, link_backup};
use kvdb::{BackupError, DatabaseName};
use kvdb_platform::paths::TEMPORARY_VARIABLE;

use super::backup::{failure, progress};
use super::failure::Failure;
use super::output::note;
use super::stored::{self, Origin, Store, StoredDatabase};
use super::table::date;

/// Takes each partition from the first backup that has it, since a member of a large fleet holds only some.
pub(super) fn open(
    backups: &[PathBuf],
    number: Option<u64>,
    name: &DatabaseName,
) -> Result<StoredDatabase, Failure> {
    let scratch = tempfile::Builder::new().prefix("kvdb-backup-").tempdir();
    let scratch = scratch.map_err(|error| {
        Failure::retry(format!(
            "cannot create a directory for links to the backup: {error}; set {TEMPORARY_VARIABLE}"
        ))
    })?;
    let mut stores = Vec::new();
    for (index, backup) in backups.iter().enumerate() {
        let linked = link(backup, number, &scratch.path().join(index.to_string()))?;
        let opened = linked.directories.iter().map(|it| stored::open(it));
        let opened = opened.collect::<Result<Vec<_>, _>>()?;
        announce(backup, &linked, Origin::of(&opened)?);
        let offset = linked.offset;
        stores.extend(opened.into_iter().map(|rocks| Store { rocks, offset }));
    }
    let database = StoredDatabase::among(stores, name, Some(scratch))?;
    if database.is_absent() {
        return Err(Failure::bad_input(format!(
            "the backup has no database {name}; choose one of [{}] with --db, or use the backup of a member that held it",
            database.other_names()?.join(", ")
        )));
    }
    if let Some(part) = database.missing_partition() {
        return Err(Failure::bad_input(format!(
            "partition {part} is not in the backup; repeat --backup with the backups of the other members"
        )));
    }
    Ok(database)
}

fn link(backup: &Path, number: Option<u64>, scratch: &Path) -> Result<LinkedBackup, Failure> {
    link_backup(backup, number, scratch, &mut progress("verifying")).map_err(|error| match error {
        BackupError::NotABackup { .. } => Failure::bad_input(format!(
            "{} holds no backups; give --backup the directory that `kvdb backup` wrote",
            backup.display()
        )),
        BackupError::Damaged { .. } => failure(error)
            .and("; `kvdb backup verify` lists the backups, and --number chooses another"),
        error => failure(error),
    })
}

fn announce(backup: &Path, linked: &LinkedBackup, origin: Origin) {
    let number = linked.info.number;
    let taken = date(Some(linked.info.taken_ms));
    let scope = match origin {
        Origin::Standalone => "",
        _ => "; it lacks the fleet's writes that had not reached this node",
    };
    note(format!(
        "reading backup {number} in {}, taken {taken}{scope}",
        backup.display()
    ));
    if linked.info.is_corrupt {
        note(
            "a database in this backup was already corrupt on the node; use another backup if you can",
        );
    }
}
