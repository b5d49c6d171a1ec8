//! An idle peer sleeps, and still notices changes. The tests read its log, because a request would wake it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use harness::{Clock, Node, program, wait_for};

use super::{peers, run, start, subscribe};
use crate::support::Mount;

const MAX_WAKE_UPS_PER_SECOND: u64 = 3;

/// The voluntary context switches of each thread. Other load adds involuntary ones.
fn switches(node: &Node) -> BTreeMap<PathBuf, u64> {
    let read = |path: PathBuf| {
        let status = std::fs::read_to_string(path.join("status")).ok()?;
        let (_, rest) = status.split_once("\nvoluntary_ctxt_switches:")?;
        Some((path, rest.split_whitespace().next()?.parse().ok()?))
    };
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    threads
        .filter_map(|thread| read(thread.ok()?.path()))
        .collect()
}

/// Waits for a period of this length in which the node sleeps.
#[track_caller]
fn wait_asleep(node: &Node, seconds: u64) {
    wait_for("few wake-ups", || {
        let before = switches(node);
        std::thread::sleep(Duration::from_secs(seconds));
        let added = |(thread, count)| count - before.get(&thread).unwrap_or(&0);
        let count: u64 = switches(node).into_iter().map(added).sum();
        (count <= MAX_WAKE_UPS_PER_SECOND * seconds)
            .then_some(())
            .ok_or(count)
    });
}

#[test]
fn idle_writer_and_reader_wake_at_most_three_times_a_second() {
    let [a, b, c] = &peers();
    subscribe(b, &run(a, "share notes"));
    subscribe(c, &run(a, "share notes --read-only"));
    run(b, "put /key value --require 2 --deadline 1m");
    std::thread::scope(|scope| {
        for node in [b, c] {
            scope.spawn(|| {
                wait_asleep(node, 2);
                wait_asleep(node, 20);
            });
        }
    });
}

/// Checks that a change raises a condition before the periodic round, which comes 50 s after the node's start.
fn assert_notices(mut node: Node, reason: &str, change: impl FnOnce()) {
    let [other] = &peers();
    let ticket = run(other, "share notes");
    start(&mut node);
    subscribe(&node, &ticket);
    wait_asleep(&node, 2);
    let began = Instant::now();
    change();
    node.wait_log(&format!("raised reason={reason:?}"));
    assert!(began.elapsed() < Duration::from_secs(25));
}

#[test]
fn idle_peer_notices_a_clock_step() {
    let mut node = Node::new(program());
    let clock = Clock::of(&mut node);
    assert_notices(node, "clock_skew", || clock.set_ahead(600_000));
}

#[test]
#[ignore = "needs root to mount a file system"]
fn idle_peer_notices_a_filling_disk() {
    let mut node = Node::new(program());
    let disk = tempfile::tempdir().unwrap();
    let _mounted = Mount::new(&["-t", "tmpfs", "-o", "size=160m", "tmpfs"], disk.path());
    node.set("KVDB_DATA_DIR", disk.path().join("data"));
    assert_notices(node, "disk_full", || {
        std::fs::write(disk.path().join("ballast"), vec![0; 160 << 20]).unwrap_err();
    });
}
