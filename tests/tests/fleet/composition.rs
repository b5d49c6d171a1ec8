//! A client that keeps updating a key with `If-Match` undoes no confirmed delete, purge or put.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use harness::redis::{self, Connection};
use harness::{Node, http, key_path, wait_for, wait_ok};

use super::DemoFleet;

/// Writes the value of `/s` again for as long as it exists, as a session's refresh does.
fn refresh(node: &Node) -> Option<()> {
    let read = node.read("/s")?.ok()?;
    let version = [("if-match", read.header("etag")?)];
    let written = http::request(
        &node.url(),
        "PUT",
        &key_path("/s"),
        &version,
        read.text().as_bytes(),
    );
    written?.ok().map(drop)
}

/// Runs `race` against the refreshes of another member's client, each time after `/s` has been created.
fn race_refreshes(rounds: usize, race: impl Fn(&Node, usize) + Sync) {
    let mut fleet = DemoFleet::with_defaults(3);
    fleet.spawn_all();
    fleet.wait_settled(3);
    let (is_done, refreshes) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                refreshes.fetch_add(refresh(&fleet[0]).iter().count(), Relaxed);
            }
        });
        let racer = scope.spawn(|| {
            for round in 0..rounds {
                let (node, before) = (&fleet[1 + round % 2], refreshes.load(Relaxed));
                node.confirm("/s", "old", "");
                while refreshes.load(Relaxed) == before {
                    thread::yield_now();
                }
                race(node, round);
            }
        });
        let result = racer.join();
        is_done.store(true, Relaxed);
        result.unwrap();
    });
}

#[track_caller]
fn assert_absent(node: &Node, round: usize) {
    let status = wait_for("a read", || {
        node.read("/s").map(|it| it.status).filter(|it| *it < 500)
    });
    assert_eq!(status, 404, "round {round}");
}

#[test]
#[ignore = "slow"]
fn confirmed_delete_survives_a_racing_update() {
    race_refreshes(60, |node, round| {
        wait_ok("a delete", || node.request("DELETE", &key_path("/s"), ""));
        assert_absent(node, round);
    });
}

#[test]
#[ignore = "slow"]
fn purge_survives_a_racing_update() {
    race_refreshes(20, |node, round| {
        let purge = "/v1/databases/demo/purge?key=/s&wait=0";
        wait_ok("a purge", || node.request("POST", purge, ""));
        assert_absent(node, round);
    });
}

#[test]
#[ignore = "slow"]
fn confirmed_put_survives_a_racing_update() {
    race_refreshes(200, |node, round| {
        let value = format!("new-{round}.");
        node.confirm("/s", &value, "");
        thread::sleep(std::time::Duration::from_millis(20));
        let siblings = wait_ok("the siblings", || {
            node.get("/v1/databases/demo/siblings?key=/s")
        });
        assert!(
            siblings.text().contains(&value),
            "{value} is lost: {siblings:?}"
        );
    });
}

#[test]
#[ignore = "slow"]
fn if_match_spares_a_sibling_and_redis_del_and_expire_do_not() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    redis::enable(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    let node = &fleet[0];
    let conflict = || {
        node.confirm("/s", "first", "");
        node.confirm("/s", "second", "?seen=");
    };
    conflict();
    wait_for("a refresh", || refresh(node));
    let read = node.read("/s").unwrap();
    assert_eq!(read.header("kvdb-siblings"), Some("2"));
    let version = [("if-match", read.header("etag").unwrap())];
    http::request(&node.url(), "DELETE", &key_path("/s"), &version, b"").unwrap();
    assert_eq!(fleet.value(0, "/s"), "first");

    let mut client = Connection::to(node);
    for (command, reply) in [
        ("DEL s", ":1"),
        ("PEXPIRE s 1", ":1"),
        ("SET s v XX PX 1", "+OK"),
    ] {
        conflict();
        assert_eq!(client.ask(command), reply);
        thread::sleep(std::time::Duration::from_millis(20));
        assert_absent(node, 0);
    }
}
