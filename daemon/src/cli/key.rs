//! The `put`, `get`, `touch` and `rm` commands.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kvdb::{Dot, Key, Prefix};
use kvdb_client::{Condition, ReadOptions, Written};
use serde::Serialize;

use super::durations::duration;
use super::failure::Failure;
use super::hints::not_found;
use super::input::read_bounded;
use super::output::{is_terminal, note, or, print, print_json, print_value};
use super::read_flags::{AtArgs, ReadArgs};
use super::server_flags::ClientArgs;
use super::siblings::{count_overwritten_losers, for_warning, is_conflict};
use super::write_flags::{ConditionArgs, RequestArgs, WriteArgs};
use crate::encoding::Encoding;
use crate::limits::MAX_VALUE_BYTES;

#[derive(Args)]
pub(super) struct PutArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// The value; read from standard input if omitted or `-`
    value: Option<OsString>,
    /// Read the value from this file; `-` is standard input
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Time to live, such as 250ms, 90s, 1h30m or 7d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
    /// Print the response as JSON, including the dot
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct GetArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// Print a JSON record with key, dot, stamp, encoding and value
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: AtArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct TouchArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// New time to live, such as 250ms, 90s, 1h30m or 7d
    #[arg(long, value_name = "TIME", value_parser = duration, required_unless_present = "no_ttl")]
    ttl: Option<Duration>,
    /// Remove the expiry
    #[arg(long, conflicts_with = "ttl")]
    no_ttl: bool,
    /// Touch only if the current value has this dot
    #[arg(long, value_name = "DOT")]
    if_match: Option<Dot>,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct RmArgs {
    /// The key, a path such as /rack/7
    pub(super) key: String,
    /// Delete all keys below KEY, in batches; /a covers /a/b, but not /a
    #[arg(short, long, conflicts_with_all = ["if_absent", "if_match", "seen", "request", "durability"])]
    pub(super) recursive: bool,
    /// Do not ask on a terminal before deleting all keys, or more than the trash can hold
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

/// `kvdb put`
pub(super) fn put(args: &PutArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let value = value(args)?;
    if value.len() > MAX_VALUE_BYTES {
        return Err(Failure::bad_input(format!(
            "the value exceeds the limit of {MAX_VALUE_BYTES} bytes; store larger data as a file, with `kvdb file put KEY PATH`"
        )));
    }
    let id = args.conditions.request.begin();
    let mut options = args.conditions.apply(args.write.options(Some(id.clone())));
    options.ttl = args.ttl;
    let database = args.client.database()?;
    // With --seen, the user has named each value that the put replaces.
    let losers = if args.conditions.seen.is_empty() && !args.conditions.if_absent {
        count_overwritten_losers(
            &for_warning(&database, &key, ReadOptions::default()),
            &value,
        )
    } else {
        0
    };
    let writer = args.conditions.request.writer(&database);
    let written = writer.put(&key, &value, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    if losers > 0 {
        note(format!(
            "this put also replaced {losers} concurrent value(s) that `kvdb get` did not show; on a node with a trash, see `kvdb trash`"
        ));
    }
    show(&written, args.json)
}

/// Prints the result of a write. In a pipe and without `--json`, only a write that has waited for holders has anything to report.
pub(super) fn show(written: &Written, json: bool) -> Result<(), Failure> {
    match &written.holders {
        _ if json => print_json(written),
        None if is_terminal() => print("OK (on this node)"),
        None => Ok(()),
        Some(holders) if is_terminal() => {
            let copies = if holders.len() == 1 { "copy" } else { "copies" };
            let fewer = (written.confirmed == Some(false)).then_some(", fewer than requested");
            let ms = written.took_ms.unwrap_or_default();
            print(format!(
                "OK ({} {copies} on disk{}, {ms:.0} ms)",
                holders.len(),
                or(fewer, "")
            ))
        }
        Some(holders) => print(format!(
            "{} on disk at {} in {} ms",
            or(written.dot.as_ref(), "-"),
            holders.join(","),
            written.took_ms.unwrap_or_default()
        )),
    }
}

/// The output of `get --json`.
#[derive(Serialize)]
struct Found<'a> {
    key: &'a str,
    dot: String,
    stamp: String,
    encoding: Encoding,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    served_by: Option<String>,
}

/// `kvdb get`
pub(super) fn get(args: &GetArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let options = args.at.apply(&args.read);
    let database = args.client.database()?;
    let (found, expires_ms) = database
        .get_with_expiry(&key, &options)?
        .ok_or_else(|| not_found(&database, &args.client.db, &key, &options))?;
    if args.json {
        let (encoding, value) = Encoding::encode(&found.bytes);
        print_json(&Found {
            key: key.as_str(),
            dot: found.dot,
            stamp: found.stamp,
            encoding,
            value,
            expires_ms,
            served_by: found.served_by,
        })?;
    } else {
        print_value(&found.bytes)?;
    }
    let siblings = for_warning(&database, &key, options);
    if is_conflict(&siblings) {
        let count = siblings.len();
        note(format!(
            "this is the latest of {count} concurrent values; see `kvdb siblings` and `kvdb resolve`"
        ));
    }
    Ok(())
}

/// `kvdb touch`
pub(super) fn touch(args: &TouchArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let id = args.request.begin();
    let mut options = args.write.options(Some(id.clone()));
    options.condition = args.if_match.map(Condition::IfMatch);
    let database = args.client.database()?;
    let writer = args.request.writer(&database);
    let written = writer.touch(&key, args.ttl, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    if written.dot.is_none() {
        return Err(not_found(
            &database,
            &args.client.db,
            &key,
            &ReadOptions::default(),
        ));
    }
    show(&written, args.json)
}

/// `kvdb rm`
pub(super) fn rm(args: &RmArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let id = args.conditions.request.begin();
    let options = args.conditions.apply(args.write.options(Some(id.clone())));
    let database = args.client.database()?;
    let writer = args.conditions.request.writer(&database);
    let written = writer.delete(&key, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    if written.dot.is_none() {
        return Err(not_found(
            &database,
            &args.client.db,
            &key,
            &ReadOptions::default(),
        ));
    }
    show(&written, args.json)
}

pub(super) fn parse(text: &str) -> Result<Key, Failure> {
    Key::parse(text).map_err(Failure::bad_input)
}

/// The prefix of a command that changes keys. An unset variable in a script must not select the whole database.
pub(super) fn parse_prefix(text: &str) -> Result<Prefix, Failure> {
    if text.is_empty() {
        return Err(Failure::bad_input(
            "the prefix is empty; use / for all keys",
        ));
    }
    Prefix::parse(text).map_err(Failure::bad_input)
}

/// Reads the value, stopping one byte past the limit.
fn value(args: &PutArgs) -> Result<Vec<u8>, Failure> {
    match (&args.value, &args.file) {
        (Some(value), _) if value != "-" => Ok(value.as_encoded_bytes().to_vec()),
        (None, Some(path)) if path.as_os_str() != "-" => {
            read_bounded(path, MAX_VALUE_BYTES, path.display())
        }
        _ if std::io::stdin().is_terminal() => Err(Failure::bad_input(
            "no value given; pass it as an argument, with --file, or on standard input",
        )),
        _ => read_bounded(Path::new("-"), MAX_VALUE_BYTES, "standard input"),
    }
}
