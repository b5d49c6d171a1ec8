//! Connects replication to the engines and stores.

use std::sync::Arc;

use crdt::internal::mirror::{Goal, Request, Response, Split};
use crdt::{Block, Cursor, DatabaseId, Dot, SnapshotId, SnapshotWrite, Source};
use futures::future::OptionFuture;
use kvdb_proto::engine::internal::{MirrorStep, Taken};
use kvdb_proto::engine::types::{Delivery, EngineEvent, LogChunk, WriteError};
use kvdb_proto::error::ReadError;
use kvdb_proto::replication::backend::{
    Backend, BackendError, LogSource, SnapshotView, opened_view,
};
use kvdb_proto::replication::internal::catch_up::{MirrorSummaries, survey};
use kvdb_proto::replication::ranges::{RangeRead, RangeTask, read_range};
use kvdb_proto::replication::sync::{OpenedView, ReadChunk};

use crate::engine::EventReceiver;
use crate::shards::Shards;
use crate::store::{ExportView, RocksStore, StoreError};
use crate::transport::EventSource;

/// Gives replication access to the node's engines and stores.
#[derive(Debug, Clone)]
pub(crate) struct EngineBackend(Arc<Shards>);

impl EngineBackend {
    pub(crate) fn new(shards: Arc<Shards>) -> Self {
        Self(shards)
    }

    fn read<T>(
        &self,
        database: &DatabaseId,
        read: impl FnOnce(&RocksStore) -> Result<T, StoreError>,
    ) -> Result<T, BackendError> {
        let shard = self
            .0
            .of(database)
            .ok_or_else(|| BackendError(ReadError::Closed.to_string()))?;
        shard
            .read(read)
            .map_err(|error| BackendError(error.to_string()))
    }
}

impl Backend for EngineBackend {
    async fn deliver(
        &self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> Result<Delivery, WriteError> {
        if crdt::internal::needs_quorum_check(&blocks) {
            let check = self
                .0
                .quorum_check
                .lock()
                .as_ref()
                .map(|check| check.0(database));
            if OptionFuture::from(check).await != Some(true) {
                let cause = "a replica's add-only keys wait for a read quorum".to_owned();
                return Err(WriteError::Read { cause });
            }
        }
        let shard = self.0.of(&database).ok_or(WriteError::Closed)?;
        shard.engine.deliver(database, blocks, source).await
    }

    async fn stage(&self, database: DatabaseId, write: SnapshotWrite) -> Result<(), WriteError> {
        let shard = self.0.of(&database).ok_or(WriteError::Closed)?;
        shard.engine.stage(database, write).await
    }

    fn read_range(
        &self,
        database: &DatabaseId,
        task: &RangeTask,
    ) -> Result<RangeRead, BackendError> {
        self.read(database, |store| {
            read_range(&store.snapshot(database)?, task)
        })
    }

    const KEEPS_MIRRORS: bool = true;

    fn survey(
        &self,
        database: &DatabaseId,
        goal: Goal,
        splits: &[Split],
    ) -> Result<MirrorSummaries, BackendError> {
        self.read(database, |store| {
            Ok(survey(&store.snapshot(database)?, goal, splits))
        })?
        .map_err(|error| BackendError(error.to_string()))
    }

    async fn stage_mirror(
        &self,
        database: DatabaseId,
        step: MirrorStep,
    ) -> Result<Taken, WriteError> {
        let shard = self.0.of(&database).ok_or(WriteError::Closed)?;
        shard.engine.stage_mirror(database, step).await
    }

    type View = RocksSnapshotView;

    fn view(&self, database: &DatabaseId) -> Result<RocksSnapshotView, BackendError> {
        let store = self.read(database, |store| Ok(store.clone()))?;
        ExportView::open(store, *database)
            .map(RocksSnapshotView)
            .map_err(|error| BackendError(error.to_string()))
    }
}

/// A point-in-time view of a database, from which a snapshot is sent.
#[derive(Debug)]
pub(crate) struct RocksSnapshotView(ExportView);

impl SnapshotView for RocksSnapshotView {
    fn opened(&self, id: SnapshotId) -> Result<OpenedView, BackendError> {
        let state = self
            .0
            .state()
            .map_err(|error| BackendError(error.to_string()))?;
        Ok(opened_view(id, &state))
    }

    fn respond(&self, request: Request, budget: usize) -> Result<Vec<Response>, BackendError> {
        (self.0.respond(request, budget)).map_err(|error| BackendError(error.to_string()))
    }

    fn read(&self, at: &Cursor) -> Result<ReadChunk, BackendError> {
        self.0
            .read(at)
            .map(ReadChunk::from)
            .map_err(|error| BackendError(error.to_string()))
    }
}

impl LogSource for EngineBackend {
    fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, BackendError> {
        self.read(database, |store| {
            store.read_log(database, from, max_bytes, skip)
        })
    }

    fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, BackendError> {
        self.read(database, |store| store.revision_of(database, dot))
    }
}

impl EventSource for EventReceiver {
    async fn next(&mut self) -> Option<Vec<EngineEvent>> {
        Self::next(self).await
    }
}
