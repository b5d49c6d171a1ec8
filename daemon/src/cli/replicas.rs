//! The `replicas` command, and a replica's lines in `status`.

use clap::{Args, Subcommand};
use kvdb_client::api::ReplicaStatus;
use kvdb_client::api::internal::{
    Discard, EdgeReplicas, ExcludedWrites, GrantRequest, Granted, ReplicaProgress, ReplicaReport,
};
use kvdb_client::{Document, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::failure::Failure;
use super::output::{escape, is_terminal, note, or, print, print_json, print_lines};
use super::server_flags::{ClientArgs, ServerArgs, ShowArgs};
use super::table::{Size, Table, age};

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
    /// Change the grant of a site or a replica
    Grant(GrantArgs),
    /// On a replica: print the writes that its grant has excluded, as input for `kvdb batch`
    Excluded {
        /// Delete them instead; COUNT must be their number
        #[arg(long, value_name = "COUNT")]
        discard: Option<u64>,
        /// Instead, the writes of other nodes that a restored fleet lacks
        #[arg(long)]
        others: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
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

#[derive(Args)]
struct GrantArgs {
    /// The site, or the name or peer id of a replica that has none
    name: String,
    /// The databases to read [default: unchanged]
    #[arg(long, value_name = "DB,...", value_delimiter = ',', required_unless_present_any = ["writable", "add_only", "read_only"])]
    replica: Option<Vec<String>>,
    /// Where to accept writes. This and --add-only together replace the write rights [default: unchanged]
    #[arg(long, value_name = "DB[:/PREFIX],...", value_delimiter = ',')]
    writable: Option<Vec<String>>,
    /// Where to accept only new keys
    #[arg(long, value_name = "DB[:/PREFIX],...", value_delimiter = ',')]
    add_only: Option<Vec<String>>,
    /// Accept no writes
    #[arg(long, conflicts_with_all = ["writable", "add_only"])]
    read_only: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// `kvdb replicas`
pub(super) fn replicas(args: &ReplicasArgs) -> Result<(), Failure> {
    let (peer, yes, server) = match &args.command {
        None => return list(&args.show),
        Some(ReplicasCommand::List(show)) => return list(show),
        Some(ReplicasCommand::Grant(args)) => return grant(args),
        Some(ReplicasCommand::Excluded {
            discard,
            others,
            client,
        }) => return excluded(client, *others, *discard),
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

pub(super) fn post<T: DeserializeOwned>(
    server: &ServerArgs,
    path: &str,
    request: &impl Serialize,
) -> Result<T, Failure> {
    let body = serde_json::to_value(request).map_err(Failure::bad_input)?;
    Ok(server.client()?.post_json(path, &body)?)
}

fn grant(args: &GrantArgs) -> Result<(), Failure> {
    let request = GrantRequest {
        add_only: args.add_only.clone(),
        databases: args.replica.clone(),
        writable: args.writable.clone().or(args.read_only.then(Vec::new)),
    };
    let path = format!("/v1/fleet/replicas/{}/grant", encode(&args.name));
    print(describe(&post(&args.server, &path, &request)?))
}

/// Where a replica may write, if anywhere.
fn write_rights(writable: &[String], add_only: &[String]) -> Option<String> {
    let add_only = add_only.iter().map(|it| format!("{it} (add-only)"));
    let all: Vec<_> = writable.iter().cloned().chain(add_only).collect();
    (!all.is_empty()).then(|| all.join(","))
}

fn describe(grant: &Granted) -> String {
    let subject = or(
        grant.site.as_ref().map(|it| format!("site {it}")),
        "replica",
    );
    let writable = write_rights(&grant.writable, &grant.add_only).map(|it| escape(&it));
    format!(
        "{subject} reads {} and writes {}",
        grant.databases.join(","),
        or(writable, "nothing")
    )
}

fn excluded(args: &ClientArgs, others: bool, discard: Option<u64>) -> Result<(), Failure> {
    args.server.one()?;
    let client = args.server.client()?;
    let path = format!("/v1/replica/excluded/{}", args.db);
    // Older servers do not know the parameter.
    let (kind, flag) = if others {
        ("lost", "others=true&")
    } else {
        ("excluded", "")
    };
    if let Some(count) = discard {
        let left: ReplicaProgress = post(
            &args.server,
            &format!("{path}/discard?{flag}"),
            &Discard { count },
        )?;
        return print(left);
    }
    let mut count = 0;
    loop {
        let page: ExcludedWrites = client.get_json(&format!("{path}?{flag}skip={count}"))?;
        if page.ops.is_empty() {
            break;
        }
        count += page.ops.len();
        page.ops.iter().try_for_each(print_json)?;
    }
    note(match count {
        0 => format!(
            "no writes to {} are {kind}; `kvdb status` names the databases that have any",
            args.db
        ),
        _ => format!(
            "once these writes are safe elsewhere, repeat the command with --discard {count}"
        ),
    });
    Ok(())
}

/// `None` unless the node is an edge replica that reports it.
pub(super) fn progress(server: &ServerArgs) -> Option<ReplicaProgress> {
    server.client().ok()?.get_json("/v1/replica").ok()
}

fn list(args: &ShowArgs) -> Result<(), Failure> {
    let all: Document<EdgeReplicas> = args.server.client()?.get_json("/v1/fleet/replicas")?;
    if args.json {
        return print_json(&all);
    }
    if !is_terminal() {
        return print_lines(all.replicas.iter().map(|replica| {
            let name = or(replica.name.as_ref(), "-");
            let databases = replica.databases.join(",");
            format!(
                "replica {} {} name={name} databases={databases} connected={}",
                replica.peer_id,
                access(replica.read_only),
                replica.connected
            )
        }));
    }
    let mut table = Table::new([
        "NAME",
        "SITE",
        "LAST SYNC",
        "CONNECTED",
        "REPORTED",
        "HEALTH",
        ">FREE",
        ">UNSENT",
        ">EXCLUDED",
        "DATABASES",
        "WRITABLE",
    ]);
    let mut replicas: Vec<_> = all.replicas.iter().collect();
    replicas.sort_by_key(|replica| (&replica.site, &replica.name));
    for replica in replicas {
        let writable = write_rights(&replica.writable, &replica.add_only);
        let report = replica.report.as_ref();
        table.row([
            replica.name.as_ref().unwrap_or(&replica.peer_id),
            &or(replica.site.as_ref(), "-"),
            &or(
                replica
                    .last_sync_seconds
                    .map(|seconds| format!("{} ago", age(seconds))),
                "-",
            ),
            &if replica.connected { "yes" } else { "no" },
            &or(
                report.map(|report| format!("{} ago", age(report.age_seconds))),
                "-",
            ),
            &or(report.map(health), "-"),
            &or(report.and_then(|it| it.free_bytes).map(Size), "-"),
            &or(report.map(|it| it.unsent_writes), "-"),
            &replica.excluded_writes,
            &replica.databases.join(","),
            &or(writable, access(replica.read_only)),
        ])?;
    }
    table.flush()
}

fn health(report: &ReplicaReport) -> String {
    if report.conditions.is_empty() {
        return report.health.clone();
    }
    format!("{}: {}", report.health, report.conditions.join(","))
}

/// Piped output has a fixed format, so there the progress goes to standard error.
pub(super) fn status_lines(status: &ReplicaStatus, server: &ServerArgs) -> Vec<String> {
    let mut lines = vec![format!(
        "replica {} databases={} last_contact_seconds={}",
        access(status.read_only),
        status.databases.join(","),
        or(status.last_contact_seconds, "-")
    )];
    match progress(server).filter(|_| !status.removed) {
        Some(progress) if is_terminal() => {
            if let Some(grant) = &progress.grant {
                lines = vec![describe(grant)];
            }
            lines.push(progress.to_string());
        }
        other => other.into_iter().for_each(note),
    }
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
