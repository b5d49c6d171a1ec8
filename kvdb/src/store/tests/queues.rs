//! Listings after many deletes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crdt::{KeyRange, Order, Prefix, Projection};
use rand::{RngExt as _, SeedableRng as _};
use rocksdb::perf::{PerfContext, PerfMetric};

use super::*;
use crate::store::RocksView;

fn write(fixture: &mut Fixture, keys: impl IntoIterator<Item = String>, change: &Change) {
    let op = |name: String| LocalOp::new(key(&name), change.clone());
    let input = Input::Write(vec![LocalWrite {
        token: Token(0),
        request: None,
        ops: keys.into_iter().map(op).collect(),
    }]);
    fixture.writer.step(&mut fixture.store, input).unwrap();
}

fn finish(fixture: &mut Fixture, jobs: impl Iterator<Item = String> + Clone) {
    write(fixture, jobs.clone(), &put(b"job"));
    write(fixture, jobs, &Change::Tombstone);
}

fn keys(view: &RocksView<'_>, prefix: &str, order: Order, limit: usize) -> Vec<String> {
    let range = KeyRange::of(&Prefix::parse(prefix).unwrap());
    let rows = view.scan(range, order, Projection::Keys).take(limit);
    rows.map(|row| row.unwrap().0.to_string()).collect()
}

/// The tombstones that RocksDB steps through, plus its seeks.
fn steps(work: impl FnOnce()) -> u64 {
    let mut context = PerfContext::default();
    context.reset();
    work();
    context.metric(PerfMetric::InternalDeleteSkippedCount)
        + context.metric(PerfMetric::SeekOnMemtableCount)
}

#[track_caller]
fn cost_of_head(fixture: &Fixture, prefix: &str, order: Order, head: &str) -> u64 {
    let view = fixture.store.listing(&fixture.writer.replica.database());
    let view = view.unwrap();
    steps(|| assert_eq!(keys(&view, prefix, order, 1), [head]))
}

fn head_stays_cheap_for(jobs: usize) {
    let mut fixture = Fixture::new();
    fixture.put("/q/z", b"");
    for first in (0..jobs).step_by(500) {
        let batch = (first..first + 500).map(|it| format!("/q/{it:09}"));
        let surveyed = steps(|| finish(&mut fixture, batch));
        assert!(surveyed < 10_000, "{surveyed} after {first} jobs");
        // Rarely, because a listing records gaps too.
        if first % 25_000 == 24_500 {
            let cost = cost_of_head(&fixture, "/q", Order::Ascending, "/q/z");
            assert!(cost < 200, "{cost} after {first} jobs");
            let plain = fixture.store.snapshot(&fixture.writer.replica.database());
            let plain = plain.unwrap();
            let without_gaps = steps(|| drop(keys(&plain, "/q", Order::Ascending, 1)));
            println!("{first}: {cost} steps, and {without_gaps} without gaps");
            assert!(first > 25_000 || without_gaps >= 25_000, "{without_gaps}");
        }
    }
}

#[test]
fn head_of_a_queue_stays_cheap() {
    head_stays_cheap_for(25_000);
}

#[test]
#[ignore = "slow"]
fn head_of_a_queue_stays_cheap_across_flushes() {
    head_stays_cheap_for(500_000);
}

#[test]
fn heads_of_neighbouring_queues_with_a_backlog_stay_cheap() {
    let mut fixture = Fixture::new();
    // `/b` is served from its end.
    let job =
        |queue, n: usize| format!("/{queue}/{:05}", if queue == "b" { 99_999 - n } else { n });
    let queues = [
        ("a", Order::Ascending),
        ("b", Order::Descending),
        ("c", Order::Ascending),
    ];
    for n in 0..3_000 {
        for (queue, order) in queues {
            fixture.put(&job(queue, n), b"job");
            if let Some(done) = n.checked_sub(400) {
                fixture.delete(&job(queue, done));
                let cost = cost_of_head(&fixture, queue, order, &job(queue, done + 1));
                assert!(cost < 200, "{cost} after {done} jobs of {queue}");
            }
        }
    }
}

#[test]
fn head_of_a_queue_with_random_ids_stays_cheap() {
    let mut fixture = Fixture::new();
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    let mut waiting = BTreeSet::new();
    let mut cost = 0;
    for _ in 0..500 {
        waiting.extend((0..10).map(|_| format!("/q/{:016x}", random.random::<u64>())));
        write(&mut fixture, waiting.clone(), &put(b"job"));
        while let Some(head) = waiting.pop_first() {
            cost += cost_of_head(&fixture, "/q", Order::Ascending, &head);
            fixture.delete(&head);
        }
    }
    assert!(cost / 5_000 < 100, "{} per listing", cost / 5_000);
}

#[test]
fn forgotten_gaps_slow_only_one_listing() {
    let mut fixture = Fixture::new();
    fixture.put("/q/z", b"");
    finish(&mut fixture, (0..3_000).map(|it| format!("/q/{it:09}")));
    *fixture.store.0.inner.row_gaps.write() = kvdb_proto::internal::RowGaps::default();
    let cost = || cost_of_head(&fixture, "/q", Order::Ascending, "/q/z");
    assert!(cost() >= 3_000);
    assert!(cost() < 20);
    fixture.put("/q/000000007", b"");
    drop(fixture.store);
    fixture.store = open(fixture.dir.path());
    cost_of_head(&fixture, "/q", Order::Ascending, "/q/000000007");
}

#[test]
fn listings_equal_plain_scans_of_their_snapshot_during_writes() {
    let mut fixture = Fixture::new();
    let store = fixture.store.clone();
    let id = fixture.writer.replica.database();
    let is_done = AtomicBool::new(false);
    let read = |order| {
        while !is_done.load(Relaxed) {
            let view = store.listing(&id).unwrap();
            for prefix in ["/1", "/"] {
                // Lets commits come between the snapshot and its scan.
                std::thread::yield_now();
                let mut listed = keys(&view, prefix, order, usize::MAX);
                listed.sort();
                assert!(listed.is_sorted_by(|a, b| a < b));
                let rows = (0..1_000).map(name_of).filter(|it| it.starts_with(prefix));
                let live = rows.filter(|name| !view.row(&key(name)).unwrap().is_empty());
                assert_eq!(listed, live.collect::<Vec<_>>());
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| read(Order::Ascending));
        scope.spawn(|| read(Order::Descending));
        let writer = scope.spawn(|| {
            let mut random = rand::rngs::SmallRng::seed_from_u64(1);
            for _ in 0..1_000 {
                let first = random.random_range(0..800);
                finish(&mut fixture, (first..first + 200).map(name_of));
                fixture.put(&name_of(random.random_range(0..1_000)), b"");
            }
        });
        let written = writer.join();
        is_done.store(true, Relaxed);
        written.unwrap();
    });
}

fn name_of(number: usize) -> String {
    format!("/{}/{number:03}", number / 250)
}

#[test]
fn key_that_one_commit_deletes_and_puts_again_is_listed() {
    let mut fixture = Fixture::new();
    let id = fixture.writer.replica.database();
    finish(&mut fixture, (0..500).map(name_of));
    fixture.put(&name_of(100), b"");
    let row = fixture.store.view(&id).unwrap().row(&key(&name_of(100)));
    let set = |row| crdt::WriteSet {
        database: id,
        rows: vec![crdt::RowWrite {
            key: key(&name_of(100)),
            row,
            dropped: Vec::new(),
        }],
        blocks: Vec::new(),
        vv: Vec::new(),
        heads: crdt::HeadsChange::None,
        meta: fixture.store.meta(&id).unwrap(),
        forgotten: Vec::new(),
        requests: Vec::new(),
        truncation: crdt::Truncation::default(),
        snapshot: Vec::new(),
    };
    let sets = [set(crdt::Row::default()), set(row.unwrap())];
    fixture.store.commit(&sets, Durability::Buffered).unwrap();
    assert!(cost_of_head(&fixture, "/", Order::Ascending, &name_of(100)) < 200);
}
