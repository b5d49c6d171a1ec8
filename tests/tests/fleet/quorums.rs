//! Quorums and degraded states, with default settings and timings.

use serde_json::{Value, json};

use super::{Answer, Fleet, QUICK, wait_for};
use crate::cluster::Node;

fn default_fleet(count: usize) -> Fleet {
    let mut fleet = Fleet::new(count, QUICK);
    for at in 0..count {
        fleet.nodes[at]
            .env
            .retain(|(name, _)| *name == "KVDB_FLEET_MEMBERS");
        fleet.spawn(at);
    }
    fleet.wait_holders(count.min(3));
    fleet
}

/// The first response that is not a retryable failure.
fn decided(fleet: &Fleet, at: usize, method: &str, path: &str, body: &str) -> Answer {
    let path = format!("/v1/databases/{path}");
    wait_for(&path, || {
        fleet
            .ask(at, method, &path, body.as_bytes())
            .filter(|answer| answer.status < 500)
    })
}

fn waiting_for(fleet: &Fleet, at: usize, cause: &str) -> String {
    wait_for(cause, || {
        let (_, status) = super::operator::say(fleet, at, &["status"]);
        status
            .lines()
            .find(|line| line.starts_with("waiting demo") && line.contains(cause))
            .map(str::to_owned)
    })
}

#[test]
fn only_a_database_without_settings_gets_three_holders_and_a_quorum_of_two() {
    let fleet = default_fleet(3);
    for (name, settings, holders, durability) in [
        ("demo", "", 3, "require(2)"),
        ("plain", "", 3, "require(2)"),
        ("three", r#"{"holders":3}"#, 3, "require(3)"),
        ("two", r#"{"durability":"require(2)"}"#, 2, "require(2)"),
    ] {
        decided(&fleet, 0, "PUT", name, settings);
        let placement = fleet
            .ask(0, "GET", &format!("/v1/fleet/placement/{name}"), b"")
            .unwrap()
            .json();
        assert_eq!(
            (&placement["holders"], &placement["durability"]),
            (&json!(holders), &json!(durability)),
            "{name}"
        );
    }
}

#[test]
fn lagging_holder_observes_confirmed_writes() {
    let fleet = default_fleet(3);
    let value = "v".repeat(20_000);
    let after_lag = |round: &str, method: &str, path: &str| {
        fleet.nodes[2].signal("STOP");
        for number in 0..30 {
            assert_eq!(
                decided(
                    &fleet,
                    0,
                    "PUT",
                    &format!("demo/keys/{round}/{number}"),
                    &value
                )
                .status,
                200
            );
        }
        fleet.nodes[2].signal("CONT");
        decided(&fleet, 2, method, path, "")
    };
    assert_eq!(after_lag("get", "GET", "demo/keys/get/29").status, 200);
    assert!(
        after_lag("list", "GET", "demo/list?keys_only=true")
            .body
            .contains("/list/29")
    );
    assert_ne!(
        after_lag("delete", "DELETE", "demo/keys/delete/29").json()["dot"],
        Value::Null
    );
    assert_eq!(
        decided(&fleet, 1, "GET", "demo/keys/delete/29", "").status,
        404
    );
    assert_eq!(after_lag("put", "PUT", "demo/keys/put/29").status, 200);
    let conflicts = decided(&fleet, 1, "GET", "demo/conflicts", "");
    assert!(
        conflicts.status == 200 && !conflicts.body.contains("/put/29"),
        "{}",
        conflicts.head
    );
}

#[test]
#[ignore = "slow"]
fn fleet_explains_a_lost_holder_and_a_lost_quorum() {
    let mut fleet = default_fleet(3);
    fleet.nodes[2].kill();
    assert_eq!(decided(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    assert!(waiting_for(&fleet, 0, "full redundancy").contains(&fleet.ids[2]));
    let lowered = fleet
        .ask(
            0,
            "PATCH",
            "/v1/databases/demo",
            br#"{"durability":"require(1)"}"#,
        )
        .unwrap();
    assert!(
        lowered.body.contains("holder is offline"),
        "reads would need the dead holder: {lowered:?}"
    );
    fleet.nodes[1].kill();
    waiting_for(&fleet, 0, "a read quorum");
    let (status, cause) = fleet.nodes[0].get("/readyz").unwrap();
    assert!(
        status == 503 && cause.contains("kvdb fleet recover"),
        "{cause}"
    );
    assert_eq!(
        decided(&fleet, 0, "GET", "demo/keys/a?stale=true", "").body,
        "1"
    );
    assert_eq!(
        fleet.put(0, "/b", "1", "").unwrap().json()["outcome"],
        "not_written"
    );
    for event in [
        "member is up",
        "changing claim",
        "holder is ready",
        "member is down",
        "holder is not ready",
    ] {
        wait_for(event, || fleet.nodes[0].log().contains(event).then_some(()));
    }
}

#[test]
fn survivor_of_two_serves_reads_and_refuses_writes_unwritten() {
    let mut fleet = default_fleet(2);
    assert_eq!(decided(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    fleet.nodes[1].kill();
    wait_for("cut off", || {
        fleet
            .ask(0, "GET", "/v1/status", b"")
            .filter(|status| status.json()["fleet"]["cut_off"] == true)
    });
    assert_eq!(
        fleet.put(0, "/a", "2", "").unwrap().json()["outcome"],
        "not_written"
    );
    assert_eq!(fleet.value(0, "/a"), "1");
}

#[test]
fn members_that_were_added_and_never_started_do_not_stop_service() {
    let mut fleet = default_fleet(1);
    for _ in 0..2 {
        let added = fleet
            .ask(
                0,
                "PUT",
                &format!("/v1/fleet/members/{}", Node::new().init()),
                b"",
            )
            .unwrap();
        assert_eq!(added.status, 200, "{added:?}");
    }
    fleet.nodes[0].kill();
    fleet.spawn(0);
    assert_eq!(decided(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    assert_eq!(decided(&fleet, 0, "PUT", "later", "").status, 201);
    assert_eq!(decided(&fleet, 0, "PUT", "later/keys/a", "1").status, 200);
}

#[test]
#[ignore = "slow"]
fn quorum_checks_pass_with_more_past_writers_than_fit_in_a_frame() {
    let writers = hoarder::limits::MAX_FRAME_ENTRIES as u64 + 1;
    let mut fleet = default_fleet(3);
    for node in &mut fleet.nodes {
        assert_eq!(node.stop(), Some(0));
    }
    // With the third member down, every check needs the other's version vector.
    tests::add_past_writers(&fleet.nodes[0].dir.path().join("data"), "demo", writers);
    fleet.spawn(0);
    fleet.spawn(1);
    let path = "demo/keys/restarts";
    assert_eq!(
        decided(&fleet, 1, "GET", path, "").body,
        writers.to_string()
    );
    assert_eq!(
        decided(&fleet, 1, "PUT", path, "next").json()["confirmed"],
        true
    );
    assert_eq!(decided(&fleet, 0, "GET", path, "").body, "next");
}
