//! The `counter` commands.

use clap::{Args, Subcommand};
use kvdb_client::api::internal::Counter;
use kvdb_client::{Database, Key, ReadOptions};

use super::failure::Failure;
use super::hints::is_key;
use super::key::{parse, show};
use super::output::{note, print, print_json};
use super::read_flags::{AtArgs, ReadArgs};
use super::server_flags::ClientArgs;
use super::write_flags::{RequestArgs, WriteArgs};

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb counter add /stock/tea 97
  kvdb counter add /stock/tea -5   # on any node, also offline
  kvdb counter get /stock/tea";

#[derive(Subcommand)]
pub(super) enum CounterCommand {
    /// Print a counter's value, which is 0 before the first add
    Get(GetArgs),
    /// Add to a counter, or subtract from it
    Add(AddArgs),
}

#[derive(Args)]
pub(super) struct GetArgs {
    /// The counter, a path such as /stock/tea
    key: String,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: AtArgs,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct AddArgs {
    /// The counter, a path such as /stock/tea
    key: String,
    /// A whole number; negative to subtract
    #[arg(allow_negative_numbers = true)]
    amount: i64,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    request: RequestArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb counter`
pub(super) fn counter(command: CounterCommand) -> Result<(), Failure> {
    match command {
        CounterCommand::Get(args) => {
            let key = parse(&args.key)?;
            let options = args.at.apply(&args.read);
            let database = args.client.database()?;
            let value = database.counter(&key, &options)?;
            note_plain_value(&database, &key, &options);
            if args.json {
                return print_json(&Counter { value });
            }
            print(value)
        }
        CounterCommand::Add(args) => {
            let key = parse(&args.key)?;
            let id = args.request.begin();
            let options = args.write.options(Some(id.clone()));
            let database = args.client.database()?;
            let writer = args.request.writer(&database);
            let written = writer.add(&key, args.amount, &options);
            let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
            note_plain_value(&database, &key, &ReadOptions::default());
            show(&written, args.json)
        }
    }
}

fn note_plain_value(database: &Database, key: &Key, read: &ReadOptions) {
    if is_key(database, key.as_str(), read) {
        note(format!(
            "{key} also has a plain value, which is no part of the counter; to count it, add it with `kvdb counter add` and delete it with `kvdb rm`"
        ));
    }
}
