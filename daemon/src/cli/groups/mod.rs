//! The `subscribe`, `pause`, `unsubscribe` and `subscribers` commands.

mod catch_up;
mod tickets;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use kvdb::DatabaseName;
use kvdb_client::api::{SubscribeRequest, Subscriber, Subscription};
use kvdb_client::{Client, Database, Document};

use super::durations::duration;
use super::failure::Failure;
use super::input::read_bounded;
use super::output::{fields, is_terminal, note, or, print, print_json, print_lines};
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::{Table, date};
use crate::limits::MAX_TICKET_BODY_BYTES;
use crate::service::groups::has_ticket;

pub(super) use catch_up::wait;
pub(super) use tickets::{SHARE, ShareArgs, TicketsArgs, share, tickets};

/// Even the shortest `--timeout` lets the node receive the request.
const MIN_CONTACT_TIME: Duration = Duration::from_secs(1);

pub(super) const SUBSCRIBE: &str = "\
Returns once this node has caught up. If you interrupt the wait, the download continues.
A name resumes a database that this node has paused or left, or fetches one from the peers that
have its network key or are on its allow list.

Examples:
  kvdb subscribe TICKET
  kvdb subscribe -        # reads the ticket from standard input, so that `ps` does not show it
  kvdb subscribe notes --timeout 1m";

pub(super) const SUBSCRIBERS: &str = "\
Any subscriber that may write can remove another one or make it read-only. That applies to the whole
group, and voids all earlier tickets. PEER is a peer id, a unique start or end of one, or a unique name.

Examples:
  kvdb subscribers notes
  kvdb subscribers notes --read-only laptop
  kvdb subscribers notes --remove laptop";

#[derive(Args)]
pub(super) struct SubscribeArgs {
    /// A ticket from `kvdb share`, or a database's name; `-` is standard input
    #[arg(value_name = "TICKET|NAME")]
    ticket_or_name: String,
    /// Add this node's own database of that name to the group's, or the writes that the group has refused
    #[arg(long)]
    merge: bool,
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
    /// Remove the copy even if it is the last copy of some writes; first run `kvdb export --siblings --db NAME > FILE`
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Args)]
pub(super) struct SubscribersArgs {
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
    let client = client.clone();
    let reach = tickets::reach(&request.ticket_or_name);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || drop(sender.send(client.subscribe(&request))));
    let Ok(response) =
        receiver.recv_timeout(timeout.unwrap_or(Duration::MAX).max(MIN_CONTACT_TIME))
    else {
        let cause = reach.map_or_else(
            || "no connected peer offers the database yet; start one".to_owned(),
            |it| it.failure(),
        );
        return Err(Failure::retry(format!(
            "{cause}. The node tries for a few more seconds"
        )));
    };
    Ok(response?)
}

/// `kvdb subscribe`
pub(super) fn subscribe(args: &SubscribeArgs) -> Result<(), Failure> {
    let client = client(&args.show.server)?;
    let mut request = SubscribeRequest::new(read_ticket(&args.ticket_or_name)?);
    request.merge = args.merge;
    let began = Instant::now();
    let mut status = contact_group(&client, request, args.timeout)?;
    // A writer of release 0.6.0 accepts those writes after all.
    if status.refused_blocks > 0 && others(&status).all(|it| !it.outdated) {
        note(format!(
            "the group has refused {} write(s) in this copy; the node undoes them, and saves their values in `salvage/` of its data directory",
            status.refused_blocks
        ));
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

/// `kvdb subscribers`
pub(super) fn subscribers(args: &SubscribersArgs) -> Result<(), Failure> {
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
    let unaware = labels(others(&status).filter(|it| it.link != "connected"));
    if change.is_some() && !unaware.is_empty() {
        note(format!(
            "not heard yet by {unaware}; each hears when it connects to a subscriber that has"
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
    if !is_terminal() {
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
        "PEER",
    ]);
    let mut subscribers: Vec<_> = status.subscribers.iter().collect();
    subscribers.sort_by_key(|subscriber| (subscriber.right == "removed", &subscriber.name));
    for subscriber in subscribers {
        let name = or(subscriber.name.as_ref(), "-");
        let lacks = or(subscriber.lacks_blocks, "-");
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
            &subscriber.peer_id,
        ])?;
    }
    table.flush()
}

/// The other nodes that have a copy for the group.
fn others(status: &Subscription) -> impl Iterator<Item = &Subscriber> {
    let has_copy =
        |subscriber: &&Subscriber| subscriber.right != "removed" && subscriber.state != "left";
    let subscribers = status.subscribers.iter();
    subscribers.filter(|it| it.link != "local").filter(has_copy)
}

/// Any node can take any name, so each comes with the end of its peer id.
fn labels<'a>(subscribers: impl Iterator<Item = &'a Subscriber>) -> String {
    let label = |subscriber: &Subscriber| {
        let id = &subscriber.peer_id;
        let end = id.get(id.len().saturating_sub(8)..).unwrap_or(id);
        match &subscriber.name {
            Some(name) => format!("{name} (…{end})"),
            None => format!("…{end}"),
        }
    };
    subscribers.map(label).collect::<Vec<_>>().join(", ")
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
