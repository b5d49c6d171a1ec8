//! Purge in a fleet of processes, and the history of a database that is left with one holder.

use harness::{Links, Node, http, key_path, wait_for, wait_ok};
use serde_json::json;

use super::{DemoFleet, QUICK, drain, times};
use crate::purge::on_disk;
use crate::support::noise;

const PURGE: &str = "/v1/databases/demo/purge";

fn put_secret(fleet: &DemoFleet, secret: &[u8]) {
    fleet[0].confirm("/secret", secret, &format!("?request={:032x}", 1));
}

fn wait_erased(fleet: &DemoFleet, secret: &[u8]) {
    wait_for("the purge to complete", || {
        let report = fleet[0].json(PURGE)?;
        (report["complete"] == true && report["nodes"].as_array()?.len() == fleet.nodes.len())
            .then_some(())
    });
    assert!(
        !fleet
            .nodes
            .iter()
            .any(|node| on_disk(node.dir.path(), secret))
    );
}

#[test]
fn purge_survives_kills_and_reaches_a_holder_that_was_offline() {
    let mut fleet = DemoFleet::new(3, QUICK);
    fleet.spawn_all();
    fleet.wait_holders(3);
    let secret = noise(1, 5_000);
    put_secret(&fleet, &secret);
    wait_for("the value to reach every holder", || {
        fleet
            .nodes
            .iter()
            .all(|node| on_disk(node.dir.path(), &secret))
    });
    fleet[2].kill();
    let started = wait_ok("the purge to start", || {
        fleet[0].request("POST", &format!("{PURGE}?key=/secret&wait=0"), "")
    });
    for at in 0..2 {
        fleet[at].kill();
        fleet[at].spawn();
    }
    assert_eq!(started.json()["complete"], false);
    let status = wait_for("two members to finish", || {
        let output = fleet[1].client(&["purge", "--status"]);
        let text = String::from_utf8(output.stdout).unwrap();
        (text.matches(" done").count() == 2).then_some((output.status.code(), text))
    });
    assert_eq!(status.0, Some(3));
    assert!(status.1.contains(&format!("{} unreachable", fleet.ids[2])));
    fleet[2].spawn();
    wait_erased(&fleet, &secret);
}

#[test]
fn former_holder_is_not_waited_for_but_is_purged() {
    let fleet = DemoFleet::start(2, 1, times(2_000, 500));
    let former = fleet.wait_settled(1)[0];
    let secret = noise(2, 5_000);
    put_secret(&fleet, &secret);
    assert_eq!(drain(&fleet, former, &json!({})).status, 200);
    wait_for("the former holder to be forgotten", || {
        let known = fleet[1 - former].get("/v1/databases/demo/known-peers")?;
        (known.json()["peers"] == json!([])).then_some(())
    });
    assert!(on_disk(fleet[former].dir.path(), &secret));
    let output = fleet[former].client(&["purge", "/secret"]);
    assert!(output.stdout.starts_with(b"deleted=1\n"), "{output:?}");
    wait_erased(&fleet, &secret);
}

const REQUEST: &str = "request=00000000000000000000000000000007";

fn cuttable_fleet() -> (DemoFleet, Links) {
    let mut fleet = DemoFleet::with_defaults(3);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    fleet.wait_settled(3);
    (fleet, links)
}

/// Purges the secret on the running members, and then starts the one that has another copy.
fn purge_and_return(fleet: &mut DemoFleet, links: &Links, absent: usize, secret: &[u8]) {
    let present = &fleet[(absent + 1) % 3];
    wait_ok("the purge to start", || {
        present.request("POST", &format!("{PURGE}?key=/secret&wait=0"), "")
    });
    wait_for("two members to finish", || {
        let report = present.client(&["purge", "--status"]).stdout;
        String::from_utf8(report).unwrap().matches(" done").count() == 2
    });
    assert!(!on_disk(present.dir.path(), secret));
    links.heal();
    fleet[absent].spawn();
    // The first report of completion must be true.
    wait_erased(fleet, secret);
}

#[test]
#[ignore = "slow"]
fn purge_erases_a_late_attempt() {
    // The attempt with the higher stamp takes the other's place in the request's record.
    for outranks_confirmed in [false, true] {
        let (mut fleet, links) = cuttable_fleet();
        let secret = noise(3, 5_000);
        let confirm = |node: &Node| node.confirm("/secret", &secret, &format!("?{REQUEST}"));
        links.isolate(2);
        if outranks_confirmed {
            confirm(&fleet[0]);
        }
        // Without the quorum check, an isolated holder commits as it would just before a cut.
        let alone = format!("?{REQUEST}&attempt=true&deadline_ms=500");
        wait_for("the attempt to be stored", || {
            fleet[2].put("/secret", &secret, &alone);
            on_disk(fleet[2].dir.path(), &secret)
        });
        fleet[2].kill();
        confirm(&fleet[0]);
        purge_and_return(&mut fleet, &links, 2, &secret);
    }
}

#[test]
#[ignore = "slow"]
fn purge_erases_a_lost_proposal() {
    let secret = noise(4, 5_000);
    let create = |node: &Node, key: &str, query: &str, value: &[u8]| {
        let path = key_path(key) + query;
        let absent = [("if-none-match", "*")];
        http::request(&node.url(), "PUT", &path, &absent, value)
    };
    // A decider proposes without a quorum check only while it has its read lease.
    let (mut fleet, links, decider) = wait_for("a proposal that only its decider has", || {
        let (fleet, links) = cuttable_fleet();
        let mut decider = 0;
        for number in 0..10 {
            let created = create(&fleet[decider], &format!("/{number}"), "", b"")?.ok()?;
            decider = fleet.index_of(created.header("kvdb-served-by")?);
        }
        links.isolate(decider);
        let query = format!("?{REQUEST}&deadline_ms=1000");
        create(&fleet[decider], "/secret", &query, &secret);
        on_disk(fleet[decider].dir.path(), &secret).then_some((fleet, links, decider))
    });
    fleet[decider].kill();
    wait_ok("the retry", || {
        let other = &fleet[(decider + 1) % 3];
        create(other, "/secret", &format!("?{REQUEST}"), &secret)
    });
    purge_and_return(&mut fleet, &links, decider, &secret);
}
