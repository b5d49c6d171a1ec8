//! A ticket group is upgraded one node at a time, from the [`OldRelease`].

use harness::{Node, OldRelease, output, program, wait_for};

use super::{assert_group, assert_removed, run, start, subscribe};

fn old_peer() -> Node {
    let mut node = Node::new(OldRelease::get().program());
    start(&mut node);
    node
}

fn new_peer() -> Node {
    let mut node = Node::new(program());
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
#[ignore = "needs the binary of a release"]
fn writes_flow_and_an_old_ticket_admits_after_each_step() {
    let mut nodes = old_group();
    let ticket = run(&nodes[0], "share notes");
    let kept = run(&nodes[3], "ls");
    let mut newcomers = Vec::new();
    // A new node joins through the old issuer, and then both kinds through the upgraded one.
    for (at, is_newcomer_old) in [(2, false), (0, true), (3, false), (1, true)] {
        upgrade(&mut nodes[at]);
        let newcomer = if is_newcomer_old {
            old_peer()
        } else {
            new_peer()
        };
        subscribe(&newcomer, &ticket);
        assert_eq!(run(&newcomer, "ls"), run(&nodes[0], "ls"));
        newcomers.push(newcomer);
        let writers: Vec<_> = nodes[..2].iter().chain(&newcomers).collect();
        assert_group(&writers, &[&nodes[2]]);
        assert_removed(&nodes[3]);
        assert_eq!(run(&nodes[3], "ls"), kept);
    }
}

/// Checks that `present` acts on a revocation and a voucher that `absent` signed before it stopped. The bearer becomes a reader.
fn stand_in(present: &Node, absent: &mut Node, bearer: &Node) {
    let lists_write_ticket = || run(present, "tickets notes").contains("right=write");
    let revoked = run(present, "share notes");
    assert!(lists_write_ticket());
    run(absent, &format!("tickets notes --revoke {revoked}"));
    wait_for("the revocation", || !lists_write_ticket());
    let valid = run(absent, "share notes --read-only");
    absent.stop();
    assert_revoked(bearer, &revoked);
    subscribe(bearer, &valid);
    start(absent);
}

#[track_caller]
fn assert_revoked(bearer: &Node, ticket: &str) {
    let refused = output(&mut bearer.cli(&["subscribe", ticket]), "");
    assert!(
        format!("{refused:?}").contains("was revoked"),
        "{refused:?}"
    );
}

#[test]
#[ignore = "needs the binary of a release"]
fn old_and_new_writers_honour_each_others_vouchers_and_revocations() {
    let mut old = old_peer();
    let mut new = old_peer();
    let first = run(&old, "share notes");
    subscribe(&new, &first);
    run(&old, &format!("tickets notes --revoke {first}"));
    upgrade(&mut new);
    assert_group(&[&old, &new], &[]);
    let new_reader = new_peer();
    stand_in(&old, &mut new, &new_reader);
    assert_group(&[&old, &new], &[&new_reader]);
    let old_reader = old_peer();
    stand_in(&new, &mut old, &old_reader);
    assert_group(&[&old, &new], &[&new_reader, &old_reader]);

    upgrade(&mut old);
    assert_revoked(&new_peer(), &first);
}

/// After each step, each writer undoes the other's restrictions. The next step finds the fourth node removed again.
fn change_rights_while_upgrading(order: [usize; 4]) {
    let mut nodes = old_group();
    for at in order {
        upgrade(&mut nodes[at]);
        let [first, second, reader, node] = &nodes;
        assert_group(&[first, second], &[reader]);
        assert_removed(node);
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
#[ignore = "needs the binary of a release"]
fn restrictions_and_readmissions_spread_if_the_writers_are_upgraded_first() {
    change_rights_while_upgrading([0, 1, 2, 3]);
}

#[test]
#[ignore = "needs the binary of a release"]
fn restrictions_and_readmissions_spread_if_the_writers_are_upgraded_last() {
    change_rights_while_upgrading([3, 2, 1, 0]);
}
