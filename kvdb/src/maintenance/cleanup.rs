//! Background cleanup of expired values and old request outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseId, Durability, Expiry, Stamp, View as _, WallTime};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::ReadError;
use kvdb_proto::expiry::{self, Due, Rest};
use kvdb_proto::limits::{
    MAX_REQUESTS, REQUEST_RETENTION, UPKEEP_INTERVAL, UPKEEP_PAUSE, UPKEEP_REQUESTS,
};
use kvdb_proto::replication::access::{LocalRole, Policy};
use libp2p::PeerId;

use crate::clock::wall_time;
use crate::shards::{Shard, Shards};
use crate::transport::NetHandle;

/// What the upkeep needs of a node. Not the node itself, which must not live for its sake.
#[derive(Debug, Clone)]
pub(crate) struct Cleanup {
    pub(crate) me: PeerId,
    pub(crate) shards: Arc<Shards>,
    pub(crate) net: Option<NetHandle>,
    pub(crate) grace: Duration,
}

/// One look at a database.
struct Look {
    due: Due,
    requests: bool,
    /// What expires first, and the oldest request.
    next: (Option<Expiry>, Option<Stamp>),
}

impl Cleanup {
    /// Runs until it is aborted.
    pub(crate) async fn run(self) {
        let interval = (self.grace / 4).clamp(UPKEEP_PAUSE, UPKEEP_INTERVAL);
        let mut resting: BTreeMap<DatabaseId, Rest> = BTreeMap::new();
        loop {
            tokio::time::sleep(interval).await;
            let (now, mut open) = (wall_time(), self.revisions());
            resting.retain(|database, rest| {
                open.get(database)
                    .is_some_and(|revision| rest.goes_on(*revision, now))
            });
            open.retain(|database, _| !resting.contains_key(database));
            let peers = if open.is_empty() {
                BTreeMap::new()
            } else {
                self.peers()
            };
            for (database, revision) in open {
                // Closed meanwhile, perhaps.
                let Some(shard) = self.shards.of(&database) else {
                    continue;
                };
                let peers = peers.get(&database).map_or(&[][..], Vec::as_slice);
                match self.tidy(shard, database, peers).await {
                    Ok((expiry, request)) => {
                        let rest =
                            Rest::new(revision, (expiry, self.grace), (request, REQUEST_RETENTION));
                        resting.insert(database, rest);
                    }
                    // Closed meanwhile, or refusing writes, which everybody is told already.
                    Err(
                        WriteError::Closed
                        | WriteError::Poisoned { .. }
                        | WriteError::HistoryFull { .. },
                    ) => {}
                    Err(error) => {
                        tracing::warn!(%database, %error, "cannot delete expired values; will retry");
                    }
                }
            }
        }
    }

    /// The open databases with their last revisions.
    fn revisions(&self) -> BTreeMap<DatabaseId, u64> {
        let revision = |id| {
            let shared = self.shards.of(&id)?.engine.shared(&id)?;
            Some((id, shared.stats().meta.revision))
        };
        self.shards
            .open_databases()
            .into_iter()
            .filter_map(revision)
            .collect()
    }

    fn access(&self) -> Arc<Policy> {
        self.net
            .as_ref()
            .map(|net| net.gate.policy())
            .unwrap_or_default()
    }

    /// The connected peers that have a database open, excluding edge replicas.
    fn peers(&self) -> BTreeMap<DatabaseId, Vec<PeerId>> {
        let mut open: BTreeMap<DatabaseId, Vec<PeerId>> = BTreeMap::new();
        let access = self.access();
        let peers = self.net.as_ref().map(NetHandle::peers).unwrap_or_default();
        for peer in peers
            .iter()
            .filter(|peer| access.counts_as_copy(&peer.peer))
        {
            for session in &peer.databases {
                open.entry(session.database).or_default().push(peer.peer);
            }
        }
        open
    }

    /// Deletes all that is due in a database, a bounded piece at a time. Tells what expires first of what is left, and the oldest
    /// request.
    async fn tidy(
        &self,
        shard: &Arc<Shard>,
        database: DatabaseId,
        peers: &[PeerId],
    ) -> Result<(Option<Expiry>, Option<Stamp>), WriteError> {
        let access = self.access();
        let mine = access.rules.role == LocalRole::Full
            && expiry::is_mine(&database, &self.me, peers.iter().copied());
        loop {
            let now = wall_time();
            let retention = u64::try_from(REQUEST_RETENTION.as_millis()).unwrap_or(u64::MAX);
            let before = Stamp(now.0.saturating_sub(retention) << 16);
            let until = if access.is_read_only() {
                // The members would refuse the deletes. Reads hide the values until theirs arrive.
                WallTime(0)
            } else {
                expiry::cutoff(now, self.grace, mine)
            };
            let found = look(shard, database, until, before).await?;
            let due = found.due;
            let mut more = due.more;
            if !due.ops.is_empty() {
                let keys = due.ops.len();
                shard
                    .engine
                    .write(database, due.ops, None, Durability::Buffered)
                    .await?;
                tracing::debug!(%database, keys, "deleted expired values");
            }
            if found.requests {
                more |= shard
                    .engine
                    .forget(database, before, MAX_REQUESTS, UPKEEP_REQUESTS)
                    .await?
                    == UPKEEP_REQUESTS;
            }
            if !more {
                return Ok(found.next);
            }
            tokio::time::sleep(UPKEEP_PAUSE).await;
        }
    }
}

/// Reads what is due; on a thread that may wait for the disk.
async fn look(
    shard: &Arc<Shard>,
    database: DatabaseId,
    until: WallTime,
    before: Stamp,
) -> Result<Look, WriteError> {
    let shard = Arc::clone(shard);
    let read = move || {
        shard.read(|store| {
            let view = store.snapshot(&database)?;
            let due = expiry::due(&view, until)?;
            let oldest = view.oldest_requests().next().transpose()?;
            let oldest = oldest.map(|(stamp, _)| stamp);
            let many = view.requests()? > MAX_REQUESTS;
            let first = view.expired(WallTime(u64::MAX)).next().transpose()?;
            let next = (first.map(|(expiry, _)| expiry), oldest);
            Ok(Look {
                due,
                requests: many || oldest.is_some_and(|stamp| stamp < before),
                next,
            })
        })
    };
    match crate::task::spawn_blocking(read).await {
        Ok(Ok(look)) => Ok(look),
        Ok(Err(ReadError::Closed)) => Err(WriteError::Closed),
        Ok(Err(error)) => Err(WriteError::Read {
            cause: error.to_string(),
        }),
        Err(error) => Err(WriteError::Read {
            cause: error.to_string(),
        }),
    }
}
