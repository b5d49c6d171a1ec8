//! The `resolve` command.

use std::io::IsTerminal as _;

use clap::Args;
use kvdb::Prefix;
use kvdb_client::api::Sibling;
use kvdb_client::api::internal::{BatchOp, BatchRequest};
use kvdb_client::{Database, Key, ListOptions, ReadOptions};
use serde::Serialize;

use super::failure::Failure;
use super::hints::{not_found, searched};
use super::key::{parse, parse_prefix, show};
use super::list;
use super::output::{is_terminal, note, print_bytes, print_json};
use super::progress::Progress;
use super::server_flags::ClientArgs;
use super::siblings::{is_conflict, table};
use super::write_flags::{RequestArgs, WriteArgs};
use crate::problem::{Code, Outcome};

/// Keys that `resolve -r` lists at a time.
const PAGE_KEYS: u32 = 500;

#[derive(Args)]
pub(super) struct ResolveArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// Resolve every conflict below KEY; /a covers /a/b, but not /a. Needs `--keep winner`
    #[arg(short, long, conflicts_with_all = ["value", "request"])]
    recursive: bool,
    /// Keep the sibling with this dot, or the current winner [default: ask on a terminal]
    #[arg(long, value_name = "DOT|winner", conflicts_with = "value")]
    keep: Option<String>,
    /// Replace the siblings with this merged value
    #[arg(long)]
    value: Option<String>,
    /// Print the response as JSON, including the dot
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

impl ResolveArgs {
    fn read_options(&self) -> ReadOptions {
        ReadOptions {
            deadline: self.write.fleet.deadline,
            ..ReadOptions::default()
        }
    }
}

/// The result of `resolve -r`.
#[derive(Default, Serialize)]
struct Tally {
    resolved: u64,
    /// Keys whose winner changed between the read and the write.
    skipped: u64,
}

/// `kvdb resolve`
pub(super) fn resolve(args: &ResolveArgs) -> Result<(), Failure> {
    if args.recursive {
        return resolve_prefix(args);
    }
    let key = parse(&args.key)?;
    let database = args.client.database()?;
    let read = args.read_options();
    let siblings = &database.siblings(&key, &read)?.siblings;
    if siblings.is_empty() {
        return Err(not_found(&database, &args.client.db, &key, &read));
    }
    if !is_conflict(siblings) {
        return Err(Failure::absent(format!(
            "key {key} has no conflict in {}; nothing was written",
            searched(&args.client.db)
        )));
    }
    let op = match &args.value {
        Some(value) => replace(&key, siblings, value),
        None => keep(&key, siblings, choose(siblings, args)?),
    };
    let id = args.request.begin();
    let options = args.write.options(Some(id.clone()));
    let writer = args.request.writer(&database);
    let written = writer.apply_lines(&BatchRequest::from(vec![op]).to_lines()?, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    show(&written, args.json)
}

/// The put that replaces exactly these siblings. A value that arrives in the meantime stays as a sibling.
fn replace(key: &Key, siblings: &[Sibling], value: &str) -> BatchOp {
    BatchOp {
        put: Some(key.to_string()),
        value: Some(value.to_owned()),
        seen: Some(siblings.iter().map(|sibling| sibling.dot.clone()).collect()),
        keep_ttl: true,
        ..BatchOp::default()
    }
}

/// As [`replace`], with the value and expiry of one sibling.
fn keep(key: &Key, siblings: &[Sibling], kept: &Sibling) -> BatchOp {
    let mut op = replace(key, siblings, &kept.value);
    op.encoding = Some(kept.encoding);
    let end = |it: &Sibling| it.expires_ms.unwrap_or(u64::MAX);
    if siblings.iter().any(|sibling| end(sibling) > end(kept)) {
        // A touch changes the winner too, and then fails this write.
        op.keep_ttl = false;
        op.expires_ms = kept.expires_ms;
        op.if_expires_ms = siblings.first().map(|it| it.expires_ms.unwrap_or(0));
    }
    op
}

fn resolve_prefix(args: &ResolveArgs) -> Result<(), Failure> {
    if args.keep.as_deref() != Some("winner") {
        return Err(Failure::bad_input(
            "-r needs `--keep winner`, which discards all losing values; save them first with `kvdb export`",
        ));
    }
    let prefix = parse_prefix(&args.key)?;
    let database = args.client.database()?;
    let mut tally = Tally::default();
    keep_winners(&database, &prefix, args, &mut tally).map_err(|failure| {
        failure.and(&format!(
            "; {} keys were resolved before the error, and repeating the command is safe",
            tally.resolved
        ))
    })?;
    if args.json {
        print_json(&tally)?;
    }
    match tally {
        Tally {
            resolved: 0,
            skipped: 0,
        } => Err(Failure::absent(format!(
            "no conflicts below {prefix} in {}; nothing was written",
            searched(&args.client.db)
        ))),
        Tally {
            resolved,
            skipped: 0,
        } => {
            note(format!("resolved {resolved} keys"));
            Ok(())
        }
        Tally { resolved, skipped } => Err(Failure::retry(format!(
            "resolved {resolved} keys, and skipped {skipped} that changed meanwhile; see `kvdb conflicts`"
        ))),
    }
}

fn keep_winners(
    database: &Database,
    prefix: &Prefix,
    args: &ResolveArgs,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let progress = Progress::items("resolving", "keys");
    let mut page = ListOptions::default();
    page.prefix = prefix.to_string();
    page.conflicts = true;
    page.keys_only = true;
    page.limit = Some(PAGE_KEYS);
    page.read = args.read_options();
    loop {
        let mut keys = Vec::new();
        let end = list::for_each(database, &page, |record, _| {
            keys.extend(record.key);
            Ok(())
        })?;
        for key in keys {
            keep_winner(database, &parse(&key)?, args, tally)?;
            progress.advance();
        }
        if end.next.is_none() {
            return Ok(());
        }
        page.after = end.next;
    }
}

fn keep_winner(
    database: &Database,
    key: &Key,
    args: &ResolveArgs,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let siblings = &database.siblings(key, &args.read_options())?.siblings;
    let Some(winner) = siblings.first().filter(|_| is_conflict(siblings)) else {
        return Ok(());
    };
    let mut op = keep(key, siblings, winner);
    // Without the condition, the old winner would hide a newer write, or undo a delete.
    op.if_match = Some(winner.dot.clone());
    let options = args.write.options(None);
    match database.apply_lines(&BatchRequest::from(vec![op]).to_lines()?, &options) {
        Ok(_) => tally.resolved += 1,
        Err(error)
            if error.code() == Some(Code::ConditionFailed)
                && error.outcome == Outcome::NotWritten =>
        {
            tally.skipped += 1;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

fn choose<'a>(siblings: &'a [Sibling], args: &ResolveArgs) -> Result<&'a Sibling, Failure> {
    let count = siblings.len();
    let chosen = match args.keep.as_deref() {
        Some("winner") => siblings.first(),
        Some(dot) => siblings.iter().find(|sibling| sibling.dot == dot),
        None if is_terminal() && std::io::stdin().is_terminal() => {
            table(siblings, &args.client)?;
            print_bytes(format!("Keep which value (1-{count})? ").as_bytes())?;
            let mut reply = String::new();
            std::io::stdin()
                .read_line(&mut reply)
                .map_err(Failure::bad_input)?;
            let number = reply.trim().parse::<usize>().ok();
            number.and_then(|number| siblings.get(number.checked_sub(1)?))
        }
        None => {
            return Err(Failure::bad_input(format!(
                "the key has {count} values; see `kvdb siblings`, then pass --keep DOT, --keep winner or --value"
            )));
        }
    };
    chosen.ok_or_else(|| {
        Failure::absent("no such sibling, so nothing was written; see `kvdb siblings`")
    })
}
