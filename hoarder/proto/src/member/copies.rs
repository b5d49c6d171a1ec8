//! The life cycle of local copies: opened on demand, closed when idle, frozen for a hand-off, destroyed.
//!
//! A database is idle when it is unused, no write awaits confirmation, and every live claimant has its blocks on disk. No member
//! therefore needs blocks from a closed database. A holder with newer writes keeps its copy open and prompts the others until they
//! have opened theirs and stored the writes.
//!
//! Two members whose slots are all taken could deadlock this way, each waiting for the other to open a database. The member with the higher
//! peer id therefore yields: it closes its database for now, and opens the one that it was asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::mutation::Defect;
use crdt::{DatabaseId, Dot, VersionVector};
use kvdb_proto::PeerId;

use super::commits::Commits;
use super::handle_cache::{HandleCache, LastUse};
use super::interface::{Action, Commit, Source};
use super::queue::{Queue, Step};
use crate::agreement::Task;
use crate::claims::Readiness;
use crate::limits::{
    IDLE_LOOKS, OPEN_PATIENCE, READERS_PATIENCE, ROTATE_AFTER, STALL_TIMEOUT, WAKE_AGAIN,
};
use crate::read::Location;
use crate::routing::Check;
use crate::wire::{Code, Frame};
use crate::{Controller, Input, Moment};

/// The number of quiet databases polled per tick. It can be small, because changes also trigger a poll.
const POLL_SLICE: usize = 8;
/// The id of a state request that asks a member to open the database.
pub(super) const WAKE: u64 = 0;

/// Work that needs an open database.
#[derive(Debug)]
pub(super) enum Work {
    Commit(Commit),
    Read(u64, Bytes),
    Locate(u64),
    Agree(Task),
}

/// Work that waits for its database to open.
#[derive(Debug)]
struct DeferredWork {
    deadline: Moment,
    work: Work,
}

/// A group commit that is not on disk.
#[derive(Debug, Clone, Copy)]
struct UnsyncedCommit {
    since: Moment,
    /// `None` until it is committed.
    dot: Option<Dot>,
}

/// What a local copy is waiting for.
#[derive(Debug, Default)]
struct Local {
    waiting: Vec<DeferredWork>,
    ending: Option<Ending>,
    /// The states last reported to the controller, this node's included.
    durable: BTreeMap<PeerId, VersionVector>,
    /// Another claimant lacks blocks of this copy.
    lagging: bool,
    /// When the database was opened, if a member asked for that.
    summoned: Option<Moment>,
    /// When each lagging member was last asked to open the database.
    woken: BTreeMap<PeerId, Moment>,
    /// The oldest group commit that is not on disk.
    unsynced: Option<UnsyncedCommit>,
}

/// A request of the controller that waits for an open or a close in progress.
#[derive(Debug, Clone, Copy)]
enum Ending {
    /// Closes the copy for the `Freeze` with this number. Also waits for readers to finish, until the deadline.
    Freeze(u64, Moment),
    Destroy,
}

impl Local {
    /// Asks a member to open the database, unless it was asked recently.
    fn wake<H>(&mut self, peer: PeerId, database: DatabaseId, queue: &mut Queue<H>, now: Moment) {
        if self
            .woken
            .get(&peer)
            .is_none_or(|at| now >= *at + WAKE_AGAIN)
        {
            self.woken.insert(peer, now);
            let request = Frame::State { id: WAKE, database };
            queue.actions.push(Action::Send(peer, request));
        }
    }

    /// Whether a copy that a member has just asked for still has to sync with a peer.
    fn is_catching_up(&self, me: &PeerId, now: Moment) -> bool {
        let has_all = |own: &VersionVector| self.durable.values().all(|vv| own.dominates(vv));
        self.summoned.is_some_and(|at| now < at + WAKE_AGAIN)
            && !(self.durable.len() > 1 && self.durable.get(me).is_some_and(has_all))
    }
}

#[derive(Debug)]
pub(super) struct CopyState<H> {
    pub(super) handles: HandleCache<H>,
    pub(super) commits: Commits,
    /// Idle databases closed since startup.
    pub(super) evicted: u64,
    is_shared: fn(&H) -> bool,
    locals: BTreeMap<DatabaseId, Local>,
    /// The databases that the next tick examines.
    active: BTreeSet<DatabaseId>,
    /// The cursor of the round-robin polling of quiet databases.
    polled: Option<DatabaseId>,
    /// The cursor of the search for idle databases to evict, in LRU order.
    searched: Option<LastUse>,
}

impl<H> CopyState<H> {
    pub(super) fn new(limit: usize, is_shared: fn(&H) -> bool) -> Self {
        Self {
            handles: HandleCache::new(limit),
            commits: Commits::default(),
            evicted: 0,
            is_shared,
            locals: BTreeMap::new(),
            active: BTreeSet::new(),
            polled: None,
            searched: None,
        }
    }

    /// The durable state of the local copy, open or closed.
    pub(super) fn durable(&self, database: &DatabaseId, me: &PeerId) -> Option<&VersionVector> {
        self.locals.get(database)?.durable.get(me)
    }

    /// A database whose writes do not reach the disk.
    pub(super) fn stalled(&self, now: Moment) -> Option<DatabaseId> {
        self.active.iter().copied().find(|database| {
            let unsynced = self.locals.get(database).and_then(|local| local.unsynced);
            unsynced.is_some_and(|it| now >= it.since + STALL_TIMEOUT)
        })
    }

    /// Stops tracking unsynced writes. Called when the store has failed, so they may never become durable.
    pub(super) fn abandon_writes(&mut self) {
        for database in &self.active {
            if let Some(local) = self.locals.get_mut(database) {
                local.unsynced = None;
            }
        }
    }

    fn local(&mut self, database: DatabaseId) -> &mut Local {
        self.active.insert(database);
        self.locals.entry(database).or_default()
    }

    fn has_readers(&self, database: &DatabaseId) -> bool {
        self.handles.get(database).is_some_and(self.is_shared)
    }
}

/// A borrowed view of the member that manages the local copies during one step.
pub(super) struct Copies<'a, H> {
    pub(super) state: &'a mut CopyState<H>,
    pub(super) queue: &'a mut Queue<H>,
    pub(super) controller: &'a Controller,
    pub(super) now: Moment,
}

impl<H: Clone> Copies<'_, H> {
    /// Runs the work, first opening the database if it is stored here and closed.
    pub(super) fn use_open(&mut self, database: DatabaseId, work: Work) {
        if self.state.handles.touch(&database, self.now).is_none() && self.may_open(&database) {
            let waiting = &mut self.state.local(database).waiting;
            waiting.push(DeferredWork {
                deadline: self.now + OPEN_PATIENCE,
                work,
            });
            self.wake(database);
        } else {
            self.run(database, work);
        }
    }

    pub(super) fn run(&mut self, database: DatabaseId, work: Work) {
        match work {
            Work::Commit(commit) => {
                let unchecked = Check {
                    began: self.now,
                    ..Check::default()
                };
                let check = self.controller.check_of(commit.0).unwrap_or(unchecked);
                self.state.commits.add(database, commit, check);
            }
            Work::Agree(task) => match self.state.handles.get(&database) {
                Some(handle) => {
                    let began = self.controller.attempt_time(self.now);
                    let may_link = self.controller.may_link();
                    let task = Task {
                        began,
                        may_link,
                        order: self.controller.order_version(),
                        ..task
                    };
                    self.act(Action::Agree(handle.clone(), task));
                }
                None => self
                    .queue
                    .steps
                    .push_back(Step::Agreed(task.finish(None, &VersionVector::default()))),
            },
            Work::Read(call, payload) => match self.state.handles.get(&database) {
                Some(handle) => self.act(Action::Read(handle.clone(), call, payload)),
                None => self.reroute(call),
            },
            Work::Locate(token) => self.act(Action::Located(token, self.source(&database))),
        }
    }

    fn act(&mut self, action: Action<H>) {
        self.queue.actions.push(action);
    }

    fn reroute(&mut self, call: u64) {
        self.queue
            .input(Input::Answered(call, Code::NotReady, Bytes::new()));
    }

    /// Where a database can be read now. A stale copy is the last resort.
    pub(super) fn source(&self, database: &DatabaseId) -> Source<H> {
        match self.state.handles.get(database) {
            _ if self.controller.registry().live(database).is_none() => Source::Unknown,
            Some(handle) if self.controller.locate_read(database, false) == Location::Ready => {
                Source::Ready(handle.clone())
            }
            _ => self
                .stale_source(database)
                .filter(|_| self.controller.serving(database).is_empty())
                .unwrap_or_else(|| Source::Elsewhere(self.controller.other_holders(database))),
        }
    }

    pub(super) fn stale_source(&self, database: &DatabaseId) -> Option<Source<H>> {
        let handle = self.state.handles.get(database)?;
        (self.controller.locate_read(database, true) == Location::Stale)
            .then(|| Source::Stale(handle.clone(), self.controller.other_holders(database)))
    }

    /// Starts the queued group commits.
    pub(super) fn flush(&mut self) -> bool {
        let lacks_quorum = |database: &_, dot: &_| self.controller.lacks_quorum(database, dot);
        let groups = self.state.commits.begin(self.now, lacks_quorum);
        let started = !groups.is_empty();
        for (database, group, began) in groups {
            if let Some(handle) = self.state.handles.get(&database).cloned() {
                let began = self.controller.attempt_time(began);
                self.act(Action::Commit(handle, group, began));
                let unsynced = &mut self.state.local(database).unsynced;
                unsynced.get_or_insert(UnsyncedCommit {
                    since: self.now,
                    dot: None,
                });
            } else {
                self.state.commits.done(database, None, self.now);
                for (call, ..) in group {
                    self.reroute(call);
                }
            }
        }
        started
    }

    pub(super) fn committed(&mut self, database: DatabaseId, responses: Vec<Input>) {
        let dot = responses.iter().find_map(|response| match response {
            Input::Committed(_, dot, _) => Some(*dot),
            _ => None,
        });
        let awaited = dot.filter(|_| !self.controller.has_distant_quorum(&database));
        self.state.commits.done(database, awaited, self.now);
        let unsynced = &mut self.state.local(database).unsynced;
        if let Some(UnsyncedCommit { since, dot: None }) = *unsynced {
            *unsynced = dot.map(|dot| UnsyncedCommit {
                since,
                dot: Some(dot),
            });
        }
        self.review_unsynced(database);
        for response in responses {
            self.queue.input(response);
        }
    }

    fn review_unsynced(&mut self, database: DatabaseId) {
        if let Some(local) = self.state.locals.get_mut(&database)
            && let Some(dot) = local.unsynced.and_then(|it| it.dot)
            && let Some(own) = local.durable.get(&self.controller.me())
            && own.covers(&dot)
        {
            local.unsynced = None;
        }
    }

    /// Syncs if a peer has blocks on disk that this node does not. They may be local writes that
    /// nobody asked to sync, such as the deletes of expired values, and a quorum check waits for them.
    pub(super) fn sync_up_to(&mut self, database: DatabaseId, remote: &VersionVector) {
        let own = self.state.durable(&database, &self.controller.me());
        if own.is_some_and(|own| !own.dominates(remote)) {
            self.sync(&database);
        }
    }

    pub(super) fn sync(&mut self, database: &DatabaseId) {
        if let Some(handle) = self.state.handles.get(database)
            && !Defect::CheckNeverSyncs.is_active()
        {
            self.act(Action::Sync(handle.clone()));
        }
    }

    /// Records the durable states from a poll, and returns those that the controller has not seen yet.
    pub(super) fn polled(
        &mut self,
        database: DatabaseId,
        mut states: Vec<(PeerId, VersionVector)>,
    ) -> Vec<(PeerId, VersionVector)> {
        let me = self.controller.me();
        if states.is_empty() && !self.state.locals.contains_key(&database) {
            return states;
        }
        let known = &mut self.state.local(database).durable;
        // A member that closed the database reports its state again when it reopens it.
        known.retain(|peer, _| *peer == me || states.iter().any(|(other, _)| other == peer));
        states.retain(|(peer, vv)| known.get(peer) != Some(vv));
        for (peer, vv) in &states {
            known.entry(*peer).or_default().clone_from(vv);
        }
        if !states.is_empty() {
            self.state.handles.touch(&database, self.now);
            self.review_unsynced(database);
        }
        states
    }

    /// Reports the durable state of a closed database.
    pub(super) fn stored(&mut self, database: DatabaseId, vv: VersionVector) {
        let me = self.controller.me();
        self.state.local(database).durable.insert(me, vv.clone());
        self.queue.input(Input::Durable(database, me, vv));
    }

    /// Asks lagging members that are not replicating the database to open it.
    pub(super) fn wake_others(&mut self, database: DatabaseId) {
        if self.state.handles.get(&database).is_none() {
            return;
        }
        let local = self.state.local(database);
        local.lagging = false;
        local.woken.retain(|_, at| self.now < *at + WAKE_AGAIN);
        for (peer, _) in self.controller.lacking(&database).filter(|(_, live)| *live) {
            // The next tick repeats the request if it is lost.
            local.lagging = true;
            if !local.durable.contains_key(&peer) {
                local.wake(peer, database, self.queue, self.now);
            }
        }
    }

    /// Handles a member's report: if its copy differs from the local one, opens both so that they sync.
    pub(super) fn reported(&mut self, database: DatabaseId, from: PeerId, remote: &VersionVector) {
        if self.state.durable(&database, &self.controller.me()) == Some(remote)
            || !self.may_open(&database)
        {
            return;
        }
        let is_open = self.state.handles.get(&database).is_some();
        let local = self.state.local(database);
        if !(is_open && local.durable.contains_key(&from)) {
            local.wake(from, database, self.queue, self.now);
            self.summon(database);
        }
    }

    /// Whether the database is stored here and is neither frozen nor being handed off.
    fn may_open(&self, database: &DatabaseId) -> bool {
        self.controller.has_data(database)
            && !self.controller.stands_still(database)
            && self.controller.readiness(database) != Readiness::Leaving
    }

    fn has_live_laggard(&self, database: &DatabaseId) -> bool {
        self.controller.lacking(database).any(|(_, live)| live)
    }

    /// Opens a closed copy so that it can replicate.
    fn wake(&mut self, database: DatabaseId) {
        if self.state.handles.get(&database).is_none() && self.may_open(&database) {
            self.state.handles.want(database);
            self.open_queued_and_close_idle();
        }
    }

    /// Opens a closed copy for a member or a replica, and gives it time to sync.
    pub(super) fn summon(&mut self, database: DatabaseId) {
        if self.state.handles.get(&database).is_none() && self.may_open(&database) {
            self.state.local(database).summoned = Some(self.now);
            self.wake(database);
        }
    }

    /// Creates, opens or thaws a copy.
    pub(super) fn open(&mut self, database: DatabaseId) {
        self.state.local(database).ending = None;
        self.state.handles.want(database);
        self.open_queued_and_close_idle();
    }

    /// Closes a copy, after which it merges and accepts nothing.
    pub(super) fn freeze(&mut self, database: DatabaseId, number: u64) {
        let freeze = Ending::Freeze(number, self.now + READERS_PATIENCE);
        self.state.local(database).ending = Some(freeze);
        self.advance(database);
    }

    pub(super) fn destroy(&mut self, database: DatabaseId) {
        self.state.local(database).ending = Some(Ending::Destroy);
        self.advance(database);
    }

    pub(super) fn opened(&mut self, database: DatabaseId, handle: H) {
        self.state.handles.opened(database, handle, self.now);
        if let Some(at) = &mut self.state.local(database).summoned {
            *at = self.now;
        }
        let steps = [Step::Poll(database), Step::Resume(database)];
        self.queue.steps.extend(steps);
    }

    pub(super) fn not_opened(&mut self, database: DatabaseId, retry: bool) {
        self.state.handles.failed(&database);
        if retry {
            self.state.handles.want(database);
        }
        self.advance(database);
        self.open_queued_and_close_idle();
    }

    pub(super) fn closed(&mut self, database: DatabaseId, vv: Option<VersionVector>) {
        self.state.handles.closed(&database);
        let local = self.state.local(database);
        local.unsynced = None;
        local.summoned = None;
        local.lagging = true;
        match vv {
            // Blocks may have arrived while the copy was closing.
            Some(vv) => self.stored(database, vv),
            // The final sync failed. A handoff must cover every block, so drop the freeze; the handoff then times out and starts over.
            None => drop(
                local
                    .ending
                    .take_if(|ending| matches!(ending, Ending::Freeze(..))),
            ),
        }
        self.queue.steps.push_back(Step::Resume(database));
    }

    pub(super) fn resume(&mut self, database: DatabaseId) {
        self.advance(database);
        if self.has_live_laggard(&database) {
            self.wake(database);
        }
        self.open_queued_and_close_idle();
    }

    /// Completes a freeze or a destruction if it can, and runs the work that need not wait longer.
    fn advance(&mut self, database: DatabaseId) {
        let ending = self.state.local(database).ending;
        let handles = &mut self.state.handles;
        if ending.is_some() {
            handles.cancel(&database);
        }
        match ending.filter(|_| !handles.is_changing(&database)) {
            Some(Ending::Destroy) => return self.delete(database),
            Some(Ending::Freeze(number, _)) if handles.get(&database).is_none() => {
                self.state.local(database).ending = None;
                self.queue.input(Input::Frozen(database, number));
            }
            Some(Ending::Freeze(_, until))
                if self.now >= until || !self.state.has_readers(&database) =>
            {
                self.close(database);
            }
            Some(Ending::Freeze(..)) | None => {}
        }
        // Work that has waited too long runs without a handle and fails, so that another holder is tried.
        let opens = ending.is_none() && self.state.handles.is_wanted(&database);
        let waiting = &mut self.state.local(database).waiting;
        let due = waiting.extract_if(.., |work| !opens || self.now >= work.deadline);
        for DeferredWork { work, .. } in due.collect::<Vec<_>>() {
            self.run(database, work);
        }
    }

    fn close(&mut self, database: DatabaseId) {
        if let Some(handle) = self.state.handles.close(&database) {
            self.act(Action::Close(handle));
        }
    }

    fn delete(&mut self, database: DatabaseId) {
        self.state.handles.remove(&database);
        self.state.active.remove(&database);
        let local = self.state.locals.remove(&database).unwrap_or_default();
        for DeferredWork { work, .. } in local.waiting {
            self.run(database, work);
        }
        let registry = self.controller.registry();
        if let Some((name, generation)) = registry.name_of(&database) {
            self.act(Action::Destroy {
                database,
                name: name.clone(),
                generation,
                dropped: registry.is_dropped(&database),
            });
        }
    }

    /// Opens queued databases, and evicts idle ones to free slots.
    fn open_queued_and_close_idle(&mut self) {
        while let Some(database) = self.state.handles.begin() {
            if let Some(live) = self.controller.registry().live(&database) {
                self.act(Action::Open(database, live.name.clone(), live.generation));
            } else {
                self.state.handles.failed(&database);
                self.advance(database);
            }
        }
        for _ in 0..IDLE_LOOKS {
            let handles = &self.state.handles;
            let next = handles.oldest(self.state.searched);
            self.state.searched = next.filter(|_| handles.missing() > 0);
            let Some(LastUse { at, database }) = self.state.searched else {
                break;
            };
            if self.may_close_idle(&database, self.now.saturating_sub(at)) {
                self.close(database);
                self.state.evicted += 1;
            }
        }
    }

    /// Whether a database that has been quiet for this long gives up its slot.
    fn may_close_idle(&self, database: &DatabaseId, quiet: Duration) -> bool {
        if self.state.has_readers(database) || !self.controller.is_unused(database) {
            return false;
        }
        let local = self.state.locals.get(database);
        let replicates = |peer: &PeerId| local.is_some_and(|it| it.durable.contains_key(peer));
        let laggards = self.controller.lacking(database).filter(|(_, live)| *live);
        let laggards: Vec<PeerId> = laggards.map(|(peer, _)| peer).collect();
        let wait = if laggards.iter().any(replicates) {
            return false;
        } else if !self.controller.is_settled(database) {
            ROTATE_AFTER
        } else if let Some(lowest) = laggards.iter().min() {
            if *lowest < self.controller.me() {
                WAKE_AGAIN
            } else {
                ROTATE_AFTER
            }
        } else {
            return !local
                .is_some_and(|local| local.is_catching_up(&self.controller.me(), self.now));
        };
        quiet >= wait
    }

    /// Syncs and polls the databases in which a member lags, and the next few others.
    pub(super) fn poll_some(&mut self) {
        let state = &mut *self.state;
        let mut due: BTreeSet<_> = state.handles.after(state.polled).take(POLL_SLICE).collect();
        state.polled = due.last().copied().filter(|_| due.len() == POLL_SLICE);
        let lagging = |id: &&DatabaseId| state.locals.get(id).is_some_and(|local| local.lagging);
        due.extend(state.active.iter().filter(lagging));
        for database in due {
            let Some(handle) = self.state.handles.get(&database) else {
                continue;
            };
            if self.controller.is_sole_holder(&database) {
                self.act(Action::ForgetAbsentPeers(handle.clone()));
            }
            // Sync first: until a write is on this node's disk, no other member appears to lack it.
            self.sync(&database);
            self.queue.steps.push_back(Step::Poll(database));
        }
    }

    /// Enforces deadlines, and opens the databases in which this node or a returning member must catch up.
    pub(super) fn maintain(&mut self) {
        for database in std::mem::take(&mut self.state.active) {
            self.advance(database);
            let is_open = self.state.handles.get(&database).is_some();
            let Some(local) = self.state.locals.get_mut(&database) else {
                continue;
            };
            local.lagging &= self.controller.lacking(&database).next().is_some();
            let lagging = local.lagging;
            let waits = !local.waiting.is_empty() || local.ending.is_some();
            if !(lagging || waits || local.unsynced.is_some()) {
                self.state.active.remove(&database);
            }

            if lagging && !is_open && self.has_live_laggard(&database) && self.may_open(&database) {
                self.state.handles.want(database);
            }
        }
        for database in self.controller.unready() {
            // A former holder compares its closed copy first, since most have not changed.
            let compares = self.controller.readiness(&database) == Readiness::Stale
                && self
                    .state
                    .durable(&database, &self.controller.me())
                    .is_some();
            if !compares && self.may_open(&database) {
                self.state.handles.want(database);
            }
        }
        self.open_queued_and_close_idle();
    }
}
