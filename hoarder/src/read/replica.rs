//! Executes a query on a local replica.

use std::sync::Arc;
use std::time::Duration;

use crdt::{Dot, Key};
use futures::stream::{self, StreamExt as _};
use hoarder_proto::read::{Query, Record, Request};
use kvdb::internal::{Marked, QuorumCheck, SelectedKeys, ServedWatch};
use kvdb::{
    Database, Entry, HoldersError, ListItem, WaitError, WatchChange, WatchCursors, WatchFrom,
    WatchStream, WriteError,
};

use tokio::time::timeout;

use super::{
    FailureKind, Only, ReadFailure, Records, ReplicaStats, Sibling, StreamDemand, StreamKind,
    WatchUpdate, complete,
};
use crate::fleet::demand::blocking;
use crate::limits::{MAX_DEADLINE, WATCH_CATCH_UP, WATCH_POSITION_INTERVAL};

/// The additions to a watch that a fleet's holder serves.
#[derive(Default)]
pub(super) struct HolderWatch {
    /// If set, the watch accepts any replica's token, and reports positions that are valid on other replicas.
    pub(super) cursors: Option<WatchCursors>,
    /// If set, the watch reports an expiry only after a quorum check.
    pub(super) check: Option<QuorumCheck>,
}

/// Waits for `request.at` and runs the query. `only` narrows a watch or a listing.
pub(super) async fn open(
    database: Database,
    request: &Request,
    demand: &StreamDemand,
    watch: HolderWatch,
    only: Only,
) -> Result<Records, ReadFailure> {
    let HolderWatch { cursors, check } = watch;
    if let Some(dot) = request.at {
        wait(&database, dot, None, request.wait).await?;
    }
    let records = match request.query.clone() {
        Query::List(options) => {
            if let Only::Keys(keys) = only {
                let keys_only = options.keys_only;
                let selected = SelectedKeys { keys, keys_only };
                return super::snapshot::open(database, selected, request.timeout).await;
            }
            let open = move || Ok(database.list_stream(options)?);
            let items = demand
                .open(StreamKind::Listing, request.timeout, open)
                .await?;
            return Ok(items.map(|item| Ok(complete(Record::Item(item?)))).boxed());
        }
        Query::Watch(mut options, mut resume) => {
            if let (WatchFrom::Token(token), Some(_)) = (options.from, &cursors) {
                resume.get_or_insert(token.into());
            }
            if let Some(cursor) = resume {
                let catch_up = WATCH_CATCH_UP.min(request.timeout);
                options.from = WatchFrom::Token(database.translate(&cursor, catch_up).await?);
            }
            let queued = demand.clone();
            let until_idle = matches!(only, Only::Backlog);
            let watch = ServedWatch {
                until_idle,
                key: only.key().cloned(),
                siblings: matches!(only, Only::WithSiblings { .. }),
                check,
                on_queued: Some(Arc::new(move || queued.want(StreamKind::Watch))),
            };
            let open = move || Ok(watch.open(&database, options)?);
            let events = demand
                .open(StreamKind::Watch, request.timeout, open)
                .await?;
            return Ok(updates(events, cursors, until_idle));
        }
        Query::Get(key) => {
            let entry = get(database, &key).await?;
            Vec::from_iter(entry.map(ListItem::Entry).map(Record::Item))
        }
        Query::Siblings { key, authors } => {
            blocking(move || siblings(&database, &key, authors)).await?
        }
        Query::GetMany(keys) => super::many::read(database, keys).await?,
        Query::Heads => {
            let heads = blocking(move || Ok(database.heads()?)).await?;
            heads.into_iter().map(Record::Head).collect()
        }
        Query::Blocks(limit) => {
            let nodes = blocking(move || Ok(database.recent_blocks(limit)?)).await?;
            nodes.into_iter().map(Record::Block).collect()
        }
        Query::History(key, limit) => {
            let items = database.history(&key).take(limit);
            return Ok(items
                .map(|item| Ok(complete(Record::History(item?))))
                .boxed());
        }
        Query::Stats => {
            let unreplicated = database.unreplicated_bytes().await;
            vec![blocking(move || stats(&database, unreplicated)).await?]
        }
        Query::Wait {
            dot,
            holders,
            timeout,
        } => wait(&database, dot, holders, timeout).await?,
        Query::Deletes(selection) => return Ok(super::purge::deletes(database, &selection)),
        Query::Drain(_) | Query::Purge { .. } => {
            return Err(FailureKind::Internal.because("the query needs a fleet"));
        }
    };
    Ok(stream::iter(records).map(complete).map(Ok).boxed())
}

/// Reads a key, on a blocking thread unless it is cached.
pub(super) async fn get(database: Database, key: &Key) -> Result<Option<Entry>, ReadFailure> {
    if let Ok(entry) = database.get_cached(key) {
        return Ok(entry);
    }
    let key = key.clone();
    read_values(move || Ok(database.get(&key)?)).await
}

/// Runs a read of values on the blocking pool, within the process's limit on concurrent disk reads.
pub(super) async fn read_values<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadFailure> + Send + 'static,
) -> Result<T, ReadFailure> {
    let permit = crate::driver::VALUE_READS.acquire().await;
    blocking(move || Ok((read()?, permit)))
        .await
        .map(|(values, _)| values)
}

fn siblings(database: &Database, key: &Key, authors: bool) -> Result<Vec<Record>, ReadFailure> {
    let records = database.siblings(key)?.into_iter().map(|entry| {
        if !authors {
            return Ok(Record::Item(ListItem::Entry(entry)));
        }
        let author = database.author(&entry.dot.replica)?;
        Ok(Record::Sibling(Sibling { entry, author }))
    });
    records.collect()
}

fn stats(database: &Database, unreplicated: Option<u64>) -> Result<Record, ReadFailure> {
    let mut stats = database.stats()?;
    stats.unsafe_bytes = unreplicated.unwrap_or(stats.unsafe_bytes);
    let author = stats.ahead_writer.map(|writer| database.author(&writer));
    Ok(Record::Stats(Box::new(ReplicaStats {
        id: database.id(),
        stats,
        ahead_author: author.transpose()?.flatten(),
    })))
}

pub(super) async fn wait(
    database: &Database,
    dot: Dot,
    holders: Option<usize>,
    timeout: Duration,
) -> Result<Vec<Record>, ReadFailure> {
    let timeout = timeout.min(MAX_DEADLINE);
    let Some(count) = holders else {
        return match database.wait_for(dot, timeout).await {
            Ok(()) => Ok(Vec::new()),
            Err(error @ WaitError::NotCovered { .. }) => {
                Err(FailureKind::NotCovered.because(error))
            }
            Err(error) => Err(FailureKind::Closed.because(error)),
        };
    };
    match database.wait_for_holders(dot, count, timeout).await {
        Ok(holders) => Ok(holders.into_iter().map(Record::Holder).collect()),
        Err(error @ HoldersError::Closed) => Err(FailureKind::Closed.because(error)),
        Err(error @ HoldersError::NoNetwork) => Err(FailureKind::NoNetwork.because(error)),
        Err(HoldersError::Sync(error)) => Err(match error {
            WriteError::Poisoned { .. } => FailureKind::Poisoned.because(error),
            WriteError::Dropped => FailureKind::Dropped.because(error),
            WriteError::QueueFull { .. } => FailureKind::QueueFull.because(error),
            _ => FailureKind::CommitFailed.because(error),
        }),
        Err(error) => Err(FailureKind::NotHeld.because(error)),
    }
}

/// The watch's events, with position updates at the start, while it is idle, and with `reports_end` at its end.
fn updates(events: WatchStream, cursors: Option<WatchCursors>, reports_end: bool) -> Records {
    let updates = stream::try_unfold((events, cursors, false, reports_end), |state| async move {
        let (mut events, mut cursors, started, mut reports_end) = state;
        let mut update = WatchUpdate::default();
        let token =
            if started && let Ok(event) = timeout(WATCH_POSITION_INTERVAL, events.next()).await {
                match event.transpose()? {
                    Some(event) => {
                        update.change = Some(event.change);
                        update.expiry = events.expiry();
                        event.token
                    }
                    None if std::mem::take(&mut reports_end) => events.token(),
                    None => return Ok(None),
                }
            } else {
                events.token()
            };
        update.cursor = match (token, &mut cursors) {
            (Some(token), Some(cursors)) => Some(cursors.of(token).await),
            _ => token.map(Into::into),
        };
        let ends_batch = match update.change {
            Some(WatchChange::Put(_) | WatchChange::Deleted(_)) => events.ends_batch(),
            _ => true,
        };
        let event = Record::Update(update);
        let record = Marked { event, ends_batch };
        Ok(Some((record, (events, cursors, true, reports_end))))
    });
    updates.fuse().boxed()
}
