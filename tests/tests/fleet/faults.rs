//! Crashed, frozen and wiped holders. The simulator covers more faults.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crdt::{KeyRange, Order, Prefix, Projection, View as _};
use harness::disk::{Call, Disk, Loss, When};
use harness::{env_or, http, scale, strings, wait_for};
use serde_json::{Value, json};

use super::{DemoFleet, STABLE, Writers, assert_kept, drain, holders_of, times};
use crate::support::open_store;

/// Deletes the member's data but keeps its identity.
fn lose_disk(fleet: &DemoFleet, at: usize) {
    let data = fleet[at].path("data");
    std::fs::remove_dir_all(data.join("store")).unwrap();
    std::fs::remove_file(data.join("fleet.state")).unwrap();
}

/// A wiped member must fetch all data, so each fleet takes only this many kills.
const KILLS_PER_FLEET: u64 = 50;
/// The test mostly waits, so several fleets run at once.
const PARALLEL_FLEETS: u64 = 4;

#[test]
fn confirmed_write_survives_the_loss_of_its_server_and_disk() {
    let kills = env_or("CYCLES", scale(4, 1_000));
    let next = AtomicU64::new(0);
    let begun = Instant::now();
    let work = || loop {
        let first = next.fetch_add(KILLS_PER_FLEET, Ordering::Relaxed);
        if first >= kills {
            return;
        }
        let count = KILLS_PER_FLEET.min(kills - first);
        let written = lose_servers(count);
        eprintln!(
            "{count} servers and disks lost, {written} confirmed writes kept, after {:?}",
            begun.elapsed()
        );
    };
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_FLEETS.min(kills.div_ceil(KILLS_PER_FLEET)) {
            scope.spawn(work);
        }
    });
}

/// Repeatedly kills and wipes the server of a confirmed write. Returns the number of writes.
fn lose_servers(kills: u64) -> usize {
    let mut fleet = DemoFleet::start(3, 2, times(1_000, 3_600_000));
    let writers = Writers::start(&fleet);
    let mut kept = Vec::new();
    for kill in 0..kills {
        let key = format!("/kept/{kill}");
        let asked = usize::try_from(kill % 3).unwrap();
        let response = fleet[asked].confirm(&key, &key, "?durability=require(2)");
        let served_by = fleet.index_of(response.json()["served_by"].as_str().unwrap());
        fleet[served_by].kill();
        lose_disk(&fleet, served_by);
        assert!(holders_of(&response).len() >= 2, "{response:?}");
        for at in fleet.running() {
            // A holder outside the write quorum may lag.
            wait_for(&key, || {
                fleet[at]
                    .read(&key)
                    .filter(|response| response.text() == key)
            });
        }
        kept.push(key);
        if kill % 4 == 3 {
            // Another member takes over before the wiped one returns.
            fleet.wait_ready(|ready| ready.len() >= 2 && !ready.contains(&served_by));
            writers.wait_more(5);
        }
        fleet[served_by].spawn();
        // Two holders tolerate one loss, so this one must catch up before the next.
        fleet.wait_ready(|ready| ready.len() >= 2 && ready.contains(&served_by));
    }
    kept.extend(writers.stop());
    assert_kept(&fleet, &kept);
    kept.len()
}

/// The calls at which a holder crashes.
const STEPS: [(Call, When); 6] = [
    (Call::Write, When::Before),
    (Call::Write, When::After),
    (Call::Sync, When::Before),
    (Call::Sync, When::After),
    (Call::Send, When::Before),
    (Call::Send, When::After),
];

#[test]
#[ignore = "needs Linux for fault injection"]
fn confirmed_writes_survive_a_holder_crash_at_any_step() {
    // A full run hits the first to the fifth call of each step.
    let crashes = env_or("CYCLES", scale(6, 30));
    std::thread::scope(|scope| {
        for which in 0..2 {
            scope.spawn(move || crash_holder(which, crashes));
        }
    });
}

/// Repeatedly crashes one of two holders under load, losing its unsynced data.
fn crash_holder(which: usize, crashes: u64) {
    let mut fleet = DemoFleet::new(3, times(1_000, 500)).with("KVDB_FLEET_HOLDERS", 2);
    let disks: Vec<Disk> = fleet.nodes.iter_mut().map(Disk::under).collect();
    fleet.spawn_all();
    let holders = fleet.wait_settled(2);
    let victim = holders[which];
    let other = holders[1 - which];
    // The third member never takes over, so every confirmed write must be on both holders.
    let third = (0..3).find(|at| !holders.contains(at)).unwrap();
    assert_eq!(drain(&fleet, third, &json!({})).status, 200);
    let writers = Writers::start(&fleet);
    let mut between = 0;
    for (end, (call, side)) in (0..crashes).zip(STEPS.into_iter().cycle()) {
        fleet.wait_settled(2);
        writers.wait_more(10);
        let before = fleet.all(other);
        let count = end % 5 + 1;
        let step = format!("{side:?} {call:?}");
        disks[victim].crash_at(call, side, count, Loss::All);
        let status = fleet[victim].wait_exit();
        // Only the injected crash sends SIGKILL.
        assert_eq!(status.signal(), Some(9), "{step}: {status}");

        let left = keys(&fleet[victim].path("data"));
        let confirmed = writers.confirmed();
        let there = fleet.all(other);
        for key in &confirmed {
            let here = left.contains(key);
            let there = there.contains_key(key);
            assert!(
                here && there,
                "{key} after a crash {step} {count}: on the victim {here}, on the other {there}"
            );
        }
        // Writes that were committed but not confirmed.
        between += left
            .iter()
            .filter(|key| !before.contains_key(*key) && !confirmed.contains(key))
            .count();
        // The survivor confirms nothing and does not list the crashed holder.
        let response = fleet[other]
            .put("/alone", "1", "?durability=require(2)&deadline_ms=200")
            .unwrap();
        let named = strings(&response.json()["write"]["holders"]);
        assert!(
            response.status == 503 && !named.contains(&fleet.ids[victim]),
            "{response:?}"
        );
        disks[victim].heal();
        fleet[victim].spawn();
    }
    fleet.wait_settled(2);
    assert_kept(&fleet, &writers.stop());
    assert!(
        between > 0,
        "no crash came between commit and acknowledgement"
    );
}

/// The keys of `demo` in the store of a stopped node.
fn keys(dir: &Path) -> BTreeSet<String> {
    let store = open_store(dir);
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

/// Returns the error of a put that is committed but unconfirmed. Retries if an overloaded machine
/// misses the deadline before the commit.
fn unconfirmed(fleet: &DemoFleet, at: usize, key: &str, query: &str) -> Value {
    wait_for("an unconfirmed write", || {
        // Without `attempt` nothing is committed once the other holder has missed a probe.
        let response = fleet[at].put(key, "1", &format!("{query}&attempt=true"))?;
        assert_eq!(response.status, 503, "{response:?}");
        (response.code() == "unconfirmed").then(|| response.json())
    })
}

#[test]
fn frozen_holder_blocks_only_writes_that_need_it() {
    // No member is declared dead, so the healthy holder's acknowledgement must suffice.
    let fleet = DemoFleet::start(3, 3, times(300_000, 60_000));
    let holders = fleet.wait_holders(3);
    let server = holders[0];
    let hung = holders[2];
    fleet[hung].freeze();
    let response = fleet[server]
        .put("/a", "1", "?durability=require(2)&deadline_ms=60000")
        .unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(holders_of(&response).len(), 2, "{response:?}");
    assert!(
        !holders_of(&response).contains(&fleet.ids[hung]),
        "{response:?}"
    );
    // A write that needs all three is committed but unconfirmed.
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
    assert_eq!(fleet.value(server, "/b"), "1", "the write is committed");
    // `prefer` succeeds at the deadline, unconfirmed.
    let prefer = format!(
        "?durability=prefer(3)&deadline_ms=500&request={}",
        "c".repeat(32)
    );
    let response = fleet[server].confirm("/c", "1", &prefer);
    assert_eq!(response.json()["confirmed"], false, "{response:?}");
    fleet[hung].resume();
    let retried = fleet[server].confirm("/b", "1", &query.replace("=500", "=60000"));
    assert_eq!(retried.json()["dot"], problem["write"]["dot"]);
    assert_eq!(holders_of(&retried).len(), 3, "{retried:?}");
}

#[test]
#[ignore = "slow"]
fn write_is_unconfirmed_while_the_only_other_holder_is_frozen() {
    let fleet = DemoFleet::start(3, 2, STABLE);
    let holders = fleet.wait_settled(2);
    let server = holders[0];
    let hung = holders[1];
    fleet[hung].freeze();
    let problem = unconfirmed(
        &fleet,
        server,
        "/a",
        &format!("?deadline_ms=500&request={}", "a".repeat(32)),
    );
    // A slow disk may not have synced by the deadline.
    assert!(
        strings(&problem["write"]["holders"])
            .iter()
            .all(|holder| *holder == fleet.ids[server]),
        "{problem}"
    );
    // The CLI reports the commit and exits with 4.
    let request = "b".repeat(32);
    let message = wait_for("the CLI to report the commit", || {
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
        let output = fleet[server].client(&put);
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(4), "{message}");
        message.contains("written as").then_some(message)
    });
    assert!(message.contains("--request"), "{message}");
    // The same through the non-holder. The read makes it prefer the healthy holder.
    let third = 3 - server - hung;
    assert_eq!(fleet.value(third, "/b"), "1");
    let response = fleet[third]
        .put(
            "/c",
            "1",
            "?durability=require(2)&deadline_ms=5000&attempt=true",
        )
        .unwrap();
    assert_eq!(
        (response.status, response.code().as_str()),
        (503, "unconfirmed"),
        "{response:?}"
    );
    assert_eq!(
        strings(&response.json()["write"]["holders"]),
        [fleet.ids[server].clone()],
        "{response:?}"
    );
    assert_eq!(
        fleet[server]
            .put("/d", "1", "?deadline_ms=500")
            .unwrap()
            .json()["outcome"],
        "not_written"
    );
    fleet[hung].resume();
    fleet[server].confirm("/a", "2", "?deadline_ms=60000");
}

#[test]
fn write_without_enough_holders_is_rejected_unwritten() {
    let mut fleet = DemoFleet::start(3, 3, times(1_000, 500));
    fleet[2].kill();
    let mut tried = 0;
    // Writes are committed until the holder is known to be down.
    let problem = wait_for("not_enough_holders", || {
        tried += 1;
        let response = fleet[0].put(&format!("/{tried}"), "1", "?deadline_ms=300")?;
        (response.code() == "not_enough_holders").then(|| response.json())
    });
    assert_eq!(
        (&problem["outcome"], &problem["retry"]),
        (&"not_written".into(), &true.into()),
        "{problem}"
    );
    let read = wait_for("a read", || {
        fleet[0]
            .read(&format!("/{tried}"))
            .filter(|response| response.status != 503)
    });
    assert_eq!(read.status, 404, "{read:?}");
    // A request for two holders succeeds.
    let response = fleet[0].confirm("/two", "1", "?durability=require(2)");
    assert_eq!(holders_of(&response).len(), 2, "{response:?}");
}

/// Keys that exist before another member becomes a holder.
fn fill_old(fleet: &DemoFleet, at: usize) -> Vec<String> {
    let keys: Vec<String> = (0..200).map(|n| format!("/old/{n:03}")).collect();
    fleet.fill(at, keys.iter().map(|key| (key.clone(), "x".repeat(5_000))));
    keys
}

#[test]
#[ignore = "slow"]
fn new_holder_never_reports_an_existing_key_absent() {
    let mut fleet = DemoFleet::start(3, 2, times(2_000, 500));
    let holders = fleet.wait_settled(2);
    let fresh = (0..3).find(|at| !holders.contains(at)).unwrap();
    let keys = fill_old(&fleet, fresh);
    fleet[holders[0]].kill();
    call_during_catch_up(&fleet, fresh, &keys);
}

/// Non-holders also forward to this member first.
#[test]
fn first_holder_with_a_wiped_disk_never_reports_a_key_absent() {
    let mut fleet = DemoFleet::start(3, 2, times(2_000, 500));
    fleet.wait_settled(2);
    let first = fleet.index_of(fleet.placement(0).unwrap()["desired"][0].as_str().unwrap());
    let keys = fill_old(&fleet, first);
    fleet[first].kill();
    lose_disk(&fleet, first);
    fleet[first].spawn();
    call_during_catch_up(&fleet, first, &keys);
}

/// Sends reads, conditional writes and deletes to a member until it has caught up.
fn call_during_catch_up(fleet: &DemoFleet, fresh: usize, keys: &[String]) {
    let node = &fleet[fresh];
    let mut served_locally = 0;
    // The number of deleted keys, and whether the next delete was already attempted.
    let mut deleted = 0;
    let mut tried = false;
    wait_for("the member to catch up", || {
        for key in keys.iter().skip(deleted + 1).step_by(41) {
            let path = format!("/v1/databases/demo/keys{key}");
            let read = node.get(&path)?;
            assert_ne!(read.status, 404, "{key}: {read:?}");
            served_locally += usize::from(
                read.status == 200 && read.header("kvdb-served-by") == Some(&fleet.ids[fresh]),
            );
            // An existing key cannot be created again.
            let made = http::request(
                &node.url(),
                "PUT",
                &format!("{path}?deadline_ms=300"),
                &[("if-none-match", "*")],
                b"y",
            )?;
            assert!([412, 503].contains(&made.status), "{key}: {made:?}");
        }
        let gone = node.request(
            "DELETE",
            &format!("/v1/databases/demo/keys{}?deadline_ms=1000", keys[deleted]),
            "",
        )?;
        if gone.status == 200 {
            // After an unconfirmed attempt, the key may already be gone.
            assert!(
                tried || ["deleted", "repeated"].contains(&gone.json()["op"].as_str().unwrap()),
                "{gone:?}"
            );
            deleted += 1;
            tried = false;
        } else {
            assert_eq!(gone.status, 503, "{gone:?}");
            tried = true;
        }
        (served_locally > 20 && deleted > 3).then_some(())
    });
    for key in keys.iter().skip(deleted + 1) {
        assert_eq!(fleet.value(fresh, key).len(), 5_000, "{key}");
    }
}
