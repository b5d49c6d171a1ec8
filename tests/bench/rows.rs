//! The rows of the budget.
//!
//! | Rows | Measure |
//! | --- | --- |
//! | `put64-buffered`, `put64-sync`, `put64-bulk`, `put1-buffered`, `get`, `list` | Throughput against bare RocksDB |
//! | `put1-sync` | Latency above one fdatasync |
//! | `catchup-64`, `catchup-1`, `snapshot`, `visible` | Replication throughput and delay |
//! | `delete-versions`, `list-after-deletes`, `compaction` | Cost of history and deletes |
//! | `memory`, `catchup-memory`, `open`, `open-databases` | Memory and startup time |
//! | `confirmed64`, `confirmed1`, `confirmed1-http`, `confirmed-1ms` | Two-holder writes against one node's synced writes; the last with 1 ms fsyncs |
//! | `routed` | Cost of forwarding a read |
//! | `health-busy` | Probe latency with a 5 MB/s disk |
//! | `attack-p99` | Put latency with three hostile peers, which get half of the cores |

use std::sync::Arc;
use std::time::Duration;

use kvdb::Durability;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use tempfile::TempDir;

use crate::report::{Bound, Report, median, quantile};
use crate::{
    bare, busy, failover, fleet, leases, memory, ours, partitions, probe, quorum, scale, writers,
};

pub(crate) struct Row {
    pub name: &'static str,
    pub measure: fn(&Scale, &mut Report),
}

pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "put64-buffered",
        measure: put64_buffered,
    },
    Row {
        name: "put64-sync",
        measure: put64_sync,
    },
    Row {
        name: "put64-bulk",
        measure: put64_bulk,
    },
    Row {
        name: "put1-buffered",
        measure: put1_buffered,
    },
    Row {
        name: "put1-sync",
        measure: put1_sync,
    },
    Row {
        name: "get",
        measure: get,
    },
    Row {
        name: "list",
        measure: list,
    },
    Row {
        name: "delete-versions",
        measure: delete_versions,
    },
    Row {
        name: "catchup-64",
        measure: |scale, report| {
            catch_up(
                RatioTarget {
                    name: "catchup-64",
                    least: 0.2,
                },
                scale,
                report,
                64,
                false,
            );
        },
    },
    Row {
        name: "catchup-1",
        measure: |scale, report| {
            catch_up(
                RatioTarget {
                    name: "catchup-1",
                    least: 0.06,
                },
                scale,
                report,
                1,
                false,
            );
        },
    },
    Row {
        name: "snapshot",
        measure: |scale, report| {
            catch_up(
                RatioTarget {
                    name: "snapshot",
                    least: 0.6,
                },
                scale,
                report,
                64,
                true,
            );
        },
    },
    Row {
        name: "visible",
        measure: visible,
    },
    Row {
        name: "compaction",
        measure: compaction,
    },
    Row {
        name: "list-after-deletes",
        measure: list_after_deletes,
    },
    Row {
        name: "catchup-memory",
        measure: memory::catch_up,
    },
    Row {
        name: "large",
        measure: memory::large,
    },
    Row {
        name: "memory",
        measure: memory::at_rest,
    },
    Row {
        name: "open",
        measure: memory::open,
    },
    Row {
        name: "open-databases",
        measure: memory::open_many,
    },
    Row {
        name: "confirmed64",
        measure: fleet::confirmed64,
    },
    Row {
        name: "confirmed1",
        measure: fleet::confirmed1,
    },
    Row {
        name: "confirmed1-http",
        measure: fleet::confirmed1_http,
    },
    Row {
        name: "confirmed-1ms",
        measure: fleet::confirmed_1ms,
    },
    Row {
        name: "routed",
        measure: fleet::routed,
    },
    Row {
        name: "quorum",
        measure: quorum::cost,
    },
    Row {
        name: "writers",
        measure: writers::cost,
    },
    Row {
        name: "leases",
        measure: leases::renewals,
    },
    Row {
        name: "first-write",
        measure: failover::first_write,
    },
    Row {
        name: "failover",
        measure: failover::empty,
    },
    Row {
        name: "failover-2m",
        measure: failover::large,
    },
    Row {
        name: "idle-databases",
        measure: scale::databases,
    },
    Row {
        name: "many-members",
        measure: scale::members,
    },
    Row {
        name: "partitions",
        measure: partitions::compare,
    },
    Row {
        name: "many-peers",
        measure: scale::peers,
    },
    Row {
        name: "health-busy",
        measure: busy::health,
    },
    Row {
        name: "attack-p99",
        measure: busy::attack,
    },
];

/// How much is measured.
pub(crate) struct Scale {
    pub rounds: usize,
    puts: usize,
    pub synced_puts: usize,
    pub keys: usize,
    reads: usize,
    pub latencies: usize,
    pub databases: usize,
    pub idle: Duration,
    /// The size of a large cluster.
    pub nodes: usize,
    /// How long a node must be unused to count as idle.
    pub settled: Duration,
    /// How long clients put during an attack.
    pub seconds: u64,
    /// Keys that are listed while a disk is slow.
    pub listed: usize,
    pub failover_keys: usize,
    /// How long clients are observed after a fault. A full run outlasts `dead_ms`, when the placement changes.
    pub failover_window: Duration,
    pub quick: bool,
}

impl Scale {
    pub(crate) fn full() -> Self {
        Self {
            rounds: 5,
            puts: 200_000,
            synced_puts: 20_000,
            keys: 1_000_000,
            reads: 300_000,
            latencies: 1_000,
            databases: 10_000,
            idle: Duration::from_secs(60),
            nodes: 40,
            settled: Duration::from_secs(20),
            seconds: 10,
            listed: 1_000_000,
            failover_keys: 2_000_000,
            failover_window: Duration::from_secs(8),
            quick: false,
        }
    }

    pub(crate) fn quick() -> Self {
        Self {
            rounds: 1,
            puts: 2_000,
            synced_puts: 200,
            keys: 5_000,
            reads: 2_000,
            latencies: 20,
            databases: 20,
            idle: Duration::from_secs(1),
            nodes: 5,
            settled: Duration::ZERO,
            seconds: 1,
            listed: 2_000,
            failover_keys: 5_000,
            failover_window: Duration::from_secs(1),
            quick: true,
        }
    }
}

/// A key of 32 bytes; consecutive rows lie far apart, as callers' keys do.
pub(crate) fn key(row: usize) -> [u8; 32] {
    let mut key = [b'0'; 32];
    let spread = (row as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    key.iter_mut()
        .zip(format!("/{spread:016x}/").into_bytes())
        .for_each(|(to, from)| *to = from);
    key
}

/// A value of 100 bytes that does not compress.
pub(crate) fn value(row: usize) -> [u8; 100] {
    let mut value = [0; 100];
    rand::rngs::SmallRng::seed_from_u64(row as u64).fill_bytes(&mut value);
    value
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

pub(crate) fn temp() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

/// A row's name, and the lowest ratio to the other side that meets its target.
#[derive(Clone, Copy)]
pub(crate) struct RatioTarget<'a> {
    pub(crate) name: &'a str,
    pub(crate) least: f64,
}

/// Both sides in turn, `rounds` times; reports each side's median and the median of the ratios.
pub(crate) fn compare(
    target: RatioTarget<'_>,
    rounds: usize,
    report: &mut Report,
    mut our: impl FnMut(usize) -> f64,
    mut bare: impl FnMut(usize) -> f64,
) {
    let RatioTarget { name, least } = target;
    let mut ours = Vec::new();
    let mut bares = Vec::new();
    let mut ratios = Vec::new();
    for round in 0..rounds {
        let a = our(round);
        let b = bare(round);
        eprintln!("  {name} round {round}: {a:.0}/s, bare {b:.0}/s");
        ours.push(a);
        bares.push(b);
        ratios.push(a / b);
    }
    report.add(name, median(ratios), "ratio", Bound::AtLeast(least));
    report.add(format!("{name}.ours"), median(ours), "per s", Bound::None);
    report.add(format!("{name}.bare"), median(bares), "per s", Bound::None);
}

/// Puts by `callers` against bare RocksDB by `bare_put`.
fn compare_puts(
    target: RatioTarget<'_>,
    (rounds, rows): (usize, usize),
    report: &mut Report,
    (callers, durability): (usize, Durability),
    bare_put: impl Fn(&Arc<rocksdb::DB>, usize, usize) -> f64,
) {
    let runtime = runtime();
    let dir = temp();
    let bare_dir = temp();
    let us = runtime.block_on(ours::open(dir.path(), false));
    let them = Arc::new(bare::open(bare_dir.path()));
    let our = |round: usize| {
        // Callers are runtime tasks, as in an application.
        let db = us.db.clone();
        let first = round * rows;
        runtime.block_on(async move {
            tokio::spawn(async move { ours::put_each(&db, callers, rows, first, durability).await })
                .await
        })
    };
    compare(
        target,
        rounds,
        report,
        |round| our(round).expect("measured"),
        |round| bare_put(&them, rows, round * rows),
    );
    runtime.block_on(us.node.close()).expect("closes");
}

fn put64_buffered(scale: &Scale, report: &mut Report) {
    let size = (scale.rounds, scale.puts);
    compare_puts(
        RatioTarget {
            name: "put64-buffered",
            least: 1.5,
        },
        size,
        report,
        (64, Durability::Buffered),
        |db, rows, first| bare::put_each(db, 64, rows, first, false),
    );
}

fn put64_sync(scale: &Scale, report: &mut Report) {
    let dir = temp();
    report.add(
        "put64-sync.fdatasync-before",
        probe::fdatasync_ms(dir.path(), 50),
        "ms",
        Bound::None,
    );
    let size = (scale.rounds, scale.synced_puts);
    compare_puts(
        RatioTarget {
            name: "put64-sync",
            least: 1.0,
        },
        size,
        report,
        (64, Durability::Sync),
        |db, rows, first| bare::put_each(db, 64, rows, first, true),
    );
    report.add(
        "put64-sync.fdatasync-after",
        probe::fdatasync_ms(dir.path(), 50),
        "ms",
        Bound::None,
    );
}

fn put64_bulk(scale: &Scale, report: &mut Report) {
    let size = (scale.rounds, scale.puts);
    compare_puts(
        RatioTarget {
            name: "put64-bulk",
            least: 0.25,
        },
        size,
        report,
        (64, Durability::Buffered),
        |db, rows, first| bare::put_batches(db, rows, 64, first),
    );
}

fn put1_buffered(scale: &Scale, report: &mut Report) {
    let size = (scale.rounds, scale.puts / 4);
    compare_puts(
        RatioTarget {
            name: "put1-buffered",
            least: 0.1,
        },
        size,
        report,
        (1, Durability::Buffered),
        |db, rows, first| bare::put_batches(db, rows, 1, first),
    );
}

fn put1_sync(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dir = temp();
    let us = runtime.block_on(ours::open(dir.path(), false));
    let mut probes = Vec::new();
    let mut puts = Vec::new();
    for round in 0..scale.rounds {
        probes.push(probe::fdatasync_ms(dir.path(), 100));
        let mut times = runtime.block_on(ours::put_times_ms(
            &us.db,
            scale.synced_puts / 40,
            round * scale.synced_puts,
        ));
        puts.push(quantile(&mut times, 0.5));
    }
    let extra = median(
        puts.iter()
            .zip(&probes)
            .map(|(put, probe)| put - probe)
            .collect(),
    );
    report.add("put1-sync", extra, "ms more", Bound::AtMost(0.3));
    report.add("put1-sync.ours", median(puts), "ms p50", Bound::None);
    report.add("put1-sync.fdatasync", median(probes), "ms p50", Bound::None);
    runtime.block_on(us.node.close()).expect("closes");
}

/// The same keys on both sides.
fn loaded<T>(
    scale: &Scale,
    measure: impl FnOnce(&tokio::runtime::Runtime, &ours::Ours, &rocksdb::DB) -> T,
) -> T {
    let runtime = runtime();
    let dir = temp();
    let bare_dir = temp();
    let us = runtime.block_on(ours::open(dir.path(), false));
    let them = bare::open(bare_dir.path());
    runtime.block_on(ours::load(&us.db, scale.keys, 64));
    bare::put_batches(&them, scale.keys, 1_000, 0);
    let result = measure(&runtime, &us, &them);
    runtime.block_on(us.node.close()).expect("closes");
    result
}

fn get(scale: &Scale, report: &mut Report) {
    let mut order: Vec<usize> = (0..scale.keys).collect();
    order.shuffle(&mut rand::rngs::SmallRng::seed_from_u64(1));
    order.truncate(scale.reads);
    loaded(scale, |_, us, them| {
        compare(
            RatioTarget {
                name: "get",
                least: 0.8,
            },
            scale.rounds,
            report,
            |_| ours::get(&us.db, &order),
            |_| bare::get(them, &order),
        );
    });
}

fn list(scale: &Scale, report: &mut Report) {
    loaded(scale, |runtime, us, them| {
        let our = |_| runtime.block_on(ours::scan(&us.db, scale.keys));
        compare(
            RatioTarget {
                name: "list",
                least: 0.5,
            },
            scale.rounds,
            report,
            our,
            |_| bare::scan(them, scale.keys),
        );
    });
}

/// Catch-up of an empty node, by blocks or by snapshot.
fn catch_up(
    target: RatioTarget<'_>,
    scale: &Scale,
    report: &mut Report,
    per_block: usize,
    by_snapshot: bool,
) {
    let runtime = runtime();
    let dir = temp();
    let full = runtime.block_on(ours::open(dir.path(), true));
    let dot = runtime.block_on(ours::load(&full.db, scale.keys, per_block));
    if by_snapshot {
        runtime.block_on(ours::forget(&full.db));
    }
    let our = |_| {
        let empty = temp();
        runtime.block_on(ours::catch_up(&full, dot, scale.keys, empty.path()))
    };
    let bare = |_| {
        let dir = temp();
        bare::put_batches(&bare::open(dir.path()), scale.keys, 1_000, 0)
    };
    compare(target, scale.rounds.min(3), report, our, bare);
    runtime.block_on(full.node.close()).expect("closes");
}

/// Deletes of keys that were written often, against deletes of keys that were written once.
fn delete_versions(scale: &Scale, report: &mut Report) {
    const VERSIONS: usize = 1_000;
    let runtime = runtime();
    let dir = temp();
    let us = runtime.block_on(ours::open(dir.path(), false));
    let keys = (scale.puts / 400).min(VERSIONS);
    let delete = |first: usize, versions: usize| {
        runtime.block_on(async {
            for _ in 0..versions {
                ours::put_all(&us.db, first..first + keys).await;
            }
            ours::delete_each(&us.db, first..first + keys).await
        })
    };
    let rounds = scale.rounds;
    compare(
        RatioTarget {
            name: "delete-versions",
            least: 0.9,
        },
        rounds,
        report,
        |round| delete(2 * round * keys, VERSIONS),
        |round| delete((2 * round + 1) * keys, 1),
    );
    runtime.block_on(us.node.close()).expect("closes");
}

fn visible(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dirs = (temp(), temp());
    let mut times = runtime.block_on(async {
        let a = ours::open(dirs.0.path(), true).await;
        let b = ours::open(dirs.1.path(), true).await;
        b.node
            .dial(a.node.listen_addresses().first().expect("listens").clone())
            .await
            .expect("connects");
        let first =
            a.db.put(&ours::typed_key(usize::MAX), "first")
                .await
                .expect("put");
        b.db.wait_for(first, std::time::Duration::from_secs(30))
            .await
            .expect("connected");
        let times = ours::visible_ms(&a, &b, scale.latencies).await;
        a.node.close().await.expect("closes");
        b.node.close().await.expect("closes");
        times
    });
    report.add(
        "visible.p50",
        quantile(&mut times, 0.5),
        "ms",
        Bound::AtMost(3.0),
    );
    report.add(
        "visible.p99",
        quantile(&mut times, 0.99),
        "ms",
        Bound::AtMost(50.0),
    );
}

/// Small buffered puts of one caller, first alone, then while a long compaction drops and rewrites what was loaded.
fn compaction(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dir = temp();
    let (mut alone, mut beside, seconds) = runtime.block_on(async {
        let us = ours::open(dir.path(), false).await;
        ours::load(&us.db, scale.keys, 1).await;
        let alone = ours::put_times_until(&us.db, std::future::pending(), scale.reads / 10).await;
        let compacting = us.db.clone();
        let begun = std::time::Instant::now();
        let task = tokio::spawn(async move {
            ours::forget(&compacting).await;
        });
        let done = async {
            task.await.expect("ends");
        };
        let beside = ours::put_times_until(&us.db, done, usize::MAX).await;
        let seconds = begun.elapsed().as_secs_f64();
        us.node.close().await.expect("closes");
        (alone, beside, seconds)
    });
    let quiet = quantile(&mut alone, 0.99);
    let busy = quantile(&mut beside, 0.99);
    report.add("compaction.put-p99-alone", quiet, "ms", Bound::None);
    report.add("compaction.put-p99-beside", busy, "ms", Bound::None);
    report.add(
        "compaction.put-p99-ratio",
        busy / quiet,
        "",
        Bound::AtMost(3.0),
    );
    report.add("compaction.seconds", seconds, "s", Bound::None);
}

/// A full listing after deleting five sixths of the keys, against a database that never had them.
fn list_after_deletes(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dirs = (temp(), temp());
    let keys = scale.keys / 5;
    runtime.block_on(async {
        let fresh = ours::open(dirs.0.path(), false).await;
        let used = ours::open(dirs.1.path(), false).await;
        ours::load(&fresh.db, keys, 64).await;
        ours::load(&used.db, keys * 6, 64).await;
        ours::delete(&used.db, keys, keys * 6).await;
        let before = ours::scan(&fresh.db, keys).await / ours::scan(&used.db, keys).await;
        report.add("list-after-deletes.at-once", before, "", Bound::None);
        // A node does this by itself within about a minute.
        used.db
            .compact(&kvdb::CompactOptions::default(), |_| {})
            .await
            .expect("compacts");
        let mut without = Vec::new();
        let mut with = Vec::new();
        for _ in 0..scale.rounds {
            without.push(ours::scan(&fresh.db, keys).await);
            with.push(ours::scan(&used.db, keys).await);
        }
        report.add(
            "list-after-deletes.time-ratio",
            median(without) / median(with),
            "",
            Bound::AtMost(1.5),
        );
        fresh.node.close().await.expect("closes");
        used.node.close().await.expect("closes");
    });
}
