//! Compares replicas, and replaces a diverged or corrupt replica with a peer's copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crdt::snapshot::Purpose;
use crdt::{DatabaseId, DatabaseName, Key};
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::limits::REPAIR_COVER_WAIT;
use kvdb_proto::replication::sync::{CompareState, Comparison, RepairFailure};
use kvdb_proto::verify::{Damage, Verified};
use libp2p::PeerId;
use thiserror::Error;

use crate::api::database::Database;
use crate::api::node::{Inner, Node, remove_dropped};
use crate::error::OpenDatabaseError;
use crate::maintenance::blocking;
use crate::shards::FoundDatabase;
use crate::store::{RocksStore, SalvageError, SavedSibling, Unreadable};
use crate::transport::NetHandle;

/// How often the progress of a comparison or a reconnection is polled.
const LOOK: Duration = Duration::from_millis(50);

/// Why a replica cannot be compared with a peer's.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CompareError {
    /// The node has no network.
    #[error("this node has no network, so it cannot compare with a peer")]
    NoNetwork,
    /// The peer is not connected, or does not have this generation of the database open.
    #[error("{peer} is not connected, or does not have this generation of the database open")]
    NotConnected {
        /// The peer.
        peer: PeerId,
    },
    /// The database or the node was closed.
    #[error("the database is closed")]
    Closed,
}

impl Database {
    /// Finds the keys that differ from a connected peer's replica. Ranges are compared only while both replicas have merged
    /// the same blocks, so heavy writes may give [`CompareState::Moving`]. Compares stored checksums; use
    /// [`Database::verify`] to check the values against them.
    ///
    /// # Errors
    /// See [`CompareError`]. Also fails if the peer disconnects.
    ///
    /// # Cancel safety
    /// If the future is dropped, the comparison continues and [`Database::disagreements`] reports the result.
    pub async fn compare(&self, peer: PeerId) -> Result<Comparison, CompareError> {
        let net = self.node().net().ok_or(CompareError::NoNetwork)?;
        let lost = CompareError::NotConnected { peer };
        if !net.compare(self.id(), peer).await {
            return Err(lost);
        }
        loop {
            if self.shared().is_closed() {
                return Err(CompareError::Closed);
            }
            let so_far = net
                .comparisons(self.id())
                .await
                .into_iter()
                .find(|comparison| comparison.peer == peer);
            let connected = net.has_open(self.id(), peer).await;
            match so_far {
                Some(comparison) if comparison.state != CompareState::Running => {
                    return Ok(comparison);
                }
                Some(_) if connected => tokio::time::sleep(LOOK).await,
                _ => return Err(lost),
            }
        }
    }

    /// Divergence from peers detected since the database was opened, including results of [`Database::compare`]. Empty
    /// without a network.
    pub async fn disagreements(&self) -> Vec<Comparison> {
        match self.node().net() {
            Some(net) => net.comparisons(self.id()).await,
            None => Vec::new(),
        }
    }
}

/// A sink, such as a file, for values that a repair is about to discard.
pub trait Salvage: Send + 'static {
    /// Saves the siblings of one key, winner first.
    ///
    /// # Errors
    /// Returning an error aborts the repair before any change.
    fn save(&mut self, key: &Key, siblings: &[SavedSibling]) -> std::io::Result<()>;

    /// Called after the last key. Must make all saved values durable before returning.
    ///
    /// # Errors
    /// As [`Salvage::save`].
    fn finish(&mut self) -> std::io::Result<()>;
}

/// Whether a repair may lose writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RepairLoss {
    /// Waits for the peer to receive every local block, and refuses the repair if it does not.
    #[default]
    Refuse,
    /// Discards blocks that the peer lacks. Their values are saved, and other nodes that have the blocks resend them.
    Accept,
}

/// Why a replica is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The replica has diverged or is corrupt. A comparison finds the keys to save.
    Damage,
    /// The replica has blocks that the peer refuses. The comparison is skipped: it needs the same blocks on both sides, so it would time
    /// out.
    RefusedBlocks,
}

/// The result of a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repaired {
    /// Verification result for the old replica.
    pub verified: Verified,
    /// Where it differed from the peer's; `None` if they could not be compared.
    pub compared: Option<Comparison>,
    /// Number of keys saved: the differing or corrupt ones, or all keys if those could not be identified.
    pub saved: u64,
    /// What could not be saved.
    pub unreadable: Unreadable,
}

/// A repair error. The replica is unchanged unless the message says otherwise.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The replicas cannot be compared.
    #[error(transparent)]
    Compare(#[from] CompareError),
    /// Transferring or installing the snapshot failed.
    #[error(transparent)]
    Failed(#[from] RepairFailure),
    /// The values to be discarded could not be saved.
    #[error("cannot save the local values before the repair: {0}")]
    Save(std::io::Error),
    /// The replica cannot be read at all.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The engine rejected the operation.
    #[error(transparent)]
    Engine(#[from] WriteError),
    /// A compaction or another repair of this database is in progress.
    #[error(
        "a compaction or another repair of this database is in progress; wait for it to finish"
    )]
    UnderWay,
    /// The database cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenDatabaseError),
    /// The database does not exist or last opened successfully, so it needs no reinitialization.
    #[error(
        "only a database that is too corrupt to open can be reinitialized; this one opens or does not exist"
    )]
    NotDamaged,
    /// The local version vector is unreadable, so the peer may lack some local writes.
    #[error(
        "the local version vector is unreadable, so writes that only this node had would be lost; accept the loss to proceed"
    )]
    NotKnown,
}

impl Database {
    /// Replaces a diverged or corrupt replica with a connected peer's version vector, heads, rows and request outcomes,
    /// discarding local history. The caller must decide which replica is correct.
    ///
    /// Differing and corrupt values are first passed to `salvage`. The peer's snapshot is then installed in one synced
    /// commit. Until then, reads use the old replica and writes fail with [`WriteError::Repairing`]. Watchers receive
    /// `Reset`.
    ///
    /// # Errors
    /// See [`RepairError`].
    ///
    /// # Durability
    /// Durable on return. A crash leaves the old replica or, if the transfer was complete, the repair resumes when the
    /// database is reopened.
    ///
    /// # Cancel safety
    /// Once polled, the operation continues even if the future is dropped.
    pub async fn repair(
        &self,
        from: PeerId,
        loss: RepairLoss,
        salvage: Box<dyn Salvage>,
    ) -> Result<Repaired, RepairError> {
        self.repair_for(Cause::Damage, from, loss, salvage).await
    }

    pub(super) async fn repair_for(
        &self,
        cause: Cause,
        from: PeerId,
        loss: RepairLoss,
        salvage: Box<dyn Salvage>,
    ) -> Result<Repaired, RepairError> {
        let database = self.clone();
        let task =
            tokio::spawn(async move { database.repair_now(cause, from, loss, salvage).await });
        task.await.map_err(|error| read_error(&error))?
    }

    async fn repair_now(
        &self,
        cause: Cause,
        from: PeerId,
        loss: RepairLoss,
        salvage: Box<dyn Salvage>,
    ) -> Result<Repaired, RepairError> {
        // Exclude compactions as well as other repairs, since both change the retained history.
        let shared = Arc::clone(self.shared());
        let _one = shared
            .compacting
            .try_lock()
            .map_err(|_| RepairError::UnderWay)?;
        let net = self.node().net().ok_or(CompareError::NoNetwork)?.clone();
        if !net.has_open(self.id(), from).await {
            return Err(CompareError::NotConnected { peer: from }.into());
        }
        let verified = self.verify().await?;
        let before = shared.vv();
        let compared = match cause {
            Cause::Damage => self.compare(from).await.ok(),
            Cause::RefusedBlocks => None,
        };
        let engine = self.shard().engine.clone();
        engine.freeze(self.id(), true).await?;
        // The peer may lack blocks merged since the comparison. If the repair may discard those, the comparison no longer lists every
        // differing key, so all keys must be saved.
        let settled = compared
            .as_ref()
            .filter(|_| loss == RepairLoss::Refuse || shared.vv() == before);
        let replaced = self
            .replace(&net, from, loss, salvage, &verified, settled)
            .await;
        // `Busy` means that the staged snapshot belongs to another transfer, so it must not be discarded.
        if matches!(&replaced, Err(RepairError::Failed(failure)) if *failure != RepairFailure::Busy)
        {
            // The staged data is useless now. Discarding it only fails if the store is poisoned or the database is closed.
            drop(engine.stage(self.id(), crdt::SnapshotWrite::Discard).await);
        }
        drop(engine.freeze(self.id(), false).await);
        let (saved, unreadable) = replaced?;
        // The repair restarts the sync session with the peer. Wait for the new session, so that the caller's next call finds the peer
        // connected.
        let met = async {
            while !net.has_open(self.id(), from).await {
                tokio::time::sleep(LOOK).await;
            }
        };
        drop(tokio::time::timeout(REPAIR_COVER_WAIT, met).await);
        if cause == Cause::Damage {
            tracing::warn!(database = %self.name(), peer = %from, saved, "replica replaced with the peer's copy");
        }
        Ok(Repaired {
            verified,
            compared,
            saved,
            unreadable,
        })
    }

    /// Waits for the peer to catch up, salvages the local values, and installs the peer's snapshot. The database must be frozen.
    async fn replace(
        &self,
        net: &NetHandle,
        from: PeerId,
        loss: RepairLoss,
        salvage: Box<dyn Salvage>,
        verified: &Verified,
        compared: Option<&Comparison>,
    ) -> Result<(u64, Unreadable), RepairError> {
        let purpose = match loss {
            RepairLoss::Accept => Purpose::ReplaceAndLose,
            RepairLoss::Refuse => {
                net.hurry(self.id(), &self.merged()).await;
                let covered = net.until_covered(self.id(), from, self.shared().vv());
                // A timeout is ignored here, because installing the snapshot checks whether the peer lacks any blocks.
                drop(tokio::time::timeout(REPAIR_COVER_WAIT, covered).await);
                Purpose::Replace
            }
        };
        let keys = differing(verified, compared);
        let database = self.clone();
        let store = move || database.read(|store| Ok(store.clone()));
        let saved = save(store, self.id(), keys, salvage).await?;
        net.repair(self.id(), from, purpose).await?;
        Ok(saved)
    }
}

/// Passes the values at `keys` to `salvage`, or all values if `keys` is `None`.
async fn save(
    store: impl FnOnce() -> Result<RocksStore, ReadError> + Send + 'static,
    id: DatabaseId,
    keys: Option<BTreeSet<Key>>,
    mut salvage: Box<dyn Salvage>,
) -> Result<(u64, Unreadable), RepairError> {
    let saved = crate::task::spawn_blocking(move || {
        let saved = store()?.salvage(&id, keys.as_ref(), &mut |key, siblings| {
            salvage.save(key, siblings)
        });
        let saved = saved.map_err(|error| match error {
            SalvageError::Store(error) => RepairError::Read(read_error(&error)),
            SalvageError::Save(error) => RepairError::Save(error),
        })?;
        salvage.finish().map_err(RepairError::Save)?;
        Ok(saved)
    });
    saved.await.map_err(|error| read_error(&error))?
}

/// The salvage result for a reinitialized database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BegunAnew {
    /// Keys whose values were saved.
    pub saved: u64,
    /// What could not be saved.
    pub unreadable: Unreadable,
}

impl Node {
    /// Replaces a database that is too corrupt to open ([`OpenDatabaseError::Damaged`]) with an empty one of the same
    /// generation, which replicates from its peers once opened. If a peer is given, it must be connected and have it open. All
    /// readable values are first passed to `salvage`; without a peer, write them again afterwards. Writes that the peer lacks cannot be identified, so the caller must
    /// accept their loss.
    ///
    /// # Errors
    /// See [`RepairError`].
    ///
    /// # Durability
    /// Durable on return. A crash leaves either the old or the empty database.
    ///
    /// # Cancel safety
    /// Once polled, the operation continues even if the future is dropped.
    pub async fn begin_anew(
        &self,
        name: &DatabaseName,
        from: Option<PeerId>,
        loss: RepairLoss,
        salvage: Box<dyn Salvage>,
    ) -> Result<BegunAnew, RepairError> {
        let node = Arc::clone(self.inner());
        let task = tokio::spawn(begin_anew(node, name.clone(), from, loss, salvage));
        task.await.map_err(|error| read_error(&error))?
    }
}

async fn begin_anew(
    node: Arc<Inner>,
    name: DatabaseName,
    from: Option<PeerId>,
    loss: RepairLoss,
    salvage: Box<dyn Salvage>,
) -> Result<BegunAnew, RepairError> {
    let _one = node.lifecycle.lock().await;
    let shards = Arc::clone(&node.shards);
    let wanted = name.clone();
    let FoundDatabase {
        shard: place,
        record,
    } = blocking(move || Ok(shards.find(&wanted)))
        .await?
        .map_err(OpenDatabaseError::from)?
        .ok_or(RepairError::NotDamaged)?;
    if place.damage(&record.id).is_none() {
        return Err(RepairError::NotDamaged);
    }
    if let Some(peer) = from {
        let net = node.net().ok_or(CompareError::NoNetwork)?;
        if !net.has_open(record.id, peer).await {
            return Err(CompareError::NotConnected { peer }.into());
        }
    }
    if loss == RepairLoss::Refuse {
        return Err(RepairError::NotKnown);
    }
    let damaged = Arc::clone(&place);
    let store = move || damaged.read(|store| Ok(store.clone()));
    let (saved, unreadable) = save(store, record.id, None, salvage).await?;
    blocking(move || place.begin_anew(&record)).await?;
    remove_dropped(&node);
    tracing::warn!(%name, saved, "corrupt database reinitialized; it will replicate from its peers");
    Ok(BegunAnew { saved, unreadable })
}

/// The keys whose values a repair would discard; `None` if they are unknown, so that all keys must be saved.
fn differing(verified: &Verified, compared: Option<&Comparison>) -> Option<BTreeSet<Key>> {
    let compared =
        compared.filter(|compared| compared.state == CompareState::Done && compared.more == 0)?;
    let mut keys: BTreeSet<Key> = compared.keys.keys().cloned().collect();
    if verified.more > 0 {
        return None;
    }
    for damage in &verified.damages {
        match damage {
            Damage::Value { key, .. }
            | Damage::NoValue { key, .. }
            | Damage::NotMerged { key, .. } => {
                keys.insert(key.clone());
            }
            Damage::Unreadable { .. } => return None,
            _ => {}
        }
    }
    Some(keys)
}
