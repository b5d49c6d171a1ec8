//! A removal says what it leaves open.

use harness::wait_for;
use serde_json::json;

use super::moves::short_id;
use super::trash::{fails, pair};
use super::{assert_group, assert_removed, peers, run, start, subscribe};

#[test]
fn removal_names_the_admitted_nodes_and_the_other_databases() {
    let [mut a, x, y, z] = peers();
    crate::ownerless::found(&mut a, "notes");
    subscribe(&x, &run(&a, "share notes"));
    subscribe(&x, &run(&a, "share budget"));
    run(&a, "share diary");
    subscribe(&y, &run(&x, &format!("share notes --peer {}", y.peer_id())));
    subscribe(&z, &run(&y, &format!("share notes --peer {}", z.peer_id())));
    assert_group(&[&a, &x, &y, &z], &[]);
    let admissions = fails(&a, "subscribers notes", 0);
    let is_of_y = |line: &str| {
        let parts = line.split_once("was admitted by");
        parts.is_some_and(|(node, by)| node.contains(&short_id(&y)) && by.contains(&short_id(&x)))
    };
    assert!(admissions.lines().any(is_of_y), "{admissions}");

    let notes = fails(
        &a,
        &format!("subscribers notes --remove {}", x.peer_id()),
        0,
    );
    for (database, node) in [("notes", &y), ("notes", &z), ("budget", &x)] {
        let command = format!("kvdb subscribers {database} --remove {}", node.peer_id());
        assert!(notes.contains(&command), "{notes}");
    }
    assert!(!notes.contains("diary"), "{notes}");

    let root = run(
        &a,
        "token create root --scope read,write,admin --require-tokens",
    );
    let limited = run(
        &a,
        &format!("token create one --scope admin --db notes --token {root}"),
    );
    let peer = x.peer_id();
    let response = run(
        &a,
        &format!("subscribers notes --remove {peer} --json --token {limited}"),
    );
    let response: serde_json::Value = serde_json::from_str(&response).unwrap();
    assert_eq!(response["remaining_access"]["databases"], json!([]));
}

#[test]
fn condition_lasts_until_every_writer_has_heard() {
    let [mut a, mut b] = pair();
    let [x] = peers();
    subscribe(&x, &run(&a, "share notes"));
    assert_group(&[&a, &b, &x], &[]);
    let absent = short_id(&b);
    b.stop();
    run(&a, &format!("subscribers notes --remove {}", x.peer_id()));
    a.stop();
    start(&mut a);
    a.wait_condition("restriction_unheard");
    let notes = fails(&a, "subscribers notes", 0);
    let (_, unaware) = notes.split_once("not heard yet by").unwrap();
    assert!(unaware.contains(&absent), "{notes}");
    start(&mut b);
    wait_for("the condition's end", || {
        a.json("/v1/health").unwrap()["counts"]["restriction_unheard"]
            .as_u64()
            .unwrap_or(0)
            == 0
    });
}

#[test]
fn returning_node_hears_of_merge_before_its_writes_are_set_aside() {
    let [mut a, mut x] = pair();
    let removal = format!("subscribers notes --remove {}", x.peer_id());
    x.stop();
    run(&a, &removal);
    a.stop();
    start(&mut x);
    run(&x, "put /refused x");
    start(&mut a);
    assert_removed(&x);
    assert!(fails(&x, "subscribers notes", 0).contains("--merge"));
    let ticket = run(&a, "share notes");
    assert!(fails(&x, &format!("subscribe {ticket} --timeout 2m"), 0).contains("--merge"));
}
