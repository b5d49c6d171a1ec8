//! Locks and service registrations of the blocking client. A thread drives each [`Tenure`].

pub(crate) mod tenure;

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crdt::{Backoff, Dot, Key};

use crate::api::BatchOp;
use crate::{ClientError, Database, new_request};
use tenure::{Action, Kind, Moment, Reply, Spec, Tenure, Write, unless_taken};

const CONTENTION: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

pub(crate) fn now() -> Moment {
    Moment(Instant::now(), SystemTime::now())
}

/// The random pauses between attempts at a taken lock, until `wait` has passed.
pub(crate) fn pauses(wait: Duration) -> impl Iterator<Item = Duration> {
    let (started, mut backoff) = (Instant::now(), CONTENTION);
    std::iter::from_fn(move || {
        let left = wait.checked_sub(started.elapsed())?;
        Some(
            backoff
                .next_delay()
                .mul_f64(rand::random_range(0.5..1.0))
                .min(left),
        )
    })
}

impl Database {
    /// Takes a lock, and waits while it is taken, in no order among waiters. If the owner dies, the lock is free after the TTL.
    ///
    /// ```
    /// use std::time::Duration;
    /// use kvdb_client::api::{BatchOp, BatchRequest};
    ///
    /// fn example(db: &kvdb_client::Database) -> Result<(), Box<dyn std::error::Error>> {
    ///     let lease = db.lock(&"/locks/rack-7".parse()?, Duration::from_secs(30))?;
    ///     let delete = BatchOp { delete: Some("/rack/7".into()), ..BatchOp::default() };
    ///     db.apply(&BatchRequest { ops: vec![lease.fence(), delete], durability: None }, &Default::default())?;
    ///     Ok(lease.release()?)
    /// }
    /// ```
    ///
    /// # Errors
    /// As [`Self::put`], or if the TTL is under a second, or a fleet database's durability is not `require(k)`. A key that a failed
    /// call leaves behind expires.
    pub fn lock(&self, key: &Key, ttl: Duration) -> Result<Lease, ClientError> {
        loop {
            if let Some(lease) = self.try_lock(key, ttl, Duration::MAX)? {
                return Ok(lease);
            }
        }
    }

    /// As [`Self::lock`], but returns `None` if the lock is still taken after `wait`, which may be zero.
    ///
    /// # Errors
    /// As [`Self::lock`].
    pub fn try_lock(
        &self,
        key: &Key,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lease>, ClientError> {
        let spec = Spec::new(Kind::Lock, key, new_request().as_bytes(), ttl)?;
        for pause in std::iter::once(Duration::ZERO).chain(pauses(wait)) {
            std::thread::sleep(pause);
            if let Some(lease) = unless_taken(Lease::start(self, &spec))? {
                return Ok(Some(lease));
            }
        }
        Ok(None)
    }

    /// Puts a key, replacing any value, and keeps it alive. Give each instance of a service its own key.
    ///
    /// # Errors
    /// As [`Self::put`], or if the TTL is under a second.
    pub fn register(
        &self,
        key: &Key,
        value: &[u8],
        ttl: Duration,
    ) -> Result<Registration, ClientError> {
        Lease::start(self, &Spec::new(Kind::Registration, key, value, ttl)?).map(Registration)
    }
}

/// The ownership of a lock, renewed every third of its TTL. Without a renewal, it ends for good a fifth of the TTL before the key
/// can expire.
///
/// In a fleet, at most one lease on a key is held at a time, if the members' clocks differ by less than a fifth of the TTL and
/// nothing else writes the key. A standalone node or edge replica excludes only its own clients. An owner can pause between a
/// check and a write, so add [`Self::fence`] to its batches.
///
/// Dropping a lease releases it in the background. Call [`Self::release`] before the process exits.
#[derive(Debug)]
#[must_use = "dropping a lease releases it"]
pub struct Lease(Arc<Keeper>);

impl Lease {
    fn start(database: &Database, spec: &Spec) -> Result<Self, ClientError> {
        let keeper = Arc::new(Keeper {
            tenure: Mutex::new(acquire(database, spec)?),
            database: database.clone(),
            changed: Condvar::new(),
        });
        let lease = Self(Arc::clone(&keeper));
        std::thread::spawn(move || keeper.run());
        Ok(lease)
    }

    /// Whether the lease is certain to be valid now. It reads the clock, so it is right even after a pause.
    pub fn is_held(&self) -> bool {
        self.0.tenure().check(now()).is_ok()
    }

    /// Waits until the lease is lost or released, and returns the cause; `None` if it is still held after the timeout.
    pub fn wait_lost(&self, timeout: Duration) -> Option<ClientError> {
        let started = Instant::now();
        loop {
            let mut tenure = self.0.tenure();
            let pause = match tenure.check(now()) {
                Ok(pause) => pause.min(timeout.checked_sub(started.elapsed())?),
                Err(cause) => return Some(cause),
            };
            drop(self.0.changed.wait_timeout(tenure, pause));
        }
    }

    /// The dot of the key's value, which stays the same while the lease lasts.
    pub fn dot(&self) -> Dot {
        self.0.tenure().dot
    }

    /// An op for [`Database::apply`] that changes nothing, and fails its batch unless the key still belongs to this lease.
    pub fn fence(&self) -> BatchOp {
        self.0.tenure().fence()
    }

    /// Stops renewing, and deletes the key unless it has passed to another owner.
    ///
    /// # Errors
    /// As [`Database::delete`]. The key then expires.
    pub fn release(&self) -> Result<(), ClientError> {
        let delete = self.0.change(Tenure::release);
        unless_taken(send(&self.0.database, &delete)).map(drop)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.change(Tenure::dropped);
    }
}

/// A key that exists while this value lives. It is put again after every loss, however long the outage.
#[derive(Debug)]
#[must_use = "dropping a registration deletes its key"]
pub struct Registration(Lease);

impl Registration {
    /// Succeeds while the key's lease is held.
    ///
    /// # Errors
    /// The reason why it is not.
    pub fn check(&self) -> Result<(), ClientError> {
        self.0.0.tenure().check(now()).map(drop)
    }

    /// Stops renewing, and deletes the key unless another writer has replaced it.
    ///
    /// # Errors
    /// As [`Lease::release`].
    pub fn close(&self) -> Result<(), ClientError> {
        self.0.release()
    }
}

#[derive(Debug)]
struct Keeper {
    database: Database,
    tenure: Mutex<Tenure>,
    changed: Condvar,
}

impl Keeper {
    fn tenure(&self) -> MutexGuard<'_, Tenure> {
        self.tenure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Tenure) -> T) -> T {
        let result = change(&mut self.tenure());
        self.changed.notify_all();
        result
    }

    fn run(&self) {
        loop {
            let mut tenure = self.tenure();
            match tenure.next(now(), new_request) {
                Action::Wait(pause) => drop(self.changed.wait_timeout(tenure, pause)),
                Action::Renew(touch) => {
                    drop(tenure);
                    let reply = send(&self.database, &touch);
                    self.change(|tenure| tenure.renewed(reply, now()));
                }
                Action::Acquire(spec) => {
                    drop(tenure);
                    let acquired = acquire(&self.database, &spec);
                    self.change(|tenure| tenure.reacquired(acquired));
                }
                Action::Stop(None) => return,
                Action::Stop(Some(delete)) => {
                    drop(tenure);
                    return drop(send(&self.database, &delete));
                }
            }
        }
    }
}

fn acquire(database: &Database, spec: &Spec) -> Result<Tenure, ClientError> {
    let sent = now();
    let mut tenure = spec.granted(send(database, &spec.put())?, sent)?;
    if let Some(touch) = tenure.confirmation(now()) {
        tenure.confirmed(send(database, &touch), now())?;
    }
    Ok(tenure)
}

fn send(database: &Database, write: &Write) -> Reply {
    let path = database.write_path(&write.key, &write.options);
    database.write(
        write.method.clone(),
        &path,
        "",
        &write.value,
        &write.options,
    )
}
