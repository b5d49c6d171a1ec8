//! Decides when a node accepts a horizon, erases, and is done.
//!
//! The machine is level-triggered: the driver passes in the store's current state with each call.
//! A replaced replica or a joined snapshot therefore restarts the work without any notification.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{Backoff, DatabaseId, VersionVector};

use super::late::{Late, LateSearch};
use super::peers::{Link, Peers};
use super::terms::PurgeTerms;
use super::{JOB_RETRY, MAX_REQUESTS, PurgeState, REMOVED_RETENTION, Request, STAGING_GRACE};
use crate::PeerId;
use crate::replication::machine::Epoch;

/// What a node stores of a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stored {
    /// An open or closed replica.
    Replica(StoredReplica),
    /// No replica, though the files may contain remains of one.
    Absent {
        /// Changes whenever the node removes a replica of any database; 0 if it never has.
        removals: u64,
    },
}

/// The state of a local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredReplica {
    /// Changes when the replica is recreated, restored, repaired or moved.
    pub copy: u64,
    /// Changes when a snapshot is joined.
    pub rows: u64,
    /// Changes when a snapshot chunk is stored, even if it is then discarded.
    pub last_chunk: u64,
    /// The last log revision.
    pub revision: u64,
    /// The version vector, at least for the writers in the current and the requested horizon.
    pub merged: VersionVector,
    /// Whether chunks of an incoming snapshot are stored.
    pub staged: bool,
}

/// The state of a replica that an erasure applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub(super) copy: u64,
    pub(super) rows: u64,
    pub(super) last_chunk: u64,
    /// The last log revision that may contain a purged value.
    pub through: u64,
}

/// Disk work. One job runs at a time, and ends with [`PurgeMachine::finished`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Durably truncate the history, then erase deleted records from the files.
    Erase(DatabaseId, Target),
    /// Erase the remains of removed replicas, as of this value of `removals`.
    EraseRemoved(u64),
    /// Discard the staged snapshot, unless its transfer or join is still running.
    DiscardStaged(DatabaseId),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Run a job.
    Run(Job),
    /// Send a request, and pass the outcome to [`PurgeMachine::responded`].
    Send(PeerId, Request),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The replica is not known to cover the horizon, or a lost proposal is still in its row.
    Waiting,
    /// A snapshot is staged, and its sender may not have merged the delete.
    Staged {
        target: Target,
        discard_at: Duration,
    },
    Due(Target),
    Erased(Target),
    /// The replica was removed at this time, and no purged value remains of it.
    Removed(Duration),
}

/// The outcome of a job's last attempt, and the time of the next.
#[derive(Debug)]
struct Attempts {
    state: PurgeState,
    next_at: Duration,
    retry: Backoff,
}

impl Default for Attempts {
    fn default() -> Self {
        Self {
            state: PurgeState::Erasing,
            next_at: Duration::ZERO,
            retry: JOB_RETRY,
        }
    }
}

impl Attempts {
    fn finished(&mut self, state: PurgeState, now: Duration) {
        if state == PurgeState::Done {
            *self = Self::default();
        } else {
            self.state = state;
            self.next_at = now + self.retry.next_delay();
        }
    }
}

/// All purges of one database, merged into one horizon.
#[derive(Debug)]
pub(super) struct Purge {
    pub(super) request: Request,
    pub(super) phase: Phase,
    pub(super) peers: Peers,
    pub(super) search: LateSearch,
    pub(super) terms: PurgeTerms,
    attempts: Attempts,
    /// A job was started for this horizon. An earlier horizon's job can have the same target, but may have spared the trash.
    has_job: bool,
}

impl Purge {
    pub(super) fn new(request: Request) -> Self {
        Self {
            request,
            phase: Phase::Waiting,
            peers: Peers::default(),
            search: LateSearch::default(),
            terms: PurgeTerms::default(),
            attempts: Attempts::default(),
            has_job: false,
        }
    }

    fn observe(&mut self, replica: &StoredReplica, now: Duration) -> PurgeState {
        if !replica.merged.dominates(&self.request.horizon) {
            self.phase = Phase::Waiting;
            return PurgeState::Behind;
        }
        // Keep the earlier truncation point: a joined snapshot adds no blocks, and truncating again could force peers to fetch snapshots in
        // turn.
        let through = match self.phase {
            Phase::Staged { target, .. } | Phase::Due(target) | Phase::Erased(target)
                if target.copy == replica.copy =>
            {
                target.through
            }
            _ => replica.revision,
        };
        let target = Target {
            copy: replica.copy,
            rows: replica.rows,
            last_chunk: replica.last_chunk,
            through,
        };
        if replica.staged {
            let discard_at = match self.phase {
                Phase::Staged { discard_at, .. } => discard_at,
                _ => now + STAGING_GRACE,
            };
            self.phase = Phase::Staged { target, discard_at };
            PurgeState::Behind
        } else if self.phase == Phase::Erased(target) {
            PurgeState::Done
        } else {
            self.phase = Phase::Due(target);
            self.attempts.state
        }
    }

    fn next_job(&mut self, now: Duration) -> Option<Job> {
        let database = self.request.database;
        match &mut self.phase {
            Phase::Due(target) if self.attempts.next_at <= now => {
                self.has_job = true;
                Some(Job::Erase(database, *target))
            }
            Phase::Staged { discard_at, .. } if *discard_at <= now => {
                *discard_at = now + STAGING_GRACE;
                Some(Job::DiscardStaged(database))
            }
            _ => None,
        }
    }
}

/// Progress in erasing the remains of removed replicas, measured by the `removals` of [`Stored::Absent`].
#[derive(Debug, Default)]
pub(super) struct Remains {
    pub(super) erased: u64,
    due: Option<u64>,
    attempts: Attempts,
}

impl Remains {
    fn observe(&mut self, removals: u64) -> PurgeState {
        self.due = (removals != self.erased).then_some(removals);
        self.due.map_or(PurgeState::Done, |_| self.attempts.state)
    }
}

/// The purge state of one node.
#[derive(Debug, Default)]
pub struct PurgeMachine {
    pub(super) purges: BTreeMap<DatabaseId, Purge>,
    pub(super) remains: Remains,
    running: Option<Job>,
    in_flight: BTreeSet<PeerId>,
}

impl PurgeMachine {
    /// The accepted horizon of each purged database.
    pub fn requests(&self) -> impl Iterator<Item = &Request> {
        self.purges.values().map(|purge| &purge.request)
    }

    /// The accepted horizon of one database.
    pub fn request(&self, database: &DatabaseId) -> Option<&Request> {
        self.purges.get(database).map(|purge| &purge.request)
    }

    /// Starts a purge on this node. Unlike [`Self::accept`], it asks all connected peers again even
    /// if the horizon is unchanged.
    pub fn start(&mut self, request: &Request, stored: &Stored, now: Duration) -> PurgeState {
        if let Some(purge) = self.purges.get_mut(&request.database) {
            purge.peers.refresh();
            purge.attempts = Attempts::default();
        }
        self.accept(request, stored, now)
    }

    /// Handles a request and returns this node's progress on it. Idempotent.
    ///
    /// A horizon is accepted only once it is merged, so a block that is lost or never existed cannot
    /// hold up later purges.
    pub fn accept(&mut self, request: &Request, stored: &Stored, now: Duration) -> PurgeState {
        let known = self
            .purges
            .get_mut(&request.database)
            .filter(|purge| purge.request.horizon.dominates(&request.horizon));
        match (stored, known) {
            (Stored::Absent { removals }, None) => self.remains.observe(*removals),
            (Stored::Absent { removals }, Some(purge)) => {
                // Even an erased replica may have received a snapshot chunk before it was removed, and a new one can come and go
                // between two calls.
                let state = self.remains.observe(*removals);
                purge.phase = match (purge.phase, state) {
                    (Phase::Removed(at), _) => Phase::Removed(at),
                    (_, PurgeState::Done) => Phase::Removed(now),
                    _ => Phase::Waiting,
                };
                state
            }
            (Stored::Replica(replica), known) => {
                let covered = replica.merged.dominates(&request.horizon);
                match known {
                    Some(purge) if !covered || replica.merged.dominates(&purge.request.horizon) => {
                        purge.observe(replica, now)
                    }
                    _ if covered => self.extend(request, replica, now),
                    _ => PurgeState::Behind,
                }
            }
        }
    }

    /// Extends the accepted horizon by one that the replica has merged. Blocks that a repair or restore has lost are dropped from the old
    /// horizon.
    fn extend(&mut self, request: &Request, replica: &StoredReplica, now: Duration) -> PurgeState {
        let mut purge = Purge::new(request.clone());
        if let Some(old) = self.purges.get(&request.database) {
            purge.terms = old.terms.clone();
            for (writer, seq) in old.request.horizon.iter() {
                purge
                    .request
                    .horizon
                    .raise(writer, seq.min(replica.merged.get(&writer)));
            }
        }
        let state = purge.observe(replica, now);
        self.purges.insert(request.database, purge);
        state
    }

    /// Lets `search` look for late copies in a replica that has merged the horizon. The caller accepts the request that it finds.
    pub(super) fn search<E>(
        &mut self,
        database: &DatabaseId,
        search: impl FnOnce(&Request, &mut LateSearch) -> Result<Late, E>,
    ) -> Result<Late, E> {
        let purge = self.purges.get_mut(database);
        let Some(purge) = purge.filter(|it| !it.terms.is_owned) else {
            return Ok(Late::None);
        };
        let (Phase::Staged { target, .. } | Phase::Due(target) | Phase::Erased(target)) =
            purge.phase
        else {
            return Ok(Late::None);
        };
        purge.search.follow(target);
        let late = search(&purge.request, &mut purge.search)?;
        if late == Late::Unsettled && !matches!(purge.phase, Phase::Staged { .. }) {
            purge.phase = Phase::Waiting;
        }
        Ok(late)
    }

    /// Returns the due actions. Call it periodically, after passing each of [`Self::requests`] to
    /// [`Self::accept`]. `links` gives the connected peers.
    pub fn poll(
        &mut self,
        links: impl Fn(&DatabaseId) -> BTreeMap<PeerId, Link>,
        now: Duration,
    ) -> Vec<Action> {
        self.poll_streams(links, &BTreeMap::new(), now)
    }

    /// As [`Self::poll`], and also asks a peer again on each new sync stream.
    pub(super) fn poll_streams(
        &mut self,
        links: impl Fn(&DatabaseId) -> BTreeMap<PeerId, Link>,
        streams: &BTreeMap<PeerId, Epoch>,
        now: Duration,
    ) -> Vec<Action> {
        self.purges.retain(
            |_, purge| !matches!(purge.phase, Phase::Removed(at) if at + REMOVED_RETENTION <= now),
        );
        let mut actions = Vec::new();
        if self.running.is_none() {
            let remains = self
                .remains
                .due
                .filter(|_| self.remains.attempts.next_at <= now);
            self.running = remains.map(Job::EraseRemoved).or_else(|| {
                self.purges
                    .values_mut()
                    .find_map(|purge| purge.next_job(now))
            });
            actions.extend(self.running.map(Action::Run));
        }
        for (database, purge) in &mut self.purges {
            for peer in purge.peers.due(&links(database), streams, now) {
                // One request per peer, so that a frozen peer cannot occupy every slot.
                if self.in_flight.len() < MAX_REQUESTS && self.in_flight.insert(peer) {
                    actions.push(Action::Send(peer, purge.request.clone()));
                }
            }
        }
        actions
    }

    /// Ends the running job as `Done`, `Blocked` or `Failed`.
    pub fn finished(&mut self, state: PurgeState, now: Duration) {
        let done = state == PurgeState::Done;
        match self.running.take() {
            Some(Job::Erase(database, target)) => {
                if let Some(purge) = self.purges.get_mut(&database)
                    && purge.has_job
                    && purge.phase == Phase::Due(target)
                {
                    purge.attempts.finished(state, now);
                    if done {
                        purge.phase = Phase::Erased(target);
                    }
                }
            }
            Some(Job::EraseRemoved(removals)) => {
                self.remains.attempts.finished(state, now);
                if done {
                    self.remains.erased = removals;
                    self.remains.due.take_if(|due| *due == removals);
                }
            }
            Some(Job::DiscardStaged(_)) | None => {}
        }
    }

    /// Records a peer's response, or `Unreachable` or `Unsupported` if there was none.
    pub fn responded(&mut self, peer: PeerId, request: &Request, state: PurgeState, now: Duration) {
        self.in_flight.remove(&peer);
        if let Some(purge) = self.purges.get_mut(&request.database)
            && purge.request == *request
        {
            purge.peers.responded(&peer, state, now);
        }
    }

    /// A peer's progress on the accepted horizon, if there is one.
    pub fn peer_state(
        &self,
        database: &DatabaseId,
        peer: &PeerId,
        connected: bool,
    ) -> Option<PurgeState> {
        Some(self.purges.get(database)?.peers.state(peer, connected))
    }
}
