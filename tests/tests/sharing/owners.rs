//! Only the owner of a group admits, restricts, removes and purges.

use harness::{Node, output, stdout, wait_for};

use super::laptops::named;
use super::trash::{fails, lost};
use super::{assert_group, assert_removed, peers, run, start, subscribe, subscription};

/// The owner and two other writers.
fn owned_group() -> [Node; 3] {
    let owner = named("desktop");
    let [b, c] = peers();
    let ticket = run(&owner, "share notes --uses 2");
    subscribe(&b, &ticket);
    subscribe(&c, &ticket);
    assert_group(&[&owner, &b, &c], &[]);
    [owner, b, c]
}

#[test]
fn other_writers_write_but_do_not_govern() {
    let [owner, b, c] = owned_group();
    assert_eq!(subscription(&b)["owner"], owner.peer_id());
    run(&b, "put /k x");
    let who = format!("only the owner, desktop ({})", owner.peer_id());
    for line in [
        "share notes".to_owned(),
        format!("share notes --peer {}", c.peer_id()),
        format!(
            "tickets notes --revoke {}",
            run(&owner, "share notes --owned")
        ),
        format!("subscribers notes --remove {}", c.peer_id()),
        format!("subscribers notes --read-only {}", owner.peer_id()),
        "purge /k".to_owned(),
    ] {
        let refusal = fails(&b, &line, 2);
        assert!(
            refusal.contains(&who) && refusal.contains("--new-group"),
            "{refusal}"
        );
    }
    assert_eq!(run(&b, "get /k"), "x");
    assert!(fails(&b, "share notes --owned", 2).contains("only the owner"));
    assert!(fails(&owner, "unsubscribe notes", 2).contains("--force"));
    run(&c, "unsubscribe notes");
    run(&owner, "unsubscribe notes --force");
    subscribe(&owner, "notes");
    run(&owner, "purge /k --wait 1m");
}

#[test]
fn removal_travels_through_a_third_node_but_a_purge_waits_for_the_owner() {
    let [mut owner, b, mut c] = owned_group();
    let [x] = peers();
    subscribe(&x, &run(&owner, "share notes"));
    run(&owner, "put /secret x --require 4 --deadline 1m");
    c.stop();
    run(
        &owner,
        &format!("subscribers notes --remove {}", x.peer_id()),
    );
    assert_removed(&x);
    fails(&owner, "purge /secret --wait 1m", 3);
    owner.stop();
    start(&mut c);
    wait_for("the delete", || lost(&c, "/").len() == 1);
    wait_for("the removal", || {
        super::rights(&subscription(&c)).len() == 3
    });
    assert_eq!(lost(&b, "/"), []);
    assert!(fails(&c, "purge --status", 3).contains("knows of no purge"));
    start(&mut owner);
    wait_for("the purge", || lost(&c, "/").is_empty());
}

#[test]
fn restored_owner_gets_its_later_changes_back() {
    let [mut owner, b, c] = owned_group();
    stdout(owner.cli(&["backup"]).arg(owner.path("backup")));
    run(
        &owner,
        &format!("subscribers notes --remove {}", c.peer_id()),
    );
    assert_group(&[&owner, &b], &[]);
    owner.stop();
    std::fs::remove_dir_all(owner.path("data")).unwrap();
    let restore = output(
        &mut owner.cli(&["restore", "backup", "data", "--keep-identity"]),
        "",
    );
    assert!(String::from_utf8_lossy(&restore.stderr).contains("bring a removed subscriber back"));
    start(&mut owner);
    assert_group(&[&owner, &b], &[]);
}

#[test]
fn founder_is_the_owner_and_a_new_group_changes_it() {
    let [a, b] = peers();
    assert!(fails(&a, "share notes", 0).contains("owns the group"));
    assert!(!fails(&a, "share notes", 0).contains("owns the group"));
    subscribe(&b, &run(&a, "share notes"));
    assert_eq!(subscription(&b)["owner"], a.peer_id());
    let ticket = run(&b, "share notes --new-group");
    subscribe(&a, &format!("{ticket} --leave-group"));
    assert_eq!(subscription(&a)["owner"], b.peer_id());
    assert_group(&[&a, &b], &[]);
}
