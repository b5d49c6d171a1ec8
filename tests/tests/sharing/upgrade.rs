//! A ticket group is upgraded one node at a time. `make compat-upgrade` names the old release in `KVDB_OLD_BINARY`; without that,
//! this is a rolling restart.

use std::path::PathBuf;

use harness::{Node, output, program};

use super::{assert_group, assert_removed, run, start, subscribe};

fn old_peer() -> Node {
    let mut node =
        Node::new(std::env::var_os("KVDB_OLD_BINARY").map_or_else(program, PathBuf::from));
    start(&mut node);
    node
}

fn upgrade(node: &mut Node) {
    node.stop();
    node.program = program();
    start(node);
}

fn restrict(writer: &Node, flag: &str, node: &Node) {
    run(
        writer,
        &format!("subscribers notes {flag} {}", node.peer_id()),
    );
}

/// Two writers, a reader and a removed node, all of the old release.
fn old_group() -> [Node; 4] {
    let nodes = std::array::from_fn(|_| old_peer());
    let [first, second, reader, removed] = &nodes;
    let ticket = run(first, "share notes");
    subscribe(second, &ticket);
    subscribe(removed, &ticket);
    subscribe(reader, &run(first, "share notes --read-only"));
    assert_group(&[first, second, removed], &[reader]);
    restrict(first, "--remove", removed);
    assert_group(&[first, second], &[reader]);
    assert_removed(removed);
    nodes
}

/// A restriction would void the ticket, so those have their own tests.
#[test]
#[ignore = "slow"]
fn writes_flow_and_an_old_ticket_admits_after_each_step() {
    let mut nodes = old_group();
    let (ticket, kept) = (run(&nodes[0], "share notes"), run(&nodes[3], "ls"));
    let mut newcomers = Vec::new();
    // A new node joins through the old issuer, and then both kinds through the upgraded one.
    for (at, is_newcomer_old) in [(2, false), (0, true), (3, false), (1, true)] {
        upgrade(&mut nodes[at]);
        let mut newcomer = old_peer();
        if !is_newcomer_old {
            upgrade(&mut newcomer);
        }
        subscribe(&newcomer, &ticket);
        assert_eq!(run(&newcomer, "ls"), run(&nodes[0], "ls"));
        newcomers.push(newcomer);
        let writers: Vec<_> = nodes[..2].iter().chain(&newcomers).collect();
        assert_group(&writers, &[&nodes[2]]);
        assert_removed(&nodes[3]);
        assert_eq!(run(&nodes[3], "ls"), kept);
        let note = output(&mut nodes[2].cli(&["subscribers", "notes"]), "").stderr;
        let (note, last) = (String::from_utf8_lossy(&note), newcomers.last().unwrap());
        let id = last.peer_id();
        let is_named = note.contains("still on kvdb 0.6.0") && note.contains(&id[id.len() - 8..]);
        assert_eq!(is_named, last.program != program(), "{note}");
    }
}

/// After each step, each writer undoes the other's restrictions. The next step finds the fourth node removed again.
fn change_rights_while_upgrading(order: [usize; 4]) {
    let mut nodes = old_group();
    for at in order {
        upgrade(&mut nodes[at]);
        let [first, second, reader, node] = &nodes;
        assert_group(&[first, second], &[reader]);
        assert_removed(node);
        let is_upgraded = |it: &Node| it.program == program();
        if [first, second, reader].into_iter().all(is_upgraded) && !is_upgraded(node) {
            // Tickets now name other writers, and release 0.6.0 cannot read those.
            let refused = output(
                &mut node.cli(&["subscribe", &run(first, "share notes")]),
                "",
            );
            assert_eq!(refused.status.code(), Some(2));
            continue;
        }
        for (admits, restricts) in [(second, first), (first, second)] {
            subscribe(node, &run(admits, "share notes"));
            assert_group(&[first, second, node], &[reader]);
            restrict(restricts, "--read-only", node);
            assert_group(&[first, second], &[reader, node]);
            subscribe(node, &run(admits, "share notes"));
            assert_group(&[first, second, node], &[reader]);
            let kept = run(node, "ls");
            restrict(admits, "--remove", node);
            assert_group(&[first, second], &[reader]);
            assert_removed(node);
            assert_eq!(run(node, "ls"), kept);
        }
    }
}

#[test]
#[ignore = "slow"]
fn restrictions_and_readmissions_spread_if_the_writers_are_upgraded_first() {
    change_rights_while_upgrading([0, 1, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn restrictions_and_readmissions_spread_if_the_writers_are_upgraded_last() {
    change_rights_while_upgrading([3, 2, 1, 0]);
}
