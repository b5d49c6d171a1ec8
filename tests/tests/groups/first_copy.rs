//! A newcomer gets no value that was deleted before it joined.

use harness::OldRelease;

use super::*;
use crate::purge::on_disk;

/// Incompressible, so that a search of the files finds it.
const PASSWORD: &str = "u9Qe2vXk7LrT0bZp4NwYc8HsJ1mAf6GdRi3KoE5xVtBq_lWzMyCnPaDhSgUjOF";

/// Puts and deletes the password. A large history has over 64 KiB.
fn delete_password(node: &Node, is_large: bool) {
    ok(node, &format!("put /password {PASSWORD}"));
    ok(node, "rm /password");
    let bytes = if is_large { 40_000 } else { 1 };
    for _ in 0..3 {
        ok(node, &format!("put /kept {}", "x".repeat(bytes)));
    }
    assert!(on_disk(&node.path("data"), PASSWORD.as_bytes()));
}

#[track_caller]
fn assert_lacks_password(node: &mut Node, has_trash: bool) {
    assert_eq!(keys(node), "kept");
    if has_trash {
        let trash = ok(node, "trash --json");
        assert!(!trash.contains("/password"), "{trash}");
    }
    assert_eq!(node.json(NOTES).unwrap()["history_bytes"], 0);
    node.stop();
    assert!(!on_disk(&node.path("data"), PASSWORD.as_bytes()));
}

/// The newcomer runs `program`, and meets a writer and a reader that both have the history.
fn assert_subscriber_lacks_password(flags: &str, program: &std::path::Path) {
    for is_large in [false, true] {
        for is_other_off in [false, true] {
            let [a, mut b, reader] = peers(["a", "b", "reader"]);
            form(&[&a, &b]);
            subscribe(&reader, &ok(&a, "share notes --read-only"));
            wait_synced(&[&a, &b, &reader]);
            if is_other_off {
                b.stop();
            }
            delete_password(&a, is_large);
            wait_synced(&[&a, &reader]);
            let [mut newcomer] = named(["newcomer"]);
            newcomer.program = program.into();
            start(&mut newcomer);
            subscribe(&newcomer, &ok(&a, &format!("share notes{flags}")));
            ok(&newcomer, "wait --wait 1m");
            ok(&a, "wait --wait 1m");
            wait_synced(&[&a, &reader, &newcomer]);
            assert_lacks_password(&mut newcomer, true);
        }
    }
}

#[test]
fn new_writer_gets_no_deleted_value() {
    assert_subscriber_lacks_password("", &program());
}

#[test]
fn new_reader_gets_no_deleted_value() {
    assert_subscriber_lacks_password(" --read-only", &program());
}

#[test]
#[ignore = "needs the binary of a release"]
fn new_subscriber_of_the_last_release_gets_no_deleted_value() {
    for flags in ["", " --read-only"] {
        assert_subscriber_lacks_password(flags, OldRelease::get().program());
    }
}

#[test]
#[ignore = "needs the binary of a release"]
fn new_reader_catches_up_with_a_writer_of_the_last_release() {
    let mut nodes = named(["a", "b", "reader"]);
    nodes[0].program = OldRelease::get().program().into();
    nodes.iter_mut().for_each(start);
    let [a, mut b, reader] = nodes;
    subscribe(&b, &ok(&a, "share notes"));
    wait_synced(&[&a, &b]);
    b.stop();
    delete_password(&a, true);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    ok(&a, "put /later x");
    ok(&a, "wait --wait 1m");
    assert_eq!(keys(&reader), "kept later");
}

#[test]
fn subscriber_that_merges_gets_no_deleted_value_and_sends_its_own_as_blocks() {
    let [a, mut b] = peers(["a", "b"]);
    let ticket = ok(&a, "share notes");
    delete_password(&a, false);
    ok(&b, "db create notes");
    ok(&b, "put /own x");
    subscribe(&b, &format!("{ticket} --merge"));
    wait_keys(&[&a, &b], "kept own");
    assert!(!a.log().contains("requesting snapshot"));
    b.stop();
    assert!(!on_disk(&b.path("data"), PASSWORD.as_bytes()));
}

#[test]
fn readmitted_subscriber_gets_no_value_that_was_deleted_while_it_was_removed() {
    for is_off in [false, true] {
        let [a, mut b] = peers(["a", "b"]);
        form(&[&a, &b]);
        ok(&a, "put /kept x --require 2 --deadline 1m");
        if is_off {
            b.stop();
        }
        ok(&a, "subscribers notes --remove b");
        delete_password(&a, false);
        if is_off {
            start(&mut b);
        }
        subscribe(&b, &ok(&a, "share notes"));
        assert!(!ok(&b, "trash --json").contains("/password"));
        b.stop();
        assert!(!on_disk(&b.path("data"), PASSWORD.as_bytes()));
    }
}

#[test]
fn node_gets_no_deleted_value_that_its_admitter_had_not_received() {
    for is_readmitted in [false, true] {
        let [mut a, mut b, mut late] = peers(["a", "b", "late"]);
        form(&[&a, &b]);
        if is_readmitted {
            subscribe(&late, &ok(&a, "share notes"));
            ok(&a, "put /kept x --require 3 --deadline 1m");
            wait_seen(&b, &late, |_| true);
            ok(&a, "subscribers notes --remove late");
            wait_for("the removal", || {
                !subscription(&b).to_string().contains(r#""name":"late""#)
            });
        }
        a.stop();
        delete_password(&b, false);
        ok(&b, "put /last x");
        b.stop();
        start(&mut a);
        subscribe(&late, &ok(&a, "share notes"));
        start(&mut b);
        wait_keys(&[&late], "kept last");
        late.stop();
        assert!(!on_disk(&late.path("data"), PASSWORD.as_bytes()));
    }
}

#[test]
fn rows_of_another_newcomer_are_no_first_copy() {
    let [mut a, mut writing, mut empty] = peers(["a", "writing", "empty"]);
    ok(&a, "share notes");
    delete_password(&a, false);
    let ids = [&writing, &empty].map(Node::peer_id);
    writing.stop();
    empty.stop();
    let tickets = ids.map(|id| ok(&a, &format!("share notes --peer {id}")));
    a.stop();
    for (node, ticket) in [&mut writing, &mut empty].into_iter().zip(tickets) {
        start(node);
        ok(node, &format!("subscribe {ticket} --no-wait"));
    }
    ok(&writing, "put /own x");
    ok(
        &empty,
        &format!("peers --dial {}", harness::loopback(writing.peer)),
    );
    wait_keys(&[&empty], "own");
    start(&mut a);
    for node in [&mut writing, &mut empty] {
        ok(
            &a,
            &format!("peers --dial {}", harness::loopback(node.peer)),
        );
        wait_keys(&[node], "kept own");
        node.stop();
        assert!(!on_disk(&node.path("data"), PASSWORD.as_bytes()));
    }
}

#[test]
fn subscriber_that_left_an_empty_group_gets_no_deleted_value_at_its_return() {
    let [a, mut b] = peers(["a", "b"]);
    form(&[&a, &b]);
    ok(&b, "unsubscribe notes");
    delete_password(&a, false);
    subscribe(&b, "notes");
    wait_keys(&[&b], "kept");
    assert_lacks_password(&mut b, true);
}

#[test]
fn new_edge_replica_gets_no_deleted_value() {
    for is_large in [false, true] {
        let mut member = Node::new(program());
        member.spawn_command(&mut member.server(&["up"]));
        member.wait_ready();
        ok(&member, "db create notes");
        delete_password(&member, is_large);
        let grants = [
            "",
            " --read-only",
            " --writable notes:/shop --site shop",
            " --writable notes:/shop --site shop",
        ];
        // The first two replicas are off when the later ones join, and the last meets the other of its site.
        let mut replicas = grants.map(|grant| {
            let token = ok(&member, &format!("invite --replica notes{grant}"));
            let mut replica = Node::new(program());
            replica.spawn_command(&mut replica.server(&["up", "--join", &token]));
            replica.wait_ready();
            wait_keys(&[&replica], "kept");
            if !grant.contains("--site") {
                assert_lacks_password(&mut replica, false);
            }
            replica
        });
        for replica in &mut replicas[2..] {
            assert_lacks_password(replica, false);
        }
    }
}

#[test]
fn returning_subscriber_waits_for_a_writer_and_says_so() {
    let [mut a, mut b, reader] = peers(["a", "b", "reader"]);
    form(&[&a, &b]);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &reader]);
    ok(&b, "unsubscribe notes");
    delete_password(&a, false);
    wait_synced(&[&a, &reader]);
    a.stop();
    ok(&b, "subscribe notes --no-wait");
    wait_advice(&b, "writers_must_meet", "waits for the first values");
    fails(&b, "wait --wait 1m", 3, "so run a (…");
    start(&mut a);
    wait_keys(&[&b], "kept");
    assert_lacks_password(&mut b, true);
}
