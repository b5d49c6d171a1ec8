//! The `subscribe`, `pause` and `unsubscribe` commands, and what all commands for groups share.

mod catch_up;
mod subscribers;
mod tickets;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use hoarder::group::Ticket;
use hoarder::join::Token;
use kvdb::DatabaseName;
use kvdb_client::api::{SubscribeRequest, Subscriber, Subscription};
use kvdb_client::{Client, Database, Document};

use super::durations::duration;
use super::failure::Failure;
use super::input::read_bounded;
use super::output::{is_terminal, note, print, print_json};
use super::server_flags::{ServerArgs, ShowArgs};
use crate::limits::MAX_TICKET_BODY_BYTES;
use crate::service::groups::has_ticket;

pub(super) use catch_up::wait;
pub(super) use subscribers::{SUBSCRIBERS, SubscribersArgs, subscribers};
pub(super) use tickets::{SHARE, ShareArgs, TicketsArgs, share, tickets};

/// Even the shortest `--timeout` lets the node receive the request.
const MIN_CONTACT_TIME: Duration = Duration::from_secs(1);

pub(super) const SUBSCRIBE: &str = "\
Returns once this node has caught up. If you interrupt the wait, the download continues.
A name resumes a database that this node has paused or left, or fetches one from the peers that
have its network key or are on its allow list.

A ticket for the database `default` needs --merge, because every write without --db would go to its group.

With a ticket from `kvdb share --new-group`, --leave-group moves this node's copy and trash to the
new group. If that lacks some of the copy's writes, choose --merge or --set-aside.

Examples:
  kvdb subscribe TICKET
  kvdb subscribe -        # reads the ticket from standard input, so that `ps` does not show it
  kvdb subscribe TICKET --leave-group
  kvdb subscribe notes --timeout 1m";

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct SubscribeArgs {
    /// A ticket from `kvdb share`, or a database's name; `-` is standard input
    #[arg(value_name = "TICKET|NAME")]
    ticket_or_name: String,
    /// Add this node's own database of that name to the group's, or the writes that the group lacks or has refused, deletes too
    #[arg(long)]
    merge: bool,
    /// Undo the writes that the group lacks or has refused, and save their values in `salvage/`
    #[arg(long, conflicts_with = "merge")]
    set_aside: bool,
    /// Move this node's copy from its present group to the ticket's
    #[arg(long)]
    leave_group: bool,
    /// Wait at most this long to reach the group and catch up; exit code 3 on timeout [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    /// Return once the download can begin
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    #[command(flatten)]
    show: ShowArgs,
}

/// The database of a sharing command. Unlike in the key commands, it has no default.
#[derive(Args)]
struct DatabaseArgs {
    /// The database
    #[arg(value_parser = name, required_unless_present = "db")]
    name: Option<DatabaseName>,
    /// The database, if the argument is omitted
    #[arg(long, env = "KVDB_DB", value_name = "NAME")]
    db: Option<String>,
}

impl DatabaseArgs {
    fn name(&self) -> Result<DatabaseName, Failure> {
        match &self.name {
            Some(name) => Ok(name.clone()),
            None => name(self.db.as_deref().unwrap_or_default())
                .map_err(|error| Failure::bad_input(format!("--db: {error}"))),
        }
    }
}

#[derive(Args)]
pub(super) struct PauseArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Args)]
pub(super) struct UnsubscribeArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Remove the copy even if no connected writer has all its writes, or this node owns the group; first run `kvdb export --db NAME > FILE`
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// These arguments become part of a URL.
fn no_ticket(text: &str) -> Result<String, String> {
    if has_ticket(text) {
        return Err("only `kvdb subscribe` takes a ticket".to_owned());
    }
    Ok(text.to_owned())
}

fn name(text: &str) -> Result<DatabaseName, String> {
    DatabaseName::parse(&no_ticket(text)?).map_err(|error| error.to_string())
}

/// Each peer has its own subscriptions, so these commands never fail over.
fn client(server: &ServerArgs) -> Result<Client, Failure> {
    server.one()?.client()
}

fn database(server: &ServerArgs, name: &DatabaseName) -> Result<Database, Failure> {
    Ok(client(server)?.database(name))
}

fn read_ticket(argument: &str) -> Result<String, Failure> {
    if argument != "-" {
        return Ok(argument.to_owned());
    }
    let text = read_bounded(Path::new("-"), MAX_TICKET_BODY_BYTES, "the ticket")?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Stops waiting for the node's response after the timeout.
fn contact_group(
    client: &Client,
    request: SubscribeRequest,
    timeout: Option<Duration>,
) -> Result<Document<Subscription>, Failure> {
    let _progress = super::progress::Progress::status("contacting the group");
    let caller = client.clone();
    let reach = tickets::reach(&request.ticket_or_name);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(sender.send(caller.subscribe(&request))));
    let Ok(response) =
        receiver.recv_timeout(timeout.unwrap_or(Duration::MAX).max(MIN_CONTACT_TIME))
    else {
        let me = client.status().ok().and_then(|it| it.peer_id.parse().ok());
        let cause = reach.map_or_else(
            || "no connected peer offers the database yet; start one".to_owned(),
            |it| it.failure(me.as_ref()),
        );
        return Err(Failure::retry(format!(
            "{cause}. The node tries for a few more seconds"
        )));
    };
    Ok(response?)
}

/// Names `--merge` before a write ticket sets refused writes aside. A person must choose, whereas a script only gets a note.
fn offer_merge(client: &Client, ticket: &str) -> Result<(), Failure> {
    let Some(ticket) = ticket.parse::<Ticket>().ok().filter(|it| !it.read_only) else {
        return Ok(());
    };
    let Ok(status) = client.database(&ticket.database).subscription() else {
        return Ok(());
    };
    let blocks = match status.right.as_str() {
        "removed" => status.unsent_blocks,
        _ => status.refused_blocks,
    };
    if blocks == 0 {
        return Ok(());
    }
    let choice = format!(
        "this copy of {} has up to {blocks} write(s) that its group has refused; `--merge` adds them to the group, deletes too, and `--set-aside` undoes them and saves their values in `salvage/`",
        ticket.database
    );
    if super::purge::is_typed() {
        return Err(Failure::bad_input(format!(
            "{choice}. Repeat with one of these, and with `--leave-group` if the ticket is for a new group"
        )));
    }
    note(format!("{choice}, which is the default"));
    Ok(())
}

/// `kvdb subscribe`
pub(super) fn subscribe(args: &SubscribeArgs) -> Result<(), Failure> {
    let client = client(&args.show.server)?;
    let mut request = SubscribeRequest::new(read_ticket(&args.ticket_or_name)?);
    let text = &request.ticket_or_name;
    if !has_ticket(text) && text.parse::<Token>().is_ok() {
        return Err(Failure::bad_input(
            "this is an invitation to a fleet, not a ticket; start a new node with `KVDB_FLEET_JOIN=INVITATION kvdb up`",
        ));
    }
    request.merge = args.merge;
    request.set_aside = args.set_aside;
    request.leave_group = args.leave_group;
    if !(args.merge || args.set_aside || args.leave_group) {
        offer_merge(&client, &request.ticket_or_name)?;
    }
    let began = Instant::now();
    let mut status = contact_group(&client, request, args.timeout)?;
    // A writer of release 0.6.0 accepts those writes after all.
    if status.refused_blocks > 0 && args.leave_group {
        note(format!(
            "the node undoes the {} write(s) that the new group lacks. Their values go to `salvage/` of its data directory, except those already deleted or replaced here: `kvdb trash` has them",
            status.refused_blocks
        ));
    } else if status.refused_blocks > 0 && others(&status).all(|it| !it.outdated) {
        note(format!(
            "the group has refused {} write(s) in this copy; the node undoes them, and saves their values in `salvage/` of its data directory",
            status.refused_blocks
        ));
    }
    if args.leave_group {
        note(
            "this node keeps its trash; if the new group has purged, that erases the values which the group has had too",
        );
    }
    if status.offline {
        note(
            "this node was already subscribed; no subscriber is reachable, so its copy may be out of date",
        );
    } else if !args.no_wait {
        let name = DatabaseName::parse(&status.database).map_err(Failure::bad_input)?;
        let left = args
            .timeout
            .map(|timeout| timeout.saturating_sub(began.elapsed()));
        status = catch_up::follow(&client, &name, status, left)?;
    }
    if args.show.json {
        return print_json(&status);
    }
    let name = &status.database;
    if !is_terminal() {
        return print(format!("database {name} subscribed"));
    }
    let right = if status.right == "read" {
        " (read-only)"
    } else {
        ""
    };
    print(if args.no_wait || status.offline {
        format!("subscribed to {name}{right}; `kvdb wait --db {name}` waits for its data")
    } else {
        format!("subscribed to {name}{right} and caught up; try `kvdb ls --db {name}`")
    })
}

/// `kvdb pause`
pub(super) fn pause(args: &PauseArgs) -> Result<(), Failure> {
    let name = &args.database.name()?;
    database(&args.server, name)?.pause()?;
    print(format!("database {name} paused"))?;
    if is_terminal() {
        note(format!("resume it with: kvdb subscribe {name}"));
    }
    Ok(())
}

/// `kvdb unsubscribe`
pub(super) fn unsubscribe(args: &UnsubscribeArgs) -> Result<(), Failure> {
    let name = args.database.name()?;
    database(&args.server, &name)?.unsubscribe(args.force)?;
    print(format!("database {name} unsubscribed"))?;
    if is_terminal() {
        note("this node's copy is deleted, with its trash");
    }
    Ok(())
}

/// The other nodes that have a copy for the group.
fn others(status: &Subscription) -> impl Iterator<Item = &Subscriber> {
    let has_copy =
        |subscriber: &&Subscriber| subscriber.right != "removed" && subscriber.state != "left";
    let subscribers = status.subscribers.iter();
    subscribers.filter(|it| it.link != "local").filter(has_copy)
}

/// Any node can take any name, so each comes with the end of its peer id.
fn label(id: &str, name: Option<&str>) -> String {
    let end = id.get(id.len().saturating_sub(8)..).unwrap_or(id);
    match name {
        Some(name) => format!("{name} (…{end})"),
        None => format!("…{end}"),
    }
}

fn labels<'a>(subscribers: impl Iterator<Item = &'a Subscriber>) -> String {
    let labels = subscribers.map(|it| label(&it.peer_id, it.name.as_deref()));
    labels.collect::<Vec<_>>().join(", ")
}

/// For the prompt of `kvdb drop`, if the node is a standalone peer that shares the database.
pub(super) fn advice_against_drop(server: &ServerArgs, name: &DatabaseName) -> Option<String> {
    let status = database(server, name).ok()?.subscription().ok()?;
    let is_shared = status.has_tickets || others(&status).next().is_some();
    (is_shared && status.state != "left").then(|| {
        format!(
            ". This node shares it with peers: to remove only its copy and be able to return, run `kvdb unsubscribe {name}` instead"
        )
    })
}
