//! `kvdb watch --db PATTERN`: prints the events of many databases, and keeps their cursors in a file.

use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use kvdb::Prefix;
use kvdb_client::DatabasesWatchOptions;
use kvdb_client::api::{DatabaseCursors, DatabaseEvent};
use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::output::{is_file, is_terminal, note, print, print_json};
use super::watch::{WatchArgs, detail};

/// The contents of the file. Cursors are valid only for the prefix that they were issued for.
#[derive(Serialize, Deserialize)]
struct Saved {
    prefix: String,
    #[serde(flatten)]
    cursors: DatabaseCursors,
}

pub(super) fn watch(args: &WatchArgs, prefix: &Prefix) -> Result<(), Failure> {
    check_flags(args)?;
    let file = args.cursors.as_deref();
    let prefix = prefix.as_str();
    let mut saved = file.map(|it| load(it, prefix)).transpose()?.flatten();
    let mut options = DatabasesWatchOptions::default();
    prefix.clone_into(&mut options.prefix);
    options.resume.clone_from(&saved);
    options.list = args.list;
    options.keys_only = !args.json && !is_terminal();
    let mut watch = args.server.client()?.watch_databases(&args.db, options)?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let event = watch.next()?;
        match (event.event.as_str(), &event.database, &event.error) {
            ("checkpoint", ..) => {}
            ("ready", ..) => note(format!(
                "following {} databases",
                watch.cursors().cursors.len()
            )),
            (_, None, Some(error)) => note(format!("{}; resuming", error.detail)),
            (_, Some(name), Some(error)) => {
                note(format!("cannot read {name}: {}; retrying", error.detail));
            }
            _ => {
                show(&event, args.json)?;
                left -= 1;
            }
        }
        // Events are printed before their cursors are saved, so a crash can only repeat them.
        if let Some(file) = file
            && (left == 0 || event.database.is_none())
            && saved.as_ref() != Some(watch.cursors())
        {
            let cursors = saved.insert(watch.cursors().clone()).clone();
            let prefix = prefix.to_owned();
            save(file, &Saved { prefix, cursors }).map_err(|error| {
                Failure::bad_input(format!("cannot write {}: {error}", file.display()))
            })?;
        }
    }
    Ok(())
}

/// Refuses the first flag that needs a watch of one database.
fn check_flags(args: &WatchArgs) -> Result<(), Failure> {
    let read = args.read.options();
    let flags = [
        ("--key", args.key.is_some()),
        ("--from", args.from.is_some()),
        ("--siblings", args.siblings),
        ("--stale", read.stale),
        ("--confirmed", read.confirmed),
        ("--deadline", read.deadline.is_some()),
    ];
    let Some((flag, _)) = flags.into_iter().find(|(_, is_given)| *is_given) else {
        return Ok(());
    };
    Err(Failure::bad_input(if !args.db.contains('*') {
        format!("{flag} cannot be used with --cursors; omit one of them")
    } else if args.from.is_some() {
        "--from needs a single database; resume a pattern with --cursors FILE instead".to_owned()
    } else {
        format!("{flag} needs a single database; omit it, or give --db a name without *")
    }))
}

fn show(event: &DatabaseEvent, json: bool) -> Result<(), Failure> {
    if json {
        return print_json(event);
    }
    let detail = detail(
        &event.event,
        event.dot.clone(),
        event.encoding,
        event.value.as_deref(),
    );
    let words = [
        event.database.as_deref(),
        Some(&event.event),
        event.key.as_deref(),
        detail.as_deref(),
    ];
    print(words.into_iter().flatten().collect::<Vec<_>>().join(" "))
}

fn load(file: &Path, prefix: &str) -> Result<Option<DatabaseCursors>, Failure> {
    let unusable = |cause: String| {
        Failure::bad_input(format!("cannot resume from {}: {cause}", file.display()))
    };
    let saved: Saved = match std::fs::read(file) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| unusable(format!("it is not a cursor file ({error})")))?,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(unusable(error.to_string())),
    };
    if saved.prefix != prefix {
        return Err(unusable(format!(
            "it belongs to a watch of the prefix {:?}; use another file",
            saved.prefix
        )));
    }
    Ok(Some(saved.cursors))
}

/// Replaces the file atomically. If a power failure undoes the rename, events repeat.
fn save(file: &Path, saved: &Saved) -> io::Result<()> {
    if is_file() {
        kvdb_platform::terminal::sync_output()?;
    }
    let mut staged = file.as_os_str().to_owned();
    staged.push(".new");
    let mut output = std::fs::File::create(&staged)?;
    output.write_all(&serde_json::to_vec(saved)?)?;
    kvdb_platform::fs::sync_file(&output)?;
    kvdb_platform::fs::rename(staged.as_ref(), file)
}
