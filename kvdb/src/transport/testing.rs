//! An in-memory backend for driver tests.

use std::sync::Arc;

use bytes::Bytes;
use crdt::internal::mirror::{Goal, Request, Response, Split, respond};
use crdt::testing::MemoryStore;
use crdt::{
    Block, Change, Cursor, DatabaseId, Dot, Durability, Ed25519Signer, Key, LocalOp, SnapshotId,
    SnapshotWrite, Source, Store as _, View as _, WallTime,
};
use kvdb_proto::engine::events::EventBuffer;
use kvdb_proto::engine::internal::{MirrorStep, MirrorTask, Screened, Taken, Task};
use kvdb_proto::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};
use kvdb_proto::engine::types::{Delivery, EngineEvent, LogChunk, WriteError};
use kvdb_proto::replication::backend::{
    Backend, BackendError, LogSource, PlainLog, PlainView, SnapshotView,
};
use kvdb_proto::replication::internal::catch_up::{MirrorSummaries, RESPONSE_FRAME_BYTES, survey};
use kvdb_proto::replication::ranges::{RangeRead, RangeTask, read_range};
use kvdb_proto::replication::sync::{OpenedView, ReadChunk};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// The real engine over a store in memory. Each call runs a turn, and syncs it.
#[derive(Clone)]
pub(super) struct MemoryEngine(Arc<Mutex<State>>);

struct State {
    engine: Engine<MemoryStore>,
    signer: Ed25519Signer,
    events: mpsc::Sender<Vec<EngineEvent>>,
    mirror_steps: usize,
}

impl State {
    fn turn(&mut self, tasks: Vec<Task>) -> TurnOutcome {
        let mut env = TurnEnv {
            now: WallTime(1),
            signer: &self.signer,
            random: &mut rand::random::<u64>,
        };
        let outcome = Screened::default().turn(&mut self.engine, tasks, &mut env);
        let mut events = EventBuffer::default();
        events.turn(&self.engine, &outcome);
        if !events.is_empty() {
            let sent = self.events.try_send(events.take());
            assert!(sent.is_ok() || self.events.is_closed());
        }
        outcome
    }
}

impl MemoryEngine {
    /// An engine that signs with the key of this seed, and its events.
    pub(super) fn new(seed: u8, store: MemoryStore) -> (Self, mpsc::Receiver<Vec<EngineEvent>>) {
        let (events, receiver) = mpsc::channel(100_000);
        let state = State {
            engine: Engine::new(store),
            signer: Ed25519Signer::from_seed([seed; 32]),
            events,
            mirror_steps: 0,
        };
        (Self(Arc::new(Mutex::new(state))), receiver)
    }

    pub(super) fn with<T>(&self, read: impl FnOnce(&Engine<MemoryStore>) -> T) -> T {
        read(&self.0.lock().engine)
    }

    /// A copy of the store.
    pub(super) fn store(&self) -> MemoryStore {
        self.with(|engine| engine.store().clone())
    }

    /// Whether the node has begun to catch up by comparing ranges.
    pub(super) fn has_mirrored(&self) -> bool {
        self.0.lock().mirror_steps > 0
    }

    pub(super) fn open(&self, database: DatabaseId) {
        self.0.lock().engine.store_mut().create(database);
        self.run(Work::Open(database).into());
    }

    pub(super) fn put(&self, database: DatabaseId, key: &str, value: &[u8]) -> Dot {
        let change = Change::Put {
            value: Bytes::copy_from_slice(value),
            expiry: None,
        };
        let write = Work::Write {
            database,
            ops: vec![LocalOp::new(Key::parse(key).unwrap(), change)],
            request: None,
            durability: Durability::Sync,
        };
        self.run(write.into()).advanced[0].sealed[0].dot()
    }

    /// Drops all history.
    pub(super) fn truncate(&self, database: DatabaseId) {
        let truncate = Work::Truncate {
            database,
            through: u64::MAX,
            limit: usize::MAX,
        };
        self.run(truncate.into());
    }

    /// Runs a task, and then any join that it has started.
    fn run(&self, task: Task) -> TurnOutcome {
        let mut state = self.0.lock();
        state.mirror_steps += usize::from(matches!(task, Task::Mirror(_)));
        let outcome = state.turn(vec![task, Work::Sync.into()]);
        while state.engine.joining() {
            state.turn(Vec::new());
        }
        outcome
    }

    fn stage(&self, task: Task) -> Result<(), WriteError> {
        match self.run(task).replies.swap_remove(0) {
            Reply::Done(result) => result,
            other => panic!("{other:?}"),
        }
    }
}

/// A node's own backend keeps mirrors. With one that does not, the driver speaks the protocol of release 0.5.0.
#[derive(Clone)]
pub(super) struct MemoryBackend<const KEEPS_MIRRORS: bool>(pub(super) MemoryEngine);

impl<const KEEPS_MIRRORS: bool> Backend for MemoryBackend<KEEPS_MIRRORS> {
    async fn deliver(
        &self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> Result<Delivery, WriteError> {
        let work = Work::Blocks {
            database,
            blocks,
            source,
        };
        match self.0.run(work.into()).replies.swap_remove(0) {
            Reply::Delivered(result) => result,
            other => panic!("{other:?}"),
        }
    }

    async fn stage(&self, database: DatabaseId, write: SnapshotWrite) -> Result<(), WriteError> {
        self.0.stage(Work::Stage { database, write }.into())
    }

    fn read_range(
        &self,
        database: &DatabaseId,
        task: &RangeTask,
    ) -> Result<RangeRead, BackendError> {
        self.0.with(|engine| {
            let view = engine.store().view(database).unwrap();
            Ok(read_range(&view, task).unwrap())
        })
    }

    type View = StoreCopy;

    fn view(&self, database: &DatabaseId) -> Result<StoreCopy, BackendError> {
        Ok(StoreCopy(PlainView(self.0.store(), *database)))
    }

    const KEEPS_MIRRORS: bool = KEEPS_MIRRORS;

    fn survey(
        &self,
        database: &DatabaseId,
        goal: Goal,
        splits: &[Split],
    ) -> Result<MirrorSummaries, BackendError> {
        self.0.with(|engine| {
            let view = engine.store().view(database).unwrap();
            Ok(survey(&view, goal, splits).unwrap())
        })
    }

    async fn stage_mirror(
        &self,
        database: DatabaseId,
        step: MirrorStep,
    ) -> Result<Taken, WriteError> {
        let (task, taken) = MirrorTask::new(database, step);
        self.0.stage(Task::Mirror(task))?;
        Ok(taken.get().unwrap().clone())
    }
}

impl<const KEEPS_MIRRORS: bool> LogSource for MemoryBackend<KEEPS_MIRRORS> {
    fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, BackendError> {
        self.0
            .with(|engine| PlainLog(engine.store()).read_log(database, from, max_bytes, skip))
    }

    fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, BackendError> {
        self.0
            .with(|engine| PlainLog(engine.store()).revision_of(database, dot))
    }
}

/// A view that also responds to catch-up requests.
pub(super) struct StoreCopy(PlainView<MemoryStore>);

impl SnapshotView for StoreCopy {
    fn opened(&self, id: SnapshotId) -> Result<OpenedView, BackendError> {
        self.0.opened(id)
    }

    fn read(&self, at: &Cursor) -> Result<ReadChunk, BackendError> {
        self.0.read(at)
    }

    fn respond(&self, request: Request, budget: usize) -> Result<Vec<Response>, BackendError> {
        let PlainView(store, database) = &self.0;
        let view = store.view(database).unwrap();
        let state = view.state().unwrap();
        Ok(respond(&view, &state, &request, budget, RESPONSE_FRAME_BYTES).unwrap())
    }
}
