//! Restoring fleets from backups, `kvdb fleet recover`, and standalone nodes that join a fleet.

use std::path::{Path, PathBuf};

use harness::Node;

use super::{DemoFleet, QUICK};
use crate::lost_files::lose_log;

/// Runs the command line against a node. Returns its exit code and all of its output.
fn run(node: &Node, args: &[&str]) -> (i32, String) {
    let output = node.cli(args).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

fn succeed(node: &Node, args: &[&str]) -> String {
    let (code, output) = run(node, args);
    assert_eq!(code, 0, "{args:?}: {output}");
    output
}

/// Writes a key of `demo` with the key as its value.
fn write(node: &Node, key: &str) {
    node.confirm(key, key, "");
}

fn back_up(node: &Node) -> PathBuf {
    let backup = node.path("backup");
    succeed(node, &["backup", backup.to_str().unwrap()]);
    backup
}

fn restore(node: &Node, backup: &Path, flags: &[&str]) {
    let data = node.path("data");
    std::fs::remove_dir_all(&data).unwrap();
    succeed(
        node,
        &[
            &["restore", backup.to_str().unwrap(), data.to_str().unwrap()],
            flags,
        ]
        .concat(),
    );
}

/// Runs a future member standalone: drops `demo` so many times, then writes a key.
fn fill_standalone(node: &mut Node, drops: usize, key: &str) {
    let env = std::mem::take(&mut node.env);
    node.start();
    for _ in 0..drops {
        recreate(node);
    }
    write(node, key);
    write(node, "/shared");
    // Without their history, the copies can be merged by snapshots only.
    let compacted = succeed(
        node,
        &[
            "compact",
            "--db",
            "demo",
            "--alone",
            "--min-age-seconds",
            "0",
            "--max-bytes",
            "0",
        ],
    );
    assert!(!compacted.contains("log_floor=0"), "{compacted}");
    node.stop();
    node.env = env;
}

fn recreate(node: &Node) {
    succeed(node, &["drop", "demo", "--yes"]);
    succeed(node, &["database", "create", "demo"]);
}

/// Configures the first `count` nodes as a fleet; one node runs `--single`.
fn configure(fleet: &mut DemoFleet, count: usize) {
    let members = fleet.ids[..count].join(",");
    for node in &mut fleet.nodes[..count] {
        node.env
            .retain(|name, _| !["KVDB_FLEET_MEMBERS", "KVDB_FLEET_SINGLE"].contains(name));
        if count == 1 {
            node.set("KVDB_FLEET_SINGLE", "true");
        } else {
            node.set("KVDB_FLEET_MEMBERS", &members);
        }
    }
}

fn start(fleet: &mut DemoFleet, count: usize) {
    configure(fleet, count);
    (0..count).for_each(|at| fleet[at].spawn());
}

/// A fleet with default settings in which every member has the key `/old`.
fn filled(count: usize) -> DemoFleet {
    let mut fleet = DemoFleet::new(count, QUICK);
    start(&mut fleet, count);
    fleet.wait_settled(count);
    write(&fleet[0], "/old");
    assert_serves(&fleet, &["/old"]);
    fleet
}

/// Every running member reads the keys, without ever reporting one absent, and confirms a write.
fn assert_serves(fleet: &DemoFleet, keys: &[&str]) {
    for at in fleet.running() {
        for key in keys {
            assert_eq!(fleet.value(at, key), *key);
        }
        write(&fleet[at], "/probe");
    }
}

#[test]
fn restored_fleet_serves_with_old_and_with_new_identities() {
    for count in [1, 3] {
        let mut fleet = filled(count);
        let backups: Vec<PathBuf> = fleet.nodes.iter().map(back_up).collect();
        for flags in [&["--keep-identity"][..], &[]] {
            for (node, backup) in fleet.nodes.iter_mut().zip(&backups) {
                node.kill();
                restore(node, backup, flags);
            }
            if flags.is_empty() {
                fleet.ids = fleet.nodes.iter().map(Node::init).collect();
            }
            start(&mut fleet, count);
            assert_serves(&fleet, &["/old"]);
            fleet.wait_settled(count);
        }
    }
}

#[test]
fn restored_member_of_a_healthy_fleet_catches_up_before_it_serves() {
    let mut fleet = filled(3);
    let backup = back_up(&fleet[0]);
    write(&fleet[0], "/newer");
    fleet[0].kill();
    restore(&fleet[0], &backup, &["--keep-identity"]);
    fleet[0].spawn();
    assert_serves(&fleet, &["/newer", "/old"]);
    fleet.wait_settled(3);
    assert!(!fleet[0].log().contains("trusting"));
    assert!(succeed(&fleet[0], &["fleet", "recover", "--yes"]).contains("nothing to change"));
}

#[test]
#[ignore = "slow"]
fn recover_shows_its_plan_and_revives_the_last_member_only_with_yes() {
    let mut fleet = filled(3);
    fleet.nodes[1..].iter_mut().for_each(Node::kill);
    let plan = succeed(&fleet[0], &["fleet", "recover"]);
    for line in [
        &format!("forget member {}", fleet.ids[1]),
        &format!("trust {} intact", fleet.ids[0]),
        "database demo holders=1 durability=require(1)",
        "may lose: CONFIRMED writes",
    ] {
        assert!(plan.contains(line), "{line}: {plan}");
    }
    for body in ["", r#"{"forget": ["x"]}"#, r#"{"forget": []}"#] {
        assert_eq!(
            fleet[0]
                .request("POST", "/v1/fleet/recovery", body)
                .unwrap()
                .status,
            400,
            "{body}"
        );
    }
    assert_eq!(fleet[0].read("/old?deadline_ms=200").unwrap().status, 503);
    assert!(succeed(&fleet[0], &["fleet", "recover", "--yes"]).contains("recovery applied"));
    assert_serves(&fleet, &["/old"]);
    fleet[0].kill();
    fleet[0].spawn();
    assert_serves(&fleet, &["/old"]);
}

#[test]
#[ignore = "slow"]
fn one_backup_of_a_larger_fleet_serves_single_after_recover() {
    let mut fleet = filled(3);
    let backup = back_up(&fleet[0]);
    fleet.nodes.iter_mut().for_each(Node::kill);
    restore(&fleet[0], &backup, &[]);
    start(&mut fleet, 1);
    fleet[0].wait_up();
    assert_eq!(fleet[0].read("/old?deadline_ms=2000").unwrap().status, 503);
    let plan = succeed(&fleet[0], &["fleet", "recover", "--yes", "--json"]);
    let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    assert_eq!(
        [&plan["state"], &plan["databases"][0]["trusted"][0]["kind"]],
        ["applied", "restored"]
    );
    assert_serves(&fleet, &["/old"]);
}

#[test]
fn standalone_nodes_bring_their_keys_into_a_new_fleet_whatever_their_generations() {
    let mut fleet = DemoFleet::new(4, QUICK);
    for (at, drops, key) in [(1, 0, "/one"), (2, 1, "/two"), (3, 1, "/three")] {
        fill_standalone(&mut fleet[at], drops, key);
    }
    start(&mut fleet, 4);
    assert_serves(&fleet, &["/one", "/two", "/three", "/shared"]);
    let placement = fleet.placement(0).unwrap();
    assert_eq!(
        (&placement["holders"], &placement["durability"]),
        (&3.into(), &"require(2)".into())
    );
}

#[test]
#[ignore = "slow"]
fn standalone_node_merges_into_an_existing_database_of_a_lower_equal_or_higher_generation() {
    let mut fleet = DemoFleet::new(4, QUICK);
    start(&mut fleet, 1);
    write(&fleet[0], "/dropped");
    recreate(&fleet[0]);
    write(&fleet[0], "/fleet");
    for (at, key) in [(1, "/lower"), (2, "/equal"), (3, "/higher")] {
        fill_standalone(&mut fleet[at], at - 1, key);
        succeed(&fleet[0], &["members", "add", &fleet.ids[at]]);
        configure(&mut fleet, at + 1);
        fleet[at].spawn();
        assert_eq!(fleet.value(at, key), key);
        fleet[at].wait_ready();
        assert_serves(&fleet, &[key, "/fleet"]);
    }
    assert_eq!(fleet[3].read("/dropped").unwrap().status, 404);
}

#[test]
fn database_that_a_member_created_while_standalone_is_imported_and_stays_dropped() {
    let mut fleet = filled(1);
    let node = &mut fleet[0];
    node.kill();
    let env = std::mem::take(&mut node.env);
    node.start();
    succeed(node, &["database", "create", "extra"]);
    succeed(node, &["put", "/x", "v", "--db", "extra"]);
    node.stop();
    node.env = env;
    node.start();
    assert_eq!(succeed(node, &["get", "/x", "--db", "extra"]), "v");
    succeed(node, &["drop", "extra", "--yes"]);
    node.kill();
    node.start();
    assert_eq!(succeed(node, &["database", "list"]), "demo\n");
}

#[test]
#[ignore = "slow"]
fn member_that_lost_its_log_does_not_count_toward_a_quorum() {
    let mut fleet = filled(3);
    fleet[2].kill();
    // Keeps the open count in a table, where it survives the loss.
    succeed(&fleet[0], &["compact", "--db", "demo"]);
    write(&fleet[0], "/confirmed");
    fleet.nodes[..2].iter_mut().for_each(Node::kill);
    lose_log(&mut fleet[0]);
    for at in [0, 2] {
        fleet[at].spawn();
        fleet[at].wait_up();
    }
    // The only other copy of the write is offline.
    let response = fleet[2].read("/confirmed?deadline_ms=6000").unwrap();
    assert_eq!(response.status, 503, "{response:?}");
    fleet[1].spawn();
    assert_serves(&fleet, &["/confirmed", "/old"]);
}

#[test]
#[ignore = "slow"]
fn only_holder_that_lost_its_log_serves_after_recover() {
    let mut fleet = filled(1);
    succeed(&fleet[0], &["compact", "--db", "demo"]);
    write(&fleet[0], "/lost");
    let node = &mut fleet[0];
    node.kill();
    lose_log(node);
    // Accepting the loss outside the fleet must not hide it.
    let env = node.env.clone();
    node.env.retain(|name, _| !name.starts_with("KVDB_FLEET"));
    node.start();
    node.stop();
    node.env = env;
    node.spawn();
    node.wait_up();
    assert_eq!(fleet[0].read("/lost?deadline_ms=2000").unwrap().status, 503);
    succeed(&fleet[0], &["fleet", "recover", "--yes"]);
    assert_serves(&fleet, &["/old"]);
}
