//! Prefix deletion and purge.

use std::collections::BTreeSet;
use std::time::Duration;

use crdt::internal::Write;
use crdt::{OpOutcome, Prefix, View as _};
use kvdb_proto::error::read_error;
use kvdb_proto::internal::trash::{Link, LinkedBatch};
use kvdb_proto::purge::{Deletion, PurgeReport, Request, Selection};
use kvdb_proto::{ReadError, WriteError};
use libp2p::PeerId;
use thiserror::Error;

use super::database::Database;
use crate::batch::{Batch, new_request};
use crate::clock;
use crate::maintenance::blocking;

/// How often a waiting caller checks the progress.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// Why a prefix deletion or a purge stopped. Some keys may be deleted; repeat the call to finish.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum DeleteError {
    /// The database is closed, or its storage failed.
    #[error("some keys may be deleted, so repeat the operation; it stopped at: {0}")]
    Read(#[from] ReadError),
    /// A batch of deletes failed.
    #[error("some keys may be deleted, so repeat the operation; it stopped at: {0}")]
    Write(#[from] WriteError),
}

impl Database {
    /// Deletes all keys below a prefix and returns their number. `/a` covers `/a/b`, but not `/a`.
    ///
    /// The keys are deleted in batches, not atomically, and a concurrent put may survive.
    ///
    /// # Errors
    /// See [`DeleteError`].
    ///
    /// # Durability
    /// Durable on return.
    pub async fn delete_prefix(&self, prefix: &Prefix) -> Result<u64, DeleteError> {
        Self::delete_prefix_in(std::slice::from_ref(self), prefix).await
    }

    /// As [`Self::delete_prefix`], as one change over the partitions of a database.
    #[doc(hidden, alias = "internal")]
    pub async fn delete_prefix_in(copies: &[Self], prefix: &Prefix) -> Result<u64, DeleteError> {
        for copy in copies {
            copy.check_writable()?;
            copy.check_grant_below(prefix)?;
        }
        delete_selection(copies, &prefix.clone().into()).await
    }

    /// Deletes a key or prefix, and erases its current and earlier values from the disks of this
    /// node and its peers. Waits up to `wait` for them; pending nodes finish in the background, even
    /// after a restart. A key that is already deleted can be purged too.
    ///
    /// Each node discards the database's whole history and rewrites its files, so offline peers
    /// will need a snapshot. Backups, and writes that this node has not received, are unaffected.
    ///
    /// # Errors
    /// See [`DeleteError`]. Pending nodes are not an error: check [`PurgeReport::is_complete`].
    ///
    /// # Cancel safety
    /// A dropped or crashed call may leave keys deleted but not erased. Repeat it.
    pub async fn purge(
        &self,
        selection: impl Into<Selection>,
        wait: Duration,
    ) -> Result<PurgeReport, DeleteError> {
        self.check_may_purge()?;
        let selection = selection.into();
        let no_eviction = self.lock_unevicted(&selection).await?;
        let deleted = delete_selection(std::slice::from_ref(self), &selection).await?;
        drop(no_eviction);
        self.purge_deleted().await?;
        let report = self.purge_status(&[], wait).await?;
        Ok(PurgeReport { deleted, ..report })
    }

    /// Starts erasing every value that was deleted or overwritten so far, as [`Self::purge`] does
    /// after its delete. One call can thus cover many deletes.
    ///
    /// # Errors
    /// See [`DeleteError`].
    ///
    /// # Durability
    /// After the return, the purge resumes at each start until it is complete.
    pub async fn purge_deleted(&self) -> Result<(), DeleteError> {
        self.check_may_purge()?;
        let database = self.clone();
        let read =
            move || database.with_view(|view| view.state().map_err(|error| read_error(&error)));
        let heads = blocking(read).await?.heads;
        self.sync().await?;
        let request = Request::new(self.id(), self.name().clone(), &heads);
        Ok(self.node().purger.start(request).await?)
    }

    /// Reports the progress of this node, its [known peers](Self::known_peers), the database's subscribers and `others` on all
    /// purges so far. Waits up to `wait` while any of them is making progress.
    ///
    /// # Errors
    /// The node is closed or its store is unreadable.
    pub async fn purge_status(
        &self,
        others: &[PeerId],
        wait: Duration,
    ) -> Result<PurgeReport, ReadError> {
        let began = clock::now();
        let me = self.node().peer_id();
        let mut nodes: BTreeSet<PeerId> = others.iter().copied().chain([me]).collect();
        if let Some(net) = self.node().net() {
            let known = net.try_holders(self.id()).await.ok_or(ReadError::Closed)?;
            nodes.extend(known.into_keys());
            let policy = net.gate.policy();
            nodes.extend(policy.replicas_of(self.id()));
            nodes.extend(policy.rules.groups.subscribers(&self.id()));
        }
        loop {
            let nodes = nodes.iter().copied().collect();
            let nodes = self.node().purger.status(self.id(), me, nodes).await?;
            if began.elapsed() >= wait || !nodes.iter().any(|(_, state)| state.is_in_progress()) {
                return Ok(PurgeReport { deleted: 0, nodes });
            }
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// The next batch of a deletion, for a caller with its own write path; `None` at the end.
    #[doc(hidden)]
    pub async fn next_deletes(&self, deletion: &mut Deletion) -> Result<Option<Batch>, ReadError> {
        let database = self.clone();
        let mut cursor = deletion.clone();
        let (ops, cursor) = blocking(move || {
            let ops = database
                .with_view(|view| cursor.next_batch(view).map_err(|error| read_error(&error)))?;
            Ok((ops, cursor))
        })
        .await?;
        *deletion = cursor;
        Ok((!ops.is_empty()).then(|| Batch::from_write(Write::from_local(ops, None))))
    }

    fn check_may_purge(&self) -> Result<(), DeleteError> {
        self.check_writable()?;
        self.check_grant([None])?;
        let policy = self.node().gate.policy();
        let groups = &policy.rules.groups;
        if let Some(id) = groups.other_owner(&self.id()) {
            let name = groups.names.get(&id);
            let owner = name.map_or_else(|| id.to_string(), |name| format!("{name} ({id})"));
            return Err(WriteError::NotOwner { owner }.into());
        }
        Ok(())
    }

    /// Commits one batch of a deletion, and returns the number of deleted keys.
    async fn commit_deletes(&self, batch: Batch, part: LinkedBatch) -> Result<u64, DeleteError> {
        // Skip the check for evicted values: a full edge replica must always be able to delete the values that it still has.
        self.check_writable()?;
        let mut batch = batch.request(part.request());
        self.prepare(std::slice::from_mut(&mut batch)).await?;
        let ops = self.commit_prepared(batch).await?.ops;
        Ok(ops.iter().filter(|op| **op == OpOutcome::Deleted).count() as u64)
    }
}

/// Deletes in linked batches. Each is committed once the next has been read, which shows whether it is the last.
async fn delete_selection(copies: &[Database], selection: &Selection) -> Result<u64, DeleteError> {
    let mut part = LinkedBatch {
        link: Link::new(new_request()),
        index: 0,
        is_last: false,
    };
    let mut held = None;
    let mut deleted = 0;
    for copy in copies {
        let mut deletion = Deletion::new(selection);
        while let Some(next) = copy.next_deletes(&mut deletion).await? {
            if let Some((copy, batch)) = held.replace((copy, next)) {
                deleted += copy.commit_deletes(batch, part).await?;
                part.index += 1;
            }
        }
    }
    if let Some((copy, batch)) = held {
        part.is_last = true;
        deleted += copy.commit_deletes(batch, part).await?;
    }
    for copy in copies {
        copy.sync().await?;
    }
    Ok(deleted)
}
