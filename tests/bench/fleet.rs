//! The cost of confirmed writes and forwarded reads in a fleet.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use harness::disk::{Disk, Field};
use harness::embedded::name as named;
use harness::embedded::{Member, close, wait_holders};
use harness::wait_for;
use hoarder::controller::Options;
use hoarder::{Durability, Fleet, ReadOptions, WriteOptions};
use kvdb::DatabaseName;
use kvdb_client::{Durability as OnDisk, WriteOptions as WriteTerms};
use tempfile::TempDir;
use tests::database_client;

use crate::bare::per_second;
use crate::ours::{self, Ours, typed_key};
use crate::report::{Bound, Report, median, quantile};
use crate::rows::{RatioTarget, Scale, compare, runtime, temp, value};

/// The number of puts before the sides alternate.
const IN_TURN: usize = 20;

/// A fleet in this process, connected over loopback.
async fn fleet(size: usize) -> Vec<Member> {
    let mut options = Options::default();
    options.membership.settle_window = Duration::from_secs(1);

    let open = async |dir: &TempDir| ours::open_node(dir.path(), true).await;
    Member::fleet(size, options, open).await
}

/// Creates a database and waits for its holders.
async fn create(members: &[Member], name: &DatabaseName, holders: u8) {
    members
        .first()
        .expect("a member")
        .create(name, holders)
        .await;
    wait_holders(members, name, holders.into()).await;
}

async fn put(fleet: &Fleet, name: &DatabaseName, row: usize) {
    let value = bytes::Bytes::copy_from_slice(&value(row));
    let options = WriteOptions {
        durability: Some(Durability::Require(2)),
        ..WriteOptions::default()
    };
    let done = fleet
        .put(name, &typed_key(row), value, options)
        .await
        .expect("confirmed");
    assert_eq!(done.holders.len(), 2);
}

/// `callers` tasks, one confirmed put each at a time; puts per second.
async fn put_each(
    fleet: &Fleet,
    name: &DatabaseName,
    callers: usize,
    rows: usize,
    first: usize,
) -> f64 {
    let next = Arc::new(AtomicUsize::new(0));
    let start = Instant::now();
    let tasks: Vec<_> = (0..callers)
        .map(|_| {
            let fleet = fleet.clone();
            let name = name.clone();
            let next = Arc::clone(&next);
            tokio::spawn(async move {
                loop {
                    let row = next.fetch_add(1, Ordering::Relaxed);
                    if row >= rows {
                        return;
                    }
                    put(&fleet, &name, first + row).await;
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("a caller ends");
    }
    per_second(rows, start)
}

/// Two holders, and a standalone node.
async fn beside(dir: &Path) -> (Vec<Member>, Ours, DatabaseName) {
    let members = fleet(2).await;
    let alone = ours::open(dir, false).await;
    let name = named("bench");
    create(&members, &name, 2).await;
    (members, alone, name)
}

/// Puts of 64 callers that two holders have on disk, against synced puts of 64 callers at one node.
pub(crate) fn confirmed64(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dir = temp();
    let (members, alone, name) = runtime.block_on(beside(dir.path()));
    let rows = scale.synced_puts;
    let confirmed = |round: usize| {
        let fleet = members.first().expect("a member").fleet.clone();
        let name = name.clone();
        let task = async move { put_each(&fleet, &name, 64, rows, round * rows).await };
        runtime.block_on(async { tokio::spawn(task).await.expect("measured") })
    };
    let local = |round: usize| {
        let db = alone.db.clone();
        let task = async move {
            ours::put_each(&db, 64, rows, round * rows, kvdb::Durability::Sync).await
        };
        runtime.block_on(async { tokio::spawn(task).await.expect("measured") })
    };
    compare(
        RatioTarget {
            name: "confirmed64",
            least: 0.5,
        },
        scale.rounds,
        report,
        confirmed,
        local,
    );
    runtime.block_on(async {
        close(&members).await;
        alone.node.close().await.expect("closes");
    });
}

/// Compares one caller's latencies. `confirmed` and `local` put from a given row and return
/// milliseconds.
fn one_caller(
    name: &str,
    scale: &Scale,
    report: &mut Report,
    confirmed: impl Fn(usize) -> Vec<f64>,
    local: impl Fn(usize) -> Vec<f64>,
) {
    let mut all_ours = Vec::new();
    let mut all_theirs = Vec::new();
    let mut ratios = Vec::new();
    for round in 0..scale.rounds {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        // Alternates often, because disk latency drifts within a round.
        for first in (round * scale.latencies..(round + 1) * scale.latencies).step_by(IN_TURN) {
            ours.extend(confirmed(first));
            theirs.extend(local(first));
        }
        let ours = quantile(&mut ours, 0.5);
        let theirs = quantile(&mut theirs, 0.5);
        all_ours.push(ours);
        all_theirs.push(theirs);
        ratios.push(ours / theirs);
    }
    report.add(name, median(ratios), "ratio", Bound::None);
    report.add(
        format!("{name}.ours"),
        median(all_ours),
        "ms p50",
        Bound::None,
    );
    report.add(
        format!("{name}.local"),
        median(all_theirs),
        "ms p50",
        Bound::None,
    );
}

/// Through the library, with all nodes in this process.
pub(crate) fn confirmed1(scale: &Scale, report: &mut Report) {
    let runtime = runtime();
    let dir = temp();
    let (members, alone, name) = runtime.block_on(beside(dir.path()));
    let confirmed = |first| {
        runtime.block_on(async {
            let mut times = Vec::with_capacity(IN_TURN);
            for row in first..first + IN_TURN {
                let start = Instant::now();
                put(&members.first().expect("a member").fleet, &name, row).await;
                times.push(start.elapsed().as_secs_f64() * 1e3);
            }
            times
        })
    };
    let local = |first| runtime.block_on(ours::put_times_ms(&alone.db, IN_TURN, first));
    one_caller("confirmed1", scale, report, confirmed, local);
    runtime.block_on(async {
        close(&members).await;
        alone.node.close().await.expect("closes");
    });
}

/// Through the blocking client, with each node in its own process.
pub(crate) fn confirmed1_http(scale: &Scale, report: &mut Report) {
    let members = harness::Fleet::of(vec![harness::Node::demo(), harness::Node::demo()]);
    let mut members = members.with("KVDB_FLEET_HOLDERS", "2");
    let mut alone = harness::Node::demo();
    members.start();
    alone.start();
    let fleet = database_client(&members[0], "demo");
    let one = database_client(&alone, "demo");
    let put = |database: &kvdb_client::Database, durability, first| -> Vec<f64> {
        let options = WriteTerms {
            durability: Some(durability),
            ..WriteTerms::default()
        };
        let time = |row| {
            let start = Instant::now();
            database
                .put(&typed_key(row), &value(row), &options)
                .expect("put");
            start.elapsed().as_secs_f64() * 1e3
        };
        (first..first + IN_TURN).map(time).collect()
    };
    let both = WriteTerms {
        durability: Some(OnDisk::Require(2)),
        ..WriteTerms::default()
    };
    wait_for("the first put", || fleet.put(&typed_key(0), b"v", &both));
    let confirmed = |first| put(&fleet, OnDisk::Require(2), first);
    one_caller("confirmed1-http", scale, report, confirmed, |first| {
        put(&one, OnDisk::Sync, first)
    });
}

/// The same with syncs of at least 1 ms. A virtual disk that syncs in 40 µs measures only the CPU,
/// which the holders share here.
pub(crate) fn confirmed_1ms(scale: &Scale, report: &mut Report) {
    let dir = temp();
    let (disk, env) = Disk::below(dir.path().to_owned(), dir.path().join("disk"));
    disk.set(Field::SyncNs, 1_000_000);
    let out = dir.path().join("figures");
    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child
        .args(["--rows", "confirmed64,confirmed1", "--out"])
        .arg(&out)
        .args(scale.quick.then_some("--quick"));
    let status = child
        .env("TMPDIR", dir.path())
        .envs(env)
        .stdout(Stdio::null())
        .status()
        .expect("a child");
    assert!(status.success(), "the child failed");
    let figures: Vec<serde_json::Value> =
        serde_json::from_slice(&std::fs::read(out).expect("figures")).expect("JSON");
    let mut copy = |name: &str, unit, bound| {
        let figure = figures
            .iter()
            .find(|figure| figure["name"] == name)
            .expect("measured");
        report.add(
            format!("{name}.1ms-sync"),
            figure["value"].as_f64().expect("a number"),
            unit,
            bound,
        );
    };
    copy("confirmed64", "ratio", Bound::AtLeast(0.5));
    copy("confirmed64.ours", "per s", Bound::None);
    copy("confirmed1", "ratio", Bound::None);
    copy("confirmed1.ours", "ms p50", Bound::None);
}

/// A forwarded read against the same read at the holder.
pub(crate) fn routed(scale: &Scale, report: &mut Report) {
    let rows = scale.latencies.min(1_000);
    let runtime = runtime();
    let (mut here, mut there) = runtime.block_on(async {
        let members = fleet(2).await;
        let name = named("bench");
        create(&members, &name, 1).await;
        let placement = members
            .first()
            .expect("a member")
            .fleet
            .placement(&name)
            .await
            .expect("placed");
        let holds = |member: &&Member| placement.ready.contains(&member.node.peer_id());
        let holder = members.iter().find(holds).expect("a holder");
        let other = members
            .iter()
            .find(|member| !holds(member))
            .expect("another");
        for row in 0..rows {
            holder
                .fleet
                .put(&name, &typed_key(row), "v", Durability::Local)
                .await
                .expect("put");
        }
        let mut here = Vec::new();
        let mut there = Vec::new();
        for row in 0..rows {
            for (member, times) in [(holder, &mut here), (other, &mut there)] {
                let start = Instant::now();
                let read = member
                    .fleet
                    .get(&name, &typed_key(row), ReadOptions::default())
                    .await
                    .expect("read");
                times.push(start.elapsed().as_secs_f64() * 1e3);
                assert!(read.entry.is_some() && read.served_by == holder.node.peer_id());
            }
        }
        close(&members).await;
        (here, there)
    });
    let local = quantile(&mut here, 0.5);
    let routed = quantile(&mut there, 0.5);
    report.add("routed", routed - local, "ms more", Bound::AtMost(1.0));
    report.add("routed.ours", routed, "ms p50", Bound::None);
    report.add("routed.local", local, "ms p50", Bound::None);
}
