//! Fleet scenarios on further seeds, and with changed scripts.

use simulations::runner::{Extras, run};
use simulations::scenario::Scenario;
use simulations::scenarios::load;

use crate::check;

#[test]
fn fleet_invariants_hold_under_random_faults() {
    check("chaos-fleet", 2..4);
    check("swarm-fleet", 2..6);
}

#[test]
fn scripted_wipe_among_random_faults_waits_until_it_is_survivable() {
    let mut scenario = load("fleet-calm").unwrap();
    scenario.script = "40 wipe h0\n41 wipe h1".to_owned();
    scenario.faults.gap_ms = 10_000;
    scenario.faults.seconds = 200;
    scenario.faults.kinds = vec!["clock-jump".to_owned()];
    let outcome = run(&scenario, 0, Extras::default());
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.marks["scripted_wipes"], 2);
}

/// A member dies after giving a read-only replica a block that the others lack. The replica rebases, and later gets the block again.
#[test]
fn checkers_follow_a_replica_through_its_rebase() {
    let mut scenario = load("fleet-calm").unwrap();
    let script = [
        "quorum 2\nedge 3 read-only",
        "20 cut 0 1\n20 cut 0 2\n20.1 write 0 1\n21 down 0",
        "60 join 0 1\n60 join 0 2\n60 up 0",
    ];
    scenario.script = script.join("\n");
    scenario.nodes = 4;
    scenario.fleet.members = 3;
    scenario.fleet.holders = 3;
    scenario.fleet.databases = 1;
    scenario.fleet.clients = 0;
    scenario.fleet.start_ms = 4_000;
    scenario.faults.seconds = 70;
    let outcome = run(&scenario, 0, Extras::default());
    assert_eq!(outcome.violation, None);
    assert!(outcome.marks["rebases"] > 0);
}

#[test]
fn member_paused_during_shutdown_restarts() {
    let script = "40 freeze 1 100\n40.01 farewell 1 2".to_owned();
    let scenario = Scenario {
        script,
        ..load("fleet-calm").unwrap()
    };
    let violation = run(&scenario, 0, Extras::default()).violation;
    assert!(violation.is_none(), "{violation:?}");
}

#[test]
fn service_continues_under_any_single_fault() {
    for fault in ["kill", "freeze", "hang", "cut", "restart"] {
        check(&format!("failover-{fault}"), 2..6);
    }
}

#[test]
fn liveness_checker_reports_outages_copies_and_flapping() {
    for (script, message) in [
        (
            "quorum 2\nexpect plain 1\n6 down h0\n6 down h1",
            "did not succeed within",
        ),
        ("expect no-copy\n6 drain h0", "starts to copy"),
        ("expect stable\n6 down h0", "flaps"),
    ] {
        let scenario = Scenario {
            script: script.to_owned(),
            swarm: false,
            ..load("failover-kill").unwrap()
        };
        let violation = run(&scenario, 0, Extras::default()).violation.unwrap();
        assert!(violation.what.contains(message), "{violation:?}");
    }
}

#[test]
fn delayed_delete_does_not_remove_a_later_put() {
    let outcome = run(&load("failover-late-delete").unwrap(), 0, Extras::default());
    assert_eq!(outcome.violation, None);
    // The delete and the put are confirmed, and the read finds the put.
    assert_eq!(outcome.marks["script_done"], 3);
}
