//! Compare-and-swap, late copies, wrong clocks and touches on real processes with default timeouts.

use std::thread;
use std::time::{Duration, SystemTime};

use harness::disk::{Disk, Field};
use harness::http::{self, Response};
use harness::{Clock, Links, Node, key_path, wait_for, wait_ok};

use super::DemoFleet;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

fn started(mut fleet: DemoFleet) -> DemoFleet {
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet
}

fn number(response: &Response, header: &str) -> u64 {
    response.header(header).unwrap().parse().unwrap()
}

/// One attempt to increment the counter from the value in `read`.
fn increment(url: &str, read: &Response, request: u64) -> Option<Response> {
    let value = (read.text().parse::<u64>().unwrap() + 1).to_string();
    let path = format!("{}?request={request:032}&deadline_ms=4000", key_path("/n"));
    http::request(
        url,
        "PUT",
        &path,
        &[("if-match", read.header("etag").unwrap())],
        value.as_bytes(),
    )
}

fn decide(url: &str, read: &Response, request: u64) -> Response {
    wait_for("a 200 or a 412", || {
        increment(url, read, request).filter(|it| [200, 412].contains(&it.status))
    })
}

#[test]
#[ignore = "slow"]
fn counter_is_exact_when_its_decider_is_frozen_cut_off_stuck_or_killed() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    let disks: Vec<Disk> = fleet.nodes.iter_mut().map(Disk::under).collect();
    let mut fleet = started(fleet);
    fleet[0].confirm("/n", "0", "");
    let read = |node: &Node| {
        wait_ok("a confirmed read", || {
            node.get(&(key_path("/n") + "?confirmed=true"))
        })
    };
    let mut increments = 0;
    for (round, fault) in (1..).zip(["freeze", "isolate", "cut", "hang", "kill"]) {
        let first = decide(&fleet[0].url(), &read(&fleet[0]), round * 10);
        let decider = fleet.index_of(first.header("kvdb-served-by").unwrap());
        let other = (decider + 1) % 3;
        let contested = read(&fleet[other]);
        let url = fleet[decider].url();
        match fault {
            "freeze" => fleet[decider].freeze(),
            "isolate" => links.isolate(decider),
            "cut" => [(decider, other), (other, decider)]
                .into_iter()
                .for_each(|(from, to)| links.cut(from, to)),
            "hang" => disks[decider].set(Field::SyncNs, 8_000_000_000),
            _ => fleet[decider].kill(),
        }
        let rival = thread::scope(|scope| {
            scope.spawn(|| increment(&url, &contested, round * 10 + 1));
            let rival = decide(&fleet[other].url(), &contested, round * 10 + 2);
            assert_eq!(
                decide(&fleet[other].url(), &read(&fleet[other]), round * 10 + 3).status,
                200,
                "{fault}"
            );
            links.heal();
            disks[decider].heal();
            if fault == "freeze" {
                fleet[decider].resume();
            }
            rival
        });
        if fault == "kill" {
            fleet[decider].start();
        }
        let retry = decide(&url, &contested, round * 10 + 1);
        assert_eq!(
            (first.status, retry.status + rival.status),
            (200, 200 + 412),
            "{fault}: one winner"
        );
        increments += 3;
        for node in &fleet.nodes {
            let counter = read(node);
            assert_eq!(
                (counter.text(), number(&counter, "kvdb-siblings")),
                (increments.to_string(), 1),
                "{fault}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn late_copies_undo_no_confirmed_write() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    let fleet = started(fleet);
    let query = |request: u64| format!("?request={request:032}&deadline_ms=1500");
    let put = |request| query(request) + "&ttl_ms=3600000";
    let delete =
        |node: &Node, key, query: &str| node.request("DELETE", &(key_path(key) + query), "");
    // A member accepts a TTL once it has heard another clock.
    fleet[0].confirm("/clock", "known", "?ttl_ms=3600000");
    links.isolate(0);
    // Without the quorum check, the isolated holder commits as it would just before a cut.
    thread::scope(|scope| {
        for (key, request) in [("/kept", 1), ("/deleted", 2), ("/replaced", 3)] {
            let url = fleet[0].url();
            let path = key_path(key) + &put(request) + "&attempt=true";
            scope.spawn(move || {
                let first = http::request(&url, "PUT", &path, &[], b"first").unwrap();
                assert_eq!(first.code(), "unconfirmed", "{first:?}");
            });
        }
    });
    let etag = fleet[1]
        .confirm("/kept", "first", &put(1))
        .header("etag")
        .unwrap()
        .to_owned();
    fleet[1].confirm("/deleted", "first", &put(2));
    fleet[1].confirm("/replaced", "first", &put(3));
    wait_ok("a delete", || delete(&fleet[1], "/deleted", ""));
    fleet[1].confirm("/replaced", "second", "");
    wait_ok("a delete", || delete(&fleet[1], "/absent", &query(4)));
    fleet[1].confirm("/absent", "later", "");
    links.heal();
    wait_ok("a late delete", || delete(&fleet[0], "/absent", &query(4)));
    let is_converged = || {
        fleet
            .members()
            .all(|at| fleet.digest(at, "demo") == fleet.digest(0, "demo"))
    };
    wait_for("the copies to converge", || {
        let is_last = is_converged();
        for at in fleet.members() {
            let all = fleet.all(at);
            assert!(
                all.iter().eq(&[
                    ("/absent", "later"),
                    ("/clock", "known"),
                    ("/kept", "first"),
                    ("/replaced", "second")
                ]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into_iter()
                .collect::<std::collections::BTreeMap<_, _>>()),
                "{all:?}"
            );
            let kept = wait_ok("a read", || fleet[at].read("/kept"));
            assert_eq!(
                (kept.header("etag"), number(&kept, "kvdb-siblings")),
                (Some(&*etag), 1)
            );
        }
        is_last
    });
}

/// Waits until a value that has really expired is deleted on every node, which shows that cleanup has run.
fn wait_cleanup(nodes: &[Node], live: u64) {
    nodes[1].confirm("/short", "v", "?ttl_ms=1");
    thread::sleep(Duration::from_secs(6));
    let stored = |node: &Node| node.json("/v1/databases").unwrap()["databases"][0]["keys"].take();
    wait_for("the expired value to be deleted", || {
        let keys: Vec<_> = nodes
            .iter()
            .map(|node| stored(node).as_u64().unwrap())
            .collect();
        assert!(
            keys.iter().all(|keys| *keys >= live),
            "live values were deleted: {keys:?}"
        );
        keys.iter().all(|keys| *keys == live)
    });
}

#[test]
#[ignore = "slow"]
fn member_with_a_wrong_clock_uses_the_fleets_time() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_EXPIRY_GRACE_SECONDS", 1);
    let clock = Clock::of(&mut fleet[0]);
    let mut fleet = started(fleet);
    fleet[1].confirm("/live", "v", "?ttl_ms=600000");
    for (ahead, restarts) in [(YEAR_MS, false), (-3_600_000, false), (YEAR_MS, true)] {
        clock.set_ahead(ahead);
        if restarts {
            fleet[0].kill();
            fleet[0].start();
        }
        assert_eq!(fleet.value(0, "/live"), "v");
        fleet[0].confirm("/own", "v", "?ttl_ms=600000");
        let expires = number(
            &wait_ok("a read", || fleet[1].read("/own")),
            "kvdb-expires-ms",
        );
        let left =
            u128::from(expires).abs_diff(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis());
        assert!((500_000..=605_000).contains(&left), "{left} ms left");
        fleet[0].wait_condition("clock_skew");
        wait_cleanup(&fleet.nodes, 2);
    }
    assert!(fleet[0].metric("kvdb_clock_skew_seconds") > 31_000_000);
}

#[test]
#[ignore = "slow"]
fn peer_with_a_wrong_clock_deletes_nothing_that_another_shows() {
    let mut nodes = [Node::demo().keyed(), Node::demo().keyed()];
    let clock = Clock::of(&mut nodes[0]);
    let ports = [nodes[0].peer, nodes[1].peer];
    for node in &mut nodes {
        node.set("KVDB_EXPIRY_GRACE_SECONDS", "1")
            .start_with(&ports);
    }
    nodes[1].confirm("/live", "v", "?ttl_ms=600000");
    wait_ok("replication", || nodes[0].read("/live"));
    clock.set_ahead(YEAR_MS);
    nodes[0].wait_condition("clock_skew");
    wait_cleanup(&nodes, 1);
    assert_eq!(nodes[1].read("/live").unwrap().text(), "v");
}

#[test]
#[ignore = "slow"]
fn suspended_holder_serves_no_stale_read() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    let clock = Clock::of(&mut fleet[0]);
    let fleet = started(fleet);
    fleet[1].confirm("/k", "old", "");
    // Frequent reads take a lease, once the writer has been idle for a second.
    thread::sleep(Duration::from_millis(1_100));
    (0..100).for_each(|_| drop(fleet.value(0, "/k")));
    fleet[0].freeze();
    let frozen = SystemTime::now();
    links.isolate(0);
    fleet[1].confirm("/k", "new", "");
    clock.hide(frozen.elapsed().unwrap());
    fleet[0].resume();
    let read = fleet[0]
        .get(&(key_path("/k") + "?deadline_ms=500"))
        .unwrap();
    assert_eq!(read.status, 503, "{read:?}");
}

#[test]
#[ignore = "slow"]
fn revoked_token_writes_nothing_through_a_member_that_was_cut_off() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    let fleet = started(fleet);
    let run = |args: &[&str], token: &str| {
        let output = fleet[0]
            .cli(args)
            .env("KVDB_TOKEN", token)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let create = |name, token| {
        run(
            &[
                "token",
                "create",
                name,
                "--scope",
                "read,write,admin",
                "--require-tokens",
            ],
            token,
        )
    };
    let root = create("root", "");
    let url = fleet[2].url();
    let leaked = format!("Bearer {}", create("leaked", &root));
    let path = key_path("/late") + "?deadline_ms=30000";
    let put = || http::request(&url, "PUT", &path, &[("authorization", &leaked)], b"").unwrap();
    wait_for("the token to arrive", || {
        http::request(&url, "GET", "/v1/token", &[("authorization", &leaked)], b"")
            .unwrap()
            .text()
            .contains("leaked")
    });
    links.isolate(2);
    run(&["token", "revoke", "leaked"], &root);
    // Until its lease on the registry ends, the member has no reason to ask.
    thread::sleep(hoarder::limits::REGISTRY_LEASE);
    thread::scope(|scope| {
        let waiting = scope.spawn(put);
        thread::sleep(Duration::from_millis(500));
        links.heal();
        let response = waiting.join().unwrap();
        // If the link has seemed slow, the member delegates the write into the cut, and cannot know its outcome.
        assert!([401, 503].contains(&response.status), "{response:?}");
    });
    wait_for("the revocation", || {
        http::request(&url, "GET", "/v1/token", &[("authorization", &leaked)], b"")
            .unwrap()
            .status
            == 401
    });
    let root = format!("Bearer {root}");
    for at in 0..3 {
        let read = http::request(
            &fleet[at].url(),
            "GET",
            &path,
            &[("authorization", &root)],
            b"",
        )
        .unwrap();
        assert_eq!(read.status, 404, "{read:?}");
    }
}

#[test]
fn touch_changes_only_the_expiry_and_survives_a_kill() {
    let mut fleet = started(DemoFleet::with_defaults(3));
    let put = fleet[0].confirm("/session", vec![b'x'; 2_000], "?ttl_ms=60000");
    let mut watch = http::stream(&fleet[2].url(), "/v1/databases/demo/watch", "").unwrap();
    let touch =
        |at: usize, args: &[&str]| fleet[at].client(&[&["touch"], args].concat()).status.code();
    let expiry = |node: &Node| {
        let read = wait_ok("a read", || node.read("/session"));
        assert_eq!(
            (read.header("etag"), read.text().len()),
            (put.header("etag"), 2_000)
        );
        read.header("kvdb-expires-ms")
            .map(|header| header.parse::<u64>().unwrap())
    };
    let first = expiry(&fleet[1]);
    assert_eq!(touch(1, &["/session", "--ttl", "1h"]), Some(0));
    assert!(expiry(&fleet[2]) > first.map(|it| it + 3_000_000));
    assert_eq!(
        touch(
            2,
            &[
                "/session",
                "--no-ttl",
                "--if-match",
                put.header("kvdb-dot").unwrap()
            ]
        ),
        Some(0)
    );
    assert_eq!(
        (
            touch(0, &["/absent", "--ttl", "1h"]),
            touch(0, &["/session"])
        ),
        (Some(1), Some(2))
    );
    fleet[0].kill();
    fleet[0].start();
    assert_eq!(expiry(&fleet[0]), None);
    wait_ok("a touch", || {
        fleet[0].request("PATCH", &(key_path("/session") + "?ttl_ms=300"), "")
    });
    let mut events = Vec::new();
    wait_for("the watch to report the expiry", || {
        let mut buffer = [0; 4_096];
        let read = std::io::Read::read(&mut watch, &mut buffer).unwrap();
        events.extend_from_slice(&buffer[..read]);
        String::from_utf8_lossy(&events).contains("/session")
    });
    assert!(
        !String::from_utf8_lossy(&events).contains("xxx"),
        "a touch was reported as a put"
    );
    assert_eq!(fleet[1].read("/session").unwrap().status, 404);
}
