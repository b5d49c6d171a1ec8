//! The `watch` command: prints one line per event and reconnects as needed.

use std::io::{IsTerminal as _, Write as _};

use kvdb::Prefix;
use kvdb_client::WatchEvent;
use serde_json::Value;

use super::args::WatchArgs;
use super::failure::Failure;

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
    let mut output = Output {
        json: args.json,
        left: args.limit.unwrap_or(u64::MAX),
    };
    while output.left > 0 {
        match watch.next()? {
            WatchEvent::Event { kind, token, data } => output.line(&kind, &token, &data)?,
            WatchEvent::BrokeOff { cause, from } => drop(writeln!(
                std::io::stderr(),
                "kvdb: {cause}; resuming from {from}"
            )),
            WatchEvent::Reset { cause } => {
                drop(writeln!(std::io::stderr(), "kvdb: {cause}; listing again"));
                output.line("reset", "", &Value::Null)?;
            }
        }
    }
    Ok(())
}

struct Output {
    json: bool,
    /// Lines that are still wanted.
    left: u64,
}

impl Output {
    fn line(&mut self, kind: &str, token: &str, data: &Value) -> Result<(), Failure> {
        self.left -= 1;
        let mut stdout = std::io::stdout().lock();
        let text = if self.json {
            let mut record =
                serde_json::json!({ "event": kind, "token": (!token.is_empty()).then_some(token) });
            if let (Some(record), Some(data)) = (record.as_object_mut(), data.as_object()) {
                record.extend(data.clone());
            }
            record.to_string()
        } else {
            let field = |name: &str| {
                data.get(name)
                    .and_then(Value::as_str)
                    .map(|text| format!(" {text}"))
                    .unwrap_or_default()
            };
            let line = format!("{kind}{}{}", field("key"), field("dot"));
            // A terminal must not be driven by what is in a key.
            if stdout.is_terminal() {
                line.replace(|c: char| c.is_control(), "\u{fffd}")
            } else {
                line
            }
        };
        writeln!(stdout, "{text}")
            .and_then(|()| stdout.flush())
            .map_err(|error| Failure::output(&error))
    }
}
