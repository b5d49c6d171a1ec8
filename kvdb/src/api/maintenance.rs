//! On-demand maintenance: compaction, verification and backup.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::verify::Verified;

use super::database::Database;
use super::node::Node;
use crate::maintenance::backup::BackupSource;
use crate::maintenance::backup::{BackupError, BackupInfo, BackupOptions, BackupProgress, back_up};
use crate::maintenance::blocking;
use crate::maintenance::compaction::CompactedCopy;
use crate::maintenance::compaction::{CompactError, CompactOptions, CompactProgress, Compacted};
use crate::store::Reclaim;

impl Database {
    /// Discards unneeded history and reclaims its space. Rows are unchanged, and reads and writes continue. Waits for any
    /// running compaction of this database. Always rewrites the files, which removes superseded values from the disk.
    ///
    /// # Errors
    /// See [`CompactError`].
    ///
    /// # Durability
    /// A power failure may undo a discard, but never partially.
    ///
    /// # Cancel safety
    /// Dropping the future stops the compaction after the current step.
    pub async fn compact(
        &self,
        options: &CompactOptions,
        mut progress: impl FnMut(CompactProgress) + Send,
    ) -> Result<Compacted, CompactError> {
        self.node()
            .compactor
            .compact(
                CompactedCopy {
                    shard: self.shard(),
                    id: self.id(),
                    replica: self.shared(),
                },
                options,
                Reclaim::Everything,
                &mut progress,
            )
            .await
    }

    /// Verifies a snapshot of this replica while reads and writes continue. Recomputes value checksums and the digest,
    /// checks block hashes and signatures, and checks the version vector, heads and floors against the blocks.
    ///
    /// # Errors
    /// The database is closed. Unreadable records are reported in the result.
    ///
    /// # Cancel safety
    /// Dropping the future discards the result but does not stop the scan.
    pub async fn verify(&self) -> Result<Verified, ReadError> {
        self.clone().verify_reporting(|_, _| {}).await
    }

    /// Whether a read or a verification has found corruption in this copy. Never waits for a disk.
    #[doc(hidden, alias = "internal")]
    pub fn is_corrupt(&self) -> bool {
        self.shard().corrupt().contains_key(&self.id())
    }

    /// As [`Self::verify`]. `progress` receives the number of records that were checked, and their total.
    ///
    /// # Errors
    /// The database is closed.
    #[doc(hidden, alias = "internal")]
    pub async fn verify_reporting(
        self,
        mut progress: impl FnMut(u64, u64) + Send + 'static,
    ) -> Result<Verified, ReadError> {
        blocking(move || {
            let store = self.read(|store| Ok(store.clone()))?;
            if let Err(error) = store.rescue_tables_of(&self.id()) {
                tracing::warn!(%error, "cannot check the store's tables");
            }
            store
                .verify_reporting(&self.id(), &mut progress)
                .map_err(|error| read_error(&error))
        })
        .await
    }
}

/// Clears a flag that the backup thread polls.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

impl Node {
    /// Backs up every data directory, the identity and any `kvdb.toml`, initializing the target if it is empty or missing. Reads and writes
    /// continue. The backup includes every write acknowledged before the call. Each data directory is captured at its own
    /// point in time during the call.
    ///
    /// Each file that is copied is checked against the store's checksums. If one is corrupt, the backup still succeeds, but it removes no
    /// older backup, and has [`BackupInfo::is_corrupt`] set.
    ///
    /// The backup contains the node's private key; keep it secret.
    ///
    /// # Errors
    /// See [`BackupError`]. A backup stops before it takes a data disk's reserve, and removes what it has copied. Existing
    /// backups are unchanged.
    ///
    /// # Durability
    /// Durable on return. A crash leaves existing backups intact.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the backup after the current chunk.
    pub async fn backup(
        &self,
        to: &Path,
        options: &BackupOptions,
        mut progress: impl FnMut(BackupProgress) + Send + 'static,
    ) -> Result<BackupInfo, BackupError> {
        let node = self.clone();
        let to = to.to_owned();
        let keep = options.keep.max(1);
        let wanted = CancelOnDrop(Arc::new(AtomicBool::new(true)));
        let still = Arc::clone(&wanted.0);
        let task = crate::task::spawn_blocking(move || {
            let mut report = |at| {
                progress(at);
                if still.load(Ordering::Acquire) {
                    Ok(())
                } else {
                    Err(BackupError::GivenUp)
                }
            };
            let Some(_guard) = node.inner().backup.try_lock() else {
                return Err(BackupError::Busy { path: to });
            };
            let _unchanged = node.inner().spanning.blocking_read();
            let source = BackupSource {
                shards: &node.inner().shards,
                peer: node.peer_id(),
                offset: node.inner().clocks.own.offset(),
            };
            back_up(source, &to, keep, &mut report)
        });
        task.await.map_err(|error| BackupError::Store {
            cause: error.to_string(),
        })?
    }
}
