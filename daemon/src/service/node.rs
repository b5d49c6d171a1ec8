//! Readiness, status and peers of this node.

use std::collections::BTreeMap;
use std::time::Duration;

use hoarder::internal::add_stats;
use hoarder::read::{ReadFailure, Reader, ReplicaStats};
use kvdb::health::Reason;
use kvdb::{DatabaseId, DatabaseName, DiskStats, Multiaddr, PeerStatus, ShardStatus};
use kvdb_client::api::{self, OpenDatabase};

use super::auth::Caller;
use super::backend::Service;
use super::health::unless_stalled;
use super::read::describe_stats;
use super::{fleet, groups, strings};
use crate::config::Scope;
use crate::problem::{Code, Problem};

const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// The health conditions that fail the readiness probe.
const UNREADY: &[Reason] = &[
    Reason::DiskStalled,
    Reason::CertificateExpired,
    Reason::ForeignFleet,
];

/// Succeeds if the store accepts writes and the node has caught up.
pub(crate) async fn check_ready(caller: &Caller) -> Result<(), Problem> {
    let ready = readiness(caller.unauthenticated()).await;
    // The cause may name databases and directories.
    ready.map_err(|problem| match caller.authorize(Scope::Read) {
        Ok(_) => problem,
        Err(_) => Problem::new(problem.code, "this node is not ready; see `kvdb status`"),
    })
}

async fn readiness(service: &Service) -> Result<(), Problem> {
    let status = service.node.status();
    for shard in &status.shards {
        if let Some(cause) = &shard.unavailable {
            let detail = format!(
                "cannot open {}: {cause}; the other data directories remain available",
                shard.directory.display()
            );
            return Err(Problem::new(Code::DirectoryUnavailable, detail));
        }
    }
    if let Some(cause) = status.poisoned {
        let detail = format!("the store refuses writes: {cause}");
        return Err(Problem::new(Code::Poisoned, detail));
    }
    let mut conditions = service.node.health().conditions.into_iter();
    if let Some(condition) = conditions.find(|it| UNREADY.contains(&it.reason)) {
        return Err(Problem::new(Code::NotReady, condition.message));
    }
    let cause = service.role().unready_cause().await?;
    let cause = service.edge_status().and_then(|it| it.not_ready).or(cause);
    let replacing = service.replacement.get().filter(|task| !task.is_finished());
    let cause = cause.or_else(|| {
        replacing.map(|_| "this node is taking over the databases of the member that it replaces; `kvdb status` shows what they are waiting for".to_owned())
    });
    cause.map_or(Ok(()), |cause| Err(Problem::new(Code::NotCaughtUp, cause)))
}

async fn status(caller: &Caller) -> Result<api::StatusResponse, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let Storage {
        databases,
        disk,
        disk_by_database,
    } = storage_stats(service).await?;
    let disks = service.with_node(|node| Ok(node.disk_stats())).await?;
    let peers = peers(caller).await?.peers.into_iter();
    let peers: Vec<_> = peers.map(|it| it.peer).collect();
    let fleet = match service.fleet() {
        Ok(fleet) => Some(fleet::status(fleet).await?),
        Err(_) => None,
    };
    let status = service.node.status();
    let network = service.node.network_counters().into_iter();
    let mut response = api::StatusResponse::from(api::Status {
        caught_up: status.caught_up,
        databases,
        directories: status
            .shards
            .into_iter()
            .map(|shard| directory(shard, &disks))
            .collect(),
        disk,
        fleet,
        health: Some(super::health::report(caller)?),
        listen: strings(service.node.listen_addresses()),
        network: network.map(|(kind, count)| (kind.into(), count)).collect(),
        peer_id: service.id.to_string(),
        peers,
        poisoned: status.poisoned,
        replica: service.edge_status(),
        uptime_seconds: service.started.elapsed().as_secs(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        waiting_bytes: status.waiting_bytes,
        watchers: status.watchers,
    });
    response.disk_by_database = disk_by_database;
    for (peer, name) in kvdb::internal::Sharing(&service.node).names().iter() {
        response.names.insert(peer.to_string(), name.clone());
    }
    let subscriptions = groups::subscriptions(service).await;
    response.not_caught_up = groups::not_caught_up(&subscriptions);
    let failures = service.node.dial_failures();
    let offline = |subscription| groups::offline(subscription, &failures);
    response.offline = subscriptions.iter().filter_map(offline).collect();
    response.status.caught_up &= response.not_caught_up.is_empty();
    response.transfers = super::transfers::list(&service.kvdb).await;
    Ok(response)
}

/// As [`status`], with the conflict counts, quotas, trash and warnings.
pub(crate) async fn full_status(caller: &Caller) -> Result<api::StatusResponse, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let collect = async {
        let mut response = status(caller).await?;
        response.conflicts = conflicts(service).await?;
        response.quotas = service.quotas.report();
        match service.databases().check_trash() {
            // The status must also work with a store that cannot be read, and reports that elsewhere.
            Ok(()) => response.trash = super::trash::status(service).await.unwrap_or_default(),
            Err(cause) => response.no_trash = Some(cause.to_string()),
        }
        if let Ok(fleet) = service.fleet() {
            response.warnings = super::tolerance::warnings(fleet).await?;
        }
        Ok(response)
    };
    Box::pin(unless_stalled(service, collect)).await?
}

/// The conflict count of each local replica. A count that needs a long scan is left to a later call.
pub(super) async fn conflicts(service: &Service) -> Result<BTreeMap<String, u64>, Problem> {
    let databases = service.open_replicas().await?;
    let deadline = tokio::time::Instant::now() + COUNT_TIMEOUT;
    let mut counts = BTreeMap::new();
    for database in databases {
        if let Ok(Ok(count)) = tokio::time::timeout_at(deadline, database.count_conflicts()).await {
            *counts
                .entry(database.name().base_name().to_string())
                .or_default() += count;
        }
    }
    Ok(counts)
}

/// The open copies and the disks. All sizes come from one measurement, so they add up.
pub(super) struct Storage {
    pub(super) databases: Vec<OpenDatabase>,
    pub(super) disk: api::DiskUse,
    disk_by_database: BTreeMap<String, api::DiskUse>,
}

/// An unreadable copy does not hide the others. A database's local partitions count as one copy.
pub(super) async fn storage_stats(service: &Service) -> Result<Storage, Problem> {
    let describe = |usage: kvdb::DiskUse| api::DiskUse {
        engine_bytes: usage.engine,
        history_bytes: usage.history,
        live_bytes: usage.live,
    };
    let usage = service
        .with_node(|node| kvdb::internal::Disks(&node).usage())
        .await?;
    let mut sums = BTreeMap::<_, Result<ReplicaStats, ReadFailure>>::new();
    let mut disks = BTreeMap::<_, kvdb::DiskUse>::new();
    for database in service.open_replicas().await? {
        let name = database.name().base_name();
        let used = usage
            .databases
            .get(&database.id())
            .copied()
            .unwrap_or_default();
        let disk = disks.entry(name.to_string()).or_default();
        disk.live += used.live;
        disk.history += used.history;
        disk.engine += used.engine;
        let reader = Reader::standalone(service.id, database, service.demand.clone());
        let mut stats = reader.stats().await.map(|mut response| {
            response.value.stats.disk_bytes = used.live + used.history;
            response.value
        });
        if let Some(earlier) = sums.remove(&name) {
            stats = earlier.and_then(|earlier| Ok(add_stats(earlier, stats?)));
        }
        sums.insert(name, stats);
    }
    let databases = sums
        .into_iter()
        .map(|(name, stats)| match stats {
            Ok(stats) => OpenDatabase::Stats(describe_stats(&name, &stats).into()),
            Err(failure) => OpenDatabase::Failing {
                failing: failure.message,
                name: name.to_string(),
            },
        })
        .collect();
    let disk_by_database = disks
        .into_iter()
        .map(|(name, it)| (name, describe(it)))
        .collect();
    Ok(Storage {
        databases,
        disk: describe(usage.total),
        disk_by_database,
    })
}

fn directory(shard: ShardStatus, disks: &[DiskStats]) -> api::Directory {
    let disk = disks.iter().find(|disk| disk.directory == shard.directory);
    api::Directory {
        directory: shard.directory.display().to_string(),
        failing: shard.failing,
        free_bytes: disk.and_then(|disk| disk.free_bytes),
        lost_writes: shard.lost_writes,
        open_databases: shard.open_databases,
        poisoned: shard.poisoned,
        store_id: shard.store_id.to_string(),
        total_bytes: disk.and_then(|disk| disk.total_bytes),
        unavailable: shard.unavailable,
    }
}

pub(crate) async fn peers(caller: &Caller) -> Result<api::PeersResponse, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let peers = service.node.peers();
    let ids = peers
        .iter()
        .flat_map(|peer| peer.databases.iter().map(|status| status.database))
        .collect();
    let names = service.databases().names_of(ids).await?;
    let peers = peers.into_iter().map(|one| {
        let path = service.node.path_to(&one.peer).map(|it| it.to_string());
        let mut connected = api::ConnectedPeer::new(peer(&names, one), path.as_deref());
        // The first address stands for the peer, and may be a circuit that a direct connection has replaced.
        let addresses = &mut connected.peer.addresses;
        if let Some(path) = connected.path.as_ref().filter(|it| it.kind == "direct")
            && addresses
                .first()
                .is_some_and(|it| it.contains("/p2p-circuit"))
        {
            addresses.retain(|it| *it != path.address);
            addresses.insert(0, path.address.clone());
        }
        connected
    });
    Ok(peers.collect())
}

fn peer(names: &BTreeMap<DatabaseId, DatabaseName>, peer: PeerStatus) -> api::Peer {
    let databases = peer.databases.iter().map(|status| api::PeerDatabase {
        below_floor: status.below_floor,
        disagrees: status.disagrees,
        feeding: status.feeding,
        id: status.database.to_string(),
        in_flight_bytes: status.in_flight,
        name: names.get(&status.database).map(ToString::to_string),
        needs_snapshot: status.needs_snapshot,
        synced: status.synced,
    });
    api::Peer {
        addresses: strings(peer.addresses),
        agent: peer.agent,
        connected_seconds: peer.connected_for.as_secs(),
        databases: databases.collect(),
        misbehaviour: peer.misbehaviour,
        outgoing: peer.outgoing,
        peer_id: peer.peer.to_string(),
        protocol: peer.protocol,
        round_trip_ms: peer.round_trip.map(|time| time.as_secs_f64() * 1_000.0),
        syncing: peer.syncing,
    }
}

pub(crate) async fn dial(caller: &Caller, address: Multiaddr) -> Result<api::Dialed, Problem> {
    let service = caller.authorize(Scope::Admin)?;
    service.node.dial(address.clone()).await?;
    Ok(api::Dialed {
        address: address.to_string(),
        connected: true,
    })
}

/// The time from which lifetimes count.
pub(crate) fn time(caller: &Caller) -> crdt::WallTime {
    caller.unauthenticated().node.clock().current()
}

/// Converts between that time and the absolute times that clients give and see.
pub(crate) fn offset(caller: &Caller) -> kvdb::internal::Offset {
    caller.unauthenticated().node.clock().offset()
}

/// The time that clients see, in Unix milliseconds.
pub(crate) fn shown_time(caller: &Caller) -> u64 {
    offset(caller).to_system(time(caller).0)
}
