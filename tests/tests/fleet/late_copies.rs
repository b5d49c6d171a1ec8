//! A request that two holders have committed: regrouped, hours later, and under a wrong clock.

use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::{Clock, Links, Node, http, key_path, wait_for, wait_ok};
use serde_json::{Value, json};

use super::DemoFleet;

const THREE_HOURS_MS: i64 = 3 * 3_600_000;
/// A node forgets old requests in its cleanup pass, which nothing reports. It runs every 5 s.
const CLEANUP_PASS: Duration = Duration::from_secs(7);

fn three_members() -> (DemoFleet, Links, Vec<Clock>) {
    let mut fleet = DemoFleet::with_defaults(3);
    // Request records then age across a restart with a later clock.
    for node in &mut fleet.nodes {
        node.set("KVDB_TEST_STEADY_TIME", "1");
    }
    let links = Links::install(&mut fleet);
    let clocks = fleet.nodes.iter_mut().map(Clock::of).collect();
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet[0].confirm("/ready", "", "?durability=require(3)");
    (fleet, links, clocks)
}

/// A put for `write-many`.
fn put(key: &str, value: &str, request: usize) -> Value {
    json!({ "op": { "put": key, "value": value }, "request": format!("{request:032}") })
}

fn delete(key: &str, request: usize) -> Value {
    json!({ "op": { "delete": key }, "request": format!("{request:032}") })
}

/// Repeats the writes until `accept` holds for every result.
fn write_many(node: &Node, writes: &[Value], query: &str, accept: fn(&Value) -> bool) {
    let path = format!("/v1/databases/demo/write-many{query}");
    let body = json!({ "writes": writes }).to_string();
    wait_for("the results of the writes", || {
        let response = node.request("POST", &path, &body).unwrap();
        let results = response.json()["results"].take();
        let accepted = results
            .as_array()
            .is_some_and(|results| results.iter().all(accept));
        accepted.then_some(()).ok_or(response)
    });
}

/// Without the quorum check, an isolated holder commits as it would just before a cut.
fn commit_alone(node: &Node, writes: &[Value]) {
    write_many(node, writes, "?attempt=true&deadline_ms=1500", |result| {
        result["error"]["code"] == "unconfirmed"
    });
}

fn confirm(node: &Node, writes: &[Value]) {
    write_many(node, writes, "", |result| result["written"].is_object());
}

/// Returns once every member has what each has committed, including the deletes with which it reacted to the others' blocks.
fn exchange_everything(fleet: &DemoFleet) {
    for node in fleet.nodes.iter().chain(&fleet.nodes) {
        node.confirm("/exchanged", "", "?durability=require(3)");
    }
    fleet.wait_converged("demo");
}

#[test]
#[ignore = "slow"]
fn key_keeps_a_confirmed_value_when_retries_are_regrouped() {
    let (fleet, links, _clocks) = three_members();
    let keys: Vec<_> = (0..50).map(|n| format!("/k{n}")).collect();
    let both = |(n, key): (usize, &String)| [put(key, "x", 2 * n + 1), put(key, "y", 2 * n + 2)];
    let mut writes: Vec<_> = keys.iter().enumerate().flat_map(both).collect();
    links.isolate(0);
    commit_alone(&fleet[0], &writes);
    writes.reverse();
    confirm(&fleet[1], &writes);
    links.heal();
    exchange_everything(&fleet);
    for at in fleet.members() {
        let all = fleet.all(at);
        let is_kept = |key: &&String| {
            all.get(*key)
                .is_some_and(|value| value == "x" || value == "y")
        };
        assert_eq!(keys.iter().filter(is_kept).count(), keys.len(), "{all:?}");
    }
}

#[test]
#[ignore = "slow"]
fn retried_put_survives_the_deletes_that_were_confirmed_before_it() {
    let (fleet, links, _clocks) = three_members();
    fleet[0].confirm("/b", "base", "?durability=require(3)");
    let last_a = put("/a", "last", 1);
    let other_a = put("/a", "other", 2);
    let last_b = put("/b", "last", 3);
    let before_b = delete("/b", 4);
    let after_b = delete("/b", 5);
    links.isolate(0);
    commit_alone(&fleet[0], &[last_a.clone(), before_b.clone()]);
    commit_alone(&fleet[0], &[other_a.clone(), last_b.clone()]);
    commit_alone(&fleet[0], std::slice::from_ref(&after_b));
    confirm(&fleet[1], &[other_a, after_b]);
    confirm(&fleet[1], &[delete("/a", 6), before_b]);
    confirm(&fleet[1], &[last_a, last_b]);
    links.heal();
    exchange_everything(&fleet);
    for at in fleet.members() {
        assert_eq!(["/a", "/b"].map(|key| fleet.value(at, key)), ["last"; 2]);
    }
}

#[test]
#[ignore = "slow"]
fn replaced_value_stays_replaced_when_the_decider_has_a_fast_clock() {
    let (fleet, links, clocks) = three_members();
    let lock = |at: usize, request: usize| {
        let path = format!("{}{request}?request={request:032}", key_path("/lock"));
        let url = fleet[at].url();
        let condition = [("if-none-match", "*")];
        let put = || http::request(&url, "PUT", &path, &condition, b"");
        let response = wait_ok("a conditional put", put);
        fleet.index_of(response.header("kvdb-served-by").unwrap())
    };
    // The decider can still change while the fleet is new.
    lock(0, 3);
    sleep(Duration::from_secs(2));
    let decider = lock(0, 4);
    let cut_off = (decider + 1) % 3;
    let other = (decider + 2) % 3;
    clocks[decider].set_ahead(4_500);
    lock(decider, 5);
    // A later block of the decider would hide the fault by advancing the stamps again.
    sleep(Duration::from_millis(1_200));
    fleet[cut_off].confirm("/seen", "", "?durability=require(3)");
    links.isolate(cut_off);
    // Each of these needs a block, and so raises the counter that alone orders stamps while they are ahead of the clock.
    let fillers = (10..20).flat_map(|n| [put("/filler", "", 2 * n), delete("/filler", 2 * n + 1)]);
    let writes = [put("/k", "old", 1)];
    commit_alone(
        &fleet[cut_off],
        &fillers.chain(writes.clone()).collect::<Vec<_>>(),
    );
    confirm(&fleet[other], &writes);
    confirm(&fleet[other], &[put("/k", "new", 2)]);
    links.heal();
    exchange_everything(&fleet);
    for at in fleet.members() {
        assert_eq!(fleet.value(at, "/k"), "new");
    }
}

/// A watch that has sent its head.
fn watch(node: &Node, from: &str) -> BufReader<TcpStream> {
    let path = format!("/v1/databases/demo/watch?from={from}");
    wait_for("a watch", || {
        let socket = http::stream(&node.url(), &path, "").ok()?;
        let mut watch = BufReader::new(socket);
        let mut status = String::new();
        watch.read_line(&mut status).ok()?;
        status.contains(" 200 ").then_some(watch)
    })
}

/// The lines of a watch up to the put of `/end`. A watch ends if its holder seems cut off, and is then resumed at its cursor.
fn read_to_end_key(node: &Node, first: BufReader<TcpStream>) -> String {
    let mut first = Some(first);
    let mut cursor = "list".to_owned();
    let mut text = String::new();
    wait_for("the watch to deliver /end", || {
        let stream = first.take().unwrap_or_else(|| watch(node, &cursor));
        let deadline = Instant::now() + harness::TIMEOUT;
        stream.lines().map(Result::unwrap).any(|line| {
            assert!(Instant::now() < deadline, "no /end in {text}");
            if let Some(id) = line.strip_prefix("id:") {
                id.trim().clone_into(&mut cursor);
            }
            text.extend([&line, "\n"]);
            line.contains("/end")
        })
    });
    text
}

/// Shows that the restarts in the tests below do age request records.
#[test]
#[ignore = "slow"]
fn request_is_forgotten_after_three_hours_if_every_member_has_it() {
    let (mut fleet, _links, clocks) = three_members();
    let request = format!("?request={:032}", 1);
    fleet[0].confirm("/k", "first", &request);
    fleet[0].confirm("/k", "second", "?durability=require(3)");
    fleet.nodes.iter_mut().for_each(Node::kill);
    fleet.nodes.iter().for_each(Clock::forget_time);
    for clock in &clocks {
        clock.set_ahead(THREE_HOURS_MS);
    }
    fleet.spawn_all();
    fleet.wait_settled(3);
    wait_for("the request to apply again", || {
        fleet[0].confirm("/k", "first", &request);
        fleet.value(0, "/k") == "first"
    });
}

/// Member 0 commits a put and is cut off. The others confirm the retry and a delete, and meet it again three hours later.
fn deleted_value_stays_deleted(is_running: bool) {
    let (mut fleet, links, clocks) = three_members();
    let writes = [put("/deleted", "obsolete", 1)];
    links.isolate(0);
    commit_alone(&fleet[0], &writes);
    confirm(&fleet[1], &writes);
    wait_ok("a delete", || {
        fleet[1].request("DELETE", &key_path("/deleted"), "")
    });

    fleet.nodes.iter_mut().for_each(Node::kill);
    // As after a crash before the members have saved their peers.
    for node in &fleet.nodes {
        std::fs::remove_file(node.path("data/holders")).ok();
    }
    fleet.nodes.iter().for_each(Clock::forget_time);
    for clock in &clocks {
        clock.set_ahead(THREE_HOURS_MS);
    }
    let started = &mut fleet.nodes[usize::from(!is_running)..];
    started.iter_mut().for_each(Node::spawn);
    started.iter_mut().for_each(Node::wait_up);
    fleet[1].confirm("/later", "", "");
    sleep(CLEANUP_PASS);
    let mut watches = vec![watch(&fleet[1], "list"), watch(&fleet[2], "list")];
    links.heal();
    if !is_running {
        fleet[0].spawn();
    }

    let assert_absent = |node: &Node| {
        let read = wait_for("a read", || {
            node.read("/deleted").filter(|read| read.status < 500)
        });
        assert_eq!(read.status, 404, "{read:?}");
    };
    fleet.nodes.iter().for_each(assert_absent);
    watches.push(watch(&fleet[0], "list"));
    exchange_everything(&fleet);
    fleet.nodes.iter().for_each(assert_absent);
    fleet[1].confirm("/end", "", "");
    for (watch, at) in watches.into_iter().zip([1, 2, 0]) {
        let events = read_to_end_key(&fleet[at], watch);
        assert!(!events.contains("obsolete"), "member {at}: {events}");
    }
}

#[test]
#[ignore = "slow"]
fn deleted_value_stays_deleted_after_a_partition_of_three_hours() {
    deleted_value_stays_deleted(true);
}

#[test]
#[ignore = "slow"]
fn deleted_value_stays_deleted_after_an_outage_of_three_hours() {
    deleted_value_stays_deleted(false);
}

#[test]
#[ignore = "slow"]
fn member_whose_clock_is_hours_ahead_applies_no_request_again() {
    let (mut fleet, links, clocks) = three_members();
    let request = format!("?request={:032}", 1);
    let first = fleet[0].confirm("/k", "first", &request);
    fleet[0].confirm("/k", "second", "?durability=require(3)");
    fleet[0].kill();
    links.isolate(0);
    Clock::forget_time(&fleet[0]);
    clocks[0].set_ahead(THREE_HOURS_MS);
    fleet[0].spawn();
    fleet[0].wait_up();
    sleep(CLEANUP_PASS);
    links.heal();
    fleet.wait_settled(3);
    // The other members would hide a second copy, so only the dot shows whether this one has kept its record.
    let retry = fleet[0].confirm("/k", "first", &format!("{request}&durability=local"));
    assert_eq!(retry.json()["dot"], first.json()["dot"].as_str().unwrap());
    fleet[0].confirm("/k", "first", &request);
    for at in fleet.members() {
        assert_eq!(fleet.value(at, "/k"), "second");
    }
}
