//! What a host can do to a running node besides disk errors.

use std::io::{BufRead as _, BufReader};
use std::process::Command;

use harness::{Node, Process, Signal, http, stdout, wait_for};

#[test]
fn stalled_log_reader_stops_neither_requests_nor_the_exit() {
    let mut node = Node::demo();
    node.set("KVDB_LOG", "info,daemon::http=debug");
    let (reader, writer) = std::io::pipe().unwrap();
    let mut command = node.server(&["run"]);
    let mut process = Process::spawn(command.stdout(writer.try_clone().unwrap()).stderr(writer));
    drop(command);
    wait_for("the node to respond", || node.get("/healthz"));
    // Each request logs its path or its id.
    let id = "x".repeat(120);
    let flood = || {
        let before = node.metric("kvdb_log_lines_dropped_total");
        while node.metric("kvdb_log_lines_dropped_total") == before {
            for _ in 0..500 {
                let headers = [("x-request-id", id.as_str()), ("traceparent", id.as_str())];
                let response = http::send(&node.url(), "GET", "/healthz", &headers, b"");
                assert_eq!(response.unwrap().status, 200);
            }
        }
    };
    flood();
    node.confirm("/key", "value", "");
    let mut lines = BufReader::new(reader).lines();
    assert!(lines.any(|line| line.unwrap().contains("dropped log lines")));
    flood();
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
    wait_for("the drain to begin", || {
        let metrics = fleet[0].get("/metrics").map(|it| it.text());
        metrics.is_some_and(|it| it.contains("kvdb_fleet_draining 1"))
    });
}
