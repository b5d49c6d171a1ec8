//! `kvdb up` in the directory of a standalone peer.

use harness::{output, wait_for};

use super::Host;

/// A running peer, and a stopped one that has synced with it.
fn pair() -> [Host; 2] {
    let [mut other, mut host] = [Host::new(), Host::new()];
    other.0.start();
    other.run(&["put", "/shared", "v"]);
    host.0.bootstrap(&[other.0.peer]).start();
    wait_key(&host, "/shared");
    host.0.stop();
    [other, host]
}

fn up(host: &mut Host, flags: &[&str]) {
    let mut command = host.0.server(&[&["up"], flags].concat());
    host.0.spawn_command(&mut command);
}

fn wait_key(host: &Host, key: &str) {
    wait_for(key, || host.output(&["get", key]).status.success());
}

#[test]
fn up_refuses_a_peer_which_then_still_syncs() {
    let [other, mut host] = pair();
    for _ in 0..2 {
        up(&mut host, &[]);
        assert_eq!(host.0.wait_exit().code(), Some(2));
    }
    let log = host.0.log();
    assert!(log.contains("--leave-peers") && log.contains("`kvdb run`"));
    // Its saved addresses must have survived too.
    host.0.start_with(&[]);
    assert!(host.0.status()["fleet"].is_null());
    host.run(&["put", "/later", "v"]);
    wait_key(&other, "/later");
}

#[test]
fn confirmed_move_founds_a_fleet_and_the_manual_leads_back() {
    let [other, mut host] = pair();
    up(&mut host, &["--leave-peers"]);
    host.0.wait_ready();
    host.0.stop();
    up(&mut host, &[]);
    host.0.wait_ready();
    wait_key(&host, "/shared");
    assert_eq!(host.members(), (1, 1));
    host.run(&["put", "/apart/1", "v"]);

    let saved = host.run(&["export", "/apart"]);
    host.0.stop();
    let empty = host.0.path("empty");
    host.0.set("KVDB_DATA_DIR", empty).start();
    let imported = output(&mut host.0.cli(&["import", "-"]), saved);
    assert!(imported.status.success(), "{imported:?}");
    wait_key(&host, "/shared");
    wait_key(&other, "/apart/1");
}

#[test]
fn peer_joins_a_fleet_with_an_invitation_alone() {
    let ([_other, mut host], member) = (pair(), Host::started(&["up"]));
    up(&mut host, &["--join", &member.run(&["invite"])]);
    host.0.wait_ready();
    wait_key(&member, "/shared");
}
