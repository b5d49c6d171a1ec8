//! Restarts, drains and changes of the holder count.

use harness::{Node, key_path, wait_for, wait_ok};
use serde_json::{Value, json};

use super::{DemoFleet, QUICK, STABLE, Writers, assert_kept, drain, holders_of, single, times};

#[test]
fn rolling_restart_under_load_loses_no_write() {
    let mut fleet = DemoFleet::start(3, 2, QUICK);
    let writers = Writers::start(&fleet);
    writers.wait_more(10);
    for at in 0..3 {
        fleet[at].stop();
        writers.wait_more(3);
        fleet[at].spawn();
        fleet[at].wait_ready();
        fleet.wait_holders(2);
    }
    writers.wait_more(10);
    let kept = writers.stop();
    assert_kept(&fleet, &kept);
    fleet.nodes.iter_mut().for_each(Node::stop);
}

#[test]
fn fleet_recovers_after_all_members_are_killed() {
    let mut fleet = DemoFleet::start(3, 2, QUICK);
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    for node in &mut fleet.nodes {
        node.kill();
    }
    let kept = writers.stop();
    fleet.spawn_all();
    fleet.wait_holders(2);
    assert_kept(&fleet, &kept);
    let response = fleet[2].confirm("/after", "1", "");
    assert!(holders_of(&response).len() >= 2, "{response:?}");
}

#[test]
fn restarted_quorum_serves_without_waiting_for_a_dead_member() {
    // Both the failure timeout and the settle time outlast the test.
    let mut fleet = DemoFleet::new(3, STABLE).with("KVDB_FLEET_SETTLE_MS", 600_000);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet[0].confirm("/k", "v", "");
    fleet[2].kill();
    for restarted in [1..2, 0..2] {
        restarted.clone().for_each(|at| fleet[at].kill());
        restarted.for_each(|at| fleet[at].spawn());
        for at in 0..2 {
            fleet[at].wait_ready();
            assert_eq!(fleet.value(at, "/k"), "v");
            fleet[at].confirm("/later", "v", "");
            wait_ok("a delete", || {
                fleet[at].request("DELETE", &key_path("/later"), "")
            });
        }
    }
}

#[test]
fn drained_member_hands_off_its_database_and_can_be_undrained() {
    let fleet = DemoFleet::start(3, 2, times(5_000, 500));
    let keys: Vec<String> = (0..50).map(|n| format!("/k/{n}")).collect();
    fleet.fill(0, keys.iter().map(|key| (key.clone(), key.clone())));
    let drained = fleet.wait_settled(2)[0];
    // Another member forwards the request.
    let asked = (drained + 1) % 3;
    let response = drain(&fleet, asked, &json!({ "peer_id": fleet.ids[drained] }));
    assert_eq!(
        (response.status, &response.json()["peer_id"]),
        (200, &json!(fleet.ids[drained])),
        "{response:?}"
    );
    fleet.wait_ready(|ready| ready.len() == 2 && !ready.contains(&drained));
    fleet.wait_no_claims(asked, drained);
    for at in 0..3 {
        let all = fleet.all(at);
        assert!(
            keys.iter().all(|key| all.get(key) == Some(key)),
            "at {at}: {all:?}"
        );
    }
    wait_for("a draining member", || {
        let members = fleet[asked].json("/v1/fleet/members")?;
        let draining = members["members"]
            .as_array()?
            .iter()
            .filter(|member| member["draining"] == true);
        (draining.count() == 1).then_some(())
    });
    // Invalid bodies and unknown members are rejected.
    for body in [
        json!({ "peer_id": "nobody" }),
        json!({ "drain": 1 }),
        json!([1]),
    ] {
        assert_eq!(drain(&fleet, asked, &body).status, 400, "{body}");
    }
    let stranger = "12D3KooWGzBAoAtC4QRaWwqWnLkBqhEmjrmMbPpKUHDVSGgVFLjR";
    assert_eq!(
        drain(&fleet, asked, &json!({ "peer_id": stranger })).code(),
        "no_member"
    );
    let response = drain(
        &fleet,
        asked,
        &json!({ "peer_id": fleet.ids[drained], "draining": false }),
    );
    assert_eq!(response.status, 200, "{response:?}");
    fleet.wait_ready(|ready| ready.contains(&drained));
}

#[test]
fn holder_count_changes_online_and_invalid_counts_are_rejected() {
    let fleet = DemoFleet::start(3, 1, times(5_000, 500));
    let change = |holders: Value| {
        let body = json!({ "holders": holders }).to_string();
        fleet[1]
            .request("PATCH", "/v1/databases/demo", &body)
            .unwrap()
    };
    for wrong in [
        json!(0),
        json!(4),
        json!(6),
        json!(256),
        json!("2"),
        Value::Null,
    ] {
        let response = change(wrong.clone());
        assert_eq!(
            (response.status, response.code().as_str()),
            (400, "bad_request"),
            "{wrong}: {response:?}"
        );
    }
    wait_for("three holders", || change(json!(3)).status == 200);
    fleet.wait_holders(3);
    let response = fleet[0].confirm("/a", "1", "");
    assert_eq!(
        holders_of(&response).len(),
        3,
        "the default follows: {response:?}"
    );
    wait_for("two holders", || change(json!(2)).status == 200);
    fleet.wait_ready(|ready| ready.len() == 2);
    assert_eq!(fleet.value(2, "/a"), "1");
    let missing = fleet[1]
        .request(
            "PATCH",
            "/v1/databases/nothing",
            json!({ "holders": 2 }).to_string(),
        )
        .unwrap();
    assert_eq!(
        (missing.status, missing.code().as_str()),
        (404, "database_not_found")
    );
}

#[test]
#[ignore = "slow"]
fn raising_and_lowering_holders_under_load_loses_no_write() {
    let mut fleet = DemoFleet::start(5, 2, times(3_000, 500));
    let writers = Writers::start(&fleet);
    writers.wait_more(10);
    let change = |fleet: &DemoFleet, holders: u8| {
        let body = json!({ "holders": holders }).to_string();
        wait_ok("the holder count to change", || {
            fleet[1].request("PATCH", "/v1/databases/demo", &body)
        });
    };
    change(&fleet, 5);
    fleet.wait_holders(5);
    let put = |fleet: &DemoFleet, key: &str, least: u8| {
        let query = format!("?durability=require({least})&deadline_ms=5000");
        holders_of(&fleet[0].confirm(key, key, &query)).len()
    };
    assert_eq!(put(&fleet, "/all", 5), 5);
    // With one holder down, `require(4)` succeeds and `require(5)` fails.
    fleet[4].kill();
    assert_eq!(put(&fleet, "/four", 4), 4);
    let response = fleet[0]
        .put("/five", "5", "?durability=require(5)&deadline_ms=1000")
        .unwrap();
    assert_eq!(response.status, 503, "{response:?}");
    fleet[4].spawn();
    fleet.wait_holders(5);
    assert_eq!(put(&fleet, "/all/again", 5), 5);
    change(&fleet, 2);
    fleet.wait_ready(|ready| ready.len() == 2);
    writers.wait_more(10);
    let mut kept = writers.stop();
    kept.extend(["/all", "/four", "/all/again"].map(str::to_owned));
    assert_kept(&fleet, &kept);
}

#[test]
fn drain_setting_survives_a_kill() {
    let mut node = single();
    for draining in [true, false] {
        node.start();
        let body = json!({ "draining": draining }).to_string();
        let response = wait_for("a response", || {
            node.request("POST", "/v1/fleet/drain", &body)
        });
        assert_eq!(response.status, 200, "{response:?}");
        node.kill();
        node.start();
        let members = wait_for("a response", || node.get("/v1/fleet/members")).json();
        assert_eq!(members["members"][0]["draining"], draining, "{members}");
        node.kill();
    }
}
