//! Routes a read to one partition, or combines the results of all.

mod list;
mod watch;

use std::borrow::Cow;
use std::time::Duration;

use crdt::{DatabaseName, Dot, Key};
use futures::future::{BoxFuture, FutureExt as _, select_ok, try_join_all};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::read::{Query, Record};
use kvdb::{DatabaseStats, Entry, OpenDatabaseError, PeerId};

use super::{
    FailureKind, Only, Opened, ReadFailure, Reader, ReplicaStats, Served, Source, StreamDemand,
};
use crate::limits::{MAX_FORWARDED_READS, MAX_GET_BYTES, MAX_GET_KEYS};
use crate::local::LocalCopies;
use crate::parts::Parts;
use crate::{ReadOptions, driver};

/// How long the partition that probably has a dot is queried before the others.
const HEAD_START: Duration = Duration::from_millis(20);
/// The partitions that a multi-key get reads at once.
const PARALLEL_GETS: usize = 4;

impl LocalCopies {
    /// A plain database is opened at once, and a partition when a read needs it.
    pub(crate) async fn reader(
        &self,
        name: &DatabaseName,
        demand: StreamDemand,
    ) -> Result<Reader, OpenDatabaseError> {
        if self.parts(name)?.layout.is_none() {
            return Ok(Reader::standalone(
                self.node.peer_id(),
                self.open(name).await?,
                demand,
            ));
        }
        Ok(self.partitioned_reader(name, demand))
    }

    pub(super) fn partitioned_reader(&self, name: &DatabaseName, demand: StreamDemand) -> Reader {
        Reader {
            source: Source::Partitions(self.clone(), demand),
            database: name.clone(),
            options: ReadOptions::default(),
            wait: Duration::ZERO,
            max_forwarded: MAX_FORWARDED_READS,
            sibling_events: false,
        }
    }
}

impl Reader {
    /// Runs a read with the database's parts, as [`crate::Fleet::routed`] does.
    pub(super) async fn routed<T, F: Future<Output = Result<T, ReadFailure>>>(
        &self,
        read: impl Fn(Parts) -> F,
    ) -> Result<T, ReadFailure> {
        match &self.source {
            Source::Standalone(..) => {
                let name = self.database.clone();
                let layout = None;
                read(Parts { name, layout }).await
            }
            Source::AnyHolder(fleet) | Source::ThisMember(fleet) => {
                fleet
                    .routed(
                        &self.database,
                        |it: &ReadFailure| it.kind == FailureKind::NoDatabase,
                        read,
                    )
                    .await
            }
            Source::Partitions(copies, _) => read(copies.parts(&self.database)?).await,
        }
    }

    /// A reader of one partition. It waits for the write in `options.at` only if this partition is the write's `owner`.
    pub(super) async fn part(
        &self,
        name: &DatabaseName,
        owner: Option<&DatabaseName>,
    ) -> Result<Self, ReadFailure> {
        let source = match &self.source {
            Source::Partitions(copies, demand) => {
                let copy = copies.open(name).await.map_err(|error| match error {
                    OpenDatabaseError::NotFound(_) => FailureKind::Dropped.because(error),
                    OpenDatabaseError::Closed => FailureKind::Closed.because(error),
                    _ => FailureKind::ReadFailed.because(error),
                })?;
                Source::Standalone(copies.node.peer_id(), copy, demand.clone())
            }
            source => source.clone(),
        };
        let at = self.options.at.filter(|_| owner == Some(name));
        Ok(Self {
            source,
            database: name.clone(),
            options: ReadOptions { at, ..self.options },
            ..*self
        })
    }

    /// A reader of one part. First waits until the write in `options.at` has arrived, in whichever partition it belongs to.
    pub(super) async fn one(
        &self,
        parts: &Parts,
        name: &DatabaseName,
    ) -> Result<Cow<'_, Self>, ReadFailure> {
        if parts.layout.is_none() {
            return Ok(Cow::Borrowed(self));
        }
        let owner = self.owner(parts, Some(name)).await?;
        self.part(name, owner).await.map(Cow::Owned)
    }

    async fn all(&self, parts: &Parts) -> Result<Vec<Self>, ReadFailure> {
        let owner = self.owner(parts, None).await?;
        try_join_all(parts.all().iter().map(|it| self.part(it, owner))).await
    }

    async fn owner<'a>(
        &'a self,
        parts: &'a Parts,
        likely: Option<&'a DatabaseName>,
    ) -> Result<Option<&'a DatabaseName>, ReadFailure> {
        match self.options.at {
            Some(dot) => self.locate(parts, dot, self.wait, likely).await.map(Some),
            None => Ok(None),
        }
    }

    /// Finds the partition of a write by waiting for its dot in all of them. A dot names no partition, but no two share a writer id.
    fn locate<'a>(
        &'a self,
        parts: &'a Parts,
        dot: Dot,
        timeout: Duration,
        likely: Option<&'a DatabaseName>,
    ) -> BoxFuture<'a, Result<&'a DatabaseName, ReadFailure>> {
        let waits = parts.all().iter().map(|name| {
            Box::pin(async move {
                if likely.is_some_and(|it| it != name) {
                    tokio::time::sleep(HEAD_START).await;
                }
                let query = Query::Wait {
                    dot,
                    holders: None,
                    timeout,
                };
                self.part(name, None)
                    .await?
                    .open_plain(query, &Only::All)
                    .await
                    .map(|_| name)
            })
        });
        let first = select_ok(waits);
        Box::pin(async move { Ok(first.await?.0) })
    }

    /// A result that this node has combined from all partitions.
    fn combined<T>(&self, parts: Vec<Served<T>>) -> Served<Vec<T>> {
        Served {
            served_by: self.node(),
            stale: parts.iter().any(|it| it.stale),
            value: parts.into_iter().map(|it| it.value).collect(),
        }
    }

    fn node(&self) -> PeerId {
        match &self.source {
            Source::Standalone(node, ..) => *node,
            Source::Partitions(copies, _) => copies.node.peer_id(),
            Source::AnyHolder(fleet) | Source::ThisMember(fleet) => fleet.me,
        }
    }

    pub(super) async fn open_partitioned(
        &self,
        parts: &Parts,
        mut query: Query,
        only: &Only,
    ) -> Opened {
        let name = match (&mut query, only) {
            (_, Only::Keys(keys)) => parts.of_keys(keys.iter())?,
            (Query::Get(key) | Query::Siblings { key, .. } | Query::History(key, _), _) => {
                parts.of_key(key)
            }
            (Query::List(options), _) => match parts.of_prefix(&options.prefix) {
                [name] => name,
                _ => {
                    let order = options.order;
                    let limit = options.limit;
                    let opened = self.open_all(parts, &query).await?;
                    return Ok(opened.map(|parts| list::merge(parts, order, limit)));
                }
            },
            (Query::Wait { dot, timeout, .. }, _) => {
                let began = driver::now();
                let name = self.locate(parts, *dot, *timeout, None).await?;
                *timeout = timeout.saturating_sub(began.elapsed());
                name
            }
            (Query::Stats, _) => {
                let parts = self
                    .open_all(parts, &query)
                    .await?
                    .map(|streams| stream::iter(streams).flatten().boxed());
                let parts = parts
                    .collect(|record| {
                        if let Record::Stats(stats) = record {
                            Some(*stats)
                        } else {
                            None
                        }
                    })
                    .await?;
                let sum = parts.map(|stats| {
                    stats
                        .into_iter()
                        .reduce(add_stats)
                        .map(|total| Ok(super::complete(Record::Stats(total.into()))))
                });
                return Ok(sum.map(|record| stream::iter(record).boxed()));
            }
            _ => parts.only()?,
        };
        self.one(parts, name).await?.open_plain(query, only).await
    }

    async fn open_all(
        &self,
        parts: &Parts,
        query: &Query,
    ) -> Result<Served<Vec<super::Records>>, ReadFailure> {
        let readers = self.all(parts).await?;
        let opened = try_join_all(
            readers
                .iter()
                .map(|reader| reader.open_plain(query.clone(), &Only::All)),
        );
        Ok(self.combined(opened.await?))
    }

    pub(super) async fn get_many_partitioned(
        &self,
        parts: &Parts,
        keys: &[Key],
    ) -> Result<Served<Vec<Option<Entry>>>, ReadFailure> {
        let keys = keys.get(..MAX_GET_KEYS).unwrap_or(keys);
        let names: Vec<_> = keys.iter().map(|it| parts.of_key(it)).collect();
        let owner = self.owner(parts, names.first().copied()).await?;
        // Order the groups by their first keys, so that a read that stops at the size limit still covers the first keys.
        let mut groups: Vec<(&DatabaseName, Vec<Key>)> = Vec::new();
        for (key, name) in keys.iter().zip(&names) {
            match groups.iter_mut().find(|(partition, _)| partition == name) {
                Some((_, group)) => group.push(key.clone()),
                None => groups.push((name, vec![key.clone()])),
            }
        }
        let mut reads = Vec::new();
        for (name, group) in &groups {
            reads.push(
                async move { self.part(name, owner).await?.get_many_plain(group).await }.boxed(),
            );
        }
        let size = |entry: &Option<Entry>| entry.as_ref().map_or(0, |it| it.value.len());
        let mut reads = stream::iter(reads).buffered(PARALLEL_GETS).boxed();
        let mut parts = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_GET_BYTES
            && let Some(part) = reads.try_next().await?
        {
            bytes += part.value.iter().map(size).sum::<usize>();
            parts.push(part.map(Vec::into_iter));
        }
        Ok(self.combined(parts).map(|mut parts| {
            let mut bytes = 0;
            let next = |name: &&DatabaseName| {
                let part =
                    parts.get_mut(groups.iter().position(|(partition, _)| partition == name)?)?;
                part.next()
                    .filter(|_| bytes < MAX_GET_BYTES)
                    .inspect(|it| bytes += size(it))
            };
            names.iter().map_while(next).collect()
        }))
    }
}

/// The statistics of two partitions together, under the id of the first.
pub fn add_stats(first: ReplicaStats, second: ReplicaStats) -> ReplicaStats {
    let mut a = first.stats;
    let b = second.stats;
    for (sum, byte) in a.vv_hash.iter_mut().zip(b.vv_hash) {
        *sum = sum.wrapping_add(byte);
    }
    let stats = DatabaseStats {
        digest: crdt::Digest(a.digest.0.wrapping_add(b.digest.0)),
        vv_hash: a.vv_hash,
        clock: a.clock.max(b.clock),
        ahead_writer: a.ahead_writer.or(b.ahead_writer),
        keys: a.keys + b.keys,
        heads: a.heads + b.heads,
        replicas: a.replicas + b.replicas,
        revision: a.revision + b.revision,
        pending_blocks: a.pending_blocks + b.pending_blocks,
        pending_bytes: a.pending_bytes + b.pending_bytes,
        conflicts: a.conflicts + b.conflicts,
        ahead_blocks: a.ahead_blocks + b.ahead_blocks,
        disk_bytes: a.disk_bytes + b.disk_bytes,
        history_bytes: a.history_bytes + b.history_bytes,
        unsafe_bytes: a.unsafe_bytes + b.unsafe_bytes,
        log_floor: a.log_floor + b.log_floor,
    };
    ReplicaStats {
        id: first.id,
        stats,
        ahead_author: first.ahead_author.or(second.ahead_author),
    }
}
