//! Replacing disks and forgetting members, by the manual and with default settings.

use std::fs;

use harness::{Fleet, Node, program, scale, stdout};

use super::{DemoFleet, Writers, assert_kept};

fn invited(size: usize) -> DemoFleet {
    let fleet = DemoFleet(Fleet::invited(program(), size));
    fleet.create("demo", "");
    fleet.wait_converged("default");
    fleet.wait_converged("demo");
    fleet
}

/// Replaces each disk as soon as the previous member passes `/readyz`. `prepare` fills the new data directory.
fn replace_all_disks(prepare: impl Fn(&Node)) {
    let mut fleet = invited(3);
    for node in &fleet.nodes {
        stdout(&mut node.cli(&["backup", "backup"]));
    }
    let count = scale(30_000, 120_000);
    let mut keys: Vec<_> = (0..count).map(|n| format!("/old/{n:06}")).collect();
    fleet.fill(0, keys.iter().map(|key| (key.clone(), key.clone())));
    let writers = Writers::start(&fleet);
    writers.wait_more(20);
    for at in fleet.members() {
        let invitation = stdout(&mut fleet[(at + 1) % 3].cli(&["invite"]));
        let node = &mut fleet[at];
        node.kill();
        fs::rename(node.path("data"), node.path("old")).unwrap();
        prepare(node);
        node.spawn_command(&mut node.server(&["up", "--join", &invitation]));
        node.wait_ready();
        assert_eq!(node.status()["fleet"]["serving"], 2, "ready too early");
    }
    writers.wait_more(20);
    keys.extend(writers.stop());
    assert_kept(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn wiping_every_disk_in_turn_under_load_keeps_every_key() {
    replace_all_disks(|node| {
        fs::create_dir(node.path("data")).unwrap();
        fs::copy(
            node.path("old/identity.key"),
            node.path("data/identity.key"),
        )
        .unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn restoring_every_disk_in_turn_under_load_keeps_every_key() {
    replace_all_disks(|node| {
        stdout(&mut node.cli(&["restore", "backup", "data", "--keep-identity"]));
    });
}

#[test]
#[ignore = "slow"]
fn forget_refuses_a_member_that_a_quorum_needs() {
    let mut fleet = invited(3);
    let forget = |fleet: &DemoFleet, at: usize| {
        fleet[0].client(&["members", "forget", &fleet.ids[at], "--yes"])
    };
    let assert_refused = |fleet: &DemoFleet, cause: &str| {
        let output = forget(fleet, 1);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        assert!(format!("{output:?}").contains(cause), "{output:?}");
    };
    fleet[0].confirm("/kept", "1", "");
    fleet[2].kill();
    assert_refused(&fleet, "would have no majority");
    assert!(forget(&fleet, 2).status.success());
    assert_refused(&fleet, "default has too few other holders");
    assert_eq!(fleet.value(1, "/kept"), "1");
    fleet[1].confirm("/later", "2", "");
}
