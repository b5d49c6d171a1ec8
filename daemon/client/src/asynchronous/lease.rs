//! Locks and service registrations of the async client. A task drives each [`Tenure`].

#![expect(clippy::missing_errors_doc, reason = "as in the blocking client")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::{Dot, Key};
use futures::future::select_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::AsyncDatabase;
use super::server::Call;
use crate::api::{BatchOp, BatchRequest};
use crate::client::parse_json;
use crate::lease::counter::Counter;
use crate::lease::orphan::Orphan;
use crate::lease::race::Race;
use crate::lease::tenure::{
    Action, CLEANUP_TIME, Kind, RETRY, Reply, Spec, Tenure, Write, unless_taken,
};
use crate::lease::waiter::Waiter;
use crate::lease::{now, warn_if_shared};
use crate::retry::Timing;
use crate::{ClientError, Method, ReadOptions, WriteOptions, new_request};

impl AsyncDatabase {
    /// Takes a lock: see [`crate::Database::lock`]. If the call is cancelled, a task frees the lock that it may have taken.
    pub async fn lock(&self, key: &Key, ttl: Duration) -> Result<AsyncLease, ClientError> {
        loop {
            if let Some(lease) = self.try_lock(key, ttl, Duration::MAX).await? {
                return Ok(lease);
            }
        }
    }

    /// As [`Self::lock`], but returns `None` if the lock is still taken after `wait`, which may be zero.
    pub async fn try_lock(
        &self,
        key: &Key,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<AsyncLease>, ClientError> {
        self.try_lock_with_value(key, new_request().as_bytes(), ttl, wait)
            .await
    }

    /// As [`Self::try_lock`], with a value: see [`crate::Database::try_lock_with_value`].
    pub async fn try_lock_with_value(
        &self,
        key: &Key,
        value: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<AsyncLease>, ClientError> {
        let spec = Spec::new(Kind::Lock, key, value, ttl)?;
        let mut waiter = Waiter::new(wait);
        loop {
            let pause = match unless_taken(acquire(self, &spec, waiter.left()).await) {
                Ok(Some(tenure)) => return Ok(Some(AsyncLease::start(self, tenure))),
                Ok(None) => {
                    let Some(limit) = waiter.watch() else {
                        return Ok(None);
                    };
                    let watched = timeout(limit, watch_lock(self, key, &mut waiter)).await;
                    watched.unwrap_or_else(|_| waiter.pause())
                }
                Err(error) => waiter.failed(error)?,
            };
            sleep(pause).await;
        }
    }

    /// Puts a key and keeps it alive: see [`crate::Database::register`].
    pub async fn register(
        &self,
        key: &Key,
        value: &[u8],
        ttl: Duration,
    ) -> Result<AsyncRegistration, ClientError> {
        let spec = Spec::new(Kind::Registration, key, value, ttl)?;
        let tenure = acquire(self, &spec, Duration::ZERO).await?;
        Ok(AsyncRegistration(AsyncLease::start(self, tenure)))
    }
}

/// The ownership of a lock, with the guarantees of a [`crate::Lease`].
#[derive(Debug)]
#[must_use = "dropping a lease releases it"]
pub struct AsyncLease(Arc<Keeper>);

impl AsyncLease {
    fn start(database: &AsyncDatabase, tenure: Tenure) -> Self {
        let keeper = Arc::new(Keeper {
            database: AsyncDatabase::new(Arc::clone(&database.router)),
            tenure: Mutex::new(tenure),
            changed: Notify::new(),
        });
        tokio::spawn(Arc::clone(&keeper).run());
        Self(keeper)
    }

    /// Whether the lease is certain to be valid now. It reads the clock, so it is right even after a pause.
    pub fn is_held(&self) -> bool {
        self.check().is_ok()
    }

    fn check(&self) -> Result<(), ClientError> {
        self.0.check().map(drop)
    }

    /// Waits until the lease is lost or released, and returns the cause. Cancel safe.
    pub async fn lost(&self) -> ClientError {
        loop {
            let changed = self.0.changed.notified();
            match self.0.check() {
                Ok(pause) => drop(timeout(pause, changed).await),
                Err(cause) => return cause,
            }
        }
    }

    /// The dot of the key's value, which stays the same while the lease lasts.
    pub fn dot(&self) -> Dot {
        self.0.tenure.lock().dot
    }

    /// An op for [`AsyncDatabase::apply`] that changes nothing, and fails its batch unless the key still belongs to this lease.
    pub fn fence(&self) -> BatchOp {
        self.0.tenure.lock().fence()
    }

    /// A number that is higher than that of every earlier owner: see [`crate::Lease::fencing_number`].
    pub async fn fencing_number(&self) -> Result<u64, ClientError> {
        self.number(None).await
    }

    /// As [`Self::fencing_number`], but counts in `key`: see [`crate::Lease::fencing_number_at`].
    pub async fn fencing_number_at(&self, key: &Key) -> Result<u64, ClientError> {
        self.number(Some(key)).await
    }

    async fn number(&self, key: Option<&Key>) -> Result<u64, ClientError> {
        let counter = self.0.tenure.lock().counter(key)?;
        if let Some(number) = self.0.tenure.lock().numbers.get(&counter.key) {
            return Ok(*number);
        }
        let database = &self.0.database;
        let options = WriteOptions::default();
        let updated = database.update(&counter.key, &options, Counter::increment);
        let number = counter.number(updated.await?.as_deref())?;
        let check = BatchRequest {
            ops: vec![self.fence()],
            durability: None,
        };
        database.apply(&check, &options).await?;
        let mut tenure = self.0.tenure.lock();
        Ok(*tenure.numbers.entry(counter.key).or_insert(number))
    }

    /// Stops renewing, and deletes the key unless it has passed to another owner. If the call is cancelled, a task finishes it.
    pub async fn release(&self) -> Result<(), ClientError> {
        let database = &self.0.database;
        let delete = self.0.change(Tenure::release);
        let mut on_cancel = Cleanup(database, Some(&delete));
        let reply = send(database, delete.clone()).await;
        on_cancel.disarm();
        unless_taken(reply).map(drop)
    }
}

impl Drop for AsyncLease {
    fn drop(&mut self) {
        self.0.change(Tenure::dropped);
    }
}

/// A key that exists while this value lives. It is put again after every loss, however long the outage.
#[derive(Debug)]
#[must_use = "dropping a registration deletes its key"]
pub struct AsyncRegistration(AsyncLease);

impl AsyncRegistration {
    /// Succeeds while the key's lease is held, and otherwise returns the reason.
    pub fn check(&self) -> Result<(), ClientError> {
        self.0.check()
    }

    /// Stops renewing, and deletes the key unless another writer has replaced it.
    pub async fn close(&self) -> Result<(), ClientError> {
        self.0.release().await
    }
}

#[derive(Debug)]
struct Keeper {
    database: AsyncDatabase,
    tenure: Mutex<Tenure>,
    changed: Notify,
}

impl Keeper {
    fn check(&self) -> Result<Duration, ClientError> {
        self.tenure.lock().check(now())
    }

    fn change<T>(&self, change: impl FnOnce(&mut Tenure) -> T) -> T {
        let result = change(&mut self.tenure.lock());
        self.changed.notify_waiters();
        result
    }

    async fn run(self: Arc<Self>) {
        loop {
            let changed = self.changed.notified();
            let action = self.tenure.lock().next(now(), new_request);
            match action {
                Action::Wait(pause) => drop(timeout(pause, changed).await),
                Action::Renew(touch, race) => {
                    let reply = match race.filter(|_| self.database.router.servers.all.len() > 1) {
                        Some(race) => renew(&self.database, touch, race).await,
                        None => send(&self.database, touch).await,
                    };
                    self.change(|tenure| tenure.renewed(reply, now()));
                }
                Action::Acquire(spec) => {
                    let acquired = acquire(&self.database, &spec, Duration::ZERO).await;
                    self.change(|tenure| tenure.reacquired(acquired));
                }
                Action::Stop(None) => return,
                Action::Stop(Some(delete)) => return drop(send(&self.database, delete).await),
            }
        }
    }
}

/// Watches a taken lock, and returns the pause before the next attempt.
async fn watch_lock(database: &AsyncDatabase, key: &Key, waiter: &mut Waiter) -> Duration {
    let mut watch = database.watch_key(key, "list", true, &ReadOptions::default());
    loop {
        if let Some(pause) = waiter.received(watch.next().await) {
            return pause;
        }
    }
}

/// Spawns [`free`] if its call is cancelled during this write.
struct Cleanup<'a>(&'a AsyncDatabase, Option<&'a Write>);

impl Cleanup<'_> {
    fn disarm(&mut self) {
        self.1 = None;
    }
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        if let (Some(write), Ok(runtime)) = (self.1, tokio::runtime::Handle::try_current()) {
            let database = self.0.clone();
            let write = write.clone();
            runtime.spawn(async move {
                keep_freeing(&database, &write, &free(&database, &write).await);
            });
        }
    }
}

/// Repeats a delete, or repeats a put to learn its dot and deletes that value. Succeeds if the value is certain to be gone.
async fn free(database: &AsyncDatabase, write: &Write) -> Result<(), ClientError> {
    // The deadline also ends the request, which would outlive the timeout.
    let delete = async {
        let mut delete = if write.method == Method::PUT {
            write.inverse(send(database, write.probe()).await)?
        } else {
            write.clone()
        };
        delete.options.deadline = Some(CLEANUP_TIME);
        send(database, delete).await.map(drop)
    };
    let deleted = timeout(CLEANUP_TIME, delete).await;
    unless_taken(deleted.map_err(ClientError::retry)?).map(drop)
}

/// Repeats [`free`] in the background, if its last attempt has failed.
fn keep_freeing(database: &AsyncDatabase, write: &Write, attempt: &Result<(), ClientError>) {
    if let Some(mut orphan) = Orphan::after(attempt) {
        let database = database.clone();
        let write = write.clone();
        tokio::spawn(async move {
            while let Some(pause) = orphan.pause(free(&database, &write).await) {
                sleep(pause).await;
            }
        });
    }
}

/// A failed attempt tries to free its lock for all of `wait`, since the next would only wait for that to expire.
async fn acquire(
    database: &AsyncDatabase,
    spec: &Spec,
    wait: Duration,
) -> Result<Tenure, ClientError> {
    let put = spec.put(new_request());
    let mut waiter = Waiter::new(wait);
    let mut on_cancel = Cleanup(database, spec.is_lock().then_some(&put));
    let result = match obtain(database, spec, put.clone()).await {
        Err(cause) if spec.needs_undo(&cause) => loop {
            let freed = free(database, &put).await;
            let Err(Ok(pause)) = freed.clone().map_err(|error| waiter.failed(error)) else {
                keep_freeing(database, &put, &freed);
                break Err(spec.after_undo(cause, freed.is_ok()));
            };
            sleep(pause).await;
        },
        result => result,
    };
    on_cancel.disarm();
    result
}

async fn obtain(database: &AsyncDatabase, spec: &Spec, put: Write) -> Result<Tenure, ClientError> {
    let sent = now();
    let mut tenure = spec.granted(&send(database, put).await.inspect(warn_if_shared)?, sent)?;
    if let Some(touch) = tenure.confirmation(now()) {
        tenure.confirmed(send(database, touch).await, now())?;
    }
    Ok(tenure)
}

/// Runs a [`Race`]. Its attempts do not wait for the client's other calls.
async fn renew(database: &AsyncDatabase, touch: Write, race: Race) -> Reply {
    let router = &database.router;
    let call = call(database, touch);
    let began = Instant::now();
    let first = router.server().index;
    let all = &router.servers.all;
    let servers: Vec<_> = all
        .iter()
        .skip(first)
        .chain(all.iter().take(first))
        .collect();
    let turns: Vec<_> = std::iter::repeat_with(Notify::new)
        .take(all.len() + 1)
        .collect();
    let attempts = servers
        .into_iter()
        .zip(turns.iter().zip(turns.iter().skip(1)));
    let attempts = attempts.map(|(server, (turn, next))| {
        let mut call = call.clone();
        let is_first = server.index == first;
        Box::pin(async move {
            if !is_first {
                turn.notified().await;
                call.timing.began = Some(began);
            }
            let head_start = async {
                sleep(race.head_start).await;
                next.notify_one();
                std::future::pending().await
            };
            let attempts = async {
                let mut backoff = RETRY;
                loop {
                    let response = server.fetch(&call).await;
                    let reply = response.and_then(|(_, body)| parse_json(&body, false));
                    if Race::is_result(&reply, is_first) {
                        return (server.index, reply);
                    }
                    next.notify_one();
                    call.timing.began = Some(began);
                    sleep(backoff.next_delay()).await;
                }
            };
            tokio::select! {
                result = attempts => result,
                never = head_start => never,
            }
        })
    });
    let attempts: Vec<_> = attempts.collect();
    let Ok(((responded, reply), ..)) = timeout(race.limit, select_all(attempts)).await else {
        return Race::timed_out();
    };
    router.settle(first, responded);
    reply
}

async fn send(database: &AsyncDatabase, write: Write) -> Reply {
    let is_new = write.options.request.is_none();
    database.send(&call(database, write), is_new).await
}

fn call(database: &AsyncDatabase, write: Write) -> Call {
    Call {
        reads: false,
        method: write.method,
        path: database.key_url(&write.key, &write.options.query()),
        header: write.options.header(),
        process: None,
        body: write.value.into(),
        timing: Timing::default(),
    }
}
