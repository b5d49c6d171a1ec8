//! The engine's driver: threads, work queue and clock.
//!
//! One thread runs turns. A second syncs received blocks so that they can be acknowledged without a slow disk stalling other
//! commits. A buffered write that finds the engine idle and the queue empty runs its turn on the calling thread, because a
//! thread handoff costs several times as much as the commit.

mod siblings;
mod switch;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError, TryLockError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crdt::internal::{Action, Write};
use crdt::{
    Block, BlockHash, DatabaseId, Durability, LocalOp, Quarantined, RequestId, Signer,
    SnapshotWrite, Source, Stamp, Store,
};
use kvdb_proto::engine::growth::Pressure;
use kvdb_proto::engine::history::HistoryOptions;
use kvdb_proto::engine::internal::{self, Task};
use kvdb_proto::engine::machine::{Engine, Reply, TurnEnv, TurnOutcome, Work, whole_vv};
use kvdb_proto::engine::queue::{WorkQueue, inbox_cost, inbox_room};
use kvdb_proto::engine::sync_schedule::SyncSchedule;
use kvdb_proto::engine::types::{Delivery, SnapshotOutcome, Truncated, WriteError, Written};
use kvdb_proto::limits::{INBOX_WAIT, SLOW_TURN};
use parking_lot::{Condvar, Mutex, RwLock};
use smallvec::SmallVec;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::events::{EventReceiver, EventSender};
use super::gauge::Gauge;
use super::shared::{ReplicaStats, Shared};
use crate::batch::Batch;
use crate::clock::{Clock, wall_time};

/// Why writes are refused once a turn has panicked.
const PANICKED: &str = "the engine panicked";

/// A cheaply cloneable handle to one store's engine.
pub struct EngineHandle<S: Store>(Arc<Inner<S>>);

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

struct Inner<S> {
    /// `None` once closed, so that handles left over do not keep the store open.
    /// A `std` mutex, because poisoning keeps the engine from running after a panic in a turn.
    engine: std::sync::Mutex<Option<Engine<S>>>,
    inbox: Inbox,
    /// A second way to the same store, to sync it beside the engine.
    store: Mutex<Option<S>>,
    sync: SyncBell,
    /// Local writes that have been asked for and whose callers have not gone on yet.
    in_flight: AtomicUsize,
    /// The last turn waited for the disk: callers leave the next one to the engine's thread, since theirs have more to do.
    slow: AtomicBool,
    signer: Arc<dyn Signer + Send + Sync>,
    news: EventSender,
    /// Why writes are refused, for whoever asks while a turn waits for the disk.
    poison: Mutex<Option<String>>,
    open: RwLock<BTreeMap<DatabaseId, Arc<Shared>>>,
    /// Watchers have come or gone since the last turn.
    watchers_changed: AtomicBool,
    /// The time of the turn in progress.
    turn_time: Mutex<Option<crdt::WallTime>>,
    removes_all_duplicates: AtomicBool,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Set once the engine belongs to a node.
    clock: OnceLock<Clock>,
    /// Set once the compactor runs.
    history: OnceLock<HistoryLimit>,
    gauge: Gauge,
}

/// Links write admission to the compactor.
struct HistoryLimit {
    options: HistoryOptions,
    compact: Arc<Notify>,
}

/// Counts one local write while it lasts.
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

/// Refuses what waits when the engine's thread ends, also by a panic: nobody else would answer it.
struct QueueEnd<'a, S: Store + Clone>(&'a Inner<S>);

impl<S: Store + Clone> Drop for QueueEnd<'_, S> {
    fn drop(&mut self) {
        self.0.refuse_all();
    }
}

struct Inbox {
    queue: Mutex<Queue>,
    arrived: Condvar,
    room: Arc<Semaphore>,
    /// For what peers sent.
    received_room: Arc<Semaphore>,
}

#[derive(Default)]
struct Queue {
    works: WorkQueue<Caller>,
    closed: bool,
}

struct Caller {
    reply: oneshot::Sender<Reply>,
    /// Given back when the work is done.
    _room: OwnedSemaphorePermit,
}

#[derive(Default)]
struct SyncBell {
    owed: Mutex<SyncState>,
    rung: Condvar,
}

#[derive(Default)]
struct SyncState {
    owed: bool,
    closed: bool,
}

impl<S> EngineHandle<S>
where
    S: Store + Clone + Send + 'static,
{
    /// Starts the engine of a store.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub(crate) fn start(store: S, signer: Arc<dyn Signer + Send + Sync>) -> std::io::Result<Self> {
        Self::start_with(store, signer, EventSender::default())
    }

    fn start_with(
        store: S,
        signer: Arc<dyn Signer + Send + Sync>,
        news: EventSender,
    ) -> std::io::Result<Self> {
        let inner = Arc::new(Inner {
            engine: std::sync::Mutex::new(Some(Engine::new(store.clone()))),
            inbox: Inbox::default(),
            store: Mutex::new(Some(store)),
            sync: SyncBell::default(),
            in_flight: AtomicUsize::new(0),
            slow: AtomicBool::new(false),
            signer,
            news,
            poison: Mutex::default(),
            open: RwLock::default(),
            watchers_changed: AtomicBool::new(false),
            turn_time: Mutex::default(),
            removes_all_duplicates: AtomicBool::new(false),
            threads: Mutex::default(),
            clock: OnceLock::new(),
            history: OnceLock::new(),
            gauge: Gauge::default(),
        });
        let spawn = |name: &str, run: fn(&Inner<S>)| {
            let inner = Arc::clone(&inner);
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run(&inner))
        };
        let threads = vec![
            spawn("kvdb-engine", Inner::run)?,
            spawn("kvdb-sync", Inner::run_sync)?,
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

    /// As [`Self::write`].
    pub(crate) async fn commit(
        &self,
        database: DatabaseId,
        write: Write,
        durability: Durability,
    ) -> Result<Written, WriteError> {
        self.0.admit(&database, &write)?;
        let alone = InFlight::enter(&self.0.in_flight);
        // A group costs one signature and one batch for all: with others about, joining one is cheaper for everybody.
        let inline = durability == Durability::Buffered
            && alone.others == 0
            && !self.0.slow.load(Ordering::Relaxed);
        let work = Task::Write(database, write, durability);
        match self.ask(work, inline).await? {
            Reply::Written(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    /// Commits several writes that came at the same time, in one turn as far as they fit: one outcome for each, in order.
    ///
    /// # Cancel safety
    /// As [`Self::write`], for each.
    pub(crate) async fn write_all(
        &self,
        database: DatabaseId,
        writes: Vec<Batch>,
    ) -> SmallVec<[Result<Written, WriteError>; 1]> {
        // Whoever comes meanwhile joins them.
        let _here = InFlight::enter(&self.0.in_flight);
        let mut answers = SmallVec::<[_; 1]>::with_capacity(writes.len());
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
                        // What holds room already must not wait for more of it.
                        self.0.submit_all(std::mem::take(&mut coalesced));
                        self.0.inbox.room(bytes, false).await
                    }
                },
                Err(error) => Err(error),
            };
            answers.push(room.map(|room| {
                let (reply, answer) = oneshot::channel();
                coalesced.push((work, bytes, Caller { reply, _room: room }));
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

    /// Takes no write and no block in from now on, or does so again.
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

    /// Has everything committed before synced soon, beside later commits. News tell when it is on disk.
    pub(crate) fn sync_soon(&self) {
        self.0.owe_sync();
    }

    /// Opens a database that the store has in its catalogue.
    ///
    /// # Errors
    /// When its state cannot be read.
    pub(crate) async fn open(&self, database: DatabaseId) -> Result<Arc<Shared>, WriteError> {
        self.done(Work::Open(database)).await?;
        self.0.shared(&database).ok_or(WriteError::Closed)
    }

    pub(crate) async fn close_database(&self, database: DatabaseId) -> Result<(), WriteError> {
        self.done(Work::Close(database)).await
    }

    /// What is here and not merged of an open database; `None` if it is not open. Waits for a turn.
    pub(crate) fn quarantine(&self, database: &DatabaseId) -> Option<Vec<Quarantined>> {
        let engine = self.0.engine.lock().ok()?;
        engine
            .as_ref()?
            .replica(database)
            .map(|replica| replica.quarantine().collect())
    }

    /// Forgets one block of that, or all. Tells how many.
    pub(crate) fn forget_quarantined(
        &self,
        database: &DatabaseId,
        which: Option<BlockHash>,
    ) -> Option<usize> {
        let mut engine = self.0.engine.lock().ok()?;
        let engine = engine.as_mut()?;
        let forgotten = engine.forget_quarantined(database, which)?;
        if let Some(shared) = self.0.shared(database) {
            shared.advance(&[], stats(engine, database), None);
        }
        Some(forgotten)
    }

    /// Subscribes to engine events, starting with `Opened` for each open database. Supports one consumer.
    pub fn news(&self) -> EventReceiver {
        // Under the engine's lock no turn slips in between.
        let engine = self.0.engine.lock().unwrap_or_else(PoisonError::into_inner);
        let feed = self.0.news.feed();
        if let Some(engine) = engine.as_ref() {
            for database in self.open_databases() {
                self.0.news.put(|buffer| buffer.opened(engine, database));
            }
        }
        feed
    }

    /// Has the next turn look which databases are watched. Of a turn under way now watchers hear through the log.
    pub(crate) fn watchers_changed(&self) {
        self.0.watchers_changed.store(true, Ordering::Release);
    }

    /// The time by which watchers judge expiry. It stands still during a turn, so a touch is either in a view opened after this
    /// call, or its turn finds the same values expired and reports their revival.
    pub(crate) fn watch_time(&self) -> crdt::WallTime {
        let turn = self.0.turn_time.lock();
        turn.unwrap_or_else(|| self.0.now())
    }

    /// An open database as readers see it.
    pub(crate) fn shared(&self, database: &DatabaseId) -> Option<Arc<Shared>> {
        self.0.shared(database)
    }

    /// Databases that are open.
    pub(crate) fn open_databases(&self) -> Vec<DatabaseId> {
        self.0.open.read().keys().copied().collect()
    }

    /// Why writes are refused, if they are. Never waits for a turn.
    pub fn poison(&self) -> Option<String> {
        self.0
            .poison
            .lock()
            .clone()
            .or_else(|| self.0.engine.is_poisoned().then(|| PANICKED.to_owned()))
    }

    /// Goes on with another store in the place of one that refuses writes. `exchange` gives the new one, or `None` if that is not to
    /// be now; what it is handed lets go of the engine's two clones of the old one. Turns wait meanwhile. What is
    /// open stays open, as the new store has it; what waited for other blocks is dropped, since sync brings it again.
    ///
    /// # Errors
    /// When there is no other store: the engine has ended.
    pub(crate) fn renew<E>(
        &self,
        exchange: impl FnOnce(&mut dyn FnMut()) -> Option<Result<S, E>>,
    ) -> Option<Result<(), E>> {
        let mut engine = self.0.engine.lock().ok()?;
        let mut second = self.0.store.lock();
        let (databases, frozen) = (self.open_databases(), engine.as_ref()?.frozen().clone());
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
        for database in &outcome.closed {
            tracing::error!(%database, "closed a database that is unreadable after reopening the store");
        }
        *self.0.poison.lock() = None;
        self.0.watchers_changed.store(true, Ordering::Release);
        self.0.publish(&renewed, &outcome);
        // The engine's thread, which is to join what is staged, sleeps until something comes. Without room something has come.
        if renewed.joining()
            && let Some(room) = self.0.inbox.room_now(0, false)
        {
            let nobody = Caller {
                reply: oneshot::channel().0,
                _room: room,
            };
            drop(self.0.submit(Work::Sync.into(), 0, nobody, false));
        }
        *engine = Some(renewed);
        self.0.news.notify();
        Some(Ok(()))
    }

    /// Bytes that wait for the engine.
    pub fn waiting_bytes(&self) -> usize {
        let inbox = &self.0.inbox;
        let used = |received: bool| {
            inbox_room(received).saturating_sub(inbox.rooms(received).available_permits())
        };
        used(false) + used(true)
    }

    /// Finishes what waits, syncs, and ends the threads. Later calls answer `Closed`.
    ///
    /// # Errors
    /// When the last sync failed.
    pub(crate) async fn close(&self) -> Result<(), WriteError> {
        let synced = self.sync().await;
        let handle = self.clone();
        // Only a runtime that is shutting down drops this task, and then the process ends.
        drop(crate::task::spawn_blocking(move || handle.stop()).await);
        match synced {
            // Closed already: nothing is left to do.
            Err(WriteError::Closed) => Ok(()),
            synced => synced,
        }
    }

    /// Finishes what waits, ends the threads and lets go of the store. Blocks meanwhile.
    pub(crate) fn stop(&self) {
        self.0.shut();
        // Held to the end: whoever stops at the same time waits until it is done.
        let mut threads = self.0.threads.lock();
        for thread in threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("engine thread panicked");
            }
        }
        *self.0.engine.lock().unwrap_or_else(PoisonError::into_inner) = None;
        drop(self.0.store.lock().take());
    }

    async fn done(&self, work: Work) -> Result<(), WriteError> {
        match self.ask(work, false).await? {
            Reply::Done(result) => result,
            _ => Err(WriteError::Closed),
        }
    }

    async fn ask(&self, work: impl Into<Task>, inline: bool) -> Result<Reply, WriteError> {
        let work = work.into();
        let bytes = work.bytes();
        let room = self.0.inbox.room(bytes, work.is_received()).await?;
        let (reply, answer) = oneshot::channel();
        self.0
            .submit(work, bytes, Caller { reply, _room: room }, inline)?;
        // The engine answers everything it took, or it has panicked.
        answer.await.map_err(|_| no_answer())
    }
}

impl Default for Inbox {
    fn default() -> Self {
        let [room, received_room] =
            [false, true].map(|received| Arc::new(Semaphore::new(inbox_room(received))));
        Self {
            queue: Mutex::default(),
            arrived: Condvar::new(),
            room,
            received_room,
        }
    }
}

impl Inbox {
    fn rooms(&self, received: bool) -> &Arc<Semaphore> {
        if received {
            &self.received_room
        } else {
            &self.room
        }
    }

    fn room_now(&self, bytes: usize, received: bool) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.rooms(received))
            .try_acquire_many_owned(room_of(bytes))
            .ok()
    }

    async fn room(&self, bytes: usize, received: bool) -> Result<OwnedSemaphorePermit, WriteError> {
        if let Some(room) = self.room_now(bytes, received) {
            return Ok(room);
        }
        let room = Arc::clone(self.rooms(received)).acquire_many_owned(room_of(bytes));
        match tokio::time::timeout(INBOX_WAIT, room).await {
            Ok(Ok(room)) => Ok(room),
            Ok(Err(_)) => Err(WriteError::Closed),
            Err(_) => Err(WriteError::QueueFull {
                limit: inbox_room(received),
                waited: INBOX_WAIT,
            }),
        }
    }
}

fn room_of(bytes: usize) -> u32 {
    u32::try_from(inbox_cost(bytes)).unwrap_or(u32::MAX)
}

impl<S: Store + Clone> Inner<S> {
    /// Applies the history limits to a write. Deletes always pass, since the live data bounds them.
    fn admit(&self, database: &DatabaseId, write: &Write) -> Result<(), WriteError> {
        let open = self.open.read();
        let (Some(limit), Some(shared)) = (self.history.get(), open.get(database)) else {
            return Ok(());
        };
        let pressure = shared.history_pressure(&limit.options);
        if pressure != Pressure::Normal {
            limit.compact.notify_one();
        }
        if pressure != Pressure::Full || write.ops.iter().all(|op| op.action == Action::Delete) {
            return Ok(());
        }
        let full = WriteError::HistoryFull {
            bytes: shared.unsafe_bytes(),
            limit: limit.options.hard_bytes,
        };
        drop(open);
        // Reopening a failed store holds its lock for long.
        if self.poison.lock().is_some() {
            return Err(full);
        }
        match &*self.store.lock() {
            Some(store) if internal::is_retry(store, database, write) => Ok(()),
            _ => Err(full),
        }
    }

    fn submit(
        &self,
        work: Task,
        bytes: usize,
        caller: Caller,
        inline: bool,
    ) -> Result<(), WriteError> {
        let mut queue = self.inbox.queue.lock();
        if queue.closed {
            return Err(self.ended());
        }
        if inline && queue.works.is_empty() {
            match self.engine.try_lock() {
                Ok(engine) => {
                    drop(queue);
                    let turn = self.turn(engine, vec![work], [caller].into());
                    return turn.map(drop).ok_or(WriteError::Closed);
                }
                Err(TryLockError::Poisoned(_)) => return Err(panicked()),
                Err(TryLockError::WouldBlock) => {}
            }
        }
        internal::push(&mut queue.works, work, bytes, caller);
        drop(queue);
        self.inbox.arrived.notify_one();
        Ok(())
    }

    /// Has all of these writes wait for the same turn.
    fn submit_all(&self, writes: SmallVec<[(Task, usize, Caller); 1]>) {
        let mut queue = self.inbox.queue.lock();
        if queue.closed {
            drop(queue);
            for (_, _, caller) in writes {
                // A caller that has gone does not want its reply.
                drop(caller.reply.send(Reply::Written(Err(self.ended()))));
            }
            return;
        }
        for (work, bytes, caller) in writes {
            internal::push(&mut queue.works, work, bytes, caller);
        }
        drop(queue);
        self.inbox.arrived.notify_one();
    }

    /// The engine's thread: turns over what waits until the queue is closed and empty. While a snapshot is joined, a piece
    /// of that after each.
    fn run(&self) {
        let _end = QueueEnd(self);
        let mut joining = false;
        loop {
            let mut queue = self.inbox.queue.lock();
            while queue.works.is_empty() && !queue.closed && !joining {
                self.inbox.arrived.wait(&mut queue);
            }
            if queue.works.is_empty() && queue.closed {
                return;
            }
            drop(queue);
            // Taken only once the engine is free: what arrives while a caller's turn runs joins the group.
            let Ok(mut engine) = self.engine.lock() else {
                return;
            };
            let Some(open) = engine.as_mut() else {
                return;
            };
            let (works, callers) = internal::take(&mut self.inbox.queue.lock().works, open);
            let had_work = !works.is_empty();
            let mut turn = self.turn(engine, works, callers);
            if had_work && turn == Some(true) {
                let engine = self.engine.lock().ok();
                turn = engine.and_then(|engine| self.turn(engine, Vec::new(), SmallVec::new()));
            }
            let Some(unfinished) = turn else { return };
            joining = unfinished;
        }
    }

    /// The syncing thread: what peers wait to see acknowledged reaches the disk soon.
    fn run_sync(&self) {
        let (started, mut pace) = (Instant::now(), SyncSchedule::default());
        loop {
            let mut state = self.sync.owed.lock();
            while !state.owed && !state.closed {
                self.sync.rung.wait(&mut state);
            }
            self.sync.rung.wait_while_for(
                &mut state,
                |state| !state.closed,
                pace.wait(started.elapsed()),
            );
            if state.closed {
                return;
            }
            drop(state);
            if let Some((began, took, beside)) = self.sync_once() {
                pace.synced(began.saturating_duration_since(started), took, beside);
            }
        }
    }

    /// Syncs any unsynced commits. Returns the sync's start, its duration, and whether it counts toward the rate limit.
    fn sync_once(&self) -> Option<(Instant, Duration, bool)> {
        // First, so that a debt that nobody can pay any more is not looked at again and again.
        self.sync.owed.lock().owed = false;
        let (unsynced, commits) = {
            let mut engine = self.engine.lock().ok()?;
            let engine = engine.as_mut()?;
            (internal::begin_sync(engine), engine.commits())
        };
        if unsynced.is_empty() {
            return None;
        }
        let mut store = self.store.lock().clone()?;
        let began = Instant::now();
        let synced = store.commit(&[], Durability::Sync);
        let took = began.elapsed();
        let mut beside = true;
        match synced {
            Ok(()) => {
                // Under the lock, so that an opening sees either the debt or the news of its payment.
                let mut engine = self.engine.lock().ok()?;
                if let Some(engine) = engine.as_mut() {
                    let synced = internal::end_sync(engine, unsynced);
                    beside = engine.has_only_background_commits(commits);
                    self.news
                        .put(|buffer| internal::report_sync(buffer, &synced));
                }
                drop(engine);
                self.news.notify();
            }
            Err(error) => {
                tracing::error!(%error, "a sync failed; the store refuses writes from now on");
                if let Ok(mut engine) = self.engine.lock()
                    && let Some(engine) = engine.as_mut()
                {
                    engine.set_poison(error.to_string());
                }
                // The first failure is the cause of all later ones.
                self.poison.lock().get_or_insert(error.to_string());
            }
        }
        Some((began, took, beside))
    }

    fn now(&self) -> crdt::WallTime {
        self.clock.get().map_or_else(wall_time, Clock::now)
    }

    /// Commits work without publishing the outcome.
    fn run_turn(&self, engine: &mut Engine<S>, mut works: Vec<Task>) -> TurnOutcome {
        let mut random = rand::random::<u64>;
        let now = *self.turn_time.lock().insert(self.now());
        let mut env = TurnEnv {
            now,
            signer: self.signer.as_ref(),
            random: &mut random,
        };
        let poisoned = engine.poison().is_some();
        let is_holder = self.removes_all_duplicates.load(Ordering::Relaxed);
        engine.remove_all_duplicates(is_holder);
        if !is_holder && let Some(policy) = self.gauge.policy() {
            kvdb_proto::internal::follow_site(engine, &policy);
        }
        // A plain load in nearly every turn.
        if self.watchers_changed.load(Ordering::Relaxed)
            && self.watchers_changed.swap(false, Ordering::AcqRel)
        {
            engine.set_watched(
                self.open
                    .read()
                    .iter()
                    .filter(|(_, shared)| shared.is_watched())
                    .map(|(id, _)| *id)
                    .collect(),
            );
        }
        let began = Instant::now();
        let screened = self.gauge.screen(&mut works, engine);
        let outcome = screened.turn(engine, works, &mut env);
        self.gauge.observe(&outcome);
        *self.turn_time.lock() = None;
        self.slow
            .store(began.elapsed() >= SLOW_TURN, Ordering::Relaxed);
        if !poisoned && let Some(cause) = engine.poison() {
            tracing::error!(
                cause,
                "a commit failed; the store refuses writes from now on"
            );
            // The first failure is the cause of all later ones.
            self.poison.lock().get_or_insert(cause.to_owned());
        }
        outcome
    }

    /// Runs a turn and replies. Returns whether a snapshot is being joined, or `None` if the engine has stopped.
    fn turn(
        &self,
        mut lock: MutexGuard<'_, Option<Engine<S>>>,
        works: Vec<Task>,
        callers: SmallVec<[Caller; 1]>,
    ) -> Option<bool> {
        let engine = lock.as_mut()?;
        let mut outcome = self.run_turn(engine, works);
        self.publish(engine, &outcome);
        let joining = engine.joining();
        let owes_sync = outcome.owes_sync;
        let replies: SmallVec<[_; 1]> = outcome.replies.drain(..).collect();
        internal::reuse(engine, outcome);
        // A woken thread may preempt this one. So unlock first, and wake the most urgent thread first.
        drop(lock);
        if owes_sync {
            self.owe_sync();
        }
        self.news.notify();
        for (caller, reply) in callers.into_iter().zip(replies) {
            // A caller that has gone does not want its reply.
            drop(caller.reply.send(reply));
        }
        Some(joining)
    }

    /// Rings the syncing thread, unless it has been rung already.
    fn owe_sync(&self) {
        let mut state = self.sync.owed.lock();
        if !state.owed {
            state.owed = true;
            drop(state);
            self.sync.rung.notify_one();
        }
    }

    /// Updates readers and buffers the events for replication. Must precede the replies.
    fn publish(&self, engine: &Engine<S>, outcome: &TurnOutcome) {
        for database in &outcome.opened {
            let shared = Shared::new(whole_vv(engine, database), stats(engine, database));
            self.open.write().insert(*database, Arc::new(shared));
        }
        for advance in &outcome.advanced {
            let database = &advance.database;
            if let Some(shared) = self.shared(database) {
                let stats = stats(engine, database);
                if advance.switched {
                    shared.reset(whole_vv(engine, database), stats);
                } else {
                    shared.advance(&advance.vv, stats, advance.changes.clone());
                }
            }
        }
        for database in &outcome.replaced {
            if let Some(shared) = self.shared(database) {
                shared.reset(whole_vv(engine, database), stats(engine, database));
            }
        }
        for database in &outcome.renewed {
            if let Some(shared) = self.shared(database) {
                // Perhaps with the turn whose commit failed; watchers read the log for it.
                let vv: Vec<_> = whole_vv(engine, database).iter().collect();
                shared.advance(&vv, stats(engine, database), None);
            }
        }
        for database in &outcome.closed {
            if let Some(shared) = self.open.write().remove(database) {
                shared.close();
            }
        }
        for (database, outcome) in &outcome.snapshots {
            match outcome {
                SnapshotOutcome::Joined => tracing::info!(%database, "snapshot applied"),
                outcome => tracing::error!(%database, ?outcome, "failed to apply snapshot"),
            }
        }
        self.news.put(|buffer| buffer.turn(engine, outcome));
    }

    fn shared(&self, database: &DatabaseId) -> Option<Arc<Shared>> {
        self.open.read().get(database).cloned()
    }

    /// Why nothing is taken in any more.
    fn ended(&self) -> WriteError {
        if self.engine.is_poisoned() {
            panicked()
        } else {
            WriteError::Closed
        }
    }

    fn refuse_all(&self) {
        // Dropping a sender tells its caller that the engine is gone.
        let mut queue = self.inbox.queue.lock();
        queue.closed = true;
        queue.works.clear();
    }

    /// Ends the threads once what waits is done; callers that come later are refused.
    fn shut(&self) {
        self.inbox.queue.lock().closed = true;
        self.inbox.room.close();
        self.inbox.received_room.close();
        self.inbox.arrived.notify_all();
        self.sync.owed.lock().closed = true;
        self.sync.rung.notify_all();
        for shared in std::mem::take(&mut *self.open.write()).into_values() {
            shared.close();
        }
        self.news.end();
    }
}

fn stats<S: Store>(engine: &Engine<S>, database: &DatabaseId) -> ReplicaStats {
    engine
        .replica(database)
        .map_or_else(ReplicaStats::default, |replica| ReplicaStats {
            meta: *replica.meta(),
            heads: replica.heads().len(),
            pending_blocks: replica.pending().0,
            pending_bytes: replica.pending().1,
            conflicts: replica.conflicts(),
            ahead: replica.ahead(),
        })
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
