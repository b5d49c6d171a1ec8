//! When a lease is renewed, lost and released, without I/O.
//!
//! A lifetime counts from the first attempt of the write that set it, since the server cannot have started it earlier. The owner
//! relies on it for a *term* of at most a minute. It renews after a third of the term, and gives up a fifth before its end,
//! to allow for clock error and its own reaction.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use crdt::{Backoff, Dot, Key};
use serde::Deserialize;

use super::counter::Counter;
use super::race::Race;
use crate::api::BatchOp;
use crate::problem::{Code, Outcome};
use crate::{ClientError, Condition, Method, WriteOptions};

const MIN_TTL: Duration = Duration::from_secs(1);
/// Timers stop while the machine is suspended, so none is longer than this.
const MAX_TIMER: Duration = Duration::from_secs(1);
pub(crate) const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// After a power failure of all members, wrong clocks can end a longer lifetime early.
const MAX_TERM: Duration = Duration::from_secs(60);
/// How long a failed or cancelled call tries to free its lock. Long enough to leave a frozen member.
pub(crate) const CLEANUP_TIME: Duration = Duration::from_secs(3);

/// A reading of the clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(super) monotonic: Instant,
    /// Runs through a suspend. Outside Linux it is the wall clock, which can be set back.
    pub(super) boot: Duration,
    pub(super) wall: Duration,
}

impl Moment {
    fn since(self, earlier: Self) -> Duration {
        let boot = self.boot.saturating_sub(earlier.boot);
        self.monotonic.duration_since(earlier.monotonic).max(boot)
    }

    /// Counts a step of the wall clock too. It may follow a pause of a virtual machine, which a renewal then reveals.
    fn at_most_since(self, earlier: Self) -> Duration {
        self.since(earlier)
            .max(self.wall.saturating_sub(earlier.wall))
    }
}

/// A put, touch or delete of the lease's key.
#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) method: Method,
    pub(crate) key: Key,
    pub(crate) value: Vec<u8>,
    pub(crate) options: WriteOptions,
}

impl Write {
    /// The repetition of this put that reveals its dot. It leaves time for the delete.
    pub(crate) fn probe(&self) -> Self {
        let mut put = self.clone();
        put.options.deadline = Some(CLEANUP_TIME / 3 * 2);
        put
    }

    /// The delete of the value that this put wrote. An unconfirmed value counts, since a peer shows it already.
    pub(crate) fn inverse(&self, reply: Reply) -> Result<Self, ClientError> {
        let dot = reply.and_then(|it| it.dot()).or_else(|error| {
            let write = error.problem.as_ref().and_then(|it| it.write.as_ref());
            write
                .and_then(|write| write.dot.as_ref()?.parse().ok())
                .ok_or(error)
        });
        Ok(Self::delete(&self.key, dot?))
    }

    fn delete(key: &Key, dot: Dot) -> Self {
        Self {
            method: Method::DELETE,
            key: key.clone(),
            value: Vec::new(),
            options: WriteOptions {
                condition: Some(Condition::IfMatch(dot)),
                ..WriteOptions::default()
            },
        }
    }
}

/// The response to a [`Write`].
#[derive(Deserialize)]
pub(crate) struct Receipt {
    dot: Option<String>,
    /// Present only in a fleet.
    durability: Option<String>,
    /// Other peers can grant the same lock.
    #[serde(default)]
    pub(super) shared: bool,
}

impl Receipt {
    fn dot(&self) -> Result<Dot, ClientError> {
        let dot = self.dot.as_ref().and_then(|dot| dot.parse().ok());
        dot.ok_or_else(|| ClientError::invalid(false, "no dot"))
    }
}

pub(crate) type Reply = Result<Receipt, ClientError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Needs an absent key, and stays lost.
    Lock,
    /// Replaces any value, and is put again after a loss.
    Registration,
}

/// The lease that an owner asks for.
#[derive(Clone)]
pub(crate) struct Spec {
    kind: Kind,
    key: Key,
    value: Vec<u8>,
    ttl: Duration,
}

impl Spec {
    pub(crate) fn new(
        kind: Kind,
        key: &Key,
        value: &[u8],
        ttl: Duration,
    ) -> Result<Self, ClientError> {
        if ttl < MIN_TTL {
            return Err(ClientError::bad_input(format!(
                "the TTL of a lease must be at least {MIN_TTL:?}, not {ttl:?}"
            )));
        }
        ClientError::check_value(value)?;
        Ok(Self {
            kind,
            key: key.clone(),
            value: value.to_vec(),
            ttl,
        })
    }

    /// A put that can be repeated to learn its dot.
    pub(crate) fn put(&self, request: String) -> Write {
        let mut put = self.write(
            Method::PUT,
            (self.kind == Kind::Lock).then_some(Condition::IfAbsent),
        );
        put.value.clone_from(&self.value);
        put.options.request = Some(request);
        put
    }

    fn term(&self) -> Duration {
        self.ttl.min(MAX_TERM)
    }

    /// The part of the term after which the owner gives up.
    fn trusted(&self) -> Duration {
        self.term() / 5 * 4
    }

    pub(crate) fn is_lock(&self) -> bool {
        self.kind == Kind::Lock
    }

    /// Whether an acquisition that failed with this error may have left the lock taken.
    pub(crate) fn needs_undo(&self, error: &ClientError) -> bool {
        self.is_lock()
            && error.outcome != Outcome::NotWritten
            && error.code() != Some(Code::ConditionFailed)
    }

    /// The error of a failed acquisition, after the attempt to undo it.
    pub(crate) fn after_undo(&self, cause: ClientError, undone: bool) -> ClientError {
        let (state, outcome) = if undone {
            ("was not left taken", Outcome::NotWritten)
        } else {
            ("may stay taken until it expires", cause.outcome)
        };
        let mut error = ClientError::retry(format!("{cause}; {} {state}", self.key));
        error.outcome = outcome;
        error.retry = cause.retry;
        error.problem = cause.problem;
        error
    }

    fn write(&self, method: Method, condition: Option<Condition>) -> Write {
        let options = WriteOptions {
            condition,
            ttl: Some(self.ttl),
            ..WriteOptions::default()
        };
        Write {
            method,
            key: self.key.clone(),
            value: Vec::new(),
            options,
        }
    }

    /// Starts the tenure of a put that was first sent at `sent`.
    pub(crate) fn granted(&self, receipt: &Receipt, sent: Moment) -> Result<Tenure, ClientError> {
        // With any other durability, each side of a partition would grant the lock.
        if let Some(durability) = &receipt.durability
            && self.is_lock()
            && !durability.starts_with("require(")
        {
            let cause =
                format!("a lock needs a database with the durability require(k), not {durability}");
            return Err(abandoned(cause, false));
        }
        Ok(Tenure {
            spec: self.clone(),
            dot: receipt.dot()?,
            numbers: BTreeMap::new(),
            in_fleet: receipt.durability.is_some(),
            phase: Phase::Held {
                since: sent,
                renewal: None,
            },
            backoff: RETRY,
            pause: None,
        })
    }
}

/// The error of an acquisition whose put succeeded.
fn abandoned(cause: impl Display, retry: bool) -> ClientError {
    let mut error = ClientError::retry(cause);
    error.outcome = Outcome::Written;
    error.retry = retry;
    error
}

/// Turns a failed condition into `None`: the key has another owner, or none.
pub(crate) fn unless_taken<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.code() == Some(Code::ConditionFailed) => Ok(None),
        result => result.map(Some),
    }
}

/// The driver's next step.
pub(crate) enum Action {
    /// Wait this long, or until the owner closes the lease.
    Wait(Duration),
    /// Send the write, and call [`Tenure::renewed`]. In a fleet, a client with several servers runs the race.
    Renew(Write, Option<Race>),
    /// Acquire a new tenure, and call [`Tenure::reacquired`].
    Acquire(Spec),
    /// Send the write, if any, and stop.
    Stop(Option<Write>),
}

/// A renewal in progress.
struct Renewal {
    first_sent: Moment,
    /// All attempts share this id. With a new id for each, a delayed one could shorten the lifetime that a later one has set.
    request: String,
}

enum Phase {
    Held {
        since: Moment,
        renewal: Option<Renewal>,
    },
    Lost(ClientError),
    /// The owner deletes the key.
    Released,
    /// The driver deletes the key.
    Dropped,
}

/// The state of an acquired lease.
pub(crate) struct Tenure {
    spec: Spec,
    pub(crate) dot: Dot,
    /// The fencing numbers, by the key of their counter.
    pub(crate) numbers: BTreeMap<Key, u64>,
    in_fleet: bool,
    phase: Phase,
    backoff: Backoff,
    /// Precedes the next attempt.
    pause: Option<Duration>,
}

impl Tenure {
    /// The touch that must precede any use of a new lease, if retries of its put have used up much of the lifetime.
    pub(crate) fn confirmation(&mut self, now: Moment) -> Option<Write> {
        match &mut self.phase {
            Phase::Held { since, .. } if now.since(*since) > self.spec.term() / 3 => *since = now,
            _ => return None,
        }
        Some(self.touch(None))
    }

    pub(crate) fn confirmed(&mut self, reply: Reply, now: Moment) -> Result<(), ClientError> {
        match reply.and_then(|_| self.check(now)) {
            Err(error) if error.code() != Some(Code::ConditionFailed) => {
                // A lease that has lapsed can be acquired again, whereas a server's refusal may be for good.
                let retry = error.retry || error.code().is_none();
                Err(abandoned(error, retry))
            }
            checked => checked.map(drop),
        }
    }

    /// Returns how soon to check again, or why the lease is not held.
    pub(crate) fn check(&mut self, now: Moment) -> Result<Duration, ClientError> {
        match &self.phase {
            Phase::Held { since, .. } => {
                let left = self.spec.trusted().saturating_sub(now.since(*since));
                if left.is_zero() {
                    return Err(self.lose("no renewal succeeded in time"));
                }
                Ok(left.min(MAX_TIMER))
            }
            Phase::Lost(error) => Err(error.clone()),
            Phase::Released | Phase::Dropped => {
                let message = format!("the lease on {} was released", self.spec.key);
                Err(ClientError::bad_input(message))
            }
        }
    }

    pub(crate) fn next(&mut self, now: Moment, new_request: impl FnOnce() -> String) -> Action {
        drop(self.check(now));
        match (&mut self.phase, self.pause.take()) {
            (Phase::Dropped, _) => Action::Stop(Some(self.release())),
            (Phase::Released, _) => Action::Stop(None),
            (Phase::Lost(_), _) if self.spec.is_lock() => Action::Stop(None),
            (_, Some(pause)) => Action::Wait(pause),
            (Phase::Lost(_), None) => Action::Acquire(self.spec.clone()),
            (Phase::Held { since, renewal }, None) => {
                let due = (self.spec.term() / 3).saturating_sub(now.at_most_since(*since));
                if !due.is_zero() {
                    return Action::Wait(due.min(MAX_TIMER));
                }
                let renewal = renewal.get_or_insert_with(|| Renewal {
                    first_sent: now,
                    request: new_request(),
                });
                let request = renewal.request.clone();
                let race = Race {
                    head_start: self.spec.term() / 10,
                    limit: self.spec.trusted().saturating_sub(now.since(*since)),
                };
                Action::Renew(self.touch(Some(request)), self.in_fleet.then_some(race))
            }
        }
    }

    pub(crate) fn renewed(&mut self, reply: Reply, now: Moment) {
        drop(self.check(now));
        let Phase::Held { since, renewal } = &mut self.phase else {
            return;
        };
        match unless_taken(reply) {
            Ok(Some(Receipt { dot: Some(_), .. })) => {
                *since = renewal.take().map_or(*since, |it| it.first_sent);
                self.backoff = RETRY;
            }
            Ok(_) => drop(self.lose("its key was deleted or replaced")),
            Err(error) if error.retry => self.pause = Some(self.backoff.next_delay()),
            Err(error) => drop(self.lose(error)),
        }
    }

    pub(crate) fn reacquired(&mut self, acquired: Result<Self, ClientError>) {
        match (&mut self.phase, acquired) {
            (Phase::Lost(_), Ok(new)) => *self = new,
            (Phase::Lost(cause), Err(error)) => {
                *cause = error;
                self.pause = Some(self.backoff.next_delay());
            }
            // The owner left during the put, and knew only the old dot.
            (_, Ok(new)) => {
                self.dot = new.dot;
                self.phase = Phase::Dropped;
            }
            (_, Err(_)) => {}
        }
    }

    /// Ends the lease, and returns the delete of its value.
    pub(crate) fn release(&mut self) -> Write {
        self.phase = Phase::Released;
        Write::delete(&self.spec.key, self.dot)
    }

    pub(crate) fn dropped(&mut self) {
        if !matches!(self.phase, Phase::Released) {
            self.phase = Phase::Dropped;
        }
    }

    pub(crate) fn counter(&self, chosen: Option<&Key>) -> Result<Counter, ClientError> {
        Counter::of(&self.spec.key, chosen)
    }

    /// A conditional delete of no sibling.
    pub(crate) fn fence(&self) -> BatchOp {
        BatchOp {
            delete: Some(self.spec.key.to_string()),
            if_match: Some(self.dot.to_string()),
            seen: Some(Vec::new()),
            ..BatchOp::default()
        }
    }

    fn touch(&self, request: Option<String>) -> Write {
        let mut touch = self
            .spec
            .write(Method::PATCH, Some(Condition::IfMatch(self.dot)));
        touch.options.request = request;
        touch
    }

    fn lose(&mut self, cause: impl Display) -> ClientError {
        let error =
            ClientError::bad_input(format!("the lease on {} was lost: {cause}", self.spec.key));
        self.phase = Phase::Lost(error.clone());
        error
    }
}

impl std::fmt::Debug for Tenure {
    // Values never appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Tenure({}, {})", self.spec.key, self.dot)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;
    use crate::new_request;

    fn at(seconds: u64) -> Moment {
        static START: LazyLock<Moment> = LazyLock::new(crate::lease::now);
        let later = Duration::from_secs(seconds);
        Moment {
            monotonic: START.monotonic + later,
            boot: later,
            wall: later,
        }
    }

    fn receipt(seq: u64) -> Receipt {
        let replica = crdt::ReplicaId([1; 16]);
        Receipt {
            dot: Some(Dot { replica, seq }.to_string()),
            durability: None,
            shared: false,
        }
    }

    fn acquired(kind: Kind) -> Tenure {
        let spec = Spec::new(kind, &"/k".parse().unwrap(), b"", Duration::from_secs(30));
        spec.unwrap().granted(&receipt(1), at(0)).unwrap()
    }

    fn renewal(tenure: &mut Tenure, seconds: u64) -> Option<String> {
        match tenure.next(at(seconds), new_request) {
            Action::Renew(touch, _) => touch.options.request,
            _ => None,
        }
    }

    #[test]
    fn retried_renewal_keeps_its_id_and_counts_from_its_first_attempt() {
        let mut lock = acquired(Kind::Lock);
        assert_eq!(renewal(&mut lock, 9), None);
        let id = renewal(&mut lock, 10).unwrap();
        lock.renewed(Err(ClientError::unanswered(false, "")), at(15));
        assert_eq!(
            [renewal(&mut lock, 15), renewal(&mut lock, 16)],
            [None, Some(id)]
        );
        lock.renewed(Ok(receipt(2)), at(17));
        assert!(lock.check(at(33)).is_ok() && lock.check(at(34)).is_err());
    }

    #[test]
    fn long_lock_is_trusted_for_a_minute() {
        let spec = Spec::new(
            Kind::Lock,
            &"/k".parse().unwrap(),
            b"",
            Duration::from_secs(600),
        );
        let mut lock = spec.unwrap().granted(&receipt(1), at(0)).unwrap();
        assert!(renewal(&mut lock, 19).is_none() && renewal(&mut lock, 20).is_some());
        assert!(lock.check(at(47)).is_ok() && lock.check(at(48)).is_err());
    }

    #[test]
    fn late_renewal_does_not_revive_a_lock() {
        let mut lock = acquired(Kind::Lock);
        renewal(&mut lock, 10).unwrap();
        lock.renewed(Ok(receipt(2)), at(24));
        assert!(matches!(lock.next(at(24), new_request), Action::Stop(None)));
    }

    #[test]
    fn step_of_the_wall_clock_causes_a_renewal_instead_of_a_loss() {
        let now = Moment {
            wall: at(60).wall,
            ..at(1)
        };
        let action = acquired(Kind::Lock).next(now, new_request);
        assert!(matches!(action, Action::Renew(..)));
    }

    #[test]
    fn monotonic_or_boot_clock_ends_a_lease() {
        let Moment {
            monotonic, boot, ..
        } = at(24);
        for now in [Moment { boot, ..at(0) }, Moment { monotonic, ..at(0) }] {
            assert!(acquired(Kind::Lock).check(now).is_err());
        }
    }

    #[test]
    fn slow_acquisition_is_renewed_before_use() {
        let mut lock = acquired(Kind::Lock);
        assert!(lock.confirmation(at(10)).is_none() && lock.confirmation(at(40)).is_some());
        lock.confirmed(Ok(receipt(2)), at(41)).unwrap();
        assert!(lock.check(at(63)).is_ok() && lock.check(at(64)).is_err());
    }

    #[test]
    fn registration_closed_during_a_put_deletes_the_new_value() {
        let mut service = acquired(Kind::Registration);
        let Action::Acquire(spec) = service.next(at(24), new_request) else {
            panic!("not put again")
        };
        service.release();
        service.reacquired(spec.granted(&receipt(7), at(24)));
        let Action::Stop(Some(delete)) = service.next(at(25), new_request) else {
            panic!("not deleted")
        };
        assert!(matches!(delete.options.condition, Some(Condition::IfMatch(dot)) if dot.seq == 7));
    }
}
