//! The state of the calls in progress.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::DatabaseId;
use kvdb_proto::health::internal::Impact;
use kvdb_proto::histogram::Histogram;

use super::committer::Committer;
use super::decider::Deciders;
use super::delegator::Delegator;
use super::paxos::PaxosState;
use super::quorum::Checks;
use super::read_lease::ReadLeases;
use crate::routing::Calls;
use crate::wire::{Code, Cover};
use crate::{Epoch, Moment};

/// The calls in progress, and the leases and terms under which they are served.
#[derive(Debug)]
pub(crate) struct CallState {
    pub(crate) calls: Calls,
    pub(crate) checks: Checks,
    pub(crate) deciders: Deciders,
    pub(crate) delegator: Delegator,
    pub(crate) committer: Committer,
    pub(crate) paxos: PaxosState,
    pub(crate) read_leases: ReadLeases,
    pub(crate) barrier_times: Histogram,
    /// Uncommitted writes that wait for enough holders, or for this node to take over as decider.
    pub(super) held: BTreeMap<DatabaseId, Vec<u64>>,
    pub(super) committed: BTreeMap<u64, Committed>,
    /// The calls that wait for an inspection of the local copy, by its task.
    pub(super) inspections: BTreeMap<u64, (u64, Inspecting)>,
}

/// Why a call waits for an inspection.
#[derive(Debug)]
pub(super) enum Inspecting {
    /// A confirmed read with this result needs the state that it may have seen.
    WriteBack(Code, Bytes),
    /// The time is disputed, so the call proceeds only if no value can have expired.
    Clock,
    /// The holders lack space, so the write proceeds only if it is a retry.
    Request(Impact),
}

/// A write that awaits confirmation.
#[derive(Debug)]
pub(super) struct Committed {
    pub(super) outcomes: Bytes,
    /// The code of a call that only observed the state: a read or a refused write.
    pub(super) observed: Option<Code>,
    pub(super) at: Moment,
    pub(super) agreeing: Option<Box<Agreeing>>,
}

/// The request with which a conditional write asks the other holders to agree.
#[derive(Debug)]
pub(super) struct Agreeing {
    pub(super) cover: Cover,
    pub(super) epoch: Epoch,
    pub(super) asked: Moment,
}

impl CallState {
    /// Call numbers start after `first`.
    pub(crate) fn new(first: u64, now: Moment) -> Self {
        Self {
            calls: Calls::after(first),
            checks: Checks::default(),
            deciders: Deciders::default(),
            delegator: Delegator::default(),
            committer: Committer::default(),
            paxos: PaxosState::default(),
            inspections: BTreeMap::new(),
            read_leases: ReadLeases::new(now),
            barrier_times: Histogram::default(),
            held: BTreeMap::new(),
            committed: BTreeMap::new(),
        }
    }

    pub(crate) fn holds_writes(&self, database: &DatabaseId) -> bool {
        self.held.contains_key(database)
    }

    /// Whether calls wait for this node to catch up with other holders.
    pub(crate) fn is_blocked(&self, database: &DatabaseId) -> bool {
        self.checks.is_running(database) || self.holds_writes(database)
    }

    /// Discards the reports on a database, after a claim or the settings changed.
    pub(crate) fn refresh(&mut self, database: &DatabaseId) {
        self.read_leases.release(database);
        self.deciders.restart_takeover(database);
        self.checks.restart(database);
    }

    /// After a pause, a forwarded write may have moved to another holder. A new round finds its request id.
    pub(crate) fn restart_checks(&mut self) {
        for database in self.calls.databases() {
            self.checks.restart(&database);
        }
    }

    /// Gives up all leases and terms.
    pub(crate) fn invalidate(&mut self) {
        self.read_leases.release_all();
        self.deciders.resign_all();
    }
}
