//! An edge replica keeps the lifetimes that it acknowledged while offline.

use std::time::{Duration, SystemTime};

use harness::{Clock, wait_for};

use super::Host;

const HOUR_MS: i64 = 3_600_000;
const MEMBER: [&str; 3] = ["up", "--expiry-grace-seconds", "1"];

fn now() -> i64 {
    i64::try_from(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
}

fn member_and_replica(grant: &[&str]) -> (Host, Host, Clock) {
    let member = Host::started(&MEMBER);
    let mut replica = Host::new();
    let clock = Clock::of(&mut replica.0);
    member.put("/start");
    let invitation = member.run(&[&["invite", "--replica", "default"], grant].concat());
    replica.start(&["up", "--join", &invitation]);
    wait_for("the first copy and the time", || {
        replica.has("/start") && replica.data().join("fleet-time").exists()
    });
    (member, replica, clock)
}

#[test]
#[ignore = "slow"]
fn offline_touch_beats_expiry_but_not_a_delete_or_a_newer_value() {
    let (mut member, mut replica, _) = member_and_replica(&[]);
    let keys = ["/kept", "/deleted", "/replaced", "/untouched"];
    for key in keys {
        replica.run(&["put", key, "old", "--ttl", "10s"]);
    }
    wait_for("replication", || member.has("/untouched"));
    member.0.stop();
    for key in &keys[..3] {
        replica.run(&["touch", key, "--ttl", "24h"]);
    }
    replica.0.stop();
    member.start(&MEMBER);
    wait_for("the values to expire", || !member.has("/untouched"));
    // Several passes of the cleanup.
    std::thread::sleep(Duration::from_secs(3));
    member.assert_fails(&["rm", "/deleted"], "not found");
    member.run(&["put", "/replaced", "new"]);
    replica.start(&["up"]);
    for host in [&member, &replica] {
        wait_for("only the live values to be stored", || {
            let databases = host.0.json("/v1/databases").unwrap()["databases"].take();
            databases
                .as_array()
                .unwrap()
                .iter()
                .any(|database| database["name"] == "default" && database["keys"] == 3)
        });
        assert_eq!(
            ["/kept", "/replaced"].map(|key| host.run(&["get", key])),
            ["old", "new"]
        );
    }
}

#[test]
#[ignore = "slow"]
fn offline_replica_gives_the_proper_lifetime_or_refuses() {
    let (mut member, mut replica, clock) = member_and_replica(&[]);
    let assert_proper = |replica: &Host| {
        let before = now();
        replica.run(&["put", "/pass", "v", "--ttl", "1h"]);
        let read = replica.0.get("/v1/databases/default/keys/pass").unwrap();
        let expiry: i64 = read.header("kvdb-expires-ms").unwrap().parse().unwrap();
        assert!((before - 2_000..now() + 2_000).contains(&(expiry - HOUR_MS)));
    };
    member.0.stop();
    replica.0.freeze();
    std::thread::sleep(Duration::from_secs(3));
    clock.hide(Duration::from_secs(3));
    replica.0.resume();
    assert_proper(&replica);
    replica.0.kill();
    clock.set_ahead(-8 * HOUR_MS);
    replica.start(&["up"]);
    assert_proper(&replica);
    // The boot clock misses a pause of a virtual machine, which looks like this.
    clock.set_ahead(8 * HOUR_MS);
    assert!(!replica.has("/pass"));
    replica.assert_fails(
        &["touch", "/start", "--ttl", "2h"],
        "does not know the fleet's time",
    );
    replica.run(&["put", "/new", "v"]);
    member.start(&MEMBER);
    wait_for("the fleet's time", || replica.has("/pass"));
    assert_proper(&replica);
}

#[test]
#[ignore = "slow"]
fn lifetime_after_a_reboot_without_a_clock_starts_when_the_fleet_has_the_value() {
    let (mut member, mut replica, clock) = member_and_replica(&["--add-only", "default:/log"]);
    member.0.stop();
    replica.0.kill();
    // Eight hours pass, which only the member sees.
    Clock::forget_time(&member.0);
    Clock::of(&mut member.0).set_ahead(8 * HOUR_MS);
    Clock::reboot(&replica.data());
    clock.set_ahead(-HOUR_MS);
    replica.start(&["up"]);
    replica.run(&["put", "/log/1", "v", "--ttl", "1h"]);
    replica.0.kill();
    replica.start(&["up"]);
    let before = now();
    member.start(&MEMBER);
    replica.run(&["wait", "--wait", "1m"]);
    for host in [&member, &replica] {
        wait_for("the lifetime to start", || {
            let read = host.0.get("/v1/databases/default/keys/log/1").unwrap();
            assert_ne!(read.status, 404);
            let expiry: i64 = read.header("kvdb-expires-ms")?.parse().unwrap();
            (before..now() + 2_000)
                .contains(&(expiry - 9 * HOUR_MS))
                .then_some(())
        });
    }
}

#[test]
#[ignore = "needs root for a time namespace"]
fn restart_in_a_time_namespace_expires_nothing() {
    let mut member = Host::started(&MEMBER);
    member.put("/start");
    member.run(&["put", "/pass", "v", "--ttl", "1h"]);
    member.0.stop();
    member.0.launcher = ["unshare", "--time", "--boottime", "7200"]
        .map(Into::into)
        .into();
    member.start(&MEMBER);
    // This waits for the fleet's time.
    member.run(&["put", "/other", "v", "--ttl", "1h"]);
    assert!(member.has("/pass"));
}
