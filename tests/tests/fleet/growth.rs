//! Adding and removing members of a running fleet.

use harness::wait_for;

use super::{DemoFleet, QUICK, Writers, assert_kept, drain, holders_of, times};

/// Retries a membership change until the member has a quorum for it.
fn change_member(fleet: &DemoFleet, at: usize, method: &str, path: &str) {
    wait_for(path, || {
        fleet[at]
            .request(method, path, "")
            .filter(|response| response.status == 200 || response.code() == "no_member")
    });
}

fn wait_live(fleet: &DemoFleet, live: usize, known: usize) {
    for at in fleet.running() {
        wait_for(
            &format!("member {at} to see {live} of {known} members"),
            || {
                let members = fleet[at].json("/v1/fleet/members")?;
                let seen = members["members"].as_array()?.len();
                (members["fleet"]["live"] == live && seen == known).then_some(())
            },
        );
    }
}

#[test]
fn replacing_all_members_under_load_loses_no_write() {
    let mut fleet = DemoFleet::new(6, times(5_000, 500));
    for at in 0..6 {
        // A later member lists the founders and itself.
        let members: Vec<_> = fleet.ids[..3]
            .iter()
            .chain(fleet.ids.get(at).filter(|_| at >= 3))
            .cloned()
            .collect();
        fleet[at].set("KVDB_FLEET_MEMBERS", members.join(","));
    }
    let ports: Vec<u16> = fleet.nodes.iter().map(|node| node.peer).collect();
    for node in &mut fleet.nodes[..3] {
        node.spawn_with(&ports[..3]);
    }
    fleet.wait_holders(3);
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    for at in 3..6 {
        // Adding works through any member and is idempotent.
        let path = format!("/v1/fleet/members/{}", fleet.ids[at]);
        change_member(&fleet, at - 3, "PUT", &path);
        change_member(&fleet, at - 3, "PUT", &path);
    }
    for node in &mut fleet.nodes[3..] {
        node.spawn_with(&ports);
    }
    wait_live(&fleet, 6, 6);
    writers.wait_more(20);
    // A restarted founder remembers the members that its settings do not list.
    fleet[0].stop();
    fleet[0].spawn_with(&ports[..3]);
    wait_live(&fleet, 6, 6);
    for at in 0..3 {
        let response = drain(&fleet, 5, &serde_json::json!({ "peer_id": fleet.ids[at] }));
        assert_eq!(response.status, 200, "{response:?}");
        fleet.wait_ready(|ready| ready.len() == 3 && !ready.contains(&at));
        fleet.wait_no_claims(5, at);
        fleet.wait_can_stop(at);
        fleet[at].stop();
        change_member(
            &fleet,
            4,
            "POST",
            &format!("/v1/fleet/members/{}/forget", fleet.ids[at]),
        );
    }
    wait_live(&fleet, 3, 3);
    writers.wait_more(20);
    let kept = writers.stop();
    assert_kept(&fleet, &kept);
    // A forgotten identity cannot return.
    for (peer, code) in [
        (fleet.ids[0].as_str(), "bad_request"),
        ("nobody", "bad_request"),
    ] {
        let response = fleet[3]
            .request("PUT", &format!("/v1/fleet/members/{peer}"), "")
            .unwrap();
        assert_eq!(
            (response.status, response.code().as_str()),
            (400, code),
            "{response:?}"
        );
    }
}

#[test]
fn default_database_grows_from_one_member_and_survives_its_loss() {
    let mut fleet = DemoFleet::new(3, QUICK);
    for at in 0..3 {
        let members = fleet.ids[..=at].join(",");
        fleet[at]
            .set("KVDB_FLEET_MEMBERS", members)
            .set("KVDB_FLEET_ZONE", format!("rack-{at}"));
    }
    for (at, quorum) in [1, 2, 2].into_iter().enumerate() {
        if at > 0 {
            change_member(
                &fleet,
                0,
                "PUT",
                &format!("/v1/fleet/members/{}", fleet.ids[at]),
            );
        }
        fleet[at].spawn();
        fleet.wait_holders(at + 1);
        let durability = format!("require({quorum})");
        let placement = wait_for("the holder count to grow", || {
            fleet.placement(0).filter(|placement| {
                placement["holders"] == at + 1 && placement["durability"] == durability
            })
        });
        assert_eq!(placement["automatic"], true);
        let response = fleet[0].put(&format!("/{at}"), "kept", "").unwrap();
        assert_eq!(response.json()["durability"], durability, "{response:?}");
        assert!(holders_of(&response).len() >= quorum, "{response:?}");
    }
    let members = fleet[0].json("/v1/fleet/members").unwrap();
    for at in 0..3 {
        let member = &members["members"][at];
        assert_eq!(
            member["zone"],
            format!(
                "rack-{}",
                fleet.index_of(member["peer_id"].as_str().unwrap())
            )
        );
    }
    fleet.wait_can_stop(0);
    fleet[0].kill();
    for at in 0..3 {
        assert_eq!(fleet.value(2, &format!("/{at}")), "kept");
    }
    let response = fleet[1].put("/later", "kept", "").unwrap();
    assert_eq!((response.status, holders_of(&response).len()), (200, 2));
}
