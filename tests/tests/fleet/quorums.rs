//! Quorums and degraded states, with default settings and timings.

use harness::http::Response;
use harness::{Node, wait_for};
use serde_json::{Value, json};

use super::DemoFleet;

fn default_fleet(count: usize) -> DemoFleet {
    let mut fleet = DemoFleet::with_defaults(count);
    fleet.spawn_all();
    fleet.wait_holders(count.min(3));
    fleet
}

/// The first response that is not a retryable failure.
fn retry_5xx(fleet: &DemoFleet, at: usize, method: &str, path: &str, body: &str) -> Response {
    let path = format!("/v1/databases/{path}");
    wait_for(&path, || {
        fleet[at]
            .request(method, &path, body)
            .filter(|response| response.status < 500)
    })
}

fn waiting_for(fleet: &DemoFleet, at: usize, cause: &str) -> String {
    wait_for(cause, || {
        let (_, status) = super::operator::run(fleet, at, &["status"]);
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
        retry_5xx(&fleet, 0, "PUT", name, settings);
        let placement = fleet[0]
            .json(&format!("/v1/fleet/placement/{name}"))
            .unwrap();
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
        fleet[2].freeze();
        for number in 0..30 {
            assert_eq!(
                retry_5xx(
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
        fleet[2].resume();
        retry_5xx(&fleet, 2, method, path, "")
    };
    assert_eq!(after_lag("get", "GET", "demo/keys/get/29").status, 200);
    assert!(
        after_lag("list", "GET", "demo/list?keys_only=true")
            .text()
            .contains("/list/29")
    );
    assert_ne!(
        after_lag("delete", "DELETE", "demo/keys/delete/29").json()["dot"],
        Value::Null
    );
    assert_eq!(
        retry_5xx(&fleet, 1, "GET", "demo/keys/delete/29", "").status,
        404
    );
    assert_eq!(after_lag("put", "PUT", "demo/keys/put/29").status, 200);
    let value = retry_5xx(&fleet, 1, "GET", "demo/keys/put/29", "");
    assert_eq!(value.header("kvdb-siblings"), Some("1"));
}

#[test]
#[ignore = "slow"]
fn fleet_explains_a_lost_holder_and_a_lost_quorum() {
    let mut fleet = default_fleet(3);
    fleet[2].kill();
    assert_eq!(retry_5xx(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    assert!(waiting_for(&fleet, 0, "full redundancy").contains(&fleet.ids[2]));
    let lowered = fleet[0]
        .request(
            "PATCH",
            "/v1/databases/demo",
            br#"{"durability":"require(1)"}"#,
        )
        .unwrap();
    assert!(
        lowered.text().contains("holder is offline"),
        "reads would need the dead holder: {lowered:?}"
    );
    fleet[1].kill();
    waiting_for(&fleet, 0, "a read quorum");
    let ready = fleet[0].get("/readyz").unwrap();
    assert!(
        ready.status == 503 && ready.text().contains("kvdb fleet recover"),
        "{ready:?}"
    );
    assert_eq!(
        retry_5xx(&fleet, 0, "GET", "demo/keys/a?stale=true", "").text(),
        "1"
    );
    assert_eq!(
        fleet[0].put("/b", "1", "").unwrap().json()["outcome"],
        "not_written"
    );
    for event in [
        "member is up",
        "changing claim",
        "holder is ready",
        "member is down",
        "holder is not ready",
    ] {
        wait_for(event, || fleet[0].log().contains(event));
    }
}

#[test]
fn survivor_of_two_serves_reads_and_refuses_writes_unwritten() {
    let mut fleet = default_fleet(2);
    assert_eq!(retry_5xx(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    fleet[1].kill();
    wait_for("the member to be cut off", || {
        fleet[0]
            .get("/v1/status")
            .filter(|status| status.json()["fleet"]["cut_off"] == true)
    });
    assert_eq!(
        fleet[0].put("/a", "2", "").unwrap().json()["outcome"],
        "not_written"
    );
    assert_eq!(fleet.value(0, "/a"), "1");
}

#[test]
fn members_that_were_added_and_never_started_do_not_stop_service() {
    let mut fleet = default_fleet(1);
    for _ in 0..2 {
        let added = fleet[0]
            .request(
                "PUT",
                &format!("/v1/fleet/members/{}", Node::demo().init()),
                b"",
            )
            .unwrap();
        assert_eq!(added.status, 200, "{added:?}");
    }
    fleet[0].kill();
    fleet[0].spawn();
    assert_eq!(retry_5xx(&fleet, 0, "PUT", "demo/keys/a", "1").status, 200);
    assert_eq!(retry_5xx(&fleet, 0, "PUT", "later", "").status, 201);
    assert_eq!(retry_5xx(&fleet, 0, "PUT", "later/keys/a", "1").status, 200);
}

#[test]
#[ignore = "slow"]
fn quorum_checks_pass_with_more_past_writers_than_fit_in_a_frame() {
    let writers = hoarder::limits::MAX_FRAME_ENTRIES as u64 + 1;
    let mut fleet = default_fleet(3);
    fleet.nodes.iter_mut().for_each(Node::stop);
    // With the third member down, every check needs the other's version vector.
    tests::add_past_writers(&fleet[0].path("data"), "demo", writers);
    fleet[0].spawn();
    fleet[1].spawn();
    let path = "demo/keys/restarts";
    assert_eq!(
        retry_5xx(&fleet, 1, "GET", path, "").text(),
        writers.to_string()
    );
    assert_eq!(
        retry_5xx(&fleet, 1, "PUT", path, "next").json()["confirmed"],
        true
    );
    assert_eq!(retry_5xx(&fleet, 0, "GET", path, "").text(), "next");
}
