//! What a host can do to a running node besides disk errors.

use std::io::{BufRead as _, BufReader};
use std::process::Command;

use harness::disk::{Disk, Field};
use harness::{Node, Process, Signal, http, stdout, wait_for, wait_ok};

use crate::support::Mount;

#[test]
#[ignore = "slow"]
fn stalled_log_reader_stops_neither_requests_nor_the_exit() {
    let mut node = Node::demo();
    node.set("KVDB_LOG", "off,daemon::http=debug,kvdb::audit=info");
    let (reader, writer) = std::io::pipe().unwrap();
    let mut command = node.server(&["run"]);
    let mut process = Process::spawn(command.stdout(writer.try_clone().unwrap()).stderr(writer));
    drop(command);
    wait_for("the node to respond", || node.get("/healthz"));
    // Each request logs its ids.
    let id = "x".repeat(120);
    let dropped = || node.metric("kvdb_log_lines_dropped_total");
    let flood = |before| {
        wait_for("a dropped line", || {
            for _ in 0..500 {
                let headers = [("x-request-id", id.as_str()), ("traceparent", id.as_str())];
                let response = http::request(&node.url(), "GET", "/healthz", &headers, b"");
                assert_eq!(response.unwrap().status, 200);
            }
            dropped() > before
        });
    };
    flood(0);
    node.confirm("/key", "value", "");
    node.request("DELETE", "/v1/databases/audited", "");
    let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("dropped log lines")));
    assert!(lines.any(|line| line.contains("admin request") && line.contains("audited")));
    flood(dropped());
    process.signal(Signal::TERM);
    assert_eq!(process.wait().code(), Some(0));
}

#[test]
#[ignore = "slow"]
fn member_serves_while_its_drain_waits_for_the_disk() {
    let fleet = harness::Fleet::invited(harness::program(), 2);
    // Opening a pipe that has no reader blocks like a hung disk.
    stdout(Command::new("mkfifo").arg(fleet[0].path("data/fleet.new")));
    let _drain = Process::spawn(&mut fleet[0].cli(&["drain"]));
    wait_for("the drain", || fleet[0].metric("kvdb_fleet_draining") == 1);
}

#[test]
#[ignore = "slow"]
fn member_reports_that_it_waits_for_a_read_of_its_registry() {
    let mut fleet = harness::Fleet::new(harness::program(), 3);
    let disk = Disk::under(&mut fleet[2]);
    fleet.start();
    fleet.create("first", "{}");
    fleet.wait_holders("first", |holders| holders.len() == 3);
    // Another read may have cached the log's block, or stop the registry's merge first.
    let name = wait_for("a read of the registry to block", || {
        disk.heal();
        let path = "/v1/databases/first/keys/a?durability=require(3)";
        wait_ok("a put", || fleet[2].request("PUT", path, "1"));
        // A backup flushes the log, whose next read then needs the disk.
        stdout(fleet[2].cli(&["backup"]).arg(fleet[2].path("backup")));
        disk.set(Field::HoldReads, 1);
        let name = format!("new-{}", rand::random::<u64>());
        fleet.create(&name, "{}");
        let health = wait_for("the member to learn of it, or to report a stall", || {
            let health = fleet[2].json("/v1/health")?;
            (health["state"] == "critical" || fleet[2].log().contains(&name)).then_some(health)
        });
        health["counts"]["disk_stalled"].is_u64().then_some(name)
    });
    fleet[2].wait_log("the disk of its registry");
    assert_eq!(fleet[2].get("/readyz").unwrap().status, 503);
    let stalled = r#"kvdb_health_conditions{reason="disk_stalled",severity="critical"}"#;
    assert_eq!(fleet[2].metric(stalled), 1);
    let status = fleet[2].cli(&["status"]).output().unwrap();
    let said = String::from_utf8_lossy(&status.stderr);
    assert!(said.contains("the disk of its registry"), "{said}");
    let path = "/v1/databases/first/keys/a";
    wait_ok("a put elsewhere", || fleet[0].request("PUT", path, "2"));
    disk.heal();
    fleet[2].wait_ready();
    fleet.wait_holders(&name, |holders| holders.len() == 3);
}

#[test]
#[ignore = "slow"]
fn member_reports_a_disk_that_is_much_slower_than_the_others() {
    let mut fleet = harness::Fleet::new(harness::program(), 3);
    let disk = Disk::under(&mut fleet[2]);
    fleet.start();
    fleet.create("first", "{}");
    fleet.wait_holders("first", |holders| holders.len() == 3);
    let is_slow = |at: usize| {
        let path = "/v1/databases/first/keys/a";
        wait_ok("a put", || fleet[0].request("PUT", path, "1"));
        fleet[at].json("/v1/health").unwrap()["counts"]["disk_slow"].is_u64()
    };
    disk.set(Field::SyncNs, 400_000_000);
    wait_for("the condition", || is_slow(2));
    fleet[2].wait_log("on this member and");
    assert!(!is_slow(0) && !is_slow(1));
    disk.heal();
    wait_for("its end", || !is_slow(2));
}

/// Waits for a condition whose message contains the text.
fn wait_message(node: &Node, reason: &str, text: &str) {
    node.wait_condition(reason);
    let health = node.get("/v1/health").unwrap().text();
    assert!(health.contains(text), "{health}");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn lack_of_inodes_is_reported_before_a_write_fails() {
    let mut node = Node::demo();
    let data = node.path("data");
    std::fs::create_dir(&data).unwrap();
    let _mounted = Mount::new(
        &["-t", "tmpfs", "-o", "size=1g,nr_inodes=1500", "tmpfs"],
        &data,
    );
    node.start();
    let create = |n: u32| std::fs::write(data.join(format!("other-{n}")), "").is_ok();
    assert!((0..600).all(create));
    wait_message(&node, "disk_low", "inodes left");
    assert!(!(600..1_500).all(create));
    wait_message(&node, "disk_fault", "df -i");
}

#[test]
fn directory_that_a_reload_cannot_add_is_reported_until_it_is_removed() {
    let mut node = Node::demo();
    let file = node.path("kvdb.toml");
    std::fs::write(&file, "").unwrap();
    node.set("KVDB_CONFIG", &file).start();
    let reload = |text: String| {
        std::fs::write(&file, text).unwrap();
        node.signal(Signal::HUP);
    };
    let unusable = [file.join("disk")];
    reload(format!("store.directories = {unusable:?}"));
    wait_message(&node, "disk_fault", "cannot add the data directory");
    reload(String::new());
    node.wait_log("cleared reason=\"disk_fault\"");
}
