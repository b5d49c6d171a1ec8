//! The `purge` and `rm -r` commands.

use std::time::{Duration, Instant};

use clap::Args;
use kvdb::Prefix;
use kvdb_client::api::PurgeReport;

use super::args::{ClientArgs, RmArgs, duration};
use super::failure::Failure;
use super::key;
use super::output::{is_terminal, print, print_json};
use super::repeat::repeat;

/// The longest wait in one request, within the server's limit.
const WAIT_PER_REQUEST: Duration = Duration::from_secs(20);

pub(super) const EXAMPLES: &str = "\
Examples:
  kvdb purge /users/42/card
  kvdb purge -r /users/42
  kvdb purge --status

Discards the database's history and rewrites its files. Backups are not changed.
Exits with 3 while a node is pending; that node finishes in the background.";

#[derive(Args)]
pub(super) struct PurgeArgs {
    /// The key, or with -r the prefix
    #[arg(required_unless_present = "status")]
    key: Option<String>,
    /// Purge all keys below the prefix; /a covers /a/b, but not /a
    #[arg(short, long)]
    recursive: bool,
    /// Only show the progress of earlier purges
    #[arg(long, conflicts_with_all = ["key", "recursive"])]
    status: bool,
    /// How long to wait for nodes that are making progress
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    wait: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// `kvdb purge`
pub(super) fn purge(args: &PurgeArgs) -> Result<(), Failure> {
    let database = args.client.work_database()?;
    let began = Instant::now();
    let wait = || {
        args.wait
            .saturating_sub(began.elapsed())
            .min(WAIT_PER_REQUEST)
    };
    let mut report = match &args.key {
        Some(text) if args.recursive => {
            let prefix = prefix(text)?;
            repeat(&args.client.server, |_| {
                database.purge_prefix(&prefix, wait())
            })?
        }
        Some(text) => {
            let key = key::parse(text)?;
            repeat(&args.client.server, |_| database.purge(&key, wait()))?
        }
        None => database.purge_status(wait())?,
    };
    while is_in_progress(&report) && !wait().is_zero() {
        let latest = database.purge_status(wait())?;
        if latest.nodes.is_empty() {
            // The request failed over to a node that has not heard of the purge.
            break;
        }
        report = PurgeReport {
            deleted: report.deleted,
            ..latest
        };
    }
    if args.json {
        print_json(&report)?;
    } else {
        if !args.status {
            print(format!("deleted={}", report.deleted))?;
        }
        for node in &report.nodes {
            print(format!("{} {}", node.peer_id, node.state))?;
        }
    }
    if report.nodes.is_empty() {
        return Err(Failure::retry(
            "the node knows of no purge of this database; if one was started, check again or repeat it",
        ));
    }
    if report.complete {
        return Ok(());
    }
    let pending = report.nodes.iter().filter(|node| node.state != "done");
    Err(Failure::retry(format!(
        "the purge is pending on {} of {} nodes and continues in the background; check it with `kvdb purge --status`",
        pending.count(),
        report.nodes.len()
    )))
}

fn is_in_progress(report: &PurgeReport) -> bool {
    report
        .nodes
        .iter()
        .any(|node| matches!(node.state.as_str(), "erasing" | "behind" | "blocked"))
}

/// `kvdb rm -r`
pub(super) fn rm_recursive(args: &RmArgs) -> Result<(), Failure> {
    let prefix = prefix(&args.key)?;
    let database = args.client.work_database()?;
    let (done, is_repeated) = repeat(&args.client.server, |is_repeated| {
        Ok((database.delete_prefix(&prefix)?, is_repeated))
    })?;
    match done.deleted {
        0 if !is_repeated => Err(Failure::absent(format!("no keys below {prefix}"))),
        _ if args.json => print_json(&done),
        1 if is_terminal() => print("deleted 1 key"),
        deleted if is_terminal() => print(format!("deleted {deleted} keys")),
        deleted => print(format!("deleted={deleted}")),
    }
}

/// An unset variable in a script must not select the whole database.
fn prefix(text: &str) -> Result<Prefix, Failure> {
    if text.is_empty() {
        return Err(Failure::bad_input(
            "the prefix is empty; use / for all keys",
        ));
    }
    Prefix::parse(text).map_err(Failure::bad_input)
}
