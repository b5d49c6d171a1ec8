//! `kvdb invite`.

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use hoarder::internal::TicketReach;
use hoarder::join::{InvitationId, InviteOptions, Token};
use kvdb_client::api::internal::InviteRequest;
use kvdb_client::api::{Invitation, Invited};

use super::durations::duration;
use super::failure::Failure;
use super::input::read_bounded;
use super::output::{is_terminal, note, print, print_json, print_lines};
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::{Table, date};
use crate::limits::MAX_TICKET_BODY_BYTES;

pub(super) const EXAMPLES: &str = "\
The member that creates an invitation must be reachable when it is used.

Examples:
  kvdb invite                      # then, on the new machine: KVDB_FLEET_JOIN=INVITATION kvdb up
  kvdb invite --uses 5 --ttl 1d
  kvdb invite --replica inventory --read-only
  kvdb invite --replica prices,sales --writable sales:/shops/7 --site shop-7 --uses 3
  kvdb invite --replica sales-7 --add-only sales-7:/receipts --writable sales-7:/stock
  kvdb invite list";

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct InviteArgs {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// How long the invitation is valid [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ttl: Option<Duration>,
    /// How many nodes may join with the invitation [default: 1]
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// Admit an edge replica of these databases instead of a member
    #[arg(long, value_name = "DB,...", value_delimiter = ',')]
    replica: Option<Vec<String>>,
    /// Accept no writes from the replica
    #[arg(long, requires = "replica")]
    read_only: bool,
    /// Accept the replica's writes only in these databases, or below these prefixes
    #[arg(
        long,
        value_name = "DB[:/PREFIX],...",
        value_delimiter = ',',
        requires = "replica",
        conflicts_with = "read_only"
    )]
    writable: Option<Vec<String>>,
    /// Let the replica create keys here, but neither change nor delete them; other writes then need --writable
    #[arg(
        long,
        value_name = "DB[:/PREFIX],...",
        value_delimiter = ',',
        requires = "replica",
        conflicts_with = "read_only"
    )]
    add_only: Option<Vec<String>>,
    /// Admit replicas that share one grant and sync with each other; an existing site needs no other options
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Where the new node reaches this member's peer port [default: the member's own addresses]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    address: Vec<String>,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Subcommand)]
enum InviteCommand {
    /// List invitations, without their secrets
    List(ShowArgs),
    /// Revoke an invitation; nodes that have used it stay
    Revoke {
        /// The invitation's id or text; `-` is standard input
        invitation: String,
        #[command(flatten)]
        server: ServerArgs,
    },
}

pub(super) fn invite(args: InviteArgs) -> Result<(), Failure> {
    match &args.command {
        None => create(args),
        Some(InviteCommand::List(show)) => list(show),
        Some(InviteCommand::Revoke { invitation, server }) => {
            let id = read_id(invitation)?;
            server.client()?.revoke_invitation(&id.to_string())?;
            print(format!("invitation {id} revoked"))
        }
    }
}

/// The CLI derives the id, so that no invitation ends up in a URL.
fn read_id(argument: &str) -> Result<InvitationId, Failure> {
    let text = if argument == "-" {
        let bytes = read_bounded(Path::new("-"), MAX_TICKET_BODY_BYTES, "the invitation")?;
        String::from_utf8_lossy(&bytes).into_owned()
    } else {
        argument.to_owned()
    };
    text.trim()
        .parse::<InvitationId>()
        .or_else(|_| text.parse::<Token>().map(|token| token.id()))
        .map_err(|_| Failure::bad_input("expected an invitation, or an id from `kvdb invite list`"))
}

fn create(args: InviteArgs) -> Result<(), Failure> {
    let ttl = args.ttl.unwrap_or(InviteOptions::default().ttl);
    let request = InviteRequest {
        site: args.site,
        writable: args.writable,
        add_only: args.add_only,
        addresses: args.address,
        read_only: args.read_only,
        replica: args.replica,
        ttl_ms: Some(ttl.as_millis().try_into().unwrap_or(u64::MAX)),
        uses: args.uses,
    };
    let invited: Invited =
        super::replicas::post(&args.show.server, "/v1/fleet/invitations", &request)?;
    if args.show.json {
        return print_json(&invited);
    }
    print(&invited.token)?;
    if is_terminal() {
        note(format!(
            "invitation {} is valid for {}; on the new machine, run: KVDB_FLEET_JOIN=INVITATION kvdb up",
            invited.id,
            super::table::period(ttl)
        ));
        if let Ok(token) = invited.token.parse::<Token>()
            && let Some(limit) = TicketReach::limit_of_invitation(&token.addresses)
        {
            note(limit);
        }
    }
    Ok(())
}

fn list(args: &ShowArgs) -> Result<(), Failure> {
    let all = args.server.client()?.invitations()?;
    if args.json {
        return print_json(&all);
    }
    let used =
        |invitation: &Invitation| format!("{}/{}", invitation.used_by.len(), invitation.uses);
    if !is_terminal() {
        return print_lines(all.invitations.iter().map(|invitation| {
            format!(
                "invitation {} {} used={} expires_ms={} issuer={} admits={}",
                invitation.id,
                invitation.state,
                used(invitation),
                invitation.expires_ms,
                invitation.issuer,
                role(invitation)
            )
        }));
    }
    let mut table = Table::new(["ID", "STATE", ">USED", "EXPIRES", "ISSUER", "ADMITS"]);
    for invitation in &all.invitations {
        let issuer = invitation
            .issuer_name
            .as_ref()
            .unwrap_or(&invitation.issuer);
        let expires = date(Some(invitation.expires_ms));
        table.row([
            &invitation.id,
            &invitation.state,
            &used(invitation),
            &expires,
            issuer,
            &role(invitation),
        ])?;
    }
    table.flush()
}

fn role(invitation: &Invitation) -> String {
    match &invitation.replica {
        None => "member".to_owned(),
        Some(names) if invitation.read_only => format!("read-only-replica:{}", names.join(",")),
        Some(names) => format!("replica:{}", names.join(",")),
    }
}
