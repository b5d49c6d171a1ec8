//! The queue before the engine, at its limit.

use std::time::Duration;

use crdt::snapshot::{read_piece, snapshot_head};
use crdt::testing::{MemoryStore, MemoryStoreError, MemoryView};
use crdt::{
    Change, Cursor, Ed25519Signer, Key, PendingLimits, Replica, SnapshotId, Step, View as _,
    WriteSet,
};
use kvdb_proto::limits::{
    INBOX_WAIT, MAX_INBOX_BYTES, MAX_RECEIVED_INBOX_BYTES, SLOW_TURN, WORK_OVERHEAD_BYTES,
};

use super::*;
use crate::store::{RocksStore, StoreOptions};

/// How long anything may take on a slow machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// A put whose work takes exactly so much room.
fn put_of(key: &str, room: usize) -> LocalOp {
    let key = Key::parse(key).unwrap();
    let value = vec![0; room - WORK_OVERHEAD_BYTES - 64 - key.as_bytes().len()];
    LocalOp::new(
        key,
        Change::Put {
            value: value.into(),
            expiry: None,
        },
    )
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_queue_keeps_callers_waiting_and_then_refuses_with_the_number() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(dir.path(), &StoreOptions::default()).unwrap();
    let database = store.open_database(&"d".parse().unwrap()).unwrap().id;
    let handle = EngineHandle::start(store, Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    handle.open(database).await.unwrap();
    // The engine is busy, as it is with a slow disk.
    let (free, freed) = std::sync::mpsc::channel::<()>();
    let (held, holds) = std::sync::mpsc::channel();
    let busy = handle.clone();
    let holder = std::thread::spawn(move || {
        let engine = busy.0.engine.lock();
        held.send(()).unwrap();
        freed.recv().unwrap();
        drop(engine);
    });
    holds.recv().unwrap();
    let write = |op: LocalOp| {
        let handle = handle.clone();
        async move {
            handle
                .write(database, vec![op], None, Durability::Sync)
                .await
        }
    };
    // Up to the last byte: pieces of 1 MiB of room, 64 of them.
    let piece = 1 << 20;
    let waiting: Vec<_> = (0..MAX_INBOX_BYTES / piece)
        .map(|n| tokio::spawn(write(put_of(&format!("/{n:02}"), piece))))
        .collect();
    while handle.waiting_bytes() < MAX_INBOX_BYTES {
        tokio::task::yield_now().await;
    }
    // One more: after the wait it is refused, and with an error that says that nothing was written.
    let refused = write(put_of("/more", WORK_OVERHEAD_BYTES + 64 + 5))
        .await
        .unwrap_err();
    let WriteError::QueueFull {
        limit: MAX_INBOX_BYTES,
        waited: INBOX_WAIT,
    } = refused
    else {
        panic!("{refused}")
    };
    assert!(
        refused.to_string().contains("67108864")
            && refused.to_string().contains("nothing was written"),
        "{refused}"
    );
    // One that waits gets its turn as soon as there is room.
    let patient = tokio::spawn(write(put_of("/patient", piece)));
    tokio::task::yield_now().await;
    free.send(()).unwrap();
    holder.join().unwrap();
    for write in waiting {
        assert!(
            write.await.unwrap().unwrap().dot.is_some(),
            "what was let in is written"
        );
    }
    assert!(patient.await.unwrap().is_ok());
    // Room is given back once the turn is over, a moment after the answers.
    while handle.waiting_bytes() > 0 {
        tokio::task::yield_now().await;
    }
    handle.close().await.unwrap();
}

/// A store that takes its time, and notes on which threads.
#[derive(Clone, Default)]
struct SlowStore {
    store: MemoryStore,
    waited_on: Arc<Mutex<Vec<Option<String>>>>,
}

impl Store for SlowStore {
    type Error = <MemoryStore as Store>::Error;
    type View<'a> = <MemoryStore as Store>::View<'a>;

    fn view(&self, database: &DatabaseId) -> Result<Self::View<'_>, Self::Error> {
        self.store.view(database)
    }

    fn commit(&mut self, writes: &[WriteSet], durability: Durability) -> Result<(), Self::Error> {
        self.waited_on
            .lock()
            .push(std::thread::current().name().map(str::to_owned));
        std::thread::sleep(SLOW_TURN);
        self.store.commit(writes, durability)
    }
}

#[tokio::test]
async fn a_disk_that_is_slow_holds_up_one_caller_and_then_the_engine_s_own_thread() {
    let database = DatabaseId::of(&"d".parse().unwrap(), 0);
    let mut store = SlowStore::default();
    store.store.create(database);
    let waited_on = Arc::clone(&store.waited_on);
    let handle = EngineHandle::start(store, Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    handle.open(database).await.unwrap();
    // Its thread answers before it lets go.
    drop(handle.0.engine.lock());
    // A busy machine may have made that turn a slow one.
    handle.0.slow.store(false, Ordering::Relaxed);
    waited_on.lock().clear();
    for _ in 0..3 {
        handle
            .write(
                database,
                vec![put_of("/k", 1_000)],
                None,
                Durability::Buffered,
            )
            .await
            .unwrap();
    }
    let here = std::thread::current().name().map(str::to_owned);
    let engine = Some("kvdb-engine".to_owned());
    assert_eq!(*waited_on.lock(), [here, engine.clone(), engine]);
}

/// A store whose commits meet a fault of the program.
#[derive(Clone, Default)]
struct BrokenStore(MemoryStore);

impl Store for BrokenStore {
    type Error = <MemoryStore as Store>::Error;
    type View<'a> = <MemoryStore as Store>::View<'a>;

    fn view(&self, database: &DatabaseId) -> Result<Self::View<'_>, Self::Error> {
        self.0.view(database)
    }

    fn commit(&mut self, _: &[WriteSet], _: Durability) -> Result<(), Self::Error> {
        panic!("a fault, as this test wants it")
    }
}

#[tokio::test]
async fn once_the_engine_has_panicked_nobody_waits_for_it_and_the_reason_is_told() {
    let database = DatabaseId::of(&"d".parse().unwrap(), 0);
    let mut store = BrokenStore::default();
    store.0.create(database);
    let handle = EngineHandle::start(store, Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    handle.open(database).await.unwrap();
    let write = || {
        tokio::time::timeout(
            PATIENCE,
            handle.write(database, vec![put_of("/k", 1_000)], None, Durability::Sync),
        )
    };
    assert!(matches!(write().await, Ok(Err(WriteError::Unknown { .. }))));
    // This one may come before the thread has ended.
    assert!(matches!(
        write().await,
        Ok(Err(WriteError::Unknown { .. } | WriteError::Poisoned { .. }))
    ));
    assert!(matches!(
        write().await,
        Ok(Err(WriteError::Poisoned { .. }))
    ));
    assert_eq!(handle.poison().as_deref(), Some(PANICKED));
    handle.stop();
}

#[tokio::test]
async fn what_is_staged_in_a_store_that_was_opened_again_is_joined_though_nothing_else_comes() {
    let database = DatabaseId::of(&"d".parse().unwrap(), 0);
    let mut store = MemoryStore::default();
    store.create(database);
    let handle =
        EngineHandle::start(store.clone(), Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    let shared = handle.open(database).await.unwrap();
    // A snapshot of nothing.
    let state = store.view(&database).unwrap().state().unwrap();
    let begin = SnapshotWrite::Begin {
        head: snapshot_head(SnapshotId { boot: 1, view: 1 }, &state).encode(),
    };
    let bytes = read_piece(&store.view(&database).unwrap(), &state, &Cursor::START, 1)
        .unwrap()
        .bytes;
    let chunk = SnapshotWrite::Chunk {
        index: 0,
        next: Vec::new().into(),
        bytes,
    };
    let step = Replica::resume(database, state, PendingLimits::default())
        .stage(vec![begin, chunk], Vec::new());
    Step::commit_all(vec![step], &mut store, Durability::Sync).unwrap();
    let renewed = handle.renew(|let_go| {
        let_go();
        Some(Ok::<_, WriteError>(store))
    });
    assert!(matches!(renewed, Some(Ok(()))));
    let joined = async {
        while shared.stats().meta.revision == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, joined).await.unwrap();
    handle.close().await.unwrap();
}

#[tokio::test]
async fn what_peers_sent_waits_beyond_its_limit_and_takes_no_room_from_local_writers() {
    let inbox = Inbox::<()>::default();
    let most = inbox
        .room(MAX_RECEIVED_INBOX_BYTES - 2 * WORK_OVERHEAD_BYTES, true)
        .await
        .unwrap();
    let last = inbox.room(0, true).await.unwrap();
    tokio::select! {
        biased;
        _ = inbox.room(0, true) => panic!("there is room beyond the limit"),
        () = std::future::ready(()) => {}
    }
    assert!(inbox.room(0, false).await.is_ok());
    drop(last);
    assert!(inbox.room(0, true).await.is_ok());
    drop(most);
}

#[tokio::test]
async fn full_history_refuses_puts_but_not_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(dir.path(), &StoreOptions::default()).unwrap();
    let database = store.open_database(&"d".parse().unwrap()).unwrap().id;
    let handle = EngineHandle::start(store, Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    let shared = handle.open(database).await.unwrap();
    let full = Arc::new(Notify::new());
    let options = HistoryOptions {
        hard_bytes: 1_000,
        ..HistoryOptions::default()
    };
    let retention = kvdb_proto::engine::growth::Retention::new(&options, 1, 0);
    shared.history().growth.compacted(retention, 0, 0);
    handle.limit_history(options, Arc::clone(&full));
    let put = |room: usize| {
        handle.write(
            database,
            vec![put_of("/k", room)],
            None,
            Durability::Buffered,
        )
    };
    assert!(put(WORK_OVERHEAD_BYTES + 64 + 900).await.is_ok() && shared.unsafe_bytes() > 1_000);
    let WriteError::HistoryFull {
        limit: 1_000,
        bytes,
    } = put(WORK_OVERHEAD_BYTES + 64 + 5).await.unwrap_err()
    else {
        panic!("the limit is passed")
    };
    assert!((1_000..2_000).contains(&bytes));
    full.notified().await;
    let delete = vec![LocalOp::new("/k".parse().unwrap(), Change::Tombstone)];
    let deleted = handle
        .write(database, delete, None, Durability::Buffered)
        .await;
    assert!(deleted.unwrap().dot.is_some());
    let kept = shared.stats().meta.history_bytes;
    shared.history().growth.compacted(retention, kept, 0);
    assert!(put(WORK_OVERHEAD_BYTES + 64 + 5).await.is_ok());
    handle.close().await.unwrap();
}

/// A store whose syncs wait until the gate opens.
#[derive(Clone)]
struct GatedStore {
    inner: MemoryStore,
    gate: Arc<Mutex<()>>,
}

impl Store for GatedStore {
    type Error = MemoryStoreError;
    type View<'a> = MemoryView<'a>;

    fn view(&self, database: &DatabaseId) -> Result<MemoryView<'_>, MemoryStoreError> {
        self.inner.view(database)
    }

    fn commit(
        &mut self,
        writes: &[WriteSet],
        durability: Durability,
    ) -> Result<(), MemoryStoreError> {
        drop(self.gate.lock());
        self.inner.commit(writes, durability)
    }
}

#[test]
fn s12_what_the_store_refuses_is_told_while_a_turn_waits_for_the_disk() {
    let store = GatedStore {
        inner: MemoryStore::default(),
        gate: Arc::default(),
    };
    let gate = Arc::clone(&store.gate);
    let handle = EngineHandle::start(store, Arc::new(Ed25519Signer::from_seed([1; 32]))).unwrap();
    let closed = gate.lock();
    let waiting = handle.clone();
    let asking = handle.clone();
    let synced = std::thread::spawn(move || futures::executor::block_on(waiting.sync()));
    std::thread::sleep(std::time::Duration::from_millis(100));
    let (answer, answered) = std::sync::mpsc::channel();
    std::thread::spawn(move || answer.send((asking.poison(), asking.waiting_bytes())));
    assert_eq!(
        answered
            .recv_timeout(std::time::Duration::from_secs(10))
            .unwrap()
            .0,
        None
    );
    assert!(
        !synced.is_finished(),
        "the turn does not wait for the disk, so that this shows nothing"
    );
    drop(closed);
    synced.join().unwrap().unwrap();
    handle.stop();
}
