//! Schedules the deletion of expired values and old request outcomes, one database and one bounded batch at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crdt::mutation::Defect;
use crdt::{DatabaseId, Durability, Expiry, LocalOp, Stamp, VersionVector, View, WallTime};

use super::absent::Survey;
use super::replicas::{ConsultedReplica, ReplicaProgress};
use super::visits::Visits;
use super::{Due, Rest, cutoff, due, is_mine, requests};
use crate::PeerId;
use crate::access::LocalRole;
use crate::engine::types::WriteError;
use crate::limits::{
    MAX_REQUESTS, REQUEST_RETENTION, UPKEEP_INTERVAL, UPKEEP_PAUSE, UPKEEP_REQUESTS,
};
use crate::replication::internal::Contact;
use crate::replication::status::NetworkView;

/// The timing and limits of cleanup.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct CleanupOptions {
    /// Time between two passes over the open databases.
    pub interval: Duration,
    /// Minimum time between a value's expiry and its deletion.
    pub grace: Duration,
    /// How long request outcomes are retained.
    pub retention: Duration,
    /// Maximum request outcomes per database.
    pub max_requests: u64,
}

impl CleanupOptions {
    /// A node's options for this grace period.
    pub fn new(grace: Duration) -> Self {
        Self {
            interval: (grace / 4).clamp(UPKEEP_PAUSE, UPKEEP_INTERVAL),
            grace,
            retention: REQUEST_RETENTION,
            max_requests: MAX_REQUESTS,
        }
    }
}

/// An action for the driver, which completes it before asking for the next.
#[derive(Debug)]
pub enum CleanupAction {
    /// Wait.
    Sleep(Duration),
    /// Run the scan, and pass its result to [`CleanupMachine::scanned`].
    Scan(Scan),
    /// Find out whether other nodes still need the database's expired values and old request outcomes, and pass the result to
    /// [`CleanupMachine::consulted`]. They may have slower clocks, or touches that this node lacks.
    Consult(DatabaseId),
    /// Commit the deletes, and pass the result to [`CleanupMachine::deleted`].
    Delete(DatabaseId, Vec<LocalOp>, Durability),
    /// Submit `Work::Forget`, and pass the result to [`CleanupMachine::forgot`].
    #[expect(missing_docs, reason = "the fields of `Work::Forget`")]
    Forget {
        database: DatabaseId,
        before: Stamp,
        keep: u64,
        limit: usize,
    },
}

/// A search for expired values and old request outcomes.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Scan {
    /// The database.
    pub database: DatabaseId,
    /// Whether this node is responsible for the database, and not a fallback.
    pub responsible: bool,
    /// Request outcomes stamped earlier are due.
    pub before: Stamp,
    /// The time by which values have expired.
    pub now: WallTime,

    pub(super) until: WallTime,
    pub(super) keep: u64,
}

/// The result of a [`Scan`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Scanned {
    /// The deletes of expired values.
    pub due: Due,

    forget: Option<CleanupAction>,
    first_expiry: Option<Expiry>,
    oldest_request: Option<Stamp>,
}

impl Scan {
    /// Scans a snapshot of a database without peers, which retains this many request outcomes.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn run<V: View>(&self, view: &V, requests: u64) -> Result<Scanned, V::Error> {
        self.run_awaiting(view, requests, &[])
    }

    /// As [`Self::run`], given the progress of the [`awaited`](super::internal::awaited) peers.
    ///
    /// # Errors
    /// The view cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn run_awaiting<V: View>(
        &self,
        view: &V,
        requests: u64,
        peers: &[VersionVector],
    ) -> Result<Scanned, V::Error> {
        let oldest = view.oldest_requests().next().transpose()?;
        let first = view.expired(WallTime(u64::MAX)).next().transpose()?;

        Ok(Scanned {
            due: due(view, self.until)?,
            forget: requests::due(self, view, requests, peers)?,
            first_expiry: first.map(|(expiry, _)| expiry),
            oldest_request: oldest.map(|(stamp, _)| stamp),
        })
    }
}

impl Scanned {
    /// The earliest expiry that a scan has found.
    #[doc(hidden, alias = "internal")]
    pub fn first_expiry(&self) -> Option<Expiry> {
        self.first_expiry
    }
}

/// A database in the current pass.
#[derive(Debug)]
struct Visit {
    database: DatabaseId,
    revision: u64,
    responsible: bool,

    /// The time that the other nodes have confirmed; `None` until they are consulted.
    horizon: Option<WallTime>,
    /// Values that expired later are kept for edge replicas.
    released: WallTime,
    /// In a ticket group, the time up to which the subscribers' visits allow deletes. It replaces `horizon` and `released` for values.
    counted: Option<WallTime>,
    /// A subscriber of the ticket group is not connected.
    lacks_subscriber: bool,
    /// The unfinished work of the last scan.
    scanned: Option<Scanned>,
}

/// The cleanup state of one node.
#[derive(Debug)]
pub struct CleanupMachine {
    me: PeerId,
    options: CleanupOptions,
    /// The rest of the current pass, or `None` between passes.
    pass: Option<VecDeque<Visit>>,
    idle: BTreeMap<DatabaseId, Rest>,
    replicas: ReplicaProgress,
    visits: BTreeMap<DatabaseId, Visits>,
    steady: requests::SteadyTime,
}

impl CleanupMachine {
    /// The first action is to sleep for one interval.
    pub fn new(me: PeerId, options: CleanupOptions) -> Self {
        Self {
            me,
            options,
            pass: Some(VecDeque::new()),
            idle: BTreeMap::new(),
            replicas: ReplicaProgress::default(),
            visits: BTreeMap::new(),
            steady: requests::SteadyTime::default(),
        }
    }

    /// The next action. `open` gives the open databases with their last revisions.
    pub fn next(
        &mut self,
        open: impl FnOnce() -> BTreeMap<DatabaseId, u64>,
        network: &impl NetworkView,
        now: WallTime,
    ) -> CleanupAction {
        self.steady.observe(now, self.options.interval);
        let mut pass = self.pass.take();
        let visits = pass.get_or_insert_with(|| self.plan(open(), network, now));
        while let Some(visit) = visits.front_mut() {
            if let Some(action) = self.advance(visit, network, now) {
                self.pass = pass;
                return action;
            }
            visits.pop_front();
        }
        CleanupAction::Sleep(self.options.interval)
    }

    /// Handles the result of [`CleanupAction::Scan`].
    pub fn scanned(&mut self, result: Result<Scanned, WriteError>) {
        if let Some((visit, scanned)) = self.check(result) {
            visit.scanned = Some(scanned);
        }
    }

    /// Handles the result of [`CleanupAction::Consult`]: a time that every consulted clock has reached, and before which this node
    /// has their touches. `None` postpones the deletes to the next pass.
    pub fn consulted(&mut self, horizon: Option<WallTime>) {
        if let Some(visit) = self.pass.as_mut().and_then(VecDeque::front_mut) {
            visit.horizon = Some(horizon.unwrap_or_default());
            visit.scanned = None;
        }
    }

    /// Handles the result of [`CleanupAction::Delete`]: the number of keys.
    pub fn deleted(&mut self, result: Result<usize, WriteError>) {
        if let Some((Visit { database, .. }, keys)) = self.check(result) {
            tracing::debug!(%database, keys, "deleted expired values");
        }
    }

    /// Handles the result of [`CleanupAction::Forget`].
    pub fn forgot(&mut self, result: Result<usize, WriteError>) {
        if let Some((visit, UPKEEP_REQUESTS)) = self.check(result)
            && let Some(scanned) = &mut visit.scanned
        {
            scanned.due.more = true;
        }
    }

    /// Unwraps an action's result. After an error, the database is skipped until the next pass.
    fn check<T>(&mut self, result: Result<T, WriteError>) -> Option<(&mut Visit, T)> {
        let visits = self.pass.as_mut()?;
        let error = match result {
            Ok(value) => return Some((visits.front_mut()?, value)),
            Err(error) => error,
        };
        let database = visits.pop_front()?.database;
        // The engine reports these itself.
        if !matches!(
            error,
            WriteError::Closed | WriteError::Poisoned { .. } | WriteError::HistoryFull { .. }
        ) {
            tracing::warn!(%database, %error, "cannot delete expired values; will retry");
        }
        None
    }

    fn plan(
        &mut self,
        mut open: BTreeMap<DatabaseId, u64>,
        network: &impl NetworkView,
        now: WallTime,
    ) -> VecDeque<Visit> {
        self.replicas.retain(|database| open.contains_key(database));
        self.idle.retain(|database, rest| {
            open.get(database)
                .is_some_and(|revision| rest.goes_on(*revision, now))
        });
        open.retain(|database, _| !self.idle.contains_key(database));
        if open.is_empty() {
            return VecDeque::new();
        }
        let access = network.access();
        let mut copies: BTreeMap<DatabaseId, Vec<PeerId>> = BTreeMap::new();
        let groups = &access.rules.groups;
        self.visits
            .retain(|database, _| groups.is_subscribed(database));
        let mut connected = BTreeSet::new();
        for peer in network.peers() {
            connected.extend(peer.databases.iter().map(|it| (it.database, peer.peer)));
            if access.counts_as_copy(&peer.peer) {
                let shared = peer.databases.iter().map(|it| it.database);
                for database in shared.filter(|it| access.may_write(&peer.peer, it)) {
                    copies.entry(database).or_default().push(peer.peer);
                }
            }
        }
        let visit = |(database, revision)| Visit {
            database,
            revision,
            responsible: access.rules.role == LocalRole::Full
                && is_mine(
                    &database,
                    &self.me,
                    copies.get(&database).into_iter().flatten().copied(),
                ),

            horizon: None,
            released: WallTime(u64::MAX),
            counted: None,
            lacks_subscriber: groups
                .subscribers(&database)
                .any(|peer| !connected.contains(&(database, *peer))),
            scanned: None,
        };
        open.into_iter().map(visit).collect()
    }

    /// Returns `None` when nothing more is due in the database.
    fn advance(
        &mut self,
        visit: &mut Visit,
        network: &impl NetworkView,
        now: WallTime,
    ) -> Option<CleanupAction> {
        let CleanupOptions {
            grace, retention, ..
        } = self.options;
        let rules = &network.access().rules;
        let is_full = rules.role == LocalRole::Full;
        let may_delete = is_full
            && !rules.groups.read_only.contains_key(&visit.database)
            && !rules.groups.awaits_movers(&visit.database, now);
        let Some(scanned) = &mut visit.scanned else {
            let retention = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
            // Edge replicas and read-only subscribers never delete. Their reads hide the values until the others' deletes arrive.
            let confirmed = visit.horizon.map_or(now, |horizon| horizon.min(now));
            let horizon = if may_delete {
                visit
                    .counted
                    .unwrap_or(confirmed.min(visit.released))
                    .min(now)
            } else {
                WallTime(0)
            };
            let before = Stamp(confirmed.0.saturating_sub(retention) << 16);
            return Some(CleanupAction::Scan(Scan {
                database: visit.database,
                responsible: visit.responsible,
                before: if before > self.steady.start() {
                    before
                } else {
                    Stamp(0)
                },
                now: horizon,

                until: cutoff(horizon, grace, visit.responsible),
                keep: self.options.max_requests,
            }));
        };
        // Nothing is discarded by a clock that no other node has confirmed.
        let discards = !scanned.due.ops.is_empty() || (is_full && scanned.forget.is_some());
        // A node that is not responsible counts visits too, because the responsible one may never meet the absent subscribers.
        let has_expired = |first: Expiry| first.unix_ms() <= cutoff(now, grace, true).0;
        let counts =
            may_delete && visit.lacks_subscriber && scanned.first_expiry.is_some_and(has_expired);
        if (discards || counts) && visit.horizon.is_none() && !Defect::ExpiryUnchecked.is_active() {
            if let Some(roster) = rules.groups.shared.get(&visit.database) {
                self.visits
                    .entry(visit.database)
                    .or_default()
                    .follow(roster);
            }
            return Some(CleanupAction::Consult(visit.database));
        }
        if !scanned.due.ops.is_empty() {
            let ops = std::mem::take(&mut scanned.due.ops);
            return Some(CleanupAction::Delete(
                visit.database,
                ops,
                Durability::Buffered,
            ));
        }
        if scanned.forget.is_some() {
            return scanned.forget.take();
        }
        if scanned.due.more {
            visit.scanned = None;
            return Some(CleanupAction::Sleep(UPKEEP_PAUSE));
        }
        let expiry = scanned.first_expiry;
        let request = scanned
            .oldest_request
            .map(|oldest| oldest.max(self.steady.start()));
        let rest = Rest::new(visit.revision, (expiry, grace), (request, retention));
        self.idle.insert(visit.database, rest);
        None
    }

    /// Completes [`CleanupAction::Consult`] for the [writable replicas](crate::replication::machine::NetMachine::writable_replicas). An
    /// [absent](super::internal::Survey) standalone peer is passed without a time.
    #[doc(hidden, alias = "internal")]
    pub fn replicas_consulted(
        &mut self,
        replicas: Vec<ConsultedReplica>,
        contacts: BTreeMap<PeerId, Contact>,
    ) {
        if let Some(visit) = self.pass.as_mut().and_then(VecDeque::front_mut) {
            let now = visit.horizon.unwrap_or_default();
            let grace = u64::try_from(self.options.grace.as_millis()).unwrap_or(u64::MAX);
            for (peer, Contact { synced, released }) in contacts {
                // `released` is an expiry, not a reading of the replica's clock, so add the grace period that `cutoff` subtracts again.
                let time = synced.max(WallTime(released.0.saturating_add(grace)));
                self.replicas.raise(visit.database, peer, time.min(now));
            }
            visit.released = self.replicas.update(visit.database, replicas, now);
        }
    }

    /// Completes [`CleanupAction::Consult`] on a standalone node, which must have merged the survey's blocks. Call it after
    /// [`Self::consulted`].
    #[doc(hidden, alias = "internal")]
    pub fn surveyed(&mut self, survey: &Survey, network: &impl NetworkView) {
        if let Some(visit) = self.pass.as_mut().and_then(VecDeque::front_mut)
            && let Some(roster) = network.access().rules.groups.shared.get(&visit.database)
        {
            let visits = self.visits.entry(visit.database).or_default();
            visit.counted = Some(visits.count(survey, visit.horizon.unwrap_or_default(), roster));
        }
    }

    /// For tests: lets request records age as if the node had been running until `now`.
    #[doc(hidden, alias = "internal")]
    pub fn assume_steady_time(&mut self, now: WallTime) {
        self.steady = requests::SteadyTime::until(now);
    }
}
