//! Each kind of fault: its number, its name, and what it does.

use crdt::{Store as _, View as _};

use super::Strike;
use crate::observe::{End, NodeId};
use crate::random::Random;
use crate::time::Time;
use crate::world::{Event, World};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "said in FAULTS")]
pub enum Kind {
    Drop,
    Duplicate,
    Reorder,
    DelaySpike,
    CorruptFrame,
    StreamCut,
    Partition,
    OneWay,
    NoDial,
    Bandwidth,
    HalfOpen,
    CrashAtCommit,
    PowerLoss,
    SyncFails,
    DiskFull,
    FlippedBit,
    LostDisk,
    OldImage,
    CopiedDisk,
    ClockJump,
    DriftAndFreeze,
    Pause,
    VersionSkew,
    Crash,
    SlowSync,
    LyingSync,
    ReadFails,
    SlowReader,
    SilentMesh,
    Flapping,
    MovingPartition,
    HostilePeer,
    Overload,
    Leave,
    LongAway,
    Compact,
    MembershipFlaps,
    PlacementChange,
    Holders,
    Farewell,
    ForgedBeats,
    WholePower,
    IdentityTwice,
    DropDatabase,
    CompactAll,
    AwayLonger,
    SlowWatcher,
}

/// An entry of [`FAULTS`].
#[derive(Debug)]
pub struct Fault {
    /// Its name, in scenarios and reports.
    pub name: &'static str,
    /// What it does.
    pub about: &'static str,
    /// Its implementation; `None` if it has none.
    pub kind: Option<Kind>,
    /// Drawn only if a scenario names it.
    pub only_named: bool,
    /// Drawn only where there is a fleet.
    pub of_fleet: bool,
}

const fn fault(name: &'static str, kind: Kind, about: &'static str) -> Fault {
    Fault {
        name,
        about,
        kind: Some(kind),
        only_named: false,
        of_fleet: false,
    }
}

const fn of_fleet(name: &'static str, kind: Kind, about: &'static str) -> Fault {
    Fault {
        of_fleet: true,
        ..fault(name, kind, about)
    }
}

const fn only_named(mut fault: Fault) -> Fault {
    fault.only_named = true;
    fault
}

/// All faults. Saved plans refer to them by index, so add new ones at the end.
pub const FAULTS: &[Fault] = &[
    fault(
        "drop",
        Kind::Drop,
        "packet loss between two nodes: streams wait for retransmission, gossip is dropped",
    ),
    fault(
        "duplicate",
        Kind::Duplicate,
        "gossip is delivered again after gossipsub's duplicate cache expires",
    ),
    fault(
        "reorder",
        Kind::Reorder,
        "high jitter between two nodes: gossip overtakes other gossip and sync",
    ),
    fault(
        "delay-spike",
        Kind::DelaySpike,
        "all traffic from one node is delayed by seconds",
    ),
    fault(
        "corrupt-frame",
        Kind::CorruptFrame,
        "bits flip in sync frames, as if the sender's memory were faulty",
    ),
    fault(
        "stream-cut",
        Kind::StreamCut,
        "connections are reset in the middle of frames",
    ),
    fault(
        "partition",
        Kind::Partition,
        "the network is partitioned into two groups",
    ),
    fault(
        "one-way",
        Kind::OneWay,
        "a link drops all traffic in one direction",
    ),
    fault(
        "no-dial",
        Kind::NoDial,
        "new connections between two nodes fail; established ones keep working",
    ),
    fault(
        "bandwidth",
        Kind::Bandwidth,
        "a node's outbound bandwidth is limited to 4 to 64 KiB/s",
    ),
    fault(
        "half-open",
        Kind::HalfOpen,
        "a connection is half-open: one end closes without the other noticing",
    ),
    fault(
        "crash-at-commit",
        Kind::CrashAtCommit,
        "a process crashes during its next commit, or between the commit and its effects",
    ),
    fault(
        "power-loss",
        Kind::PowerLoss,
        "a machine loses power and some of its unsynced writes",
    ),
    fault(
        "sync-fails",
        Kind::SyncFails,
        "the next sync of a disk fails",
    ),
    fault(
        "disk-full",
        Kind::DiskFull,
        "a disk temporarily rejects all writes",
    ),
    fault(
        "flipped-bit",
        Kind::FlippedBit,
        "a record on disk is corrupted, which is detected on read",
    ),
    fault(
        "lost-disk",
        Kind::LostDisk,
        "a data directory is lost; the node starts with an empty one",
    ),
    fault(
        "old-image",
        Kind::OldImage,
        "a data directory is rolled back to an older image",
    ),
    fault(
        "copied-disk",
        Kind::CopiedDisk,
        "a data directory is copied to another node, which writes with the same key",
    ),
    fault(
        "clock-jump",
        Kind::ClockJump,
        "a clock steps by up to three hours, forwards or backwards",
    ),
    fault(
        "drift-and-freeze",
        Kind::DriftAndFreeze,
        "a clock drifts by up to 10%, and its process pauses briefly",
    ),
    fault(
        "pause",
        Kind::Pause,
        "a process is stopped for at least 30 s while its clocks run on",
    ),
    fault(
        "away-longer-than-history",
        Kind::AwayLonger,
        "a node comes back when its peers have compacted what it lacks",
    ),
    of_fleet(
        "flapping-membership",
        Kind::MembershipFlaps,
        "a member restarts several times within a few seconds",
    ),
    of_fleet(
        "placement-change",
        Kind::PlacementChange,
        "a member is temporarily drained",
    ),
    fault(
        "compactions-on-different-views",
        Kind::Compact,
        "a node with short retention compacts the history that enough peers have acknowledged",
    ),
    fault(
        "compaction-during-catch-up",
        Kind::CompactAll,
        "all nodes compact as much history as allowed, ignoring lagging peers",
    ),
    fault(
        "version-skew",
        Kind::VersionSkew,
        "a node is rolled to another version of the wire format, and back",
    ),
    fault(
        "hostile-peer",
        Kind::HostilePeer,
        "a node sends garbage, replays, forged blocks, lies about what it has, floods, and withholds blocks",
    ),
    fault(
        "overload",
        Kind::Overload,
        "one node receives a burst of hundreds of writes",
    ),
    fault(
        "slow-watcher",
        Kind::SlowWatcher,
        "a watcher does not read for a while",
    ),
    fault(
        "crash",
        Kind::Crash,
        "the process is killed and started again",
    ),
    fault(
        "slow-sync",
        Kind::SlowSync,
        "a disk syncs up to a thousand times slower",
    ),
    fault(
        "lying-sync",
        Kind::LyingSync,
        "a disk acknowledges syncs without persisting the data",
    ),
    fault("read-fails", Kind::ReadFails, "a few reads of a disk fail"),
    fault(
        "slow-reader",
        Kind::SlowReader,
        "a node reads nothing from its streams for a while",
    ),
    fault(
        "silent-mesh",
        Kind::SilentMesh,
        "gossip between two nodes is dropped; other traffic passes",
    ),
    fault(
        "flapping",
        Kind::Flapping,
        "a link goes up and down several times",
    ),
    fault(
        "moving-partition",
        Kind::MovingPartition,
        "a partition whose border moves",
    ),
    fault(
        "leave",
        Kind::Leave,
        "a node is lost permanently, with its unreplicated writes; affects at most a third of the nodes",
    ),
    fault(
        "long-away",
        Kind::LongAway,
        "a node is down for several minutes",
    ),
    of_fleet(
        "holders-change",
        Kind::Holders,
        "a database's holder count or write quorum changes while it is in use",
    ),
    of_fleet(
        "farewell",
        Kind::Farewell,
        "a member shuts down gracefully and restarts later",
    ),
    of_fleet(
        "forged-beats",
        Kind::ForgedBeats,
        "forged heartbeats: unsigned, or replayed from a member's earlier boot",
    ),
    of_fleet(
        "whole-power",
        Kind::WholePower,
        "all machines lose power at once",
    ),
    of_fleet(
        "identity-twice",
        Kind::IdentityTwice,
        "a second process runs under a member's identity",
    ),
    only_named(of_fleet(
        "dropped",
        Kind::DropDatabase,
        "a database is dropped and recreated shortly afterwards",
    )),
    only_named(fault(
        "hung-sync",
        Kind::SlowSync,
        "no fsync returns for up to 26 s",
    )),
    only_named(fault(
        "suspend",
        Kind::Pause,
        "a machine is suspended for up to 26 s, and its monotonic clock stops",
    )),
    only_named(of_fleet(
        "pause-in-call",
        Kind::Pause,
        "a process pauses for up to 26 s before a chosen step of a call",
    )),
];

/// Not drawn in fleets, which trust their members and disks and do not promise to survive these.
const NOT_IN_FLEETS: &[&str] = &[
    "corrupt-frame",
    "hostile-peer",
    "lying-sync",
    "flipped-bit",
    "leave",
    "overload",
    "copied-disk",
    "version-skew",
];

impl Fault {
    /// Whether it is drawn in a scenario that names no kinds.
    pub(super) fn is_drawn(&self, fleet: bool) -> bool {
        !self.only_named
            && if fleet {
                !NOT_IN_FLEETS.contains(&self.name)
            } else {
                !self.of_fleet
            }
    }
}

/// The number of a kind by its name.
#[must_use]
pub fn number_of(name: &str) -> Option<usize> {
    FAULTS.iter().position(|fault| fault.name == name)
}

/// Injects a fault and returns whether it had an effect.
pub(super) fn strike(world: &mut World, kind: Kind, strike: &Strike) -> bool {
    let Strike {
        node, other, size, ..
    } = *strike;
    let fleet = world.fleet.is_enabled();
    match kind {
        Kind::LostDisk | Kind::OldImage if fleet && !world.may_lose(node) => false,
        Kind::MembershipFlaps
        | Kind::PlacementChange
        | Kind::Holders
        | Kind::Farewell
        | Kind::ForgedBeats
        | Kind::WholePower
        | Kind::IdentityTwice
        | Kind::DropDatabase => fleet && world.strike_fleet(kind, strike),
        Kind::Drop
        | Kind::Duplicate
        | Kind::Reorder
        | Kind::DelaySpike
        | Kind::CorruptFrame
        | Kind::StreamCut
        | Kind::NoDial
        | Kind::Bandwidth
        | Kind::SilentMesh => impair(world, kind, strike),
        Kind::Partition => partition(world, size, true),
        Kind::OneWay => node != other && cut(world, &[PathId::new(node, other)], true),
        Kind::Flapping => flap(world, strike),
        Kind::MovingPartition => move_partition(world, strike),
        Kind::HalfOpen => half_open(world, node, other),
        Kind::Crash => end(world, node, End::Process),
        Kind::PowerLoss => end(world, node, End::Power),
        Kind::LostDisk => end(world, node, End::Disk),
        Kind::OldImage => end(world, node, End::Restored),
        Kind::CopiedDisk => copy_disk(world, node, other),
        Kind::VersionSkew => roll(world, node, 2),
        Kind::Pause | Kind::DriftAndFreeze | Kind::ClockJump => {
            time_goes_wrong(world, kind, strike)
        }
        Kind::FlippedBit => damage(world, node, size),
        Kind::HostilePeer => world.set_hostile(node, Some(size)),
        Kind::Overload => world.crowd(node, size),
        Kind::Leave => {
            let gone = world.nodes.iter().filter(|node| node.gone).count();
            (gone + 1) * 3 <= world.nodes.len() && end(world, node, End::Gone)
        }
        Kind::LongAway => long_away(world, node, size),
        Kind::Compact => compact(world, node, size),
        Kind::CompactAll => compact_all(world),
        Kind::AwayLonger => away_longer(world, strike),
        Kind::SlowWatcher => world.slow_watcher(size, Time(strike.lasts_us * 4)),
        _ => break_disk(world, kind, strike),
    }
}

/// What lasts is over.
pub(super) fn mend(world: &mut World, kind: Kind, strike: &Strike) {
    let Strike {
        node, other, size, ..
    } = *strike;
    match kind {
        Kind::Partition => _ = partition(world, size, false),
        Kind::OneWay => _ = cut(world, &[PathId::new(node, other)], false),
        Kind::Drop
        | Kind::Duplicate
        | Kind::Reorder
        | Kind::DelaySpike
        | Kind::CorruptFrame
        | Kind::StreamCut
        | Kind::NoDial
        | Kind::Bandwidth
        | Kind::SilentMesh => restore(world, kind, strike),
        Kind::PlacementChange => _ = world.drain(node, false),
        Kind::HostilePeer => _ = world.set_hostile(node, None),
        Kind::VersionSkew => _ = roll(world, node, kvdb_proto::replication::wire::PROTOCOL_VERSION),
        Kind::ClockJump | Kind::DriftAndFreeze => {
            let now = world.now;
            if let Some(node) = world.nodes.get_mut(node) {
                node.clock.drift(now, 0);
            }
        }
        Kind::DiskFull | Kind::LyingSync | Kind::SlowSync => {
            if let Some(node) = world.nodes.get_mut(node) {
                node.sync_factor = 1;
                let faults = &mut node.disk_mut().faults;
                faults.full = false;
                faults.lying = false;
            }
        }
        _ => {}
    }
}

/// Names one direction between two nodes.
#[derive(Debug, Clone, Copy)]
struct PathId {
    from: NodeId,
    to: NodeId,
}

impl PathId {
    fn new(from: NodeId, to: NodeId) -> Self {
        Self { from, to }
    }
}

/// The paths that a network fault affects.
fn paths_of(world: &World, kind: Kind, strike: &Strike) -> Vec<PathId> {
    match kind {
        Kind::DelaySpike | Kind::Bandwidth => (0..world.nodes.len())
            .filter(|other| *other != strike.node)
            .map(|to| PathId::new(strike.node, to))
            .collect(),
        _ => vec![
            PathId::new(strike.node, strike.other),
            PathId::new(strike.other, strike.node),
        ],
    }
}

fn impair(world: &mut World, kind: Kind, strike: &Strike) -> bool {
    let mut random = Random::new(strike.size);
    let millionths = u32::try_from(random.between(10_000, 300_000)).unwrap_or(0);
    let slow = random.between(500_000, 5_000_000);
    for PathId { from, to } in paths_of(world, kind, strike) {
        let Some(path) = world.net.path(from, to) else {
            continue;
        };
        match kind {
            Kind::Drop => path.loss = millionths,
            Kind::Duplicate => path.duplicate = millionths * 3,
            Kind::Reorder => path.latency.1 = slow / 5,
            Kind::DelaySpike => path.latency.0 = slow,
            Kind::CorruptFrame => path.corrupt = millionths / 5,
            Kind::StreamCut => path.reset = millionths / 2,
            Kind::NoDial => path.no_dial = true,
            Kind::Bandwidth => path.bandwidth = 4_096 << (strike.size % 5),
            _ => path.silent = true,
        }
    }
    strike.node != strike.other
}

fn restore(world: &mut World, kind: Kind, strike: &Strike) {
    for PathId { from, to } in paths_of(world, kind, strike) {
        let fresh = world.sound_path(from, to);
        let Some(path) = world.net.path(from, to) else {
            continue;
        };
        match kind {
            Kind::Drop => path.loss = 0,
            Kind::Duplicate => path.duplicate = 0,
            Kind::Reorder | Kind::DelaySpike => path.latency = fresh.latency,
            Kind::CorruptFrame => path.corrupt = 0,
            Kind::StreamCut => path.reset = 0,
            Kind::NoDial => path.no_dial = false,
            Kind::Bandwidth => path.bandwidth = fresh.bandwidth,
            _ => path.silent = false,
        }
    }
}

fn cut(world: &mut World, paths: &[PathId], cut: bool) -> bool {
    for PathId { from, to } in paths {
        world.cut_path(*from, *to, cut);
    }
    true
}

/// The paths between two groups. Each bit of `sides` assigns one node.
fn border(world: &World, sides: u64) -> Vec<PathId> {
    let nodes = world.nodes.len();
    let side = |node: NodeId| sides >> (node % 64) & 1;
    let pairs = (0..nodes).flat_map(|from| (0..nodes).map(move |to| PathId { from, to }));
    pairs
        .filter(|path| side(path.from) != side(path.to))
        .collect()
}

fn partition(world: &mut World, sides: u64, on: bool) -> bool {
    let paths = border(world, sides);
    cut(world, &paths, on) && !paths.is_empty()
}

/// Schedules a series of partitions.
fn move_partition(world: &mut World, strike: &Strike) -> bool {
    let mut random = Random::new(strike.size);
    let step = Time(strike.lasts_us / 4 + 1);
    for place in 0..4 {
        let part = Strike {
            number: number_of("partition").unwrap_or(0),
            size: random.next(),
            lasts_us: step.0,
            ..strike.clone()
        };
        later(world, Time(step.0 * place), part);
    }
    true
}

fn flap(world: &mut World, strike: &Strike) -> bool {
    let step = strike.lasts_us / 16 + 1;
    for place in 0..8 {
        for (node, other) in [(strike.node, strike.other), (strike.other, strike.node)] {
            let number = number_of("one-way").unwrap_or(0);
            later(
                world,
                Time(place * 2 * step),
                Strike {
                    number,
                    node,
                    other,
                    lasts_us: step,
                    ..strike.clone()
                },
            );
        }
    }
    strike.node != strike.other
}

fn later(world: &mut World, delay: Time, strike: Strike) {
    let index = world.faults.strikes.len();
    world.faults.parts.push(index);
    world.faults.strikes.push(strike);
    world.after(delay, Event::Fault(index));
}

fn half_open(world: &mut World, node: NodeId, other: NodeId) -> bool {
    let conns: Vec<_> = world.net.conns_of(node, other).collect();
    for (conn, side) in &conns {
        world.conn_down(*conn, *side);
    }
    !conns.is_empty()
}

fn end(world: &mut World, node: NodeId, how: End) -> bool {
    let up = world
        .nodes
        .get(node)
        .is_some_and(|node| node.process().is_some());
    if up {
        world.crash(node, how);
    }
    up
}

/// Compacts a node's history to a random fraction.
fn compact(world: &mut World, id: NodeId, size: u64) -> bool {
    let databases = world.databases.len().max(1);
    let at = usize::try_from(size >> 32).unwrap_or(0) % databases;
    let Some(database) = world.databases.get(at).copied() else {
        return false;
    };
    let process = world.nodes.get(id).and_then(|node| node.process());
    let Some(replica) = process.and_then(|process| process.engine.replica(&database)) else {
        return false;
    };
    let keep = replica.meta().history_bytes * (size % 4) / 4;
    world.compact(id, database, keep);
    true
}

fn compact_all(world: &mut World) -> bool {
    for id in 0..world.nodes.len() {
        for database in world.databases.clone() {
            world.compact(id, database, 0);
        }
    }
    true
}

/// Stops a node, and compacts the others just before it returns.
fn away_longer(world: &mut World, strike: &Strike) -> bool {
    let up = world
        .nodes
        .get(strike.node)
        .is_some_and(|node| node.process().is_some());
    if up {
        let away = Time::secs(5 + strike.size % 30);
        world.end_process(strike.node, End::Process);
        world.after(away, Event::Boot(strike.node));
        let number = number_of("compaction-during-catch-up").unwrap_or(0);
        later(
            world,
            away.since(Time::ms(500)),
            Strike {
                number,
                node: strike.other,
                ..strike.clone()
            },
        );
    }
    up
}

fn long_away(world: &mut World, node: NodeId, size: u64) -> bool {
    let up = world
        .nodes
        .get(node)
        .is_some_and(|node| node.process().is_some());
    if up {
        world.end_process(node, End::Process);
        world.after(Time::secs(60 + size % 240), Event::Boot(node));
    }
    up
}

/// Restarts the other node on a copy of this node's disk, with the same author key.
fn copy_disk(world: &mut World, node: NodeId, other: NodeId) -> bool {
    if node == other || world.nodes.get(other).is_none_or(|other| other.gone) {
        return false;
    }
    let Some(from) = world.nodes.get(node) else {
        return false;
    };
    let mut disk = from.disk().clone();
    let signer = from.author;
    disk.faults = crate::disk::DiskFaults::default();
    // A file copy includes unsynced writes.
    disk.settle();
    world.end_process(other, End::Restored);
    if let Some(other) = world.nodes.get_mut(other) {
        *other.disk_mut() = disk;
        other.author = signer;
    }
    world.after(Time::ms(100), Event::Boot(other));
    true
}

fn roll(world: &mut World, id: NodeId, version: u64) -> bool {
    let Some(node) = world
        .nodes
        .get_mut(id)
        .filter(|node| node.wire_version != version)
    else {
        return false;
    };
    node.wire_version = version;
    let incarnation = node.incarnation;
    world.after(Time::ZERO, Event::Restart(id, incarnation));
    true
}

fn time_goes_wrong(world: &mut World, kind: Kind, strike: &Strike) -> bool {
    let now = world.now;
    let mut random = Random::new(strike.size);
    let Some(node) = world.nodes.get_mut(strike.node) else {
        return false;
    };
    let hours = 3 * 3_600_000;
    let step =
        i64::try_from(random.below(2 * hours)).unwrap_or(0) - i64::try_from(hours).unwrap_or(0);
    let freeze = match kind {
        Kind::ClockJump => {
            node.clock.step(now, step);
            return true;
        }
        Kind::Pause => Time::secs(random.between(30, 90)),
        _ => {
            node.clock.drift(
                now,
                i64::try_from(random.below(200_000)).unwrap_or(0) - 100_000,
            );
            Time::ms(random.between(1, 5_000))
        }
    };
    world.pause(strike.node, freeze)
}

/// Corrupts a random block or row.
fn damage(world: &mut World, id: NodeId, size: u64) -> bool {
    let Some(database) = world
        .databases
        .get(usize::try_from(size >> 32).unwrap_or(0) % world.databases.len().max(1))
        .copied()
    else {
        return false;
    };
    if !world.has(id, &database) {
        return false;
    }
    let Some(node) = world.nodes.get_mut(id) else {
        return false;
    };
    let disk = node.disk_mut();
    let Ok(view) = disk.contents().view(&database) else {
        return false;
    };
    let logged: Vec<_> = view.log(1).filter_map(Result::ok).collect();
    let place = usize::try_from(size % (logged.len().max(1) as u64)).unwrap_or(0);
    let Some(dot) = logged.get(place).map(|entry| entry.dot) else {
        return false;
    };
    if size & 1 == 0 {
        disk.damage_block(database, dot);
    } else {
        let block = disk
            .contents()
            .view(&database)
            .ok()
            .and_then(|view| view.block(&dot).ok().flatten());
        let block = block.and_then(|block| crdt::Block::from_store(block.bytes).ok());
        let Some(key) = block
            .as_ref()
            .and_then(|block| block.ops().first())
            .map(|op| op.key.clone())
        else {
            return false;
        };
        disk.damage_row(database, key);
    }
    true
}

fn break_disk(world: &mut World, kind: Kind, strike: &Strike) -> bool {
    let Some(node) = world.nodes.get_mut(strike.node) else {
        return false;
    };
    let how = if strike.size & 2 == 0 {
        End::Process
    } else {
        End::Power
    };
    match kind {
        Kind::CrashAtCommit if strike.size & 1 == 0 => node.end_in_commit = Some(how),
        Kind::CrashAtCommit => node.end_after_turn = Some(how),
        Kind::SlowSync => node.sync_factor = strike.size % 1_000,
        Kind::SyncFails => node.disk_mut().faults.failing_syncs = 1,
        Kind::DiskFull => node.disk_mut().faults.full = true,
        Kind::LyingSync => node.disk_mut().faults.lying = true,
        Kind::ReadFails => {
            let faults = &node.disk_mut().faults;
            // Reads can then fail in the middle of a turn.
            faults
                .good_reads
                .set(u32::try_from((strike.size >> 8) % 12).unwrap_or(0));
            faults
                .failing_reads
                .set(1 + u32::try_from(strike.size % 3).unwrap_or(0));
        }
        _ => node.reads_blocked_until = world.now + Time(strike.lasts_us),
    }
    true
}
