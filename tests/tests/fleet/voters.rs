//! Growing, replacing and shrinking a fleet with default settings costs no quorum.

use std::process::Output;
use std::time::{Duration, Instant};

use harness::disk::{Disk, Field};
use harness::{Fleet, Node, has_full_tolerance, program, stdout, strings, wait_for, wait_ok};
use serde_json::{Value, json};

use super::{DemoFleet, assert_kept};

fn node() -> Node {
    Node::new(program())
}

fn partitions(count: u8) -> String {
    json!({ "partitions": count, "partition_depth": 1 }).to_string()
}

/// A fleet whose databases are placed, and the keys of `demo`.
fn start(size: usize, settings: &str) -> (DemoFleet, Vec<String>) {
    populate(Fleet::invited(program(), size), settings)
}

fn populate(fleet: Fleet, settings: &str) -> (DemoFleet, Vec<String>) {
    let fleet = DemoFleet(fleet);
    wait_placed(&fleet);
    fleet.create("demo", settings);
    wait_placed(&fleet);
    let keys = write(&fleet[0], "old");
    (fleet, keys)
}

/// Confirms keys that spread over the partitions.
fn write(node: &Node, name: &str) -> Vec<String> {
    let keys: Vec<_> = (0..64).map(|n| format!("/{n}/{name}")).collect();
    for key in &keys {
        node.confirm(key, key, "");
    }
    keys
}

fn placements(node: &Node) -> Vec<Value> {
    let page = wait_for("the placement", || node.json("/v1/fleet/placement"));
    page["databases"].as_array().unwrap().clone()
}

/// Waits until every running member sees every database on its desired holders.
#[track_caller]
fn wait_placed(fleet: &Fleet) {
    let size = fleet.running().count();
    let is_placed = |placement: &Value| {
        let desired = strings(&placement["desired"]);
        let ready = strings(&placement["ready"]);
        placement["holders"] == desired.len()
            && (placement["automatic"] == false || desired.len() == size.min(3))
            && desired.iter().all(|id| ready.contains(id))
            && has_full_tolerance(placement)
    };
    wait_for("the databases to be placed", || {
        std::thread::sleep(Duration::from_millis(100));
        let mut all = fleet.running().flat_map(|at| placements(&fleet[at]));
        all.find(|it| !is_placed(it)).map_or(Ok(()), Err)
    });
}

/// Waits until member 0 sees a claim of member `of` on `demo` in this state.
#[track_caller]
fn wait_claim(fleet: &DemoFleet, of: usize, state: &str) {
    wait_for(&format!("a {state} claim"), || {
        let placement = fleet.placement(0).unwrap_or_default();
        let mut claims = placement["claims"].as_array().into_iter().flatten();
        claims.any(|claim| claim["peer_id"] == fleet.ids[of] && claim["state"] == state)
    });
}

/// Adds 8 MiB to a database.
fn enlarge(node: &Node, database: &str) {
    for n in 0..64 {
        let path = format!("/v1/databases/{database}/keys/{n}/large");
        let value: Vec<_> = (0..1 << 17)
            .map(|_| rand::random_range(b'a'..=b'z'))
            .collect();
        wait_ok("a large put", || node.request("PUT", &path, &value));
    }
}

/// Enlarges `demo`, and adds a member that takes over a minute to copy it.
fn join_slowly(fleet: &mut DemoFleet) -> Disk {
    join_slowly_as(fleet, node())
}

fn join_slowly_as(fleet: &mut DemoFleet, mut slow: Node) -> Disk {
    enlarge(&fleet[0], "demo");
    let disk = Disk::under(&mut slow);
    disk.set(Field::Rate, 100_000);
    fleet.join(0, slow);
    disk
}

fn forget(fleet: &Fleet, at: usize, member: usize) -> Output {
    fleet[at].client(&["members", "forget", &fleet.ids[member], "--yes"])
}

#[track_caller]
fn assert_exit(output: &Output, code: i32, text: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(format!("{output:?}").contains(text), "{output:?}");
}

/// The fleet has the keys, and confirms new ones.
fn assert_serves(fleet: &DemoFleet, keys: &[String]) {
    assert_kept(fleet, keys);
    write(&fleet[fleet.running().next().unwrap()], "new");
}

#[test]
#[ignore = "slow"]
fn partitions_without_a_quorum_delay_no_repair_or_creation() {
    let mut nodes: Vec<_> = (0..5).map(|_| node()).collect();
    for node in &mut nodes {
        node.set("KVDB_FLEET_DEAD_CLAIM_SECONDS", "10");
    }
    let (mut fleet, _) = populate(Fleet::invite_all(nodes), &partitions(32));
    let before = placements(&fleet[0]);
    fleet.nodes[3..].iter_mut().for_each(Node::kill);
    let live = |ids: &Value| {
        strings(ids)
            .iter()
            .filter(|id| fleet.index_of(id) < 3)
            .count()
    };
    wait_for("three copies of each database with a quorum", || {
        std::thread::sleep(Duration::from_millis(100));
        let mut all = before.iter().zip(placements(&fleet[0]));
        all.find(|(old, new)| live(&old["desired"]) >= 2 && live(&new["ready"]) < 3)
            .map_or(Ok(()), Err)
    });
    fleet.create("later", "");
    wait_ok("a write", || {
        fleet[1].request("PUT", "/v1/databases/later/keys/a", "1")
    });
}

#[test]
#[ignore = "slow"]
fn forgetting_two_live_members_of_five_keeps_every_partition() {
    let (mut fleet, keys) = start(5, &partitions(16));
    for member in [3, 4] {
        assert_exit(&forget(&fleet, 0, member), 0, "forgotten");
        fleet[member].kill();
    }
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow; needs Linux"]
fn forget_waits_until_a_sole_holder_is_drained() {
    let (mut fleet, keys) = start(1, r#"{"holders":1}"#);
    stdout(&mut fleet[0].cli(&["db", "holders", "default", "1"]));
    let disk = join_slowly(&mut fleet);
    fleet[1].wait_ready();
    std::thread::scope(|scope| {
        let command = scope.spawn(|| forget(&fleet, 1, 0));
        // Longer than one request waits.
        std::thread::sleep(Duration::from_secs(15));
        disk.heal();
        assert_exit(&command.join().unwrap(), 0, "is draining");
    });
    fleet[0].kill();
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn lone_member_of_three_cannot_forget_the_others() {
    let (mut fleet, _) = start(3, "");
    fleet.nodes[1..].iter_mut().for_each(Node::kill);
    for member in [1, 2] {
        assert_exit(&forget(&fleet, 0, member), 3, "nothing was written");
    }
}

#[test]
#[ignore = "slow"]
fn recovery_replaces_only_the_partitions_without_a_copy() {
    let (mut fleet, mut keys) = start(3, r#"{"holders":1,"partitions":32,"partition_depth":1}"#);
    keys.retain(|key| fleet[0].confirm(key, key, "").json()["holders"][0] != fleet.ids[2]);
    fleet[2].kill();
    let recover = |flags: &[&str]| fleet[0].client(&[&["fleet", "recover"], flags].concat());
    assert_exit(&recover(&["--yes"]), 1, "--replace-lost");
    assert_exit(&recover(&["--replace-lost"]), 0, "EMPTY");
    assert_exit(
        &recover(&["--replace-lost", "--yes"]),
        0,
        "recovery applied",
    );
    assert_eq!(fleet.all(1).len(), keys.len());
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn five_holders_survive_two_failures() {
    let (mut fleet, keys) = start(5, "");
    stdout(&mut fleet[0].cli(&["db", "holders", "demo", "5"]));
    wait_placed(&fleet);
    assert_eq!(fleet.placement(0).unwrap()["durability"], "require(3)");
    fleet.nodes[..2].iter_mut().for_each(Node::kill);
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow; needs Linux"]
fn second_member_that_dies_while_copying_blocks_no_join() {
    let (mut fleet, keys) = start(1, "");
    let _disk = join_slowly(&mut fleet);
    wait_claim(&fleet, 1, "joining");
    fleet[1].kill();
    assert_serves(&fleet, &keys);
    fleet.join(0, node());
    wait_for("writes on two disks", || {
        fleet[0].confirm("/a", "1", "").json()["durability"] == "require(2)"
    });
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn second_member_that_dies_as_it_becomes_a_holder_can_be_replaced() {
    let (mut fleet, keys) = start(1, &partitions(16));
    fleet.join(0, node());
    wait_claim(&fleet, 1, "ready");
    fleet[1].kill();
    assert_exit(&forget(&fleet, 0, 1), 0, "forgotten");
    assert_serves(&fleet, &keys);
    fleet.join(0, node());
    wait_placed(&fleet);
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn replaced_holder_counts_as_soon_as_placement_shows_it_ready() {
    let (mut fleet, keys) = start(3, "");
    fleet[2].kill();
    assert_exit(&forget(&fleet, 0, 2), 0, "forgotten");
    fleet.join(0, node());
    wait_claim(&fleet, 3, "ready");
    fleet[1].kill();
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn database_serves_although_its_creator_dies_at_once() {
    let mut fleet = DemoFleet(Fleet::invited(program(), 3));
    wait_placed(&fleet);
    fleet.create("demo", &partitions(64));
    fleet[0].kill();
    assert_kept(&fleet, &write(&fleet[1], "new"));
}

#[test]
#[ignore = "slow"]
fn forgotten_member_of_a_pair_serves_no_replaced_value() {
    for restarts in [true, false] {
        let (mut fleet, keys) = start(2, "");
        assert_eq!(fleet.value(1, &keys[0]), keys[0]);
        fleet[1].freeze();
        assert_exit(&forget(&fleet, 0, 1), 0, "forgotten");
        fleet.join(0, node());
        fleet.join(0, node());
        fleet[0].confirm(&keys[0], "replaced", "");
        if restarts {
            fleet.nodes[..2].iter_mut().for_each(Node::kill);
            let mut up = fleet[1].server(&["up"]);
            fleet[1].spawn_command(&mut up);
            fleet[1].wait_up();
        } else {
            fleet[1].resume();
        }
        // Long enough to declare the other member dead.
        let end = Instant::now() + Duration::from_secs(15);
        while Instant::now() < end {
            let read = fleet[1].read(&keys[0]).unwrap();
            assert_eq!(read.status, 503, "{read:?}, restarts: {restarts}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

#[test]
#[ignore = "slow"]
fn can_stop_placement_and_the_gauge_follow_failures() {
    let (mut fleet, _) = start(3, &partitions(2));
    let can_stop = |fleet: &Fleet, member: usize, flag: &str| {
        fleet[0].client(&["members", "can-stop", &fleet.ids[member], flag])
    };
    let wait_survives = |fleet: &DemoFleet, survives: Option<i64>| {
        let gauge = format!(
            "\nkvdb_fleet_failure_tolerance {}\n",
            survives.unwrap_or(-1)
        );
        wait_for(&gauge, || {
            fleet
                .placement(0)
                .is_some_and(|it| it["survives"] == json!(survives))
                && fleet[0].get("/metrics").unwrap().text().contains(&gauge)
        });
    };
    wait_survives(&fleet, Some(1));
    assert_exit(&can_stop(&fleet, 2, "--wait=1m"), 0, "can stop");
    fleet[2].kill();
    let refusal = can_stop(&fleet, 1, "--json");
    assert_exit(&refusal, 3, "database default would lack a quorum");
    let verdict: Value = serde_json::from_slice(&refusal.stdout).unwrap();
    assert_eq!(verdict["database"], "default");
    wait_survives(&fleet, Some(0));
    fleet[1].kill();
    wait_survives(&fleet, None);
    for node in &mut fleet.nodes[1..] {
        node.spawn_command(&mut node.server(&["up"]));
    }
    assert_exit(&can_stop(&fleet, 0, "--wait=1m"), 0, "can stop");
}

#[test]
#[ignore = "slow"]
fn lowering_the_holders_below_the_write_quorum_rejects_no_write_as_invalid() {
    let (fleet, _) = start(2, "");
    fleet[1].freeze();
    // The change is on one disk, and cannot be agreed on while the other member is frozen.
    let mut change = fleet[0]
        .cli(&["db", "holders", "demo", "1"])
        .spawn()
        .unwrap();
    wait_for("the new setting", || {
        fleet.placement(0).is_some_and(|it| it["holders"] == 1)
    });
    let put = fleet[0].put("/k", "v", "?deadline_ms=300").unwrap();
    assert_eq!(put.status, 503, "{put:?}");
    fleet[1].resume();
    change.wait().unwrap();
    write(&fleet[0], "new");
}

#[test]
#[ignore = "slow; needs Linux"]
fn voters_span_all_zones_while_two_members_join_at_different_speeds() {
    let node_in = |zone: &str| {
        let mut node = node();
        node.set("KVDB_FLEET_ZONE", zone);
        node
    };
    let mut zones = vec!["a", "b", "c"];
    let founders = Fleet::invite_all(zones.iter().copied().map(node_in).collect());
    let (mut fleet, keys) = populate(founders, &partitions(32));
    // The quick joiner replaces the voter that an order by id would keep.
    let lowest = fleet.members().min_by_key(|at| &fleet.ids[*at]).unwrap();
    zones.extend([zones[(lowest + 1) % 3], zones[lowest]]);
    let disk = join_slowly_as(&mut fleet, node_in(zones[3]));
    fleet.join(0, node_in(zones[4]));
    let wait_voting = |member: usize| {
        wait_for(&format!("member {member} to vote"), || {
            std::thread::sleep(Duration::from_millis(50));
            let id = &fleet.ids[member];
            let mut is_voting = true;
            for placement in placements(&fleet[0]) {
                for set in placement["voters"].as_array().unwrap() {
                    let voters = strings(&set["peer_ids"]);
                    let mut used: Vec<_> =
                        voters.iter().map(|it| zones[fleet.index_of(it)]).collect();
                    used.sort_unstable();
                    assert_eq!(used, ["a", "b", "c"], "{placement}");
                    is_voting &= voters.contains(id) == strings(&placement["desired"]).contains(id);
                }
            }
            is_voting
        });
    };
    wait_for("both joiners to be placed", || {
        let all = placements(&fleet[0]);
        let is_desired = |id| {
            all.iter()
                .any(|placement| strings(&placement["desired"]).contains(id))
        };
        fleet.ids[3..].iter().all(is_desired)
    });
    wait_voting(4);
    disk.heal();
    wait_voting(3);
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow"]
fn drain_waits_for_the_restarting_member_of_its_zone() {
    let zones = ["x", "y", "z", "x", "z"];
    let nodes = zones.map(|zone| {
        let mut node = node();
        node.set("KVDB_FLEET_ZONE", zone);
        node
    });
    let (mut fleet, keys) = populate(Fleet::invite_all(nodes.into()), &partitions(8));
    let is_voting = |fleet: &DemoFleet, member: usize| {
        let mut is_voting = false;
        for placement in placements(&fleet[0]) {
            for set in placement["voters"].as_array().unwrap() {
                let voters = strings(&set["peer_ids"]);
                let has_zone = voters.iter().any(|it| zones[fleet.index_of(it)] == "z");
                assert!(has_zone, "{placement}");
                is_voting |= voters.contains(&fleet.ids[member]);
            }
        }
        is_voting
    };
    let (drained, absent) = if is_voting(&fleet, 2) { (2, 4) } else { (4, 2) };
    fleet[absent].stop();
    assert_eq!(super::drain(&fleet, drained, &json!({})).status, 200);
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
        assert!(is_voting(&fleet, drained));
        std::thread::sleep(Duration::from_millis(200));
    }
    fleet[absent].spawn();
    wait_for("the drain", || !is_voting(&fleet, drained));
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow; needs Linux"]
fn survivor_of_a_pair_writes_although_a_third_member_died_while_copying() {
    let (mut fleet, keys) = start(2, "");
    // The third member would copy an empty database at once, and then count toward its quorum.
    enlarge(&fleet[0], "default");
    let _disk = join_slowly(&mut fleet);
    wait_claim(&fleet, 2, "joining");
    // Leaves time for a premature promotion.
    std::thread::sleep(Duration::from_secs(3));
    fleet.nodes[1..].iter_mut().for_each(Node::kill);
    wait_for("the forget", || forget(&fleet, 0, 1).status.success());
    assert_serves(&fleet, &keys);
}

#[test]
#[ignore = "slow; needs Linux"]
fn database_serves_although_it_was_created_as_a_new_member_froze() {
    let (mut fleet, _) = start(1, "");
    let _disk = join_slowly(&mut fleet);
    wait_claim(&fleet, 1, "joining");
    fleet[1].freeze();
    fleet.create("later", "");
    wait_ok("a write", || {
        fleet[0].request("PUT", "/v1/databases/later/keys/a", "1")
    });
}

#[test]
#[ignore = "slow; needs Linux"]
fn successor_of_a_forgotten_member_is_unready_until_it_has_the_data() {
    for size in [2, 3] {
        let (mut fleet, _) = start(size, "");
        fleet[1].kill();
        wait_for("the forget", || forget(&fleet, 0, 1).status.success());
        let disk = join_slowly(&mut fleet);
        wait_claim(&fleet, size, "joining");
        for _ in 0..20 {
            std::thread::sleep(Duration::from_millis(100));
            assert_ne!(fleet[size].get("/readyz").map(|it| it.status), Some(200));
        }
        disk.heal();
        fleet[size].wait_ready();
    }
}
