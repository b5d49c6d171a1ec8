//! Failed syncs, failed reads and full disks.

use std::process::Command;
use std::time::Instant;

use harness::disk::{Disk, Field};
use harness::http::Response;
use harness::{Node, TIMEOUT, stdout, wait_equal, wait_for, wait_ok};

use crate::support::Mount;

/// The status, code and outcome of an error response, such as `503 poisoned not_written`.
fn problem(response: Option<Response>) -> String {
    let response = response.expect("a response");
    let outcome = response.json()["outcome"].take();
    format!(
        "{} {} {}",
        response.status,
        response.code(),
        outcome.as_str().unwrap_or_default()
    )
}

fn put(node: &Node, key: &str, value: &[u8]) -> Option<Response> {
    node.put(key, value, "?durability=sync")
}

/// The value of a key, or `None` for a 404.
#[track_caller]
fn get(node: &Node, key: &str) -> Option<String> {
    let response = node.read(key).expect("a response");
    assert!([200, 404].contains(&response.status), "{key}: {response:?}");
    response.ok().map(|found| found.text())
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn failed_wal_sync_blocks_writes_until_a_restart() {
    let mut node = Node::demo();
    let disk = Disk::under(&mut node);
    node.start();
    assert_eq!(put(&node, "/before", b"1").unwrap().status, 200);
    disk.set(Field::FailSync, 1);
    assert_eq!(
        problem(put(&node, "/during", b"2")),
        "503 commit_failed maybe_written"
    );
    assert_eq!(disk.get(Field::Failed), 1);
    // The next sync would succeed, but the fate of the failed one is unknown.
    assert_eq!(
        problem(put(&node, "/after", b"3")),
        "503 poisoned not_written"
    );
    assert!(problem(node.put("/after", b"3", "")).contains(" poisoned "));
    assert!(problem(node.get("/readyz")).contains(" poisoned "));
    assert_eq!(get(&node, "/before").unwrap(), "1");
    assert_eq!(get(&node, "/after"), None);
    assert_eq!(node.metric("kvdb_poisoned"), 1);
    node.wait_condition("disk_fault");
    node.kill();
    node.start();
    assert_eq!(get(&node, "/before").unwrap(), "1");
    assert_eq!(get(&node, "/after"), None);
    assert!(get(&node, "/during").is_none_or(|value| value == "2"));
    assert_eq!(put(&node, "/after", b"3").unwrap().status, 200);
    node.stop();
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn failed_table_or_manifest_sync_loses_no_confirmed_write() {
    let mut node = Node::demo();
    let disk = Disk::under(&mut node);
    // The first failure hits a table, or a file that is written right after one.
    for (round, spared) in [(0, 0), (1, 1), (2, 2)] {
        node.start();
        let first = round * 500;
        node.import("/k", first, 500);
        let syncs = disk.get(Field::Syncs);
        let failed = disk.get(Field::Failed);
        std::thread::scope(|scope| {
            // Flushes the memtables.
            let compacted =
                scope.spawn(|| node.request("POST", "/v1/databases/demo/compact?alone=true", ""));
            if spared > 0 {
                let end = Instant::now() + TIMEOUT;
                while disk.get(Field::Syncs) < syncs + spared
                    && !compacted.is_finished()
                    && Instant::now() < end
                {
                    std::thread::yield_now();
                }
            }
            disk.set(Field::FailOtherSync, 3);
            compacted.join().unwrap();
        });
        // The put may fail, but must survive if it is confirmed.
        let key = format!("/after/{round}");
        let confirmed = put(&node, &key, b"1").unwrap().status == 200;
        assert!(get(&node, "/k/000001").is_some());
        eprintln!(
            "round {round}: {} syncs failed, a write was then confirmed: {confirmed}",
            disk.get(Field::Failed) - failed
        );
        node.kill();
        disk.heal();
        node.start();
        assert!(
            !confirmed || get(&node, &key).is_some(),
            "{key} was confirmed and is lost"
        );
        for n in 0..first + 500 {
            assert_eq!(
                get(&node, &format!("/k/{n:06}")).unwrap(),
                format!("value {n}")
            );
        }
        assert_eq!(put(&node, "/again", b"1").unwrap().status, 200);
        node.stop();
    }
    assert!(disk.get(Field::Failed) > 0, "no sync of a table failed");
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn failed_sync_of_a_replicated_block_blocks_writes_until_a_restart() {
    let mut node = Node::demo().keyed();
    let mut peer = Node::demo().keyed();
    let disk = Disk::under(&mut node);
    peer.start();
    node.start_with(&[peer.peer]);
    assert_eq!(put(&peer, "/met", b"1").unwrap().status, 200);
    wait_equal(&[&node, &peer], |keys| keys == 1);
    disk.set(Field::FailSync, 1_000);
    assert_eq!(put(&peer, "/unsynced", b"2").unwrap().status, 200);
    wait_for("the failed sync", || {
        node.get("/readyz")
            .filter(|response| response.status != 200)
    });
    // Reads still work, and writes are rejected.
    assert_eq!(put(&peer, "/refused", b"3").unwrap().status, 200);
    assert!(get(&node, "/met").is_some());
    assert!(problem(put(&node, "/own", b"4")).contains(" poisoned "));
    node.kill();
    disk.heal();
    node.start_with(&[peer.peer]);
    wait_equal(&[&node, &peer], |keys| keys == 3);
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn failed_read_is_an_error_not_a_missing_key() {
    let mut node = Node::demo().keyed();
    let mut late = Node::demo().keyed();
    let disk = Disk::under(&mut node);
    node.start();
    node.import("/k", 0, 2_000);
    node.kill();
    // The restart flushed the WAL into tables that are not cached yet.
    node.start();
    disk.set(Field::FailRead, 1);
    let failed = |response| {
        let problem = problem(response);
        assert!(problem.starts_with("500 read_failed"), "{problem}");
    };
    failed(node.read("/k/000777"));
    failed(node.get("/v1/databases/demo/siblings?key=/k/000777"));
    assert!(disk.get(Field::Failed) > 0);
    // A write that must read the old value fails as a whole.
    assert_eq!(
        problem(put(&node, "/k/000778", b"other")),
        "500 read_failed not_written"
    );
    // The read fails after the listing has started.
    let listing = node.get("/v1/databases/demo/list").unwrap().text();
    assert!(!listing.contains("\"end\""), "{listing}");
    assert!(
        listing.contains("\"error\"") || listing.contains("read_failed"),
        "{listing}"
    );
    assert!(!node.client(&["ls", "/k"]).status.success());
    // A new peer gets no blocks, and must not consider itself caught up.
    let failures = disk.get(Field::Failed);
    late.spawn_with(&[node.peer]);
    late.wait_up();
    wait_for("a failed read of the blocks", || {
        late.metric("kvdb_peers") == 1 && disk.get(Field::Failed) > failures
    });
    assert_ne!(late.state().map(|(keys, _)| keys), Some(2_000));
    assert_ne!(
        late.get("/readyz").unwrap().status,
        200,
        "ready without data"
    );
    disk.heal();
    assert_eq!(get(&node, "/k/000778").unwrap(), "value 778");
    // A failed background compaction blocks writes until a restart. Otherwise the node recovers.
    let again = put(&node, "/k/000778", b"other").unwrap();
    if again.status != 200 {
        assert_eq!(again.status, 503, "{again:?}");
        node.kill();
        node.start();
        assert_eq!(put(&node, "/k/000778", b"other").unwrap().status, 200);
    }
    late.wait_ready();
    wait_equal(&[&node, &late], |keys| keys == 2_000);
}

/// Fills the disk with confirmed puts until one fails, and returns how many were confirmed.
fn fill(node: &Node, most: usize, len: usize) -> (usize, String) {
    // Random text, because the store compresses values.
    let value: Vec<u8> = (0..len).map(|_| b'0' + rand::random::<u8>() % 64).collect();
    for n in 0..most {
        let response = put(node, &format!("/fill/{n:06}"), &value);
        if response
            .as_ref()
            .is_none_or(|response| response.status != 200)
        {
            return (n, problem(response));
        }
    }
    panic!("the disk took {most} puts");
}

fn assert_filled(node: &Node, count: usize, len: usize) {
    for n in 0..count {
        assert_eq!(
            get(node, &format!("/fill/{n:06}")).map(|value| value.len()),
            Some(len),
            "{n} of {count}"
        );
    }
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn full_disk_recovers_without_a_restart() {
    let mut node = Node::demo().keyed();
    let mut peer = Node::demo().keyed();
    let disk = Disk::under(&mut node);
    peer.start();
    node.start_with(&[peer.peer]);
    let mut confirmed = 0;
    for round in 0..3 {
        disk.set(Field::FreeBytes, 300_000);
        disk.set(Field::Full, 1);
        let (count, first) = fill(&node, 100, 20_000);
        assert!(first.starts_with("507 disk_full"), "{first}");
        confirmed = confirmed.max(count);
        // Reads still work, and the peer's write is deferred.
        assert_filled(&node, confirmed, 20_000);
        assert_eq!(
            put(&peer, &format!("/peer/{round}"), b"x").unwrap().status,
            200
        );
        disk.heal();
        wait_ok("a put after space was freed", || {
            put(&node, &format!("/healed/{round}"), b"x")
        });
        assert_filled(&node, confirmed, 20_000);
        wait_equal(&[&node, &peer], |keys| keys > confirmed as u64);
        assert!(get(&node, &format!("/peer/{round}")).is_some());
    }
    assert_eq!(node.exit_status(), None);
    node.kill();
    node.start_with(&[peer.peer]);
    assert_filled(&node, confirmed, 20_000);
    wait_equal(&[&node, &peer], |keys| keys > confirmed as u64);
}

#[test]
#[ignore = "needs Linux for fault injection"]
fn full_disk_rejects_writes_serves_reads_and_survives_a_restart() {
    let mut node = Node::demo();
    let disk = Disk::under(&mut node);
    node.start();
    let mut confirmed = 0;
    for _ in 0..3 {
        disk.set(Field::FreeBytes, 300_000);
        disk.set(Field::Full, 1);
        let (count, first) = fill(&node, 100, 20_000);
        assert!(first.starts_with("507 disk_full"), "{first}");
        confirmed = confirmed.max(count);
        assert_eq!(put(&node, "/more", b"x").unwrap().status, 507);
        assert_filled(&node, confirmed, 20_000);
        assert_eq!(node.get("/healthz").unwrap().status, 200);
        // On a disk that is still full, the node serves or exits with the cause.
        node.kill();
        node.spawn();
        wait_for("the node to serve or to exit", || {
            node.exit_status().is_some() || node.get("/healthz").is_some()
        });
        if node.exit_status().is_some() {
            assert!(node.log().to_lowercase().contains("no space"));
        } else {
            assert_filled(&node, confirmed, 20_000);
        }
        node.kill();
        disk.heal();
        node.start();
        assert_filled(&node, confirmed, 20_000);
        assert_eq!(put(&node, "/more", b"x").unwrap().status, 200);
    }
    node.stop();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_ext4_file_system_loses_no_confirmed_write() {
    let mut node = Node::demo();
    let data = node.path("data");
    std::fs::create_dir(&data).unwrap();
    let image = node.path("image");
    std::fs::File::create(&image)
        .unwrap()
        .set_len(160 << 20)
        .unwrap();
    stdout(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image));
    let _mounted = Mount::new(&["-o", "loop", image.to_str().unwrap()], &data);
    let ballast = data.join("ballast");
    std::fs::write(&ballast, vec![1; 70 << 20]).unwrap();
    node.start();
    let (confirmed, first) = fill(&node, 1_000, 500_000);
    assert!(first.starts_with("507 disk_full"), "{first}");
    assert_filled(&node, confirmed, 500_000);
    node.kill();
    std::fs::remove_file(&ballast).unwrap();
    node.start();
    assert_filled(&node, confirmed, 500_000);
    assert_eq!(put(&node, "/more", b"x").unwrap().status, 200);
    node.stop();
}
