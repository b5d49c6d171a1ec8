//! The `watch` command: prints one line per event and reconnects as needed.

use kvdb::Prefix;
use kvdb_client::WatchEvent;
use serde::Serialize;

use super::args::WatchArgs;
use super::failure::Failure;
use super::output::{note, print, print_json};

/// `kvdb watch`
pub(super) fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let prefix = Prefix::parse(&args.prefix).map_err(Failure::bad_input)?;
    let from = args
        .from
        .as_deref()
        .unwrap_or(if args.list { "list" } else { "now" });
    let mut watch =
        args.client
            .database()?
            .watch_with(prefix.as_str(), from, !args.json, &args.read.options());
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
            let words = [Some(event), record.key.as_deref(), record.dot.as_deref()];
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
