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

/// Checks that `present` acts on a revocation that `absent` signed before it stopped.
fn assert_honours_revocation(present: &Node, absent: &mut Node, bearer: &Node) {
    let lists_write_ticket = || run(present, "tickets notes").contains("right=write");
    let revoked = run(present, "share notes");
    assert!(lists_write_ticket());
    run(absent, &format!("tickets notes --revoke {revoked}"));
    wait_for("the revocation", || !lists_write_ticket());
    absent.stop();
    assert_refused(bearer, &revoked, "was revoked");
    start(absent);
}

#[track_caller]
fn assert_refused(bearer: &Node, ticket: &str, reason: &str) {
    let refused = output(&mut bearer.cli(&["subscribe", ticket]), "");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(2) && error.contains(reason),
        "{refused:?}"
    );
}

#[test]
#[ignore = "needs the binary of a release"]
fn old_and_new_writers_honour_vouchers_and_revocations() {
    let mut old = old_peer();
    let mut new = old_peer();
    let first = run(&old, "share notes");
    subscribe(&new, &first);
    run(&old, &format!("tickets notes --revoke {first}"));
    assert_group(&[&old, &new], &[]);
    let [of_old, of_new] = [&old, &new].map(|it| run(it, "share notes --read-only"));
    upgrade(&mut new);
    assert_group(&[&old, &new], &[]);
    let new_reader = new_peer();
    let old_reader = old_peer();
    assert_honours_revocation(&old, &mut new, &new_reader);
    assert_honours_revocation(&new, &mut old, &old_reader);

    new.stop();
    subscribe(&new_reader, &of_new);
    start(&mut new);
    assert_group(&[&old, &new], &[&new_reader]);
    old.stop();
    subscribe(&old_reader, &of_old);
    old.program = program();
    start(&mut old);
    assert_group(&[&old, &new], &[&new_reader, &old_reader]);
    assert_refused(&new_peer(), &first, "was revoked");
}

#[test]
#[ignore = "needs the binary of a release"]
fn old_node_uses_a_new_ticket_and_is_refused_a_used_one() {
    let owner = new_peer();
    let [first, second] = [old_peer(), old_peer()];
    let ticket = run(&owner, "share notes");
    subscribe(&first, &ticket);
    assert_refused(&second, &ticket, "no longer valid");
    let address = format!(
        "{}/p2p/{}",
        harness::loopback(second.peer),
        second.peer_id()
    );
    subscribe(
        &second,
        &run(&owner, &format!("share notes --peer {address}")),
    );
    assert_group(&[&owner, &first, &second], &[]);
}

#[test]
#[ignore = "needs the binary of a release"]
fn ticket_of_an_old_owner_keeps_admitting_any_number_of_nodes() {
    let mut owner = old_peer();
    let ticket = run(&owner, "share notes --owned");
    let nodes = [new_peer(), new_peer(), new_peer()];
    subscribe(&nodes[0], &ticket);
    upgrade(&mut owner);
    for node in &nodes[1..] {
        subscribe(node, &ticket);
    }
    assert!(run(&owner, "tickets notes").ends_with("uses_left=any"));
    assert_group(&[&owner, &nodes[0], &nodes[1], &nodes[2]], &[]);

    owner.stop();
    owner.program = OldRelease::get().program().into();
    let refused = output(&mut owner.server(&["peer"]), "");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && error.contains("format 8"),
        "{error}"
    );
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
