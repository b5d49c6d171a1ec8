//! The `watch` command: prints one line per event and reconnects as needed.

use kvdb::Prefix;
use kvdb_client::WatchEvent;
use serde::Serialize;

use super::args::WatchArgs;
use super::failure::Failure;
use super::key::{note_if_key, parse};
use super::output::{is_terminal, note, print, print_json};
use super::table::preview;

/// Characters of a value that a terminal shows.
const PREVIEW_CHARS: usize = 200;

/// `kvdb watch`
pub(super) fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let prefix = Prefix::parse(&args.prefix).map_err(Failure::bad_input)?;
    let from = args
        .from
        .as_deref()
        .unwrap_or(if args.list { "list" } else { "now" });
    let (database, options) = (args.client.database()?, args.read.options());
    let keys_only = !args.json && !is_terminal();
    let mut watch = match &args.key {
        Some(key) => database.watch_key(&parse(key)?, from, keys_only, &options),
        None => {
            // On its own thread, so that the watch starts no later.
            let (other, path) = (args.client.database()?, args.prefix.clone());
            std::thread::spawn(move || note_if_key(&other, &path, "watch it with --key"));
            database.watch_with(prefix.as_str(), from, keys_only, &options)
        }
    };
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
            let last = match (is_terminal(), record.encoding, &record.value) {
                (false, ..) => record.dot.clone(),
                (true, Some(encoding), Some(value)) => {
                    Some(preview(encoding, value, PREVIEW_CHARS))
                }
                (true, ..) => (event == "put").then(|| "(large value)".to_owned()),
            };
            let words = [Some(event), record.key.as_deref(), last.as_deref()];
            print(words.into_iter().flatten().collect::<Vec<_>>().join(" "))?;
        }
        left -= 1;
    }
    Ok(())
}

/// A line of `watch --json`.
#[derive(Serialize)]
struct Line<'a, T> {
    event: &'a str,
    token: Option<&'a str>,
    #[serde(flatten)]
    data: T,
}
