//! The async database handle of all modes.

use std::time::Duration;

use bytes::Bytes;
use crdt::internal::PlainAttempt;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::{Ordering, Outcome};
use kvdb::{
    Batch, DatabaseName, Entry, Key, ListItem, ListOptions, Op, PeerId, Prefix, RequestId,
    WriteError, WriteRefusal, Written,
};
use kvdb_db::internal::is_conflict;

use super::error::{Because as _, Repeatable, Unsettled};
use super::swap::swap;
use super::watch::{Watch, changes};
use super::{BatchBuilder, Change, Error, ErrorKind, Event, Kvdb, Start, Update};
use crate::counter::Add;
use crate::handle::{CallError, Handle};
use crate::limits::RETRY_DELAY;
use crate::read::{ReadFailure, Reader, Sibling};
use crate::replica::are_synced;
use crate::{FleetError, ReadOptions, Refusal, WriteOptions, new_request};

/// A listing or watch. An error is the last item.
pub type Stream<T> = BoxStream<'static, Result<T, Error>>;

/// A database on a node of any mode. Cloning is cheap. Keys and prefixes are paths such as `/rack/7`.
///
/// On a fleet member, a write returns once a quorum has it on disk, and a read observes all such writes. On a standalone peer or
/// an edge replica, calls use the local copy, which syncs in the background. Writes there can [wait for other nodes](Self::with_writes).
///
/// Every call fails with an [`Error`], whose kind says whether a write may exist. A write whose future is dropped may still be
/// committed, but never in part.
#[derive(Debug, Clone)]
pub struct Database {
    name: DatabaseName,
    pub(super) kvdb: Kvdb,
    pub(super) reads: ReadOptions,
    pub(super) writes: WriteOptions,
}

#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Database {
    pub(super) fn new(kvdb: Kvdb, name: DatabaseName) -> Self {
        let (reads, writes) = Default::default();
        Self {
            name,
            kvdb,
            reads,
            writes,
        }
    }

    /// Sets the consistency and deadline of this handle's reads. Outside a fleet, only [`ReadOptions::at`] has an effect.
    pub fn with_reads(self, reads: ReadOptions) -> Self {
        Self { reads, ..self }
    }

    /// Sets the durability and deadline of this handle's writes.
    ///
    /// A standalone peer or edge replica commits a write, and then waits until enough connected nodes have it on disk. Under
    /// `Require`, the write fails with [`ErrorKind::MaybeWritten`] at the deadline, and [`Self::retry`] waits again.
    pub fn with_writes(self, writes: impl Into<WriteOptions>) -> Self {
        let writes = writes.into();
        Self { writes, ..self }
    }

    /// Returns a key's value, or the latest of its siblings.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, Error> {
        Ok(self.reader().await?.get(&key.parse()?).await?.value)
    }

    /// Returns all values of a key, winner first. Concurrent writes leave several.
    pub async fn siblings(&self, key: &str) -> Result<Vec<Entry>, Error> {
        let siblings = self.reader().await?.siblings(&key.parse()?).await?.value;
        Ok(siblings.into_iter().map(|sibling| sibling.entry).collect())
    }

    /// The node that wrote an entry; for a member's write, that is the holder that executed it. A member may no longer know once the
    /// entry is replaced.
    pub async fn author(&self, entry: &Entry) -> Result<Option<PeerId>, Error> {
        let writer = entry.dot.replica;
        if let Some(local) = self.local(entry.key.clone().into()).await?.pop() {
            let author = kvdb::task::spawn_blocking(move || local.author(&writer)).await;
            let author = author.map_err(|error| ErrorKind::Failed.because(error))?;
            return Ok(author.map_err(ReadFailure::from)?);
        }
        let siblings = self.reader().await?.siblings(&entry.key).await?.value;
        let same = siblings.iter().find(|it| it.entry.dot.replica == writer);
        Ok(same.and_then(|it| it.author))
    }

    /// Puts an owned value without copying it. [`Self::set`] takes a borrowed one, and [`Self::write`] preconditions.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.batch(Op::put(key.parse()?, value)).await
    }

    /// Puts a copy of any text or bytes.
    pub async fn set(&self, key: &str, value: impl AsRef<[u8]>) -> Result<Written, Error> {
        self.write().put(key, value).commit().await
    }

    /// Puts a value with a time to live.
    pub async fn put_for(
        &self,
        key: &str,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Written, Error> {
        self.write().put_for(key, value, ttl).commit().await
    }

    /// Deletes the keys below a prefix, and returns their number. It is not atomic, so repeat it after a failure.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64, Error> {
        let prefix = Prefix::parse(prefix)?;
        Ok(self.handle()?.delete_prefix(&prefix, self.writes).await?)
    }

    /// Deletes a key. The result has no dot if the key was absent.
    pub async fn delete(&self, key: &str) -> Result<Written, Error> {
        self.batch(Op::delete(key.parse()?)).await
    }

    /// Gives a key a new time to live, or none, without rewriting its value. The result has no dot if the key is absent.
    pub async fn touch(&self, key: &str, ttl: Option<Duration>) -> Result<Written, Error> {
        self.batch(Op::touch(key.parse()?, ttl)).await
    }

    /// Applies a [`Batch`] or one [`Op`] atomically.
    pub async fn batch(&self, batch: impl Into<Batch>) -> Result<Written, Error> {
        self.commit(batch.into(), self.writes).await
    }

    /// Starts an atomic batch that takes keys as text and borrowed values.
    pub fn write(&self) -> BatchBuilder<'_> {
        BatchBuilder::new(self, self.writes)
    }

    /// Repeats the write behind an error that has a [request id](Error::request), so that it takes effect at most once. Success and
    /// [`ErrorKind::ConditionFailed`] settle its outcome; after any other failure it is still [`ErrorKind::MaybeWritten`].
    pub async fn retry(&self, error: &Error) -> Result<Written, Error> {
        let Some(write) = error.write.as_deref().filter(|it| it.database == self.name) else {
            let cause = format!(
                "no write to database {} can be retried after: {error}",
                self.name
            );
            return Err(ErrorKind::Invalid.because(cause));
        };
        let repeated = match write.write.clone() {
            Repeatable::Batch(batch) => self.send(batch, write.options, true).await,
            Repeatable::Add(key, amount, request) => {
                self.add_with(key, amount, Some(request), write.options)
                    .await
            }
        };
        match repeated {
            Err(error) if error.kind() != ErrorKind::ConditionFailed => {
                Err(error.leaving(write.clone()))
            }
            settled => settled,
        }
    }

    pub(super) async fn commit(
        &self,
        mut batch: Batch,
        options: WriteOptions,
    ) -> Result<Written, Error> {
        if batch.request_id().is_none() {
            if !self.handle()?.needs_request_id(&options) {
                return self.send(batch, options, false).await;
            }
            batch = batch.attempt_of(new_request(), PlainAttempt::This);
        }
        match self.send(batch.clone(), options, false).await {
            Err(error) if error.kind() == ErrorKind::MaybeWritten => {
                Err(error.leaving(Unsettled {
                    database: self.name.clone(),
                    write: Repeatable::Batch(batch),
                    options,
                }))
            }
            settled => settled,
        }
    }

    /// Submits a batch once. On a retry, an earlier attempt may still take effect, so a failed condition is reported as an unknown
    /// outcome unless the refusal is final.
    async fn send(
        &self,
        batch: Batch,
        options: WriteOptions,
        is_retry: bool,
    ) -> Result<Written, Error> {
        let earlier = batch.request_id().filter(|_| is_retry);
        let mut result = self
            .handle()?
            .write(batch, options, Ordering::Default)
            .await;
        if let (Some(request), Err(CallError::Fleet(failure, _))) = (earlier, &mut result)
            && failure.outcome == Outcome::NotWritten
            && let FleetError::Refused(Refusal::Write(WriteRefusal::Condition { .. })) =
                failure.error
        {
            failure.error = FleetError::Unknown { request };
        }
        Ok(result?.written)
    }

    /// Replaces a key's value with `change(value)` by compare-and-swap, and returns the new value. If `change` returns `None`,
    /// nothing is written. The value keeps its expiry. Other siblings remain, unless a fleet has ordered them before the winner.
    ///
    /// `change` runs again whenever another write came first, up to 200 times. Standalone peers and edge replicas compare with
    /// their own copy, so updates on different nodes become siblings: see [`Self::resolve`].
    ///
    /// A write with an unknown outcome is retried twice. If it is still [`ErrorKind::MaybeWritten`], pass the error to
    /// [`Self::retry`]; a second update could apply the change twice.
    pub async fn update<V: Into<Bytes>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Bytes>, Error> {
        self.try_update(key, |old| {
            Ok(change(old.map(|it| &it.value[..])).map_or(Update::Keep, Update::put))
        })
        .await
    }

    /// As [`Self::update`], but `change` can also delete the key, or fail without a write. Returns the value that was put, if any.
    pub async fn try_update<E: From<Error>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&Entry>) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        swap(self, key, 1, |old| change(old.first().map(|it| &it.entry))).await
    }

    /// Replaces a key's siblings with `merge(siblings)`, and returns the new value. Returns `None` if the key has no conflict.
    /// The value expires with the last of the siblings.
    ///
    /// Disconnected nodes may merge the same siblings, and later each other's results, so prefer a union or maximum to a sum.
    pub async fn resolve<V: Into<Bytes>>(
        &self,
        key: &str,
        mut merge: impl FnMut(&[Entry]) -> V,
    ) -> Result<Option<Bytes>, Error> {
        self.try_resolve(key, |old| {
            let entries: Vec<_> = old.iter().map(|it| it.entry.clone()).collect();
            Ok(Update::put(merge(&entries)))
        })
        .await
    }

    /// As [`Self::resolve`], but `merge` sees the authors, and can also keep the conflict, delete the key or fail.
    pub async fn try_resolve<E: From<Error>>(
        &self,
        key: &str,
        mut merge: impl FnMut(&[Sibling]) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        swap(self, key, usize::MAX, |old| {
            if !is_conflict(old.iter().map(|it| &it.entry)) {
                return Ok(Update::Keep);
            }
            merge(old)
        })
        .await
    }

    /// Returns a counter's value, which is 0 before the first add. It fails if other keys lie below the counter's.
    pub async fn counter(&self, key: &str) -> Result<i64, Error> {
        Ok(self
            .reader()
            .await?
            .read_counter(&key.parse()?)
            .await?
            .value)
    }

    /// Adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count, because each run of a node has its
    /// own subtotal below the key. On a member, an add needs the write quorum, whatever the database's durability.
    ///
    /// After [`ErrorKind::MaybeWritten`], pass the error to [`Self::retry`]; if its condition fails, nothing was added.
    pub async fn add(&self, key: &str, amount: i64) -> Result<Written, Error> {
        self.add_with(key.parse()?, amount, None, self.writes).await
    }

    /// As [`Self::add`], with a request id. A retry counts once: on any member, on this node after a restart, and on a peer that has
    /// received the first attempt.
    pub async fn add_once(
        &self,
        key: &str,
        amount: i64,
        request: RequestId,
    ) -> Result<Written, Error> {
        self.add_with(key.parse()?, amount, Some(request), self.writes)
            .await
    }

    async fn add_with(
        &self,
        key: Key,
        amount: i64,
        request: Option<RequestId>,
        options: WriteOptions,
    ) -> Result<Written, Error> {
        let handle = &self.handle()?;
        let is_local = self.kvdb.fleet().is_none();
        let needs_id = is_local && handle.needs_request_id(&options);
        let request = request.or_else(|| needs_id.then(new_request));
        let add = Add {
            key: &key,
            amount,
            request,
            may_be_elsewhere: false,
            is_buffered: false,
            options,
        };
        let commit = |batch, request: Option<RequestId>, options| async move {
            let batch = request.into_iter().fold(batch, Batch::request);
            let written = if is_local {
                self.send(batch, options, false).await
            } else {
                self.commit(batch, options).await
            };
            match written {
                Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(None),
                written => written.map(|written| Some((written.dot, written))),
            }
        };
        let added = Box::pin(self.kvdb.counters.add(handle, add, |id| id, commit)).await;
        match (added, request) {
            (Err(error), Some(request)) if is_local && error.kind() == ErrorKind::MaybeWritten => {
                Err(error.leaving(Unsettled {
                    database: self.name.clone(),
                    write: Repeatable::Add(key, amount, request),
                    options,
                }))
            }
            (added, _) => added.map(|(written, _)| written),
        }
    }

    /// Lists the keys below a prefix in order, from one snapshot. `/a` covers `/a/b`, but not `/a` or `/ab`.
    pub async fn list(&self, prefix: &str) -> Result<Stream<Entry>, Error> {
        let items = self.scan(ListOptions::new(Prefix::parse(prefix)?)).await?;
        let entries = items.try_filter_map(async |item| match item {
            ListItem::Entry(entry) => Ok(Some(entry)),
            ListItem::CommonPrefix(_) => Ok(None),
        });
        Ok(entries.boxed())
    }

    /// Streams a filtered or paged listing, such as that of the keys with [conflicts](ListOptions::conflicts()).
    pub async fn scan(&self, options: ListOptions) -> Result<Stream<ListItem>, Error> {
        Ok(self
            .reader()
            .await?
            .list(options)
            .await?
            .value
            .err_into()
            .boxed())
    }

    /// Reports the current values below a prefix, then their changes. Changes to one key may be coalesced or repeated.
    pub async fn watch(&self, prefix: &str) -> Result<Stream<Change>, Error> {
        self.watch_from(prefix, Start::List).await.map(changes)
    }

    /// As [`Self::watch`], from any position, and with the cursors from which a later watch can resume.
    pub async fn watch_from(&self, prefix: &str, start: Start) -> Result<Stream<Event>, Error> {
        Watch::open(self.reader().await?, Prefix::parse(prefix)?, None, start).await
    }

    /// As [`Self::watch_from`], but also reports a key's winner again when a losing sibling arrives or is removed.
    pub async fn watch_with_siblings(
        &self,
        prefix: &str,
        start: Start,
    ) -> Result<Stream<Event>, Error> {
        let reader = self.reader().await?.with_sibling_events(true);
        Watch::open(reader, Prefix::parse(prefix)?, None, start).await
    }

    /// As [`Self::watch`], for exactly one key.
    pub async fn watch_key(&self, key: &str) -> Result<Stream<Change>, Error> {
        self.watch_key_from(key, Start::List).await.map(changes)
    }

    /// As [`Self::watch_from`], for exactly one key.
    pub async fn watch_key_from(&self, key: &str, start: Start) -> Result<Stream<Event>, Error> {
        Watch::open(
            self.reader().await?,
            Prefix::root(),
            Some(key.parse()?),
            start,
        )
        .await
    }

    /// The number of commits in the local copy that its most current peer has not acknowledged. Concurrent writes may share a commit.
    /// An edge replica counts as in [`crate::Backlog::unsent`]. On a fleet member, it is zero.
    pub async fn unsent(&self) -> Result<u64, Error> {
        let mut unsent = 0;
        for local in self.local(Prefix::root().into()).await? {
            unsent += self.unsent_in(local).await?;
        }
        Ok(unsent)
    }

    async fn unsent_in(&self, local: kvdb::Database) -> Result<u64, Error> {
        if let Some(replica) = self.kvdb.replica()
            && !local.is_closed()
        {
            return Ok(replica.unsent(&local).await.ok_or(WriteError::Repairing)?);
        }
        let least = local
            .known_peers()
            .await
            .iter()
            .map(|peer| peer.lacks)
            .min();
        if local.is_closed() {
            return Err(WriteError::Closed.into());
        }
        Ok(least.unwrap_or_else(|| local.merged().iter().map(|(_, seq)| seq).sum()))
    }

    /// Waits until the local copy has caught up with its connected peers, and one of them has its earlier writes on disk. There is
    /// no timeout, so an offline node waits until it reconnects. On a fleet member, it returns at once.
    pub async fn synced(&self) -> Result<(), Error> {
        let node = self.kvdb.node();
        if let Some(replica) = self.kvdb.replica() {
            return Ok(replica.synced(&self.name).await?);
        } else if node.streams().is_none() {
            return Err(ErrorKind::Invalid.because("this node has no peers to sync with"));
        }
        let copies = self.local(Prefix::root().into()).await?;
        while !are_synced(node, &copies).await {
            if copies.iter().any(kvdb::Database::is_closed) {
                return Err(WriteError::Closed.into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    async fn local(&self, selection: kvdb::Selection) -> Result<Vec<kvdb::Database>, Error> {
        Ok(self.handle()?.local(&selection).await?)
    }

    /// Returns the handle for one call. An edge replica checks its grant each time, because it keeps its copy of a database that
    /// has been removed from the grant.
    pub(super) fn handle(&self) -> Result<Handle<'_>, Error> {
        let handle = self.kvdb.databases.get(&self.name);
        let Some(replica) = self.kvdb.replica() else {
            return Ok(handle);
        };
        match replica.database(handle.parts()?.first()) {
            Err(FleetError::NoDatabase) => {}
            found => return Ok(found.map(|_| handle)?),
        }
        let status = replica.status();
        let (kind, cause) = if status.removed {
            (ErrorKind::NoDatabase, "the fleet has removed this replica")
        } else if status.databases.is_empty() {
            (
                ErrorKind::Unavailable,
                "no member has responded to this replica yet",
            )
        } else if status.databases.contains_key(&self.name) {
            (
                ErrorKind::NoDatabase,
                "it does not exist; create it on a member",
            )
        } else {
            (ErrorKind::NoDatabase, "it is not granted to this replica")
        };
        Err(kind.because(format!("cannot use database {}: {cause}", self.name)))
    }

    pub(super) async fn reader(&self) -> Result<Reader, Error> {
        Ok(self.handle()?.reader(self.reads).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn failed_condition_settles_a_retry_only_if_the_write_needs_a_quorum() {
        let kvdb = Kvdb::temporary().found().open().await.unwrap();
        let db = kvdb.database("d").await.unwrap();
        db.put("/k", "first").await.unwrap();
        for (attempt, kind) in [
            (false, ErrorKind::ConditionFailed),
            (true, ErrorKind::MaybeWritten),
        ] {
            let op = Op::put("/k".parse().unwrap(), "second").if_absent();
            let error = ErrorKind::MaybeWritten
                .because("no response")
                .leaving(Unsettled {
                    database: db.name.clone(),
                    write: Repeatable::Batch(Batch::from(op).request(new_request())),
                    options: WriteOptions {
                        attempt,
                        ..WriteOptions::default()
                    },
                });
            assert_eq!(db.retry(&error).await.unwrap_err().kind(), kind);
        }
        kvdb.close().await.unwrap();
    }
}
