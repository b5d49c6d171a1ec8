//! Writes that pass their quorum check, and then reach only one holder until its links return.

use std::time::Duration;
use std::{fs, thread};

use harness::http::Response;
use harness::{Links, Node, http, key_path, wait_for, wait_ok};
use serde_json::json;

use super::DemoFleet;

const REQUEST: &str = "request=00000000000000000000000000000001";
const BATCH: &str = "/v1/databases/demo/batch";
/// A holder delegates no write of this size.
const LARGE: usize = 300_000;

fn three_members() -> (DemoFleet, Links) {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet[0].confirm("/ready", "", "?durability=require(3)");
    (fleet, links)
}

fn has_large_value(node: &Node, key: &str) -> bool {
    let read = node.get(&(key_path(key) + "?stale=true"));
    read.is_some_and(|response| response.text().len() == LARGE)
}

/// The id by which a client names this member for its first attempts.
fn process_of(node: &Node) -> String {
    let response = wait_ok("a put", || node.put("/ready", "", ""));
    response.header("kvdb-process").unwrap().to_owned()
}

/// One attempt of a put of a large value at `/k`, by a client that has named `process`.
fn attempt(node: &Node, process: &str, query: &str) -> Option<Response> {
    let path = format!("{}?{REQUEST}{query}", key_path("/k"));
    let headers = [("kvdb-process", process)];
    http::request(&node.url(), "PUT", &path, &headers, &vec![b'x'; LARGE])
}

/// Starts a fleet in which a first attempt has reached only member `at`, which is isolated.
fn with_stranded_attempt(at: usize, query: &str) -> (DemoFleet, Links) {
    wait_for("a stranded attempt", || {
        let (fleet, links) = three_members();
        let query = format!("{query}&deadline_ms=4000");
        let response = strand_during(&fleet, &links, at, &query, || ())?;
        (response.code() == "unconfirmed").then_some((fleet, links))
    })
}

/// Isolates a holder while the block of a first attempt is on its way, runs `meanwhile`, and returns that attempt's response. `None` if
/// the attempt was not committed.
fn strand_during(
    fleet: &DemoFleet,
    links: &Links,
    at: usize,
    query: &str,
    meanwhile: impl FnOnce(),
) -> Option<Response> {
    let process = process_of(&fleet[at]);
    for other in fleet.members() {
        links.delay(at, other, Duration::from_millis(300));
    }
    thread::scope(|scope| {
        let put = scope.spawn(|| attempt(&fleet[at], &process, query));
        let is_committed = wait_for("the commit", || {
            let is_committed = has_large_value(&fleet[at], "/k");
            (is_committed || put.is_finished()).then_some(is_committed)
        });
        links.isolate(at);
        is_committed.then(meanwhile)?;
        put.join().unwrap()
    })
}

/// Reads `/k` and replaces what it finds, as a compare-and-swap.
fn swap(node: &Node, value: &str) {
    wait_ok("a conditional put", || {
        let read = node.read("/k").filter(|it| it.status < 500)?;
        let condition = match read.header("etag") {
            Some(etag) => ("if-match", etag),
            None => ("if-none-match", "*"),
        };
        let url = node.url();
        let path = key_path("/k");
        http::request(&url, "PUT", &path, &[condition], value.as_bytes())
    });
}

fn confirmed_read(node: &Node, key: &str) -> Response {
    let read = || node.get(&(key_path(key) + "?confirmed=true"));
    wait_for("a read", || read().filter(|it| it.status < 500))
}

/// Heals the links, and asserts the value of `/k` once the members have exchanged everything.
#[track_caller]
fn assert_ends_with(fleet: &DemoFleet, links: &Links, value: Option<&str>) {
    links.heal();
    for node in fleet.nodes.iter().chain(&fleet.nodes) {
        node.confirm("/exchanged", "", "?durability=require(3)");
    }
    for node in &fleet.nodes {
        let found = confirmed_read(node, "/k").ok().map(|it| it.text());
        let shown = found.as_deref().map(|text| &text[..text.len().min(10)]);
        assert_eq!(shown, value);
    }
}

fn confirm_retry(node: &Node, query: &str) {
    wait_ok("the retry", || attempt(node, "none", query));
}

fn put_and_delete(node: &Node) {
    node.confirm("/k", "y", "");
    wait_ok("a delete", || node.request("DELETE", &key_path("/k"), ""));
}

#[test]
#[ignore = "slow"]
fn stranded_attempt_of_a_retried_put_undoes_no_later_update() {
    let (fleet, links) = with_stranded_attempt(0, "");
    fleet[2].confirm("/k", "y", "");
    confirm_retry(&fleet[2], "");
    assert!(has_large_value(&fleet[2], "/k"));
    for value in ["1", "2", "3"] {
        swap(&fleet[2], value);
    }
    confirm_retry(&fleet[2], "");
    for node in &fleet.nodes[1..] {
        let compact = || node.client(&["compact", "--max-bytes", "0"]);
        wait_for("a compaction", || compact().status.success());
    }
    assert_ends_with(&fleet, &links, Some("3"));
}

#[test]
#[ignore = "slow"]
fn retry_of_an_overwritten_put_with_a_ttl_succeeds_whichever_member_is_dead() {
    let (mut fleet, _links) = three_members();
    for dead in 0..3 {
        let key = format!("/{dead}");
        let path = format!("{}?request={dead:032}&ttl_ms=600000", key_path(&key));
        let process = process_of(&fleet[0]);
        let send = |node: &Node| {
            let headers = [("kvdb-process", process.as_str())];
            http::request(&node.url(), "PUT", &path, &headers, b"x")
        };
        wait_ok("the first attempt", || send(&fleet[0]));
        fleet[dead].kill();
        let node = &fleet[(dead + 1) % 3];
        node.confirm(&key, "y", "?ttl_ms=600000");
        wait_ok("the retry", || send(node));
        assert_eq!(confirmed_read(node, &key).text(), "y");
        fleet[dead].spawn();
        fleet.wait_settled(3);
    }
}

/// Lets member 0 lose its disk with the stranded attempt, confirms the retry, runs `then`, and restores the member's old data.
fn retry_around_a_restore(fleet: &mut DemoFleet, links: &Links, then: impl FnOnce(&Node)) {
    let names = ["store", "fleet.state"];
    let live = names.map(|name| fleet[0].path("data").join(name));
    let [backup, newer] = ["backup", "newer"].map(|to| {
        fs::create_dir(fleet[0].path(to)).unwrap();
        names.map(|name| fleet[0].path(to).join(name))
    });
    let move_all = |from: &[_; 2], to: &[_; 2]| {
        std::iter::zip(from, to).for_each(|(from, to)| fs::rename(from, to).unwrap());
    };
    fleet[0].kill();
    move_all(&live, &backup);
    links.heal();
    fleet[0].spawn();
    for node in fleet.nodes.iter().chain(&fleet.nodes) {
        node.confirm("/exchanged", "", "?durability=require(3)");
    }
    confirm_retry(&fleet[2], "");
    then(&fleet[2]);
    fleet[0].kill();
    move_all(&live, &newer);
    move_all(&backup, &live);
    fleet[0].spawn();
}

#[test]
#[ignore = "slow"]
fn attempt_in_a_restored_backup_undoes_no_later_put() {
    let (mut fleet, links) = with_stranded_attempt(0, "");
    retry_around_a_restore(&mut fleet, &links, |node| drop(node.confirm("/k", "z", "")));
    assert_ends_with(&fleet, &links, Some("z"));
}

#[test]
#[ignore = "slow"]
fn stranded_attempt_does_not_change_the_expiry_of_a_confirmed_put() {
    let (fleet, links) = with_stranded_attempt(0, "&ttl_ms=600000");
    confirm_retry(&fleet[2], "&ttl_ms=600000");
    let expiry = |node: &Node| {
        let read = confirmed_read(node, "/k");
        read.header("kvdb-expires-ms").unwrap().to_owned()
    };
    let confirmed = expiry(&fleet[2]);
    assert_ends_with(&fleet, &links, Some("xxxxxxxxxx"));
    for node in &fleet.nodes {
        assert_eq!(expiry(node), confirmed);
    }
}

#[test]
#[ignore = "slow"]
fn hedged_put_that_its_first_attempt_confirms_undoes_no_later_update() {
    let (fleet, links) = wait_for("a late confirmation", || {
        let (fleet, links) = three_members();
        let first = strand_during(&fleet, &links, 1, "&deadline_ms=25000", || {
            put_and_delete(&fleet[2]);
            links.delay(0, 2, Duration::from_millis(300));
            // The deadline ends the second attempt within its agreement.
            attempt(&fleet[0], "none", "&deadline_ms=1000");
            links.isolate(0);
            links.restore(1, 2);
        });
        first?.ok().map(|_| (fleet, links))
    });
    for value in ["1", "2", "3"] {
        swap(&fleet[2], value);
    }
    assert_ends_with(&fleet, &links, Some("3"));
}

#[test]
#[ignore = "slow"]
fn agreed_writes_and_retries_succeed_when_a_round_trip_outlasts_the_registry_lease() {
    let (mut fleet, links) = three_members();
    for (from, to) in [(0, 1), (1, 0)] {
        links.delay(from, to, Duration::from_millis(550));
    }
    let query = format!("?{REQUEST}&deadline_ms=20000");
    fleet[0].confirm("/k", "x", &query);
    fleet[2].kill();
    fleet[1].confirm("/k", "x", &query);
    swap(&fleet[0], "y");
    assert_eq!(confirmed_read(&fleet[1], "/k").text(), "y");
}

#[test]
#[ignore = "slow"]
fn failed_put_that_has_expired_deletes_no_later_value() {
    let (fleet, links) = with_stranded_attempt(0, "&ttl_ms=3000");
    wait_for("its expiry", || !has_large_value(&fleet[0], "/k"));
    swap(&fleet[1], "permanent");
    assert_ends_with(&fleet, &links, Some("permanent"));
}

#[test]
#[ignore = "slow"]
fn one_of_two_batches_is_the_last_for_all_of_their_keys() {
    let (fleet, links) = three_members();
    let large = "1".repeat(LARGE);
    let first =
        json!({ "ops": [{ "put": "/x", "value": large }, { "put": "/k", "value": large }] });
    let send_first = || {
        let path = format!("{BATCH}?{REQUEST}&deadline_ms=3000");
        let json = [("content-type", "application/json")];
        http::request(
            &fleet[0].url(),
            "POST",
            &path,
            &json,
            first.to_string().as_bytes(),
        )
    };
    for other in fleet.members() {
        links.delay(0, other, Duration::from_millis(300));
    }
    thread::scope(|scope| {
        let batch = scope.spawn(send_first);
        wait_for("the batch", || {
            batch.is_finished() || has_large_value(&fleet[0], "/k")
        });
        links.isolate(0);
    });
    fleet[1].confirm("/x", "single", "");
    wait_ok("the second batch", || {
        let read = fleet[1].read("/x")?.ok()?;
        let x = json!({ "put": "/x", "value": "two", "if_match": read.header("kvdb-dot")? });
        let ops = json!({ "ops": [x, { "put": "/k", "value": "two" }] });
        fleet[1].request("POST", BATCH, ops.to_string())
    });
    links.heal();
    wait_ok("the first batch", send_first);
    fleet.wait_converged("demo");
    let [x, k] = ["/x", "/k"].map(|key| confirmed_read(&fleet[2], key).text().len());
    assert_eq!(x, k, "the keys have the values of different batches");
}

#[test]
#[ignore = "slow"]
fn batch_of_the_largest_size_passes_agreement() {
    let (fleet, _links) = three_members();
    let put = |n| json!({ "put": format!("/{n}"), "value": "v".repeat(1_040_000) });
    let ops = json!({ "ops": (0..4).map(put).collect::<Vec<_>>() });
    wait_ok("the batch", || {
        fleet[0].request("POST", BATCH, ops.to_string())
    });
    assert_eq!(confirmed_read(&fleet[1], "/3").text().len(), 1_040_000);
}

#[test]
#[ignore = "slow"]
fn member_keeps_an_unreplicated_block_despite_compact_alone() {
    // A member that has noticed its isolation refuses to compact.
    let report = wait_for("a compaction", || {
        let (fleet, links) = three_members();
        links.isolate(0);
        fleet[0].put("/k", "x", "?durability=local")?.ok()?;
        let flags = ["compact", "--max-bytes=0", "--min-age-seconds=0", "--alone"];
        let done = fleet[0].client(&flags);
        done.status.success().then_some(done.stdout)
    });
    let report = String::from_utf8(report).unwrap();
    assert!(report.contains(" history_bytes="), "{report}");
    assert!(!report.contains(" history_bytes=0 "), "{report}");
}
