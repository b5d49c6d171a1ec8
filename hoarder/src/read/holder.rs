//! Serves a request on this member, for a local or remote requester.

use std::time::{Duration, Instant};

use crdt::Key;
use futures::stream::{self, StreamExt as _};
use hoarder_proto::read::{Query, Record, Request, Version, needs_recheck};
use kvdb::{Database, Entry, WatchCursors};

use super::{FailureKind, Opened, ReadFailure, ReadStream, Served, replica};
use crate::limits::WATCH_REPLICATION_TIMEOUT;
use crate::{Fleet, FleetError, ReadOptions, Serving, driver};

impl Fleet {
    /// Fails with [`FailureKind::NotHolder`] whenever the requester should try elsewhere.
    pub(super) async fn open_here(&self, request: &Request, only: Option<&Key>) -> Opened {
        let served = |value, stale| Served {
            value,
            served_by: self.me,
            stale,
        };
        if let Query::Drain(draining) = request.query {
            self.drain(draining).await?;
            return Ok(served(stream::empty().boxed(), false));
        }
        let (database, stale) = self.checked_replica(request).await?;
        if let Query::Purge { start, wait } = request.query {
            let progress = Box::pin(self.purge_here(database, request, start, wait)).await?;
            return Ok(served(progress, stale));
        }
        let located = driver::now();
        let is_watch = matches!(request.query, Query::Watch(..));
        let cursors = is_watch.then(|| cursors(&database, request));
        let opened = replica::open(
            database,
            request,
            &self.reads.demand,
            cursors,
            only.cloned(),
        )
        .await;
        let mut records = opened.map_err(redirect_if_closed)?;
        self.recheck(request, stale, located).await?;
        if is_watch && !request.allows_stale() {
            records = until(records, self.cut_off(&request.database));
        }
        Ok(served(records, stale))
    }

    /// As [`Self::open_here`] for a get that waits for no write, but without the cost of a stream.
    pub(super) async fn get_here(
        &self,
        request: &Request,
        key: &Key,
    ) -> Result<Served<Option<Entry>>, ReadFailure> {
        let (database, stale) = self.checked_replica(request).await?;
        let located = driver::now();
        let value = replica::get(database, key)
            .await
            .map_err(redirect_if_closed)?;
        self.recheck(request, stale, located).await?;
        Ok(Served {
            value,
            served_by: self.me,
            stale,
        })
    }

    /// Fails if the read was slow and this member is no longer a ready holder. A confirmed read also waits until all that it may
    /// have seen is on a write quorum.
    async fn recheck(
        &self,
        request: &Request,
        stale: bool,
        located: Instant,
    ) -> Result<(), ReadFailure> {
        if request.confirmed
            && request.needs_quorum_check()
            && !matches!(request.query, Query::Watch(..))
        {
            return match Box::pin(self.write_back(&request.database, request.timeout)).await {
                Ok(Serving::Here(_)) => Ok(()),
                _ => Err(ReadFailure::not_holder(Vec::new())),
            };
        }
        if needs_recheck(stale, located.elapsed())
            && Box::pin(self.served(&request.database)).await?.is_none()
        {
            return Err(ReadFailure::not_holder(Vec::new()));
        }
        Ok(())
    }

    /// The local replica after any quorum check, and whether it is stale.
    async fn checked_replica(&self, request: &Request) -> Result<(Database, bool), ReadFailure> {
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

/// The replica may have been handed off after it was located.
fn redirect_if_closed(failure: ReadFailure) -> ReadFailure {
    match failure.kind {
        FailureKind::Closed | FailureKind::Dropped => ReadFailure::not_holder(Vec::new()),
        _ => failure,
    }
}

/// Delays events until they have replicated, unless the requester has no use for that.
fn cursors(database: &Database, request: &Request) -> WatchCursors {
    let immediate = request.allows_stale() || request.version == Version::V1;
    let delay = if immediate {
        Duration::ZERO
    } else {
        WATCH_REPLICATION_TIMEOUT
    };
    WatchCursors::new(database.clone(), delay)
}

/// Fails a watch once its replica is cut off, since it would otherwise just fall silent.
fn until(
    records: ReadStream<Record>,
    cut_off: impl Future<Output = ()> + Send + 'static,
) -> ReadStream<Record> {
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
