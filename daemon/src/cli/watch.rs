//! The `watch` command: prints one line per event and reconnects as needed.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::Args;
use kvdb::{DatabaseName, Prefix};
use kvdb_client::encoding::Encoding;
use kvdb_client::{Database, ReadOptions, WatchEvent};
use serde::Serialize;

use super::failure::Failure;
use super::hints;
use super::key::parse;
use super::output::{is_terminal, note, print, print_json};
use super::read_flags::ReadArgs;
use super::server_flags::ServerArgs;
use super::table::preview;

/// Characters of a value that a terminal shows.
const PREVIEW_CHARS: usize = 200;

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

/// `kvdb watch`
pub(super) fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let prefix = Prefix::parse(&args.prefix).map_err(Failure::bad_input)?;
    if args.db.contains('*') || args.cursors.is_some() {
        return super::pattern_watch::watch(args, &prefix);
    }
    let name = args.db.parse().map_err(Failure::bad_input)?;
    let from = args
        .from
        .as_deref()
        .unwrap_or(if args.list { "list" } else { "now" });
    let database = args.server.client()?.database(&name);
    let options = args.read.options();
    let keys_only = !args.json && !is_terminal();
    let mut watch = match &args.key {
        Some(key) => database.watch_key(&parse(key)?, from, keys_only, &options),
        None => {
            // On its own thread, so that the watch starts no later.
            let other = args.server.client()?.database(&name);
            let path = prefix.to_string();
            let read = args.read.options();
            let name = args.db.clone();
            std::thread::spawn(move || note_exact_key(&other, &name, &path, &read));
            database.watch_with(prefix.as_str(), from, keys_only, &options)
        }
    };
    if args.siblings {
        watch = watch.with_siblings();
    }
    let mut left = args.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let next = watch.next()?;
        let (event, token, data) = match &next {
            WatchEvent::Event { kind, token, data } => (kind.as_str(), token.as_str(), Some(data)),
            WatchEvent::BrokeOff { cause, from } => {
                note(format!("{cause}; resuming from {from}"));
                continue;
            }
            WatchEvent::Reset { cause } => {
                note(format!("{cause}; listing again"));
                ("reset", "", None)
            }
        };
        if args.json {
            let token = Some(token).filter(|token| !token.is_empty());
            print_json(&Line { event, token, data })?;
        } else {
            let record = next.record().unwrap_or_default();
            let last = detail(event, record.dot, record.encoding, record.value.as_deref());
            let words = [Some(event), record.key.as_deref(), last.as_deref()];
            print(words.into_iter().flatten().collect::<Vec<_>>().join(" "))?;
        }
        left -= 1;
    }
    Ok(())
}

/// Other stores watch the exact key by default, which need not exist yet.
fn note_exact_key(database: &Database, name: &str, prefix: &str, read: &ReadOptions) {
    if hints::is_key(database, prefix, read) {
        note(hints::uncovered_key(prefix, "kvdb watch --key"));
    } else if prefix != "/"
        && std::io::stderr().is_terminal()
        && matches!(hints::first_below(database, prefix, read), Ok(None))
    {
        note(format!(
            "no keys below {prefix} in database {name} yet; to watch the key {prefix} itself, use `kvdb watch --key`"
        ));
    }
}

/// The last word of a line: the value on a terminal, and otherwise the dot.
pub(super) fn detail(
    event: &str,
    dot: Option<String>,
    encoding: Option<Encoding>,
    value: Option<&str>,
) -> Option<String> {
    match (is_terminal(), encoding, value) {
        (false, ..) => dot,
        (true, Some(encoding), Some(value)) => Some(preview(encoding, value, PREVIEW_CHARS)),
        (true, ..) => (event == "put").then(|| "(large value)".to_owned()),
    }
}

/// A line of `watch --json`.
#[derive(Serialize)]
struct Line<'a, T> {
    event: &'a str,
    token: Option<&'a str>,
    #[serde(flatten)]
    data: T,
}
