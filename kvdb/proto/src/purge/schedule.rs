//! Decides when a node inspects its store, polls its [`PurgeMachine`] and saves the state.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use crdt::internal::Flaw;
use crdt::{Backoff, DatabaseId};

use super::late::{Late, LateSearch};
use super::machine::Phase;
use super::terms::PurgeTerms;
use super::{Action, Job, Link, PurgeMachine, PurgeState, Request, Stored};
use crate::PeerId;
use crate::access::Policy;
use crate::error::ReadError;
use crate::replication::status::{NetworkView, PeerStatus};
use crate::trash::TrashPurge;

/// Polling starts at the first interval after any activity and slows to the second.
const POLL: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(1));

/// Read access to a node's data directories.
pub trait PurgeStore {
    /// What is stored of a database, for the writers of both horizons.
    ///
    /// # Errors
    /// The store cannot be read.
    fn inspect(&self, request: &Request, accepted: Option<&Request>) -> Result<Stored, ReadError>;

    /// Whether the node can erase every directory that may have contained the database.
    fn is_erasable(&self, database: DatabaseId) -> bool;

    /// Runs the search on a snapshot of the replica, if there is one. The blocks of a request that it returns must be durable.
    ///
    /// # Errors
    /// The store cannot be read or synced.
    #[doc(hidden)]
    fn search(&self, _request: &Request, _search: &mut LateSearch) -> Result<Late, ReadError> {
        Ok(Late::None)
    }

    /// The terms of the database's ticket group; `None` if it has none, or the node has yet to load them.
    #[doc(hidden, alias = "internal")]
    fn terms(&self, _database: &DatabaseId) -> Option<PurgeTerms> {
        None
    }
}

/// The purges of one node. After each call, the driver calls [`Self::save`], and polls at once if [`Self::needs_poll`].
#[derive(Debug)]
pub struct PurgeScheduler {
    machine: PurgeMachine,
    saved: Bytes,
    pause: Backoff,
    needs_poll: bool,
}

impl PurgeScheduler {
    /// Continues from the saved state.
    pub fn new(machine: PurgeMachine) -> Self {
        Self {
            saved: machine.encode(),
            machine,
            pause: POLL,
            needs_poll: false,
        }
    }

    /// The accepted horizon of each purged database.
    pub fn requests(&self) -> impl Iterator<Item = &Request> {
        self.machine.requests()
    }

    /// What an action from the last poll erases from the trash. The driver does that at the job's [`Step::Sync`](super::Step::Sync), before
    /// the sync, if the job [is still for the stored copy](Job::is_for_copy).
    #[doc(hidden, alias = "internal")]
    pub fn trash_purge(&self, action: &Action) -> Option<TrashPurge> {
        let Action::Run(Job::Erase(database, target)) = action else {
            return None;
        };
        let purge = self.machine.purges.get(database)?;
        let horizon = purge.request.horizon.clone();
        let arrival = purge.terms.arrival.clone();
        Some(TrashPurge {
            known: arrival.filter(|blocks| blocks.dominates(&horizon)),
            horizon,
            through: target.through,
        })
    }

    /// Forgets a database's purges before the node enters another group, whose trash they would erase. The node must accept no purge of
    /// that database until it is in that group.
    #[doc(hidden, alias = "internal")]
    pub fn forget(&mut self, database: &DatabaseId) {
        if Flaw::PurgeOutlivesMove.is_active() {
            return;
        }
        if let Some(purge) = self.machine.purges.remove(database)
            && !matches!(purge.phase, Phase::Erased(_) | Phase::Removed(_))
        {
            tracing::warn!(database = %purge.request.name, "an unfinished purge ends with the move to another group; repeat it there");
        }
    }

    /// Starts a local purge. The blocks of its horizon must be durable.
    ///
    /// # Errors
    /// The store cannot be read, or no longer has those blocks.
    pub fn start(
        &mut self,
        request: &Request,
        store: &impl PurgeStore,
        now: Duration,
    ) -> Result<(), ReadError> {
        self.needs_poll = true;
        let stored = store.inspect(request, self.machine.request(&request.database))?;
        self.machine.start(request, &stored, now);
        self.update_terms(&request.database, store);
        match self.machine.request(&request.database) {
            Some(accepted) if accepted.horizon.dominates(&request.horizon) => Ok(()),
            _ => Err(ReadError::Store {
                cause: "the replica was replaced or removed meanwhile".to_owned(),
            }),
        }
    }

    /// Handles the request of a peer that may purge the database.
    pub fn respond(
        &mut self,
        request: &Request,
        store: &impl PurgeStore,
        now: Duration,
    ) -> PurgeState {
        match self.accept(request, store, now) {
            Ok(state) => {
                self.needs_poll |= state == PurgeState::Erasing;
                state
            }
            Err(ReadError::Closed) => PurgeState::Unreachable,
            Err(error) => {
                tracing::warn!(database = %request.database, %error, "cannot accept a peer's purge");
                PurgeState::Failed
            }
        }
    }

    /// The progress of these nodes; empty if the database was never purged.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn status(
        &mut self,
        database: DatabaseId,
        (me, nodes): (PeerId, &[PeerId]),
        node: &(impl PurgeStore + NetworkView),
        now: Duration,
    ) -> Result<Vec<(PeerId, PurgeState)>, ReadError> {
        let Some(request) = self.machine.request(&database).cloned() else {
            return Ok(Vec::new());
        };
        let own = self.accept(&request, node, now)?;
        let links = links(&node.peers(), &node.access(), &database);
        let state = |id: &PeerId| {
            let state = self
                .machine
                .peer_state(&database, id, links.contains_key(id))?;
            let state = match state {
                _ if *id == me => own,
                // A node without connected peers would not learn of a later purge, so it reports all others as unreachable.
                _ if links.is_empty() => PurgeState::Unreachable,
                state => state,
            };
            Some((*id, state))
        };
        Ok(nodes.iter().filter_map(state).collect())
    }

    /// Returns the due actions, which run concurrently, and the time until the next poll.
    pub fn poll(
        &mut self,
        node: &(impl PurgeStore + NetworkView),
        now: Duration,
    ) -> (Vec<Action>, Duration) {
        if std::mem::take(&mut self.needs_poll) {
            self.pause.reset();
        }
        for request in self.requests().cloned().collect::<Vec<_>>() {
            if let Err(error) = self.accept(&request, node, now) {
                tracing::debug!(database = %request.name, %error, "cannot check a purged database");
            }
        }
        let peers = LazyCell::new(|| node.peers());
        let links = |database: &_| links(&peers, &node.access(), database);
        let actions = self.machine.poll_streams(links, &node.streams(), now);
        (actions, self.pause.next_delay())
    }

    /// Records the outcome of a job, or a peer's response.
    pub fn completed(&mut self, action: &Action, state: PurgeState, now: Duration) {
        self.needs_poll = true;
        match action {
            Action::Run(_) => self.machine.finished(state, now),
            Action::Send(peer, request) => self.machine.responded(*peer, request, state, now),
        }
    }

    /// Whether the driver should poll now instead of waiting for the interval.
    pub fn needs_poll(&self) -> bool {
        self.needs_poll
    }

    /// Passes the state to `write`, which stores it durably, unless it is saved already.
    ///
    /// # Errors
    /// The error of `write`. The next call tries again.
    pub fn save<E>(&mut self, write: impl FnOnce(&Bytes) -> Result<(), E>) -> Result<(), E> {
        let bytes = self.machine.encode();
        if bytes != self.saved {
            write(&bytes)?;
            self.saved = bytes;
        }
        Ok(())
    }

    fn accept(
        &mut self,
        request: &Request,
        store: &impl PurgeStore,
        now: Duration,
    ) -> Result<PurgeState, ReadError> {
        let state = self.observe(request, store, now)?;
        self.update_terms(&request.database, store);
        let search = |request: &Request, search: &mut LateSearch| store.search(request, search);
        match self.machine.search(&request.database, search)? {
            Late::None => Ok(state),
            Late::Unsettled => Ok(PurgeState::Behind),
            Late::Found(extended) => {
                tracing::info!(database = %request.name, "a write from before a purge arrived late; erasing again");
                self.needs_poll = true;
                self.observe(&extended, store, now)
            }
        }
    }

    fn update_terms(&mut self, database: &DatabaseId, store: &impl PurgeStore) {
        if let Some(purge) = self.machine.purges.get_mut(database)
            && let Some(terms) = store.terms(database)
        {
            purge.terms = terms;
        }
    }

    fn observe(
        &mut self,
        request: &Request,
        store: &impl PurgeStore,
        now: Duration,
    ) -> Result<PurgeState, ReadError> {
        let stored = store.inspect(request, self.machine.request(&request.database))?;
        Ok(match self.machine.accept(request, &stored, now) {
            // A node can be done without running a job, for example if it serves no replica.
            PurgeState::Done if !store.is_erasable(request.database) => PurgeState::Failed,
            state => state,
        })
    }
}

/// The peers to send a database's purge to.
fn links(peers: &[PeerStatus], access: &Policy, database: &DatabaseId) -> BTreeMap<PeerId, Link> {
    let is_limited = access.is_read_only()
        || access.rules.edge.own.contains_key(database)
        || access.rules.groups.read_only.contains_key(database)
        || access.rules.groups.has_other_owner(database);
    let permitted = |status: &&PeerStatus| {
        !is_limited
            && access.may_read(&status.peer, database)
            && access.rules.groups.has_exchanged(&status.peer, database)
    };
    let link = |status: &PeerStatus| {
        if status.databases.iter().any(|it| it.database == *database) {
            (status.peer, Link::Replicating)
        } else {
            (status.peer, Link::Connected)
        }
    };
    peers.iter().filter(permitted).map(link).collect()
}
