//! A fleet that others join while it is in use, and that its first members leave.

use std::path::PathBuf;

use super::{Fleet, QUICK, Times, Writers, assert_kept, drain, request, wait_for};

/// Told to a member until it is done: those that are asked may not know enough of each other yet.
fn until_done(fleet: &Fleet, at: usize, method: &str, path: &str) {
    wait_for(path, || {
        fleet
            .ask(at, method, path, &[])
            .filter(|answer| answer.status == 200 || answer.code() == "no_member")
    });
}

fn wait_live(fleet: &Fleet, live: usize, known: usize) {
    for at in fleet.running() {
        wait_for(&format!("{at} sees {live} of {known} members"), || {
            let members = fleet.ask(at, "GET", "/v1/fleet/members", &[])?.json();
            let seen = members["members"].as_array()?.len();
            (members["fleet"]["live"] == live && seen == known).then_some(())
        });
    }
}

#[test]
fn situation_06_three_join_a_fleet_of_three_and_replace_it_under_writes() {
    let mut fleet = Fleet::new(
        6,
        Times {
            dead: 5_000,
            quiet: 500,
        },
    );
    for at in 0..6 {
        // Who comes later is told of those who are there, and of itself.
        let members: Vec<_> = fleet.ids[..3]
            .iter()
            .chain(fleet.ids.get(at).filter(|_| at >= 3))
            .cloned()
            .collect();
        fleet.nodes[at]
            .env
            .push(("KVDB_FLEET_MEMBERS", PathBuf::from(members.join(","))));
    }
    let ports: Vec<u16> = fleet.nodes.iter().map(|node| node.peer).collect();
    for node in &mut fleet.nodes[..3] {
        node.spawn(&ports[..3]);
    }
    fleet.wait_holders(3);
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    for at in 3..6 {
        // Each by another member, and no matter how often.
        let path = format!("/v1/fleet/members/{}", fleet.ids[at]);
        until_done(&fleet, at - 3, "PUT", &path);
        until_done(&fleet, at - 3, "PUT", &path);
    }
    for node in &mut fleet.nodes[3..] {
        node.spawn(&ports);
    }
    wait_live(&fleet, 6, 6);
    writers.wait_more(20);
    // One of the first knows them after a restart, though its settings do not name them.
    assert_eq!(fleet.nodes[0].stop(), Some(0), "{}", fleet.nodes[0].log());
    fleet.nodes[0].spawn(&ports[..3]);
    wait_live(&fleet, 6, 6);
    for at in 0..3 {
        let answer = drain(&fleet, 5, &serde_json::json!({ "peer_id": fleet.ids[at] }));
        assert_eq!(answer.status, 200, "{answer:?}");
        fleet.wait_ready(|ready| ready.len() == 3 && !ready.contains(&at));
        wait_for("its claim is gone", || {
            let claims = fleet.ask(5, "GET", "/v1/fleet/claims", &[])?.json();
            claims["claims"]
                .as_array()?
                .iter()
                .all(|claim| claim["peer_id"] != fleet.ids[at].as_str())
                .then_some(())
        });
        assert_eq!(fleet.nodes[at].stop(), Some(0), "{}", fleet.nodes[at].log());
        until_done(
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
    // There is no way back under the same identity.
    for (peer, code) in [
        (fleet.ids[0].as_str(), "bad_request"),
        ("nobody", "bad_request"),
    ] {
        let answer = request(
            fleet.nodes[3].http,
            "PUT",
            &format!("/v1/fleet/members/{peer}"),
            "",
            &[],
        )
        .unwrap();
        assert_eq!(
            (answer.status, answer.code().as_str()),
            (400, code),
            "{answer:?}"
        );
    }
}

#[test]
fn default_database_grows_from_one_member_and_survives_its_loss() {
    let mut fleet = Fleet::new(3, QUICK);
    for (at, node) in fleet.nodes.iter_mut().enumerate() {
        node.env
            .push(("KVDB_FLEET_MEMBERS", fleet.ids[..=at].join(",").into()));
        node.env
            .push(("KVDB_FLEET_ZONE", format!("rack-{at}").into()));
    }
    for (at, quorum) in [1, 2, 2].into_iter().enumerate() {
        if at > 0 {
            until_done(
                &fleet,
                0,
                "PUT",
                &format!("/v1/fleet/members/{}", fleet.ids[at]),
            );
        }
        fleet.spawn(at);
        fleet.wait_holders(at + 1);
        let durability = format!("require({quorum})");
        let placement = wait_for("the database has grown", || {
            fleet
                .placement(0)
                .filter(|it| it["holders"] == at + 1 && it["durability"] == durability)
        });
        assert_eq!(placement["automatic"], true);
        let answer = fleet.put(0, &format!("/{at}"), "kept", "").unwrap();
        assert_eq!(answer.json()["durability"], durability, "{answer:?}");
        assert!(answer.holders().len() >= quorum, "{answer:?}");
    }
    let members = fleet
        .ask(0, "GET", "/v1/fleet/members", &[])
        .unwrap()
        .json();
    for at in 0..3 {
        let member = &members["members"][at];
        assert_eq!(
            member["zone"],
            format!("rack-{}", fleet.at(member["peer_id"].as_str().unwrap()))
        );
    }
    fleet.nodes[0].kill();
    for at in 0..3 {
        assert_eq!(fleet.value(2, &format!("/{at}")), "kept");
    }
    let answer = fleet.put(1, "/later", "kept", "").unwrap();
    assert_eq!((answer.status, answer.holders().len()), (200, 2));
}
