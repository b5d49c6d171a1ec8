//! A point-in-time view, readable from any thread, for sending snapshots.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crdt::internal::mirror::{Request, Response, respond};
use crdt::limits::CHUNK_BYTES;
use crdt::snapshot::{Piece, SnapshotReadError, read_piece};
use crdt::{Cursor, DatabaseId, ReplicaState, View as _};
use kvdb_proto::replication::internal::catch_up::RESPONSE_FRAME_BYTES;
use parking_lot::Mutex;
use thiserror::Error;

use super::{RocksStore, StoreError};

/// How often an idle view checks whether it must release the store for reopening.
const RECALL_LOOK: Duration = Duration::from_secs(1);

/// A RocksDB snapshot owned by a dedicated thread, because it cannot move between threads. Until dropped, it keeps the store
/// open and old data on disk.
#[derive(Debug)]
pub struct ExportView {
    asks: Option<SyncSender<Ask>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
enum Ask {
    State(SyncSender<ReplicaState>),
    Read(Cursor, SyncSender<Result<Piece, ExportError>>),
    Respond(
        Request,
        usize,
        SyncSender<Result<Vec<Response>, ExportError>>,
    ),
}

/// Why an export view cannot be opened or read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The store cannot read, or lacks a value.
    #[error(transparent)]
    Read(#[from] SnapshotReadError<StoreError>),
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(String),
    /// The view's thread has stopped.
    #[error("the snapshot reader thread has stopped")]
    Ended,
}

impl From<StoreError> for ExportError {
    fn from(error: StoreError) -> Self {
        Self::Read(error.into())
    }
}

impl ExportView {
    /// Opens a view of the state at some point during the call.
    ///
    /// # Errors
    /// The database is not in the store, or a thread cannot be spawned.
    pub fn open(store: RocksStore, database: DatabaseId) -> Result<Self, ExportError> {
        let (asks, asked) = sync_channel(1);
        let (ready, opened) = sync_channel(1);
        let thread = std::thread::Builder::new()
            .name("kvdb-snapshot".to_owned())
            .spawn(move || {
                if let Err(error) = serve(&store, &database, &ready, &asked) {
                    // `open` is waiting for exactly one result.
                    let _ = ready.send(Err(error.into()));
                }
            })
            .map_err(|error| ExportError::Thread(error.to_string()))?;
        opened.recv().map_err(|_| ExportError::Ended)??;
        Ok(Self {
            asks: Some(asks),
            thread: Mutex::new(Some(thread)),
        })
    }

    /// The replica's state in the view.
    ///
    /// # Errors
    /// The view's thread has stopped.
    pub fn state(&self) -> Result<ReplicaState, ExportError> {
        self.ask(Ask::State)
    }

    /// Reads the snapshot chunk at a cursor.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(&self, at: &Cursor) -> Result<Piece, ExportError> {
        self.ask(|reply| Ask::Read(at.clone(), reply))?
    }

    pub(crate) fn respond(
        &self,
        request: Request,
        budget: usize,
    ) -> Result<Vec<Response>, ExportError> {
        self.ask(|reply| Ask::Respond(request, budget, reply))?
    }

    fn ask<T>(&self, ask: impl FnOnce(SyncSender<T>) -> Ask) -> Result<T, ExportError> {
        let (reply, answer) = sync_channel(1);
        let asks = self.asks.as_ref().ok_or(ExportError::Ended)?;
        asks.send(ask(reply)).map_err(|_| ExportError::Ended)?;
        answer.recv().map_err(|_| ExportError::Ended)
    }
}

fn serve(
    store: &RocksStore,
    database: &DatabaseId,
    ready: &SyncSender<Result<(), ExportError>>,
    asked: &Receiver<Ask>,
) -> Result<(), StoreError> {
    let recalls = store.recalls();
    let view = store.snapshot(database)?;
    let state = view.state()?;
    // Sends only fail if the view's owner is gone, so their errors are ignored.
    let _ = ready.send(Ok(()));
    while !recalls.has_changed().unwrap_or(true) {
        match asked.recv_timeout(RECALL_LOOK) {
            Ok(Ask::State(reply)) => _ = reply.send(state.clone()),
            Ok(Ask::Read(at, reply)) => {
                _ = reply
                    .send(read_piece(&view, &state, &at, CHUNK_BYTES).map_err(ExportError::from));
            }
            Ok(Ask::Respond(request, budget, reply)) => {
                let frames = respond(&view, &state, &request, budget, RESPONSE_FRAME_BYTES);
                _ = reply.send(frames.map_err(ExportError::from));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(())
}

impl Drop for ExportView {
    fn drop(&mut self) {
        drop(self.asks.take());
        if let Some(thread) = self.thread.lock().take() {
            // The thread exits after its last response. Joining it ensures that the store is released when this returns.
            drop(thread.join());
        }
    }
}
