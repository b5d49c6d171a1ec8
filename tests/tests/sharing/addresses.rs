//! A node in several groups tells each only of that group's relays.

use harness::{Node, Process, loopback, program, wait_for};

use super::{peers, run, start, subscribe};

fn known(node: &Node) -> String {
    node.get("/v1/peers").unwrap().text()
}

/// Waits until a node knows an address of the hub that leads through a relay.
#[track_caller]
fn wait_circuit(node: &Node, hub: &Node, relay: &Node) {
    let hub = hub.peer_id();
    let circuit = format!("{}/p2p-circuit", relay.peer_id());
    wait_for("the hub's circuit address", || {
        let all = node.json("/v1/peers").unwrap();
        let mut peers = all["peers"].as_array().unwrap().iter();
        let is_known =
            peers.any(|peer| peer["peer_id"] == hub && peer.to_string().contains(&circuit));
        is_known.then_some(()).ok_or(all)
    });
}

#[track_caller]
fn assert_unaware(node: &Node, other: &Node) {
    let seen = known(node) + &node.log();
    for secret in [other.peer_id(), loopback(other.peer)] {
        assert!(
            !seen.contains(&secret),
            "{secret} is known: {}",
            known(node)
        );
    }
}

/// Restarts a node with an address at which nothing listens. It then dials its peers, and so uses them as relays.
fn hide(node: &mut Node) {
    node.stop();
    start(node.set("KVDB_P2P_ADVERTISE", loopback(harness::free_port())));
}

#[test]
fn peers_on_the_allow_list_learn_no_relay_of_a_ticket_group() {
    let [alice, mut hub, mut bob] = peers();
    hub.set("KVDB_P2P_ALLOW", bob.peer_id());
    bob.set("KVDB_P2P_ALLOW", hub.peer_id());
    bob.stop();
    hide(&mut hub);
    subscribe(&hub, &run(&alice, "share notes"));
    wait_circuit(&alice, &hub, &alice);

    // Bob reserves at the hub, and logs the addresses in its response.
    bob.set("KVDB_LOG", "info,libp2p_swarm=debug,libp2p_kad=debug");
    start(bob.bootstrap(&[hub.peer]));
    wait_circuit(&hub, &bob, &hub);
    assert_unaware(&bob, &alice);
}

#[test]
fn subscriber_learns_only_the_relays_of_its_own_groups() {
    let [alice, mut hub, bob] = peers();
    hide(&mut hub);
    for (issuer, name) in [(&alice, "family"), (&bob, "work")] {
        subscribe(&hub, &run(issuer, &format!("share {name}")));
        wait_circuit(issuer, &hub, issuer);
    }
    for (node, name) in [(&alice, "family"), (&bob, "work")] {
        run(
            node,
            &format!("put /k x --db {name} --require 2 --deadline 1m"),
        );
    }
    assert_unaware(&bob, &alice);
    assert_unaware(&alice, &bob);

    subscribe(&bob, &run(&alice, "share family"));
    wait_circuit(&bob, &hub, &alice);
}

#[test]
fn subscribers_that_cannot_dial_each_other_connect_through_their_groups_relay() {
    let [relay, mut a, mut b] = peers();
    for node in [&mut a, &mut b] {
        hide(node);
        subscribe(node, &run(&relay, "share notes"));
    }
    run(&a, "put /k x --require 3 --deadline 1m");
    assert!(a.counter("connections_relayed") > 0);
}

#[test]
fn newcomers_meet_at_a_dedicated_relay_that_other_groups_do_not_learn() {
    let directory = tempfile::tempdir().unwrap();
    let mut command = harness::command(program());
    command.args(["relay", "--listen", "127.0.0.1:0", "--data-dir"]);
    let mut relay = Process::piped(command.arg(directory.path()));
    let address = relay.read_line().unwrap();
    let [mut issuer, mut a, mut b, mut outsider] = peers();
    // Without owners, the tickets of `a` show which relays it passes on.
    crate::ownerless::found(&mut issuer, "notes");
    crate::ownerless::found(&mut outsider, "work");
    issuer.set("KVDB_P2P_RELAY_ADDRESS", &address);
    for node in [&mut issuer, &mut a, &mut b] {
        hide(node);
    }
    subscribe(&a, &run(&issuer, "share notes"));
    issuer.stop();
    hide(&mut a);
    subscribe(&b, &run(&a, "share notes"));
    hide(&mut b);
    run(&a, "put /k x --require 2 --deadline 1m");

    subscribe(&a, &run(&outsider, "share work"));
    run(&a, "put /k x --db work --require 2 --deadline 1m");
    let ticket = run(&a, "share work");
    let ticket: kvdb_sharing::Ticket = ticket.parse().unwrap();
    let seen = format!(
        "{:?}{}{}",
        ticket.addresses,
        known(&outsider),
        outsider.log()
    );
    assert!(!seen.contains(address.split('/').nth(6).unwrap()), "{seen}");
    let secret = address.trim().rsplit('/').next().unwrap();
    assert!(!(known(&a) + &a.log() + &issuer.log()).contains(secret));
}
