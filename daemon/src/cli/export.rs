//! The `export` command. Fields are declared in the order in which they are printed.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use kvdb_client::api::KeyRecord;
use kvdb_client::{Key, ListOptions, ReadOptions};
use serde::Serialize;

use super::failure::Failure;
use super::hints::{empty_prefix, is_key};
use super::list::{self, Source};
use super::output::{note, printable_json};
use super::progress::{OutputProgress, Progress};
use super::read_flags::ReadArgs;
use super::server_flags::SourceArgs;
use super::stored_backup;
use crate::encoding::Encoding;

#[derive(Args)]
pub(super) struct ExportArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Export all siblings with their dots, stamps and expiry; importing recreates them as siblings
    #[arg(long)]
    siblings: bool,
    /// Read this backup directory instead of calling a server; repeat it if several members hold the partitions
    #[arg(long, value_name = "DIR", conflicts_with = "data_dir")]
    backup: Vec<PathBuf>,
    /// Number of the backup to read [default: the latest]
    #[arg(long, value_name = "N", requires = "backup")]
    number: Option<u64>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Serialize)]
struct ValueLine {
    encoding: Encoding,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    key: String,
    value: String,
}

#[derive(Serialize)]
struct SiblingsLine<'a, T> {
    key: &'a str,
    siblings: &'a [T],
}

/// A sibling taken from the listing, which has no authors.
#[derive(Serialize)]
struct Winner {
    dot: String,
    encoding: Option<Encoding>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    stamp: String,
    value: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Trailer {
    End { count: usize },
}

/// `kvdb export`
pub(super) fn export(args: &ExportArgs) -> Result<(), Failure> {
    let options = list::options(&args.prefix, None, &args.read)?;
    let source = if args.backup.is_empty() {
        Source::open(&args.source)?
    } else {
        Source::Directory(stored_backup::open(
            &args.backup,
            args.number,
            &args.source.client.db,
        )?)
    };
    let mut keys_with_siblings = 0;
    let mut output = BufWriter::new(std::io::stdout().lock());
    let mut progress = OutputProgress::new(|| Progress::items("exporting", "keys"));
    let end = source.for_each(&options, |record, line| {
        progress.advance(1);
        if args.siblings {
            return write_siblings(&mut output, &source, &options.read, list::details(line)?);
        }
        keys_with_siblings += usize::from(record.siblings > Some(1));
        let (Some(key), Some(encoding), Some(value)) = (record.key, record.encoding, record.value)
        else {
            return Err(Failure::retry(
                "the listing contains a record without a key or value",
            ));
        };
        let line = ValueLine {
            encoding,
            expires_ms: record.expires_ms,
            key,
            value,
        };
        write_line(&mut output, &line)
    })?;
    if end.count == 0 {
        let prefix = &options.prefix;
        let is_served = |database| is_key(database, prefix, &options.read);
        let cause = if Path::new(prefix).extension().is_some()
            && !is_stored_key(&source, prefix)
            && !source.database().is_some_and(is_served)
        {
            format!(
                "no keys below {prefix}: the argument is a key prefix; to write a file, use `kvdb export --siblings > FILE`"
            )
        } else if is_stored_key(&source, prefix) {
            format!(
                "{prefix} is a key, but a prefix covers only the keys below it; export its parent, and keep that key's line"
            )
        } else if let Source::Directory(stored) = &source
            && let Ok(names) = stored.other_names()
            && names.len() > 1
        {
            format!(
                "no keys below {prefix} in database {}; check the prefix, or choose another of [{}] with --db",
                args.source.client.db,
                names.join(", ")
            )
        } else {
            empty_prefix(
                source.database(),
                &args.source.client,
                prefix,
                &options.read,
                "kvdb get",
            )
        };
        note(format!("nothing was exported; {cause}"));
    }
    write_line(&mut output, &Trailer::End { count: end.count })?;
    output.flush().map_err(|error| Failure::output(&error))?;
    drop(progress);
    if keys_with_siblings > 0 {
        warn_of_conflicts(&source, options, keys_with_siblings);
    }
    Ok(())
}

/// Whether a backup or a data directory has a key with this path.
fn is_stored_key(source: &Source, path: &str) -> bool {
    let (Source::Directory(stored), Ok(key)) = (source, Key::parse(path)) else {
        return false;
    };
    stored.siblings(&key).is_ok_and(|found| !found.is_empty())
}

/// A listing does not show whether a key's siblings differ, so this takes a second one.
fn warn_of_conflicts(source: &Source, mut options: ListOptions, keys_with_siblings: usize) {
    options.conflicts = true;
    options.keys_only = true;
    let count = match source.for_each(&options, |_, _| Ok(())) {
        Ok(end) if end.count == 0 => return,
        Ok(end) => end.count.to_string(),
        Err(_) => format!("up to {keys_with_siblings}"),
    };
    note(format!(
        "warning: this export omits the losing values of {count} key(s) in conflict; add --siblings to keep them"
    ));
}

fn write_siblings(
    output: &mut impl Write,
    source: &Source,
    read: &ReadOptions,
    record: KeyRecord,
) -> Result<(), Failure> {
    let key = &record.key;
    if record.siblings != 1 {
        let parsed = Key::parse(key).map_err(Failure::retry)?;
        let siblings = &match source {
            Source::Server(database) => database.siblings(&parsed, read)?.siblings.clone(),
            Source::Directory(stored) => stored.siblings(&parsed)?,
        };
        // A key that was deleted since the listing began keeps its listed value.
        if !siblings.is_empty() {
            return write_line(output, &SiblingsLine { key, siblings });
        }
    }
    let siblings = &[Winner {
        dot: record.dot,
        encoding: record.encoding,
        expires_ms: record.expires_ms,
        stamp: record.stamp,
        value: record.value,
    }];
    write_line(output, &SiblingsLine { key, siblings })
}

fn write_line(output: &mut impl Write, line: &impl Serialize) -> Result<(), Failure> {
    serde_json::to_vec(line)
        .map_err(std::io::Error::from)
        .and_then(|json| output.write_all(&printable_json(&json)))
        .and_then(|()| output.write_all(b"\n"))
        .map_err(|error| Failure::output(&error))
}
