//! A node founds a new group from its copy, and the others move there.

use std::fs;

use harness::{Node, output, wait_for};

use super::trash::{fails, lost, pair, wait_purged};
use super::{assert_group, assert_removed, peers, run, start, subscribe, subscription};

fn keys(node: &Node) -> String {
    run(node, "ls").replace('\n', " ")
}

fn lost_keys(node: &Node) -> Vec<String> {
    lost(node, "/").into_iter().map(|entry| entry.key).collect()
}

/// The end of a node's peer id, by which messages name it.
pub(super) fn short_id(node: &Node) -> String {
    let id = node.peer_id();
    id[id.len() - 8..].to_owned()
}

/// The stolen owner `x` has removed `a` and deleted both keys. `p` has taken that and written `/later`, whereas `a` has only heard of its removal.
fn takeover() -> [Node; 3] {
    let [mut a, p, x] = peers();
    let ticket = run(&x, "share notes --uses 2");
    subscribe(&p, &ticket);
    subscribe(&a, &ticket);
    for key in ["/1", "/2"] {
        run(&a, &format!("put {key} note --require 3 --deadline 1m"));
    }
    let removal = format!("subscribers notes --remove {}", a.peer_id());
    a.stop();
    run(&x, &removal);
    run(&x, "rm -r / --require 2 --deadline 1m");
    run(&p, "put /later note --require 2 --deadline 1m");
    start(&mut a);
    assert_removed(&a);
    [a, p, x]
}

#[test]
fn removed_node_founds_a_group_that_takes_nothing_from_the_thief() {
    let [a, p, x] = takeover();
    assert!(fails(&a, "share notes", 2).contains("--new-group"));
    assert!(fails(&a, "unsubscribe notes", 2).contains("--new-group"));
    let ticket = run(&a, "share notes --new-group");
    assert!(fails(&p, &format!("subscribe {ticket}"), 2).contains("--leave-group"));
    let refusal = fails(&p, &format!("subscribe {ticket} --leave-group"), 2);
    for part in [&short_id(&x), "this node", "--merge", "--set-aside"] {
        assert!(refusal.contains(part), "{refusal}");
    }
    assert_eq!(keys(&p), "/later");

    let file = output(&mut p.cli(&["dag", "export", "--db=notes"]), "");
    subscribe(&p, &format!("{ticket} --leave-group --set-aside"));
    assert_eq!([keys(&a), keys(&p)], ["/1 /2", "/1 /2"]);
    p.wait_condition("writes_salvaged");
    assert_group(&[&a, &p], &[]);

    // The file ends with a block by a writer of the new group, which builds on the deletes.
    for node in [&a, &p] {
        fs::write(node.path("old.car"), &file.stdout).unwrap();
        fails(node, "dag import old.car", 2);
        assert_eq!(run(node, "get /1"), "note");
    }
    assert_eq!(keys(&x), "/later");
}

#[test]
fn merge_brings_the_deletes_and_the_trash_undoes_them() {
    let [a, p, _x] = takeover();
    let ticket = run(&a, "share notes --new-group");
    subscribe(&p, &format!("{ticket} --leave-group --merge"));
    wait_for("the merged writes", || keys(&a) == "/later");
    assert_eq!(lost_keys(&p), ["/1", "/2"]);
    run(&p, "undo -r / --since 1h --require 2 --deadline 1m");
    assert_eq!(keys(&a), "/1 /2 /later");
}

#[test]
fn old_groups_purge_erases_no_trash_in_the_new_group() {
    let [a, p, x] = takeover();
    output(&mut x.cli(&["purge", "/1", "--db=notes"]), "");
    wait_for("the thief's purge", || lost_keys(&p).is_empty());
    let ticket = run(&p, "share notes --new-group");
    subscribe(&a, &format!("{ticket} --leave-group"));
    assert_group(&[&a, &p], &[]);
    for node in [&a, &p] {
        assert!(fails(node, "purge --status", 3).contains("knows of no purge"));
    }
    assert_eq!(lost_keys(&a), ["/1", "/2"]);
}

#[test]
fn reader_founds_a_group_once_the_only_writer_is_gone() {
    let [mut a, first, second] = peers();
    let ticket = run(&a, "share notes --read-only --uses 2");
    run(&a, "put /1 note");
    subscribe(&first, &ticket);
    subscribe(&second, &ticket);
    a.stop();
    for line in ["put /2 x", "share notes", "unsubscribe notes"] {
        assert!(fails(&first, line, 2).contains("--new-group"), "{line}");
    }
    let ticket = run(&first, "share notes --new-group --read-only");
    subscribe(&second, &format!("{ticket} --leave-group"));
    assert_group(&[&first], &[&second]);
    assert_eq!(run(&second, "get /1"), "note");
}

#[test]
fn failed_founding_changes_nothing() {
    let [a, b] = pair();
    fails(&a, "share notes --new-group --ttl 400d", 2);
    fails(&a, "share absent --new-group", 2);
    assert_group(&[&a, &b], &[]);
}

#[test]
fn move_by_name_is_refused() {
    let [a, b] = pair();
    assert!(fails(&b, "subscribe notes --leave-group", 2).contains("needs that group's ticket"));
    assert_group(&[&a, &b], &[]);
}

#[test]
fn paused_founder_is_told_to_resume() {
    let [a, _b] = pair();
    run(&a, "pause notes");
    assert!(fails(&a, "share notes --new-group", 0).contains("is paused here"));
}

#[test]
fn writes_that_the_other_group_would_accept_cannot_be_set_aside() {
    let [a, b, c] = peers();
    let ticket = run(&a, "share notes --uses 2");
    subscribe(&b, &ticket);
    subscribe(&c, &ticket);
    let new = run(&b, "share notes --new-group");
    subscribe(&c, &format!("{new} --leave-group"));
    run(&b, "put /new x --require 2 --deadline 1m");
    let refusal = fails(
        &c,
        &format!("subscribe {ticket} --leave-group --set-aside"),
        2,
    );
    assert!(refusal.contains(&short_id(&b)), "{refusal}");
    assert_eq!(subscription(&c)["subscribers"].as_array().unwrap().len(), 2);
    assert_eq!(keys(&a), "");
}

#[test]
fn earlier_purges_spare_what_only_the_other_side_of_a_merge_had() {
    let [a, mut b] = peers();
    let ticket = run(&a, "share notes");
    run(&b, "db create notes");
    for (node, key) in [(&a, "/group"), (&b, "/own")] {
        run(node, "put /secret x");
        run(node, "purge /secret --wait 1m");
        run(node, &format!("put {key} x"));
        run(node, &format!("rm {key}"));
    }
    subscribe(&b, &format!("{ticket} --merge"));
    wait_purged(&b);
    b.stop();
    start(&mut b);
    wait_purged(&b);
    assert!(lost_keys(&a).contains(&"/group".to_owned()));
    assert!(lost_keys(&b).contains(&"/own".to_owned()));

    run(&b, "put /3 x --require 2 --deadline 1m");
    run(&a, "purge /3 --wait 1m");
    assert!(lost_keys(&b).is_empty());
}

#[test]
fn node_that_stays_learns_of_a_move_over_a_lasting_connection() {
    let [a, b] = pair();
    subscribe(&b, &run(&a, "share budget"));
    run(&a, "share notes --new-group");
    b.wait_condition("refused");
}

#[test]
fn ticket_of_another_database_with_that_name_is_not_taken_for_a_move() {
    let [a, stranger] = peers();
    run(&a, "share notes");
    run(&a, "put /private x");
    let ticket = run(&stranger, "share notes");
    run(&stranger, "put /other x");
    let refusal = fails(&a, &format!("subscribe {ticket} --leave-group"), 2);
    assert!(
        refusal.contains("another database named notes"),
        "{refusal}"
    );
    assert_eq!([keys(&a), keys(&stranger)], ["/private", "/other"]);
}
