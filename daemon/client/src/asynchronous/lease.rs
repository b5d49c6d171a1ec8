//! Locks and service registrations of the async client. A task drives each [`Tenure`].

#![expect(clippy::missing_errors_doc, reason = "as in the blocking client")]

use std::sync::Arc;
use std::time::Duration;

use crdt::{Dot, Key};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::AsyncDatabase;
use super::server::Call;
use crate::api::BatchOp;
use crate::lease::tenure::{Action, Kind, Reply, Spec, Tenure, Write, unless_taken};
use crate::lease::{now, pauses};
use crate::{ClientError, new_request};

impl AsyncDatabase {
    /// Takes a lock: see [`crate::Database::lock`]. A cancelled call may leave the lock taken for one TTL, so limit the wait with
    /// [`Self::try_lock`].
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
        let spec = Spec::new(Kind::Lock, key, new_request().as_bytes(), ttl)?;
        for pause in std::iter::once(Duration::ZERO).chain(pauses(wait)) {
            sleep(pause).await;
            if let Some(tenure) = unless_taken(acquire(self, &spec).await)? {
                return Ok(Some(AsyncLease::start(self, tenure)));
            }
        }
        Ok(None)
    }

    /// Puts a key and keeps it alive: see [`crate::Database::register`].
    pub async fn register(
        &self,
        key: &Key,
        value: &[u8],
        ttl: Duration,
    ) -> Result<AsyncRegistration, ClientError> {
        let tenure = acquire(self, &Spec::new(Kind::Registration, key, value, ttl)?).await?;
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
            database: database.clone(),
            tenure: Mutex::new(tenure),
            changed: Notify::new(),
        });
        tokio::spawn(Arc::clone(&keeper).run());
        Self(keeper)
    }

    /// Whether the lease is certain to be valid now. It reads the clock, so it is right even after a pause.
    pub fn is_held(&self) -> bool {
        self.0.check().is_ok()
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

    /// Stops renewing, and deletes the key unless it has passed to another owner.
    pub async fn release(&self) -> Result<(), ClientError> {
        let delete = self.0.change(Tenure::release);
        unless_taken(send(&self.0.database, delete).await).map(drop)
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
        self.0.0.check().map(drop)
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
                Action::Renew(touch) => {
                    let reply = send(&self.database, touch).await;
                    self.change(|tenure| tenure.renewed(reply, now()));
                }
                Action::Acquire(spec) => {
                    let acquired = acquire(&self.database, &spec).await;
                    self.change(|tenure| tenure.reacquired(acquired));
                }
                Action::Stop(None) => return,
                Action::Stop(Some(delete)) => return drop(send(&self.database, delete).await),
            }
        }
    }
}

async fn acquire(database: &AsyncDatabase, spec: &Spec) -> Result<Tenure, ClientError> {
    let sent = now();
    let mut tenure = spec.granted(send(database, spec.put()).await?, sent)?;
    if let Some(touch) = tenure.confirmation(now()) {
        tenure.confirmed(send(database, touch).await, now())?;
    }
    Ok(tenure)
}

async fn send(database: &AsyncDatabase, write: Write) -> Reply {
    let call = Call {
        reads: false,
        method: write.method,
        path: database.key_url(&write.key, &write.options.query()),
        header: write.options.header(),
        body: write.value.into(),
        began: None,
    };
    database.write_alone(&call).await
}
