//! A watch as a stream: waits for the engine's signal, reads on threads of the blocking pool.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crdt::{Expiry, Key, View as _, WallTime};
use futures::Stream;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::limits::{MAX_WATCH_SLEEP, MAX_WATCH_VALUE_BYTES, MAX_WATCHERS};
use kvdb_proto::list::{Entry, ListItem, ListOptions, visible};
use kvdb_proto::watch::{
    Position, WatchChange, WatchError, WatchEvent, WatchFrom, WatchOptions, WatchPut, WatchToken,
    Watcher,
};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::api::database::Database;
use crate::api::list_stream::{ListStream, position};
use crate::clock::wall_time;
use crate::engine::EngineHandle;
use crate::engine::shared::Shared;
use crate::store::RocksStore;

/// A stream of watch events that runs until the database is closed.
///
/// Events are not queued, so a slow reader does not affect others. Each key's events are ordered, but changes may be
/// coalesced, and may repeat after a resume. A value that expires produces an event within about a second; when
/// many expire, their tombstones may repeat it later.
///
/// An event may report a write that is not yet durable. A power failure can lose that write while an earlier token remains
/// valid, so consumers that cache events should list again after one.
///
/// An error ends the stream.
///
/// ```no_run
/// # async fn run(db: kvdb::Database) -> Result<(), Box<dyn std::error::Error>> {
/// use futures::StreamExt as _;
/// use kvdb::{Prefix, WatchChange, WatchFrom, WatchOptions};
/// let mut watch = db.watch(WatchOptions::new(Prefix::parse("/rack")?).from(WatchFrom::List))?;
/// while let Some(event) = watch.next().await {
///     match event?.change {
///         WatchChange::Put(put) => println!("{} is {} bytes", put.key, put.len),
///         WatchChange::Deleted(key) => println!("{key} is gone"),
///         WatchChange::Listed => println!("that was all; from here on changes"),
///         WatchChange::Reset => println!("changes were missed: forget everything, and watch from the list again"),
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub struct WatchStream {
    database: Database,
    watcher: Option<Watcher>,
    ready: VecDeque<Pending>,
    expiry: Option<Expiry>,
    phase: Phase,
    token: Option<WatchToken>,
    _watching: Watching,
    _place: OwnedSemaphorePermit,
}

/// An event, and the expiry of its value.
type Pending = (WatchEvent, Option<Expiry>);

enum Phase {
    /// The listing's snapshot is being opened.
    Opening(oneshot::Receiver<Position>, ListStream),
    Listing(Position, ListStream),
    /// To look whether there is something to tell.
    Look,
    Reading(crate::task::Blocking<(Watcher, Result<Vec<Pending>, ReadError>)>),
    Waiting(Pin<Box<dyn Future<Output = ()> + Send + Sync>>),
    Ended,
}

impl std::fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchStream")
            .field("watcher", &self.watcher)
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// While it lives, the engine remembers what changes in the database.
#[derive(Debug)]
pub(super) struct Watching {
    shared: Arc<Shared>,
    engine: EngineHandle<RocksStore>,
}

impl Watching {
    fn start(shared: Arc<Shared>, engine: EngineHandle<RocksStore>) -> Self {
        shared.watch();
        engine.watchers_changed();
        Self { shared, engine }
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.shared.unwatch();
        self.engine.watchers_changed();
    }
}

impl Database {
    /// Watches the keys below a prefix: see [`WatchStream`]. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`WatchError::TooOld`] when the token is no longer good, [`WatchError::TooManyWatchers`] beyond
    /// [`MAX_WATCHERS`], and when the database is closed or cannot be read.
    pub fn watch(&self, options: WatchOptions) -> Result<WatchStream, WatchError> {
        self.open_watch(options, None)
    }

    /// As [`Database::watch`], for exactly one key. [`WatchOptions::prefix`] is ignored.
    ///
    /// # Errors
    /// As [`Database::watch`].
    pub fn watch_key(&self, key: &Key, options: WatchOptions) -> Result<WatchStream, WatchError> {
        self.open_watch(options, Some(key))
    }

    fn open_watch(
        &self,
        options: WatchOptions,
        key: Option<&Key>,
    ) -> Result<WatchStream, WatchError> {
        let (watching, place) = self.begin_watching()?;
        let WatchOptions {
            prefix,
            from,
            keys_only,
        } = options;
        // Asked first, so that the view is at least as new.
        let latest = self.shared().recent(kvdb_proto::watch::Recent::latest);
        let new = |at| {
            self.shared()
                .recent(|recent| Watcher::new(prefix.clone(), keys_only, at, recent))
        };
        let since = match from {
            // A token has no time, so every expired value without a tombstone may have been missed.
            WatchFrom::Token(_) => WallTime(0),
            WatchFrom::Now | WatchFrom::List => wall_time(),
        };
        let (mut watcher, phase) = match from {
            WatchFrom::Now => (new(self.named(latest)?), Phase::Look),
            WatchFrom::Token(token) => {
                let good = self.with_view(|view| Watcher::can_resume(&token, latest, view))?;
                if !good {
                    return Err(WatchError::TooOld { token });
                }
                let resume = |recent: &_| Watcher::resume(prefix.clone(), keys_only, token, recent);
                (self.shared().recent(resume), Phase::Look)
            }
            WatchFrom::List if key.is_some() => (new(latest), Phase::Look),
            WatchFrom::List => {
                let mut list = ListOptions::new(prefix.clone());
                list.keys_only = keys_only;
                let (opened, at) = oneshot::channel();
                (
                    new(latest),
                    Phase::Opening(at, self.list_from(list, Some(opened))?),
                )
            }
        };
        let token = if matches!(from, WatchFrom::List) {
            None
        } else {
            watcher.token()
        };
        if let Some(key) = key {
            watcher = watcher.only(key.clone());
        }
        let mut stream = WatchStream {
            database: self.clone(),
            watcher: Some(watcher.expiring_after(since)),
            ready: VecDeque::new(),
            expiry: None,
            phase,
            token,
            _watching: watching,
            _place: place,
        };
        if let (Some(key), WatchFrom::List) = (key, from) {
            let (at, entries) = self.with_view(|view| {
                let row = view.row(key).map_err(|error| read_error(&error))?;
                Ok((position(view)?, visible(view, key, &row, wall_time())?))
            })?;
            if let Some(winner) = entries.into_iter().next() {
                stream.listed(winner);
            }
            stream.end_listing(at);
        }
        Ok(stream)
    }

    /// From now on the engine remembers what changes.
    pub(super) fn begin_watching(&self) -> Result<(Watching, OwnedSemaphorePermit), WatchError> {
        if self.is_closed() {
            return Err(self.gone().into());
        }
        let place = Arc::clone(&self.node().watchers).try_acquire_owned();
        let place = place.map_err(|_| WatchError::TooManyWatchers {
            limit: MAX_WATCHERS,
        })?;
        Ok((
            Watching::start(Arc::clone(self.shared()), self.shard().engine.clone()),
            place,
        ))
    }

    /// The position with the block that the log has there, so that it can be resumed from.
    fn named(&self, at: Position) -> Result<Position, ReadError> {
        if at.revision == 0 || at.dot.is_some() {
            return Ok(at);
        }
        let entry = self.with_view(|view| {
            view.log(at.revision)
                .next()
                .transpose()
                .map_err(|error| read_error(&error))
        })?;
        Ok(Position {
            dot: entry
                .filter(|entry| entry.revision == at.revision)
                .map(|entry| entry.dot),
            ..at
        })
    }
}

impl WatchStream {
    /// The current resume token. It also advances on changes outside the prefix.
    pub fn token(&self) -> Option<WatchToken> {
        let told = self.ready.is_empty() && matches!(self.phase, Phase::Look | Phase::Waiting(_));
        let here = self
            .watcher
            .as_ref()
            .filter(|_| told)
            .and_then(Watcher::token);
        here.or(self.token)
    }

    /// When the value of the last event expires. `None` unless that event was a put with a time to live, or a deletion
    /// that was caused by the expiry.
    pub fn expiry(&self) -> Option<Expiry> {
        self.expiry
    }

    fn fail(
        &mut self,
        error: impl Into<WatchError>,
    ) -> Poll<Option<Result<WatchEvent, WatchError>>> {
        self.phase = Phase::Ended;
        Poll::Ready(Some(Err(error.into())))
    }

    fn listed(&mut self, entry: Entry) {
        let short = usize::try_from(entry.len).is_ok_and(|len| len <= MAX_WATCH_VALUE_BYTES);
        let wanted = self
            .watcher
            .as_ref()
            .is_some_and(|watcher| !watcher.keys_only());
        let change = WatchChange::Put(WatchPut {
            key: entry.key,
            dot: entry.dot,
            stamp: entry.stamp,
            siblings: entry.siblings,
            len: entry.len,
            value: (short && wanted).then_some(entry.value),
        });
        let event = WatchEvent {
            change,
            token: None,
        };
        self.ready.push_back((event, entry.expiry));
    }

    fn end_listing(&mut self, at: Position) {
        if let Some(watcher) = &mut self.watcher {
            watcher.restart(at);
        }
        let event = WatchEvent {
            change: WatchChange::Listed,
            token: at.token(),
        };
        self.ready.push_back((event, None));
        self.phase = Phase::Look;
    }

    fn look(&mut self) {
        let Some(mut watcher) = self.watcher.take() else {
            return self.phase = Phase::Ended;
        };
        let mut changed: watch::Receiver<u64> = self.database.shared().changes();
        // A close just before the subscription sends no further signal.
        if self.database.is_closed() {
            self.watcher = Some(watcher);
            return;
        }
        let now = wall_time();
        if !self.database.shared().recent(|recent| watcher.look(recent)) && !watcher.is_due(now) {
            let sleep = watcher
                .deadline()
                .map(|deadline| Duration::from_millis(deadline.0 - now.0).min(MAX_WATCH_SLEEP));
            self.watcher = Some(watcher);
            self.phase = Phase::Waiting(Box::pin(async move {
                match sleep {
                    Some(sleep) => _ = tokio::time::timeout(sleep, changed.changed()).await,
                    None => _ = changed.changed().await,
                }
            }));
            return;
        }
        let database = self.database.clone();
        self.phase = Phase::Reading(crate::task::spawn_blocking(move || {
            let events = database.with_view(|view| watcher.read_with_expiry(view, wall_time()));
            (watcher, events)
        }));
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent, WatchError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some((event, expiry)) = this.ready.pop_front() {
                this.expiry = expiry;
                this.token = event.token.or(this.token);
                if event.change == WatchChange::Reset {
                    this.token = event.token;
                }
                return Poll::Ready(Some(Ok(event)));
            }
            match &mut this.phase {
                Phase::Ended => return Poll::Ready(None),
                _ if this.database.is_closed() => {
                    let gone = this.database.gone();
                    return this.fail(gone);
                }
                Phase::Look => this.look(),
                Phase::Waiting(changed) => {
                    std::task::ready!(changed.as_mut().poll(context));
                    this.phase = Phase::Look;
                }
                Phase::Reading(reading) => match std::task::ready!(Pin::new(reading).poll(context))
                {
                    Ok((watcher, Ok(events))) => {
                        this.watcher = Some(watcher);
                        this.ready = events.into();
                        this.phase = Phase::Look;
                    }
                    Ok((_, Err(error))) => return this.fail(error),
                    Err(error) => return this.fail(read_error(&error)),
                },
                Phase::Opening(opened, _) => {
                    // Without a position the listing has failed, and its first item says why.
                    let at = std::task::ready!(Pin::new(opened).poll(context)).unwrap_or_default();
                    if let Phase::Opening(_, list) = std::mem::replace(&mut this.phase, Phase::Look)
                    {
                        this.phase = Phase::Listing(at, list);
                    }
                }
                Phase::Listing(at, list) => {
                    match std::task::ready!(Pin::new(list).poll_next(context)) {
                        Some(Ok(ListItem::Entry(entry))) => this.listed(entry),
                        Some(Ok(ListItem::CommonPrefix(_))) => {}
                        Some(Err(error)) => return this.fail(error),
                        None => {
                            let at = *at;
                            this.end_listing(at);
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;
    use crate::{Node, NodeOptions, Prefix};

    #[tokio::test]
    async fn watch_does_not_wait_on_a_database_that_just_closed() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::open(NodeOptions::new(directory.path()))
            .await
            .unwrap();
        let database = node.database(&"demo".parse().unwrap()).await.unwrap();
        let mut watch = database.watch(WatchOptions::new(Prefix::root())).unwrap();
        // Completes the first expiry scan, after which the watcher is idle.
        let watcher = watch.watcher.as_mut().unwrap();
        database
            .with_view(|view| watcher.read(view, wall_time()))
            .unwrap();

        // The close falls between the check in `poll_next` and the subscription.
        database.close().await.unwrap();
        watch.look();
        assert!(matches!(watch.phase, Phase::Look));
        let end = watch.next().await.unwrap();
        assert!(matches!(end, Err(WatchError::Read(ReadError::Closed))));
    }
}
