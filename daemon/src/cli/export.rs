//! The `export` command. Fields are declared in the order in which they are printed.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use kvdb_client::api::Sibling;
use kvdb_client::{Key, ListOptions, ReadOptions, Record};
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
    /// Only keys below this prefix; exit code 1 if there are none [default: all keys]
    prefix: Option<String>,
    /// Give every line the field "siblings", with dots and stamps, in place of "value"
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

/// The line of one key.
#[derive(Default, Serialize)]
struct KeyLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<Encoding>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    key: String,
    /// Set in the first line. It has no line of its own, since programs expect a key in every line but the last.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kvdb_export: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<Siblings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Siblings {
    Listed([Winner; 1]),
    /// The winner is first.
    Read(Vec<Sibling>),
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
    let options = list::options(args.prefix.as_deref().unwrap_or("/"), None, &args.read)?;
    let source = if args.backup.is_empty() {
        Source::open(&args.source)?
    } else {
        Source::Directory(stored_backup::open(
            &args.backup,
            args.number,
            &args.source.client.db,
        )?)
    };
    let mut output = BufWriter::new(std::io::stdout().lock());
    let mut progress = OutputProgress::new(|| Progress::items("exporting", "keys"));
    let mut is_first = true;
    let end = source.for_each(&options, |record, listed| {
        progress.advance(1);
        let siblings = read_siblings(&source, &record, &options.read)?;
        let mut line = if args.siblings {
            siblings_line(listed, siblings)?
        } else {
            value_line(record, siblings)?
        };
        line.kvdb_export = std::mem::take(&mut is_first);
        write_line(&mut output, &line)
    })?;
    drop(progress);
    if end.count == 0 {
        let message = format!(
            "nothing was exported; {}",
            why_empty(args, &source, &options)
        );
        // Without an end record, an import of the output fails too.
        if args.prefix.is_some() {
            return Err(Failure::absent(message));
        }
        note(message);
    }
    write_line(&mut output, &Trailer::End { count: end.count })?;
    output.flush().map_err(|error| Failure::output(&error))
}

fn why_empty(args: &ExportArgs, source: &Source, options: &ListOptions) -> String {
    let prefix = &options.prefix;
    let is_served = |database| is_key(database, prefix, &options.read);
    if Path::new(prefix).extension().is_some()
        && !is_stored_key(source, prefix)
        && !source.database().is_some_and(is_served)
    {
        format!(
            "no keys below {prefix}: the argument is a key prefix; to write a file, use `kvdb export > FILE`"
        )
    } else if is_stored_key(source, prefix) {
        format!(
            "{prefix} is a key, but a prefix covers only the keys below it; export its parent, and keep that key's line"
        )
    } else if let Source::Directory(stored) = source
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
    }
}

/// Whether a backup or a data directory has a key with this path.
fn is_stored_key(source: &Source, path: &str) -> bool {
    let (Source::Directory(stored), Ok(key)) = (source, Key::parse(path)) else {
        return false;
    };
    stored.siblings(&key).is_ok_and(|found| !found.is_empty())
}

/// All values of a key that was listed with several. Empty if the listed value is to be exported: it is the only one, or the key
/// was deleted since the listing began.
fn read_siblings(
    source: &Source,
    record: &Record,
    read: &ReadOptions,
) -> Result<Vec<Sibling>, Failure> {
    let (Some(key), Some(2..)) = (&record.key, record.siblings) else {
        return Ok(Vec::new());
    };
    let key = Key::parse(key).map_err(Failure::retry)?;
    match source {
        Source::Server(database) => Ok(database.siblings(&key, read)?.siblings.clone()),
        Source::Directory(stored) => stored.siblings(&key),
    }
}

/// A line with the winner, and with all siblings if they differ.
fn value_line(record: Record, siblings: Vec<Sibling>) -> Result<KeyLine, Failure> {
    let (Some(key), Some(encoding), Some(value)) = (record.key, record.encoding, record.value)
    else {
        return Err(Failure::retry(
            "the listing contains a record without a key or value",
        ));
    };
    let mut line = KeyLine {
        encoding: Some(encoding),
        expires_ms: record.expires_ms,
        key,
        value: Some(value),
        ..KeyLine::default()
    };
    // The siblings were read after the listing, so their winner may be a newer one.
    if let Some(winner) = siblings.first() {
        line.encoding = Some(winner.encoding);
        line.expires_ms = winner.expires_ms;
        line.value = Some(winner.value.clone());
        let differs = |sibling: &Sibling| {
            sibling.value != winner.value
                || sibling.encoding != winner.encoding
                || sibling.expires_ms != winner.expires_ms
        };
        if siblings.iter().any(differs) {
            line.siblings = Some(Siblings::Read(siblings));
        }
    }
    Ok(line)
}

/// A line of `--siblings`.
fn siblings_line(listed: &[u8], siblings: Vec<Sibling>) -> Result<KeyLine, Failure> {
    let record = list::details(listed)?;
    let siblings = if siblings.is_empty() {
        Siblings::Listed([Winner {
            dot: record.dot,
            encoding: record.encoding,
            expires_ms: record.expires_ms,
            stamp: record.stamp,
            value: record.value,
        }])
    } else {
        Siblings::Read(siblings)
    };
    Ok(KeyLine {
        key: record.key,
        siblings: Some(siblings),
        ..KeyLine::default()
    })
}

fn write_line(output: &mut impl Write, line: &impl Serialize) -> Result<(), Failure> {
    serde_json::to_vec(line)
        .map_err(std::io::Error::from)
        .and_then(|json| output.write_all(&printable_json(&json)))
        .and_then(|()| output.write_all(b"\n"))
        .map_err(|error| Failure::output(&error))
}
