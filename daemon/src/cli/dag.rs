//! The `history` and `heads` commands.

use clap::Args;
use kvdb_client::api::BlockInfo;

use super::failure::Failure;
use super::names::Names;
use super::output::{is_terminal, note, or, print_json, print_lines};
use super::read_flags::ReadArgs;
use super::server_flags::ClientArgs;
use super::table::{Size, Table, stamp_date};

#[derive(Args)]
pub(super) struct HeadsArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(super) struct HistoryArgs {
    /// The key, a path such as /rack/7
    key: String,
    /// Show at most this many changes, up to 10000 [default: 100]
    #[arg(long)]
    limit: Option<u32>,
    #[command(flatten)]
    common: HeadsArgs,
}

/// `kvdb heads`
pub(super) fn heads(args: &HeadsArgs) -> Result<(), Failure> {
    let found = args.client.database()?.heads(&args.read.options())?;
    if args.json {
        return print_json(&found);
    }
    if !is_terminal() {
        return print_lines(found.heads.iter().map(line));
    }
    let mut table = Table::new(["WRITTEN", "AUTHOR", "DOT", "CID"]);
    let names = Names::of_authors(&args.client);
    for head in &found.heads {
        let written = stamp_date(&head.stamp);
        let author = names.author(head.author.as_deref());
        table.row([&written, &author, &head.dot, &head.cid])?;
    }
    table.flush()
}

/// `kvdb history`
pub(super) fn history(args: &HistoryArgs) -> Result<(), Failure> {
    let key = super::key::parse(&args.key)?;
    let HeadsArgs { json, read, client } = &args.common;
    let database = client.work_database()?;
    let history = database.history(&key, args.limit, &read.options())?;
    if history.changes.is_empty() && !history.more {
        let place = super::hints::searched(&client.db);
        return Err(Failure::absent(if history.compacted {
            format!(
                "key {key} has no changes in the retained history of {place}; older history was compacted"
            )
        } else {
            format!("key {key} has no history in {place}")
        }));
    }
    if *json {
        return print_json(&history);
    }
    if is_terminal() {
        let mut table = Table::new(["WRITTEN", "OP", ">SIZE", "AUTHOR", "CID"]);
        let names = Names::of_authors(client);
        for change in &history.changes {
            let block = &change.block;
            let written = stamp_date(&block.stamp);
            let size = or(change.length.map(Size), "-");
            let author = names.author(block.author.as_deref());
            table.row([&written, &change.op, &size, &author, &block.cid])?;
        }
        table.flush()?;
    } else {
        print_lines(history.changes.iter().map(|change| {
            let length = or(change.length.map(|bytes| format!(" length={bytes}")), "");
            format!("{} {}{length}", change.op, line(&change.block))
        }))?;
    }
    if history.compacted {
        note("part of the history was compacted, so changes may be missing");
    }
    if history.more {
        note("there may be older changes; raise --limit");
    }
    Ok(())
}

fn line(block: &BlockInfo) -> String {
    format!(
        "{} stamp={} author={} cid={}",
        block.dot,
        block.stamp,
        or(block.author.as_ref(), "-"),
        block.cid
    )
}
