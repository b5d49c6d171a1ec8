//! The async database handle of all modes.

use std::time::Duration;

use bytes::Bytes;
use crdt::Backoff;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kvdb::{
    Batch, DatabaseName, Entry, Key, ListItem, ListOptions, Node, Op, Prefix, WatchChange,
    WatchFrom, WatchOptions, WriteError, Written,
};

use super::{Error, ErrorKind, Kvdb};
use crate::limits::RETRY_DELAY;
use crate::read::{ReadStream, Reader, Served, StreamDemand, WatchUpdate};
use crate::replica::is_synced;
use crate::{Fleet, FleetError, ReadOptions, Replica, WriteOptions};

/// Attempts of [`Database::update`] and [`Database::resolve`], and the longest random pause after each.
const MAX_ATTEMPTS: u32 = 200;
const CONTENTION: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(250));

/// A listing or watch. An error is the last item.
pub type Stream<T> = BoxStream<'static, Result<T, Error>>;

/// An event of [`Database::watch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The key has this value now.
    Put(Entry),
    /// The key was deleted or has expired.
    Deleted(Key),
    /// All current values have been reported, and changes follow.
    Listed,
    /// Changes were missed. Discard the state built so far; the current values follow again.
    Reset,
}

/// A database on a node of any mode. Cloning is cheap. Keys and prefixes are paths such as `/rack/7`.
///
/// On a fleet member, a write returns once a quorum has it on disk, and a read observes all such writes. On a standalone peer or
/// an edge replica, calls use the local copy, which syncs in the background.
///
/// Every call fails with an [`Error`], whose kind says whether a write may exist. A write whose future is dropped may still be
/// committed, but never in part.
#[derive(Debug, Clone)]
pub struct Database {
    name: DatabaseName,
    backend: Backend,
    node: Node,
    demand: StreamDemand,
    reads: ReadOptions,
    writes: WriteOptions,
}

#[derive(Debug, Clone)]
pub(super) enum Backend {
    Standalone(kvdb::Database),
    Member(Fleet),
    Replica(Replica),
}

/// Where a call goes.
enum Target<'a> {
    Local(kvdb::Database),
    Fleet(&'a Fleet),
}

#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Database {
    pub(super) fn new(kvdb: &Kvdb, name: DatabaseName, backend: Backend) -> Result<Self, Error> {
        let database = Self {
            name,
            backend,
            node: kvdb.node.clone(),
            demand: kvdb.demand.clone(),
            reads: ReadOptions::default(),
            writes: WriteOptions::default(),
        };
        database.target()?;
        Ok(database)
    }

    /// Sets the consistency and deadline of this handle's reads. Outside a fleet, only [`ReadOptions::at`] has an effect.
    pub fn with_reads(self, reads: ReadOptions) -> Self {
        Self { reads, ..self }
    }

    /// Sets the durability and deadline of this handle's writes. They have no effect outside a fleet.
    pub fn with_writes(self, writes: impl Into<WriteOptions>) -> Self {
        let writes = writes.into();
        Self { writes, ..self }
    }

    /// Returns a key's value, or the latest of its siblings.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, Error> {
        Ok(self.reader()?.get(&key.parse()?).await?.value)
    }

    /// Returns all values of a key, winner first. Concurrent writes leave several.
    pub async fn siblings(&self, key: &str) -> Result<Vec<Entry>, Error> {
        let siblings = self.reader()?.siblings(&key.parse()?).await?.value;
        Ok(siblings.into_iter().map(|sibling| sibling.entry).collect())
    }

    /// Puts a value. For a time to live or a precondition, pass an [`Op`] to [`Self::batch`].
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.batch(Op::put(key.parse()?, value)).await
    }

    /// Deletes a key. The result has no dot if the key was absent.
    pub async fn delete(&self, key: &str) -> Result<Written, Error> {
        self.batch(Op::delete(key.parse()?)).await
    }

    /// Gives a key a new time to live, or none, without rewriting its value. The result has no dot if the key is absent.
    pub async fn touch(
        &self,
        key: &str,
        ttl: Option<std::time::Duration>,
    ) -> Result<Written, Error> {
        self.batch(Op::touch(key.parse()?, ttl)).await
    }

    /// Applies a [`Batch`] or one [`Op`] atomically.
    pub async fn batch(&self, batch: impl Into<Batch>) -> Result<Written, Error> {
        match self.target()? {
            Target::Local(database) => Ok(database.batch(batch).await?),
            Target::Fleet(fleet) => {
                let done = fleet.batch(&self.name, batch, self.writes).await?;
                let (dot, ops) = (done.dot, done.ops);
                Ok(Written { dot, ops })
            }
        }
    }

    /// Replaces a key's value with `change(value)` by compare-and-swap, and returns the new value. If `change` returns `None`,
    /// nothing is written. The expiry and any other siblings stay.
    ///
    /// `change` runs again whenever another write came first, up to 200 times. Standalone peers and edge replicas compare with
    /// their own copy, so updates on different nodes become siblings: see [`Self::resolve`].
    pub async fn update<V: Into<Bytes>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Bytes>, Error> {
        self.swap(key, 1, |old| {
            change(old.first().map(|winner| &winner.value[..])).map(Into::into)
        })
        .await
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
        self.swap(key, usize::MAX, |old| {
            (old.len() > 1).then(|| merge(old).into())
        })
        .await
    }

    /// Replaces the first `count` siblings, on the condition that the winner is unchanged.
    async fn swap(
        &self,
        key: &str,
        count: usize,
        mut change: impl FnMut(&[Entry]) -> Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        let mut attempts = 0;
        loop {
            let mut old = self.siblings(key).await?;
            old.truncate(count);
            let Some(value) = change(&old) else {
                return Ok(None);
            };
            let expiries: Option<Vec<_>> = old.iter().map(|entry| entry.expiry).collect();
            let op = match expiries.into_iter().flatten().max() {
                Some(expiry) => Op::put_until(key.parse()?, value.clone(), expiry),
                None => Op::put(key.parse()?, value.clone()),
            };
            let op = match old.first() {
                Some(winner) => op
                    .if_match(winner.dot)
                    .seen(old.iter().map(|entry| entry.dot)),
                None => op.if_absent(),
            };
            attempts += 1;
            match self.batch(op).await {
                Err(error)
                    if error.kind() == ErrorKind::ConditionFailed && attempts < MAX_ATTEMPTS => {}
                written => return written.map(|_| Some(value)),
            }
            tokio::time::sleep(CONTENTION.after(attempts).mul_f64(rand::random())).await;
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
        Ok(self.reader()?.list(options).await?.value.err_into().boxed())
    }

    /// Reports the current values below a prefix, then their changes. Changes to one key may be coalesced or repeated.
    pub async fn watch(&self, prefix: &str) -> Result<Stream<Change>, Error> {
        Watch::open(self, Prefix::parse(prefix)?, None).await
    }

    /// As [`Self::watch`], for exactly one key.
    pub async fn watch_key(&self, key: &str) -> Result<Stream<Change>, Error> {
        Watch::open(self, Prefix::root(), Some(key.parse()?)).await
    }

    /// Waits until the local copy has caught up with its connected peers, and one of them has its earlier writes on disk. There is
    /// no timeout, so an offline node waits until it reconnects. On a fleet member, it returns at once.
    pub async fn synced(&self) -> Result<(), Error> {
        match &self.backend {
            Backend::Member(_) => {}
            Backend::Replica(replica) => replica.synced(&self.name).await?,
            Backend::Standalone(_) if self.node.streams().is_none() => {
                return Err(ErrorKind::Invalid.because("this node has no peers to sync with"));
            }
            Backend::Standalone(database) => {
                while !is_synced(&self.node, database).await {
                    if database.is_closed() {
                        return Err(WriteError::Closed.into());
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    fn target(&self) -> Result<Target<'_>, Error> {
        let replica = match &self.backend {
            Backend::Standalone(database) => return Ok(Target::Local(database.clone())),
            Backend::Member(fleet) => return Ok(Target::Fleet(fleet)),
            Backend::Replica(replica) => replica,
        };
        // Looked up for each call, because the fleet may drop and re-create the database.
        match replica.database(&self.name) {
            Err(FleetError::NoDatabase) => {}
            found => return Ok(Target::Local(found?)),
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

    fn reader(&self) -> Result<Reader, Error> {
        let reader = match self.target()? {
            Target::Fleet(fleet) => return Ok(fleet.reader(&self.name, self.reads)),
            Target::Local(local) => {
                Reader::standalone(self.node.peer_id(), local, self.demand.clone())
            }
        };
        Ok(match self.reads.at {
            Some(dot) => reader.at(dot, self.reads.deadline),
            None => reader,
        })
    }
}

/// Lists again after a reset, and fetches the values that are too large for an event.
struct Watch {
    reader: Reader,
    options: WatchOptions,
    key: Option<Key>,
    updates: ReadStream<Served<WatchUpdate>>,
}

impl Watch {
    async fn open(
        database: &Database,
        prefix: Prefix,
        key: Option<Key>,
    ) -> Result<Stream<Change>, Error> {
        let mut watch = Self {
            reader: database.reader()?,
            options: WatchOptions::new(prefix).from(WatchFrom::List),
            key,
            updates: stream::empty().boxed(),
        };
        watch.list().await?;
        let changes = stream::try_unfold(watch, |mut watch| async {
            Ok(watch.next().await?.map(|change| (change, watch)))
        });
        Ok(changes.boxed())
    }

    async fn list(&mut self) -> Result<(), Error> {
        let options = self.options.clone();
        let opened = match &self.key {
            Some(key) => self.reader.watch_key(key, options, None).await,
            None => self.reader.watch(options, None).await,
        };
        self.updates = opened?.value;
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Change>, Error> {
        while let Some(Served { value: update, .. }) = self.updates.try_next().await? {
            let put = match update.change {
                None => continue,
                Some(WatchChange::Put(put)) => put,
                Some(WatchChange::Deleted(key)) => return Ok(Some(Change::Deleted(key))),
                Some(WatchChange::Listed) => return Ok(Some(Change::Listed)),
                Some(WatchChange::Reset) => return self.list().await.map(|()| Some(Change::Reset)),
            };
            let entry = match put.value {
                Some(value) => Some(Entry {
                    key: put.key,
                    value,
                    len: put.len,
                    dot: put.dot,
                    stamp: put.stamp,
                    expiry: update.expiry,
                    siblings: put.siblings,
                }),
                // If the value has changed meanwhile, its event follows.
                None => self
                    .reader
                    .get(&put.key)
                    .await?
                    .value
                    .filter(|it| it.dot == put.dot),
            };
            if let Some(entry) = entry {
                return Ok(Some(Change::Put(entry)));
            }
        }
        Ok(None)
    }
}
