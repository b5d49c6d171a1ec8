//! The engine's driver: threads, work queue and clock.
//!
//! One thread runs turns. A second syncs received blocks so that they can be acknowledged without a slow disk stalling other
//! commits. A buffered write that finds the engine idle and the queue empty runs its turn on the calling thread, because a
//! thread handoff costs several times as much as the commit.

mod inbox;
mod readers;
mod runner;
mod siblings;
mod switch;
mod syncer;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError};

use crdt::internal::Write;
use crdt::{
    Block, BlockHash, DatabaseId, Durability, LocalOp, Quarantined, RequestId, Signer,
    SnapshotWrite, Source, Stamp, Store,
};
use kvdb_proto::engine::history::HistoryOptions;
use kvdb_proto::engine::internal::{MirrorStep, MirrorTask, Taken, Task};
use kvdb_proto::engine::machine::{Engine, Reply, Work};
use kvdb_proto::engine::types::{Delivery, Truncated, WriteError, Written};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::checksums::Subscribers;
use super::events::{EventReceiver, EventSender};
use super::gauge::Gauge;
use super::shared::Shared;
use crate::batch::Batch;
use crate::clock::Clock;
pub use inbox::PlannedDelivery;
use inbox::{Caller, Inbox, Plan};
use readers::{OpenDatabases, stats};
use runner::{CoalescedWrite, HistoryLimit, Runner};
use syncer::Syncer;

/// The cause that write errors report once a turn has panicked.
const PANICKED: &str = "the engine panicked";

/// A cheaply cloneable handle to one store's engine.
pub struct EngineHandle<S: Store>(Arc<Runner<S>>);

impl<S: Store> Clone for EngineHandle<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: Store> std::fmt::Debug for EngineHandle<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EngineHandle")
    }
}

/// Counts a local write as in flight until this guard is dropped.
struct InFlight<'a> {
    count: &'a AtomicUsize,
    others: usize,
}

impl<'a> InFlight<'a> {
    fn enter(count: &'a AtomicUsize) -> Self {
        Self {
            count,
            others: count.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<S> EngineHandle<S>
where
    S: Store + Clone + Send + 'static,
{
    /// Starts the engine of a store.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub(crate) fn start(store: S, signer: Arc<dyn Signer + Send + Sync>) -> std::io::Result<Self> {
        Self::start_with(store, signer, EventSender::default())
    }

    /// The subscribers to the checksums of this engine's databases.
    pub(crate) fn subscribers(&self) -> &Subscribers {
        &self.0.subscribers
    }

    fn start_with(
        store: S,
        signer: Arc<dyn Signer + Send + Sync>,
        news: EventSender,
    ) -> std::io::Result<Self> {
        let inner = Arc::new(Runner {
            engine: std::sync::Mutex::new(Some(Engine::new(store.clone()))),
            inbox: Inbox::default(),
            store: Mutex::new(Some(store)),
            sync: Syncer::default(),
            in_flight: AtomicUsize::new(0),
            slow: AtomicBool::new(false),
            signer,
            news,
            subscribers: Subscribers::default(),
            poison: Mutex::default(),
            open: OpenDatabases::default(),
            watchers_changed: AtomicBool::new(false),
            turn_time: Mutex::default(),
            removes_all_duplicates: AtomicBool::new(false),
            threads: Mutex::default(),
            clock: OnceLock::new(),
            history: OnceLock::new(),
            gauge: Gauge::default(),
        });
        let spawn = |name: &str, run: fn(&Runner<S>)| {
            let inner = Arc::clone(&inner);
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run(&inner))
        };
        let threads = vec![
            spawn("kvdb-engine", Runner::run)?,
            spawn("kvdb-sync", Runner::run_sync)?,
        ];
        *inner.threads.lock() = threads;
        Ok(Self(inner))
    }

    /// Enforces the history limits from now on, and notifies `compact` when a database outgrows them.
    pub(crate) fn limit_history(&self, options: HistoryOptions, compact: Arc<Notify>) {
        self.0
            .history
            .get_or_init(|| HistoryLimit { options, compact });
    }

    pub(crate) fn gauge(&self) -> &Gauge {
        &self.0.gauge
    }

    pub(crate) fn use_clock(&self, clock: &Clock) {
        self.0.clock.get_or_init(|| clock.clone());
    }

    /// Switches on [`Engine::remove_all_duplicates`].
    pub(crate) fn remove_all_duplicates(&self) {
        self.0.removes_all_duplicates.store(true, Ordering::Relaxed);
    }

    /// The current time on the clock that stamps blocks.
    pub(crate) fn now(&self) -> crdt::WallTime {
        self.0.now()
    }

    /// Commits a batch of local ops.
    ///
    /// # Errors
    /// See [`WriteError`]: each says whether the write may exist.
    ///
    /// # Durability
    /// `Sync`: on disk before the reply. `Buffered`: survives the process, not a power failure.
    ///
    /// # Cancel safety
    /// Once polled the write may happen even when the future is dropped; never half of it.
    pub async fn write(
        &self,
        database: DatabaseId,
        ops: Vec<LocalOp>,
        request: Option<RequestId>,
        durability: Durability,
    ) -> Result<Written, WriteError> {
        self.commit(database, Write::from_local(ops, request), durability)
            .await
    }

    /// As [`Self::write`], for a prepared `Write`.
    pub(crate) async fn commit(
        &self,
        database: DatabaseId,
        write: Write,
        durability: Durability,
    ) -> Result<Written, WriteError> {
        self.0.admit(&database, &write)?;
        let alone = InFlight::enter(&self.0.in_flight);
        // Concurrent writes go through the queue, because a group commit shares one signature and one store batch among them.
        let inline = durability == Durability::Buffered
            && alone.others == 0
            && !self.0.slow.load(Ordering::Relaxed);
        let work = Task::Write(database, write, durability);
        match self.ask(work, inline).await? {
            Reply::Written(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    /// Commits several writes, in one turn if they fit. Returns one result per write, in order.
    ///
    /// # Cancel safety
    /// As [`Self::write`], for each.
    pub(crate) async fn write_all(
        &self,
        database: DatabaseId,
        writes: Vec<Batch>,
    ) -> SmallVec<Result<Written, WriteError>, 1> {
        // Keeps concurrent writes from running inline, so that they join this group commit.
        let _here = InFlight::enter(&self.0.in_flight);
        let mut answers = SmallVec::<_, 1>::with_capacity(writes.len());
        let mut coalesced = SmallVec::with_capacity(writes.len());
        for batch in writes {
            let admitted = self.0.admit(&database, &batch.write);
            let durability = batch.durability.unwrap_or(Durability::Sync);
            let work = Task::Write(database, batch.write, durability);
            let bytes = work.bytes();
            let room = match admitted {
                Ok(()) => match self.0.inbox.room_now(bytes, false) {
                    Some(room) => Ok(room),
                    None => {
                        // Submit the collected writes first: they hold queue capacity, which is released only when they finish.
                        self.0.submit_all(std::mem::take(&mut coalesced));
                        self.0.inbox.room(bytes, false).await
                    }
                },
                Err(error) => Err(error),
            };
            answers.push(room.map(|room| {
                let (caller, answer) = Caller::new(room);
                coalesced.push(CoalescedWrite {
                    work,
                    bytes,
                    caller,
                });
                answer
            }));
        }
        self.0.submit_all(coalesced);
        let mut written = SmallVec::with_capacity(answers.len());
        // Replies are sent in order, so waiting for the last one first takes a single wakeup.
        for answer in answers.into_iter().rev() {
            written.push(match answer {
                Ok(answer) => match answer.await {
                    Ok(Reply::Written(result)) => result,
                    Ok(_) => Err(WriteError::Closed),
                    Err(_) => Err(no_answer()),
                },
                Err(error) => Err(error),
            });
        }
        written.reverse();
        written
    }

    /// Submits verified blocks and waits for their buffered commit.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn deliver(
        &self,
        database: DatabaseId,
        blocks: Vec<Block>,
        source: Source,
    ) -> Result<Delivery, WriteError> {
        let work = Work::Blocks {
            database,
            blocks,
            source,
        };
        match self.ask(work, false).await? {
            Reply::Delivered(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    /// As [`Self::deliver`], but `plan` creates the blocks on the engine's thread. `bytes` is their estimated size.
    pub(crate) async fn deliver_planned(
        &self,
        database: DatabaseId,
        bytes: usize,
        plan: Plan<S>,
    ) -> Result<(), WriteError> {
        let work = Work::Blocks {
            database,
            blocks: Vec::new(),
            source: Source::PROPOSAL,
        };
        let (mut caller, answer) = Caller::new(self.0.inbox.room(bytes, true).await?);
        caller.plan = Some(plan);
        self.0.submit(work.into(), bytes, caller, false)?;
        match answer.await.map_err(|_| no_answer())? {
            Reply::Delivered(result) => result.map(drop),
            _ => Err(WriteError::Closed),
        }
    }

    /// Discards up to `limit` of the oldest blocks, up to revision `through`, even if peers need them. The commit is
    /// buffered.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn truncate(
        &self,
        database: DatabaseId,
        through: u64,
        limit: usize,
    ) -> Result<Truncated, WriteError> {
        let work = Work::Truncate {
            database,
            through,
            limit,
        };
        match self.ask(work, false).await? {
            Reply::Truncated(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    /// Runs work that merges no block on an open or closed database. A closed one stays invisible to
    /// readers and replication. The caller must keep it from being opened or removed meanwhile.
    pub(crate) async fn maintain(
        &self,
        database: DatabaseId,
        work: Work,
    ) -> Result<Reply, WriteError> {
        if self.shared(&database).is_some() {
            return self.ask(work, false).await;
        }
        let inner = Arc::clone(&self.0);
        let turn = move || {
            let mut engine = inner.engine.lock().map_err(|_| panicked())?;
            let engine = engine
                .as_mut()
                .filter(|engine| engine.replica(&database).is_none())
                .ok_or(WriteError::Closed)?;
            let works = [Work::Open(database), work, Work::Close(database)]
                .map(Task::Work)
                .into();
            let mut replies = inner.run_turn(engine, works).replies.into_iter();
            if let Some(Reply::Done(opened)) = replies.next() {
                opened?;
            }
            replies.next().ok_or_else(no_answer)
        };
        crate::task::spawn_blocking(turn)
            .await
            .map_err(|_| no_answer())?
    }

    /// Submits a verified snapshot part and waits for its buffered commit.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn stage(
        &self,
        database: DatabaseId,
        write: SnapshotWrite,
    ) -> Result<(), WriteError> {
        self.done(Work::Stage { database, write }).await
    }

    pub(crate) async fn stage_mirror(
        &self,
        database: DatabaseId,
        step: MirrorStep,
    ) -> Result<Taken, WriteError> {
        let (task, taken) = MirrorTask::new(database, step);
        self.done(Task::Mirror(task)).await?;
        Ok(taken.get().cloned().unwrap_or_default())
    }

    /// Freezes or unfreezes a database. A frozen database accepts neither local writes nor received blocks.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub(crate) async fn freeze(
        &self,
        database: DatabaseId,
        frozen: bool,
    ) -> Result<(), WriteError> {
        self.done(Work::Freeze { database, frozen }).await
    }

    /// Discards up to `limit` request outcomes, oldest first: those stamped before `before` or in excess of `keep`. The
    /// commit is buffered.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn forget(
        &self,
        database: DatabaseId,
        before: Stamp,
        keep: u64,
        limit: usize,
    ) -> Result<usize, WriteError> {
        let work = Work::Forget {
            database,
            before,
            keep,
            limit,
        };
        match self.ask(work, false).await? {
            Reply::Forgotten(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    /// Returns once everything committed before is on disk.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn sync(&self) -> Result<(), WriteError> {
        self.done(Work::Sync).await
    }

    /// Requests a background sync of all earlier commits, which does not block later ones. Engine events report when the blocks are
    /// durable.
    pub(crate) fn sync_soon(&self) {
        self.0.sync.owe();
    }

    /// Opens a database that the store has in its catalogue.
    ///
    /// # Errors
    /// The database's state cannot be read.
    pub(crate) async fn open(&self, database: DatabaseId) -> Result<Arc<Shared>, WriteError> {
        self.done(Work::Open(database)).await?;
        self.0.open.get(&database).ok_or(WriteError::Closed)
    }

    pub(crate) async fn close_database(&self, database: DatabaseId) -> Result<(), WriteError> {
        self.done(Work::Close(database)).await
    }

    /// The quarantined blocks of a database; `None` if it is not open. Blocks until the current turn ends.
    pub(crate) fn quarantine(&self, database: &DatabaseId) -> Option<Vec<Quarantined>> {
        let engine = self.0.engine.lock().ok()?;
        engine
            .as_ref()?
            .replica(database)
            .map(|replica| replica.quarantine().collect())
    }

    /// Removes one block from a database's quarantine, or all if `which` is `None`. Returns the number removed.
    pub(crate) fn forget_quarantined(
        &self,
        database: &DatabaseId,
        which: Option<BlockHash>,
    ) -> Option<usize> {
        let mut engine = self.0.engine.lock().ok()?;
        let engine = engine.as_mut()?;
        let forgotten = engine.forget_quarantined(database, which)?;
        if let Some(shared) = self.0.open.get(database) {
            shared.advance(&[], stats(engine, database), None);
        }
        Some(forgotten)
    }

    /// Subscribes to engine events, starting with `Opened` for each open database. Supports one consumer.
    pub fn news(&self) -> EventReceiver {
        // Hold the engine's lock, so that no turn runs between the subscription and the `Opened` events.
        let engine = self.0.engine.lock().unwrap_or_else(PoisonError::into_inner);
        let feed = self.0.news.feed();
        if let Some(engine) = engine.as_ref() {
            for database in self.open_databases() {
                self.0.news.put(|buffer| buffer.opened(engine, database));
            }
        }
        feed
    }

    /// Makes the next turn refresh the set of watched databases. New watchers read the changes of a turn in progress from the log.
    pub(crate) fn watchers_changed(&self) {
        self.0.watchers_changed.store(true, Ordering::Release);
    }

    /// The time that watchers use to decide whether a value has expired. During a turn it stays at that turn's time.
    ///
    /// This keeps a watcher from missing a concurrent touch. Either a view opened after this call includes the touch, or the touch's turn
    /// also considers the value expired and reports its revival.
    pub(crate) fn watch_time(&self) -> crdt::WallTime {
        let turn = self.0.turn_time.lock();
        turn.unwrap_or_else(|| self.0.now())
    }

    /// The state that an open database shares with its readers.
    pub(crate) fn shared(&self, database: &DatabaseId) -> Option<Arc<Shared>> {
        self.0.open.get(database)
    }

    pub(crate) fn open_databases(&self) -> Vec<DatabaseId> {
        self.0.open.0.read().keys().copied().collect()
    }

    /// The reason that the store refuses writes, if it is poisoned. Never waits for a turn.
    pub fn poison(&self) -> Option<String> {
        self.0
            .poison
            .lock()
            .clone()
            .or_else(|| self.0.engine.is_poisoned().then(|| PANICKED.to_owned()))
    }

    /// Replaces a poisoned store. No turn runs meanwhile.
    ///
    /// `exchange` returns the new store, or `None` to keep the old one for now. It receives a callback that drops the engine's two handles
    /// to the old store. Open databases are reloaded from the new store. Blocks that were waiting for dependencies are discarded, since
    /// replication delivers them again.
    ///
    /// # Errors
    /// `exchange` failed to provide a new store. The engine has then stopped.
    pub(crate) fn renew<E>(
        &self,
        exchange: impl FnOnce(&mut dyn FnMut()) -> Option<Result<S, E>>,
    ) -> Option<Result<(), E>> {
        let mut engine = self.0.engine.lock().ok()?;
        let mut second = self.0.store.lock();
        let databases = self.open_databases();
        let frozen = engine.as_ref()?.frozen().clone();
        let store = match exchange(&mut || {
            drop(engine.take());
            drop(second.take());
        })? {
            Ok(store) => store,
            Err(error) => return Some(Err(error)),
        };
        *second = Some(store.clone());
        let mut renewed = Engine::new(store);
        let outcome = renewed.reopen(databases, frozen);
        *self.0.poison.lock() = None;
        self.0.watchers_changed.store(true, Ordering::Release);
        self.0.publish(&renewed, &outcome);
        // Wake the engine's thread, so that it resumes applying the staged snapshot. If the queue is full, the thread is awake already.
        if renewed.joining()
            && let Some(room) = self.0.inbox.room_now(0, false)
        {
            let (nobody, _) = Caller::new(room);
            drop(self.0.submit(Work::Sync.into(), 0, nobody, false));
        }
        *engine = Some(renewed);
        self.0.news.notify();
        Some(Ok(()))
    }

    /// The size of the queued and running work, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.0.inbox.waiting_bytes()
    }

    /// Finishes the queued work, syncs, and stops the threads. Later calls fail with `Closed`.
    ///
    /// # Errors
    /// When the last sync failed.
    pub(crate) async fn close(&self) -> Result<(), WriteError> {
        let synced = self.sync().await;
        let handle = self.clone();
        // Only a runtime that is shutting down drops this task, and then the process ends.
        drop(crate::task::spawn_blocking(move || handle.stop()).await);
        match synced {
            // The engine was already closed, so there is nothing to sync.
            Err(WriteError::Closed) => Ok(()),
            synced => synced,
        }
    }

    /// Finishes the queued work, stops the threads and releases the store. Blocks the calling thread.
    pub(crate) fn stop(&self) {
        self.0.shut();
        // Hold the lock to the end, so that a concurrent call also waits for the shutdown to complete.
        let mut threads = self.0.threads.lock();
        for thread in threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("engine thread panicked");
            }
        }
        *self.0.engine.lock().unwrap_or_else(PoisonError::into_inner) = None;
        drop(self.0.store.lock().take());
    }

    async fn done(&self, work: impl Into<Task>) -> Result<(), WriteError> {
        match self.ask(work, false).await? {
            Reply::Done(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    async fn ask(&self, work: impl Into<Task>, inline: bool) -> Result<Reply, WriteError> {
        let work = work.into();
        let bytes = work.bytes();
        let room = self.0.inbox.room(bytes, work.is_received()).await?;
        let (caller, answer) = Caller::new(room);
        self.0.submit(work, bytes, caller, inline)?;
        // The engine replies to all work that it has accepted, unless it panics.
        answer.await.map_err(|_| no_answer())
    }
}

fn no_answer() -> WriteError {
    WriteError::Unknown {
        cause: "the engine stopped without responding".to_owned(),
    }
}

fn panicked() -> WriteError {
    WriteError::Poisoned {
        cause: PANICKED.to_owned(),
    }
}

#[cfg(test)]
mod tests;
