//! The storage side of a purge: inspects replicas and runs jobs, on open and closed databases.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseId, SnapshotWrite, VersionVector, View as _};
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::error::read_error;
use kvdb_proto::internal::trash::TrashPurge;
use kvdb_proto::internal::{Late, LateSearch, PurgeTerms};
use kvdb_proto::purge::{
    Job, PurgeState, PurgeStore, Request, Step, StepResult, Stored, StoredReplica,
};
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::machine::Epoch;
use kvdb_proto::replication::status::{NetworkView, PeerStatus};
use kvdb_proto::{ReadError, WriteError};
use libp2p::PeerId;
use sha2::{Digest as _, Sha256};

use crate::maintenance::compaction::CompactError;
use crate::maintenance::{Network, blocking};
use crate::shards::{FoundDatabase, PlaceError, Shard, Shards};
use crate::store::{DatabaseRecord, RocksStore};
use crate::transport::NetHandle;

#[derive(Debug)]
pub(super) struct Disk {
    pub(super) shards: Arc<Shards>,
    pub(super) net: Option<NetHandle>,
    pub(super) lifecycle: Arc<tokio::sync::Mutex<()>>,
}

impl NetworkView for Disk {
    fn peers(&self) -> Vec<PeerStatus> {
        Network(self.net.as_ref()).peers()
    }

    fn access(&self) -> Arc<Policy> {
        Network(self.net.as_ref()).access()
    }

    fn streams(&self) -> BTreeMap<PeerId, Epoch> {
        Network(self.net.as_ref()).streams()
    }
}

/// These calls block.
impl PurgeStore for Disk {
    fn is_erasable(&self, database: DatabaseId) -> bool {
        self.shards.check_erasable(Some(database)).is_ok()
    }

    fn inspect(&self, request: &Request, accepted: Option<&Request>) -> Result<Stored, ReadError> {
        loop {
            let Some(FoundDatabase { shard, record }) = self.find(accepted.unwrap_or(request))?
            else {
                return self.removals().map(|removals| Stored::Absent { removals });
            };
            let replica = shard.read(|store| {
                // Read this before taking the snapshot, so that the snapshot shows that chunk as either staged or deleted.
                let last_chunk = store.last_chunk(record.number)?;
                let view = store.snapshot(&record.id)?;
                let mut merged = VersionVector::default();
                for request in accepted.into_iter().chain([request]) {
                    for (writer, _) in request.horizon.iter() {
                        merged.raise(writer, view.seq(&writer)?);
                    }
                }
                let replica = StoredReplica {
                    copy: copy_of(store, &record),
                    rows: record.row_number.into(),
                    last_chunk,
                    // Read after the version vector, so that the revision covers all blocks in `merged`.
                    revision: store.meta(&record.id)?.revision,
                    merged,
                    staged: view.staged()?.is_some_and(|staged| {
                        let mut all = accepted.into_iter().chain([request]);
                        all.any(|it| {
                            crdt::internal::mirror::may_hold_values_of(&staged.head, &it.horizon)
                        })
                    }),
                };
                let unchanged = store.find_database(&record.name)?.as_ref() == Some(&record);
                Ok(unchanged.then_some(replica))
            })?;
            if let Some(replica) = replica {
                return Ok(Stored::Replica(replica));
            }
        }
    }

    fn terms(&self, database: &DatabaseId) -> Option<PurgeTerms> {
        PurgeTerms::of(&self.access(), database)
    }

    fn search(&self, request: &Request, search: &mut LateSearch) -> Result<Late, ReadError> {
        let Some(FoundDatabase { shard, record }) = self.find(request)? else {
            return Ok(Late::None);
        };
        let now = shard.engine.now();
        let late = shard.read(|store| search.run(request, &store.snapshot(&record.id)?, now))?;
        if matches!(late, Late::Found(_)) {
            let synced = tokio::runtime::Handle::current().block_on(shard.engine.sync());
            synced.map_err(|error| read_error(&error))?;
        }
        Ok(late)
    }
}

impl Disk {
    fn find(&self, request: &Request) -> Result<Option<FoundDatabase>, ReadError> {
        match self.shards.find(&request.name) {
            Ok(found) => Ok(found.filter(|it| it.record.id == request.database)),
            Err(PlaceError::Read(error)) => Err(error),
            Err(PlaceError::Unavailable { cause, .. } | PlaceError::Notes(cause)) => {
                Err(ReadError::Store { cause })
            }
        }
    }

    fn removals(&self) -> Result<u64, ReadError> {
        let mut removals = 0;
        for shard in self.shards.all() {
            let retired = shard.read(RocksStore::retired_numbers)?;
            if retired > 0 {
                removals ^= fingerprint(&[&shard.id.0, &retired.to_be_bytes()]);
            }
        }
        Ok(removals)
    }

    pub(super) async fn run(&self, job: Job, trash: Option<&TrashPurge>) -> PurgeState {
        let mut step = job.first_step();
        loop {
            let result = self
                .perform(job, step, trash)
                .await
                .unwrap_or_else(|error| match error {
                    CompactError::Read(ReadError::Closed)
                    | CompactError::Write(WriteError::Closed) => StepResult::Blocked,
                    error => {
                        tracing::warn!(?job, %error, "cannot erase purged values; will retry");
                        StepResult::Failed
                    }
                });
            match job.after(step, result) {
                ControlFlow::Continue(next) => step = next,
                ControlFlow::Break(state) => return state,
            }
        }
    }

    async fn perform(
        &self,
        job: Job,
        step: Step,
        trash: Option<&TrashPurge>,
    ) -> Result<StepResult, CompactError> {
        match step {
            Step::Spread(database, timeout) => {
                let shard = self.shard_of(database).await?;
                shard.engine.sync().await?;
                self.await_peers(&shard, database, timeout).await;
            }
            Step::Truncate {
                database,
                through,
                limit,
                ..
            } => {
                let _lifecycle = self.lifecycle.lock().await;
                let shard = self.shard_of(database).await?;
                let work = Work::Truncate {
                    database,
                    through,
                    limit,
                };
                return Ok(match shard.engine.maintain(database, work).await? {
                    Reply::Truncated(step) => StepResult::Truncated(step?.log_floor),
                    _ => StepResult::Blocked,
                });
            }
            Step::Sync(database) => {
                let shard = self.shard_of(database).await?;
                if let Some(purge) = trash.cloned() {
                    let shard = Arc::clone(&shard);
                    let erase = move |store: &RocksStore| {
                        let is_for_copy =
                            |record: &DatabaseRecord| job.is_for_copy(copy_of(store, record));
                        store.purge_trash(&database, &purge, is_for_copy)
                    };
                    blocking(move || shard.read(erase)).await?;
                }
                shard.engine.sync().await?;
            }
            Step::EraseFiles(database) => {
                if let Some(net) = &self.net {
                    net.abort_interrupted_snapshots().await;
                }
                if !self.erase_files(database).await? {
                    return Ok(StepResult::Blocked);
                }
                if let Some(database) = database {
                    tracing::info!(%database, "erased purged values");
                }
            }
            Step::DiscardStaged(database) => self.discard_staged(database).await?,
        }
        Ok(StepResult::Done)
    }

    async fn await_peers(&self, shard: &Shard, database: DatabaseId, timeout: Duration) {
        let (Some(net), Some(replica)) = (&self.net, shard.engine.shared(&database)) else {
            return;
        };
        let merged = replica.vv();
        let caught_up = async {
            net.hurry(database, &merged).await;
            for (peer, _) in net.durable(database).await {
                if peer != net.peer_id() {
                    net.until_covered(database, peer, merged.clone()).await;
                }
            }
        };
        if tokio::time::timeout(timeout, caught_up).await.is_err() {
            tracing::debug!(%database, "purging history that a connected peer may lack");
        }
    }

    /// Erases the files in every data directory, since the database may have moved between them. Returns `false` if it must be retried.
    async fn erase_files(&self, database: Option<DatabaseId>) -> Result<bool, CompactError> {
        // Checked first, so that the retries do not rewrite the other directories each time.
        let shards = Arc::clone(&self.shards);
        blocking(move || shards.check_erasable(database)).await?;
        let mut erased = true;
        for shard in self.shards.all() {
            let shard = Arc::clone(shard);
            erased &= blocking(move || {
                // A running backup has hard links to the old files.
                let linked = || shard.has_checkpoint();
                shard.read(|store| {
                    Ok(match database.filter(|id| store.contains(id)) {
                        None if store.retired_numbers()? == 0 => true,
                        _ if linked() => false,
                        Some(database) => store.erase_deleted(&database)? && !linked(),
                        None => store.erase_dropped()? && !linked(),
                    })
                })
            })
            .await?;
        }
        Ok(erased)
    }

    async fn discard_staged(&self, database: DatabaseId) -> Result<(), CompactError> {
        let _lifecycle = self.lifecycle.lock().await;
        let shard = self.shard_of(database).await?;
        match (&self.net, shard.engine.shared(&database)) {
            // Replication must also forget its resume point.
            (Some(net), Some(_)) => net.discard_staged(database).await,
            _ => {
                let work = Work::Stage {
                    database,
                    write: SnapshotWrite::Discard,
                };
                if let Reply::Done(result) = shard.engine.maintain(database, work).await? {
                    result?;
                }
            }
        }
        Ok(())
    }

    async fn shard_of(&self, database: DatabaseId) -> Result<Arc<Shard>, ReadError> {
        let shards = Arc::clone(&self.shards);
        blocking(move || {
            for shard in shards.all() {
                if shard.read(|store| Ok(store.contains(&database)))? {
                    return Ok(Arc::clone(shard));
                }
            }
            Err(ReadError::Closed)
        })
        .await
    }
}

/// See [`StoredReplica::copy`].
fn copy_of(store: &RocksStore, record: &DatabaseRecord) -> u64 {
    fingerprint(&[
        &store.id().0,
        &record.store_id.0,
        &record.number.to_be_bytes(),
    ])
}

fn fingerprint(parts: &[&[u8]]) -> u64 {
    let hash = Sha256::digest(parts.concat());
    hash.iter()
        .take(8)
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
