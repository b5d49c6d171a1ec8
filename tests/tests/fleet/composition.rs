//! Plain puts, deletes and conditional writes to one key have one order.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use harness::http::Response;
use harness::redis::{self, Connection};
use harness::{Links, Node, http, key_path, wait_for, wait_ok};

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
    let is_done = AtomicBool::new(false);
    let refreshes = AtomicUsize::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                refreshes.fetch_add(refresh(&fleet[0]).iter().count(), Relaxed);
            }
        });
        let racer = scope.spawn(|| {
            for round in 0..rounds {
                let node = &fleet[1 + round % 2];
                let before = refreshes.load(Relaxed);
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
fn updates_continue_from_a_confirmed_put() {
    race_refreshes(200, |node, round| {
        let value = format!("new-{round}.");
        node.confirm("/s", &value, "");
        thread::sleep(Duration::from_millis(20));
        let read = wait_ok("a read", || node.get(&(key_path("/s") + "?confirmed=true")));
        assert_eq!(read.text(), value);
    });
}

/// Puts `short`, with this query, and `long` at the same moment through two members, until one key has shown `is_raced`.
fn race_puts(
    fleet: &DemoFleet,
    links: &Links,
    name: &str,
    query: &str,
    is_raced: fn(&Response) -> bool,
) -> String {
    let mut keys = (0..).map(|number| (number, format!("/{name}/{number}")));
    wait_for("overlapping puts", || {
        let (number, key) = keys.next()?;
        // One holder can end up committing the puts of all three members, in one order. Other latencies end that.
        if number > 0 && number % 6 == 0 {
            slow_down_one_link(links, number / 6 % 3);
        }
        thread::scope(|scope| {
            scope.spawn(|| fleet[number % 3].confirm(&key, "short", query));
            fleet[(number + 1) % 3].confirm(&key, "long", "");
        });
        is_raced(&fleet[0].read(&key)?).then_some(key)
    })
}

/// Makes the link from a member to the next one far slower than the other two.
fn slow_down_one_link(links: &Links, member: usize) {
    for from in 0..3 {
        let to = (from + 1) % 3;
        let delay = Duration::from_millis(if from == member { 40 } else { 10 });
        links.delay(from, to, delay);
        links.delay(to, from, delay);
    }
}

/// A fleet whose links are slow enough for two puts to overlap.
fn distant_fleet() -> (DemoFleet, Links) {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    fleet.wait_settled(3);
    for (from, to) in [(0, 1), (0, 2), (1, 2), (1, 0), (2, 0), (2, 1)] {
        links.delay(from, to, Duration::from_millis(10));
    }
    (fleet, links)
}

#[track_caller]
fn assert_ended(fleet: &DemoFleet, key: &str) {
    for node in &fleet.nodes {
        let read = || node.get(&(key_path(key) + "?confirmed=true"));
        let read = wait_for("a read", || read().filter(|it| it.status < 500));
        assert_eq!(read.status, 404, "{key} has {}", read.text());
    }
}

#[test]
#[ignore = "slow"]
fn losing_sibling_does_not_return_after_a_conditional_write() {
    let (fleet, links) = distant_fleet();
    let has_sibling = |read: &Response| read.header("kvdb-siblings") == Some("2");
    for (name, method, query) in [
        ("delete", "DELETE", ""),
        ("put", "PUT", "?ttl_ms=200"),
        ("update", "PUT", "?ttl_ms=200&seen=DOT"),
        ("touch", "PATCH", "?ttl_ms=200"),
    ] {
        let key = race_puts(&fleet, &links, name, "", has_sibling);
        let read = fleet[0].read(&key).unwrap();
        let path = key_path(&key) + &query.replace("DOT", read.header("kvdb-dot").unwrap());
        let version = [("if-match", read.header("etag").unwrap())];
        let written = http::request(&fleet[0].url(), method, &path, &version, b"").unwrap();
        assert_eq!(written.status, 200, "{name}: {}", written.text());
        thread::sleep(Duration::from_millis(400));
        assert_ended(&fleet, &key);
    }
}

#[test]
#[ignore = "slow"]
fn losing_put_does_not_return_when_the_winner_expires() {
    let (fleet, links) = distant_fleet();
    let has_won = |read: &Response| read.text() == "short";
    let keys: Vec<_> = (0..10)
        .map(|round| race_puts(&fleet, &links, &round.to_string(), "?ttl_ms=2000", has_won))
        .collect();
    thread::sleep(Duration::from_millis(2_200));
    for key in &keys {
        assert_ended(&fleet, key);
    }
}

#[test]
#[ignore = "slow"]
fn offline_put_survives_a_delete_and_does_not_undo_an_update() {
    let (fleet, links) = distant_fleet();
    fleet[0].confirm("/s", "old", "");
    fleet.wait_converged("demo");
    links.isolate(2);
    for key in ["/s", "/deleted"] {
        let path = key_path(key) + "?durability=local";
        wait_ok("a local put", || fleet[2].request("PUT", &path, "offline"));
    }
    wait_for("a refresh", || refresh(&fleet[0]));
    fleet[0].confirm("/deleted", "newer", "");
    let path = key_path("/deleted");
    wait_ok("a delete", || fleet[0].request("DELETE", &path, ""));
    links.heal();
    fleet.wait_converged("demo");
    let read = wait_ok("a read", || fleet[0].read("/s"));
    assert_eq!(read.text(), "old");
    assert_eq!(read.header("kvdb-siblings"), Some("2"));
    assert_eq!(fleet.value(0, "/deleted"), "offline");
}

#[test]
#[ignore = "slow"]
fn redis_del_and_expire_leave_no_sibling() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    redis::enable(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    let node = &fleet[0];
    let mut client = Connection::to(node);
    for (command, reply) in [
        ("DEL s", ":1"),
        ("PEXPIRE s 1", ":1"),
        ("SET s v XX PX 1", "+OK"),
    ] {
        node.confirm("/s", "first", "");
        node.confirm("/s", "second", "?seen=");
        assert_eq!(client.ask(command), reply);
        thread::sleep(Duration::from_millis(20));
        assert_absent(node, 0);
    }
}
