//! What status and errors say about a fleet.

use harness::disk::{Disk, Field};
use harness::{wait_for, wait_ok};
use serde_json::Value;

use super::{DemoFleet, QUICK};

fn named(size: usize) -> DemoFleet {
    let mut fleet = DemoFleet::new(size, QUICK).with("KVDB_HISTORY_INTERVAL_SECONDS", 0);
    for at in 0..size {
        fleet[at].set("KVDB_FLEET_NAME", format!("node-{at}"));
    }
    fleet
}

#[test]
fn sizes_are_current_and_add_up() {
    let mut fleet = named(2);
    fleet.spawn_all();
    fleet.wait_holders(2);
    let number = |value: &Value| value.as_u64().unwrap();
    fleet[0].confirm("/large", vec![7; 100_000], "?durability=require(2)");
    let status = wait_for("the acknowledgement", || {
        Some(fleet[0].status()).filter(|it| it["databases"][0]["unsafe_bytes"] == 0)
    });
    let mut sum = 0;
    for kind in ["live_bytes", "history_bytes"] {
        let part = number(&status["disk_by_database"]["demo"][kind]);
        // The rest is the registry.
        assert!(
            part >= 100_000 && number(&status["disk"][kind]) - part < 20_000,
            "{status}"
        );
        sum += part;
    }
    assert_eq!(status["databases"][0]["disk_bytes"], sum);

    fleet[1].kill();
    fleet[0].confirm("/large", vec![7; 1_000], "?durability=local");
    let status = fleet[0].status();
    for bytes in [
        &status["databases"][0]["unsafe_bytes"],
        &status["disk_by_database"]["demo"]["live_bytes"],
    ] {
        assert!((1_000..2_000).contains(&number(bytes)), "{status}");
    }
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn other_members_name_a_holders_fault() {
    let mut fleet = named(3).with("KVDB_FLEET_HOLDERS", 1);
    let disks: Vec<_> = fleet.nodes.iter_mut().map(Disk::under).collect();
    fleet.spawn_all();
    let holder = fleet.wait_holders(1)[0];
    // No other member may take the database over.
    for at in (0..3).filter(|at| *at != holder) {
        wait_ok("a drain", || {
            fleet[at].request("POST", "/v1/fleet/drain", r#"{"draining": true}"#)
        });
    }
    fleet.wait_ready(|ready| ready == [holder]);
    let other = (holder + 1) % 3;
    fleet[other].confirm("/k", "v", "");
    disks[holder].set(Field::FailSync, 1_000);
    let cause = format!("node-{holder}: the store refuses writes");
    wait_for(&cause, || {
        fleet[other]
            .put("/k", "w", "?deadline_ms=1000")
            .filter(|response| response.code() == "not_ready" && response.text().contains(&cause))
    });
    fleet[holder].kill();
    let cause = format!("node-{holder} is unreachable");
    for route in ["keys/k", "list"] {
        wait_for(&cause, || {
            fleet[other]
                .get(&format!("/v1/databases/demo/{route}"))
                .filter(|response| response.text().contains(&cause))
        });
    }
}

#[test]
fn restart_keeps_the_name_and_zone_until_they_are_set() {
    let mut fleet = named(1).with("KVDB_FLEET_ZONE", "east");
    let restart = |fleet: &mut DemoFleet| {
        fleet.0.start();
        fleet[0].confirm("/k", "v", "");
        let member = fleet[0].json("/v1/fleet/members").unwrap()["members"][0].take();
        // A registry change follows the labels to the disk.
        fleet.create(&format!("d{}", fleet[0].pid()), "");
        fleet[0].stop();
        format!("{} {}", member["name"], member["zone"])
    };
    assert_eq!(restart(&mut fleet), r#""node-0" "east""#);
    fleet[0]
        .env
        .retain(|name, _| !["KVDB_FLEET_NAME", "KVDB_FLEET_ZONE"].contains(name));
    assert_eq!(restart(&mut fleet), r#""node-0" "east""#);
    fleet[0]
        .set("KVDB_FLEET_NAME", "other")
        .set("KVDB_FLEET_ZONE", "");
    assert_eq!(restart(&mut fleet), r#""other" null"#);
}
