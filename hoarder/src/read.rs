//! Reads through any member: gets, listings, siblings, watches, waits and statistics.
//!
//! A [`Reader`] uses the local replica if this member is a ready holder. Otherwise it opens a
//! stream to a holder, which runs the same code on its replica.

mod channels;
mod holder;
mod liveness;
mod many;
pub(crate) mod partitions;
pub(crate) mod pattern;
pub(crate) mod purge;
pub(crate) mod reading;
mod remote;
mod replica;
mod server;
pub(crate) mod snapshot;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use crdt::{DatabaseName, Dot, Key, Prefix};
use futures::FutureExt as _;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use hoarder_proto::read::{Query, Record, Request, WatchResume};

use kvdb::{
    BlockInfo, DagNode, Database, Entry, HistoryItem, ListItem, ListOptions, PeerId, WatchCursor,
    WatchOptions,
};

use kvdb_proto::watch::internal::Marked;

use crate::limits::{MAX_FORWARDED_READS, WATCH_FAILOVER_TIMEOUT};
use crate::local::LocalCopies;
use crate::{Fleet, ReadOptions, driver};

pub use crate::fleet::demand::{StreamDemand, StreamKind};
pub use crate::fleet::reads::ForwardingStats;
pub use hoarder_proto::read::{FailureKind, ReadFailure, ReplicaStats, Sibling, WatchUpdate};
pub use purge::DeleteFailure;

use watch::Failover;

/// A listing or watch. An error is the last item, and means that the stream is incomplete.
pub type ReadStream<T> = BoxStream<'static, Result<T, ReadFailure>>;

/// An item of a watch. Its mark has no meaning if it only reports the position.
type Update = Marked<WatchUpdate>;

/// The result of a query. Only a watch's puts and deletions can leave a batch unfinished.
type Records = ReadStream<Marked<Record>>;

/// The result of opening a read.
type Opened = Result<Served<Records>, ReadFailure>;

/// Narrows a query to part of its result.
#[derive(Debug, Clone)]
enum Only {
    /// The whole result.
    All,
    /// A watch of the local replica reports this key; another holder reports the whole prefix.
    Key(Key),
    /// As `All`, `Key` or `Partition`, and the watch also reports losing siblings.
    WithSiblings {
        key: Option<Key>,
        streams: Arc<channels::SharedStreams>,
    },
    /// A listing returns only these keys, on any holder.
    Keys(Arc<[Key]>),
    /// A watch reports its position and ends once it has caught up. On a holder of an earlier release, it reports the position
    /// with the next keep-alive and stays open.
    Backlog,
    /// A watch is one partition of a wide watch, and shares its streams to other members.
    Partition(Arc<channels::SharedStreams>),
}

impl Only {
    fn with_siblings(self) -> Self {
        let key = self.key().cloned();
        let streams = match self {
            Self::Partition(streams) => streams,
            _ => Arc::default(),
        };
        Self::WithSiblings { key, streams }
    }

    /// The one key that a watch reports.
    fn key(&self) -> Option<&Key> {
        match self {
            Self::Key(key) | Self::WithSiblings { key: Some(key), .. } => Some(key),
            _ => None,
        }
    }
}

/// A result and the node that produced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Served<T> {
    /// The result.
    pub value: T,
    /// The node whose replica was read.
    pub served_by: PeerId,
    /// That node was not a ready holder, so confirmed writes may be missing.
    pub stale: bool,
}

impl<T> Served<T> {
    /// Converts the result.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Served<U> {
        Served {
            value: convert(self.value),
            served_by: self.served_by,
            stale: self.stale,
        }
    }

    /// Another result from the same node.
    pub(crate) fn with<U>(&self, value: U) -> Served<U> {
        Served {
            value,
            served_by: self.served_by,
            stale: self.stale,
        }
    }
}

/// An item that leaves no batch unfinished.
fn complete<T>(event: T) -> Marked<T> {
    Marked {
        event,
        ends_batch: true,
    }
}

fn unmarked(watch: Served<ReadStream<Served<Update>>>) -> Served<ReadStream<Served<WatchUpdate>>> {
    watch.map(|updates| updates.map_ok(|served| served.map(|it| it.event)).boxed())
}

impl Served<Records> {
    /// Keeps the records that `select` accepts.
    fn select<T: Send + 'static>(
        self,
        select: fn(Marked<Record>) -> Option<T>,
    ) -> Served<ReadStream<T>> {
        self.map(|records| {
            records
                .try_filter_map(move |record| std::future::ready(Ok(select(record))))
                .boxed()
        })
    }

    /// Reads to the end, keeping the records that `select` accepts.
    async fn collect<T>(
        mut self,
        select: fn(Record) -> Option<T>,
    ) -> Result<Served<Vec<T>>, ReadFailure> {
        let mut values = Vec::new();
        while let Some(record) = self.value.try_next().await? {
            values.extend(select(record.event));
        }
        Ok(self.with(values))
    }

    pub(crate) fn items(self) -> Served<ReadStream<ListItem>> {
        self.select(|record| match record.event {
            Record::Item(item) => Some(item),
            _ => None,
        })
    }

    pub(crate) async fn entries(self) -> Result<Served<Vec<Entry>>, ReadFailure> {
        let entry = |record| match record {
            Record::Item(ListItem::Entry(entry)) => Some(entry),
            _ => None,
        };
        self.collect(entry).await
    }

    fn updates(self) -> Served<ReadStream<Update>> {
        self.select(|Marked { event, ends_batch }| match event {
            Record::Update(event) => Some(Marked { event, ends_batch }),
            _ => None,
        })
    }
}

impl Fleet {
    /// A reader of one database. The deadline applies to opening each read.
    pub fn reader(&self, database: &DatabaseName, options: ReadOptions) -> Reader {
        Reader {
            source: Source::AnyHolder(self.clone()),
            database: database.clone(),
            options,
            wait: options.deadline,
            max_forwarded: MAX_FORWARDED_READS,
            sibling_events: false,
        }
    }

    /// Signals when a read on this member finds no free listing or watch slot.
    pub fn stream_demand(&self) -> StreamDemand {
        self.reads.demand.clone()
    }

    /// Counts of forwarded reads.
    pub fn forwarding_stats(&self) -> ForwardingStats {
        *self.reads.stats.lock()
    }
}

/// Reads one database, in a fleet ([`Fleet::reader`]) or on a standalone node.
///
/// Every read fails with a [`ReadFailure`].
#[derive(Debug, Clone)]
pub struct Reader {
    source: Source,
    database: DatabaseName,
    options: ReadOptions,
    /// The longest wait for `options.at`.
    wait: Duration,
    /// A read is forwarded only while fewer than this many forwarded reads are in progress.
    max_forwarded: usize,
    sibling_events: bool,
}

#[derive(Debug, Clone)]
enum Source {
    Standalone(PeerId, Database, StreamDemand),
    /// A partitioned database outside any fleet.
    Partitions(LocalCopies, StreamDemand),
    ThisMember(Fleet),
    AnyHolder(Fleet),
}

#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Reader {
    /// A reader of a database outside any fleet. Its watch cursors are plain tokens.
    pub fn standalone(node: PeerId, database: Database, demand: StreamDemand) -> Self {
        Self {
            database: database.name().clone(),
            source: Source::Standalone(node, database, demand),
            options: ReadOptions::default(),
            wait: Duration::ZERO,
            max_forwarded: MAX_FORWARDED_READS,
            sibling_events: false,
        }
    }

    /// Makes each read first wait for a write, for up to `wait` regardless of the deadline.
    pub fn at(mut self, dot: Dot, wait: Duration) -> Self {
        self.options.at = Some(dot);
        self.wait = wait;
        self
    }

    /// Makes reads fail with [`FailureKind::NotHolder`] instead of using another member.
    pub fn without_forwarding(mut self) -> Self {
        if let Source::AnyHolder(fleet) = self.source {
            self.source = Source::ThisMember(fleet);
        }
        self
    }

    /// The winning value at a key.
    pub async fn get(&self, key: &Key) -> Result<Served<Option<Entry>>, ReadFailure> {
        self.routed(|parts| async move {
            let part = self.one(&parts, parts.of_key(key)).await?;
            part.get_plain(key).await
        })
        .await
    }

    async fn get_plain(&self, key: &Key) -> Result<Served<Option<Entry>>, ReadFailure> {
        let query = Query::Get(key.clone());
        let streamed = |query| async move {
            let entries = self.open_plain(query, &Only::All).await?.entries().await?;
            Ok(entries.map(|entries| entries.into_iter().next()))
        };
        let (Source::AnyHolder(fleet), None) = (&self.source, self.options.at) else {
            // Boxed, like forwarding, to keep the future of a local get small.
            return streamed(query).boxed().await;
        };
        let started = driver::now();
        let request = self.request(query);
        match fleet.get_here(&request, key).await {
            Err(failure) if matches!(failure.kind, FailureKind::NotHolder(_)) => {}
            // Unlike a forwarded call, this keeps the cause if no holder can read the value.
            Err(failure) if failure.kind == FailureKind::ReadFailed => {
                return streamed(request.query).boxed().await;
            }
            served => return served,
        }
        let deadline = request.timeout.saturating_sub(started.elapsed());
        if deadline.is_zero() {
            return Err(fleet
                .diagnosed(&self.database, request.timed_out())
                .boxed()
                .await);
        }
        let options = ReadOptions {
            deadline,
            ..self.options
        };
        // A forwarded call shares the member's link, which is cheaper than a stream per get.
        let done = match fleet.get_plain(&self.database, key, options).boxed().await {
            Ok(done) => done,
            Err(error) => return Err(fleet.diagnosed(&self.database, error.into()).boxed().await),
        };
        Ok(Served {
            value: done.entry,
            served_by: done.served_by,
            stale: done.stale,
        })
    }

    /// Every live value at a key with its author, winner first.
    pub async fn siblings(&self, key: &Key) -> Result<Served<Vec<Sibling>>, ReadFailure> {
        let query = Query::Siblings {
            key: key.clone(),
            authors: true,
        };
        let sibling = |record| match record {
            Record::Sibling(sibling) => Some(sibling),
            _ => None,
        };
        self.open(query).await?.collect(sibling).await
    }

    /// As [`Database::heads`], on the serving replica. Needs an upgraded holder.
    pub async fn heads(&self) -> Result<Served<Vec<BlockInfo>>, ReadFailure> {
        let head = |record| match record {
            Record::Head(head) => Some(head),
            _ => None,
        };
        self.open(Query::Heads).await?.collect(head).await
    }

    /// As [`Database::recent_blocks`], on the serving replica. Needs an upgraded holder.
    pub async fn recent_blocks(&self, limit: u8) -> Result<Served<Vec<DagNode>>, ReadFailure> {
        let node = |record| match record {
            Record::Block(node) => Some(node),
            _ => None,
        };
        self.open(Query::Blocks(limit)).await?.collect(node).await
    }

    /// The first `limit` items of [`Database::history`] on the serving replica. Needs an upgraded holder.
    pub async fn history(
        &self,
        key: &Key,
        limit: usize,
    ) -> Result<Served<Vec<HistoryItem>>, ReadFailure> {
        let item = |record| match record {
            Record::History(item) => Some(item),
            _ => None,
        };
        let query = Query::History(key.clone(), limit);
        self.open(query).await?.collect(item).await
    }

    /// The statistics of the serving replica.
    pub async fn stats(&self) -> Result<Served<ReplicaStats>, ReadFailure> {
        let mut records = self.open(Query::Stats).await?;
        let record = records.value.try_next().await?;
        match record.map(|it| it.event) {
            Some(Record::Stats(stats)) => Ok(records.with(*stats)),
            _ => Err(FailureKind::Internal.because("the holder sent no statistics")),
        }
    }

    /// Waits until the serving replica has merged a write. With `holders`, also waits until that
    /// many nodes have it on disk, and returns them. The timeout is at most
    /// [`crate::limits::MAX_DEADLINE`].
    pub async fn wait(
        &self,
        dot: Dot,
        holders: Option<usize>,
        timeout: Duration,
    ) -> Result<Served<Vec<PeerId>>, ReadFailure> {
        let query = Query::Wait {
            dot,
            holders,
            timeout,
        };
        let holder = |record| match record {
            Record::Holder(peer) => Some(peer),
            _ => None,
        };
        self.open(query).await?.collect(holder).await
    }

    /// Lists one snapshot. No other holder has that snapshot, so an open listing cannot fail over. A listing across
    /// partitions merges one snapshot of each.
    pub async fn list(
        &self,
        options: ListOptions,
    ) -> Result<Served<ReadStream<ListItem>>, ReadFailure> {
        Ok(self.open(Query::List(options)).await?.items())
    }

    /// Sets whether a watch also reports a key's winner again when a losing sibling arrives or is removed.
    #[must_use]
    pub fn with_sibling_events(self, sibling_events: bool) -> Self {
        Self {
            sibling_events,
            ..self
        }
    }

    /// Watches from `resume`, which may come from any replica, or else from `options.from`. The
    /// first update reports only the position, as do periodic updates while the watch is idle.
    ///
    /// When its holder fails, the watch moves to another and may repeat changes. If it cannot
    /// resume there, it reports a reset and starts over from `options.from`.
    pub async fn watch(
        &self,
        options: WatchOptions,
        resume: Option<WatchCursor>,
    ) -> Result<Served<ReadStream<Served<WatchUpdate>>>, ReadFailure> {
        self.watch_batches(None, options, resume)
            .await
            .map(unmarked)
    }

    /// As [`Self::watch`], for exactly one key. `options.prefix` is ignored. On a member that does not hold the database, this
    /// costs as much as a watch of the key's parent.
    pub async fn watch_key(
        &self,
        key: &Key,
        options: WatchOptions,
        resume: Option<WatchCursor>,
    ) -> Result<Served<ReadStream<Served<WatchUpdate>>>, ReadFailure> {
        self.watch_batches(Some(key), options, resume)
            .await
            .map(unmarked)
    }

    /// As [`Self::watch`] or [`Self::watch_key`], and tells which events end a batch.
    #[doc(hidden, alias = "internal")]
    pub async fn watch_batches(
        &self,
        key: Option<&Key>,
        mut options: WatchOptions,
        resume: Option<WatchCursor>,
    ) -> Result<Served<ReadStream<Served<Marked<WatchUpdate>>>>, ReadFailure> {
        let mut only = Only::All;
        if let Some(key) = key {
            let (parent, _) = key.as_str().rsplit_once('/').unwrap_or_default();
            options.prefix = Prefix::parse(parent).unwrap_or_default();
            only = Only::Key(key.clone());
        }
        self.routed(|parts| {
            self.watch_routed(parts, options.clone(), resume.clone(), only.clone())
                .boxed()
        })
        .await
    }

    async fn watch_plain(
        &self,
        options: WatchOptions,
        resume: Option<WatchCursor>,
        only: Only,
    ) -> Result<Served<ReadStream<Served<Update>>>, ReadFailure> {
        let only = if self.sibling_events {
            only.with_siblings()
        } else {
            only
        };
        if let Source::AnyHolder(fleet) = &self.source {
            let resume = WatchResume::new(options, resume, true);
            let request = self.request(resume.query());
            return Failover::open(
                fleet,
                request,
                resume,
                WATCH_FAILOVER_TIMEOUT,
                MAX_FORWARDED_READS,
                only,
            )
            .await;
        }
        let updates = self.open_plain(Query::Watch(options, resume), &only);
        let updates = updates.await?.updates();
        let source = updates.with(());
        Ok(updates.map(|updates| updates.map_ok(move |update| source.with(update)).boxed()))
    }

    pub(crate) fn request(&self, query: Query) -> Request {
        Request {
            stale: self.options.stale,
            confirmed: self.options.confirmed,
            at: self.options.at,
            wait: self.wait,
            timeout: self.options.deadline,
            ..Request::new(self.database.clone(), query)
        }
    }

    async fn open(&self, query: Query) -> Opened {
        self.open_narrowed(query, &Only::All).await
    }

    async fn open_narrowed(&self, query: Query, only: &Only) -> Opened {
        let query = &query;
        self.routed(|parts| async move {
            if parts.layout.is_none() {
                return self.open_plain(query.clone(), only).await;
            }
            self.open_partitioned(&parts, query.clone(), only)
                .boxed()
                .await
        })
        .await
    }

    async fn open_plain(&self, query: Query, only: &Only) -> Opened {
        let request = self.request(query);
        match &self.source {
            Source::AnyHolder(fleet) => fleet.open_read(request, self.max_forwarded, only).await,
            Source::Partitions(..) => Err(kvdb::ReadError::Dropped.into()),
            Source::ThisMember(fleet) => fleet.open_here(&request, only).await,
            Source::Standalone(node, database, demand) => Ok(Served {
                value: replica::open(
                    database.clone(),
                    &request,
                    demand,
                    replica::HolderWatch::default(),
                    only.clone(),
                )
                .await?,
                served_by: *node,
                stale: false,
            }),
        }
    }
}
