//! The `undo` command.

use clap::Args;
use hoarder::ChangeId;
use kvdb_client::api::{LostValue, SkippedKey, Undone};
use kvdb_client::{Database, Since, TrashOptions, UndoOptions};
use serde::Serialize;

use super::durations::since;
use super::failure::{Exit, Failure};
use super::hints::{meant_database, searched};
use super::key;
use super::output::{escape_field, fields, is_terminal, note, or, print, print_json};
use super::progress::Progress;
use super::server_flags::ClientArgs;
use super::table::{Size, Table, date, exact_date};
use super::write_flags::WriteArgs;

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb undo /notes/todo
  kvdb undo /notes/todo --overwrite
  kvdb undo -r /notes --since 10m --dry-run
  kvdb undo -r /notes --since 10m
  kvdb undo -r /notes --since 2025-06-01T09:30:00+02:00
  kvdb undo -r /notes --change ID

Takes the values from this node's trash; see `kvdb trash`. A file counts as one value. It deletes no key.
Exits with 1 if the trash has no such value, or a key was skipped.";

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct UndoArgs {
    /// The key, or with -r the prefix
    key: String,
    /// Restore all keys below the prefix; /a covers /a/b, but not /a
    #[arg(short, long, requires = "losses")]
    recursive: bool,
    /// Cover what this node has lost since this time: a duration such as 10m, or an RFC 3339 time
    #[arg(long, value_name = "TIME", value_parser = since, group = "losses")]
    since: Option<Since>,
    /// Take the values that one batch or `rm -r` removed; `kvdb trash` shows the id
    #[arg(long, value_name = "ID", group = "losses")]
    change: Option<ChangeId>,
    /// Also replace the value that a key has now; with --since, by its latest value from before that time
    #[arg(long)]
    overwrite: bool,
    /// Discard the replaced values if the trash cannot hold them
    #[arg(long, requires = "overwrite")]
    force: bool,
    /// List the values that would return, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Print NDJSON: a record for each skipped or listed key, and then the counts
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

    fn print(&self, args: &UndoArgs) {
        if self.is_incomplete && args.change.is_some() {
            note(
                "warning: the undo may be incomplete: this node cannot know the extent of that change, because it came in a snapshot, from a release before 0.9.0 or only in part, or the trash has dropped values; check for the rest with `kvdb undo -r --since TIME --dry-run`, here or on the peer that made it",
            );
        } else if self.is_incomplete {
            note(
                "warning: the undo may be incomplete, or have older values: within that time, this node has subscribed, caught up by a snapshot or been restored, its trash has dropped values, or a key's last value had an expiry; compare with `kvdb trash` on a peer that was online, or with a backup",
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
    options.force = args.force;
    options.dry_run = args.dry_run;
    options.durability = write.durability;
    options.deadline = write.deadline;
    let database = args.client.work_database()?;
    let parameter = if args.recursive { "prefix" } else { "key" };
    // A spinner would run into the JSON records.
    let has_spinner = args.recursive && !args.json && !args.dry_run;
    let progress = has_spinner.then(|| Progress::status("restoring"));
    let mut preview = Table::new(["KEY", ">SIZE", "WRITTEN", "LOST"]);
    let mut counts = Counts::default();
    let mut warnings = Warnings::default();
    for page in database.undo_pages(parameter, &path, &options) {
        let page = page.map_err(|error| interrupted(error.into(), args))?;
        warnings.include(&page);
        for lost in &page.would_restore {
            list(lost, args, &mut preview)?;
        }
        let restored = page.restored + page.would_restore.len() as u64;
        counts.restored += restored;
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
            } else if args.recursive {
                note(explain(skipped));
            } else if restored > 0 {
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
    if args.dry_run && counts.restored > 0 && !args.json && is_terminal() {
        preview.flush()?;
    }
    warnings.print(args);
    if args.overwrite && args.since.is_some() && counts.unchanged > 0 {
        note(format!(
            "the last value from before --since is already in place for {}; if the mistake is older, as on a device that was off, pass an earlier time; `kvdb trash` shows when each value was written",
            keys(counts.unchanged)
        ));
    }
    if args.json {
        print_json(&counts)?;
    }
    if counts == Counts::default() {
        return Err(Failure::absent(nothing_found(args, &database, &path)));
    }
    if args.dry_run {
        note(format!(
            "an undo would restore {}; nothing was written",
            keys(counts.restored)
        ));
    } else if !args.json {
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

/// Prints a value of a dry run.
fn list(lost: &LostValue, args: &UndoArgs, table: &mut Table<4>) -> Result<(), Failure> {
    if args.json {
        return print_json(lost);
    }
    if !is_terminal() {
        return print(format!(
            "{}\t{}\t{}\t{}",
            escape_field(lost.key.as_bytes()),
            lost.length,
            exact_date(lost.written_ms),
            exact_date(lost.lost_ms)
        ));
    }
    table.row([
        &lost.key,
        &Size(lost.length.into()),
        &date(Some(lost.written_ms)),
        &date(Some(lost.lost_ms)),
    ])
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
        "too_new" => "the trash has no value of it from before --since; choose a later time",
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
