//! The `subscribers` command.

use clap::Args;
use kvdb_client::api::{RemainingAccess, Subscription};

use super::{DatabaseArgs, database, label, labels, no_ticket, others};
use crate::cli::failure::Failure;
use crate::cli::output::{fields, is_terminal, note, or, print, print_json, print_lines};
use crate::cli::server_flags::ShowArgs;
use crate::cli::table::{Table, date};

pub(in crate::cli) const SUBSCRIBERS: &str = "\
The group's owner can remove another subscriber or make it read-only. That applies to the whole
group, and voids all earlier tickets. PEER is a peer id, a unique start or end of one, or a unique name.

Examples:
  kvdb subscribers notes
  kvdb subscribers notes --read-only laptop
  kvdb subscribers notes --remove laptop";

#[derive(Args)]
pub(in crate::cli) struct SubscribersArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Remove this subscriber from the group; it keeps the data that it has
    #[arg(long, value_name = "PEER", value_parser = no_ticket, conflicts_with = "read_only")]
    remove: Option<String>,
    /// Accept no more writes from this subscriber
    #[arg(long, value_name = "PEER", value_parser = no_ticket)]
    read_only: Option<String>,
    #[command(flatten)]
    show: ShowArgs,
}

/// `kvdb subscribers`
pub(in crate::cli) fn subscribers(args: &SubscribersArgs) -> Result<(), Failure> {
    let database = database(&args.show.server, &args.database.name()?)?;
    let (status, change) = match (&args.remove, &args.read_only) {
        (Some(peer), _) => (database.remove_subscriber(peer)?, Some((peer, "removed"))),
        (_, Some(peer)) => (database.make_read_only(peer)?, Some((peer, "is read-only"))),
        _ => (database.subscription()?, None),
    };
    match change {
        _ if args.show.json => print_json(&status)?,
        Some((peer, change)) => print(format!("subscriber {peer} {change}"))?,
        None => list(&status)?,
    }
    if status.right == "removed" {
        status.obstacle.iter().for_each(note);
    }
    if let Some(access) = &status.remaining_access {
        let flag = if args.remove.is_some() {
            "--remove"
        } else {
            "--read-only"
        };
        note_remaining_access(&status, access, flag);
    }
    let unaware = labels(others(&status).filter(|subscriber| {
        subscriber.unaware || (change.is_some() && subscriber.link != "connected")
    }));
    if !unaware.is_empty() {
        let subject = if change.is_some() {
            ""
        } else {
            "a removal or restriction was "
        };
        note(format!(
            "{subject}not heard yet by {unaware}; each hears when it connects to a subscriber that has"
        ));
    }
    let outdated = labels(others(&status).filter(|it| it.outdated));
    if !outdated.is_empty() {
        note(format!(
            "still on kvdb 0.6.0: {outdated}; until all are upgraded, a restricted node's writes or rights can return"
        ));
    }
    Ok(())
}

fn list(status: &Subscription) -> Result<(), Failure> {
    if let Some(owner) = &status.owner {
        note(format!("the group's owner is {}", label_of(status, owner)));
    }
    if !is_terminal() {
        note_admissions(status);
        return print_lines(status.subscribers.iter().map(|subscriber| {
            format!(
                "subscriber {} {} lacks_blocks={} name={}",
                subscriber.peer_id,
                fields!(subscriber => right, state, link),
                or(subscriber.lacks_blocks, "null"),
                or(subscriber.name.as_ref(), "-")
            )
        }));
    }
    let mut table = Table::new([
        "NAME",
        "RIGHT",
        "STATE",
        "LINK",
        ">LACKS",
        "LAST SEEN",
        "ADMITTED BY",
        "PEER",
    ]);
    let mut subscribers: Vec<_> = status.subscribers.iter().collect();
    subscribers.sort_by_key(|subscriber| (subscriber.right == "removed", &subscriber.name));
    for subscriber in subscribers {
        let name = or(subscriber.name.as_ref(), "-");
        let lacks = or(subscriber.lacks_blocks, "-");
        let admitter = subscriber
            .admitted_by
            .as_ref()
            .map(|id| label_of(status, id));
        let state: &str = if subscriber.right == "removed" {
            "-"
        } else {
            &subscriber.state
        };
        table.row([
            &name,
            &subscriber.right,
            &state,
            &subscriber.link,
            &lacks,
            &date(subscriber.last_seen_ms),
            &or(admitter, "-"),
            &subscriber.peer_id,
        ])?;
    }
    table.flush()
}

/// The label of a node that need not be a subscriber any more.
fn label_of(status: &Subscription, id: &str) -> String {
    let found = status.subscribers.iter().find(|it| it.peer_id == id);
    label(id, found.and_then(|it| it.name.as_deref()))
}

/// The lines of piped output have a fixed format, so this goes to standard error.
fn note_admissions(status: &Subscription) {
    for subscriber in &status.subscribers {
        if let Some(by) = &subscriber.admitted_by {
            let node = label_of(status, &subscriber.peer_id);
            note(format!("{node} was admitted by {}", label_of(status, by)));
        }
    }
}

fn note_remaining_access(status: &Subscription, access: &RemainingAccess, flag: &str) {
    let name = &status.database;
    for id in &access.admitted {
        note(format!(
            "{} was admitted through that node, and keeps its right; if you do not trust it, run `kvdb subscribers {name} --remove {id}`",
            label_of(status, id)
        ));
    }
    for other in &access.databases {
        note(format!(
            "this node also shares {other} with that node; to change that too, run `kvdb subscribers {other} {flag} {}`",
            access.peer_id
        ));
    }
}
