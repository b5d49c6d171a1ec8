//! Standalone `kvdb` processes that are killed, frozen, offline or misconfigured.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use harness::http::Response;
use harness::{Node, free_port, program, wait_equal, wait_for};

use crate::support::{open_demo, put, value_at};

fn three() -> [Node; 3] {
    let mut nodes = [
        Node::demo().keyed(),
        Node::demo().keyed(),
        Node::demo().keyed(),
    ];
    let ports = nodes.each_ref().map(|node| node.peer);
    for node in &mut nodes {
        node.spawn_with(&ports);
    }
    nodes.iter_mut().for_each(Node::wait_ready);
    nodes
}

/// Puts keys through the CLI until stopped, and counts the confirmed ones. Tolerates a node that is down.
fn write_on(
    number: usize,
    node: &Node,
    stop: &Arc<AtomicBool>,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let stop = Arc::clone(stop);
    let confirmed = Arc::new(AtomicUsize::new(0));
    let url = node.url();
    let count = Arc::clone(&confirmed);
    let thread = std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            let n = count.load(Ordering::Relaxed);
            let put = format!(
                "put /writer/{number}/{n:06} {n} --server {url} --db demo --durability sync"
            );
            let output = harness::command(program()).args(put.split(' ')).output();
            if output.unwrap().status.success() {
                count.fetch_add(1, Ordering::Relaxed);
            } else {
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    });
    (thread, confirmed)
}

#[test]
#[ignore = "slow"]
fn cluster_keeps_confirmed_writes_through_a_kill_and_a_freeze() {
    let mut nodes = three();
    let ports = nodes.each_ref().map(|node| node.peer);
    let stop = Arc::new(AtomicBool::new(false));
    let writers = [0, 1, 2].map(|number| write_on(number, &nodes[number], &stop));
    wait_for("every writer to make progress", || {
        writers
            .iter()
            .all(|(_, count)| count.load(Ordering::Relaxed) > 10)
    });
    nodes[1].kill();
    std::thread::sleep(Duration::from_secs(2));
    nodes[1].start_with(&ports);
    nodes[2].freeze();
    std::thread::sleep(Duration::from_secs(30));
    nodes[2].resume();
    std::thread::sleep(Duration::from_secs(2));
    stop.store(true, Ordering::Relaxed);
    let mut confirmed = Vec::new();
    for (thread, count) in writers {
        thread.join().unwrap();
        confirmed.push(count.load(Ordering::Relaxed));
    }
    assert!(confirmed.iter().all(|count| *count > 10), "{confirmed:?}");
    let least = u64::try_from(confirmed.iter().sum::<usize>()).unwrap();
    // A put whose response was lost may exist too.
    wait_equal(&[&nodes[0], &nodes[1], &nodes[2]], |keys| keys >= least);
    // Every confirmed put survived, including those of the killed node.
    for (number, count) in confirmed.iter().enumerate() {
        let listed = nodes[2].client(&["ls", &format!("/writer/{number}")]);
        assert!(listed.status.success());
        let text = String::from_utf8(listed.stdout).unwrap();
        for n in 0..*count {
            let key = format!("/writer/{number}/{n:06}");
            assert!(text.lines().any(|line| line == key), "{key} is lost");
        }
    }
    nodes.iter_mut().for_each(Node::stop);
}

#[test]
#[ignore = "slow"]
fn node_catches_up_after_missing_100_000_writes() {
    let mut nodes = three();
    let ports = nodes.each_ref().map(|node| node.peer);
    nodes[2].import("/first", 0, 100);
    wait_equal(&[&nodes[0], &nodes[1], &nodes[2]], |keys| keys == 100);
    nodes[2].stop();
    std::thread::scope(|scope| {
        for (number, node) in nodes[..2].iter().enumerate() {
            scope.spawn(move || node.import(&format!("/away/{number}"), 0, 50_000));
        }
    });
    nodes[2].start_with(&ports);
    wait_equal(&[&nodes[0], &nodes[1], &nodes[2]], |keys| keys == 100_100);
}

#[test]
#[ignore = "slow"]
fn catch_up_resumes_after_a_kill_without_a_new_write() {
    let mut first = Node::demo().keyed();
    first.start();
    first.import("/k", 0, 60_000);
    let mut second = Node::demo().keyed();
    for share in [20, 50, 90] {
        second.spawn_with(&[first.peer]);
        let enough = 60_000 * share / 100;
        let has_enough = || {
            let ready = second.get("/readyz").and_then(Response::ok).is_some();
            let keys = second.state().map_or(0, |(keys, _)| keys);
            assert!(!ready || keys == 60_000, "ready with {keys} keys");
            keys >= enough
        };
        // Samples densely, so that the kill comes soon after the threshold.
        wait_for("a part of the keys", || (0..10).any(|_| has_enough()));
        second.kill();
    }
    second.start_with(&[first.peer]);
    assert_eq!(second.state(), first.state(), "ready means caught up");
    wait_equal(&[&first, &second], |keys| keys == 60_000);
}

#[test]
fn separate_nodes_converge_when_they_connect() {
    let mut a = Node::demo().keyed();
    let mut b = Node::demo().keyed();
    a.start();
    a.import("/a", 0, 50);
    b.start();
    b.import("/b", 0, 50);
    b.stop();
    b.start_with(&[a.peer]);
    wait_equal(&[&a, &b], |keys| keys == 100);
}

#[test]
fn daemon_and_library_open_each_others_data() {
    let mut node = Node::demo();
    let data = node.path("data");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let digest = runtime.block_on(async {
        let (library, db) = open_demo(kvdb::NodeOptions::new(&data)).await;
        put(&db, "/by/library", vec![0u8, 1, 0xff, 0xfe]).await;
        let digest = db.stats().unwrap().digest.to_string();
        library.close().await.unwrap();
        digest
    });
    node.start();
    assert_eq!(node.state(), Some((1, digest)));
    let got = node.client(&["get", "/by/library"]);
    assert_eq!(got.stdout, [0, 1, 0xff, 0xfe]);
    assert!(node.client(&["put", "/by/daemon", "x"]).status.success());
    node.stop();
    runtime.block_on(async {
        let (library, db) = open_demo(kvdb::NodeOptions::new(&data)).await;
        assert_eq!(value_at(&db, "/by/daemon"), "x");
        library.close().await.unwrap();
    });
}

#[test]
fn failed_start_names_its_cause_and_changes_nothing() {
    let mut node = Node::demo();
    node.start();
    assert!(node.client(&["put", "/a", "1"]).status.success());
    let fails = |command: &mut Command, words: &[&str]| {
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        let last = text.lines().last().unwrap_or_default().to_lowercase();
        assert!(
            matches!(output.status.code(), Some(2 | 3)),
            "{:?}: {text}",
            output.status
        );
        assert!(
            words.iter().all(|word| last.contains(word)),
            "{words:?} not in {last:?}"
        );
    };
    // A second process on the same data directory.
    let mut second = Node::demo();
    std::mem::swap(&mut second.dir, &mut node.dir);
    fails(&mut second.server(&["run"]), &["in use"]);
    std::mem::swap(&mut second.dir, &mut node.dir);
    // An HTTP port, then a peer port, that is in use.
    second.http = node.http;
    fails(
        &mut second.server(&["run"]),
        &[&node.http.to_string(), "in use"],
    );
    second.http = free_port();
    second.peer = node.peer;
    fails(&mut second.server(&["run"]), &[&node.peer.to_string()]);
    // The data directory is a file.
    second.peer = free_port();
    std::fs::remove_dir_all(second.path("data")).ok();
    std::fs::write(second.path("data"), "not a directory").unwrap();
    fails(&mut second.server(&["run"]), &["data"]);
    assert_eq!(
        std::fs::read_to_string(second.path("data")).unwrap(),
        "not a directory"
    );
    // The first node is unaffected.
    assert_eq!(node.client(&["get", "/a"]).stdout, b"1");
    node.stop();
}
