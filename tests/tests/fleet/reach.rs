//! How members reach each other: starts at the same moment, addresses that are gone, lead nowhere or to somebody else.

use std::net::TcpListener;

use super::{Fleet, QUICK, Times, request, wait_for};

/// Waits until a member has written down where it reached all others.
fn wait_remembered(fleet: &Fleet, at: usize) {
    let file = fleet.nodes[at].dir.path().join("data/peers");
    let others = || fleet.ids.iter().filter(|id| **id != fleet.ids[at]);
    wait_for("the others are remembered", || {
        let text = std::fs::read_to_string(&file).ok()?;
        others().all(|id| text.contains(id)).then_some(())
    });
}

/// A write that two have on disk.
fn confirm(fleet: &Fleet, at: usize, key: &str) -> Vec<String> {
    let query = "?durability=require(2)";
    wait_for(key, || {
        fleet
            .put(at, key, key, query)
            .filter(|answer| answer.status == 200)
    })
    .holders()
}

#[test]
fn c04_c05_members_that_start_at_the_same_moment_find_each_other_without_being_told_where() {
    let mut fleet = Fleet::start(3, 3, QUICK);
    for round in 0..3 {
        (0..3).for_each(|at| wait_remembered(&fleet, at));
        fleet.nodes.iter_mut().for_each(crate::cluster::Node::kill);
        // Nobody is configured: each dials all others as it remembers them.
        fleet.nodes.iter_mut().for_each(|node| node.spawn(&[]));
        fleet.wait_holders(3);
        for at in 0..3 {
            confirm(&fleet, at, &format!("/{round}/{at}"));
        }
    }
}

#[test]
fn c08_a_database_that_is_written_to_while_it_is_made_loses_nothing() {
    let fleet = Fleet::start(3, 2, QUICK);
    let ports: Vec<u16> = fleet.nodes.iter().map(|node| node.http).collect();
    for number in 0..12 {
        let path = format!("/v1/databases/new-{number}");
        std::thread::scope(|scope| {
            for port in &ports {
                let key = format!("{path}/keys/by/{port}?durability=require(2)&deadline_ms=20000");
                scope.spawn(move || {
                    wait_for("a confirmed write", || {
                        request(*port, "PUT", &key, "", b"v").filter(|a| a.status == 200)
                    })
                });
            }
            // Two make it at once.
            for port in &ports[..2] {
                let made = || {
                    request(*port, "PUT", &path, "", b"")
                        .filter(|answer| [200, 201].contains(&answer.status))
                };
                scope.spawn(move || wait_for("it is made", made));
            }
        });
        for (asked, written) in ports
            .iter()
            .flat_map(|asked| ports.iter().map(move |written| (*asked, written)))
        {
            let key = format!("{path}/keys/by/{written}?confirmed=true");
            let read = wait_for("an answer", || {
                request(asked, "GET", &key, "", &[]).filter(|answer| answer.status != 503)
            });
            assert_eq!(
                (read.status, read.body.as_str()),
                (200, "v"),
                "{key} at {asked}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn g09_c09_a_member_that_is_not_reached_and_addresses_that_lead_nowhere_hold_up_nobody() {
    // Two of them hear of each other only by asking the third, and that not before half of this time is over.
    let mut fleet = Fleet::start(
        3,
        3,
        Times {
            dead: 5_000,
            ..QUICK
        },
    );
    let (far, middle, near) = (0, 1, 2);
    for at in [far, near] {
        assert_eq!(fleet.nodes[at].stop(), Some(0), "{}", fleet.nodes[at].log());
        fleet.nodes[at]
            .env
            .push(("KVDB_P2P_DISCOVERY", "false".into()));
        // A node that stops soon after its start has not saved any addresses yet.
        let saved = fleet.nodes[at].dir.path().join("data/peers");
        if saved.exists() {
            std::fs::remove_file(saved).unwrap();
        }
    }
    // Where the far one should be, somebody takes connections and never says a word; another address is this node's own, one
    // leads to another member, one to nobody.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = |port: u16| format!("/ip4/127.0.0.1/tcp/{port}");
    let (own, known) = (fleet.nodes[near].peer, fleet.nodes[middle].peer);
    let addresses = [
        port(known),
        port(silent.local_addr().unwrap().port()),
        format!("{}/p2p/{}", port(known), fleet.ids[far]),
        port(own),
        port(crate::cluster::free_port()),
    ];
    fleet.nodes[near]
        .env
        .push(("KVDB_P2P_BOOTSTRAP", addresses.join(",").into()));
    fleet.nodes[near].spawn(&[]);
    fleet.nodes[far].spawn(&[known]);
    fleet.wait_holders(3);
    let peers = wait_for("its peers", || fleet.ask(near, "GET", "/v1/peers", &[])).json();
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
            // By way of the one in the middle.
            wait_for("it arrives", || {
                fleet
                    .get(reader, &key)
                    .filter(|answer| answer.status == 200)
            });
        }
    }
    wait_for(
        "the far one is heard of through the one in the middle",
        || {
            (fleet.ask(near, "GET", "/v1/fleet/members", &[])?.json()["fleet"]["live"] == 3)
                .then_some(())
        },
    );
    let lines = fleet.nodes[near].log().lines().count();
    assert!(lines < 200, "{lines} lines of log");
}
