//! Watches of a partitioned database, through a member that lacks some of its partitions.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};

use harness::{Node, http, wait_for, wait_ok};
use serde_json::{Value, json};

use super::{DemoFleet, STABLE};

/// Four members with the database `wide`, whose 8 partitions have this many holders.
fn fleet(holders: usize) -> DemoFleet {
    let fleet = DemoFleet::start(4, holders, STABLE);
    fleet.wait_settled(holders);
    let majority = format!("require({})", holders / 2 + 1);
    let settings = json!({ "partitions": 8, "partition_depth": 1, "holders": holders, "durability": majority });
    fleet.create("wide", &settings.to_string());
    wait_for("every partition's holders", || {
        let claims = fleet[0].json("/v1/fleet/claims")?;
        let claims = claims["claims"].as_array()?.iter();
        (claims.filter(|it| it["state"] == "ready").count() >= 9 * holders).then_some(())
    });
    fleet
}

/// The lines of an open watch.
fn watch(node: &Node, from: &str) -> impl Iterator<Item = String> + use<> {
    let path = format!("/v1/databases/wide/watch?from={from}");
    let socket = http::stream(&node.url(), &path, "").unwrap();
    let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
    let status = lines.next().unwrap();
    assert!(status.contains(" 200 "), "{status}");
    lines
}

/// Puts keys that are spread over the partitions.
fn put(node: &Node, name: &str, count: usize, bytes: usize) -> BTreeSet<String> {
    let put = |n| {
        let path = format!("/v1/databases/wide/keys/{name}{n}");
        wait_ok("a put", || node.request("PUT", &path, "v".repeat(bytes)));
        format!("/{name}{n}")
    };
    (0..count).map(put).collect()
}

#[track_caller]
fn assert_reports(lines: &mut impl Iterator<Item = String>, mut keys: BTreeSet<String>) {
    while !keys.is_empty() {
        let line = lines.next().expect("the watch has ended");
        assert!(!["event: reset", "event: error"].contains(&line.as_str()));
        if let Some(data) = line.strip_prefix("data: ") {
            let data: Value = serde_json::from_str(data).unwrap();
            keys.remove(data["key"].as_str().unwrap_or_default());
        }
    }
}

#[test]
#[ignore = "slow"]
fn member_forwards_as_many_wide_watches_as_plain_ones() {
    let fleet = fleet(1);
    let counts = || [0, 1, 2, 3].map(|at| fleet[at].status()["watchers"].clone());
    let before = counts();
    let open = |_| watch(&fleet[0], "now");
    let mut watches: Vec<_> = (0..hoarder::limits::MAX_FORWARDED_READS)
        .map(open)
        .collect();
    let keys = put(&fleet[1], "new", 16, 1);
    for lines in &mut watches {
        assert_reports(lines, keys.clone());
    }
    drop(watches);
    wait_for("the holders to end the watches", || counts() == before);
}

#[test]
#[ignore = "slow"]
fn wide_watch_lists_beside_changes_and_outlasts_a_holder() {
    let fleet = fleet(3);
    // Both the listing and the changes exceed a partition's credit many times.
    let mut keys = put(&fleet[0], "old", 100, 60_000);
    let mut watches: Vec<_> = (0..3).map(|at| watch(&fleet[at], "list")).collect();
    keys.extend(put(&fleet[0], "new", 100, 60_000));
    for lines in &mut watches {
        assert_reports(lines, keys.clone());
    }
    // Its connections stay open, so only the probes notice.
    fleet[3].freeze();
    let keys = put(&fleet[0], "last", 32, 1);
    for lines in &mut watches {
        assert_reports(lines, keys.clone());
    }
}
