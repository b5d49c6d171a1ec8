//! A standalone node's values keep their expiries in a fleet whose clocks were corrected.

use std::time::SystemTime;

use harness::{Clock, loopback, wait_for};

use super::{Host, join};

const HOUR_MS: i64 = 3_600_000;
const LIFETIMES: [(&str, &str); 2] = [("/short", "10m"), ("/long", "3h")];

/// A fleet of one that was founded while its clock was wrong by this much.
fn corrected_fleet(error_ms: i64) -> Host {
    let mut member = Host::new();
    let clock = Clock::of(&mut member.0);
    clock.set_ahead(error_ms);
    member.start(&["up", "--expiry-grace-seconds", "1"]);
    member.put("/start");
    clock.set_ahead(0);
    wait_for("the corrected time", || {
        let health = member.0.get("/healthz").unwrap();
        let shown: u128 = health.header("kvdb-time-ms").unwrap().parse().unwrap();
        shown.abs_diff(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis()) < 2_000
    });
    member
}

impl Host {
    fn start_standalone(&mut self, flags: &[&str]) {
        let data = self.data();
        self.start(&[&["run", "--data-dir", data.to_str().unwrap()], flags].concat());
    }

    /// The dot and the expiry of a value.
    fn version(&self, database: &str, key: &str) -> Option<(String, String)> {
        let path = format!("/v1/databases/{database}/keys{key}");
        let read = self.0.get(&path)?.ok()?;
        let header = |name| read.header(name).map(str::to_owned);
        header("etag").zip(header("kvdb-expires-ms"))
    }
}

/// Moves a standalone node with these databases into a corrected fleet.
fn assert_expiries_are_kept(invite: &[&str], databases: &[&str]) {
    for error_ms in [2 * HOUR_MS, -2 * HOUR_MS] {
        let member = corrected_fleet(error_ms);
        let mut node = Host::new();
        node.start_standalone(&["--databases", &databases.join(",")]);
        let mut before = Vec::new();
        for database in databases {
            node.run(&["put", "/ended", "v", "--ttl", "1ms", "--db", database]);
            for (key, ttl) in LIFETIMES {
                node.run(&["put", key, "v", "--ttl", ttl, "--db", database]);
                before.push((database, key, node.version(database, key).unwrap()));
            }
        }
        node.0.stop();
        node.start(&join(&member.run(invite)));
        for _restart in 0..2 {
            for host in [&member, &node] {
                for (database, key, version) in &before {
                    wait_for("the same dot and expiry", || {
                        host.version(database, key).as_ref() == Some(version)
                    });
                }
                for database in databases {
                    wait_for("the expired value to be hidden", || {
                        let path = format!("/v1/databases/{database}/keys/ended");
                        host.0.get(&path).is_some_and(|it| it.status == 404)
                    });
                }
            }
            node.0.kill();
            node.start(&["up"]);
        }
    }
}

#[test]
#[ignore = "slow"]
fn standalone_node_keeps_its_expiries_as_a_member() {
    assert_expiries_are_kept(&["invite"], &["default", "new"]);
}

#[test]
#[ignore = "slow"]
fn standalone_node_keeps_its_expiries_as_an_edge_replica() {
    assert_expiries_are_kept(&["invite", "--replica", "default"], &["default"]);
}

#[test]
#[ignore = "slow"]
fn standalone_peer_reports_the_fleets_other_time_and_converts_only_its_own_values() {
    let mut member = corrected_fleet(2 * HOUR_MS);
    let mut peer = Host::new();
    member.run(&["put", "/fleet", "v", "--ttl", "1h"]);
    peer.start_standalone(&[]);
    let id = peer.0.peer_id();
    peer.0.stop();
    member.0.stop();
    member.start(&["up", "--p2p-allow", &id]);
    let granted = wait_for("a read", || member.version("default", "/fleet"));
    let seed = loopback(member.0.peer);
    peer.start_standalone(&["--p2p-bootstrap", &seed, "--p2p-allow", &member.0.peer_id()]);
    wait_for("the fleet's value", || peer.has("/fleet"));
    peer.0.wait_condition("clock_skew");
    peer.0.stop();

    peer.start_standalone(&["--p2p-enabled", "false"]);
    peer.run(&["put", "/own", "v", "--ttl", "1h"]);
    let own = peer.version("default", "/own");
    peer.0.stop();
    peer.start(&["up", "--leave-peers", "--join", &member.run(&["invite"])]);
    wait_for("the import", || member.version("default", "/own") == own);
    assert_eq!(member.version("default", "/fleet"), Some(granted));
}
