//! An in-memory backend for driver tests.

use std::sync::Arc;

use crdt::testing::MemoryStore;
use crdt::{Block, DatabaseId, Dot, SnapshotWrite, Source, Store};
use kvdb_proto::engine::types::{Delivery, EngineEvent, LogChunk, WriteError};
use kvdb_proto::replication::backend::{Backend, BackendError, LogSource, PlainView};
use kvdb_proto::replication::ranges::{RangeRead, RangeTask, read_range};
use kvdb_proto::replication::testing::ToyEngine;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// A toy engine behind a lock, for the driver.
#[derive(Clone)]
pub(super) struct ToyBackend {
    engine: Arc<Mutex<ToyEngine>>,
    news: mpsc::Sender<Vec<EngineEvent>>,
}

impl ToyBackend {
    pub(super) fn new(engine: ToyEngine) -> (Self, mpsc::Receiver<Vec<EngineEvent>>) {
        let (news, receiver) = mpsc::channel(100_000);
        (
            Self {
                engine: Arc::new(Mutex::new(engine)),
                news,
            },
            receiver,
        )
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&mut ToyEngine) -> T) -> T {
        act(&mut self.engine.lock())
    }

    pub(super) fn open(&self, id: DatabaseId) {
        self.with(|engine| self.news.try_send(vec![engine.open(id)]).unwrap());
    }

    pub(super) fn put(&self, id: DatabaseId, key: &str, value: &[u8]) -> Dot {
        self.with(|engine| {
            let (block, news) = engine.put(id, key, value);
            self.news.try_send(vec![news]).unwrap();
            block.dot()
        })
    }
}

impl Backend for ToyBackend {
    async fn deliver(
        &self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> Result<Delivery, WriteError> {
        Ok(self.with(|engine| {
            let (delivery, news) = engine.deliver(database, blocks, source);
            self.news.try_send(news.into_iter().collect()).unwrap();
            delivery
        }))
    }

    async fn stage(&self, database: DatabaseId, write: SnapshotWrite) -> Result<(), WriteError> {
        self.with(|engine| {
            engine.stage(database, write);
            while let Some(news) = engine.join_piece(database) {
                self.news.try_send(news).unwrap();
            }
        });
        Ok(())
    }

    fn read_range(
        &self,
        database: &DatabaseId,
        task: &RangeTask,
    ) -> Result<RangeRead, BackendError> {
        Ok(self.with(|engine| read_range(&engine.store.view(database).unwrap(), task).unwrap()))
    }

    type View = PlainView<MemoryStore>;

    fn view(&self, database: &DatabaseId) -> Result<Self::View, BackendError> {
        Ok(PlainView(
            self.with(|engine| engine.store.clone()),
            *database,
        ))
    }
}

impl LogSource for ToyBackend {
    fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, BackendError> {
        Ok(self.with(|engine| engine.read_log(database, from, max_bytes, skip)))
    }

    fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, BackendError> {
        Ok(self.with(|engine| engine.revision_of(database, dot)))
    }
}
