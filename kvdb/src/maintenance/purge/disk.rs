//! The storage side of a purge: inspects replicas and runs jobs, on open and closed databases.

use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseId, SnapshotWrite, VersionVector, View as _};
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::purge::{Job, PurgeState, Request, Stored, StoredReplica};
use kvdb_proto::{ReadError, WriteError};
use sha2::{Digest as _, Sha256};

use crate::maintenance::blocking;
use crate::maintenance::compaction::CompactError;
use crate::shards::markers::CHECKPOINT;
use crate::shards::{PlaceError, Shard, Shards};
use crate::store::{DatabaseRecord, RocksStore};
use crate::transport::NetHandle;

/// How long connected peers get to fetch the history, which spares them a snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Blocks discarded in one engine turn.
const STEP_BLOCKS: usize = 256;

#[derive(Debug)]
pub(super) struct Disk {
    pub(super) shards: Arc<Shards>,
    pub(super) net: Option<NetHandle>,
    pub(super) lifecycle: Arc<tokio::sync::Mutex<()>>,
}

impl Disk {
    /// Reads what is stored of a database, for the writers of both horizons. Blocks.
    pub(super) fn inspect(
        &self,
        request: &Request,
        accepted: Option<&Request>,
    ) -> Result<Stored, ReadError> {
        loop {
            let Some((shard, record)) = self.find(accepted.unwrap_or(request))? else {
                return self.removals().map(|removals| Stored::Absent { removals });
            };
            let replica = shard.read(|store| {
                // Read before the view, in which that chunk is then either staged or deleted.
                let last_chunk = store.last_chunk(record.number);
                let view = store.snapshot(&record.id)?;
                let mut merged = VersionVector::default();
                for request in accepted.into_iter().chain([request]) {
                    for (writer, _) in request.horizon.iter() {
                        merged.raise(writer, view.seq(&writer)?);
                    }
                }
                let replica = StoredReplica {
                    copy: fingerprint(&[
                        &store.id().0,
                        &record.store_id.0,
                        &record.number.to_be_bytes(),
                    ]),
                    rows: record.row_number.into(),
                    last_chunk,
                    // Read after the version vector, so that it includes those blocks.
                    revision: store.meta(&record.id)?.revision,
                    merged,
                    staged: view.staged()?.is_some(),
                };
                let unchanged = store.find_database(&record.name)?.as_ref() == Some(&record);
                Ok(unchanged.then_some(replica))
            })?;
            if let Some(replica) = replica {
                return Ok(Stored::Replica(replica));
            }
        }
    }

    fn find(&self, request: &Request) -> Result<Option<(Arc<Shard>, DatabaseRecord)>, ReadError> {
        match self.shards.find(&request.name) {
            Ok(found) => Ok(found.filter(|(_, record)| record.id == request.database)),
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

    pub(super) async fn run(&self, job: Job) -> PurgeState {
        let finished = match job {
            Job::Erase(database, target) => self.erase(database, target.through).await,
            Job::EraseRemoved(_) => self.erase_files(None).await,
            Job::DiscardStaged(database) => self.discard_staged(database).await.map(|()| true),
        };
        match finished {
            Ok(true) => PurgeState::Done,
            Ok(false)
            | Err(
                CompactError::Read(ReadError::Closed) | CompactError::Write(WriteError::Closed),
            ) => PurgeState::Blocked,
            Err(error) => {
                tracing::warn!(?job, %error, "cannot erase purged values; will retry");
                PurgeState::Failed
            }
        }
    }

    async fn erase(&self, database: DatabaseId, through: u64) -> Result<bool, CompactError> {
        let shard = self.shard_of(database).await?;
        // Peers that run the same job wait for this node's acknowledgement.
        shard.engine.sync().await?;
        self.let_peers_catch_up(&shard, database).await;
        let mut floor = 0;
        while floor < through {
            let work = Work::Truncate {
                database,
                through,
                limit: STEP_BLOCKS,
            };
            let Reply::Truncated(step) = self.submit(&shard, database, work).await? else {
                return Ok(false);
            };
            if std::mem::replace(&mut floor, step?.log_floor) == floor {
                // A snapshot join needs the rest.
                return Ok(false);
            }
        }
        shard.engine.sync().await?;
        let erased = self.erase_files(Some(database)).await?;
        if erased {
            tracing::info!(%database, "erased purged values");
        }
        Ok(erased)
    }

    async fn let_peers_catch_up(&self, shard: &Shard, database: DatabaseId) {
        let (Some(net), Some(replica)) = (&self.net, shard.engine.shared(&database)) else {
            return;
        };
        let merged = replica.vv();
        let caught_up = async {
            for (peer, _) in net.durable(database).await {
                if peer != net.peer_id() {
                    net.until_covered(database, peer, merged.clone()).await;
                }
            }
        };
        if tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)
            .await
            .is_err()
        {
            tracing::debug!(%database, "purging history that a connected peer may lack");
        }
    }

    /// Covers every directory, since the database may have moved between them.
    async fn erase_files(&self, database: Option<DatabaseId>) -> Result<bool, CompactError> {
        // Checked first, so that the retries do not rewrite the other directories each time.
        let shards = Arc::clone(&self.shards);
        blocking(move || shards.check_erasable(database)).await?;
        let mut erased = true;
        for shard in self.shards.all() {
            let shard = Arc::clone(shard);
            erased &= blocking(move || {
                // A running backup has hard links to the old files.
                let linked = || shard.directory.join(CHECKPOINT).exists();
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
        let shard = self.shard_of(database).await?;
        let _lifecycle = self.lifecycle.lock().await;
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

    async fn submit(
        &self,
        shard: &Shard,
        database: DatabaseId,
        work: Work,
    ) -> Result<Reply, WriteError> {
        let _lifecycle = self.lifecycle.lock().await;
        shard.engine.maintain(database, work).await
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

fn fingerprint(parts: &[&[u8]]) -> u64 {
    let hash = Sha256::digest(parts.concat());
    hash.iter()
        .take(8)
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
