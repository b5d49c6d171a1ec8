//! The `ls`, `count` and `conflicts` commands.

use std::io::{BufWriter, Write as _};

use clap::Args;
use kvdb::{After, Prefix};
use kvdb_client::api::KeyRecord;
use kvdb_client::{Database, End, ListOptions, Next, Record};

use super::failure::Failure;
use super::hints::{empty_prefix, meant_database, searched};
use super::output::{escape_field, is_terminal, note, or, print, printable, printable_json};
use super::progress::Progress;
use super::read_flags::ReadArgs;
use super::server_flags::{ClientArgs, SourceArgs};
use super::stored::StoredDatabase;
use super::table::{Size, Table, date, stamp_date};

#[derive(Args)]
pub(super) struct ConflictsArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Print at most this many lines
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Resume after this line of an earlier listing
    #[arg(long, value_name = "LINE")]
    after: Option<String>,
    /// Print NDJSON records with dots and winning values
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command line")]
pub(super) struct LsArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Only keys matching this unanchored regular expression; repeat to match any of several
    #[arg(long, value_name = "PATTERN")]
    regex: Vec<String>,
    /// Collapse nested keys into one line per segment, ending in a slash
    #[arg(long)]
    delimiter: bool,
    /// Print at most this many lines
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Resume after this line of an earlier listing
    #[arg(long, value_name = "LINE")]
    after: Option<String>,
    /// Also show each value's size, sibling count, write time and expiry
    #[arg(short, long, conflicts_with_all = ["json", "null"])]
    long: bool,
    /// Print each value after its key and a tab; both are escaped to fit one line
    #[arg(long, conflicts_with_all = ["json", "null", "long", "keys_only"])]
    values: bool,
    /// In descending order
    #[arg(long)]
    reverse: bool,
    /// Print NDJSON records with dots and values
    #[arg(long)]
    json: bool,
    /// Omit values from --json output
    #[arg(long)]
    keys_only: bool,
    /// End each key with a NUL byte instead of a new line
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Args)]
pub(super) struct CountArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Only keys matching this unanchored regular expression; repeat to match any of several
    #[arg(long, value_name = "PATTERN")]
    regex: Vec<String>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    source: SourceArgs,
}

/// Where a listing comes from.
pub(super) enum Source {
    Server(Box<Database>),
    Directory(StoredDatabase),
}

impl Source {
    pub(super) fn open(args: &SourceArgs) -> Result<Self, Failure> {
        Ok(match &args.data_dir {
            Some(dir) => Self::Directory(StoredDatabase::open(dir, &args.client.db)?),
            None => Self::Server(args.client.database()?.into()),
        })
    }

    pub(super) fn database(&self) -> Option<&Database> {
        match self {
            Self::Server(database) => Some(database),
            Self::Directory(_) => None,
        }
    }

    pub(super) fn for_each(
        &self,
        options: &ListOptions,
        mut visit: impl FnMut(Record, &[u8]) -> Result<(), Failure>,
    ) -> Result<End, Failure> {
        match self {
            Self::Server(database) => for_each(database, options, visit),
            Self::Directory(stored) => stored.for_each(options, &mut visit),
        }
    }
}

/// `kvdb ls`
pub(super) fn ls(args: &LsArgs) -> Result<(), Failure> {
    let mut options = options(&args.prefix, args.after.as_deref(), &args.read)?;
    options.limit = args.limit;
    options.regex.clone_from(&args.regex);
    options.delimiter = args.delimiter;
    options.reverse = args.reverse;
    options.keys_only = args.keys_only || !(args.json || args.values);
    let source = Source::open(&args.source)?;
    let end = if args.long {
        show_long(&source, &options)?
    } else {
        show(&source, &options, args.json, args.null)?
    };
    if end.count == 0 {
        note_empty(source.database(), &args.source.client, &options);
    }
    suggest_next_page(end);
    Ok(())
}

/// `kvdb count`
pub(super) fn count(args: &CountArgs) -> Result<(), Failure> {
    let mut options = options(&args.prefix, None, &args.read)?;
    options.regex.clone_from(&args.regex);
    options.keys_only = true;
    let source = Source::open(&args.source)?;
    let progress = Progress::items("counting", "keys");
    let end = source.for_each(&options, |_, _| {
        progress.advance();
        Ok(())
    })?;
    drop(progress);
    if end.count == 0 {
        note_empty(source.database(), &args.source.client, &options);
    }
    print(end.count)
}

/// Explains an empty listing on a terminal, unless a filter may be the cause.
pub(super) fn note_empty(database: Option<&Database>, client: &ClientArgs, options: &ListOptions) {
    if is_terminal() && options.regex.is_empty() && options.after.is_none() {
        note(empty_prefix(
            database,
            client,
            &options.prefix,
            &options.read,
            "kvdb get",
        ));
    }
}

/// `kvdb conflicts`
pub(super) fn conflicts(args: &ConflictsArgs) -> Result<(), Failure> {
    let mut options = options(&args.prefix, args.after.as_deref(), &args.read)?;
    options.limit = args.limit;
    options.conflicts = true;
    options.keys_only = !args.json;
    let end = show(
        &Source::Server(args.client.database()?.into()),
        &options,
        args.json,
        false,
    )?;
    if is_terminal() && options.after.is_none() {
        let name = &args.client.db;
        note(match end.count {
            0 => format!(
                "no conflicts below {} in {}{}",
                options.prefix,
                searched(name),
                meant_database(&args.client, &options.prefix)
                    .map_or_else(String::new, |it| format!(": {it}"))
            ),
            _ => format!(
                "`kvdb resolve KEY --db {name}` shows who wrote each value, and asks which to keep"
            ),
        });
    }
    suggest_next_page(end);
    Ok(())
}

/// Visits each record, parsed and as it was sent.
pub(super) fn for_each(
    database: &Database,
    options: &ListOptions,
    mut visit: impl FnMut(Record, &[u8]) -> Result<(), Failure>,
) -> Result<End, Failure> {
    let mut records = database.scan(options)?;
    loop {
        match records.next()? {
            Next::Record(record, line) => visit(record, line)?,
            Next::End(end) => return Ok(end),
        }
    }
}

fn show(source: &Source, options: &ListOptions, json: bool, null: bool) -> Result<End, Failure> {
    let mut output = BufWriter::new(std::io::stdout().lock());
    let end = source.for_each(options, |record, line| {
        let written = if json {
            output
                .write_all(&printable_json(line))
                .and_then(|()| writeln!(output))
        } else if null {
            write!(output, "{}\0", name(record))
        } else if options.keys_only {
            writeln!(output, "{}", printable(name(record)))
        } else {
            let name = escape_field(name(record.clone()).as_bytes());
            let value = record.entry().map(|it| escape_field(&it.value));
            writeln!(output, "{name}\t{}", or(value, ""))
        };
        written.map_err(|error| Failure::output(&error))
    })?;
    output.flush().map_err(|error| Failure::output(&error))?;
    Ok(end)
}

fn show_long(source: &Source, options: &ListOptions) -> Result<End, Failure> {
    let mut table =
        is_terminal().then(|| Table::new([">SIZE", ">VALUES", "WRITTEN", "EXPIRES", "KEY"]));
    let end = source.for_each(options, |record, line| {
        let details = record.key.as_ref().map(|_| details(line)).transpose()?;
        let size = details.as_ref().map(|key| u64::from(key.length));
        let values = or(record.siblings, "-");
        let written = or(details.map(|key| stamp_date(&key.stamp)), "-");
        let expires = date(record.expires_ms);
        let name = name(record);
        match &mut table {
            Some(table) => {
                table.row([&or(size.map(Size), "-"), &values, &written, &expires, &name])
            }
            None => print([or(size, "-"), values, written, expires, name].join("\t")),
        }
    })?;
    table.iter_mut().try_for_each(Table::flush)?;
    Ok(end)
}

fn name(record: Record) -> String {
    let prefix = record.prefix.map(|prefix| prefix + "/");
    record.key.or(prefix).unwrap_or_default()
}

fn suggest_next_page(end: End) {
    if let Some(next) = end.next {
        note(format!("more results; continue with --after {next:?}"));
    }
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
