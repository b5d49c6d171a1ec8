//! The `peers` command.

use clap::Args;
use kvdb::DatabaseName;
use kvdb_client::api::{ConnectedPeer, Peer, PeerDatabase, PeersResponse};

use super::failure::Failure;
use super::names::Names;
use super::output::{fields, is_terminal, or, print_json, print_lines};
use super::server_flags::{ServerArgs, ShowArgs};
use super::table::{Table, age};

#[derive(Args)]
pub(super) struct PeersArgs {
    /// Connect to this peer first; data syncs in the background, see `kvdb wait --help`
    #[arg(long, value_name = "MULTIADDR")]
    pub(super) dial: Option<String>,
    /// List the peers, connected or not, for which this node keeps the history of this database
    #[arg(long, value_name = "DB", conflicts_with = "dial")]
    pub(super) known: Option<DatabaseName>,
    /// Stop keeping that history for a peer that will not return
    #[arg(long, value_name = "PEER", requires = "known", conflicts_with = "dial")]
    pub(super) forget: Option<String>,
    #[command(flatten)]
    pub(super) show: ShowArgs,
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
    // The client's released type lacks the paths.
    let peers: PeersResponse = serde_json::to_value(&peers)
        .and_then(serde_json::from_value)
        .map_err(Failure::retry)?;
    print_peers(&peers.peers, &args.show.server)
}

fn print_peers(peers: &[ConnectedPeer], server: &ServerArgs) -> Result<(), Failure> {
    if !is_terminal() {
        return print_lines(peers.iter().map(|it| peer_line(&it.peer)));
    }
    let mut table = Table::new([
        "PEER",
        "PATH",
        "ADDRESS",
        ">CONNECTED",
        ">RTT",
        ">PENALTY",
        "SYNCED",
    ]);
    let names = Names::fetch(server);
    for ConnectedPeer { peer, path, .. } in peers {
        table.row([
            &names.peer(&peer.peer_id),
            &or(path.as_ref().map(|it| &it.kind), "-"),
            &path.as_ref().map_or(address(peer), |it| &it.address),
            &age(peer.connected_seconds),
            &or(peer.round_trip_ms.map(|ms| format!("{ms:.1} ms")), "-"),
            &peer.misbehaviour,
            &sync_state(peer),
        ])?;
    }
    table.flush()
}

pub(super) fn address(peer: &Peer) -> &str {
    let first = peer.addresses.first();
    first
        .and_then(|address| address.split("/p2p/").next())
        .unwrap_or("-")
}

pub(super) fn peer_line(peer: &Peer) -> String {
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
pub(super) fn sync_state(peer: &Peer) -> String {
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
