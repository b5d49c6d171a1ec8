//! The `undo` command.

use clap::Args;
use hoarder::ChangeId;
use kvdb_client::api::{SkippedKey, Undone};
use kvdb_client::{Database, Since, TrashOptions, UndoOptions};
use serde::Serialize;

use super::durations::since;
use super::failure::{Exit, Failure};
use super::hints::{meant_database, searched};
use super::key;
use super::output::{fields, is_terminal, note, or, print, print_json};
use super::progress::Progress;
use super::server_flags::ClientArgs;
use super::write_flags::WriteArgs;

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb undo /notes/todo
  kvdb undo /notes/todo --overwrite
  kvdb undo -r /notes --since 10m
  kvdb undo -r /notes --since 2025-06-01T09:30:00+02:00
  kvdb undo -r /notes --change ID

Takes the values from this node's trash; see `kvdb trash`. A file counts as one value. It deletes no key.
Exits with 1 if the trash has no such value, or a key was skipped.";

#[derive(Args)]
pub(super) struct UndoArgs {
    /// The key, or with -r the prefix
    key: String,
    /// Restore all keys below the prefix; /a covers /a/b, but not /a
    #[arg(short, long, requires = "losses")]
    recursive: bool,
    /// Take each key's first loss since this time, instead of its last: a duration such as 10m, or an RFC 3339 time
    #[arg(long, value_name = "TIME", value_parser = since, group = "losses")]
    since: Option<Since>,
    /// Take the values that one batch removed, and put them back in one batch; `kvdb trash` shows the id
    #[arg(long, value_name = "ID", group = "losses")]
    change: Option<ChangeId>,
    /// Also replace the value that a key has now
    #[arg(long)]
    overwrite: bool,
    /// Print NDJSON: a record for each skipped key, and then the counts
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Default, PartialEq, Serialize)]
struct Counts {
    restored: u64,
    skipped: usize,
    unchanged: u64,
}

/// What the counts do not show.
#[derive(Default)]
struct Warnings {
    is_incomplete: bool,
    keys_with_other_values: usize,
    examples: Vec<String>,
}

impl Warnings {
    const MAX_EXAMPLES: usize = 10;

    fn include(&mut self, page: &Undone) {
        self.is_incomplete |= page.incomplete;
        self.keys_with_other_values += page.other_values.len();
        let free = Self::MAX_EXAMPLES - self.examples.len();
        let examples = page.other_values.iter().take(free);
        self.examples.extend(examples.cloned());
    }

    fn print(&self) {
        if self.is_incomplete {
            note(
                "warning: the undo may be incomplete, or have older values: within that time, this node has subscribed, caught up by a snapshot or been restored, or its trash has dropped values; compare with `kvdb trash` on a peer that was online, or with a backup",
            );
        }
        if self.keys_with_other_values > 0 {
            let more = self.keys_with_other_values - self.examples.len();
            let more = (more > 0).then(|| format!(" and {more} more"));
            note(format!(
                "the trash also has later or conflicting values of {}{}; see them with `kvdb trash --json`",
                self.examples.join(", "),
                or(more, "")
            ));
        }
    }
}

/// `kvdb undo`
pub(super) fn undo(args: &UndoArgs) -> Result<(), Failure> {
    let path = path(args)?;
    let write = args.write.options(None);
    let mut options = UndoOptions::default();
    options.since = args.since;
    options.change = args.change.map(|change| change.to_string());
    options.overwrite = args.overwrite;
    options.durability = write.durability;
    options.deadline = write.deadline;
    let database = args.client.work_database()?;
    let parameter = if args.recursive { "prefix" } else { "key" };
    // A spinner would run into the JSON records.
    let progress = (args.recursive && !args.json).then(|| Progress::status("restoring"));
    let mut counts = Counts::default();
    let mut warnings = Warnings::default();
    for page in database.undo_pages(parameter, &path, &options) {
        let page = page.map_err(|error| interrupted(error.into(), args))?;
        warnings.include(&page);
        counts.restored += page.restored;
        counts.unchanged += page.unchanged;
        counts.skipped += page.skipped.len();
        if let Some(progress) = &progress {
            progress.set_status(&format!("restored {}", keys(counts.restored)));
        }
        for skipped in &page.skipped {
            if args.json {
                print_json(skipped)?;
            } else if let Some(progress) = &progress {
                progress.note(&explain(skipped));
            } else if page.restored > 0 {
                let skip = explain(skipped);
                note(format!(
                    "the key has a value and a file, and only one was restored; {skip}"
                ));
            } else {
                return Err(Failure::absent(explain(skipped)));
            }
        }
    }
    drop(progress);
    warnings.print();
    if args.json {
        print_json(&counts)?;
    }
    if counts == Counts::default() {
        return Err(Failure::absent(nothing_found(args, &database, &path)));
    }
    if !args.json {
        print(summary(&counts))?;
    }
    if counts.skipped == 0 || (!args.recursive && counts.restored > 0) {
        return Ok(());
    }
    Err(Failure::absent(format!(
        "skipped {}",
        keys(counts.skipped as u64)
    )))
}

fn path(args: &UndoArgs) -> Result<String, Failure> {
    if !args.recursive {
        return Ok(key::parse(&args.key)?.to_string());
    }
    Ok(key::parse_prefix(&args.key)?.to_string())
}

fn interrupted(failure: Failure, args: &UndoArgs) -> Failure {
    match failure.exit {
        Exit::Unknown if args.change.is_some() => {
            failure.and("; some keys may be restored; repeat the command")
        }
        Exit::Unknown if args.recursive => failure.and(
            "; some keys may be restored; repeat the command with a --since that reaches as far back",
        ),
        Exit::Unknown if args.overwrite && args.since.is_none() => failure.and(
            "; check the key before you repeat this, because a second --overwrite puts the replaced value back",
        ),
        _ => failure,
    }
}

fn keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

fn summary(counts: &Counts) -> String {
    if !is_terminal() {
        return fields!(counts => restored, unchanged, skipped);
    }
    let unchanged = (counts.unchanged > 0)
        .then(|| format!("; {} already had that value", keys(counts.unchanged)));
    format!("restored {}{}", keys(counts.restored), or(unchanged, ""))
}

fn explain(skipped: &SkippedKey) -> String {
    let reason = match skipped.reason.as_str() {
        "has_value" => "it has a value now; replace that with --overwrite",
        "changed" => "it was written during the undo",
        "value_missing" => "this node's trash no longer has its bytes; try another peer",
        other => other,
    };
    format!("skipped {}: {reason}", skipped.key)
}

/// Says that no entry matched, and the likely cause.
fn nothing_found(args: &UndoArgs, database: &Database, path: &str) -> String {
    let has_entries = |exact| {
        let mut options = TrashOptions::default();
        path.clone_into(&mut options.prefix);
        options.exact = exact;
        options.limit = Some(1);
        options.keys_only = true;
        database
            .trash(&options)
            .is_ok_and(|page| !page.entries.is_empty())
    };
    let cause = if has_entries(!args.recursive) {
        let others = match args.change {
            Some(_) => "it has only losses of other changes, and each node has its own ids",
            None => "it has only losses from before --since",
        };
        format!("{others}; see `kvdb trash`")
    } else if !has_entries(args.recursive) {
        meant_database(&args.client, path).unwrap_or_else(|| {
            "it keeps no value with an expiry, and may lack others after a purge, a catch-up or a shortage of space; try another peer".to_owned()
        })
    } else if args.recursive {
        "a prefix covers only the keys below it; for that key, omit -r".to_owned()
    } else {
        "for the keys below it, use `kvdb undo -r` with --since or --change".to_owned()
    };
    format!(
        "this node's trash has nothing to undo {} {path} in {}: {cause}",
        if args.recursive { "below" } else { "at" },
        searched(&args.client.db)
    )
}
