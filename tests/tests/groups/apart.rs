//! Devices that are never on together.

use std::time::Duration;

use harness::OldRelease;

use super::*;

#[test]
fn new_reader_carries_later_writes_even_if_it_was_off_at_the_first() {
    for is_empty in [false, true] {
        let [mut a, mut b, mut hub] = peers(["a", "b", "hub"]);
        form(&[&a, &b]);
        if !is_empty {
            ok(&a, "put /1 x --require 2 --deadline 1m");
        }
        b.stop();
        subscribe(&hub, &ok(&a, "share notes --read-only"));
        hub.stop();
        for key in 1..=3 {
            ok(&a, &format!("put /{key} {}", "x".repeat(40_000)));
        }
        a.stop();
        start(&mut a);
        start(&mut hub);
        wait_synced(&[&a, &hub]);
        a.stop();
        hub.stop();
        start(&mut hub);
        start(&mut b);
        wait_keys(&[&b], "1 2 3");
        ok(&hub, "verify");
    }
}

#[test]
fn reader_carries_the_first_write_of_a_writer_that_had_not_heard_of_it() {
    let [mut a, mut b, mut hub] = peers(["a", "b", "hub"]);
    form(&[&a, &b]);
    b.stop();
    subscribe(&hub, &ok(&a, "share notes --read-only"));
    a.stop();
    hub.stop();
    start(&mut b);
    ok(&b, "put /1 x");
    start(&mut hub);
    wait_keys(&[&hub], "1");
    b.stop();
    start(&mut a);
    wait_keys(&[&a], "1");
}

#[test]
#[ignore = "needs the binary of a release"]
fn upgraded_reader_carries_writes_to_a_writer_of_the_last_release_whose_copy_is_empty() {
    let mut nodes = named(["a", "b", "hub"]);
    for node in &mut nodes {
        node.program = OldRelease::get().program().into();
        start(node);
    }
    let [mut a, mut b, mut hub] = nodes;
    subscribe(&b, &ok(&a, "share notes"));
    subscribe(&hub, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &hub]);
    b.stop();
    ok(&a, "put /1 x");
    wait_keys(&[&hub], "1");
    a.stop();
    hub.stop();
    hub.program = program();
    start(&mut hub);
    start(&mut b);
    wait_keys(&[&b], "1");
}

#[test]
fn reader_carries_writes_to_a_node_whose_first_copy_lacked_all_of_its_admitters_blocks() {
    let [mut a, mut b, mut c, hub] = peers(["a", "b", "c", "hub"]);
    form(&[&a, &b]);
    subscribe(&hub, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &hub]);
    ok(&a, "pause notes");
    ok(&a, "put /lost x");
    ok(
        &c,
        &format!("subscribe {} --no-wait", ok(&a, "share notes")),
    );
    a.kill();
    ok(&b, "put /1 x");
    wait_keys(&[&c], "1");
    wait_synced(&[&b, &c, &hub]);
    c.stop();
    ok(&b, "put /2 x");
    wait_keys(&[&hub], "1 2");
    b.stop();
    start(&mut c);
    wait_keys(&[&c], "1 2");
}

#[test]
fn status_names_both_writers_if_one_lacks_a_write_from_before_the_reader() {
    let [mut a, mut b, mut hub] = peers(["a", "b", "hub"]);
    form(&[&a, &b]);
    ok(&a, "put /1 x --require 2 --deadline 1m");
    b.stop();
    ok(&a, "put /2 x");
    subscribe(&hub, &ok(&a, "share notes --read-only"));
    a.stop();
    let assert_names = |node: &Node, behind: &str| {
        wait_advice(
            node,
            "writers_must_meet",
            "two writers must meet once, so run a (…",
        );
        wait_advice(node, "writers_must_meet", &format!(") while {behind}"));
    };
    start(&mut b);
    assert_names(&b, "this node");
    assert_names(&hub, "b (…");
    b.stop();
    wait_advice(&hub, "writers_must_meet", "is absent");
    assert_names(&hub, "b (…");
    hub.stop();
    start(&mut a);
    start(&mut b);
    wait_keys(&[&b], "1 2");
}

#[test]
fn subscribers_that_sync_in_turns_free_expired_values_and_keep_a_renewal() {
    let mut nodes = named(["a", "b", "c"]);
    for node in &mut nodes {
        start(node.set("KVDB_EXPIRY_GRACE_SECONDS", "1"));
    }
    let [a, mut b, mut c] = nodes;
    form(&[&a, &b, &c]);
    b.stop();
    ok(&a, "put /renewed x --ttl 5s --require 2 --deadline 1m");
    ok(&c, "pause notes");
    ok(&c, "touch /renewed --ttl 1h");
    c.stop();
    for key in 0..10 {
        ok(&a, &format!("put /brief/{key} x --ttl 5s"));
    }
    wait_keys(&[&a], "");
    a.wait_log("keeping expired values");
    let stored = || a.json(NOTES).unwrap()["keys"].take();
    assert_eq!(stored(), 11);
    wait_for("the deletion", || {
        for node in [&mut b, &mut c] {
            start(node);
            subscribe(node, "notes");
            wait_seen(&a, node, |it| it["link"] == "connected");
            // The length of a short visit.
            std::thread::sleep(Duration::from_secs(1));
            node.stop();
        }
        (stored().as_u64() <= Some(1)).then_some(()).ok_or(stored())
    });
    assert_eq!(ok(&a, "get /renewed"), "x");
}

#[test]
fn renewal_follows_its_value_into_a_new_group() {
    let mut nodes = named(["a", "b"]);
    for node in &mut nodes {
        start(node.set("KVDB_EXPIRY_GRACE_SECONDS", "1"));
    }
    let [a, b] = nodes;
    form(&[&a, &b]);
    ok(&a, "put /renewed x --ttl 10s --require 2 --deadline 1m");
    ok(&a, "pause notes");
    ok(&b, "touch /renewed --ttl 1h");
    let ticket = ok(&a, "share notes --new-group");
    subscribe(&a, "notes");
    // A cleanup pass that has deleted this value has seen the other one expired too.
    ok(&a, "db create clock");
    ok(&a, "put /later x --ttl 12s --db clock");
    wait_for("a cleanup pass", || {
        a.json("/v1/databases/clock").unwrap()["keys"] == 0
    });
    subscribe(&b, &format!("{ticket} --leave-group --merge"));
    wait_keys(&[&a, &b], "renewed");
}
