//! The `db`, `databases` and `drop` commands.

use clap::{Args, Subcommand};
use kvdb::DatabaseName;
use kvdb_client::Partitioning;
use kvdb_client::api::{
    DatabaseSettings, DatabaseSummary, Placement, StatusResponse, Subscription,
};

use super::failure::Failure;
use super::help;
use super::offline::MoveArgs;
use super::output::{is_terminal, note, or, print, print_json_list, print_lines};
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::{Count, Table};
use crate::service::tolerance;
use crate::service::write::{fleet_durability, parse_durability};

#[derive(Args)]
pub(super) struct DropArgs {
    /// The database
    name: DatabaseName,
    /// Confirm the deletion, which cannot be undone
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Args)]
pub(super) struct DbArgs {
    #[command(subcommand)]
    command: DbCommand,
}

#[derive(Subcommand)]
pub(super) enum DbCommand {
    /// Create a database if it does not exist
    Create {
        /// The database
        name: DatabaseName,
        /// In a fleet: number of holders, 1 to 5 [default: fleet.holders; with no settings, grows with the fleet to 3 with
        /// require(2)]
        #[arg(long, value_name = "K", value_parser = clap::value_parser!(u8).range(1..))]
        holders: Option<u8>,
        /// In a fleet: default write durability: require(k), prefer(k) or local [default: require all holders, but see --holders]
        #[arg(long)]
        durability: Option<String>,
        /// Spread the database over this many partitions, 2 to 64; cannot be changed
        #[arg(long, value_name = "N", requires = "partition_depth")]
        partitions: Option<u8>,
        /// Keep keys together that share this many leading segments, 1 to 16; a batch cannot span more
        #[arg(long, value_name = "SEGMENTS", requires = "partitions")]
        partition_depth: Option<u8>,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Change a fleet database's number of holders online
    Holders {
        /// The database
        name: DatabaseName,
        /// The new number of holders
        #[arg(value_name = "K", value_parser = clap::value_parser!(u8).range(1..))]
        holders: u8,
        /// Change the default durability in the same step, e.g. require(2) [default: a majority, if the database has default
        /// settings or requires a majority now]
        #[arg(long)]
        durability: Option<String>,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Change a fleet database's default write durability
    Durability {
        /// The database
        name: DatabaseName,
        /// require(K), prefer(K) or local
        durability: String,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Delete a database from the node, or from its whole fleet
    Drop(DropArgs),
    /// List the databases
    List(ShowArgs),
    /// Move a database between the data directories of a stopped node
    #[command(after_help = help::MOVE)]
    Move(Box<MoveArgs>),
}

/// `kvdb db`
pub(super) fn db(args: DbArgs) -> Result<(), Failure> {
    let settings = |holders, durability| DatabaseSettings {
        durability,
        holders,
    };
    match args.command {
        DbCommand::Create {
            name,
            holders,
            durability,
            partitions,
            partition_depth,
            server,
        } => {
            let partitioning = partitions
                .zip(partition_depth)
                .map(|(count, depth)| Partitioning::new(count, depth));
            create(
                &name,
                partitioning.transpose().map_err(Failure::bad_input)?,
                &settings(holders, durability),
                &server,
            )
        }
        DbCommand::Holders {
            name,
            holders,
            durability,
            server,
        } => configure(&name, &settings(Some(holders), durability), &server),
        DbCommand::Durability {
            name,
            durability,
            server,
        } => configure(&name, &settings(None, Some(durability)), &server),
        DbCommand::Drop(args) => drop_database(&args),
        DbCommand::List(args) if args.json => databases(&args),
        DbCommand::List(args) => {
            print_lines(args.server.client()?.databases()?.iter().map(|db| &db.name))
        }
        DbCommand::Move(args) => super::offline::move_database(&args),
    }
}

fn create(
    name: &DatabaseName,
    partitioning: Option<Partitioning>,
    settings: &DatabaseSettings,
    server: &ServerArgs,
) -> Result<(), Failure> {
    let client = server.client()?;
    let database = client.database(name);
    let (database, created) = match partitioning {
        Some(partitioning) => database.create_partitioned(partitioning, settings)?,
        None => database.create(settings)?,
    };
    if database.holders.is_some()
        && let Ok(placement) = client.placement(name)
    {
        warn_if_intolerant(name, &placement);
    }
    if is_terminal() {
        let state = if created { "created" } else { "already exists" };
        return print(format!("database {name} {state}"));
    }
    let state = if created { "made" } else { "there already" };
    let holders = or(database.holders.map(|n| format!(", holders {n}")), "");
    print(format!(
        "database {name} {state}, id {}{holders}",
        database.id
    ))
}

fn configure(
    name: &DatabaseName,
    settings: &DatabaseSettings,
    server: &ServerArgs,
) -> Result<(), Failure> {
    let client = server.client()?;
    let changed = client.database(name).configure(settings)?;
    // The write quorum follows the holders, and decides how many failures the database survives.
    if let Ok(placement) = client.placement(name) {
        if settings.durability.is_none() {
            note(format!(
                "database {name} is to have durability {}",
                placement.durability
            ));
        }
        warn_if_intolerant(name, &placement);
    }
    print(match changed.holders {
        Some(holders) => format!("database {name} is to have {holders} holders"),
        None => format!(
            "database {name} has durability {}",
            or(changed.durability, "")
        ),
    })
}

/// Automatic settings need no warning, because they improve as the fleet grows.
fn warn_if_intolerant(name: &DatabaseName, placement: &Placement) {
    if !placement.automatic
        && let Ok(durability) = parse_durability(&placement.durability)
        && let Some(text) =
            tolerance::warning(name, placement.holders, fleet_durability(durability))
    {
        note(format!("warning: {text}"));
    }
}

/// `kvdb drop`
pub(super) fn drop_database(args: &DropArgs) -> Result<(), Failure> {
    let name = &args.name;
    if !args.yes {
        let advice = super::groups::advice_against_drop(&args.server, name).unwrap_or_default();
        return Err(Failure::bad_input(format!(
            "this deletes database {name} and its data from the node, including its trash, or from its whole fleet; confirm with --yes{advice}"
        )));
    }
    let client = args.server.client()?;
    // Standalone nodes each drop their own replica, so they are not interchangeable.
    if let Err(several) = args.server.one()
        && client.status()?.fleet.is_none()
    {
        return Err(several);
    }
    client.database(name).drop_database()?;
    print(format!("database {name} dropped"))
}

/// `kvdb databases`
pub(super) fn databases(args: &ShowArgs) -> Result<(), Failure> {
    let client = args.server.client()?;
    let all = client.databases()?;
    if args.json {
        return print_json_list("databases", &all);
    }
    if is_terminal() {
        let mut table = Table::new(["DATABASE", "STATE", ">KEYS", ">REVISION", "DIGEST", "ID"]);
        let paused = paused(&client);
        for db in &all {
            let state = match state(db) {
                "open" | "closed" if paused.contains(&db.name) => "paused",
                state => state,
            };
            table.row([
                &db.name,
                &state,
                &or(db.keys.map(Count), "-"),
                &or(db.revision, "-"),
                &format!("{:.16}", or(db.digest.as_ref(), "-")),
                &db.id,
            ])?;
        }
        return table.flush();
    }
    print_lines(all.iter().map(|db| {
        format!(
            "database {} {} keys={} digest={} revision={} id={}",
            db.name,
            state(db),
            or(db.keys, "null"),
            or(db.digest.as_ref(), "null"),
            or(db.revision, "null"),
            db.id
        )
    }))
}

/// The names of the paused databases, if the caller may read the node's status.
fn paused(client: &kvdb_client::Client) -> Vec<String> {
    let is_paused = |name: &&String| {
        let status = client.get_json::<Subscription>(&format!("/v1/databases/{name}/subscribers"));
        status.is_ok_and(|it| it.state == "paused")
    };
    let status = client.get_json::<StatusResponse>("/v1/status");
    let behind = status.iter().flat_map(|it| it.not_caught_up.keys());
    behind.filter(is_paused).cloned().collect()
}

fn state(database: &DatabaseSummary) -> &'static str {
    match database.unavailable {
        Some(Some(_)) => "UNAVAILABLE",
        _ if database.open => "open",
        _ => "closed",
    }
}
