//! The `trash` command.

use clap::Args;
use kvdb::Prefix;
use kvdb_client::api::LostValue;
use kvdb_client::problem::Code;
use kvdb_client::{Database, TrashOptions};

use super::failure::Failure;
use super::hints::{meant_database, searched};
use super::names::Names;
use super::output::{escape_field, is_terminal, note, or, print, print_json};
use super::server_flags::ClientArgs;
use super::table::{Size, Table, date, exact_date};

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb trash /notes
  kvdb trash /notes/todo --json
  kvdb trash --empty

A peer keeps the values that it loses for up to 30 days, except those with an expiry.
Put them back with `kvdb undo`. Fleets and edge replicas have no trash.";

#[derive(Args)]
pub(super) struct TrashArgs {
    /// Only this key and the keys below it [default: /]
    prefix: Option<String>,
    /// Erase all of the database's values from this node's trash
    #[arg(long)]
    empty: bool,
    /// Print NDJSON records with the values
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb trash`
pub(super) fn trash(args: &TrashArgs) -> Result<(), Failure> {
    let database = args.client.work_database()?;
    if args.empty {
        return empty(args, &database);
    }
    let prefix = Prefix::parse(args.prefix.as_deref().unwrap_or("/"));
    let prefix = prefix.map_err(Failure::bad_input)?;
    let mut listing = Listing {
        database: &database,
        args,
        names: Names::of_authors(&args.client),
        table: Table::new(["KEY", "LOSS", ">SIZE", "WRITTEN", "LOST", "BY", "CHANGE"]),
        count: 0,
    };
    if prefix != Prefix::root() {
        listing.print(&prefix, true)?;
    }
    listing.print(&prefix, false)?;
    if args.json || !is_terminal() {
        return Ok(());
    }
    if listing.count > 0 {
        return listing.table.flush();
    }
    let hint = meant_database(&args.client, prefix.as_str()).map(|hint| format!("; {hint}"));
    note(format!(
        "this node's trash has nothing at or below {prefix} in {}{}",
        searched(&args.client.db),
        or(hint, "")
    ));
    Ok(())
}

fn empty(args: &TrashArgs, database: &Database) -> Result<(), Failure> {
    if args.prefix.is_some() {
        return Err(Failure::bad_input(
            "--empty erases the whole database's trash, and takes no prefix; nothing was erased",
        ));
    }
    let emptied = database.empty_trash()?;
    match emptied.erased {
        _ if args.json => print_json(&emptied),
        1 if is_terminal() => print("erased 1 value on this node"),
        erased if is_terminal() => print(format!("erased {erased} values on this node")),
        erased => print(format!("erased={erased}")),
    }
}

struct Listing<'a> {
    database: &'a Database,
    args: &'a TrashArgs,
    names: Names,
    table: Table<7>,
    count: u64,
}

impl Listing<'_> {
    /// Prints the entries of the key with this path, or those below it.
    fn print(&mut self, path: &Prefix, exact: bool) -> Result<(), Failure> {
        let mut options = TrashOptions::default();
        path.as_str().clone_into(&mut options.prefix);
        options.exact = exact;
        options.keys_only = !self.args.json;
        loop {
            let page = match self.database.trash(&options) {
                // A token's prefix does not cover the key of that name. Any other refusal recurs for the keys below.
                Err(error) if exact && error.code() == Some(Code::Forbidden) => return Ok(()),
                page => page?,
            };
            page.entries.iter().try_for_each(|lost| self.entry(lost))?;
            options.after = page.next;
            if options.after.is_none() {
                return Ok(());
            }
        }
    }

    fn entry(&mut self, lost: &LostValue) -> Result<(), Failure> {
        self.count += 1;
        if self.args.json {
            return print_json(lost);
        }
        if !is_terminal() {
            return print(format!(
                "{}\t{}\t{}\t{}\t{}\t{}\t{}",
                escape_field(lost.key.as_bytes()),
                lost.loss,
                lost.length,
                exact_date(lost.lost_ms),
                or(lost.remover.as_ref(), "-"),
                lost.change,
                exact_date(lost.written_ms)
            ));
        }
        let remover = lost.remover_name.clone();
        self.table.row([
            &lost.key,
            &lost.loss,
            &Size(lost.length.into()),
            &date(Some(lost.written_ms)),
            &date(Some(lost.lost_ms)),
            &remover.unwrap_or_else(|| self.names.author(lost.remover.as_deref())),
            &lost.change,
        ])
    }
}
