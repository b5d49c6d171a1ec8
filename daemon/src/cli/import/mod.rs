//! The `import` command: connects a reader from `kvdb-import` to the batch writer and reports the result.

mod current;
mod input;
mod writer;

use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use kvdb::Prefix;
use kvdb_client::{Key, ReadOptions};
use kvdb_import::{Charset, Entry, Format, ImportError, Options, Report, Sink};
use strum::VariantNames as _;

use super::failure::Failure;
use super::output::note;
use super::progress::Progress;
use super::server_flags::ClientArgs;
use super::write_flags::WriteArgs;
use crate::limits::MAX_TTL_MS;
use input::Input;
use writer::{Existing, Outcomes, Writer};

/// Errors after which a dry run stops.
const MAX_DRY_RUN_ERRORS: usize = 100;

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command line")]
pub(super) struct ImportArgs {
    /// A file or directory; `-` is standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// The format of the file [default: detected from its name and content]
    #[arg(long, value_parser = PossibleValuesParser::new(Format::VARIANTS).try_map(|name| name.parse::<Format>()))]
    format: Option<Format>,
    /// Put all keys below this prefix
    #[arg(long, default_value = "/", value_parser = Prefix::parse)]
    prefix: Prefix,
    /// Check the input and list its errors without contacting a server
    #[arg(long)]
    dry_run: bool,
    /// Keep the later value when keys such as `app` and `app/` normalize to the same key, or two documents have the same key
    #[arg(long)]
    allow_collisions: bool,
    /// For an export or a salvage file: replace the keys that have another value now, instead of skipping them
    #[arg(long)]
    overwrite: bool,
    /// Accept empty input, or an export or a salvage file that lacks records
    #[arg(long)]
    allow_incomplete: bool,
    /// Read nested JSON or YAML, and store one key per leaf
    #[arg(long)]
    flatten: bool,
    /// In CSV and TSV: treat quotes as ordinary characters
    #[arg(long)]
    keep_quotes: bool,
    /// The character set, such as windows-1252 [default: UTF-8 or UTF-16]
    #[arg(long, value_name = "NAME")]
    charset: Option<Charset>,
    /// In CSV and TSV: the column with the keys, by name, or without a header by number [default: key]
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    /// In CSV and TSV: the column with the values [default: value]
    #[arg(long, value_name = "NAME")]
    value_column: Option<String>,
    /// In CSV and TSV: the first row is data, and the columns have numbers [default: 1 and 2]
    #[arg(long)]
    no_header: bool,
    /// In JSON: store each document whole, under the value of this field
    #[arg(long, value_name = "NAME", conflicts_with_all = ["flatten", "key_column", "value_column", "no_header"])]
    key_field: Option<String>,
    /// Show progress even if standard error is not a terminal
    #[arg(long)]
    progress: bool,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb import`
pub(super) fn import(args: &ImportArgs) -> Result<(), Failure> {
    let mut input = open(args)?;
    if args.dry_run {
        return dry_run(args, &mut input);
    }
    let database = args.client.database()?;
    check_saved_file(args, &mut input)?;
    let progress = input.progress("importing");
    let on_skip = |key: &Key| progress.note(&format!("skipped {key}: it has another value now"));
    let existing = if args.overwrite {
        Existing::Replace
    } else {
        Existing::Keep {
            read: read_options(&args.write),
            on_skip: &on_skip,
        }
    };
    let log_progress = args.progress && !std::io::stderr().is_terminal();
    let mut writer = Writer::new(database, args.write.options(None), existing, log_progress);
    let mut result = Ok(());
    let report = read(args, &mut input, &progress, &mut |entry| {
        result = entry
            .map_err(Failure::bad_input)
            .and_then(|entry| writer.add(entry));
        continue_if(result.is_ok())
    })?;
    let result = result.and_then(|()| writer.flush());
    let outcomes = writer.into_outcomes();
    drop(progress);
    result.map_err(|failure| failure.and(&written_before_error(&outcomes)))?;
    show(&report, args);
    conclude(&outcomes)
}

fn open(args: &ImportArgs) -> Result<Input, Failure> {
    let input = Input::open(&args.file)?;
    let has_format_options = args.format.is_some()
        || args.flatten
        || args.keep_quotes
        || args.charset.is_some()
        || args.key_column.is_some()
        || args.value_column.is_some();
    if has_format_options && matches!(input, Input::Directory(_)) {
        return Err(Failure::bad_input(
            "files in a directory are stored unparsed; omit the format options, or import one file",
        ));
    }
    Ok(input)
}

/// Reads an export or a salvage file to its end before anything is written. A stream cannot be read twice.
fn check_saved_file(args: &ImportArgs, input: &mut Input) -> Result<(), Failure> {
    if !matches!(input, Input::File { .. }) {
        return Ok(());
    }
    let progress = input.progress("checking");
    let mut result = Ok(());
    read(args, input, &progress, &mut |entry| match entry {
        Ok(entry) => continue_if(entry.is_saved),
        Err(error) => {
            result = Err(Failure::bad_input(error).and("; nothing was imported"));
            ControlFlow::Break(())
        }
    })?;
    result
}

/// A write that does without a quorum must not need one for its read.
fn read_options(write: &WriteArgs) -> ReadOptions {
    let fleet = &write.fleet;
    ReadOptions {
        stale: fleet.local || fleet.attempt || fleet.prefer.is_some(),
        deadline: fleet.deadline,
        ..ReadOptions::default()
    }
}

fn written_before_error(outcomes: &Outcomes) -> String {
    let count = format!(
        "; {} keys were imported before the error",
        outcomes.imported
    );
    match &outcomes.last_imported {
        Some(key) => format!("{count}, and the last was {key}"),
        None => count,
    }
}

fn conclude(outcomes: &Outcomes) -> Result<(), Failure> {
    let imported = format!("imported {} keys", outcomes.imported);
    note(match outcomes.unchanged {
        0 => imported,
        unchanged => format!("{imported}; {unchanged} already had their values"),
    });
    match outcomes.skipped {
        0 => Ok(()),
        skipped => Err(Failure::absent(format!(
            "skipped {skipped} key(s) that have another value now; replace those with --overwrite"
        ))),
    }
}

fn dry_run(args: &ImportArgs, input: &mut Input) -> Result<(), Failure> {
    let mut keys = 0;
    let mut errors = Vec::new();
    let progress = input.progress("checking");
    let report = read(args, input, &progress, &mut |entry| {
        match entry {
            Ok(_) => keys += 1_u64,
            Err(error) => errors.push(error),
        }
        continue_if(errors.len() < MAX_DRY_RUN_ERRORS)
    })?;
    drop(progress);
    show(&report, args);
    for error in &errors {
        note(format!("error: {error}"));
    }
    let summary = match errors.len() {
        0 => {
            note(format!("dry run: would import {keys} keys"));
            return Ok(());
        }
        MAX_DRY_RUN_ERRORS => format!("stopped after {MAX_DRY_RUN_ERRORS} errors"),
        count => format!("{count} invalid and {keys} valid records"),
    };
    Err(Failure::bad_input(format!("dry run: {summary}")))
}

fn continue_if(condition: bool) -> ControlFlow<()> {
    if condition {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// Passes errors and unexpired entries to `sink`.
fn read(
    args: &ImportArgs,
    input: &mut Input,
    progress: &Progress,
    sink: Sink<'_>,
) -> Result<Report, Failure> {
    let mut options = Options::default();
    options.format = args.format;
    options.charset = args.charset;
    options.prefix = args.prefix.clone();
    options.key_column.clone_from(&args.key_column);
    options.value_column.clone_from(&args.value_column);
    options.no_header = args.no_header;
    options.key_field.clone_from(&args.key_field);
    options.allow_collisions = args.allow_collisions;
    options.allow_incomplete = args.allow_incomplete;
    options.flatten = args.flatten;
    options.keep_quotes = args.keep_quotes;
    options.file_name = Some(args.file.clone());
    let mut expired = Report::default();
    let now = std::cell::LazyCell::new(|| server_time(args).unwrap_or_else(super::unix_ms));
    let mut sink = |entry: Result<Entry, _>| match entry
        .and_then(|entry| unexpired(entry, || *now, &mut expired))
    {
        Ok(entry) if entry.values.is_empty() => ControlFlow::Continue(()),
        entry => sink(entry),
    };
    let mut report = input.read(&options, progress, &mut sink)?;
    report.notes.extend(expired.notes);
    Ok(report)
}

/// The time by which the server's values expire, in Unix milliseconds. A dry run needs no server.
fn server_time(args: &ImportArgs) -> Option<u64> {
    let client = args.client.server.client().ok().filter(|_| !args.dry_run)?;
    let response = client
        .send(kvdb_client::Method::GET, "/healthz", "", &[])
        .ok()?;
    response
        .headers()
        .get("kvdb-time-ms")?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

fn unexpired(
    mut entry: Entry,
    now: impl Fn() -> u64,
    report: &mut Report,
) -> Result<Entry, ImportError> {
    if entry.values.iter().all(|value| value.expires_ms.is_none()) {
        return Ok(entry);
    }
    let now = now();
    if entry
        .values
        .iter()
        .any(|value| value.expires_ms > Some(now + MAX_TTL_MS))
    {
        let cause = "field \"expires_ms\": over 100 years from now; expected Unix milliseconds";
        return Err(entry.position.error(cause));
    }
    for _ in entry
        .values
        .extract_if(.., |value| value.expires_ms.is_some_and(|at| at <= now))
    {
        report.note(&entry.position, "expired value skipped");
    }
    Ok(entry)
}

fn show(report: &Report, args: &ImportArgs) {
    if let (None, Some(format)) = (args.format, report.format)
        && (args.dry_run || format != Format::Json)
    {
        note(format!("detected format: {format}"));
    }
    if let Some(
        format @ (Format::Env | Format::Properties | Format::Yaml | Format::Consul | Format::Etcd),
    ) = report.format
    {
        let table_flags = [
            ("--key-column", args.key_column.is_some()),
            ("--value-column", args.value_column.is_some()),
            ("--keep-quotes", args.keep_quotes),
        ];
        for (flag, _) in table_flags.into_iter().filter(|(_, is_given)| *is_given) {
            note(format!(
                "{flag} has no effect on the format {format}; it applies to CSV and TSV"
            ));
        }
    }
    report.notes.iter().for_each(note);
    report.incomplete.iter().for_each(note);
}
