//! Fleets of `kvdb run` processes on real sockets and disks.

mod commands;
mod composition;
mod connectivity;
mod corruption;
mod deciders;
mod discovery;
mod disk_space;
mod durability;
mod equal_siblings;
mod expiry;
mod faults;
mod forward;
mod full_disk;
mod growth;
mod guarantees;
mod handoff;
mod late_copies;
mod late_requests;
mod lifetimes;
mod open_limit;
mod operator;
mod outcomes;
mod outsiders;
mod partitions;
mod purge;
mod quorums;
mod readers;
mod recovery;
mod refusals;
mod replacement;
mod restarts;
mod snapshots;
mod status;
mod stranded;
mod voters;
mod watchers;
mod wide_watches;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use harness::http::Response;
use harness::{Fleet, Node, has_full_tolerance, http, key_path, strings, wait_for, wait_ok};
use serde_json::{Value, json};

/// The failure timeout, and the quiet time before a surplus copy is released, in milliseconds.
#[derive(Clone, Copy)]
struct Times {
    dead: u64,
    quiet: u64,
}

const fn times(dead: u64, quiet: u64) -> Times {
    Times { dead, quiet }
}

/// Detects failures quickly and never releases a copy.
const QUICK: Times = times(2_000, 3_600_000);
/// Declares no member dead, so that only the test moves databases.
const STABLE: Times = times(300_000, 500);

/// A fleet that serves the database `demo`.
struct DemoFleet(Fleet);

impl Deref for DemoFleet {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.0
    }
}

impl DerefMut for DemoFleet {
    fn deref_mut(&mut self) -> &mut Fleet {
        &mut self.0
    }
}

impl DemoFleet {
    /// Stopped members with default settings.
    fn with_defaults(size: usize) -> Self {
        Self(Fleet::of((0..size).map(|_| Node::demo()).collect()))
    }

    /// Stopped members with short timeouts.
    fn new(size: usize, times: Times) -> Self {
        let suspect = (times.dead / 2).min(1_000);
        Self::with_defaults(size)
            .with("KVDB_FLEET_BEAT_MS", (times.dead / 10).clamp(50, 200))
            .with("KVDB_FLEET_SUSPECT_MS", suspect)
            .with("KVDB_FLEET_SETTLE_MS", suspect)
            .with("KVDB_FLEET_DEAD_MS", times.dead)
            .with("KVDB_FLEET_QUIET_MS", times.quiet)
    }

    fn with(self, name: &'static str, value: impl Display) -> Self {
        Self(self.0.with(name, value.to_string()))
    }

    /// Running members. `demo` has this many ready holders, and a write needs them all.
    fn start(size: usize, holders: usize, times: Times) -> Self {
        let mut fleet = Self::new(size, times).with("KVDB_FLEET_HOLDERS", holders);
        fleet.spawn_all();
        fleet.wait_holders(holders);
        fleet
    }

    fn spawn_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::spawn);
    }

    /// Creates keys in conditional batches, so that retries and failovers leave one value per key.
    fn fill(&self, at: usize, entries: impl Iterator<Item = (String, String)>) {
        let put = |(key, value)| json!({ "put": key, "value": value, "if_absent": true });
        // A batch takes at most 4 MiB.
        for (number, ops) in entries
            .map(put)
            .collect::<Vec<_>>()
            .chunks(3_000)
            .enumerate()
        {
            let path = format!("/v1/databases/demo/batch?request=f{number:031}");
            let body = json!({ "ops": ops }).to_string();
            wait_ok("a batch", || self[at].request("POST", &path, &body));
        }
    }

    /// Retries a read until a holder serves it. Fails at once if the key is absent.
    #[track_caller]
    fn value(&self, at: usize, key: &str) -> String {
        let present = |response: &Response| assert_ne!(response.status, 404, "{key} is lost");
        wait_ok(key, || self[at].read(key).inspect(present)).text()
    }

    fn placement(&self, at: usize) -> Option<Value> {
        self.0.placement(at, "demo")
    }

    /// The ready holders, once all running members agree on at least this many.
    #[track_caller]
    fn wait_holders(&self, count: usize) -> Vec<usize> {
        self.wait_ready(|ready| ready.len() >= count)
    }

    #[track_caller]
    fn wait_ready(&self, accept: impl Fn(&[usize]) -> bool) -> Vec<usize> {
        self.0.wait_holders("demo", accept)
    }

    /// The holders, once all running members see each other and only the desired holders have claims.
    #[track_caller]
    fn wait_settled(&self, count: usize) -> Vec<usize> {
        let is_settled = |at: usize| {
            let members = self[at].json("/v1/fleet/members").unwrap_or_default();
            members["fleet"]["live"] == self.running().count()
                && self
                    .placement(at)
                    .is_some_and(|view| is_placed(&view, count))
        };
        wait_for("the fleet to settle", || self.running().all(is_settled));
        self.wait_holders(count)
    }

    /// Waits until member `at` sees no claim of member `of`.
    fn wait_no_claims(&self, at: usize, of: usize) {
        wait_for("the claims to be released", || {
            let claims = self[at].json("/v1/fleet/claims")?;
            let mut claims = claims["claims"].as_array()?.iter();
            claims
                .all(|claim| claim["peer_id"] != self.ids[of])
                .then_some(())
        });
    }

    /// All keys and values, from a complete listing through one member.
    fn all(&self, at: usize) -> BTreeMap<String, String> {
        wait_for("a complete listing", || {
            let listing = self[at].get("/v1/databases/demo/list")?.text();
            let records = listing.lines().map(|line| serde_json::from_str(line).ok());
            let mut records: Vec<Value> = records.collect::<Option<_>>()?;
            records.pop()?.get("end")?;
            let text = |field: &Value| field.as_str().unwrap().to_owned();
            Some(
                records
                    .iter()
                    .map(|record| (text(&record["key"]), text(&record["value"])))
                    .collect(),
            )
        })
    }
}

/// Whether exactly the `count` desired holders are ready and vote, and no other member has a claim.
fn is_placed(view: &Value, count: usize) -> bool {
    let [desired, ready] =
        ["desired", "ready"].map(|field| BTreeSet::from_iter(strings(&view[field])));
    desired == ready
        && has_full_tolerance(view)
        && ready.len() == count
        && view["claims"].as_array().unwrap().len() == count
}

/// The members that have a write on disk.
fn holders_of(response: &Response) -> Vec<String> {
    strings(&response.json()["holders"])
}

/// A node that is a fleet by itself.
fn single() -> Node {
    let mut node = Node::demo();
    node.set("KVDB_FLEET_SINGLE", "true")
        .set("KVDB_FLEET_SETTLE_MS", "0");
    node
}

/// One writer per member, which records its confirmed keys.
struct Writers {
    stop: Arc<AtomicBool>,
    confirmed: Arc<Mutex<Vec<String>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(fleet: &DemoFleet) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let confirmed = Arc::new(Mutex::new(Vec::new()));
        let writer = |(number, node): (usize, &Node)| {
            let stop = Arc::clone(&stop);
            let confirmed = Arc::clone(&confirmed);
            let url = node.url();
            std::thread::spawn(move || {
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("/writer/{number}/{n:06}");
                    let path = key_path(&key) + "?durability=require(2)&deadline_ms=3000";
                    let response = http::request(&url, "PUT", &path, &[], key.as_bytes());
                    if response.is_some_and(|response| response.status == 200) {
                        confirmed.lock().unwrap().push(key);
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
            })
        };
        let threads = fleet.nodes.iter().enumerate().map(writer).collect();
        Self {
            stop,
            confirmed,
            threads,
        }
    }

    /// The keys that were confirmed so far.
    fn confirmed(&self) -> Vec<String> {
        self.confirmed.lock().unwrap().clone()
    }

    /// Waits for this many more confirmed writes.
    fn wait_more(&self, count: usize) {
        let enough = self.confirmed().len() + count;
        wait_for("more confirmed writes", || self.confirmed().len() >= enough);
    }

    fn stop(mut self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .drain(..)
            .for_each(|thread| thread.join().unwrap());
        self.confirmed()
    }
}

/// Waits until every running member lists every key with itself as the value. A holder outside the write quorum may lag.
fn assert_kept(fleet: &DemoFleet, keys: &[String]) {
    for at in fleet.running() {
        wait_for(
            &format!("member {at} to list every confirmed write"),
            || {
                let all = fleet.all(at);
                keys.iter()
                    .find(|key| all.get(*key) != Some(*key))
                    .map_or(Ok(()), Err)
            },
        );
    }
}

/// Retries a drain until it reaches its member.
fn drain(fleet: &DemoFleet, at: usize, body: &Value) -> Response {
    let asked = || fleet[at].request("POST", "/v1/fleet/drain", body.to_string());
    wait_for("a response to the drain", || {
        asked().filter(|response| response.status != 503)
    })
}

#[test]
fn single_member_fleet_confirms_alone_and_enforces_limits() {
    let mut node = single();
    node.start();

    let response = node.confirm("/a", "1", "");
    assert_eq!(holders_of(&response).len(), 1);
    let response = node.put("/a", "1", "?durability=require(2)").unwrap();
    assert_eq!(
        (response.status, response.code().as_str()),
        (400, "bad_request"),
        "{response:?}"
    );
    // Store errors have the same codes as on a standalone node.
    let beside = |n: usize| node.put("/many", n.to_string(), "?seen=").unwrap();
    assert!((0..64).map(beside).all(|response| response.status == 200));
    let response = beside(64);
    assert_eq!(
        (response.status, response.code().as_str()),
        (409, "too_many_siblings"),
        "{response:?}"
    );
    let dots: Vec<String> = (1..=4_097).map(|seq| format!("{:032x}-{seq}", 1)).collect();
    let put =
        |n: usize, bytes: usize| json!({ "put": format!("/{n}"), "value": "x".repeat(bytes) });
    let four = |last: usize| {
        json!([
            put(1, 1 << 20),
            put(2, 1 << 20),
            put(3, 1 << 20),
            put(4, last)
        ])
    };
    for (ops, code) in [
        (
            json!([{ "put": "/a", "value": "2", "seen": dots }]),
            "too_many_seen",
        ),
        (json!([put(1, 1), put(2, (1 << 20) + 1)]), "value_too_long"),
        (
            vec![json!({ "delete": "/a" }); 16_385].into(),
            "batch_too_large",
        ),
        // Too large to forward, then too large for one block.
        (four(1 << 20), "batch_too_large"),
        (four((1 << 20) - 256), "batch_too_large"),
    ] {
        let body = json!({ "ops": ops }).to_string();
        let response = node
            .request("POST", "/v1/databases/demo/batch", &body)
            .unwrap();
        assert_eq!(
            (response.status, response.code().as_str()),
            (413, code),
            "{response:?}"
        );
    }
    node.stop();
    node.start();
    let read = wait_ok("a read", || node.get("/v1/databases/demo/keys/a"));
    assert_eq!(read.text(), "1");
    let made = node
        .request(
            "PUT",
            "/v1/databases/two",
            json!({ "holders": 2 }).to_string(),
        )
        .unwrap();
    assert_eq!(made.status, 400, "{made:?}");
}
