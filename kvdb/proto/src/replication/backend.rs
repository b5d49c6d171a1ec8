//! The engine and store interfaces that replication uses.

use std::future::Future;

use crdt::internal::mirror::{Goal, Request, Response, Split};
use crdt::limits::CHUNK_BYTES;
use crdt::snapshot::{Piece, chunk_hash, read_piece, snapshot_head};
use crdt::{
    Block, Cursor, DatabaseId, Dot, LogEntry, ReplicaState, SnapshotId, SnapshotWrite, Source,
    Store, VersionVector, View, WallTime,
};
use thiserror::Error;

use super::ranges::{RangeRead, RangeTask};
use super::sync::catch_up::MirrorSummaries;
use super::sync::{OpenedView, ReadChunk, ReadFrom};
use crate::engine::mirror::{MirrorStep, Taken};
use crate::engine::types::{Delivery, LogChunk, WriteError};

/// The store could not read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot read from the store: {0}")]
pub struct BackendError(pub String);

/// The change logs of a store, as replication sees them. Both calls block the thread.
pub trait LogSource {
    /// Reads the log in merge order, starting at revision `from` and omitting the blocks for which `skip` is true. The first block is
    /// returned even if it is larger than `max_bytes`.
    ///
    /// # Errors
    /// The store cannot be read.
    fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, BackendError>;

    /// The revision at which a block was merged, if it is kept.
    ///
    /// # Errors
    /// The store cannot be read.
    fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, BackendError>;
}

/// A point-in-time view of a replica, for sending a snapshot. Both methods block the thread.
pub trait SnapshotView: Send + Sync + 'static {
    /// Returns the view's snapshot head, labelled with `id`, and its version vector.
    ///
    /// # Errors
    /// The store cannot be read.
    fn opened(&self, id: SnapshotId) -> Result<OpenedView, BackendError>;

    /// Reads the chunk that starts at a cursor.
    ///
    /// # Errors
    /// The store cannot be read.
    fn read(&self, at: &Cursor) -> Result<ReadChunk, BackendError>;

    /// Responds to a catch-up request from this view, with about `budget` bytes. See [`Backend::KEEPS_MIRRORS`].
    #[doc(hidden)]
    fn respond(&self, _request: Request, _budget: usize) -> Result<Vec<Response>, BackendError> {
        Err(BackendError(NO_MIRRORS.to_owned()))
    }
}

/// Engine and store, as replication sees them.
pub trait Backend: LogSource + Clone + Send + Sync + 'static {
    /// Hands verified blocks of one database to the engine; resolves after they are committed or held.
    fn deliver(
        &self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> impl Future<Output = Result<Delivery, WriteError>> + Send;

    /// Hands a verified part of a snapshot to the engine; resolves after it is committed.
    fn stage(
        &self,
        database: DatabaseId,
        write: SnapshotWrite,
    ) -> impl Future<Output = Result<(), WriteError>> + Send;

    /// Summarizes a key range; see [`super::ranges::read_range`]. Blocks the thread.
    ///
    /// # Errors
    /// The store cannot be read.
    fn read_range(
        &self,
        database: &DatabaseId,
        task: &RangeTask,
    ) -> Result<RangeRead, BackendError>;

    /// The point-in-time view that [`Backend::view`] opens.
    type View: SnapshotView;

    /// Opens a point-in-time view. Blocks the thread.
    ///
    /// # Errors
    /// The store cannot be read.
    fn view(&self, database: &DatabaseId) -> Result<Self::View, BackendError>;

    /// Whether the backend implements the hidden methods of this trait and of its view, which fetch only the rows that differ from a
    /// peer's. If not, the node transfers whole snapshots.
    #[doc(hidden)]
    const KEEPS_MIRRORS: bool = false;

    /// Divides key ranges of the database's mirror (its rows plus those fetched so far) into summarized parts. Blocks the thread.
    #[doc(hidden)]
    fn survey(
        &self,
        _: &DatabaseId,
        _: Goal,
        _: &[Split],
    ) -> Result<MirrorSummaries, BackendError> {
        Err(BackendError(NO_MIRRORS.to_owned()))
    }

    #[doc(hidden)]
    fn stage_mirror(
        &self,
        _: DatabaseId,
        _: MirrorStep,
    ) -> impl Future<Output = Result<Taken, WriteError>> + Send {
        std::future::ready(Err(WriteError::Closed))
    }
}

const NO_MIRRORS: &str = "this store cannot compare ranges";

/// A store copy used as a point-in-time view in tests and simulations.
#[derive(Debug)]
pub struct PlainView<S>(pub S, pub DatabaseId);

impl<S: Store + Send + Sync + 'static> SnapshotView for PlainView<S> {
    fn opened(&self, id: SnapshotId) -> Result<OpenedView, BackendError> {
        let view = self.0.view(&self.1).map_err(|error| cannot_read(&error))?;
        let state = view.state().map_err(|error| cannot_read(&error))?;
        Ok(opened_view(id, &state))
    }

    fn read(&self, at: &Cursor) -> Result<ReadChunk, BackendError> {
        let view = self.0.view(&self.1).map_err(|error| cannot_read(&error))?;
        let state = view.state().map_err(|error| cannot_read(&error))?;
        read_view(&view, &state, at, CHUNK_BYTES)
    }
}

/// Describes a replica's state as the start of the snapshot `id`.
#[must_use]
pub fn opened_view(id: SnapshotId, state: &ReplicaState) -> OpenedView {
    OpenedView {
        head: snapshot_head(id, state),
        vv: state.merged(),
        revision: state.meta.revision,
    }
}

impl From<Piece> for ReadChunk {
    fn from(piece: Piece) -> Self {
        Self {
            hash: chunk_hash(&piece.bytes),
            bytes: piece.bytes,
            next: piece.next,
        }
    }
}

/// Reads and hashes a chunk of about the given size at a cursor.
///
/// # Errors
/// The store cannot be read.
pub fn read_view<V: View>(
    view: &V,
    state: &ReplicaState,
    at: &Cursor,
    max_bytes: usize,
) -> Result<ReadChunk, BackendError> {
    let piece = read_piece(view, state, at, max_bytes).map_err(|error| cannot_read(&error))?;
    Ok(piece.into())
}

/// A `LogSource` over any `Store`, for tests and simulations. The RocksDB store has a faster implementation of its own.
#[derive(Debug)]
pub struct PlainLog<'a, S>(pub &'a S);

impl<S: Store> LogSource for PlainLog<'_, S> {
    fn read_log(
        &self,
        database: &DatabaseId,
        from: u64,
        max_bytes: usize,
        skip: &dyn Fn(&Dot) -> bool,
    ) -> Result<LogChunk, BackendError> {
        let view = self.0.view(database).map_err(|error| cannot_read(&error))?;
        let mut chunk = LogChunk {
            next: from,
            end: true,
            ..LogChunk::default()
        };
        let mut bytes = 0;
        for entry in view.log(from) {
            let LogEntry { revision, dot, .. } = entry.map_err(|error| cannot_read(&error))?;
            if !skip(&dot) {
                let missing = || BackendError("a block of the log is missing".to_owned());
                let block = view
                    .block(&dot)
                    .map_err(|error| cannot_read(&error))?
                    .ok_or_else(missing)?
                    .bytes;
                if !chunk.blocks.is_empty() && bytes + block.len() > max_bytes {
                    chunk.end = false;
                    break;
                }
                bytes += block.len();
                chunk.blocks.push((revision, dot, block));
            }
            chunk.next = revision + 1;
        }
        if chunk.end {
            // Skip compacted revisions in later reads.
            let state = view.state().map_err(|error| cannot_read(&error))?;
            chunk.next = chunk.next.max(state.meta.revision + 1);
        }
        Ok(chunk)
    }

    fn revision_of(&self, database: &DatabaseId, dot: &Dot) -> Result<Option<u64>, BackendError> {
        let view = self.0.view(database).map_err(|error| cannot_read(&error))?;
        let block = view.block(dot).map_err(|error| cannot_read(&error))?;
        Ok(block.map(|block| block.revision))
    }
}

fn cannot_read(error: &dyn std::error::Error) -> BackendError {
    BackendError(error.to_string())
}

/// Executes an `Output::ReadLog`. Blocks the thread.
///
/// # Errors
/// The store cannot be read.
pub fn read<L: LogSource>(
    logs: &L,
    database: &DatabaseId,
    from: &ReadFrom,
    max_bytes: usize,
    skip: &VersionVector,
) -> Result<LogChunk, BackendError> {
    let revisions = |dots: &[Dot]| -> Result<Vec<u64>, BackendError> {
        let found = dots.iter().map(|dot| logs.revision_of(database, dot));
        found.filter_map(Result::transpose).collect()
    };
    let mut oldest = None;
    let from = match from {
        ReadFrom::Revision(revision) => Some(*revision),
        ReadFrom::Lowest(dots) => revisions(dots)?.into_iter().min(),
        ReadFrom::Dated(dots) => {
            let revisions = revisions(dots)?;
            for revision in &revisions {
                let written = written_at(logs, database, *revision)?;
                oldest = oldest.into_iter().chain(written).min();
            }
            revisions.into_iter().min()
        }
    };
    let chunk = logs.read_log(database, from.unwrap_or(1), max_bytes, &|dot| {
        skip.covers(dot)
    })?;
    Ok(LogChunk { oldest, ..chunk })
}

/// When the block at a revision was written.
fn written_at<L: LogSource>(
    logs: &L,
    database: &DatabaseId,
    revision: u64,
) -> Result<Option<WallTime>, BackendError> {
    let mut chunk = logs.read_log(database, revision, 0, &|_| false)?;
    let block = chunk
        .blocks
        .pop()
        .and_then(|(_, _, bytes)| Block::from_store(bytes).ok());
    Ok(block.map(|block| WallTime(block.stamp().unix_ms())))
}
