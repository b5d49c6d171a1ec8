//! Purge in a fleet of processes, and the history of a database that is left with one holder.

use harness::{wait_for, wait_ok};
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
