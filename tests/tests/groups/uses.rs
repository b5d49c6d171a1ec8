//! A ticket admits one node, unless its issuer has asked for more.

use super::last_copy::{back_up, restore};
use super::*;

#[track_caller]
fn assert_gets_nothing(node: &Node, ticket: &str, reason: &str) {
    fails(node, &format!("subscribe {ticket}"), 2, reason);
    assert_eq!(node.get(NOTES).unwrap().code(), "database_not_found");
}

#[test]
fn used_ticket_admits_only_its_first_bearer_also_after_kills() {
    let [mut a, mut laptop, finder] = peers(["a", "laptop", "finder"]);
    let ticket = ok(&a, "share notes");
    ok(&a, "put /1 x");
    assert!(ok(&a, "tickets notes").ends_with("uses_left=1"));
    back_up(&laptop);
    subscribe(&laptop, &ticket);
    a.kill();
    start(&mut a);
    assert!(ok(&a, "tickets notes").ends_with("uses_left=0"));
    assert_gets_nothing(
        &finder,
        &ticket,
        "already used by another node; get a new one",
    );
    assert_eq!(ok(&a, "subscribers notes").lines().count(), 2);

    // The laptop forgets its admission, as if it had died before it stored that.
    restore(&mut laptop);
    assert_eq!(laptop.get(NOTES).unwrap().code(), "database_not_found");
    subscribe(&laptop, &ticket);
    assert_eq!(keys(&laptop), "1");
}

#[test]
fn ticket_admits_as_many_racing_nodes_as_it_has_uses() {
    let [a, racers @ ..] = peers(["a", "b", "c", "d", "e"]);
    for uses in [1, 3] {
        let ticket = ok(&a, &format!("share race{uses} --uses {uses}"));
        let line = format!("subscribe {ticket} --timeout 2m");
        let results = std::thread::scope(|scope| {
            let attempts = racers
                .each_ref()
                .map(|node| scope.spawn(|| run_with(node, &line, "")));
            attempts.map(|it| it.join().unwrap())
        });
        let refused = results
            .iter()
            .filter(|(code, _, error)| *code == 2 && error.contains("already used"));
        let admitted = results.iter().filter(|(code, ..)| *code == 0);
        assert_eq!(
            [admitted.count(), refused.count()],
            [uses, 4 - uses],
            "{results:?}"
        );
        let listed = ok(&a, &format!("subscribers race{uses}"));
        assert_eq!(listed.lines().count(), 1 + uses, "{listed}");
    }
}

#[test]
fn removed_laptop_gets_nothing_by_its_ticket_or_by_a_subscriber() {
    let [mut a, b, mut laptop, other] = peers(["a", "b", "laptop", "other"]);
    let ticket = ok(&a, "share notes --uses 3");
    for node in [&b, &laptop] {
        subscribe(node, &ticket);
    }
    wait_synced(&[&a, &b, &laptop]);
    laptop.stop();
    ok(&a, "subscribers notes --remove laptop");
    ok(&a, "put /later x --require 2 --deadline 1m");
    a.stop();
    start(&mut laptop);
    laptop.wait_condition("removed");
    start(&mut a);
    fails(
        &laptop,
        &format!("subscribe {ticket}"),
        2,
        "no longer valid",
    );
    assert_eq!(keys(&laptop), "");
    assert_gets_nothing(&other, &ticket, "no longer valid");
}

#[test]
fn restore_of_the_issuer_does_not_revive_a_used_ticket() {
    let [mut a, mut b, finder] = peers(["a", "b", "finder"]);
    let ticket = ok(&a, "share notes");
    back_up(&a);
    subscribe(&b, &ticket);
    b.stop();
    restore(&mut a);
    assert_gets_nothing(&finder, &ticket, "no longer valid");
    start(&mut b);
    subscribe(&b, &ticket);
    wait_synced(&[&a, &b]);
}

#[test]
fn invalid_number_of_uses_shares_nothing() {
    let [a, b] = peers(["a", "b"]);
    for uses in [0, 1_001] {
        fails(
            &a,
            &format!("share notes --uses {uses}"),
            2,
            "1 to 1000 nodes",
        );
    }
    let body = serde_json::json!({"database": "notes", "uses": 2, "peer_id": b.peer_id()});
    let response = a.request("POST", "/v1/tickets", body.to_string()).unwrap();
    assert!(
        response.status == 400 && response.text().contains("only that node"),
        "{response:?}"
    );
    assert_eq!(ok(&a, "tickets notes"), "");
}
