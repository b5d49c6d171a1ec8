//! The `export` command. Fields are declared in the order in which they are printed.

use std::io::{BufWriter, Write};
use std::path::Path;

use clap::Args;
use kvdb_client::api::KeyRecord;
use kvdb_client::{Database, Key, ReadOptions};
use serde::Serialize;

use super::failure::Failure;
use super::hints::empty_prefix;
use super::list;
use super::output::{note, printable_json};
use super::progress::{OutputProgress, Progress};
use super::read_flags::ReadArgs;
use super::server_flags::SourceArgs;
use crate::encoding::Encoding;

#[derive(Args)]
pub(super) struct ExportArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Export all siblings with their dots, stamps and expiry; importing recreates them as siblings
    #[arg(long, conflicts_with = "data_dir")]
    siblings: bool,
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
    let source = list::Source::open(&args.source)?;
    let mut output = BufWriter::new(std::io::stdout().lock());
    let mut progress = OutputProgress::new(|| Progress::items("exporting", "keys"));
    let end = source.for_each(&options, |record, line| {
        progress.advance(1);
        if let Some(database) = source.database().filter(|_| args.siblings) {
            return write_siblings(&mut output, database, &options.read, list::details(line)?);
        }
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
        let cause = if Path::new(prefix).extension().is_some() {
            format!(
                "no keys below {prefix}: the argument is a key prefix; to write a file, use `kvdb export > FILE`"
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
    output.flush().map_err(|error| Failure::output(&error))
}

fn write_siblings(
    output: &mut impl Write,
    database: &Database,
    read: &ReadOptions,
    record: KeyRecord,
) -> Result<(), Failure> {
    let key = &record.key;
    if record.siblings != 1 {
        let found = database.siblings(&Key::parse(key).map_err(Failure::retry)?, read)?;
        let siblings = &found.siblings;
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
