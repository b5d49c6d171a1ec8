//! A member whose disk has changed a stored value.

use std::fs;

use harness::{Node, program, stdout, wait_for, wait_ok};

use super::DemoFleet;

const LIST: &str = "/v1/databases/demo/list";

fn value() -> String {
    (0..10_000).map(|it: u32| it.to_string()).collect()
}

/// Three members, of which the second cannot read `/k`, and does not know that yet.
fn start() -> DemoFleet {
    start_with(&value(), "blob")
}

/// As [`start`], for a value that is stored in a file with this extension.
fn start_with(value: &str, extension: &str) -> DemoFleet {
    let mut fleet = DemoFleet::with_defaults(3);
    fleet.spawn_all();
    fleet.wait_holders(3);
    fleet[0].confirm("/k", value, "");
    if extension == "sst" {
        // These keep the rows that a start reads out of the corrupt block.
        for n in 0..12 {
            fleet[0].confirm(&format!("/a{n}"), "x".repeat(400), "");
            fleet[0].confirm(&format!("/l{n}"), "x".repeat(400), "");
        }
    }
    fleet.0.wait_converged("demo");
    // Without history, it can send its copy only as rows.
    let compact = ["compact", "--max-bytes=0", "--min-age-seconds=0"];
    wait_for("an empty history", || {
        let report = fleet[1].client(&compact).stdout;
        String::from_utf8_lossy(&report).contains(" history_bytes=0 ")
    });
    fleet[1].stop();
    for file in fs::read_dir(fleet[1].path("data/store")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_none_or(|it| it != extension) {
            continue;
        }
        let mut bytes = fs::read(&path).unwrap();
        let start = &value.as_bytes()[..8];
        if let Some(at) = bytes.windows(start.len()).position(|it| it == start) {
            // A start would correct a single bit.
            bytes[at] ^= 3;
            fs::write(path, bytes).unwrap();
        }
    }
    fleet[1].start();
    fleet.wait_can_stop(0);
    fleet
}

fn assert_lists(node: &Node) {
    let listing = node.get(LIST).unwrap().text();
    assert!(listing.contains("\"end\""), "{listing}");
}

#[test]
fn member_reads_a_corrupt_value_elsewhere_and_reports_it_until_a_repair() {
    let fleet = start();
    assert_eq!(fleet[1].read("/k").unwrap().text(), value());
    let siblings = fleet[1].get("/v1/databases/demo/siblings?key=/k");
    assert_eq!(siblings.unwrap().status, 200);
    assert_lists(&fleet[1]);
    fleet[1].wait_condition("database_corrupt");
    wait_for("a refusal", || {
        let verdict = fleet[2].client(&["members", "can-stop", &fleet.ids[0]]);
        verdict.status.code() == Some(3)
    });
    fleet.wait_can_stop(1);

    let repair = fleet[1].client(&[
        "verify",
        "--db",
        "demo",
        "--from",
        &fleet.ids[0],
        "--repair",
    ]);
    assert!(repair.status.success(), "{repair:?}");
    wait_for("the condition to end", || {
        let health = fleet[1].json("/v1/health");
        health.is_some_and(|it| it["counts"]["database_corrupt"].is_null())
    });
    fleet.wait_can_stop(0);
}

#[test]
fn member_that_cannot_merge_forwards_its_calls_and_is_repaired_after_a_restart() {
    let mut fleet = start_with("Zq8#Lw2@Xv5&", "sst");
    fleet[0].confirm("/k", "new", "");
    fleet[1].wait_condition("database_corrupt");
    fleet[1].confirm("/other", "1", "");
    for query in ["", "?stale=true"] {
        let path = harness::key_path("/other") + query;
        wait_for("the value", || {
            fleet[1].get(&path).is_some_and(|it| it.text() == "1")
        });
    }
    fleet[1].kill();
    fleet[1].spawn();
    fleet[1].wait_condition("database_corrupt");
    let repair = ["verify", "--db=demo", "--repair", "--from", &fleet.ids[0]];
    // It may still be connecting.
    wait_for("the repair", || fleet[1].client(&repair).status.success());
    fleet.wait_can_stop(0);
    fleet.0.wait_converged("demo");
}

#[test]
fn repair_and_restart_remove_a_corrupt_table() {
    let mut fleet = start_with("Zq8#Lw2@Xv5&", "sst");
    let repair = ["verify", "--db=demo", "--repair", "--from", &fleet.ids[0]];
    let notes = wait_for("the repair", || {
        let output = fleet[1].client(&repair);
        output.status.success().then_some(output.stderr)
    });
    assert!(String::from_utf8_lossy(&notes).contains("restart the node"));
    fleet[1].kill();
    fleet[1].start();
    let node = &fleet[1];
    let backup = node.path("backup");
    let backup = backup.to_str().unwrap();
    // The finding lasts until the replaced rows are removed.
    wait_for("a sound backup", || {
        node.client(&["backup", backup, "--keep", "1"]);
        let verified = node.cli(&["backup", "verify", backup]).output().unwrap();
        verified.status.success()
    });
    stdout(&mut node.cli(&["compact", "--db=demo"]));
    stdout(&mut node.cli(&["verify", "--db=demo"]));
    node.confirm("/after", "1", "?durability=require(3)");
    assert_eq!(fleet.value(1, "/k"), "Zq8#Lw2@Xv5&");
}

#[test]
fn touch_of_a_corrupt_value_stops_no_write() {
    let fleet = start();
    let path = harness::key_path("/k") + "?ttl_ms=600000";
    wait_ok("the touch", || fleet[0].request("PATCH", &path, ""));
    fleet[0].confirm("/after", "1", "?durability=require(3)");
    fleet[1].wait_condition("database_corrupt");
    assert_eq!(fleet.value(1, "/k"), value());
    let repair = ["verify", "--db=demo", "--repair", "--from", &fleet.ids[0]];
    stdout(&mut fleet[1].cli(&repair));
    fleet.0.wait_converged("demo");
}

#[test]
fn listing_that_finds_corruption_succeeds_when_repeated() {
    let fleet = start();
    let first = fleet[1].get(LIST).unwrap().text();
    assert!(first.contains("\"retry\":true"), "{first}");
    assert_lists(&fleet[1]);
}

#[test]
fn corrupt_copy_still_counts_for_writes_and_serves_as_the_last_resort() {
    let mut fleet = start();
    assert_eq!(fleet[1].client(&["verify"]).status.code(), Some(1));
    fleet[1].wait_condition("database_corrupt");
    fleet[0].kill();
    fleet[2].confirm("/other/key", "1", "");
    fleet[2].kill();
    let path = format!("{LIST}?prefix=/other&stale=true");
    let listing = wait_ok("a stale listing", || fleet[1].get(&path)).text();
    assert!(listing.contains("/other/key"), "{listing}");
}

#[test]
fn known_corruption_outlasts_a_restart_and_stops_no_write_after_a_compaction() {
    let mut fleet = start();
    assert_eq!(fleet[1].read("/k").unwrap().text(), value());
    fleet[1].kill();
    fleet[1].start();
    fleet[1].wait_condition("database_corrupt");
    fleet[0].confirm("/other", value(), "");
    fleet.0.wait_converged("demo");
    fleet[1].client(&["compact"]);
    fleet[0].kill();
    fleet[2].confirm("/after", "1", "");
}

#[test]
fn backup_of_a_corrupt_copy_fails_verification_and_replaces_no_older_one() {
    let mut fleet = start();
    let node = &mut fleet[1];
    let backup = node.path("backup");
    let backup = backup.to_str().unwrap();
    let taken = node.client(&["backup", backup]);
    assert_eq!(taken.status.code(), Some(1), "{taken:?}");
    assert!(taken.stdout.starts_with(b"backup=1 "), "{taken:?}");
    assert!(String::from_utf8_lossy(&taken.stderr).contains("backup 1 contains corrupt data"));
    // Nothing but the backup has read the value.
    node.wait_condition("database_corrupt");
    let taken = node.client(&["backup", backup, "--keep", "1"]);
    assert_eq!(taken.status.code(), Some(1), "{taken:?}");
    let verified = node.cli(&["backup", "verify", backup]).output().unwrap();
    let text = String::from_utf8([verified.stdout, verified.stderr].concat()).unwrap();
    assert!(text.contains("backup 1 taken_ms"), "{text}");
    assert!(text.contains("backup 2 contains a database that was already corrupt"));
    assert!(text.contains(".blob of backup 1, 2 was already"), "{text}");
    assert_eq!(verified.status.code(), Some(1));

    node.kill();
    fs::remove_dir_all(node.path("data")).unwrap();
    let restore = ["restore", backup, "data", "--keep-identity", "--number=1"];
    stdout(&mut node.cli(&restore));
    node.spawn();
    node.wait_condition("database_corrupt");
}

#[test]
fn edge_replica_repairs_from_a_member_by_name() {
    let mut member = Node::new(program());
    member.spawn_command(&mut member.server(&["up", "--fleet-name", "hub"]));
    member.wait_ready();
    stdout(&mut member.cli(&["put", "/k", "v"]));
    let invitation = stdout(&mut member.cli(&["invite", "--replica", "default"]));
    let mut replica = Node::new(program());
    replica.spawn_command(&mut replica.server(&["up", "--join", invitation.trim()]));
    replica.wait_ready();
    let repair = |from: &str| {
        let mut command = replica.cli(&["verify", "--db=default", "--repair", "--from", from]);
        command.output().unwrap()
    };
    wait_for("the repair", || repair("hub").status.success());
    let error = repair("nobody").stderr;
    assert!(String::from_utf8_lossy(&error).contains("nor the name of a member"));
}

#[test]
fn new_edge_replica_leaves_a_source_that_cannot_read_its_rows() {
    let mut fleet = start();
    // Its first source is the member that admits it.
    let invitation = stdout(&mut fleet[1].cli(&["invite", "--replica", "demo"]));
    fleet[2].kill();
    let mut replica = Node::new(program());
    replica.spawn_command(&mut replica.server(&["up", "--join", invitation.trim()]));
    replica.wait_ready();
    assert_eq!(replica.read("/k").unwrap().text(), value());
    // It may ask again while it is still connecting to the healthy holder.
    let request = format!("requesting snapshot peer={}", fleet.ids[1]);
    assert!(replica.log().matches(&request).count() <= 2);
}
