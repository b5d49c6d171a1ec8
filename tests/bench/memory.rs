//! Memory, and opening after a kill.

use std::time::{Duration, Instant};

use harness::resident;

use crate::child::{DEFAULT_CACHES, Remote, SMALL, peak_memory};
use crate::ours;
use crate::report::{Bound, Report};
use crate::rows::{Scale, temp};

#[expect(clippy::cast_precision_loss, reason = "a figure for people")]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// The resident memory after the allocator has had time to release it.
fn at_rest_now(node: &Remote) -> u64 {
    std::thread::sleep(Duration::from_secs(3));
    resident(node.id())
}

/// The additional memory of sender and receiver during catch-up, by blocks and by snapshot.
pub(crate) fn catch_up(scale: &Scale, report: &mut Report) {
    let dir = temp();
    let mut full = Remote::start(dir.path(), SMALL);
    let last = full.call(&format!("load {} 64", scale.keys));
    for way in ["blocks", "snapshot"] {
        let empty_dir = temp();
        let mut empty = Remote::start(empty_dir.path(), SMALL);
        let rest = [at_rest_now(&full), resident(empty.id())];
        let ids = [full.id(), empty.id()];
        let address = full.address.clone();
        let peaks = peak_memory(ids, || {
            empty.call(&format!("dial {address}"));
            empty.call(&format!("wait {last}"));
        });
        let [sender, receiver] = [0, 1].map(|at: usize| {
            let of = |all: [u64; 2]| all.get(at).copied().unwrap_or_default();
            mib(of(peaks).saturating_sub(of(rest)))
        });
        // The new node's caches start empty.
        let receiver = receiver - mib(2 * SMALL as u64);
        report.add(
            format!("catchup-memory.{way}.sender"),
            sender,
            "MiB more",
            Bound::AtMost(64.0),
        );
        report.add(
            format!("catchup-memory.{way}.receiver"),
            receiver,
            "MiB more",
            Bound::AtMost(64.0),
        );
        empty.close();
        full.call("forget");
    }
    full.close();
}

/// Peak memory while loading, and how the catch-up rate changes with ten times the keys.
pub(crate) fn large(scale: &Scale, report: &mut Report) {
    let [(few, _), (many, peak)] = [scale.keys / 2, scale.keys * 5].map(|keys| {
        let dirs = [temp(), temp()];
        let [mut full, mut empty] = dirs
            .each_ref()
            .map(|dir| Remote::start(dir.path(), DEFAULT_CACHES));
        let mut last = String::new();
        let [peak, _] = peak_memory([full.id(), empty.id()], || {
            last = full.call(&format!("load {keys} 64"));
        });
        let start = Instant::now();
        empty.call(&format!("dial {}", full.address));
        empty.call(&format!("wait {last}"));
        let rate =
            f64::from(u32::try_from(keys).expect("few keys")) / start.elapsed().as_secs_f64();
        eprintln!("{keys} keys: {rate:.0} a second");
        empty.close();
        full.close();
        (rate, peak)
    });
    report.add("large.catchup", many / few, "ratio", Bound::AtLeast(0.9));
    report.add("large.memory", mib(peak), "MiB", Bound::AtMost(302.0));
}

/// The memory of an idle node after loading keys.
pub(crate) fn at_rest(scale: &Scale, report: &mut Report) {
    let [few, many] = [scale.keys, scale.keys * 10].map(|keys| {
        let dir = temp();
        let mut node = Remote::start(dir.path(), SMALL);
        node.call(&format!("load {keys} 64"));
        let bytes = at_rest_now(&node);
        node.close();
        bytes
    });
    #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
    let per_key = many.saturating_sub(few) as f64 / (scale.keys * 9) as f64;
    report.add("memory.per-key", per_key, "bytes", Bound::AtMost(4.0));
    report.add(
        "memory.ten-times-the-keys",
        mib(many) - mib(2 * SMALL as u64),
        "MiB",
        Bound::AtMost(256.0),
    );
}

/// The time from opening a killed node to the first read.
pub(crate) fn open(scale: &Scale, report: &mut Report) {
    let dir = temp();
    let mut node = Remote::start(dir.path(), kvdb::StoreOptions::default().write_buffer_bytes);
    node.call(&format!("load {} 64", scale.keys));
    drop(node);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let start = Instant::now();
    let us = runtime.block_on(ours::open(dir.path(), false));
    assert!(us.db.get(&ours::typed_key(0)).expect("read").is_some());
    report.add(
        "open",
        start.elapsed().as_secs_f64(),
        "s",
        Bound::AtMost(1.0),
    );
    runtime.block_on(us.node.close()).expect("closes");
}

/// Opening a node that has many databases, and listing them.
pub(crate) fn open_many(scale: &Scale, report: &mut Report) {
    let dir = temp();
    let seconds = tokio::runtime::Runtime::new()
        .expect("a runtime")
        .block_on(async {
            let node = ours::open_node(dir.path(), false).await;
            for number in 0..scale.databases {
                let db = node
                    .database(&format!("db-{number}").parse().expect("a name"))
                    .await
                    .expect("is made");
                db.close().await.expect("closes");
            }
            node.close().await.expect("closes");
            let start = Instant::now();
            let node = ours::open_node(dir.path(), false).await;
            assert_eq!(node.databases().expect("listed").len(), scale.databases);
            let seconds = start.elapsed().as_secs_f64();
            node.close().await.expect("closes");
            seconds
        });
    report.add("open-databases", seconds, "s", Bound::AtMost(5.0));
}
