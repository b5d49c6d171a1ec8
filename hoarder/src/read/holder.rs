//! Serves a request on this member, for a local or remote requester.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crdt::Key;
use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::read::{Query, Record, Request, needs_recheck};
use kvdb::internal::Marked;
use kvdb::{Batch, Database, Entry, ListItem, WatchCursors};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{FailureKind, Only, Opened, ReadFailure, Records, Served, complete, replica};
use crate::fleet::WeakFleet;
use crate::limits::WATCH_REPLICATION_TIMEOUT;
use crate::{Fleet, FleetError, ReadOptions, Serving, WriteOptions, driver};

impl Fleet {
    /// Opens a read on the local copy. Fails with [`FailureKind::NotHolder`] whenever the requester should try another holder.
    pub(super) async fn open_here(&self, request: &Request, only: &Only) -> Opened {
        let served = |value, stale| Served {
            value,
            served_by: self.me,
            stale,
        };
        if let Query::Drain(draining) = request.query {
            self.drain(draining).await?;
            return Ok(served(stream::empty().boxed(), false));
        }
        let is_watch = matches!(request.query, Query::Watch(..));
        let check =
            (is_watch && !request.allows_stale()).then(|| self.watch_check(&request.database));
        let check = futures::future::OptionFuture::from(check).await;
        let (database, stale) = self.checked_replica(request).await?;
        if let Query::Purge { start, wait } = request.query {
            let progress = Box::pin(self.purge_here(database, request, start, wait)).await?;
            return Ok(served(progress, stale));
        }
        if matches!(request.query, Query::Get(_) | Query::GetMany(_)) {
            let demand = &self.reads.demand;
            let read = || async {
                let records = replica::open(
                    database.clone(),
                    request,
                    demand,
                    replica::HolderWatch::default(),
                    Only::All,
                );
                records.await?.try_collect::<Vec<_>>().await
            };
            let bytes = |records: &Vec<_>| records.iter().map(value_bytes).sum();
            let records = self.read_and_recheck(request, stale, read, bytes).await?;
            return Ok(served(stream::iter(records).map(Ok).boxed(), stale));
        }
        let unsuspected = self.avoid_corruption(&request.query, &database).await?;
        let hides_batches = is_watch && !self.look(|it, _| it.marks_batches()).await?;
        let located = driver::now();
        let cursors = is_watch.then(|| cursors(&database, request));
        let opened = replica::open(
            database,
            request,
            &self.reads.demand,
            replica::HolderWatch { cursors, check },
            only.clone(),
        )
        .await;
        let mut records = opened.map_err(redirect_if_closed)?;
        if must_recheck(request, stale, located) {
            self.recheck(request).boxed().await?;
        }
        if hides_batches {
            records = self.hide_batches(records);
        }
        if let Some(copy) = unsuspected {
            records = records
                .map_err(move |it| retry_if_corrupt(it, &copy))
                .boxed();
        }
        if is_watch && !request.allows_stale() {
            records = until(records, self.cut_off(&request.database));
        }
        Ok(served(records, stale))
    }

    /// Makes every event the end of a batch until all members are upgraded, because the requester may know no other kind.
    fn hide_batches(&self, records: Records) -> Records {
        let fleet = WeakFleet::new(self);
        let is_upgraded = Arc::new(AtomicBool::new(false));
        let hide = move |record: Marked<Record>| {
            let fleet = fleet.clone();
            let is_upgraded = Arc::clone(&is_upgraded);
            async move {
                if !record.ends_batch && !is_upgraded.load(Ordering::Relaxed) {
                    let marks_batches = |fleet: Fleet| async move {
                        matches!(fleet.look(|it, _| it.marks_batches()).await, Ok(true))
                    };
                    if !fleet.check(marks_batches).await {
                        return Ok(complete(record.event));
                    }
                    is_upgraded.store(true, Ordering::Relaxed);
                }
                Ok(record)
            }
        };
        records.and_then(hide).boxed()
    }

    /// Redirects a streamed read away from a corrupt copy if another holder is sound, because an open stream cannot move. Returns
    /// the copy if it is not known to be corrupt, so that the caller can handle corruption that the stream finds.
    async fn avoid_corruption(
        &self,
        query: &Query,
        copy: &Database,
    ) -> Result<Option<Database>, ReadFailure> {
        let is_stream = matches!(
            query,
            Query::List(_) | Query::Watch(..) | Query::History(..) | Query::Deletes(_)
        );
        if !is_stream || !copy.is_corrupt() {
            return Ok(is_stream.then(|| copy.clone()));
        }
        let id = copy.id();
        match self.look(move |it, _| it.sound_holders(&id)).await? {
            holders if holders.is_empty() => Ok(None),
            holders => Err(ReadFailure::not_holder(holders)),
        }
    }

    /// As [`Self::open_here`] for a get that waits for no write, but without the cost of a stream.
    pub(super) async fn get_here(
        &self,
        request: &Request,
        key: &Key,
    ) -> Result<Served<Option<Entry>>, ReadFailure> {
        let (database, stale) = self.checked_replica(request).await?;
        let read = || replica::get(database.clone(), key);
        let bytes = |entry: &Option<Entry>| entry.as_ref().map_or(0, |it| it.value.len());
        let value = self.read_and_recheck(request, stale, read, bytes).await?;
        Ok(Served {
            value,
            served_by: self.me,
            stale,
        })
    }

    /// Reads values and, if necessary, then rechecks this holder. A result's size is unknown in advance, so memory is bounded
    /// afterwards: only 32 large results may wait for their recheck. Any other is dropped, and read again once a permit is free.
    async fn read_and_recheck<T, F: Future<Output = Result<T, ReadFailure>>>(
        &self,
        request: &Request,
        stale: bool,
        read: impl Fn() -> F,
        bytes: fn(&T) -> usize,
    ) -> Result<T, ReadFailure> {
        static LARGE_RESULTS: Semaphore = Semaphore::const_new(32);
        const SMALL_BYTES: usize = 32 << 10;
        let located = driver::now();
        let mut values = read().await.map_err(redirect_if_closed)?;
        if !must_recheck(request, stale, located) {
            return Ok(values);
        }
        let mut permit = None;
        if bytes(&values) > SMALL_BYTES {
            permit = LARGE_RESULTS.try_acquire().ok();
            if permit.is_none() {
                drop(values);
                let turn = Box::pin(timeout(request.timeout, LARGE_RESULTS.acquire())).await;
                let busy = "the holder is reading too many large values; retry later";
                permit = turn.map_err(|_| FailureKind::QueueFull.because(busy))?.ok();
                values = read().await.map_err(redirect_if_closed)?;
            }
        }
        self.recheck(request).boxed().await?;
        drop(permit);
        Ok(values)
    }

    /// Fails if this member is no longer a ready holder. A confirmed read also waits until every write that it may have observed is
    /// on a write quorum.
    async fn recheck(&self, request: &Request) -> Result<(), ReadFailure> {
        let serves = if writes_back(request) {
            let written = self.write_back(&request.database, request.timeout).await;
            matches!(written, Ok(Serving::Here(_)))
        } else {
            self.served(&request.database).await?.is_some()
        };
        serves
            .then_some(())
            .ok_or(ReadFailure::not_holder(Vec::new()))
    }

    /// The local replica after any quorum check, and whether it is stale.
    ///
    /// The read evaluates expiry at the time before that check, so it has every touch that was confirmed before the value expired.
    /// A touch may also be undecided. A confirmed read therefore hides an expired value only after a new proposal, which either
    /// completes that touch or rules it out.
    async fn checked_replica(&self, request: &Request) -> Result<(Database, bool), ReadFailure> {
        let before = self.counters.clock.known();
        let (database, stale) = self.caught_up_replica(request).await?;
        let keys = match &request.query {
            _ if !request.needs_quorum_check() || request.at.is_some() && !request.confirmed => {
                return Ok((database, stale));
            }
            Query::Get(key) | Query::Siblings { key, .. } => Some(std::slice::from_ref(key)),
            Query::GetMany(keys) => Some(&keys[..]),
            Query::List(_) => None,
            _ => return Ok((database, stale)),
        };
        let time = before.unwrap_or_else(|| self.counters.clock.now());
        let database = database.as_of(time);
        if request.confirmed {
            self.settle_expiries(request, database.clone(), keys)
                .boxed()
                .await?;
        }
        Ok((database, stale))
    }

    async fn settle_expiries(
        &self,
        request: &Request,
        database: Database,
        keys: Option<&[Key]>,
    ) -> Result<(), ReadFailure> {
        let keys = keys.map(<[Key]>::to_vec);
        let hides = replica::read_values(move || Ok(database.hides_expired(keys.as_deref())?));
        if hides.await.map_err(redirect_if_closed)? {
            let options = WriteOptions {
                deadline: request.timeout,
                ..WriteOptions::default()
            };
            let ordered = self.ordered_batch(&request.database, Batch::new(), options);
            ordered
                .await
                .map_err(|_| ReadFailure::not_holder(Vec::new()))?;
            self.caught_up_replica(request).await?;
        }
        Ok(())
    }

    async fn caught_up_replica(&self, request: &Request) -> Result<(Database, bool), ReadFailure> {
        let check = request.needs_quorum_check();
        let options = ReadOptions {
            stale: !check,
            confirmed: check && request.confirmed,
            at: None,
            deadline: request.timeout,
        };
        let readable = self.readable_within(&request.database, options, Duration::ZERO);
        match readable.await {
            Ok(Serving::Here(database)) => Ok((database, false)),
            Ok(Serving::Stale(database, _)) if request.allows_stale() => Ok((database, true)),
            Ok(Serving::There(holders) | Serving::Stale(_, holders)) => {
                Err(ReadFailure::not_holder(holders))
            }
            Err(FleetError::NotReady) => Err(ReadFailure::not_holder(Vec::new())),
            Err(error) => Err(error.into()),
        }
    }
}

fn writes_back(request: &Request) -> bool {
    request.confirmed && request.needs_quorum_check() && !matches!(request.query, Query::Watch(..))
}

/// Whether a read is confirmed, or was so slow that its replica may have fallen behind.
fn must_recheck(request: &Request, stale: bool, located: Instant) -> bool {
    writes_back(request) || needs_recheck(stale, located.elapsed())
}

fn value_bytes(record: &Marked<Record>) -> usize {
    match &record.event {
        Record::Item(ListItem::Entry(entry)) => entry.value.len(),
        _ => 0,
    }
}

/// Redirects the read if the copy has closed, because it may have been handed off after it was located.
fn redirect_if_closed(failure: ReadFailure) -> ReadFailure {
    match failure.kind {
        FailureKind::Closed | FailureKind::Dropped => ReadFailure::not_holder(Vec::new()),
        _ => failure,
    }
}

fn retry_if_corrupt(failure: ReadFailure, copy: &Database) -> ReadFailure {
    if failure.kind == FailureKind::ReadFailed && copy.is_corrupt() {
        return FailureKind::Interrupted.because(format!("{failure}; retry to use another holder"));
    }
    failure
}

/// The cursors of a watch. They delay each event until it has replicated, unless the request allows stale reads.
fn cursors(database: &Database, request: &Request) -> WatchCursors {
    let delay = if request.allows_stale() {
        Duration::ZERO
    } else {
        WATCH_REPLICATION_TIMEOUT
    };
    WatchCursors::new(database.clone(), delay)
}

/// Ends a watch with an error once `cut_off` resolves or its stream ends, as after a failed quorum check. A watch of a copy that
/// receives no writes would otherwise just fall silent.
fn until(records: Records, cut_off: impl Future<Output = ()> + Send + 'static) -> Records {
    const MESSAGE: &str =
        "the holder no longer receives the database's writes; resume the watch at another member";
    let records = stream::try_unfold(records.take_until(Box::pin(cut_off)), |mut records| async {
        match records.next().await {
            Some(record) => Ok(Some((record?, records))),
            None => Err(FailureKind::Interrupted.because(MESSAGE)),
        }
    });
    records.boxed()
}
