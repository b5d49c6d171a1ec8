//! The `status` command. A terminal gets health first; piped output has a fixed format.

use std::collections::BTreeSet;

use clap::Args;
use kvdb::DatabaseName;
use kvdb_client::api::{
    Directory, OfflineGroup, OpenDatabase, Quota, Status, StatusResponse, TrashStatus,
};

use super::failure::Failure;
use super::health;
use super::names::Names;
use super::node::{address, peer_line, sync_state};
use super::output::{fields, is_terminal, note, or, print, print_json, print_lines};
use super::replicas::status_lines;
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::{Count, Size, Table, age, date};
use super::transfers;

#[derive(Args)]
pub(super) struct StatusArgs {
    /// Show the size and location of this database's partitions, and their skew
    #[arg(long, value_name = "DB")]
    pub(super) partitions: Option<DatabaseName>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
}

/// `kvdb status`
pub(super) fn status(args: &ShowArgs) -> Result<(), Failure> {
    let response = args.server.client()?.full_status()?;
    if args.json {
        print_json(&response)
    } else if is_terminal() {
        for_terminal(&response, &args.server)
    } else {
        for_pipe(&response, &args.server)
    }
}

fn for_pipe(response: &StatusResponse, server: &ServerArgs) -> Result<(), Failure> {
    let status = &response.status;
    print(format!("peer {}", status.peer_id))?;
    print(format!("version {}", status.version))?;
    print(format!("uptime {} s", status.uptime_seconds))?;
    print_lines(listeners_and_stores(status))?;
    print(format!(
        "disk {}",
        fields!(status.disk => live_bytes, history_bytes, engine_bytes)
    ))?;
    print_lines(
        status
            .replica
            .iter()
            .flat_map(|it| status_lines(it, server)),
    )?;
    if let Some(fleet) = &status.fleet {
        let counts =
            fields!(fleet => members, live, databases, serving, waiting_writes, frozen, draining);
        print(format!("fleet {counts}"))?;
    }
    print_lines(readiness(status, true))?;
    print_lines(status.databases.iter().map(database_line))?;
    print_lines(status.peers.iter().map(peer_line))?;
    if let Some(health) = &status.health {
        health::note_problems(health, |peer| is_offline(response, peer));
    }
    transfers::lines(&response.transfers).iter().for_each(note);
    not_caught_up(response).for_each(note);
    conflicts(response).for_each(note);
    let trash = response.trash.iter().filter(|trash| trash.entries > 0);
    trash.map(trash_line).for_each(note);
    unused_quotas(response).for_each(note);
    warnings(response).for_each(note);
    Ok(())
}

fn for_terminal(response: &StatusResponse, server: &ServerArgs) -> Result<(), Failure> {
    let names = &Names::fetch(server);
    let status = &response.status;
    let mut problems = Vec::new();
    if let Some(health) = &status.health {
        print(format!("health {}", health.state))?;
        problems = health::conditions(health, health::MAX_SHOWN_PER_REASON);
    }
    // A condition already says why a database waits.
    let unexplained = status
        .health
        .as_ref()
        .is_none_or(|it| it.conditions.is_empty());
    problems.extend(readiness(status, unexplained));
    problems.extend(transfers::lines(&response.transfers));
    problems.extend(not_caught_up(response));
    problems.extend(conflicts(response));
    problems.extend(unused_quotas(response));
    problems.extend(warnings(response));
    print_lines(
        problems
            .iter()
            .map(|line| format!("  {}", names.replace(line))),
    )?;

    let name = names.peer(&status.peer_id);
    let uptime = age(status.uptime_seconds);
    print("")?;
    print(format!(
        "node {name}, version {}, up {uptime}",
        status.version
    ))?;
    if name != status.peer_id {
        print(format!("peer {}", status.peer_id))?;
    }
    if let Some(fleet) = &status.fleet {
        let flags = [
            (fleet.draining, ", this one is draining"),
            (fleet.frozen, ", placement is frozen"),
        ];
        let flags: String = flags
            .iter()
            .filter_map(|(set, text)| set.then_some(*text))
            .collect();
        print(format!(
            "fleet {} of {} members live{flags}",
            fleet.live, fleet.members
        ))?;
    }
    print_lines(
        status
            .replica
            .iter()
            .flat_map(|it| status_lines(it, server)),
    )?;
    print_lines(listeners_and_stores(status))?;
    let disk = &status.disk;
    // Several directories may share a disk.
    let free = status
        .directories
        .iter()
        .filter_map(|it| it.free_bytes)
        .min();
    let [live, history, engine] =
        [disk.live_bytes, disk.history_bytes, disk.engine_bytes].map(Size);
    print(format!(
        "disk {live} live, {history} history, {engine} overhead{}",
        or(free.map(|bytes| format!(", {} free", Size(bytes))), "")
    ))?;
    print_lines(response.trash.iter().map(trash_line))?;
    print_lines(no_trash_line(response))?;
    database_table(response, names)?;
    quota_table(&response.quotas)?;
    peer_table(response, names)
}

fn trash_line(trash: &TrashStatus) -> String {
    let content = match trash.entries {
        0 => "empty".to_owned(),
        1 => format!("1 value, back to {}", date(trash.oldest_ms)),
        count => format!("{} values, back to {}", Count(count), date(trash.oldest_ms)),
    };
    let full = (trash.available_bytes == 0).then_some("; no space for further values");
    format!(
        "trash {} of {}, {content}{}",
        Size(trash.bytes),
        Size(trash.limit_bytes),
        or(full, "")
    )
}

fn no_trash_line(response: &StatusResponse) -> Option<&'static str> {
    let status = &response.status;
    response.no_trash.as_ref().map(|_| {
        if status.fleet.is_some() || status.replica.is_some() {
            "trash none: fleets and edge replicas rely on backups"
        } else {
            "trash off: set store.trash to keep deleted values for `kvdb undo`"
        }
    })
}

fn listeners_and_stores(status: &Status) -> Vec<String> {
    let mut lines: Vec<_> = status
        .listen
        .iter()
        .map(|at| format!("listens on {at}"))
        .collect();
    if let Some(cause) = &status.poisoned {
        lines.push(format!("REFUSES WRITES: {cause}"));
    }
    for directory in &status.directories {
        let faults = directory_faults(directory);
        if status.directories.len() > 1 || !faults.is_empty() {
            let open = fields!(directory => open_databases);
            lines.push(format!("directory {} {open}{faults}", directory.directory));
        }
    }
    lines
}

/// Why a member is not ready and, if wanted, what each database waits for.
fn readiness(status: &Status, with_databases: bool) -> Vec<String> {
    let Some(fleet) = &status.fleet else {
        return Vec::new();
    };
    let not_ready = fleet
        .not_ready
        .iter()
        .flatten()
        .map(|cause| format!("NOT READY: {cause}"));
    let waiting = fleet.waiting.iter().flatten().filter(|_| with_databases);
    not_ready
        .chain(waiting.map(|database| format!("waiting {} for {}", database.name, database.cause)))
        .collect()
}

fn not_caught_up(response: &StatusResponse) -> impl Iterator<Item = String> {
    response.not_caught_up.keys().map(|name| {
        match response.offline.iter().find(|it| it.database == *name) {
            Some(group) => offline_line(group, response),
            None => format!("{name} has not caught up; see `kvdb subscribers {name}`"),
        }
    })
}

fn offline_line(group: &OfflineGroup, response: &StatusResponse) -> String {
    let name = |id| response.names.get(id).unwrap_or(id);
    let subscribers = match &group.peer_ids[..] {
        [one] => format!("{} is", name(one)),
        [one, other] => format!("{} and {} are", name(one), name(other)),
        all => format!("the {} other subscribers are", all.len()),
    };
    let writes = match group.unsent_writes {
        0 => "no writes are".to_owned(),
        1 => "1 write is".to_owned(),
        count => format!("{} writes are", Count(count)),
    };
    let cause = group.lookup_failure.as_ref();
    let cause = cause.map_or_default(|it| format!(" ({it})"));
    let state = match (group.paused, group.peer_ids.len()) {
        (false, _) => "offline",
        (true, 1) => "paused",
        (true, _) => "offline or paused",
    };
    format!(
        "{}: {subscribers} {state}{cause}; {writes} waiting",
        group.database
    )
}

/// Whether a line about an offline group already covers this peer.
fn is_offline(response: &StatusResponse, peer: &str) -> bool {
    let mut peers = response.offline.iter().flat_map(|it| &it.peer_ids);
    peers.any(|it| it == peer)
}

fn conflicts(response: &StatusResponse) -> impl Iterator<Item = String> {
    let conflicted = response.conflicts.iter().filter(|(_, count)| **count > 0);
    conflicted.map(|(name, count)| {
        let keys = if *count == 1 { "key has" } else { "keys have" };
        format!("{count} {keys} conflicting values; see `kvdb conflicts --db {name}`")
    })
}

fn unused_quotas(response: &StatusResponse) -> impl Iterator<Item = String> {
    let unused = response.quotas.iter().filter(|quota| quota.missing);
    unused.map(|Quota { database, .. }| {
        format!("store.quotas_mib names {database}, but there is no such database")
    })
}

fn warnings(response: &StatusResponse) -> impl Iterator<Item = String> {
    response.warnings.iter().map(|it| format!("warning: {it}"))
}

fn quota_table(quotas: &[Quota]) -> Result<(), Failure> {
    if quotas.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(["QUOTA", ">USED", ">LIMIT", ">REFUSED WRITES"]);
    for quota in quotas {
        table.row([
            &quota.database,
            &or(quota.used_bytes.map(Size), "-"),
            &Size(quota.limit_bytes),
            &Count(quota.refusals),
        ])?;
    }
    print("")?;
    table.flush()
}

fn directory_faults(directory: &Directory) -> String {
    [
        ("NOT OPENED", &directory.unavailable),
        ("REFUSES WRITES", &directory.poisoned),
        ("CANNOT READ", &directory.failing),
        ("LOST WRITES", &directory.lost_writes),
    ]
    .iter()
    .filter_map(|(fault, cause)| Some(format!(" {fault}: {}", cause.as_ref()?)))
    .collect()
}

fn database_table(response: &StatusResponse, names: &Names) -> Result<(), Failure> {
    if response.status.databases.is_empty() {
        return Ok(());
    }
    let mut table = Table::new([
        "DATABASE",
        ">KEYS",
        ">CONFLICTS",
        ">LIVE",
        ">HISTORY",
        ">UNREPLICATED",
        ">PENDING",
        "DIGEST",
    ]);
    let mut warnings = Vec::new();
    let mut other = (
        response.status.disk.live_bytes,
        response.status.disk.history_bytes,
    );
    for database in &response.status.databases {
        match database {
            OpenDatabase::Stats(db) => {
                // Older servers report only the sum.
                let (live, history) = response.disk_by_database.get(&db.name).map_or(
                    (
                        db.disk_bytes.saturating_sub(db.history_bytes),
                        db.history_bytes,
                    ),
                    |usage| (usage.live_bytes, usage.history_bytes),
                );
                other = (
                    other.0.saturating_sub(live),
                    other.1.saturating_sub(history),
                );
                table.row([
                    &db.name,
                    &Count(db.keys),
                    &or(response.conflicts.get(&db.name).copied().map(Count), "?"),
                    &Size(live),
                    &Size(history),
                    &Size(db.unsafe_bytes),
                    &db.pending_blocks,
                    &format!("{:.16}", db.digest),
                ])?;
                if let Some(author) = &db.ahead_author {
                    let author = names.peer(author);
                    warnings.push(format!(
                        "{}: STAMPED_AHEAD={} by {author}",
                        db.name, db.ahead_blocks
                    ));
                }
            }
            OpenDatabase::Failing { name, failing } => {
                warnings.push(format!("{name}: CANNOT READ: {failing}"));
            }
        }
    }
    if other != (0, 0) {
        table.row([
            &"(other)",
            &"-",
            &"-",
            &Size(other.0),
            &Size(other.1),
            &"-",
            &"-",
            &"-",
        ])?;
    }
    print("")?;
    table.flush()?;
    print_lines(warnings)
}

fn database_line(database: &OpenDatabase) -> String {
    match database {
        OpenDatabase::Stats(stats) => {
            let ahead = stats
                .ahead_author
                .as_ref()
                .map(|author| format!(" STAMPED_AHEAD={} by {author}", stats.ahead_blocks));
            let counts = fields!(stats => keys, digest, heads, replicas, revision, pending_blocks);
            let sizes = fields!(stats => disk_bytes, history_bytes, unsafe_bytes);
            format!("database {} {counts} {sizes}{}", stats.name, or(ahead, ""))
        }
        OpenDatabase::Failing { name, .. } => format!(
            "database {name} keys= digest= heads= replicas= revision= pending_blocks= disk_bytes= history_bytes= unsafe_bytes="
        ),
    }
}

/// One row for each peer that is connected or should be.
fn peer_table(response: &StatusResponse, names: &Names) -> Result<(), Failure> {
    let status = &response.status;
    let links = status
        .health
        .as_ref()
        .map_or(&[][..], |health| &health.peers);
    let connected = status.peers.iter().map(|peer| &peer.peer_id);
    let ids = connected.chain(links.iter().map(|link| &link.peer_id));
    let peers: BTreeSet<_> = ids.map(|id| (names.peer(id), id)).collect();
    if peers.is_empty() {
        return Ok(());
    }
    let mut table = Table::new([
        "PEER",
        "ADDRESS",
        ">RTT",
        "SYNCED",
        ">TO RECEIVE",
        ">TO SEND",
        ">LAG",
        "LAST SYNC",
    ]);
    for (name, id) in peers {
        let peer = status.peers.iter().find(|peer| peer.peer_id == *id);
        let link = links.iter().find(|link| link.peer_id == *id);
        let round_trip = peer.and_then(|peer| peer.round_trip_ms);
        // Only the subscribers of a standalone peer have names here, and they may be offline.
        let absent = if response.names.contains_key(id) {
            "offline"
        } else {
            "DOWN"
        };
        table.row([
            &name,
            &peer.map_or(absent, address),
            &or(round_trip.map(|ms| format!("{ms:.1} ms")), "-"),
            &or(peer.map(sync_state), "-"),
            &or(link.map(|link| Count(link.behind_blocks)), "-"),
            &or(link.map(|link| Count(link.ahead_blocks)), "-"),
            &or(link.map(|link| health::elapsed(link.lag_seconds)), "-"),
            &or(link.map(health::last_sync), "-"),
        ])?;
    }
    print("")?;
    table.flush()
}
