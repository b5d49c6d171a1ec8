//! Situations of a fleet, over real processes. The others are in the simulation and in the fleet's own crate.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crdt::{KeyRange, Order, Prefix, Projection, View as _};
use kvdb::StoreOptions;
use kvdb::store::RocksStore;
use serde_json::{Value, json};

use super::{Fleet, QUICK, Times, Writers, assert_kept, cycles, drain, request, strings, wait_for};
use crate::crash::{Disk, Field};

/// What a lost disk leaves: the identity, since the member is to come back.
fn lose_disk(fleet: &Fleet, at: usize) {
    let data = fleet.nodes[at].dir.path().join("data");
    std::fs::remove_dir_all(data.join("store")).unwrap();
    std::fs::remove_file(data.join("fleet.state")).unwrap();
}

/// Kills in one fleet. Then it is looked at as a whole, and another one is made: what a lost disk has to get back grows with all
/// that was written.
const KILLS_OF_A_FLEET: u64 = 50;
/// Fleets side by side: most of the time nothing happens but waiting.
const SIDE_BY_SIDE: u64 = 4;

#[test]
fn situation_01_what_was_confirmed_outlives_the_node_that_served_it_with_its_disk() {
    // As often as it must be shown with `KVDB_TEST_FULL=1`.
    let kills = cycles(if std::env::var_os("KVDB_TEST_FULL").is_some() {
        1_000
    } else {
        4
    });
    let (next, begun) = (AtomicU64::new(0), Instant::now());
    let work = || loop {
        let first = next.fetch_add(KILLS_OF_A_FLEET, Ordering::Relaxed);
        if first >= kills {
            return;
        }
        let count = KILLS_OF_A_FLEET.min(kills - first);
        let written = lose_servers(count);
        eprintln!(
            "{count} servers and disks lost, {written} confirmed writes kept, after {:?}",
            begun.elapsed()
        );
    };
    std::thread::scope(|scope| {
        for _ in 0..SIDE_BY_SIDE.min(kills.div_ceil(KILLS_OF_A_FLEET)) {
            scope.spawn(work);
        }
    });
}

/// Has each time the node that has just confirmed a write killed, and its disk lost; how many confirmed writes there were.
fn lose_servers(kills: u64) -> usize {
    let mut fleet = Fleet::start(
        3,
        2,
        Times {
            dead: 1_000,
            quiet: 3_600_000,
        },
    );
    let writers = Writers::start(&fleet);
    let mut kept = Vec::new();
    for kill in 0..kills {
        let key = format!("/kept/{kill}");
        let asked = usize::try_from(kill % 3).unwrap();
        let answer = wait_for("a confirmed write", || {
            fleet
                .put(asked, &key, &key, "?durability=require(2)")
                .filter(|answer| answer.status == 200)
        });
        let served_by = fleet.at(answer.json()["served_by"].as_str().unwrap());
        fleet.nodes[served_by].kill();
        lose_disk(&fleet, served_by);
        assert!(answer.holders().len() >= 2, "{answer:?}");
        for at in fleet.running() {
            // Where three hold it, the third may be a moment behind those that confirmed it.
            wait_for(&key, || {
                fleet.get(at, &key).filter(|answer| answer.body == key)
            });
        }
        kept.push(key);
        if kill % 4 == 3 {
            // Another one takes over, and writes go on, before the lost one is back.
            fleet.wait_ready(|ready| ready.len() >= 2 && !ready.contains(&served_by));
            writers.wait_more(5);
        }
        fleet.spawn(served_by);
        // It has everything again before the next disk is lost: of two holders one may be.
        fleet.wait_ready(|ready| ready.len() >= 2 && ready.contains(&served_by));
    }
    kept.extend(writers.stop());
    assert_kept(&fleet, &kept);
    kept.len()
}

/// Where a holder ends: at a call of this kind, and on this side of it, as `disk.c` numbers them.
const STEPS: [(&str, u64, u64); 6] = [
    ("before a write", 1, 0),
    ("after a write", 1, 1),
    ("before a sync", 2, 0),
    ("after a sync", 2, 1),
    ("before a send", 3, 0),
    ("after a send", 3, 1),
];

#[test]
#[ignore = "needs Linux for fault injection"]
fn situation_02_a_holder_that_ends_at_any_step_between_commit_and_acknowledgement() {
    // With `KVDB_TEST_FULL=1` each step at the first to the fifth such call.
    let ends = cycles(if std::env::var_os("KVDB_TEST_FULL").is_some() {
        30
    } else {
        6
    });
    std::thread::scope(|scope| {
        for which in 0..2 {
            scope.spawn(move || end_holder(which, ends));
        }
    });
}

/// Has one of two holders end again and again while clients write through all members. What it had not synced is lost.
fn end_holder(which: usize, ends: u64) {
    let mut fleet = Fleet::new(
        3,
        Times {
            dead: 1_000,
            quiet: 500,
        },
    )
    .with_holders(2);
    let disks: Vec<Disk> = fleet.nodes.iter_mut().map(Disk::under).collect();
    for at in 0..3 {
        fleet.spawn(at);
    }
    let holders = fleet.wait_settled(2);
    let (victim, other) = (holders[which], holders[1 - which]);
    // The third one never takes over, so that whatever is confirmed must be with both.
    let third = (0..3).find(|at| !holders.contains(at)).unwrap();
    assert_eq!(drain(&fleet, third, &json!({})).status, 200);
    let writers = Writers::start(&fleet);
    let mut between = 0;
    for (end, (step, call, side)) in (0..ends).zip(STEPS.into_iter().cycle()) {
        fleet.wait_settled(2);
        writers.wait_more(10);
        let before = fleet.all(other);
        let count = end % 5 + 1;
        for (field, value) in [
            (Field::Power, 1),
            (Field::KillWhen, side),
            (Field::KillCount, count),
            (Field::KillAt, call),
        ] {
            disks[victim].set(field, value);
        }
        let status = wait_for(step, || {
            fleet.nodes[victim].child.as_mut()?.try_wait().unwrap()
        });
        // Only the disk kills it.
        assert_eq!(
            status.signal(),
            Some(9),
            "{step}: {status}\n{}",
            fleet.logs()
        );
        fleet.nodes[victim].child = None;
        let left = keys(&fleet.nodes[victim].dir.path().join("data/store"));
        let (confirmed, there) = (writers.confirmed(), fleet.all(other));
        for key in &confirmed {
            let (here, there) = (left.contains(key), there.contains_key(key));
            assert!(
                here && there,
                "{key}: with the one that ended {step} {count}: {here}, with the other: {there}"
            );
        }
        // On its disk, and nobody was told.
        between += left
            .iter()
            .filter(|key| !before.contains_key(*key) && !confirmed.contains(key))
            .count();
        // One alone confirms nothing, and does not name the one that is gone.
        let answer = fleet
            .put(
                other,
                "/alone",
                "1",
                "?durability=require(2)&deadline_ms=200",
            )
            .unwrap();
        let named = strings(&answer.json()["write"]["holders"]);
        assert!(
            answer.status == 503 && !named.contains(&fleet.ids[victim]),
            "{answer:?}"
        );
        disks[victim].heal();
        fleet.spawn(victim);
    }
    fleet.wait_settled(2);
    assert_kept(&fleet, &writers.stop());
    assert!(
        between > 0,
        "no end came between commit and acknowledgement"
    );
}

/// The keys of `demo` in the store of a stopped node.
fn keys(store: &Path) -> BTreeSet<String> {
    let store = RocksStore::open(store, &StoreOptions::default()).unwrap();
    let demo = store
        .databases()
        .unwrap()
        .into_iter()
        .find(|record| record.name.as_str() == "demo")
        .unwrap();
    let view = store.snapshot(&demo.id).unwrap();
    let rows = view.scan(
        KeyRange::of(&Prefix::root()),
        Order::Ascending,
        Projection::Keys,
    );
    rows.map(|row| row.unwrap().0.to_string()).collect()
}

/// What a put comes to that is written and cannot be confirmed. After a pause of the machine there is no answer in time, not even
/// from the server's own disk; then the same request is made again.
fn unconfirmed(fleet: &Fleet, at: usize, key: &str, query: &str) -> Value {
    wait_for("it is written and not confirmed", || {
        // Without `attempt` nothing is committed once the other holder has missed a probe.
        let answer = fleet.put(at, key, "1", &format!("{query}&attempt=true"))?;
        assert_eq!(answer.status, 503, "{answer:?}");
        (answer.code() == "unconfirmed").then(|| answer.json())
    })
}

#[test]
fn situation_03_a_holder_that_hangs_delays_nobody_beside_a_healthy_one() {
    // Nobody is called dead here: what is shown is that the acknowledgement of the healthy one is enough.
    let fleet = Fleet::start(
        3,
        3,
        Times {
            dead: 300_000,
            quiet: 60_000,
        },
    );
    let holders = fleet.wait_holders(3);
    let (server, hung) = (holders[0], holders[2]);
    fleet.nodes[hung].signal("STOP");
    let answer = fleet
        .put(
            server,
            "/a",
            "1",
            "?durability=require(2)&deadline_ms=60000",
        )
        .unwrap();
    assert_eq!(answer.status, 200, "{answer:?}");
    assert_eq!(answer.holders().len(), 2, "{answer:?}");
    assert!(!answer.holders().contains(&fleet.ids[hung]), "{answer:?}");
    // All three are asked for: committed, said by whom, and the same again returns the first outcome.
    let id = "00112233445566778899aabbccddeeff";
    let query = format!("?durability=require(3)&deadline_ms=500&request={id}");
    let problem = unconfirmed(&fleet, server, "/b", &query);
    assert_eq!(
        (
            &problem["outcome"],
            &problem["retry"],
            &problem["write"]["request"]
        ),
        (&"written".into(), &true.into(), &id.into())
    );
    assert!(
        !strings(&problem["write"]["holders"]).contains(&fleet.ids[hung]),
        "{problem}"
    );
    assert_eq!(fleet.value(server, "/b"), "1", "it is committed");
    // `prefer` is content at the deadline, once it is on the server's own disk, and says with whom.
    let prefer = format!(
        "?durability=prefer(3)&deadline_ms=500&request={}",
        "c".repeat(32)
    );
    let answer = wait_for("it is content", || {
        fleet
            .put(server, "/c", "1", &prefer)
            .filter(|answer| answer.status == 200)
    });
    assert_eq!(answer.json()["confirmed"], false, "{answer:?}");
    fleet.nodes[hung].signal("CONT");
    let retried = wait_for("the retry is confirmed", || {
        fleet
            .put(server, "/b", "1", &query.replace("=500", "=60000"))
            .filter(|answer| answer.status == 200)
    });
    assert_eq!(retried.json()["dot"], problem["write"]["dot"]);
    assert_eq!(retried.holders().len(), 3, "{retried:?}");
}

#[test]
#[ignore = "slow"]
fn situation_03_the_only_other_holder_hangs() {
    let fleet = Fleet::start(
        3,
        2,
        Times {
            dead: 300_000,
            quiet: 500,
        },
    );
    let holders = fleet.wait_settled(2);
    let (server, hung) = (holders[0], holders[1]);
    fleet.nodes[hung].signal("STOP");
    let problem = unconfirmed(
        &fleet,
        server,
        "/a",
        &format!("?deadline_ms=500&request={}", "a".repeat(32)),
    );
    // A disk that is slower than the deadline has not said so yet.
    assert!(
        strings(&problem["write"]["holders"])
            .iter()
            .all(|holder| *holder == fleet.ids[server]),
        "{problem}"
    );
    // The command line says that it is written, where, and exits with 4.
    let request = "b".repeat(32);
    let said = wait_for("it says what was written", || {
        let put = [
            "put",
            "/b",
            "1",
            "--require",
            "2",
            "--deadline",
            "500ms",
            "--attempt",
            "--request",
            &request,
        ];
        let output = fleet.nodes[server].client(&put, "");
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(4), "{said}");
        said.contains("written as").then_some(said)
    });
    assert!(said.contains("--request"), "{said}");
    // The same through the member that holds nothing, however long the holder waits for the other one. It has read there before, and
    // so asks that one first.
    let third = 3 - server - hung;
    assert_eq!(fleet.value(third, "/b"), "1");
    let answer = fleet
        .put(
            third,
            "/c",
            "1",
            "?durability=require(2)&deadline_ms=5000&attempt=true",
        )
        .unwrap();
    assert_eq!(
        (answer.status, answer.code().as_str()),
        (503, "unconfirmed"),
        "{answer:?}"
    );
    assert_eq!(
        strings(&answer.json()["write"]["holders"]),
        [fleet.ids[server].clone()],
        "{answer:?}"
    );
    assert_eq!(
        fleet
            .put(server, "/d", "1", "?deadline_ms=500")
            .unwrap()
            .json()["outcome"],
        "not_written"
    );
    fleet.nodes[hung].signal("CONT");
    wait_for("confirmed again", || {
        fleet
            .put(server, "/a", "2", "?deadline_ms=60000")
            .filter(|answer| answer.status == 200)
    });
}

#[test]
fn situation_03_where_too_few_are_left_the_answer_says_that_nothing_was_written() {
    let mut fleet = Fleet::start(
        3,
        3,
        Times {
            dead: 1_000,
            quiet: 500,
        },
    );
    fleet.nodes[2].kill();
    let mut tried = 0;
    // Until it is known to be gone, the others write and wait for it.
    let problem = wait_for("refused before it is written", || {
        tried += 1;
        let answer = fleet.put(0, &format!("/{tried}"), "1", "?deadline_ms=300")?;
        (answer.code() == "not_enough_holders").then(|| answer.json())
    });
    assert_eq!(
        (&problem["outcome"], &problem["retry"]),
        (&"not_written".into(), &true.into()),
        "{problem}"
    );
    let read = wait_for("a read", || {
        fleet
            .get(0, &format!("/{tried}"))
            .filter(|answer| answer.status != 503)
    });
    assert_eq!(read.status, 404, "{read:?}");
    // Two are enough for whoever says so.
    let answer = wait_for("a write", || {
        fleet
            .put(0, "/two", "1", "?durability=require(2)")
            .filter(|a| a.status == 200)
    });
    assert_eq!(answer.holders().len(), 2, "{answer:?}");
}

/// Keys that the fleet has before another member becomes an owner.
fn fill_old(fleet: &Fleet, at: usize) -> Vec<String> {
    let keys: Vec<String> = (0..200).map(|n| format!("/old/{n:03}")).collect();
    fleet.fill(at, keys.iter().map(|key| (key.clone(), "x".repeat(5_000))));
    keys
}

#[test]
#[ignore = "slow"]
fn situation_05_r25_a_fresh_owner_asked_early_never_says_that_there_is_nothing() {
    let mut fleet = Fleet::start(
        3,
        2,
        Times {
            quiet: 500,
            ..QUICK
        },
    );
    let holders = fleet.wait_settled(2);
    let fresh = (0..3).find(|at| !holders.contains(at)).unwrap();
    let keys = fill_old(&fleet, fresh);
    fleet.nodes[holders[0]].kill();
    ask_early(&fleet, fresh, &keys);
}

/// The others ask it first, too, whenever they hold nothing themselves.
#[test]
fn situation_05_the_first_in_placement_with_a_new_disk_never_says_that_there_is_nothing() {
    let mut fleet = Fleet::start(
        3,
        2,
        Times {
            quiet: 500,
            ..QUICK
        },
    );
    fleet.wait_settled(2);
    let first = fleet.at(fleet.placement(0).unwrap()["desired"][0].as_str().unwrap());
    let keys = fill_old(&fleet, first);
    fleet.nodes[first].kill();
    lose_disk(&fleet, first);
    fleet.spawn(first);
    ask_early(&fleet, first, &keys);
}

/// Reads, writes under conditions and deletes at a member that receives these keys meanwhile, until it answers by itself.
fn ask_early(fleet: &Fleet, fresh: usize, keys: &[String]) {
    let port = fleet.nodes[fresh].http;
    let mut by_itself = 0;
    // Keys that are deleted one after the other, and whether an attempt on the next one was made.
    let (mut deleted, mut tried) = (0, false);
    wait_for("it serves by itself", || {
        for key in keys.iter().skip(deleted + 1).step_by(41) {
            let path = format!("/v1/databases/demo/keys{key}");
            let read = request(port, "GET", &path, "", &[])?;
            assert_ne!(read.status, 404, "{key}: {read:?}");
            by_itself += usize::from(
                read.status == 200 && read.header("kvdb-served-by") == Some(&fleet.ids[fresh]),
            );
            // What is there is not made anew.
            let made = request(
                port,
                "PUT",
                &format!("{path}?deadline_ms=300"),
                "If-None-Match: *\r\n",
                b"y",
            )?;
            assert!([412, 503].contains(&made.status), "{key}: {made:?}");
        }
        let gone = request(
            port,
            "DELETE",
            &format!("/v1/databases/demo/keys{}?deadline_ms=1000", keys[deleted]),
            "",
            &[],
        )?;
        if gone.status == 200 {
            // After an attempt that was not confirmed the next one may find nothing any more. One of this call is known again.
            assert!(
                tried || ["deleted", "repeated"].contains(&gone.json()["op"].as_str().unwrap()),
                "{gone:?}"
            );
            (deleted, tried) = (deleted + 1, false);
        } else {
            assert_eq!(gone.status, 503, "{gone:?}");
            tried = true;
        }
        (by_itself > 20 && deleted > 3).then_some(())
    });
    for key in keys.iter().skip(deleted + 1) {
        assert_eq!(fleet.value(fresh, key).len(), 5_000, "{key}");
    }
}
