//! Counters in each mode, and their model.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crdt::{Block, Source, View as _};
use futures::StreamExt as _;
use futures::future::try_join_all;
use harness::embedded::{eventually, name};
use hoarder::fleet::DatabaseSettings;
use hoarder::internal::{Add, CounterError, CounterWriter};
use hoarder::{
    Database, Durability, Error, ErrorKind, Kvdb, OpOutcome, Partitioning, RequestId, WriteOptions,
    Written,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const TEA: &str = "/stock/tea";

fn id(number: u32) -> RequestId {
    RequestId(u128::from(number).to_be_bytes())
}

fn is_repeated(written: &Written) -> bool {
    written.ops == [OpOutcome::Repeated]
}

async fn subtotals(db: &Database) -> usize {
    db.list(TEA).await.unwrap().count().await
}

/// Enough small subtotals for an add to skip them.
const PADDING: usize = 10;

async fn pad(db: &Database, counter: &str) {
    for writer in 0..PADDING {
        let key = format!("{counter}/count-0000{writer:x}00000000000");
        db.put(&key, "0").await.unwrap();
    }
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Error>, cause: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    assert!(error.to_string().contains(cause), "{error}");
}

/// The adds that a copy has, by the step that committed them.
type Known = BTreeMap<u32, Committed>;

#[derive(Debug, Clone, Copy)]
struct Committed {
    request: u32,
    amount: i64,
    /// The step of its writer's first add.
    writer: u32,
}

/// A node without a network, which gets blocks only when the test delivers them.
struct Till {
    kvdb: Kvdb,
    db: Database,
    directory: PathBuf,
}

impl Till {
    async fn open(directory: PathBuf) -> Self {
        let kvdb = Kvdb::builder(&directory).open().await.unwrap();
        let db = kvdb.database("d").await.unwrap();
        Self {
            kvdb,
            db,
            directory,
        }
    }

    async fn copy(&self) -> kvdb::Database {
        self.kvdb.node().database(&name("d")).await.unwrap()
    }

    async fn receive(&self, from: &Self) {
        let blocks = from.copy().await.with_snapshot(|view, _| {
            let block = |dot| Block::from_store(view.block(&dot).unwrap().unwrap().bytes).unwrap();
            Ok(view.log(1).map(|entry| block(entry.unwrap().dot)).collect())
        });
        let copy = self.copy().await;
        copy.deliver(blocks.unwrap(), Source(1)).await.unwrap();
    }

    /// The first add of a new run. Returns whether it was a repeat, how many other subtotals it examined, and its write calls.
    async fn add_in_new_run(&self, request: u32) -> (bool, usize, usize) {
        let copy = &self.copy().await;
        let key = TEA.parse().unwrap();
        let name = name("d");
        let examined = Cell::new(0);
        let calls = Cell::new(0);
        let add = Add {
            key: &key,
            amount: 1,
            request: Some(id(request)),
            may_be_elsewhere: false,
            is_buffered: true,
            options: WriteOptions::default(),
        };
        let scoped = |id| {
            examined.set(examined.get() + 1);
            id
        };
        let commit = |batch: kvdb::Batch, id: Option<RequestId>, _| {
            calls.set(calls.get() + 1);
            let batch = batch.request(id.unwrap());
            async move {
                let written = copy
                    .batch(batch.durability(kvdb::Durability::Buffered))
                    .await;
                Ok::<_, CounterError>(written.ok().map(|written| (written.dot, written)))
            }
        };
        let run = CounterWriter::default();
        let handle = self.kvdb.handles().get(&name);
        let (written, _) = Box::pin(run.add(&handle, add, scoped, commit))
            .await
            .unwrap();
        (is_repeated(&written), examined.get(), calls.get())
    }

    /// Discards all blocks without a restart, as a repair from an empty peer would.
    async fn empty(&mut self) {
        self.kvdb.node().remove_copy(&name("d"), 0).await.unwrap();
        self.db = self.kvdb.database("d").await.unwrap();
    }
}

fn copy_dir(from: &Path, to: &Path) {
    harness::stdout(Command::new("cp").arg("-Rp").arg(from).arg(to));
}

/// Every node's counter is the sum of the adds that it has, and has one key for each of their writers.
async fn run_model(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let root = tempfile::tempdir().unwrap();
    let mut tills = Vec::new();
    let mut known = vec![Known::new(); 3];
    // The steps of the adds of each node's writer.
    let mut written = vec![Vec::new(); 3];
    for at in 0..3 {
        tills.push(Till::open(root.path().join(format!("till-{at}"))).await);
    }
    let mut backups = Vec::<(PathBuf, Known)>::new();
    let mut requests = Vec::new();
    for step in 1..=150 {
        let at = random.random_range(0..3);
        let action = random.random_range(0..100);
        let context = format!("seed {seed}, step {step}, action {action} at {at}");
        match action {
            0..60 => {
                if action < 35 || requests.is_empty() {
                    requests.push((step, random.random_range(-1_000..1_000)));
                }
                let back = if action < 35 {
                    0
                } else {
                    random.random_range(0..8)
                };
                let (request, amount) = requests[(requests.len() - 1).saturating_sub(back)];
                let added = tills[at].db.add_once(TEA, amount, id(request)).await;
                let is_known = known[at].values().any(|it| it.request == request);
                assert_eq!(is_repeated(&added.unwrap()), is_known, "{context}");
                if !written[at].iter().all(|it| known[at].contains_key(it)) {
                    written[at].clear();
                }
                if !is_known {
                    written[at].push(step);
                    let writer = written[at][0];
                    known[at].insert(
                        step,
                        Committed {
                            request,
                            amount,
                            writer,
                        },
                    );
                }
            }
            60..85 => {
                let from = (at + random.random_range(1..3)) % 3;
                tills[at].receive(&tills[from]).await;
                let theirs = known[from].clone();
                known[at].extend(theirs);
            }
            85..88 => {
                tills[at].empty().await;
                known[at].clear();
            }
            _ => {
                tills[at].kvdb.close().await.unwrap();
                let mut directory = tills[at].directory.clone();
                let new = root.path().join(step.to_string());
                if action < 94 || backups.is_empty() {
                    copy_dir(&directory, &new);
                    backups.push((new, known[at].clone()));
                } else {
                    // Another node's backup makes this one its clone.
                    let (backup, saved) = &backups[random.random_range(0..backups.len())];
                    copy_dir(backup, &new);
                    directory = new;
                    known[at] = saved.clone();
                }
                tills[at] = Till::open(directory).await;
                written[at].clear();
            }
        }
        let db = &tills[at].db;
        let adds = known[at].values();
        let sum: i64 = adds.clone().map(|it| it.amount).sum();
        let writers: BTreeSet<_> = adds.map(|it| it.writer).collect();
        let found = (db.counter(TEA).await.unwrap(), subtotals(db).await);
        assert_eq!(found, (sum, writers.len()), "{context}");
    }
    for till in tills {
        till.kvdb.close().await.unwrap();
    }
}

/// `COUNTER_SEEDS` sets the number of histories.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_is_the_sum_of_its_adds_through_retries_restarts_and_restores() {
    let seeds = std::env::var("COUNTER_SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        run_model(seed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn id_used_on_two_disconnected_nodes_removes_no_subtotal_after_a_compaction() {
    let root = tempfile::tempdir().unwrap();
    let a = Till::open(root.path().join("a")).await;
    let b = Till::open(root.path().join("b")).await;
    b.db.add(TEA, 10).await.unwrap();
    a.db.add(TEA, 100).await.unwrap();
    for till in [&a, &b] {
        till.db.add_once(TEA, 1, id(1)).await.unwrap();
    }
    a.db.put("/head", "is kept").await.unwrap();
    let options = kvdb::CompactOptions {
        min_age: Some(Duration::ZERO),
        alone: true,
        ..kvdb::CompactOptions::default()
    };
    let compacted = a.copy().await.compact(&options, |_| {}).await.unwrap();
    assert!(compacted.blocks >= 2);
    a.receive(&b).await;
    assert_eq!(a.db.counter(TEA).await.unwrap(), 112);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sum_that_overflows_in_a_merge_is_reported_and_can_be_corrected() {
    let root = tempfile::tempdir().unwrap();
    let a = Till::open(root.path().join("a")).await;
    let b = Till::open(root.path().join("b")).await;
    a.db.add(TEA, i64::MAX).await.unwrap();
    b.db.add(TEA, 10).await.unwrap();
    a.receive(&b).await;
    assert_invalid(a.db.counter(TEA).await, "sum to 9223372036854775817");
    assert_invalid(a.db.add(TEA, 1).await, "would overflow");
    for _ in 0..2 {
        a.db.add(TEA, -5).await.unwrap();
    }
    assert_eq!(a.db.counter(TEA).await.unwrap(), i64::MAX);

    // Only the sum is limited to 64 bits.
    b.receive(&a).await;
    for amount in [i64::MIN, -100] {
        b.db.add(TEA, amount).await.unwrap();
    }
    assert_eq!(b.db.counter(TEA).await.unwrap(), -101);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_retry_examines_the_subtotals_of_1000_earlier_runs() {
    let root = tempfile::tempdir().unwrap();
    let till = Till::open(root.path().into()).await;
    for run in 0..1_000 {
        let examined = if run < 8 { run as usize } else { 0 };
        assert_eq!(till.add_in_new_run(run).await, (false, examined, 1));
    }
    assert_eq!(till.add_in_new_run(500).await, (true, 1_000, 1));
    assert_eq!(till.db.counter(TEA).await.unwrap(), 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_finds_an_attempt_of_release_0_5_which_has_no_marker() {
    let root = tempfile::tempdir().unwrap();
    let till = Till::open(root.path().into()).await;
    pad(&till.db, TEA).await;
    let writer = 0x5f0c_2a9d_41e7_b386_u128;
    let put = kvdb::Batch::new().put(format!("{TEA}/count-{writer:x}").parse().unwrap(), "1");
    let put = put.request(RequestId((writer ^ 7).to_be_bytes()));
    till.copy().await.batch(put).await.unwrap();
    assert_eq!(till.add_in_new_run(7).await, (true, 1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_subtotals_count_toward_an_overflow() {
    let root = tempfile::tempdir().unwrap();
    let till = Till::open(root.path().into()).await;
    till.db.add(TEA, i64::MAX - 20).await.unwrap();
    for run in 0..20 {
        till.add_in_new_run(run).await;
    }
    assert_invalid(till.db.add(TEA, 1).await, "would overflow");
}

async fn check_limits(db: &Database) {
    for counter in ["/a/full", TEA] {
        pad(db, counter).await;
    }
    assert_eq!(db.counter("/a/full").await.unwrap(), 0);
    for (key, limit, request) in [("/a/full", i64::MAX, 1), ("/a/empty", i64::MIN, 2)] {
        for is_retry in [false, true] {
            let written = db.add_once(key, limit, id(request)).await.unwrap();
            assert_eq!(is_repeated(&written), is_retry);
        }
        let beyond = db.add_once(key, limit.signum(), id(3)).await;
        assert_invalid(beyond, "would overflow");
        assert_eq!(db.counter(key).await.unwrap(), limit);
    }
    // A refused request has left no record.
    assert!(!is_repeated(&db.add_once(TEA, 7, id(3)).await.unwrap()));
    for (name, value) in [
        ("note", "1"),
        ("count-0123456789abcdef", "one"),
        ("count-0123456789ABCDEF", "1"),
        ("count-1", "1"),
        ("green/count-0123456789abcdef", "1"),
    ] {
        let key = format!("{TEA}/{name}");
        db.put(&key, value).await.unwrap();
        assert_invalid(db.counter(TEA).await, &key);
        assert_invalid(db.add(TEA, 1).await, &key);
        db.delete(&key).await.unwrap();
    }
    db.put(TEA, "a description").await.unwrap();
    assert_eq!(db.counter(TEA).await.unwrap(), 7);
    db.delete_prefix(TEA).await.unwrap();
    db.add(TEA, 2).await.unwrap();
    assert_eq!(db.counter(TEA).await.unwrap(), 2);

    let longest = format!("/a/{}", "k".repeat(1_024 - 23 - 3));
    db.add(&longest, 1).await.unwrap();
    assert_invalid(db.add(&(longest + "k"), 1).await, "23 more bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overflow_foreign_keys_and_unfit_keys_are_refused() {
    for builder in [Kvdb::temporary(), Kvdb::temporary().found()] {
        let kvdb = builder.open().await.unwrap();
        let plain = kvdb.database("plain").await.unwrap();
        check_limits(&plain).await;
        plain.add("/visits", 1).await.unwrap();
        let partitioning = Partitioning::new(4, 2).unwrap();
        let parts = kvdb.partitioned_database("parts", partitioning).await;
        let parts = parts.unwrap();
        check_limits(&parts).await;
        assert_invalid(parts.add("/visits", 1).await, "at least 2 segments");
        kvdb.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_adds_to_one_counter_and_to_many_is_complete() {
    let kvdb = Kvdb::temporary().open().await.unwrap();
    let db = kvdb.database("d").await.unwrap();
    let keys = (0..1_000).map(|it| format!("/many/{it}"));
    let tasks = keys.chain(vec![TEA.to_owned(); 200]).map(|key| {
        let db = db.clone();
        tokio::spawn(async move { db.add(&key, 1).await.unwrap() })
    });
    try_join_all(tasks).await.unwrap();
    assert_eq!(db.list("/many").await.unwrap().count().await, 1_000);
    assert_eq!(db.counter(TEA).await.unwrap(), 200);
    assert_eq!(subtotals(&db).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_counts_once_through_any_members() {
    let mut members = vec![Kvdb::temporary().found().open().await.unwrap()];
    for _ in 0..2 {
        let token = members[0].invite().await.unwrap();
        members.push(Kvdb::temporary().join(&token).open().await.unwrap());
    }
    let fleet = members[0].fleet().unwrap();
    let partitioning = Partitioning::new(8, 2).unwrap();
    let parts = members[0].partitioned_database("parts", partitioning);
    parts.await.unwrap();
    // One member forwards these.
    let settings = DatabaseSettings {
        holders: 2,
        durability: Some(Durability::Local),
    };
    fleet.create(&name("local"), settings).await.unwrap();

    for database in ["plain", "parts", "local"] {
        let mut dbs = Vec::new();
        for member in &members {
            dbs.push(member.database(database).await.unwrap());
        }
        let add = async |db: &Database, request| {
            let attempt = async || db.add_once(TEA, 1_i64 << request, id(request)).await;
            Ok::<_, Error>(eventually("an add", attempt).await)
        };
        for request in 0..6 {
            for turn in 0..3 {
                let db = &dbs[(request as usize + turn) % 3];
                let written = add(db, request).await.unwrap();
                assert!(turn == 0 || is_repeated(&written), "{database}");
            }
        }
        let racing = (6..30).flat_map(|request| dbs.iter().map(move |db| add(db, request)));
        try_join_all(racing).await.unwrap();
        for db in &dbs {
            assert_eq!(db.counter(TEA).await.unwrap(), (1 << 30) - 1, "{database}");
        }
        assert_eq!(subtotals(&dbs[0]).await, 3, "{database}");

        let attempt = WriteOptions {
            attempt: true,
            ..WriteOptions::default()
        };
        let weak = [
            Durability::Local,
            Durability::Require(1),
            Durability::Prefer(2),
        ];
        for options in weak.map(WriteOptions::from).into_iter().chain([attempt]) {
            let db = dbs[1].clone().with_writes(options);
            assert_invalid(db.add(TEA, 1).await, "write quorum of 2");
        }
        let strict = dbs[1].clone().with_writes(Durability::Require(2));
        strict.add(TEA, 1).await.unwrap();
    }
    for member in members {
        member.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lone_holder_refuses_an_add_although_its_database_accepts_local_writes() {
    let first = Kvdb::temporary().found().open().await.unwrap();
    let token = first.invite().await.unwrap();
    let second = Kvdb::temporary().join(&token).open().await.unwrap();
    let settings = DatabaseSettings {
        holders: 2,
        durability: Some(Durability::Local),
    };
    let fleet = first.fleet().unwrap();
    fleet.create(&name("d"), settings).await.unwrap();
    let db = first.database("d").await.unwrap();
    eventually("an add", async || db.add_once(TEA, 1, id(1)).await).await;
    second.close().await.unwrap();
    eventually("a local put", async || db.put("/k", "v").await).await;
    let kind = db.add(TEA, 1).await.unwrap_err().kind();
    assert!([ErrorKind::Unavailable, ErrorKind::MaybeWritten].contains(&kind));
    first.close().await.unwrap();
}
