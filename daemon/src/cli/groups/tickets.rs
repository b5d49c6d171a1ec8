//! The `share` and `tickets` commands.

use std::time::Duration;

use clap::Args;
use hoarder::group::{ShareOptions, Ticket};
use hoarder::internal::TicketReach;
use kvdb::DatabaseName;
use kvdb_client::Client;
use kvdb_client::api::{DatabaseStats, ShareRequest};

use super::{DatabaseArgs, client, database, labels, no_ticket, others, read_ticket};
use crate::cli::durations::duration;
use crate::cli::failure::Failure;
use crate::cli::output::{fields, is_terminal, note, or, print, print_json, print_lines};
use crate::cli::server_flags::{DEFAULT_DATABASE, ShowArgs};
use crate::cli::table::{Table, date};
use crate::problem::Code;

pub(in crate::cli) const SHARE: &str = "\
The ticket is a secret. It admits one node, or --uses nodes, until it expires, while this node is
reachable. Standard error says from where it works.
The database is created if necessary. From then on, only its subscribers get it. A node can have one
database of each name, so choose a name that the others do not use yet.

The node that first shares a database owns its group: only it admits, restricts, removes and purges.
If the owner is lost or stolen, --new-group founds another group from this node's copy. The others
then move with `kvdb subscribe TICKET --leave-group`.

Examples:
  kvdb share notes    # then, on another peer: kvdb subscribe TICKET
  kvdb share notes --read-only --uses 5 --ttl 1h
  kvdb share notes --peer /ip4/203.0.113.7/tcp/7071/p2p/PEER_ID    # from behind NAT, to a server
  kvdb share notes --new-group";

#[derive(Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(in crate::cli) struct ShareArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Let the ticket's bearers read, but not write
    #[arg(long)]
    read_only: bool,
    /// How long the ticket admits nodes; those that it has admitted stay [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
    /// How many nodes the ticket admits; each may use it again [default: 1]
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// Admit the node with this peer id now, so that it need not reach this one; given its address too, this node dials it
    #[arg(long, value_name = "ID|ADDRESS", value_parser = no_ticket, conflicts_with_all = ["ttl", "uses"])]
    peer: Option<String>,
    /// Share it even if it syncs with peers that have no ticket, which then no longer get it
    #[arg(long)]
    leave_peers: bool,
    /// Has no effect, since every new group has an owner
    #[arg(long, hide = true)]
    owned: bool,
    /// Leave the present group, and found a new one from this node's copy; also on a reader or a removed node
    #[arg(long)]
    new_group: bool,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Args)]
pub(in crate::cli) struct TicketsArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Revoke a ticket by its id or its text; `-` is standard input. Admitted nodes stay
    #[arg(long, value_name = "ID|TICKET")]
    revoke: Option<String>,
    #[command(flatten)]
    show: ShowArgs,
}

/// `kvdb share`
pub(in crate::cli) fn share(args: &ShareArgs) -> Result<(), Failure> {
    let name = args.database.name()?;
    let mut request = ShareRequest::new(&name);
    request.read_only = args.read_only;
    request.leave_peers = args.leave_peers;
    request.new_group = args.new_group;
    request.owned = args.owned;
    request.uses = args.uses;
    request.ttl_ms = args
        .ttl
        .map(|ttl| ttl.as_millis().try_into().unwrap_or(u64::MAX));
    request.peer_id.clone_from(&args.peer);
    let client = client(&args.show.server)?;
    let creation = creation_note(&client, &name);
    let before = client.database(&name).subscription();
    let is_paused = before.as_ref().is_ok_and(|it| it.state == "paused");
    let is_founding = args.new_group || !before.is_ok_and(|it| it.has_tickets);
    let shared = client.share(&request)?;
    if is_paused {
        note(format!(
            "{name} is paused here, so a new subscriber gets no data from this node until you run `kvdb subscribe {name}`"
        ));
    }
    if args.show.json {
        print_json(&shared)?;
    } else {
        print(&shared.ticket)?;
    }
    creation.into_iter().for_each(note);
    let ticket = shared.ticket.parse::<Ticket>().ok();
    if args.new_group {
        note(format!(
            "founded a new group from this node's copy; move the others with `kvdb subscribe TICKET --leave-group`. For further tickets, run `kvdb share {name}` without `--new-group`"
        ));
    }
    if is_founding && ticket.as_ref().and_then(Ticket::owner).is_some() {
        note("this node owns the group: only it can admit, restrict, remove and purge");
    }
    note_next_step(args, &name, ticket.is_some_and(|it| it.read_only));
    reach(&shared.ticket)
        .iter()
        .flat_map(TicketReach::notes)
        .for_each(note);
    // The ticket names the node's relay even while that is down.
    let health = client.health();
    for condition in health
        .iter()
        .flat_map(|it| &it.conditions)
        .filter(|it| it.reason == "seed_unreachable")
    {
        note(format!(
            "the ticket may fail for now: {}",
            condition.message
        ));
    }
    Ok(())
}

/// Says whom the ticket admits, and what to run there.
fn note_next_step(args: &ShareArgs, name: &DatabaseName, is_reader: bool) {
    let mut flags = String::new();
    if args.new_group {
        flags.push_str(" --leave-group");
    } else if name.as_str() == DEFAULT_DATABASE {
        flags.push_str(" --merge");
    }
    if let Some(peer) = &args.peer {
        let role = if is_reader { "reader" } else { "writer" };
        if is_reader != args.read_only {
            note(format!(
                "the node stays a {role}, because `--peer` changes no subscriber's right"
            ));
        }
        note(match peer.rsplit_once("/p2p/") {
            Some((address, id)) => format!(
                "{id} is a {role}, and this node keeps dialling it at {address}; the ticket works only there: kvdb subscribe TICKET{flags}"
            ),
            None => format!(
                "{peer} is a {role}; the ticket works only there, without a connection: kvdb subscribe --no-wait TICKET{flags}"
            ),
        });
    } else if is_terminal() {
        let period = crate::cli::table::period(args.ttl.unwrap_or(ShareOptions::default().ttl));
        let nodes = match args.uses {
            None | Some(1) => "one node".to_owned(),
            Some(uses) => format!("{uses} nodes"),
        };
        let right = if is_reader { "read" } else { "read and write" };
        note(format!(
            "for {period}, {nodes} can join with this ticket to {right} {name}; on another peer, run: kvdb subscribe TICKET{flags}"
        ));
    }
}

/// `None` if the database exists. Otherwise a mistyped name would share an empty database unnoticed.
fn creation_note(client: &Client, name: &DatabaseName) -> Option<String> {
    let stats = client.get_json::<DatabaseStats>(&format!("/v1/databases/{name}"));
    (stats.err()?.code() == Some(Code::DatabaseNotFound)).then(|| {
        format!(
            "created {name} as an empty database; if you meant another one, see `kvdb databases`"
        )
    })
}

pub(super) fn reach(ticket: &str) -> Option<TicketReach> {
    TicketReach::of(&ticket.parse::<Ticket>().ok()?)
}

/// `kvdb tickets`
pub(in crate::cli) fn tickets(args: &TicketsArgs) -> Result<(), Failure> {
    let name = args.database.name()?;
    let database = database(&args.show.server, &name)?;
    if let Some(text) = &args.revoke {
        let status = database.revoke_ticket(&read_ticket(text)?)?;
        let unaware = labels(others(&status).filter(|subscriber| {
            subscriber.right == "write" && (subscriber.link != "connected" || subscriber.outdated)
        }));
        if status.owner.is_none() && !unaware.is_empty() {
            note(format!(
                "not heard yet by {unaware}; a writer that has issued the ticket, or that it names, still redeems it until it hears, which one on kvdb 0.6.0 does only after its upgrade"
            ));
        }
        return if args.show.json {
            print_json(&status)
        } else {
            print("ticket revoked")
        };
    }
    let list = database.tickets()?;
    if args.show.json {
        return print_json(&list);
    }
    if !is_terminal() {
        return print_lines(list.tickets.iter().map(|ticket| {
            format!(
                "ticket {} {} uses_left={}",
                ticket.id,
                fields!(ticket => right, expires_ms),
                or(ticket.uses_left, "any")
            )
        }));
    }
    if list.tickets.is_empty() {
        return print(format!("this node has issued no valid tickets for {name}"));
    }
    let mut table = Table::new(["ID", "RIGHT", ">USES LEFT", "EXPIRES"]);
    for ticket in &list.tickets {
        table.row([
            &ticket.id,
            &ticket.right,
            &or(ticket.uses_left, "any"),
            &date(Some(ticket.expires_ms)),
        ])?;
    }
    table.flush()
}
