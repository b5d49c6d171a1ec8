//! Writes that pass their quorum check, and then reach only one holder until its links return.

use std::time::Duration;
use std::{fs, thread};

use harness::http::Response;
use harness::{Links, Node, http, key_path, wait_for, wait_ok};
use serde_json::json;

use super::{DemoFleet, STABLE};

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

/// Puts a large value at `/k` through a holder, and isolates it while the block is on its way. `None` if the block got through.
fn strand(fleet: &DemoFleet, links: &Links, at: usize, query: &str) -> Option<()> {
    let query = format!("{query}&deadline_ms=4000");
    let response = strand_during(fleet, links, at, &query, || ())?;
    (response.code() == "unconfirmed").then_some(())
}

/// As [`strand`], but runs `meanwhile` before it waits for the put's response.
fn strand_during(
    fleet: &DemoFleet,
    links: &Links,
    at: usize,
    query: &str,
    meanwhile: impl FnOnce(),
) -> Option<Response> {
    for other in fleet.members() {
        links.delay(at, other, Duration::from_millis(300));
    }
    thread::scope(|scope| {
        let put = scope.spawn(|| fleet[at].put("/k", "x".repeat(LARGE), &format!("?{query}")));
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

/// Strands two attempts of a put around `between`, and lets the first replicate. Member 0 stays cut off with the second.
fn two_attempts(between: impl Fn(&Node)) -> (DemoFleet, Links) {
    two_attempts_with(REQUEST, between)
}

fn two_attempts_with(query: &str, between: impl Fn(&Node)) -> (DemoFleet, Links) {
    let (fleet, links) = wait_for("two stranded attempts", || {
        let (fleet, links) = three_members();
        strand(&fleet, &links, 1, query)?;
        between(&fleet[2]);
        strand(&fleet, &links, 0, query)?;
        Some((fleet, links))
    });
    links.restore(1, 2);
    (fleet, links)
}

fn confirm_retry(node: &Node) {
    node.confirm("/k", "x".repeat(LARGE), &format!("?{REQUEST}"));
}

/// Waits until the holders have settled the retry without confirming it.
fn wait_unconfirmed_retry(node: &Node) {
    wait_for("an unconfirmed retry", || {
        let query = format!("?{REQUEST}&deadline_ms=3000");
        let response = node.put("/k", "x".repeat(LARGE), &query).unwrap();
        assert_ne!(response.status, 200);
        response.code() == "unconfirmed" && response.text().contains("another attempt")
    });
}

fn put_and_delete(node: &Node) {
    node.confirm("/k", "y", "");
    wait_ok("a delete", || node.request("DELETE", &key_path("/k"), ""));
}

#[test]
#[ignore = "slow"]
fn stranded_attempt_of_a_confirmed_put_leaves_the_key_absent() {
    let (fleet, links) = two_attempts(put_and_delete);
    confirm_retry(&fleet[2]);
    assert_eq!(confirmed_read(&fleet[2], "/k").status, 404);
    assert_ends_with(&fleet, &links, None);
    for node in &fleet.nodes {
        assert!(!node.log().contains("late attempt"));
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
    confirm_retry(&fleet[2]);
    then(&fleet[2]);
    fleet[0].kill();
    move_all(&live, &newer);
    move_all(&backup, &live);
    fleet[0].spawn();
}

#[test]
#[ignore = "slow"]
fn attempt_in_a_restored_backup_undoes_no_later_update() {
    let (mut fleet, links) = two_attempts(put_and_delete);
    retry_around_a_restore(&mut fleet, &links, |node| swap(node, "z"));
    assert_ends_with(&fleet, &links, Some("z"));
}

#[test]
#[ignore = "slow"]
fn attempt_in_a_restored_backup_that_replaces_a_value_is_reported() {
    let (mut fleet, links) = two_attempts(|node| drop(node.confirm("/k", "y", "")));
    retry_around_a_restore(&mut fleet, &links, |_| ());
    fleet[2].wait_condition("late_attempt");
    fleet[2].wait_log(r#"database=demo key="/k""#);
}

#[test]
#[ignore = "slow"]
fn retry_is_not_confirmed_while_a_stranded_attempt_can_replace_the_value() {
    let (fleet, links) = two_attempts(|node| drop(node.confirm("/k", "y", "")));
    wait_unconfirmed_retry(&fleet[2]);
    links.heal();
    confirm_retry(&fleet[2]);
    let value = confirmed_read(&fleet[2], "/k").text();
    assert_ends_with(&fleet, &links, Some(&value[..value.len().min(10)]));
}

#[test]
#[ignore = "slow"]
fn stranded_attempt_of_a_retried_put_undoes_no_later_update() {
    for is_deleted in [true, false] {
        let (fleet, links) = two_attempts(|node| {
            if is_deleted {
                put_and_delete(node);
            } else {
                node.confirm("/k", "y", "");
            }
        });
        if is_deleted {
            confirm_retry(&fleet[2]);
        } else {
            wait_unconfirmed_retry(&fleet[2]);
        }
        for value in ["1", "2", "3"] {
            swap(&fleet[2], value);
        }
        confirm_retry(&fleet[2]);
        for node in &fleet.nodes[1..] {
            let compact = || node.client(&["compact", "--max-bytes", "0"]);
            wait_for("a compaction", || compact().status.success());
        }
        assert_ends_with(&fleet, &links, Some("3"));
    }
}

#[test]
#[ignore = "slow"]
fn stranded_attempt_of_a_confirmed_put_does_not_extend_its_ttl() {
    let query = format!("{REQUEST}&ttl_ms=600000");
    let (fleet, links) = two_attempts_with(&query, |_| ());
    fleet[2].confirm("/k", "x".repeat(LARGE), &format!("?{query}"));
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
fn retry_waits_for_a_member_without_a_claim_to_report_that_it_has_no_copy() {
    let mut fleet = DemoFleet::new(4, STABLE);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    let holders = fleet.wait_settled(3);
    let other = fleet.members().find(|it| !holders.contains(it)).unwrap();
    let node = &fleet[holders[0]];
    let query = format!("?{REQUEST}&durability=require(3)");
    node.confirm("/k", "x".repeat(LARGE), &query);
    node.confirm("/k", "y", "?ttl_ms=600000&durability=require(3)");
    links.isolate(other);
    wait_unconfirmed_retry(node);
    links.heal();
    confirm_retry(node);
    assert_eq!(confirmed_read(node, "/k").text(), "y");
}

#[test]
#[ignore = "slow"]
fn put_that_its_first_attempt_confirms_late_undoes_no_later_update() {
    let (fleet, links) = wait_for("a late confirmation", || {
        let (fleet, links) = three_members();
        let query = format!("{REQUEST}&deadline_ms=25000");
        let mut second = None;
        let first = strand_during(&fleet, &links, 1, &query, || {
            put_and_delete(&fleet[2]);
            second = strand(&fleet, &links, 0, REQUEST);
            links.restore(1, 2);
        });
        first?.ok().and(second).map(|()| (fleet, links))
    });
    swap(&fleet[2], "z");
    assert_ends_with(&fleet, &links, Some("z"));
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
    let (fleet, links) = wait_for("a stranded put", || {
        let (fleet, links) = three_members();
        strand(&fleet, &links, 0, "ttl_ms=3000").map(|()| (fleet, links))
    });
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
fn retry_does_not_wait_for_a_holder_that_was_dead_before_its_first_attempt() {
    let (mut fleet, _links) = three_members();
    fleet[0].kill();
    for node in &fleet.nodes[1..] {
        node.wait_condition("under_replicated");
    }
    let query = format!("?{REQUEST}&ttl_ms=600000");
    fleet[1].confirm("/k", "x", &query);
    fleet[2].confirm("/k", "y", "?ttl_ms=600000");
    fleet[1].confirm("/k", "x", &query);
    assert_eq!(confirmed_read(&fleet[2], "/k").text(), "y");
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
