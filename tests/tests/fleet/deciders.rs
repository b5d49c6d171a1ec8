//! The decider moves to a holder with a near quorum.

use std::time::Duration;

use harness::redis::{self, Connection};
use harness::{Links, key_path, wait_for, wait_ok};

use super::{DemoFleet, STABLE};

/// Deletes a key at a member, and returns the holder that decided.
fn decider(fleet: &DemoFleet, at: usize) -> usize {
    let response = wait_ok("a delete", || {
        fleet[at].request("DELETE", &key_path("/k"), "")
    });
    fleet.index_of(response.header("kvdb-served-by").unwrap())
}

/// Three members, and the decider, which is 200 ms away from the others.
fn with_distant_decider() -> (DemoFleet, Links, usize) {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    fleet.members().for_each(|at| redis::enable(&mut fleet[at]));
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    let first = fleet.wait_settled(3)[0];
    let far = decider(&fleet, first);
    for near in fleet.members() {
        links.delay(far, near, Duration::from_millis(100));
        links.delay(near, far, Duration::from_millis(100));
    }
    (fleet, links, far)
}

#[test]
#[ignore = "slow"]
fn deletes_move_the_decider_to_the_near_quorum() {
    let (fleet, _links, far) = with_distant_decider();
    wait_for("a near decider", || decider(&fleet, (far + 1) % 3) != far);
    // An overloaded machine can cause a failover, after which the decider moves again.
    wait_for("all members to follow one near decider", || {
        let callers = fleet.members().cycle().take(12);
        let mut deciders: Vec<_> = callers.map(|at| decider(&fleet, at)).collect();
        deciders.dedup();
        (deciders.len() == 1 && deciders[0] != far)
            .then_some(())
            .ok_or(deciders)
    });
}

#[test]
#[ignore = "slow"]
fn redis_writes_move_the_decider_to_the_near_quorum() {
    let (fleet, _links, far) = with_distant_decider();
    let mut client = Connection::to(&fleet[(far + 1) % 3]);
    let mut count = 0;
    wait_for("a near decider", || {
        for _ in 0..5 {
            count += 1;
            assert_eq!(client.ask("INCR n"), format!(":{count}"));
        }
        // A call at the distant member starts no move.
        decider(&fleet, far) != far
    });
}

#[test]
fn takeover_is_logged_in_the_span_of_the_call_that_caused_it() {
    let mut fleet = DemoFleet::new(2, STABLE)
        .with("KVDB_FLEET_HOLDERS", 1)
        .with("KVDB_LOG", "info,hoarder_proto=debug");
    fleet.spawn_all();
    let holder = fleet.wait_settled(1)[0];
    let sender = 1 - holder;
    assert_eq!(decider(&fleet, sender), holder);
    let message = "taking over conditional writes";
    fleet[holder].wait_log(message);
    let log = fleet[holder].log();
    let line = log.lines().find(|line| line.contains(message)).unwrap();
    let peer = format!(" peer={}}}", fleet.ids[sender]);
    assert!(line.contains(r#" call{database="demo" request="#), "{line}");
    assert!(line.contains(&peer), "{line}");
}
