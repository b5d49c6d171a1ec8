//! Purge in a fleet of processes, and the history of a database that is left with one holder.

use serde_json::json;

use super::{Fleet, QUICK, drain, wait_for};
use crate::compact::noise;
use crate::purge::on_disk;

const PURGE: &str = "/v1/databases/demo/purge";

fn put_secret(fleet: &Fleet, secret: &[u8]) {
    let path = format!("/v1/databases/demo/keys/secret?request={:032x}", 1);
    wait_for("the put is confirmed", || {
        fleet
            .ask(0, "PUT", &path, secret)
            .filter(|answer| answer.status == 200)
    });
}

fn wait_erased(fleet: &Fleet, secret: &[u8]) {
    wait_for("the purge is complete", || {
        let report = fleet.ask(0, "GET", PURGE, b"")?.json();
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
    let mut fleet = Fleet::new(3, QUICK);
    (0..3).for_each(|at| fleet.spawn(at));
    fleet.wait_holders(3);
    let secret = noise(1, 5_000);
    put_secret(&fleet, &secret);
    wait_for("every holder has the value", || {
        fleet
            .nodes
            .iter()
            .all(|node| on_disk(node.dir.path(), &secret))
            .then_some(())
    });
    fleet.nodes[2].kill();
    let started = wait_for("the purge starts", || {
        fleet
            .ask(0, "POST", &format!("{PURGE}?key=/secret&wait=0"), b"")
            .filter(|answer| answer.status == 200)
    });
    for at in 0..2 {
        fleet.nodes[at].kill();
        fleet.spawn(at);
    }
    assert_eq!(started.json()["complete"], false);
    let status = wait_for("two members are done", || {
        let output = fleet.nodes[1].client(&["purge", "--status"], "");
        let text = String::from_utf8(output.stdout).unwrap();
        (text.matches(" done").count() == 2).then_some((output.status.code(), text))
    });
    assert_eq!(status.0, Some(3));
    assert!(status.1.contains(&format!("{} unreachable", fleet.ids[2])));
    fleet.spawn(2);
    wait_erased(&fleet, &secret);
}

#[test]
fn former_holder_is_not_waited_for_but_is_purged() {
    let fleet = Fleet::start(
        2,
        1,
        super::Times {
            quiet: 500,
            ..QUICK
        },
    );
    let former = fleet.wait_settled(1)[0];
    let secret = noise(2, 5_000);
    put_secret(&fleet, &secret);
    assert_eq!(drain(&fleet, former, &json!({})).status, 200);
    wait_for("the new holder keeps history for no peer", || {
        let known = fleet.ask(1 - former, "GET", "/v1/databases/demo/known-peers", b"")?;
        (known.json()["peers"] == json!([])).then_some(())
    });
    assert!(on_disk(fleet.nodes[former].dir.path(), &secret));
    let output = fleet.nodes[former].client(&["purge", "/secret"], "");
    assert!(output.stdout.starts_with(b"deleted=1\n"), "{output:?}");
    wait_erased(&fleet, &secret);
}
