//! The retry and failover rules of the blocking and async clients. `clients/README.md` states them for all languages.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crdt::Backoff;

use crate::deadline::Deadline;
use crate::error::ClientError;
use crate::problem::{Code, Outcome};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The shortest time between two searches for a database's holder.
pub(crate) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The index of the server that concurrent calls use.
#[derive(Debug)]
pub(crate) struct CurrentServer {
    index: AtomicUsize,
    count: usize,
}

impl CurrentServer {
    pub(crate) fn new(index: usize, count: usize) -> Self {
        let index = index.into();
        Self { index, count }
    }

    pub(crate) fn get(&self) -> usize {
        self.index.load(Relaxed)
    }

    /// Changes the server, unless another call has already left `from`.
    pub(crate) fn switch(&self, from: usize, to: usize) {
        let _ = self.index.compare_exchange(from, to, Relaxed, Relaxed);
    }

    pub(crate) fn fail_over(&self, failed: usize) {
        self.switch(failed, (failed + 1) % self.count);
    }
}

/// What precedes a call's next attempt.
pub(crate) enum Retry {
    FailOver,
    After(Duration),
}

/// How the call's past affects an attempt.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timing {
    /// The start of the call, once an attempt may have been written.
    pub(crate) began: Option<Instant>,
    pub(crate) deadline: Option<Deadline>,
}

/// The retry state of one call.
pub(crate) struct Attempts {
    /// The call is a read or has a request id.
    idempotent: bool,
    servers: usize,
    /// Servers that have failed since the last pause.
    tried: usize,
    /// Servers at which a retry is futile.
    misconfigured: BTreeSet<usize>,
    /// An earlier attempt may have been written.
    unknown: bool,
    /// Any error is a reason to try the next server.
    fails_over: bool,
    started: Instant,
    deadline: Option<Deadline>,
    retry_for: Duration,
    /// The least `retry_for` once a server has responded `not_ready`.
    pub(crate) not_ready_for: Duration,
    backoff: Backoff,
}

impl Attempts {
    pub(crate) fn new(url: &str, idempotent: bool, servers: usize, retry_for: Duration) -> Self {
        Self {
            idempotent,
            servers,
            tried: 0,
            misconfigured: BTreeSet::new(),
            unknown: false,
            fails_over: false,
            started: Instant::now(),
            deadline: Deadline::of(url),
            retry_for,
            not_ready_for: Duration::ZERO,
            backoff: BACKOFF,
        }
    }

    pub(crate) fn timing(&self) -> Timing {
        Timing {
            began: self.unknown.then_some(self.started),
            deadline: self.deadline,
        }
    }

    /// Starts the retry time again, because a transfer has got further than in its earlier attempts.
    pub(crate) fn progressed(&mut self) {
        self.started = Instant::now();
        self.backoff.reset();
    }

    /// After a refusal that waiting will not change, allows one attempt at each of the other servers.
    pub(crate) fn try_other_servers(&mut self) {
        self.retry_for = Duration::ZERO;
        self.fails_over = true;
    }

    /// Makes an error final unless it says that nothing was written.
    pub(crate) fn end_if_written(&mut self) {
        self.idempotent = false;
    }

    /// Decides how to continue after a failed attempt, or returns the call's final error.
    pub(crate) fn failed(
        &mut self,
        server: usize,
        error: ClientError,
    ) -> Result<Retry, ClientError> {
        if error.code() == Some(Code::NotReady) {
            self.retry_for = self.retry_for.max(self.not_ready_for);
        }
        let safe = self.idempotent || error.outcome == Outcome::NotWritten;
        let left = self.deadline.map_or(Duration::MAX, Deadline::left);
        let has_time = self.backoff.delay() < left
            && self.started.elapsed() + self.backoff.delay() < self.retry_for;
        self.unknown |= error.outcome != Outcome::NotWritten;
        self.tried += 1;
        self.misconfigured
            .extend(error.misconfigured.then_some(server));
        let is_server_specific = self.fails_over || error.is_server_specific();
        if safe && !left.is_zero() && self.tried < self.servers && is_server_specific {
            Ok(Retry::FailOver)
        } else if safe && error.retry && has_time && self.misconfigured.len() < self.servers {
            self.tried = 0;
            Ok(Retry::After(self.backoff.next_delay()))
        } else if self.unknown {
            Err(error.after_unknown())
        } else {
            Err(error)
        }
    }
}
