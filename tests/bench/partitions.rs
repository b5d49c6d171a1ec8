//! A database of 16 partitions against a plain one, in the same fleet of nine processes. Clients use all members in turn.

use std::time::{Duration, Instant};

use harness::embedded::key;
use harness::{Fleet, cpu_seconds, program, wait_for, wait_ok};
use kvdb_client::{Database, ReadOptions, WriteOptions};
use serde_json::json;
use tests::database_client;

use crate::report::{Bound, Report, median};
use crate::rows::{Scale, value};

const SIDES: [&str; 2] = ["partitioned", "plain"];
const PARTITIONS: usize = 16;
const BATCH: usize = 1_000;

/// Per call, with times in seconds.
struct Cost {
    elapsed: f64,
    /// The CPU time of all members, and of the busiest.
    cpu: f64,
    busiest: f64,
    /// The disk syncs of all members, which show how many writes share a commit.
    syncs: f64,
}

fn syncs(node: &harness::Node) -> f64 {
    let metrics = node.get("/metrics").expect("metrics").text();
    let series = metrics
        .lines()
        .filter(|it| it.starts_with("kvdb_fsync_seconds_count"));
    series
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

/// Runs calls, which get a number, on both sides in alternation.
#[expect(clippy::cast_precision_loss, reason = "small counts")]
fn measure(
    fleet: &Fleet,
    scale: &Scale,
    clients: usize,
    call: impl Fn(&Database, usize) + Sync,
) -> Vec<[Cost; 2]> {
    let (rounds, window) = if scale.quick {
        (1, Duration::from_millis(200))
    } else {
        (5, Duration::from_millis(1_500))
    };
    let cpu = || fleet.nodes.iter().map(|node| cpu_seconds(node.pid()));
    let syncs = || fleet.nodes.iter().map(syncs).sum::<f64>();
    let run = |name| {
        let synced = syncs();
        let before = cpu().collect::<Vec<_>>();
        let start = Instant::now();
        let client = |first| {
            let members: Vec<_> = fleet
                .nodes
                .iter()
                .map(|it| database_client(it, name))
                .collect();
            let mut calls = 0;
            while calls == 0 || calls % members.len() != 0 || start.elapsed() < window {
                call(
                    &members[(first + calls) % members.len()],
                    first + calls * clients,
                );
                calls += 1;
            }
            calls as f64
        };
        let calls: f64 = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..clients)
                .map(|number| scope.spawn(move || client(number)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a client ends"))
                .sum()
        });
        let used: Vec<_> = cpu()
            .zip(before)
            .map(|(now, then)| (now - then) / calls)
            .collect();
        Cost {
            elapsed: start.elapsed().as_secs_f64() / calls,
            cpu: used.iter().sum(),
            busiest: used.into_iter().fold(0.0, f64::max),
            syncs: (syncs() - synced) / calls,
        }
    };
    (0..rounds).map(|_| SIDES.map(run)).collect()
}

fn fill(fleet: &Fleet, keys: usize) {
    fleet.create("plain", r#"{"holders": 3, "durability": "require(2)"}"#);
    fleet.create(
        "partitioned",
        &json!({ "holders": 3, "durability": "require(2)", "partitions": PARTITIONS, "partition_depth": 2 }).to_string(),
    );
    let partitions = (0..PARTITIONS).map(|it| format!("partitioned~{PARTITIONS}x2~{it:02}"));
    for name in partitions.chain(["plain".to_owned()]) {
        wait_for("the final placement", || {
            fleet.placement(0, &name).is_some_and(|placement| {
                let ready = harness::strings(&placement["ready"]);
                let desired = harness::strings(&placement["desired"]);
                placement["claims"][3].is_null()
                    && desired.len() == 3
                    && desired.iter().all(|it| ready.contains(it))
            })
        });
    }
    for first in (0..keys).step_by(BATCH) {
        let ops: Vec<_> = (first..first + BATCH)
            .map(|number| json!({ "put": format!("/u/{number}/x"), "value": "v".repeat(100) }))
            .collect();
        for name in SIDES {
            let path = format!("/v1/databases/{name}/batch?split=true&durability=require(3)");
            wait_ok("a batch", || {
                fleet[0].request("POST", &path, json!({ "ops": ops }).to_string())
            });
        }
    }
}

/// The most keys of a database on one member.
fn most_keys(fleet: &Fleet, name: &str) -> f64 {
    let keys = |node: &harness::Node| {
        node.status()["databases"]
            .as_array()?
            .iter()
            .find(|it| it["name"] == name)?["keys"]
            .as_f64()
    };
    fleet.nodes.iter().filter_map(keys).fold(0.0, f64::max)
}

pub(crate) fn compare(scale: &Scale, report: &mut Report) {
    let (members, keys) = if scale.quick {
        (3, BATCH)
    } else {
        (9, 20 * BATCH)
    };
    let start = Instant::now();
    let fleet = &Fleet::invited(program(), members);
    fill(fleet, keys);
    report.add(
        "partitions.setup",
        start.elapsed().as_secs_f64(),
        "s",
        Bound::None,
    );
    let [ours, plain] = SIDES.map(|it| most_keys(fleet, it));
    report.add("partitions.data", ours / plain, "ratio", Bound::AtMost(0.5));
    let mut add = |name: &str, rounds: &[[Cost; 2]], pick: fn(&Cost) -> f64, bound| {
        let ratios = rounds.iter().map(|[ours, plain]| pick(ours) / pick(plain));
        report.add(
            format!("partitions.{name}"),
            median(ratios.collect()),
            "ratio",
            bound,
        );
        let plain = rounds.iter().map(|[_, plain]| pick(plain) * 1e3);
        report.add(
            format!("partitions.{name}.plain"),
            median(plain.collect()),
            "ms",
            Bound::None,
        );
    };
    let lists = measure(fleet, scale, 1, |db, _| {
        assert_eq!(db.list("/").expect("listed").flatten().count(), keys);
    });
    add("list", &lists, |it| it.elapsed, Bound::AtMost(2.0));
    let gets = measure(fleet, scale, 1, |db, _| {
        db.get(&key("/u/7/x"), &ReadOptions::default())
            .expect("read")
            .expect("present");
    });
    add("entity-get", &gets, |it| it.cpu, Bound::AtMost(1.1));
    let put = |db: &Database, path: String| {
        db.put(&key(&path), &value(0), &WriteOptions::default())
            .expect("written");
    };
    let puts = measure(fleet, scale, 1, |db, number| {
        put(db, format!("/u/7/{number}"));
    });
    add("entity-put", &puts, |it| it.cpu, Bound::AtMost(1.1));
    let spread = [1, 32, 256].map(|clients| {
        let puts = measure(fleet, scale, clients, |db, number| {
            put(db, format!("/u/{}/x", number % keys));
        });
        add(
            &format!("put{clients}-busiest"),
            &puts,
            |it| it.busiest,
            match clients {
                256 => Bound::AtMost(0.6),
                _ => Bound::None,
            },
        );
        add(
            &format!("put{clients}-total"),
            &puts,
            |it| it.cpu,
            Bound::None,
        );
        (clients, puts)
    });
    for (clients, puts) in spread {
        for (at, side) in SIDES.iter().enumerate() {
            let syncs = median(puts.iter().map(|it| it[at].syncs).collect());
            report.add(
                format!("partitions.put{clients}-syncs.{side}"),
                syncs,
                "per put",
                Bound::None,
            );
        }
    }
}
