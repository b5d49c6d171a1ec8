//! The `ls` and `conflicts` commands.

use std::io::{BufWriter, IsTerminal as _, Write as _};

use kvdb::{After, Prefix};
use kvdb_client::api::KeyRecord;
use kvdb_client::{Database, ListOptions, Next};

use super::args::{ConflictsArgs, LsArgs, ReadArgs};
use super::failure::Failure;
use super::output::note;

/// `kvdb ls`
pub(super) fn ls(args: &LsArgs) -> Result<(), Failure> {
    let mut options = options(&args.prefix, args.after.as_deref(), &args.read)?;
    options.limit = args.limit;
    options.regex.clone_from(&args.regex);
    options.delimiter = args.delimiter;
    options.reverse = args.reverse;
    options.keys_only = args.keys_only || !args.json;
    show(&args.client.database()?, &options, args.json, args.null)
}

/// `kvdb conflicts`
pub(super) fn conflicts(args: &ConflictsArgs) -> Result<(), Failure> {
    let mut options = options(&args.prefix, args.after.as_deref(), &args.read)?;
    options.limit = args.limit;
    options.conflicts = true;
    options.keys_only = !args.json;
    show(&args.client.database()?, &options, args.json, false)
}

/// Writes a listing to standard output.
fn show(database: &Database, options: &ListOptions, json: bool, null: bool) -> Result<(), Failure> {
    let mut records = database.scan(options)?;
    let stdout = std::io::stdout();
    // A terminal must not be driven by what is in a key; a pipe gets the key byte by byte.
    let escape = stdout.is_terminal() && !null;
    let mut output = BufWriter::new(stdout.lock());
    let end = loop {
        let (record, line) = match records.next() {
            Ok(Next::Record(record, line)) => (record, line),
            Ok(Next::End(end)) => break end,
            Err(error) => {
                drop(output.flush());
                return Err(error.into());
            }
        };
        let written = if json {
            output
                .write_all(line)
                .and_then(|()| output.write_all(b"\n"))
        } else {
            let name = record
                .key
                .or(record.prefix.map(|prefix| prefix + "/"))
                .unwrap_or_default();
            let name = if escape {
                name.replace(|c: char| c.is_control(), "\u{fffd}")
            } else {
                name
            };
            output
                .write_all(name.as_bytes())
                .and_then(|()| output.write_all(if null { b"\0" } else { b"\n" }))
        };
        written.map_err(|error| Failure::output(&error))?;
    };
    output.flush().map_err(|error| Failure::output(&error))?;
    if let Some(next) = end.next {
        note(format!("more results; continue with --after {next:?}"));
    }
    Ok(())
}

pub(super) fn options(
    prefix: &str,
    after: Option<&str>,
    read: &ReadArgs,
) -> Result<ListOptions, Failure> {
    let prefix = Prefix::parse(prefix).map_err(Failure::bad_input)?;
    let after = after.map(str::parse::<After>).transpose();
    let after = after.map_err(|error| Failure::bad_input(format!("--after: {error}")))?;
    let mut options = ListOptions::default();
    options.prefix = prefix.to_string();
    options.after = after.map(|after| after.to_string());
    options.read = read.options();
    Ok(options)
}

/// Parses all fields of a key's record.
pub(super) fn details(line: &[u8]) -> Result<KeyRecord, Failure> {
    serde_json::from_slice(line)
        .map_err(|error| Failure::retry(format!("the listing contains an invalid record: {error}")))
}
