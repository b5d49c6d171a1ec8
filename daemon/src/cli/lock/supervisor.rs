//! Acquires the lock, runs the job, and stops it if the lock or the `kvdb` process is lost.
//!
//! Requests run on other threads, so that none can delay a signal or the end of the job.

use std::os::unix::ffi::OsStrExt as _;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use kvdb_client::problem::Code;
use kvdb_client::{ClientError, Database, Key, Lease, ReadOptions, WatchEvent, new_request};
use nix::sys::signal::Signal;

use super::job::{EnvVariable, Job, POLL_INTERVAL};
use super::relay::{Link, Origin, Received};
use super::{End, LockArgs, unsupervised};
use crate::cli::failure::{Exit, Failure};
use crate::cli::output::{is_terminal, note};
use crate::cli::wait::in_steps;

/// A lease relies on a renewal for at most this long, whatever its TTL.
const MAX_TERM: Duration = Duration::from_secs(60);
/// How long each request of a waiter is retried.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// How long an owner repeats a release that fails.
const RELEASE_TIME: Duration = Duration::from_secs(10);
/// Bounds the delay that a stalled watch can cause a waiter.
const RECHECK: Duration = Duration::from_secs(10);
/// The pause between attempts after a failure, or while the lock cannot be watched.
const RECHECK_UNWATCHED: Duration = Duration::from_secs(1);
/// How long an interrupted waiter lets its attempt finish, in order to release the lock.
const CLEANUP_TIME: Duration = Duration::from_secs(3);
/// How long the job may outlast its command before a note reports that.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// One moment by both clocks.
#[derive(Clone, Copy)]
struct ClockReading {
    monotonic: Instant,
    wall: SystemTime,
}

enum Event {
    Signal(Received),
    /// The witness has died of this signal.
    Witnessed(Signal, Instant),
    /// The `kvdb` process is gone.
    Orphaned,
    /// The dot of the key's value, or `None` if the key may be absent.
    Watched(Option<String>),
    /// The watch failed for good, as with a token that cannot read.
    Unwatched,
    Attempted(Result<Option<Grant>, ClientError>),
    /// The key no longer belongs to the lease.
    Deposed,
}

struct Grant {
    lease: Lease,
    number: Option<u64>,
}

enum Attempt {
    Granted(Grant),
    Taken,
    /// A later attempt may succeed.
    Failed(ClientError),
    Interrupted(Signal),
}

pub(super) struct Supervisor<'a> {
    args: &'a LockArgs,
    key: Key,
    database: Database,
    events: Receiver<Event>,
    sender: Sender<Event>,
}

impl<'a> Supervisor<'a> {
    pub(super) fn new(args: &'a LockArgs, key: Key, link: Link) -> Result<Self, Failure> {
        let database = args.client.database()?;
        let (sender, events) = mpsc::channel();
        let signals = sender.clone();
        thread::spawn(move || {
            link.for_each(|received| {
                drop(signals.send(match received.origin {
                    Origin::Witness => Event::Witnessed(received.signal, Instant::now()),
                    Origin::Process | Origin::Terminal => Event::Signal(received),
                }));
            });
            drop(signals.send(Event::Orphaned));
        });
        Ok(Self {
            args,
            key,
            database,
            events,
            sender,
        })
    }

    pub(super) fn run(&self) -> Result<End, Failure> {
        let grant = match self.acquire()? {
            Attempt::Granted(grant) => grant,
            Attempt::Taken => {
                return Err(Failure::absent(format!("the lock {} is taken", self.key)));
            }
            Attempt::Failed(error) => return Err(not_started(error)),
            Attempt::Interrupted(signal) => return Ok(End::Signal(signal)),
        };
        let end = match self.spawn(&grant) {
            Ok(job) => Ok(self.supervise(job, &grant.lease)?),
            Err(failure) => Err(failure),
        };
        self.release(&grant.lease);
        end
    }

    /// Waits as [`Database::try_lock`] does, which a signal could not interrupt.
    fn acquire(&self) -> Result<Attempt, Failure> {
        let started = Instant::now();
        let wait = self.args.wait.unwrap_or(Duration::MAX);
        let left = || wait.saturating_sub(started.elapsed());
        let mut attempt = self.attempt(Duration::ZERO, self.args.wait.unwrap_or_default())?;
        // Without `--wait`, a wrong address fails at once instead of never.
        if self.args.wait.is_none()
            && matches!(&attempt, Attempt::Failed(error) if error.code().is_none())
        {
            return Ok(attempt);
        }
        self.watch();
        let mut recheck = RECHECK;
        let mut noted = None;
        while !left().is_zero() {
            let (pause, cause) = match &attempt {
                Attempt::Taken => (recheck, String::new()),
                Attempt::Failed(error) => (RECHECK_UNWATCHED, format!(": {error}")),
                Attempt::Granted(_) | Attempt::Interrupted(_) => break,
            };
            let has_failed = !cause.is_empty();
            if noted.replace(has_failed) != Some(has_failed) && (has_failed || is_terminal()) {
                note(format!("waiting for the lock {}{cause}", self.key));
            }
            attempt = match self.events.recv_timeout(left().min(pause)) {
                Ok(Event::Signal(received)) => Attempt::Interrupted(received.signal),
                Ok(Event::Orphaned) => Attempt::Interrupted(Signal::SIGTERM),
                Ok(Event::Watched(Some(_)) | Event::Witnessed(..)) => continue,
                Ok(Event::Unwatched) => {
                    recheck = RECHECK_UNWATCHED;
                    continue;
                }
                _ => self.attempt(RETRY_FOR.min(left()), left())?,
            };
        }
        Ok(attempt)
    }

    fn attempt(&self, retry_for: Duration, wait: Duration) -> Result<Attempt, Failure> {
        let key = self.key.clone();
        let ttl = self.args.ttl;
        let numbered = self.args.fencing_number;
        let counter = self.args.fencing_key.as_deref();
        let counter = counter.map(crate::cli::key::parse).transpose()?;
        let number = move |lease: &Lease| match &counter {
            Some(key) => lease.fencing_number_at(key).map(Some),
            None => numbered.then(|| lease.fencing_number()).transpose(),
        };
        let value = self.args.value.clone();
        let value = value.unwrap_or_else(|| new_request().into());
        let database = self.database.clone().with_retries(retry_for);
        self.in_background(move || {
            let end = Instant::now().checked_add(wait);
            let lease = database.attempt_lock(&key, value.as_bytes(), ttl, wait);
            let grant = lease.and_then(|lease| lease.map(|it| grant(it, number, end)).transpose());
            Some(Event::Attempted(grant))
        });
        let mut deferred = Vec::new();
        loop {
            match self.events.recv().map_err(unsupervised)? {
                Event::Signal(received) => return Ok(self.cancel_attempt(received.signal)),
                Event::Orphaned => return Ok(self.cancel_attempt(Signal::SIGTERM)),
                Event::Attempted(result) => {
                    for event in deferred {
                        drop(self.sender.send(event));
                    }
                    return match result {
                        Ok(grant) => Ok(grant.map_or(Attempt::Taken, Attempt::Granted)),
                        Err(error) if is_temporary(&error) => Ok(Attempt::Failed(error)),
                        Err(error) => Err(not_started(error)),
                    };
                }
                event => {
                    // Only the latest state of the key matters.
                    deferred.retain(|event| !matches!(event, Event::Watched(_)));
                    deferred.push(event);
                }
            }
        }
    }

    fn cancel_attempt(&self, signal: Signal) -> Attempt {
        let started = Instant::now();
        let left = || CLEANUP_TIME.saturating_sub(started.elapsed());
        while let Ok(event) = self.events.recv_timeout(left()) {
            if let Event::Attempted(result) = event {
                if let Ok(Some(grant)) = result {
                    self.release(&grant.lease);
                }
                break;
            }
        }
        Attempt::Interrupted(signal)
    }

    fn watch(&self) {
        let sender = self.sender.clone();
        let read = ReadOptions::default();
        let mut watch = self.database.watch_key(&self.key, "list", true, &read);
        self.in_background(move || {
            loop {
                let dot = match watch.next() {
                    Ok(WatchEvent::Event { kind, data, .. })
                        if kind == "listed" && data.get("count").is_some_and(|it| *it != 0) =>
                    {
                        continue;
                    }
                    Ok(event) => event.record().and_then(|record| record.dot),
                    Err(error) if !error.retry => return Some(Event::Unwatched),
                    Err(_) => {
                        thread::sleep(RECHECK_UNWATCHED);
                        None
                    }
                };
                sender.send(Event::Watched(dot)).ok()?;
            }
        });
    }

    fn spawn(&self, grant: &Grant) -> Result<Job, Failure> {
        // This process may have been suspended since it got the lock.
        if let Some(cause) = grant.lease.wait_lost(Duration::ZERO) {
            return Err(Failure::retry(cause).and("; the command was not started"));
        }
        let fence = serde_json::to_string(&grant.lease.fence()).map_err(unsupervised)?;
        let variables = [
            EnvVariable {
                name: "KVDB_LOCK_FENCE",
                value: Some(fence),
            },
            EnvVariable {
                name: "KVDB_LOCK_NUMBER",
                value: grant.number.map(|it| it.to_string()),
            },
            EnvVariable {
                name: Link::VARIABLE,
                value: None,
            },
        ];
        Job::spawn(&self.args.command, &variables).map_err(|error| {
            let program = self.args.command.first().cloned().unwrap_or_default();
            Failure::bad_input(format!("cannot run {}: {error}", program.display()))
        })
    }

    /// Returns once no process of the job is left. Fails if the lock was lost.
    fn supervise(&self, mut job: Job, lease: &Lease) -> Result<End, Failure> {
        let lost = |cause| Failure::new(Exit::Unknown, cause).and("; the command was stopped");
        let dot = lease.dot().to_string();
        let mut held_at = None;
        let mut quiet_since = Some(Instant::now());
        loop {
            let now = ClockReading {
                monotonic: Instant::now(),
                wall: SystemTime::now(),
            };
            let running = job.reap();
            if let Some(cause) = lease.wait_lost(Duration::ZERO) {
                job.stop(held_at.map_or(Duration::ZERO, |at| self.grace(at)));
                return Err(lost(cause.to_string()));
            }
            held_at = Some(now);
            if !running {
                return job.end().map_err(unsupervised);
            }
            if job.has_command() {
                quiet_since = Some(now.monotonic);
            } else if quiet_since
                .take_if(|it| it.elapsed() > QUIET_TIME)
                .is_some()
                && is_terminal()
            {
                // Writing to a terminal blocks after Ctrl-S.
                thread::spawn(|| {
                    note("waiting for the command's background processes; Ctrl-C terminates them");
                });
            }
            match self.events.recv_timeout(POLL_INTERVAL) {
                Ok(Event::Signal(received)) => job.forward(received),
                Ok(Event::Witnessed(signal, at)) => job.witnessed(signal, at),
                Ok(Event::Orphaned) => return Ok(End::Signal(Signal::SIGTERM)),
                Ok(Event::Watched(seen)) if seen.as_ref() != Some(&dot) => self.verify(dot.clone()),
                Ok(Event::Deposed) => {
                    let cause = "its key was deleted or replaced";
                    return Err(lost(format!("the lease on {} was lost: {cause}", self.key)));
                }
                _ => job.forward_due(),
            }
        }
    }

    /// The time that a job has left to end by itself. The key lasts for a fifth of the term after any moment at which the lease was
    /// held, and half of that is for killing. A suspend stops the monotonic clock, and may have used it all up.
    fn grace(&self, held_at: ClockReading) -> Duration {
        let wall = held_at.wall.elapsed().unwrap_or_default();
        (self.args.ttl.min(MAX_TERM) / 10).saturating_sub(held_at.monotonic.elapsed().max(wall))
    }

    /// Reads the key, since a watch can repeat old events.
    fn verify(&self, dot: String) {
        let database = self.database.clone();
        let key = self.key.clone();
        self.in_background(move || {
            let value = database.get(&key, &ReadOptions::default()).ok()?;
            value
                .is_none_or(|it| it.dot != dot)
                .then_some(Event::Deposed)
        });
    }

    fn release(&self, lease: &Lease) {
        // A lost lease is about to expire anyway.
        let is_held = lease.wait_lost(Duration::ZERO).is_none();
        let limit = is_held.then_some(RELEASE_TIME.min(self.args.ttl));
        if let Err(error) = in_steps(limit.unwrap_or_default(), |_| lease.release()) {
            note(format!(
                "cannot release {}, so it will expire: {error}",
                self.key
            ));
        }
    }

    fn in_background(&self, work: impl FnOnce() -> Option<Event> + Send + 'static) {
        let sender = self.sender.clone();
        thread::spawn(move || drop(work().map(|event| sender.send(event))));
    }
}

/// Keeps the lease while it retries for the number, until the wait's `end`.
fn grant(
    lease: Lease,
    number: impl Fn(&Lease) -> Result<Option<u64>, ClientError>,
    end: Option<Instant>,
) -> Result<Grant, ClientError> {
    let number = loop {
        let number = number(&lease);
        let may_retry = number.as_ref().is_err_and(|error| error.retry)
            && end.is_none_or(|end| Instant::now() < end);
        if !may_retry || lease.wait_lost(RECHECK_UNWATCHED).is_some() {
            break number;
        }
    };
    let number = number.inspect_err(|_| drop(lease.release()))?;
    Ok(Grant { lease, number })
}

/// A failed condition means that the lock was lost before it had its number.
fn is_temporary(error: &ClientError) -> bool {
    error.retry || error.code() == Some(Code::ConditionFailed)
}

/// Whatever became of the key, the command has not run.
fn not_started(error: ClientError) -> Failure {
    Failure {
        exit: if is_temporary(&error) {
            Exit::Retry
        } else {
            Exit::BadInput
        },
        ..error.into()
    }
}
