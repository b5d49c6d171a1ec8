//! The real engine over a store in memory, with one turn for each call and a few injected faults.

use bytes::Bytes;
use crdt::testing::MemoryStore;
use crdt::{
    Block, Change, DatabaseId, Durability, Ed25519Signer, Key, LocalOp, Replica, SnapshotWrite,
    Source, WallTime,
};

use crate::engine::events::EventBuffer;
use crate::engine::internal::{MirrorStep, MirrorTask, Screened, Taken, Task};
use crate::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work};
use crate::engine::types::{Delivery, EngineEvent, SnapshotOutcome};
use crate::replication::lanes;

pub(super) struct TestEngine {
    engine: Engine<MemoryStore>,
    events: EventBuffer,
    signer: Ed25519Signer,
    random: u64,
    pub(super) now: WallTime,
    /// No commit is synced, so no block becomes durable.
    pub(super) never_syncs: bool,
    /// Staged rows are discarded instead of joined, as when the disk is full.
    pub(super) joins_fail: bool,
    /// A database that accepts neither blocks nor rows, as if its store were corrupt.
    pub(super) corrupt: Option<DatabaseId>,
}

impl TestEngine {
    /// An engine that signs as `peer(number)`.
    pub(super) fn new(number: u8) -> Self {
        Self {
            engine: Engine::new(MemoryStore::default()),
            events: EventBuffer::default(),
            signer: Ed25519Signer::from_seed([number; 32]),
            random: u64::from(number) << 32,
            now: WallTime(1),
            never_syncs: false,
            joins_fail: false,
            corrupt: None,
        }
    }

    /// Forgets everything but the store.
    pub(super) fn restart(&mut self) {
        self.engine = Engine::new(std::mem::take(self.store_mut()));
        self.events = EventBuffer::default();
    }

    pub(super) fn store(&self) -> &MemoryStore {
        self.engine.store()
    }

    pub(super) fn store_mut(&mut self) -> &mut MemoryStore {
        self.engine.store_mut()
    }

    pub(super) fn replica(&self, database: &DatabaseId) -> &Replica {
        self.engine.replica(database).unwrap()
    }

    /// The events since the last call.
    pub(super) fn take_events(&mut self) -> Vec<EngineEvent> {
        self.events.take()
    }

    pub(super) fn open(&mut self, database: DatabaseId) {
        self.store_mut().create(database);
        self.run(Work::Open(database));
    }

    pub(super) fn close(&mut self, database: DatabaseId) {
        self.run(Work::Close(database));
    }

    pub(super) fn put(&mut self, database: DatabaseId, key: &str, value: &[u8]) -> Block {
        let change = Change::Put {
            value: Bytes::copy_from_slice(value),
            expiry: None,
        };
        let op = LocalOp::new(Key::parse(key).unwrap(), change);
        self.write(database, op).unwrap()
    }

    /// Returns the block, unless the op changes nothing.
    pub(super) fn write(&mut self, database: DatabaseId, op: LocalOp) -> Option<Block> {
        let mut outcome = self.run(Work::Write {
            database,
            ops: vec![op],
            request: None,
            durability: Durability::Buffered,
        });
        outcome.advanced.pop()?.sealed.pop()
    }

    /// Drops all history up to a revision.
    pub(super) fn truncate(&mut self, database: DatabaseId, through: u64) {
        self.run(Work::Truncate {
            database,
            through,
            limit: usize::MAX,
        });
    }

    pub(super) fn deliver(
        &mut self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> Option<Delivery> {
        if self.corrupt == Some(database) {
            return None;
        }
        let count = blocks.len();
        let mut outcome = self.run(Work::Blocks {
            database,
            blocks,
            source,
        });
        match outcome.replies.swap_remove(0) {
            Reply::Delivered(result) => lanes::outcome(result, count),
            other => panic!("{other:?}"),
        }
    }

    /// Stages a part of a whole snapshot, and returns whether that has succeeded.
    pub(super) fn stage(&mut self, database: DatabaseId, write: SnapshotWrite) -> bool {
        let outcome = self.run(Work::Stage { database, write });
        matches!(outcome.replies[0], Reply::Done(Ok(())))
    }

    pub(super) fn stage_mirror(&mut self, database: DatabaseId, step: MirrorStep) -> Option<Taken> {
        if self.corrupt == Some(database) {
            return None;
        }
        let (task, taken) = MirrorTask::new(database, step);
        self.run(Task::Mirror(task));
        taken.get().cloned()
    }

    pub(super) fn is_joining(&self) -> bool {
        self.engine.joining()
    }

    /// Runs one turn of the join of staged rows.
    pub(super) fn join_piece(&mut self, database: DatabaseId) {
        if !self.joins_fail {
            self.turn(Vec::new());
            return;
        }
        self.stage(database, SnapshotWrite::Discard);
        let failed = TurnOutcome {
            snapshots: vec![(database, SnapshotOutcome::Failed)],
            ..TurnOutcome::default()
        };
        self.events.turn(&self.engine, &failed);
    }

    fn run(&mut self, task: impl Into<Task>) -> TurnOutcome {
        let mut tasks = vec![task.into()];
        if !self.never_syncs {
            tasks.push(Work::Sync.into());
        }
        self.turn(tasks)
    }

    fn turn(&mut self, tasks: Vec<Task>) -> TurnOutcome {
        let mut env = TurnEnv {
            now: self.now,
            signer: &self.signer,
            random: &mut || {
                self.random += 1;
                self.random
            },
        };
        let outcome = Screened::default().turn(&mut self.engine, tasks, &mut env);
        self.events.turn(&self.engine, &outcome);
        outcome
    }
}
