//! The `status`, `peers` and `wait` commands.

use kvdb_client::api::{Directory, OpenDatabase, Peer, PeerDatabase, Status};

use super::args::{PeersArgs, ServerArgs, ShowArgs, WaitArgs};
use super::failure::Failure;
use super::names::Names;
use super::output::{fields, is_terminal, or, print, print_json, print_lines};
use super::table::{Count, Size, Table, age};

/// `kvdb status`
pub(super) fn status(args: &ShowArgs) -> Result<(), Failure> {
    let status = args.server.client()?.status()?;
    if args.json {
        return print_json(&status);
    }
    print_status(&status, args)?;
    status.health.as_ref().map_or(Ok(()), super::health::show)
}

fn print_status(status: &Status, args: &ShowArgs) -> Result<(), Failure> {
    print_lines(summary(status))?;
    if !is_terminal() {
        print_lines(status.databases.iter().map(database_line))?;
        return print_peers(&status.peers, &args.server);
    }
    if !status.databases.is_empty() {
        print("")?;
        database_table(&status.databases)?;
    }
    if !status.peers.is_empty() {
        print("")?;
        print_peers(&status.peers, &args.server)?;
    }
    Ok(())
}

fn summary(status: &Status) -> Vec<String> {
    let disk = &status.disk;
    let (uptime, disk) = if is_terminal() {
        let [live, history, engine] =
            [disk.live_bytes, disk.history_bytes, disk.engine_bytes].map(Size);
        (
            age(status.uptime_seconds),
            format!("{live} live, {history} history, {engine} overhead"),
        )
    } else {
        (
            format!("{} s", status.uptime_seconds),
            fields!(disk => live_bytes, history_bytes, engine_bytes),
        )
    };
    let mut lines = vec![
        format!("peer {}", status.peer_id),
        format!("version {}", status.version),
        format!("uptime {uptime}"),
    ];
    lines.extend(status.listen.iter().map(|at| format!("listens on {at}")));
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
    lines.push(format!("disk {disk}"));
    lines.extend(
        status
            .replica
            .iter()
            .flat_map(super::replicas::status_lines),
    );
    if let Some(fleet) = &status.fleet {
        let counts =
            fields!(fleet => members, live, databases, serving, waiting_writes, frozen, draining);
        lines.push(format!("fleet {counts}"));
        if let Some(Some(cause)) = &fleet.not_ready {
            lines.push(format!("NOT READY: {cause}"));
        }
        for waiting in fleet.waiting.iter().flatten() {
            lines.push(format!("waiting {} for {}", waiting.name, waiting.cause));
        }
    }
    lines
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

fn database_table(databases: &[OpenDatabase]) -> Result<(), Failure> {
    let mut table = Table::new([
        "DATABASE",
        ">KEYS",
        ">DISK",
        ">HISTORY",
        ">UNREPLICATED",
        ">PENDING",
        "DIGEST",
    ]);
    let mut warnings = Vec::new();
    for database in databases {
        match database {
            OpenDatabase::Stats(db) => {
                table.row([
                    &db.name,
                    &Count(db.keys),
                    &Size(db.disk_bytes),
                    &Size(db.history_bytes),
                    &Size(db.unsafe_bytes),
                    &db.pending_blocks,
                    &format!("{:.16}", db.digest),
                ])?;
                if let Some(author) = &db.ahead_author {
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

/// `kvdb peers`
pub(super) fn peers(args: &PeersArgs) -> Result<(), Failure> {
    let client = args.show.server.client()?;
    if let Some(address) = &args.dial {
        args.show.server.one()?;
        client.dial(address)?;
    }
    let peers = client.peers()?;
    if args.show.json {
        return print_json(&peers);
    }
    print_peers(&peers.peers, &args.show.server)
}

fn print_peers(peers: &[Peer], server: &ServerArgs) -> Result<(), Failure> {
    if !is_terminal() {
        return print_lines(peers.iter().map(peer_line));
    }
    let mut table = Table::new([
        "PEER",
        "ADDRESS",
        ">CONNECTED",
        ">RTT",
        ">PENALTY",
        "SYNCED",
    ]);
    let names = Names::fetch(server);
    for peer in peers {
        let address = peer
            .addresses
            .first()
            .and_then(|address| address.split("/p2p/").next());
        table.row([
            &names.peer(&peer.peer_id),
            &or(address, "-"),
            &age(peer.connected_seconds),
            &or(peer.round_trip_ms.map(|ms| format!("{ms:.1} ms")), "-"),
            &peer.misbehaviour,
            &sync_state(peer),
        ])?;
    }
    table.flush()
}

fn peer_line(peer: &Peer) -> String {
    format!(
        "peer {} {} {} round_trip_ms={} misbehaviour={} synced={}",
        peer.peer_id,
        or(peer.addresses.first(), ""),
        fields!(peer => connected_seconds, outgoing, syncing),
        or(peer.round_trip_ms.map(|ms| format!("{ms:?}")), "null"),
        peer.misbehaviour,
        sync_state(peer)
    )
}

/// The synced and total databases, followed by any faults.
fn sync_state(peer: &Peer) -> String {
    let count = |test: fn(&&PeerDatabase) -> bool| peer.databases.iter().filter(test).count();
    let disagreeing = match count(|db| db.disagrees) {
        0 => String::new(),
        some => format!(" DISAGREES={some}"),
    };
    let below = match (count(|db| db.below_floor), count(|db| db.needs_snapshot)) {
        (0, 0) => String::new(),
        (here, there) => format!(" BELOW_FLOOR={here} NEEDS_SNAPSHOT={there}"),
    };
    let synced = count(|db| db.synced);
    format!("{synced}/{}{disagreeing}{below}", peer.databases.len())
}

/// `kvdb wait`
pub(super) fn wait(args: &WaitArgs) -> Result<(), Failure> {
    let database = args.client.database()?;
    let waited = match (&args.peer, args.dot) {
        (Some(peer), _) => {
            args.client.server.one()?;
            database.wait_for_peer(peer, args.wait)?
        }
        (None, Some(dot)) => database.wait_for(dot, args.holders, args.wait)?,
        (None, None) => return Err(Failure::bad_input("give a dot or --peer")),
    };
    print_lines(waited.holders.unwrap_or_default())
}
