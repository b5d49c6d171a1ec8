//! Values last as long as they were granted, whatever the clocks say and whatever races with their renewal.

use std::thread;
use std::time::{Duration, SystemTime};

use harness::http::{self, Response};
use harness::redis::{self, Connection};
use harness::{Clock, Links, Node, key_path, wait_for, wait_ok};

use super::DemoFleet;

const HOUR_MS: u64 = 3_600_000;

fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    since.as_millis().try_into().unwrap()
}

fn expiry(node: &Node, key: &str) -> Option<u64> {
    let read = wait_ok("a read", || node.read(key));
    read.header("kvdb-expires-ms")
        .map(|header| header.parse().unwrap())
}

fn send(node: &Node, method: &str, target: &str, headers: &[(&str, &str)]) -> Response {
    let path = format!("/v1/databases/demo/keys{target}");
    http::request(&node.url(), method, &path, headers, b"").unwrap()
}

/// Fails unless every running member counts a time to live from the real time.
#[track_caller]
fn assert_exact(fleet: &DemoFleet) {
    for at in fleet.running() {
        let before = now_ms();
        fleet[at].confirm("/k", "v", &format!("?ttl_ms={HOUR_MS}"));
        let after = now_ms();
        let start = expiry(&fleet[at], "/k").unwrap() - HOUR_MS;
        assert!(
            (before - 1_000..after + 1_000).contains(&start),
            "member {at} counts from {start} at {before}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn one_wrong_clock_changes_no_lifetime_also_while_a_member_is_down() {
    let mut fleet = DemoFleet::with_defaults(3);
    let clock = Clock::of(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    for ahead in [0, 4_000, -4_000] {
        clock.set_ahead(ahead);
        assert_exact(&fleet);
    }
    fleet[0].wait_condition("clock_skew");
    clock.set_ahead(-50_000);
    fleet[2].kill();
    // Only the member with the wrong clock keeps the time across this restart.
    fleet[1].kill();
    fleet[1].start();
    assert_exact(&fleet);
    fleet[2].start();
    assert_exact(&fleet);
}

fn with_clocks(members: usize) -> (DemoFleet, impl Fn(i64)) {
    let mut fleet = DemoFleet::with_defaults(members).with("KVDB_REDIS_DATABASES", "demo");
    redis::enable(&mut fleet[0]);
    let clocks: Vec<_> = fleet.nodes.iter_mut().map(Clock::of).collect();
    fleet.spawn_all();
    fleet.wait_settled(members);
    (fleet, move |ms| {
        for clock in &clocks {
            clock.set_ahead(ms);
        }
    })
}

/// The status of an attempt to take a lock.
fn take(node: &Node, key: &str, ttl_ms: u64) -> u16 {
    let target = format!("{key}?ttl_ms={ttl_ms}");
    wait_for("a decision", || {
        Some(send(node, "PUT", &target, &[("if-none-match", "*")]).status).filter(|it| *it < 500)
    })
}

#[track_caller]
fn wait_shown(node: &Node, ahead: i64) {
    wait_for("the corrected time", || {
        let health = node.get("/healthz").unwrap();
        let time: u64 = health.header("kvdb-time-ms").unwrap().parse().unwrap();
        time.abs_diff(now_ms().saturating_add_signed(ahead)) < 2_000
    });
}

#[test]
#[ignore = "slow"]
fn correction_of_all_clocks_neither_frees_nor_revives_a_lock() {
    for members in [1, 3] {
        let (mut fleet, set_clocks) = with_clocks(members);
        assert_eq!(take(&fleet[0], "/held", 600_000), 200);
        for (ahead, key) in [
            (2 * HOUR_MS.cast_signed(), "/a"),
            (-HOUR_MS.cast_signed(), "/b"),
        ] {
            assert_eq!(take(&fleet[0], key, 1_000), 200);
            set_clocks(ahead);
            wait_shown(&fleet[0], ahead);
            assert_eq!(take(&fleet[0], "/held", 1_000), 412);
            wait_for("the expiry", || {
                send(&fleet[0], "GET", key, &[]).status == 404
            });
            // Clients give and see absolute times by the corrected clocks.
            let end = (now_ms() + 600_000).saturating_add_signed(ahead);
            fleet[0].confirm("/k", "v", &format!("?expires_ms={end}"));
            assert_eq!(expiry(&fleet[0], "/k"), Some(end));
            let touch = format!("/k?expires_ms={}&if_expires_ms={end}", end + 1);
            assert_eq!(send(&fleet[0], "PATCH", &touch, &[]).status, 200);
            let mut client = Connection::to(&fleet[0]);
            let replies = client.ask(&format!("SET r v PXAT {end}; PEXPIRETIME r"));
            assert!(replies.ends_with(&format!(":{end}")), "{replies}");
            let left: u64 = client.ask("TTL r")[1..].parse().unwrap();
            assert!((500..=602).contains(&left), "{left}");

            fleet.nodes.iter_mut().for_each(Node::kill);
            set_clocks(-2 * ahead);
            fleet.spawn_all();
            fleet.wait_settled(members);
            assert_eq!(take(&fleet[0], "/held", 1_000), 412);
            assert_eq!(send(&fleet[0], "GET", key, &[]).status, 404);
        }
    }
}

#[test]
#[ignore = "slow"]
fn backup_keeps_the_expiries_after_a_correction_of_the_clocks() {
    let (fleet, set_clocks) = with_clocks(1);
    let ahead = HOUR_MS.cast_signed();
    set_clocks(ahead);
    wait_shown(&fleet[0], ahead);
    fleet[0].confirm("/k", "v", "?ttl_ms=600000");
    let backup = fleet[0].path("backup");
    let mut reader = Node::demo();
    let run = |command: &mut std::process::Command| {
        let output = harness::output(command, "");
        assert!(output.status.success(), "{output:?}");
    };
    run(fleet[0].cli(&["backup"]).arg(&backup));
    run(reader.cli(&["restore"]).arg(&backup).arg("data"));
    Clock::of(&mut reader).set_ahead(ahead);
    reader.set("KVDB_P2P_ENABLED", "false").start();
    assert_eq!(expiry(&reader, "/k"), expiry(&fleet[0], "/k"));
}

#[test]
#[ignore = "slow"]
fn lock_survives_a_power_failure_after_which_all_clocks_are_ahead() {
    let (mut fleet, set_clocks) = with_clocks(3);
    assert_eq!(take(&fleet[0], "/held", 60_000), 200);
    wait_for("the saved times", || {
        fleet
            .nodes
            .iter()
            .all(|node| node.path("data/fleet-time").exists())
    });
    fleet.nodes.iter_mut().for_each(Node::kill);
    for node in &fleet.nodes {
        Clock::reboot(&node.path("data"));
    }
    set_clocks(2 * HOUR_MS.cast_signed());
    // A quorum is enough.
    (0..2).for_each(|at| fleet[at].spawn());
    (0..2).for_each(|at| fleet[at].wait_up());
    for at in 0..2 {
        assert_eq!(take(&fleet[at], "/held", 1_000), 412);
    }
    assert_eq!(take(&fleet[0], "/new", 1_000), 200);
    wait_shown(&fleet[0], 2 * HOUR_MS.cast_signed());
}

#[test]
#[ignore = "slow"]
fn member_that_started_alone_confirms_no_lifetime_by_its_own_clock() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    let clock = Clock::of(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet[0].kill();
    links.isolate(0);
    clock.set_ahead(-2 * HOUR_MS.cast_signed());
    fleet[0].spawn();
    // Longer than the settle window.
    thread::sleep(Duration::from_secs(9));
    thread::scope(|scope| {
        scope.spawn(|| assert_exact(&fleet));
        thread::sleep(Duration::from_millis(100));
        links.heal();
    });
}

#[test]
#[ignore = "slow"]
fn confirmed_touch_survives_a_racing_increment() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    redis::enable(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    let mut client = Connection::to(&fleet[0]);
    for round in 0..30 {
        client.ask("SET n 0 EX 600");
        thread::scope(|scope| {
            scope.spawn(|| (0..3).for_each(|_| drop(client.ask("INCR n"))));
            thread::sleep(Duration::from_millis(round));
            assert_eq!(
                send(&fleet[1], "PATCH", "/n?no_ttl=true", &[]).json()["op"],
                "touched"
            );
        });
        assert_eq!(client.ask("GET n; TTL n"), "3; :-1");
    }
}

#[test]
#[ignore = "slow"]
fn value_that_a_confirmed_read_saw_expired_is_not_renewed() {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    fleet.wait_settled(3);
    let take = || {
        send(
            &fleet[0],
            "PUT",
            "/lock?ttl_ms=2000",
            &[("if-none-match", "*")],
        )
    };
    let owner = wait_ok("the lock", || Some(take()));
    let decider = fleet.index_of(owner.header("kvdb-served-by").unwrap());
    let other = (decider + 1) % 3;
    let etag = [("if-match", owner.header("etag").unwrap())];
    // With a read lease, the decider judges the renewal without hearing from the others.
    (0..20).for_each(|_| drop(take()));
    fleet.members().for_each(|to| links.cut(decider, to));
    let read = || fleet[other].get(&(key_path("/lock") + "?confirmed=true"));
    thread::scope(|scope| {
        let renewal = scope.spawn(|| send(&fleet[decider], "PATCH", "/lock?ttl_ms=600000", &etag));
        wait_for("the lock to expire", || {
            read().is_some_and(|it| it.status == 404)
        });
        links.heal();
        assert_ne!(renewal.join().unwrap().status, 200);
    });
    assert_eq!(
        wait_for("a read", || read().filter(|it| it.status < 500)).status,
        404
    );
}

#[test]
fn writes_keep_set_and_depend_on_an_expiry() {
    for mut node in [Node::demo(), super::single()] {
        node.start();
        let first = now_ms() + HOUR_MS;
        let second = now_ms() + 2 * HOUR_MS;
        node.confirm("/k", "v", &format!("?expires_ms={first}"));
        for (method, query, status, expected) in [
            ("PUT", "keep_ttl=true".to_owned(), 200, Some(first)),
            (
                "PATCH",
                format!("expires_ms={second}&if_expires_ms={first}"),
                200,
                Some(second),
            ),
            ("PUT", format!("if_expires_ms={first}"), 412, Some(second)),
            ("DELETE", "if_expires_ms=0".to_owned(), 412, Some(second)),
            (
                "PUT",
                "keep_ttl=true&ttl_ms=5".to_owned(),
                400,
                Some(second),
            ),
            (
                "PUT",
                format!("expires_ms={}", first / 1_000),
                400,
                Some(second),
            ),
            ("PATCH", "no_ttl=true".to_owned(), 200, None),
            ("PUT", "keep_ttl=true&if_expires_ms=0".to_owned(), 200, None),
        ] {
            let response = send(&node, method, &format!("/k?{query}"), &[]);
            assert_eq!(
                (response.status, expiry(&node, "/k")),
                (status, expected),
                "{query}"
            );
        }
        // The CLI's own clock plays no part.
        let mut client = Node::demo();
        Clock::of(&mut client).set_ahead(3 * HOUR_MS.cast_signed());
        let run = |args: &[&str], input: String| {
            let preload = client
                .env
                .iter()
                .filter(|(name, _)| !name.starts_with("KVDB"));
            let output =
                harness::output(node.cli(args).args(["--db", "demo"]).envs(preload), input);
            assert!(output.status.success(), "{output:?}");
            expiry(&node, "/k")
        };
        let export = format!(r#"{{"key": "/k", "value": "v", "expires_ms": {first}}}"#);
        assert_eq!(run(&["import", "--format", "json"], export), Some(first));
        for (choice, added, kept) in [
            ("--value=x", second, second),
            ("--keep=winner", first, first),
        ] {
            node.confirm("/k", "other", &format!("?seen=&expires_ms={added}"));
            assert_eq!(run(&["resolve", "/k", choice], String::new()), Some(kept));
        }
    }
}
