//! Connections between members: simultaneous starts, and dead or wrong addresses.

use std::net::TcpListener;

use harness::{Node, free_port, loopback, wait_for, wait_ok};

use super::{DemoFleet, QUICK, holders_of, times};

/// Waits until a member has saved the addresses of all others.
fn wait_remembered(fleet: &DemoFleet, at: usize) {
    let file = fleet[at].path("data/peers");
    let others = || fleet.ids.iter().filter(|id| **id != fleet.ids[at]);
    wait_for("saved addresses", || {
        let text = std::fs::read_to_string(&file).ok()?;
        others().all(|id| text.contains(id)).then_some(())
    });
}

/// Puts a key on two disks and returns its holders.
fn confirm(fleet: &DemoFleet, at: usize, key: &str) -> Vec<String> {
    holders_of(&fleet[at].confirm(key, key, "?durability=require(2)"))
}

#[test]
fn members_restarted_together_reconnect_from_saved_addresses() {
    let mut fleet = DemoFleet::start(3, 3, QUICK);
    for round in 0..3 {
        (0..3).for_each(|at| wait_remembered(&fleet, at));
        fleet.nodes.iter_mut().for_each(Node::kill);
        // Without seeds, each member dials its saved addresses.
        fleet.nodes.iter_mut().for_each(|node| node.spawn_with(&[]));
        fleet.wait_holders(3);
        for at in 0..3 {
            confirm(&fleet, at, &format!("/{round}/{at}"));
        }
    }
}

#[test]
fn writes_that_race_with_database_creation_survive() {
    let fleet = DemoFleet::start(3, 2, QUICK);

    for number in 0..12 {
        let path = format!("/v1/databases/new-{number}");
        std::thread::scope(|scope| {
            for node in &fleet.nodes {
                let port = node.http;
                let key = format!("{path}/keys/by/{port}?durability=require(2)&deadline_ms=20000");
                scope.spawn(move || {
                    wait_ok("a confirmed write", || node.request("PUT", &key, b"v"))
                });
            }
            // Two members create it concurrently.
            for node in &fleet.nodes[..2] {
                scope.spawn(|| {
                    wait_ok("the database to be created", || {
                        node.request("PUT", &path, "")
                    })
                });
            }
        });
        for written in fleet.nodes.iter().map(|node| node.http) {
            for asked in &fleet.nodes {
                let key = format!("{path}/keys/by/{written}?confirmed=true");
                let read = wait_for("a response", || {
                    asked.get(&key).filter(|response| response.status != 503)
                });
                assert_eq!(
                    (read.status, read.text().as_str()),
                    (200, "v"),
                    "{key} at {}",
                    asked.url()
                );
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn fleet_works_with_an_indirect_member_and_dead_seed_addresses() {
    // Two members can probe each other only through the third, after half of this timeout.
    let mut fleet = DemoFleet::start(3, 3, times(5_000, QUICK.quiet));
    let far = 0;
    let middle = 1;
    let near = 2;
    for at in [far, near] {
        fleet[at].stop();
        fleet[at].set("KVDB_P2P_DISCOVERY", "false");
        // A node that stops soon after its start has not saved any addresses yet.
        let saved = fleet[at].path("data/peers");
        if saved.exists() {
            std::fs::remove_file(saved).unwrap();
        }
    }
    // Besides one good seed: a silent listener, a wrong peer id, its own address, a closed port.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();

    let own = fleet[near].peer;
    let known = fleet[middle].peer;
    let addresses = [
        loopback(known),
        loopback(silent.local_addr().unwrap().port()),
        format!("{}/p2p/{}", loopback(known), fleet.ids[far]),
        loopback(own),
        loopback(free_port()),
    ];
    fleet[near].set("KVDB_P2P_BOOTSTRAP", addresses.join(","));
    fleet[near].spawn();
    fleet[far].spawn_with(&[known]);
    fleet.wait_holders(3);
    let peers = wait_for("the peer list", || fleet[near].get("/v1/peers")).json();
    let connected: Vec<&str> = peers["peers"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|peer| peer["peer_id"].as_str())
        .collect();
    assert_eq!(
        connected,
        [fleet.ids[middle].as_str()],
        "they reach each other: {peers}"
    );
    for round in 0..10 {
        for (writer, reader) in [(near, far), (far, near), (middle, near)] {
            let key = format!("/{round}/{writer}");
            let holders = confirm(&fleet, writer, &key);
            assert!(holders.contains(&fleet.ids[middle]), "{holders:?}");
            // Replicated through the middle member.
            wait_ok("the write to replicate", || fleet[reader].read(&key));
        }
    }
    wait_for("relayed heartbeats", || {
        (fleet[near].json("/v1/fleet/members")?["fleet"]["live"] == 3).then_some(())
    });
    let lines = fleet[near].log().lines().count();
    assert!(lines < 200, "{lines} lines of log");
}
