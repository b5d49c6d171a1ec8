//! The `replicas` command, and a replica's lines in `status`.

use clap::{Args, Subcommand};
use kvdb_client::api::ReplicaStatus;

use super::args::{ServerArgs, ShowArgs};
use super::failure::Failure;
use super::output::{is_terminal, or, print, print_json, print_lines};
use super::table::Table;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct ReplicasArgs {
    #[command(subcommand)]
    command: Option<ReplicasCommand>,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Subcommand)]
enum ReplicasCommand {
    /// List the replicas, as without a subcommand
    List(ShowArgs),
    /// Remove a replica permanently and disconnect it
    Remove {
        /// The replica's name or peer id
        peer: String,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
}

/// `kvdb replicas`
pub(super) fn replicas(args: &ReplicasArgs) -> Result<(), Failure> {
    let (peer, yes, server) = match &args.command {
        None => return list(&args.show),
        Some(ReplicasCommand::List(show)) => return list(show),
        Some(ReplicasCommand::Remove { peer, yes, server }) => (peer, yes, server),
    };
    if !yes {
        return Err(Failure::bad_input(format!(
            "this permanently removes {peer}, and its unsynced writes will not reach the fleet; confirm with --yes"
        )));
    }
    server.client()?.remove_replica(peer)?;
    print(format!("replica {peer} removed"))
}

fn list(args: &ShowArgs) -> Result<(), Failure> {
    let all = args.server.client()?.replicas()?;
    if args.json {
        return print_json(&all);
    }
    if !is_terminal() {
        return print_lines(all.replicas.iter().map(|it| {
            let (name, databases) = (or(it.name.as_ref(), "-"), it.databases.join(","));
            format!(
                "replica {} {} name={name} databases={databases} connected={}",
                it.peer_id,
                access(it.read_only),
                it.connected
            )
        }));
    }
    let mut table = Table::new(["NAME", "REPLICA", "ACCESS", "CONNECTED", "DATABASES"]);
    for it in &all.replicas {
        table.row([
            &or(it.name.as_ref(), "-"),
            &it.peer_id,
            &access(it.read_only),
            &if it.connected { "yes" } else { "no" },
            &it.databases.join(","),
        ])?;
    }
    table.flush()
}

pub(super) fn status_lines(status: &ReplicaStatus) -> Vec<String> {
    let mut lines = vec![format!(
        "replica {} databases={} last_contact_seconds={}",
        access(status.read_only),
        status.databases.join(","),
        or(status.last_contact_seconds, "-")
    )];
    lines.extend(
        status
            .not_ready
            .iter()
            .map(|cause| format!("NOT READY: {cause}")),
    );
    lines
}

fn access(read_only: bool) -> &'static str {
    if read_only { "read-only" } else { "read-write" }
}
