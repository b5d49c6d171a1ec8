//! What writes and reads come to while too few holders are there.

use serde_json::json;

use super::{Answer, Fleet, QUICK, request, strings, wait_for};

/// A write to a database, once it is answered so.
fn wait_put(fleet: &Fleet, path: &str, wanted: impl Fn(&Answer) -> bool) -> Answer {
    wait_for(path, || fleet.ask(0, "PUT", path, b"v").filter(&wanted))
}

#[test]
fn a_database_has_a_durability_of_its_own_and_a_call_may_ask_for_another() {
    let mut fleet = Fleet::start(3, 3, QUICK);
    for (name, durability) in [("quick", "local"), ("careful", "prefer(3)")] {
        let path = format!("/v1/databases/{name}");
        let settings = json!({ "holders": 3, "durability": durability }).to_string();
        wait_for("it is made", || {
            fleet
                .ask(0, "PUT", &path, settings.as_bytes())
                .filter(|answer| [200, 201].contains(&answer.status))
        });
        wait_for("three hold it", || {
            let placement = fleet
                .ask(0, "GET", &format!("/v1/fleet/placement/{name}"), b"")?
                .json();
            (placement["durability"] == durability && strings(&placement["ready"]).len() == 3)
                .then_some(())
        });
    }
    // With all of them there nobody waits for the deadline.
    let all = wait_put(
        &fleet,
        "/v1/databases/careful/keys/all?deadline_ms=60000",
        |answer| answer.status == 200,
    );
    assert_eq!(
        (all.holders().len(), &all.json()["confirmed"]),
        (3, &json!(true)),
        "{all:?}"
    );

    fleet.nodes[2].kill();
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
        let answer = wait_put(&fleet, &path, |answer| {
            answer.status == 200 && answer.holders().len() >= least
        });
        let (holders, written) = (answer.holders(), answer.json());
        assert_eq!(written["confirmed"], confirmed, "{path}: {answer:?}");
        let named = |id: &str| holders.iter().any(|holder| holder == id);
        assert!(
            named(written["served_by"].as_str().unwrap()) && !named(&fleet.ids[2]),
            "{path}: {answer:?}"
        );
    }
    // Three are asked for, and it is known by now that one is gone.
    for database in ["quick", "careful"] {
        let path =
            format!("/v1/databases/{database}/keys/three?deadline_ms=2000&durability=require(3)");
        let refused = wait_put(&fleet, &path, |answer| {
            answer.code() == "not_enough_holders"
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
fn what_is_attempted_is_written_and_whoever_is_left_alone_answers_those_who_allow_it() {
    let mut fleet = Fleet::start(3, 3, QUICK);
    wait_for("a confirmed write", || {
        fleet
            .put(0, "/kept", "kept", "")
            .filter(|answer| answer.status == 200)
    });
    fleet.nodes[2].kill();
    wait_for("too few are left", || {
        fleet
            .put(0, "/refused", "1", "?deadline_ms=300")
            .filter(|answer| answer.code() == "not_enough_holders")
    });
    // Written all the same, and said to be with two.
    let again = "?request=00112233445566778899aabbccddeeff&deadline_ms=2000";
    let attempted = wait_for("an attempt", || {
        let answer = fleet.put(0, "/attempted", "1", &format!("{again}&attempt=true"))?;
        (answer.code() == "unconfirmed" && strings(&answer.json()["write"]["holders"]).len() == 2)
            .then(|| answer.json())
    });
    assert_eq!(
        (&attempted["outcome"], &attempted["retry"]),
        (&json!("written"), &json!(true)),
        "{attempted}"
    );
    assert_eq!(fleet.value(0, "/attempted"), "1");

    fleet.nodes[1].kill();
    let port = fleet.nodes[0].http;
    let stale = |path: &str| {
        wait_for(path, || {
            let answer = request(port, "GET", &format!("/v1/databases/demo/{path}"), "", &[])?;
            (answer.header("kvdb-stale") == Some("true")).then_some(answer)
        })
    };
    let read = stale("keys/kept?stale=true");
    assert_eq!((read.status, read.body.as_str()), (200, "kept"), "{read:?}");
    let listed = stale("list?stale=true&keys_only=true");
    assert!(
        listed.body.contains("\"/attempted\"") && listed.body.contains("\"end\""),
        "{listed:?}"
    );
    // Something confirmed may be missing here: only who allows that is answered.
    let read = fleet.get(0, "/kept").unwrap();
    assert_eq!(
        (read.status, read.code().as_str()),
        (503, "not_ready"),
        "{read:?}"
    );
    // One disk is enough for whoever asks for no more.
    let alone = wait_for("a write on one disk", || {
        fleet
            .put(0, "/alone", "1", "?durability=local&deadline_ms=30000")
            .filter(|answer| answer.status == 200)
    });
    assert_eq!(alone.holders(), [fleet.ids[0].as_str()], "{alone:?}");
    let written = alone.json();
    assert_eq!(
        (&written["stale"], &written["confirmed"]),
        (&json!(true), &json!(true)),
        "{written}"
    );

    fleet.spawn(1);
    fleet.spawn(2);
    fleet.wait_holders(3);
    let confirmed = wait_for("the retry", || {
        fleet
            .put(0, "/attempted", "1", again)
            .filter(|answer| answer.status == 200)
    });
    assert_eq!(
        (&confirmed.json()["dot"], confirmed.holders().len()),
        (&attempted["write"]["dot"], 3),
        "{confirmed:?}"
    );
    wait_for("what one wrote alone", || {
        fleet.get(2, "/alone").filter(|answer| answer.status == 200)
    });
}

#[test]
fn situation_09_a_request_that_two_holders_carried_out_apart_brings_nothing_back() {
    let mut fleet = Fleet::start(2, 2, QUICK);
    let retried = "?request=0f0e0d0c0b0a09080706050403020100&durability=local&deadline_ms=30000";
    let alone = |fleet: &Fleet, at: usize, method: &str, query: &str| {
        let path = format!("/v1/databases/demo/keys/once{query}");
        wait_for("a write on one disk", || {
            fleet
                .ask(at, method, &path, b"1")
                .filter(|answer| answer.status == 200)
        })
        .json()
    };
    fleet.nodes[1].kill();
    let first = alone(&fleet, 0, "PUT", retried);
    // Its answer is lost with it, and the other one knows nothing of that write.
    fleet.nodes[0].kill();
    fleet.spawn(1);
    let second = alone(&fleet, 1, "PUT", retried);
    assert_ne!(first["dot"], second["dot"], "they have heard of each other");
    assert_eq!(
        alone(&fleet, 1, "PUT", retried)["dot"],
        second["dot"],
        "once more it is the same"
    );
    alone(&fleet, 1, "DELETE", "?durability=local&deadline_ms=30000");
    fleet.spawn(0);
    fleet.wait_holders(2);
    // What the first one had put is superseded, and a late retry puts nothing either.
    for at in [0, 1, 0] {
        wait_for("it stays deleted", || {
            fleet.get(at, "/once").filter(|answer| answer.status == 404)
        });
        let answer = wait_for("a late retry", || {
            fleet
                .put(at, "/once", "1", retried)
                .filter(|answer| answer.status == 200)
        });
        assert!(
            [&first["dot"], &second["dot"]].contains(&&answer.json()["dot"]),
            "{answer:?}"
        );
    }
    assert_eq!(fleet.all(0).get("/once"), None);
}
