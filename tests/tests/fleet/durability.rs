//! Durability settings, and requests while holders are missing.

use harness::http::Response;
use harness::{strings, wait_for, wait_ok};
use serde_json::json;

use super::{DemoFleet, QUICK, holders_of};

/// Repeats a put until its response is accepted.
fn wait_put(fleet: &DemoFleet, path: &str, wanted: impl Fn(&Response) -> bool) -> Response {
    wait_for(path, || fleet[0].request("PUT", path, b"v").filter(&wanted))
}

#[test]
fn request_can_override_the_durability_of_its_database() {
    let mut fleet = DemoFleet::start(3, 3, QUICK);
    for (name, durability) in [("quick", "local"), ("careful", "prefer(3)")] {
        let path = format!("/v1/databases/{name}");
        let settings = json!({ "holders": 3, "durability": durability }).to_string();
        wait_ok("the database to be created", || {
            fleet[0].request("PUT", &path, &settings)
        });
        wait_for("three ready holders", || {
            let placement = fleet[0].json(&format!("/v1/fleet/placement/{name}"))?;
            (placement["durability"] == durability && strings(&placement["ready"]).len() == 3)
                .then_some(())
        });
    }
    // With all holders up, `prefer` does not wait for the deadline.
    let all = wait_put(
        &fleet,
        "/v1/databases/careful/keys/all?deadline_ms=60000",
        |response| response.status == 200,
    );
    assert_eq!(
        (holders_of(&all).len(), &all.json()["confirmed"]),
        (3, &json!(true)),
        "{all:?}"
    );

    fleet[2].kill();
    for (number, (database, asked, confirmed, least)) in [
        ("quick", "", true, 1),
        ("quick", "&durability=require(2)", true, 2),
        ("careful", "", false, 2),
        ("careful", "&durability=prefer(2)", true, 2),
        ("careful", "&durability=local", true, 1),
    ]
    .into_iter()
    .enumerate()
    {
        let path = format!("/v1/databases/{database}/keys/{number}?deadline_ms=2000{asked}");
        let response = wait_put(&fleet, &path, |response| {
            response.status == 200 && holders_of(response).len() >= least
        });
        let holders = holders_of(&response);
        let written = response.json();
        assert_eq!(written["confirmed"], confirmed, "{path}: {response:?}");
        let named = |id: &str| holders.iter().any(|holder| holder == id);
        assert!(
            named(written["served_by"].as_str().unwrap()) && !named(&fleet.ids[2]),
            "{path}: {response:?}"
        );
    }
    // By now the third holder is known to be down.
    for database in ["quick", "careful"] {
        let path =
            format!("/v1/databases/{database}/keys/three?deadline_ms=2000&durability=require(3)");
        let refused = wait_put(&fleet, &path, |response| {
            response.code() == "not_enough_holders"
        });
        assert_eq!(
            (refused.status, &refused.json()["outcome"]),
            (503, &json!("not_written")),
            "{refused:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn without_a_quorum_only_attempted_local_and_stale_requests_proceed() {
    let mut fleet = DemoFleet::start(3, 3, QUICK);
    fleet[0].confirm("/kept", "kept", "");
    fleet[2].kill();
    wait_for("not_enough_holders", || {
        fleet[0]
            .put("/refused", "1", "?deadline_ms=300")
            .filter(|response| response.code() == "not_enough_holders")
    });
    // `attempt` commits anyway, and reports the two holders.
    let again = "?request=00112233445566778899aabbccddeeff&deadline_ms=2000";
    let attempted = wait_for("an attempt", || {
        let response = fleet[0].put("/attempted", "1", &format!("{again}&attempt=true"))?;
        (response.code() == "unconfirmed"
            && strings(&response.json()["write"]["holders"]).len() == 2)
            .then(|| response.json())
    });
    assert_eq!(
        (&attempted["outcome"], &attempted["retry"]),
        (&json!("written"), &json!(true)),
        "{attempted}"
    );
    assert_eq!(fleet.value(0, "/attempted"), "1");

    fleet[1].kill();

    let stale = |path: &str| {
        wait_for(path, || {
            let response = fleet[0].get(&format!("/v1/databases/demo/{path}"))?;
            (response.header("kvdb-stale") == Some("true")).then_some(response)
        })
    };
    let read = stale("keys/kept?stale=true");
    assert_eq!(
        (read.status, read.text().as_str()),
        (200, "kept"),
        "{read:?}"
    );
    let listed = stale("list?stale=true&keys_only=true");
    assert!(
        listed.text().contains("\"/attempted\"") && listed.text().contains("\"end\""),
        "{listed:?}"
    );
    // The survivor may lack confirmed writes, so it refuses default reads.
    let read = fleet[0].read("/kept").unwrap();
    assert_eq!(
        (read.status, read.code().as_str()),
        (503, "not_ready"),
        "{read:?}"
    );
    // A local write needs only one disk.
    let alone = fleet[0].confirm("/alone", "1", "?durability=local&deadline_ms=30000");
    assert_eq!(holders_of(&alone), [fleet.ids[0].as_str()], "{alone:?}");
    let written = alone.json();
    assert_eq!(
        (&written["stale"], &written["confirmed"]),
        (&json!(true), &json!(true)),
        "{written}"
    );

    fleet[1].spawn();
    fleet[2].spawn();
    fleet.wait_holders(3);
    let confirmed = fleet[0].confirm("/attempted", "1", again);
    assert_eq!(
        (&confirmed.json()["dot"], holders_of(&confirmed).len()),
        (&attempted["write"]["dot"], 3),
        "{confirmed:?}"
    );
    wait_ok("the local write to replicate", || fleet[2].read("/alone"));
}

#[test]
fn request_committed_by_two_holders_does_not_undo_a_delete() {
    let mut fleet = DemoFleet::start(2, 2, QUICK);
    let retried = "?request=0f0e0d0c0b0a09080706050403020100&durability=local&deadline_ms=30000";
    let alone = |fleet: &DemoFleet, at: usize, method: &str, query: &str| {
        let path = format!("/v1/databases/demo/keys/once{query}");
        wait_ok("a write on one disk", || {
            fleet[at].request(method, &path, b"1")
        })
        .json()
    };
    fleet[1].kill();
    let first = alone(&fleet, 0, "PUT", retried);
    // The other holder never learns of the first attempt.
    fleet[0].kill();
    fleet[1].spawn();
    let second = alone(&fleet, 1, "PUT", retried);
    assert_ne!(
        first["dot"], second["dot"],
        "the attempts were not independent"
    );
    assert_eq!(
        alone(&fleet, 1, "PUT", retried)["dot"],
        second["dot"],
        "a retry returns the same dot"
    );
    alone(&fleet, 1, "DELETE", "?durability=local&deadline_ms=30000");
    fleet[0].spawn();
    fleet.wait_holders(2);
    // The delete supersedes both attempts, and a late retry writes nothing.
    for at in [0, 1, 0] {
        wait_for("the delete to win", || {
            fleet[at]
                .read("/once")
                .filter(|response| response.status == 404)
        });
        let response = fleet[at].confirm("/once", "1", retried);
        assert!(
            [&first["dot"], &second["dot"]].contains(&&response.json()["dot"]),
            "{response:?}"
        );
    }
    assert_eq!(fleet.all(0).get("/once"), None);
}
