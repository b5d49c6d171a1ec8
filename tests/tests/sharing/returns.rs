//! Nodes that unsubscribe and return.

use harness::{Node, wait_for};

use super::{assert_group, peers, run, start, subscribe, subscription};

#[test]
fn writers_that_each_believe_the_other_has_left_meet_again() {
    let [mut hub, mut a, mut b] = peers();
    crate::ownerless::found(&mut hub, "notes");
    let ticket = run(&hub, "share notes --uses 2");
    subscribe(&a, &ticket);
    subscribe(&b, &ticket);
    assert_group(&[&hub, &a, &b], &[]);

    run(&a, "unsubscribe notes");
    wait_for("the departure of a", || has_left(&b, &a));
    a.stop();
    run(&b, "unsubscribe notes");
    wait_for("the departure of b", || has_left(&hub, &b));
    b.stop();

    start(&mut a);
    subscribe(&a, "notes");
    run(&a, "put /from-a x --require 2 --deadline 1m");
    run(&a, &format!("subscribers notes --remove {}", hub.peer_id()));
    hub.stop();
    // A restart must not end the search.
    a.stop();
    start(&mut a);
    start(&mut b);
    subscribe(&b, "notes");
    assert_group(&[&a, &b], &[]);
    assert_eq!(run(&b, "get /from-a"), "x");
}

fn has_left(viewer: &Node, node: &Node) -> bool {
    let subscription = subscription(viewer);
    let mut all = subscription["subscribers"].as_array().unwrap().iter();
    all.any(|entry| entry["peer_id"] == node.peer_id() && entry["state"] == "left")
}
