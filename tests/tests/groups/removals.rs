//! What a restricted node wrote stays out, and everything else keeps spreading.

use super::*;

/// The writers `a`, `b` and `x`, and a reader, all stopped and with the key `1`.
fn stopped_group() -> [Node; 4] {
    form_and_stop(peers(["a", "b", "x", "reader"]))
}

fn stopped_group_without_owner() -> [Node; 4] {
    let mut nodes = peers(["a", "b", "x", "reader"]);
    ownerless::found(&mut nodes[0], "notes");
    form_and_stop(nodes)
}

fn form_and_stop(mut nodes: [Node; 4]) -> [Node; 4] {
    let [a, b, x, reader] = &nodes;
    form(&[a, b, x]);
    subscribe(reader, &ok(a, "share notes --read-only"));
    ok(a, "put /1 x");
    wait_synced(&[a, b, x, reader]);
    nodes.iter_mut().for_each(Node::stop);
    nodes
}

/// Starts a node for some commands, and stops it again.
fn visit(node: &mut Node, lines: &[&str]) {
    start(node);
    for line in lines {
        ok(node, line);
    }
    node.stop();
}

/// `x` was removed, and has since replaced the key `1` with `refused`. Only the reader runs, and has those writes.
fn reader_with_refused_writes() -> [Node; 4] {
    let [mut a, b, mut x, mut reader] = stopped_group();
    visit(&mut a, &["subscribers notes --remove x"]);
    start(&mut reader);
    start(&mut x);
    ok(&x, "rm /1");
    ok(&x, "put /refused x");
    wait_keys(&[&reader], "refused");
    x.stop();
    [a, b, x, reader]
}

#[test]
fn returning_writer_hears_of_a_restriction_before_it_gets_the_refused_delete() {
    let [mut a, mut b, mut x, _] = stopped_group();
    visit(&mut a, &["subscribers notes --read-only x"]);
    start(&mut x);
    ok(&x, "rm /1");
    start(&mut a);
    wait_for("the restriction", || subscription(&x)["right"] == "read");
    a.stop();
    start(&mut b);
    ok(&b, "put /2 x");
    start(&mut a);
    wait_keys(&[&x, &a, &b], "1 2");
}

#[test]
fn reader_says_that_it_has_refused_writes_until_every_writer_has_heard() {
    let [mut a, mut b, _, reader] = reader_with_refused_writes();
    start(&mut a);
    for node in [&reader, &a] {
        wait_advice(node, "refused_writes", "start b (…");
    }
    fails(&reader, "wait --wait 1h", 3, "start b (…");
    ok(&a, "wait --wait 1m");
    // The writers need not be online together.
    a.stop();
    start(&mut b);
    wait_keys(&[&reader, &b], "1");
    fails(&reader, "wait --wait 1m", 3, "kvdb salvage --dismiss");
}

#[test]
fn new_ticket_sets_refused_writes_aside_wherever_they_are() {
    let [mut a, _, mut x, reader] = reader_with_refused_writes();
    start(&mut a);
    wait_advice(&reader, "refused_writes", "start b");
    start(&mut x);
    wait_advice(&x, "removed", "last copy");
    let ticket = ok(&a, "share notes --uses 2");
    subscribe(&x, &ticket);
    assert!(salvaged(&x).contains("/refused"));
    ok(&x, "put /2 x");
    wait_keys(&[&a, &x], "1 2");

    // The reader carries the node's new writes, but its refused ones neither by sync, nor in a file, nor as a writer.
    a.stop();
    ok(&x, "put /3 x");
    wait_keys(&[&reader], "2 3 refused");
    x.stop();
    start(&mut a);
    wait_keys(&[&a], "1 2 3");
    let file = output(&mut reader.cli(&["dag", "export", "--db=notes"]), "");
    fs::write(a.path("all.car"), file.stdout).unwrap();
    fails(&a, "dag import all.car", 2, "was restricted");
    subscribe(&reader, &ticket);
    assert_eq!([keys(&a), keys(&reader)], ["1 2 3", "1 2 3"]);
}

#[test]
fn merge_brings_refused_writes_in() {
    let [mut a, _, mut x, _] = reader_with_refused_writes();
    start(&mut a);
    start(&mut x);
    x.wait_condition("removed");
    ok(
        &x,
        &format!("subscribe {} --merge --no-wait", ok(&a, "share notes")),
    );
    wait_keys(&[&a, &x], "refused");
}

#[test]
fn reader_carries_writes_between_writers_after_a_removal() {
    let [mut a, mut b, mut x, mut reader] = stopped_group();
    visit(&mut a, &["subscribers notes --remove x"]);
    for node in [&mut b, &mut x, &mut reader] {
        start(node);
    }
    // Several frames precede the block that builds on them.
    for _ in 0..4 {
        ok(
            &x,
            &format!("put /2 {} --require 2 --deadline 1m", "x".repeat(100_000)),
        );
    }
    ok(&b, "put /3 x");
    ok(&x, "put /4 x --require 2 --deadline 1m");
    wait_keys(&[&reader], "1 2 3 4");
    x.stop();
    b.stop();
    start(&mut a);
    wait_keys(&[&a], "1 2 3");
    a.stop();

    // No block builds on the last write, but a writer has accepted it.
    start(&mut b);
    wait_for("the writer's cutoff", || {
        subscription(&reader)["refused_blocks"] == 0
    });
    b.stop();
    start(&mut a);
    wait_keys(&[&a], "1 2 3 4");
}

#[test]
fn purge_behind_a_reader_says_that_two_writers_must_meet() {
    let [mut a, mut b, _, mut reader] = stopped_group();
    start(&mut a);
    start(&mut reader);
    assert!(
        a.request("POST", &format!("{NOTES}/purge?key=/1"), "")
            .unwrap()
            .status
            < 300
    );
    wait_for("the purge", || {
        reader.json(NOTES).unwrap()["history_bytes"] == 0
    });
    a.stop();
    start(&mut b);
    for node in [&b, &reader] {
        wait_advice(node, "writers_must_meet", "two writers must meet");
    }
    start(&mut a);
    wait_keys(&[&b], "");
}

#[test]
fn readmission_does_not_cancel_a_removal_that_it_has_not_seen() {
    let [mut a, mut b, mut x, _] = stopped_group_without_owner();
    start(&mut a);
    ok(&a, "subscribers notes --remove x");
    start(&mut x);
    x.wait_condition("removed");
    subscribe(&x, &ok(&a, "share notes"));
    a.stop();
    x.stop();
    start(&mut b);
    ok(&b, "subscribers notes --remove x");
    ok(&b, "put /2 x");
    start(&mut a);
    wait_keys(&[&a], "1 2");
    start(&mut x);
    wait_for("the removal", || subscription(&x)["right"] == "removed");
    assert_eq!(keys(&x), "1");
    subscribe(&x, &ok(&a, "share notes"));
    ok(&x, "put /3 x --require 3 --deadline 1m");
}

#[test]
fn writer_reports_a_removal_that_only_a_reader_had_heard_of() {
    let [mut a, mut b, _, mut reader] = stopped_group_without_owner();
    start(&mut reader);
    start(&mut a);
    ok(&a, "subscribers notes --remove x");
    wait_synced(&[&a, &reader]);
    a.kill();
    reader.stop();
    start(&mut b);
    ok(&b, "subscribers notes --remove a");
    start(&mut reader);
    wait_advice(&b, "refused_restriction", "x (…");
    ok(&b, "subscribers notes --remove x");
    wait_for("the condition's end", || {
        !b.json("/v1/health")
            .unwrap()
            .to_string()
            .contains("refused_restriction")
    });
}

#[test]
fn writer_stays_in_an_empty_database_until_another_has_heard_of_its_change() {
    let [mut a, mut b, mut x] = peers(["a", "b", "x"]);
    ownerless::found(&mut a, "notes");
    form(&[&a, &b, &x]);
    b.stop();
    a.stop();
    ok(
        &x,
        &format!("tickets notes --revoke {}", ok(&x, "share notes")),
    );
    fails(&x, "unsubscribe notes", 2, "no other writer");
    x.stop();
    start(&mut a);
    ok(&a, "subscribers notes --remove x");
    fails(&a, "unsubscribe notes", 2, "no other writer");
    start(&mut b);
    wait_synced(&[&a, &b]);
    ok(&a, "unsubscribe notes");
}
