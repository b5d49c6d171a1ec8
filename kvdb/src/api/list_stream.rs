//! Streaming listings: a blocking-pool thread scans one snapshot and prefetches a few chunks.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crdt::{DatabaseId, View as _, WallTime};
use futures::Stream;
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::limits::{LIST_CHUNK_BYTES, LIST_CHUNK_ITEMS, MAX_LIST_STREAMS};
use kvdb_proto::list::{ListItem, ListOptions, walk};
use kvdb_proto::watch::{Position, VvSum};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::api::database::Database;
use crate::api::pacer::Pacer;
use crate::api::selection::SelectedKeys;
use crate::engine::shared::Shared;
use crate::store::{RocksStore, RocksView};

/// A stream of listing items from one snapshot.
///
/// Buffers only a few chunks, and holds the snapshot for as long as the reader needs. Failures are yielded as items, so a
/// stream that ends without one is complete.
#[derive(Debug)]
pub struct ListStream {
    chunks: mpsc::Receiver<Chunk>,
    items: std::vec::IntoIter<ListItem>,
    ended: bool,
    _place: OwnedSemaphorePermit,
    /// Keeps a handle alive, so that `Database::is_shared` shows that the database is still being read.
    pub(crate) database: Option<Database>,
}

#[derive(Debug)]
enum Chunk {
    Items(Vec<ListItem>),
    End(Result<(), ReadError>),
}

/// What a stream reads.
pub(crate) enum Scan {
    Range(ListOptions),
    /// Hides only the values that had expired by this time.
    RangeAt(ListOptions, WallTime),
    Keys(SelectedKeys),
}

impl From<ListOptions> for Scan {
    fn from(options: ListOptions) -> Self {
        Self::Range(options)
    }
}

/// The database that a stream reads.
pub(crate) struct ListSource {
    pub(crate) store: RocksStore,
    pub(crate) database: DatabaseId,
    pub(crate) shared: Arc<Shared>,
    /// The time by which values count as expired.
    pub(crate) now: WallTime,
}

impl ListStream {
    /// Starts the scan on a blocking thread. `opened` receives the log position of the listing's snapshot.
    pub(crate) fn start(
        source: ListSource,
        scan: impl Into<Scan>,
        place: OwnedSemaphorePermit,
        opened: Option<oneshot::Sender<Position>>,
    ) -> Self {
        let ListSource {
            store,
            database,
            shared,
            now,
        } = source;
        let (sender, chunks) = mpsc::channel(2);
        let scan = scan.into();
        let runtime = Handle::current();
        crate::task::spawn_blocking(move || {
            let recalls = store.recalls();
            let is_recalled = || recalls.has_changed().unwrap_or(true);
            let mut chunk = Vec::with_capacity(LIST_CHUNK_ITEMS);
            let mut bytes = 0;
            let mut read_on = true;
            let pacer = Pacer::default();
            let mut take = |item: ListItem| {
                bytes += item.bytes();
                chunk.push(item);
                if chunk.len() >= LIST_CHUNK_ITEMS || bytes >= LIST_CHUNK_BYTES {
                    bytes = 0;
                    pacer.rest();
                    let full = Chunk::Items(std::mem::replace(
                        &mut chunk,
                        Vec::with_capacity(LIST_CHUNK_ITEMS),
                    ));
                    // Stop if the reader has dropped the stream, or if the store must be reopened while the reader is stalled.
                    let mut recalled = recalls.clone();
                    read_on = runtime.block_on(async {
                        tokio::select! {
                            sent = sender.send(full) => sent.is_ok(),
                            _ = recalled.changed() => false,
                        }
                    });
                }
                read_on &= shared.gone().is_none();
                read_on
            };
            let result = store
                .listing(&database)
                .map_err(|error| read_error(&error))
                .and_then(|view| {
                    if let Some(opened) = opened {
                        // The receiver may have been dropped.
                        let _ = opened.send(position(&view)?);
                    }
                    let wanted = || pacer.pause(|| !sender.is_closed() && !is_recalled());
                    match &scan {
                        Scan::Range(options) => walk(&view, options, now, &mut take, &wanted),
                        Scan::RangeAt(options, time) => {
                            walk(&view, options, *time, &mut take, &wanted)
                        }
                        Scan::Keys(keys) => keys.walk(&view, now, &mut take),
                    }
                });
            drop(pacer);
            let recalled = is_recalled();
            // Release the store first: the sends below block for as long as the reader stalls.
            drop(store);
            if let Some(error) = shared.gone() {
                drop(sender.blocking_send(Chunk::End(Err(error))));
            } else if recalled {
                drop(sender.blocking_send(Chunk::End(Err(ReadError::Reopened))));
            } else if read_on
                && (chunk.is_empty() || sender.blocking_send(Chunk::Items(chunk)).is_ok())
            {
                drop(sender.blocking_send(Chunk::End(result)));
            }
        });
        Self {
            chunks,
            items: Vec::new().into_iter(),
            ended: false,
            _place: place,
            database: None,
        }
    }
}

/// Takes one of these listing slots without waiting.
pub(super) fn try_slot(slots: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ReadError> {
    let slot = Arc::clone(slots).try_acquire_owned();
    slot.map_err(|_| ReadError::TooManyStreams {
        limit: MAX_LIST_STREAMS,
    })
}

/// The log position of a snapshot.
pub(super) fn position(view: &RocksView<'_>) -> Result<Position, ReadError> {
    let state = view.state().map_err(|error| read_error(&error))?;
    let revision = state.meta.revision;
    let entry = view
        .log(revision)
        .next()
        .transpose()
        .map_err(|error| read_error(&error))?;
    Ok(Position {
        revision,
        dot: entry
            .filter(|entry| entry.revision == revision)
            .map(|entry| entry.dot),
        sum: VvSum::of(&state.merged()),
    })
}

impl Stream for ListStream {
    type Item = Result<ListItem, ReadError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(item) = self.items.next() {
                return Poll::Ready(Some(Ok(item)));
            }
            if self.ended {
                return Poll::Ready(None);
            }
            match std::task::ready!(self.chunks.poll_recv(context)) {
                Some(Chunk::Items(items)) => self.items = items.into_iter(),
                Some(Chunk::End(result)) => {
                    self.ended = true;
                    if let Err(error) = result {
                        return Poll::Ready(Some(Err(error)));
                    }
                }
                // The scan ended without sending `End`: it panicked, or its runtime was shut down.
                None => {
                    self.ended = true;
                    return Poll::Ready(Some(Err(ReadError::Store {
                        cause: "the listing was cut short".to_owned(),
                    })));
                }
            }
        }
    }
}
