//! The I/O-free state machine of a whole member: the [`Controller`] and the local copies that it works on.
//!
//! The daemon and the simulator drive it in the same way. They pass each observation to [`Member::handle`], and perform the actions
//! of [`Member::poll`] until it returns none. [`Member::flush`] follows each burst of events. Calls that are passed without a poll
//! between them advance as a group.

pub(crate) mod callers;
mod commits;
mod copies;
mod handle_cache;
mod interface;
mod queue;
mod retries;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::engine::types::WriteError;

use crate::agreement::Kind;
use crate::controller::FleetTime;
use crate::read::Location;
use crate::registry::{Entries, Registry, registry_id};
use crate::replicas::{Poll, Standing};
use crate::wire::{Code, Frame, Refusal};
use crate::{Controller, Input, Moment, Output};
use kvdb_proto::clock::internal::Terms;

use callers::{CallerState, Callers};
use copies::{Copies, CopyState, WAKE, Work};
use queue::{Queue, Step, is_groupable};

pub use interface::{Action, Commit, Event, Found, Freshness, Load, Source};

/// The fleet's time, and the terms that go with it.
#[derive(Debug, PartialEq)]
struct TimeSetting {
    time: FleetTime,
    terms: Terms,
}

/// One member. `H` is the driver's handle to an open database.
#[derive(Debug)]
pub struct Member<H> {
    controller: Controller,
    copies: CopyState<H>,
    queue: Queue<H>,
    callers: CallerState,
    /// Local readers that wait for their quorum check, by token.
    readers: BTreeMap<u64, DatabaseId>,
    registry_id: DatabaseId,
    /// The time of the last [`Action::SetTime`], extrapolated back to the start of the monotonic clock, so that it changes only when the
    /// time is adjusted.
    time: TimeSetting,
    spare_states: Vec<(PeerId, VersionVector)>,
}

impl Load {
    /// How `me` loads a stored database, given the registry on its disk.
    pub fn of(
        database: &DatabaseId,
        name: &DatabaseName,
        me: &PeerId,
        registry: &Registry,
        has_free_slot: bool,
    ) -> Self {
        let offered = registry.offers(name).contains_key(me);
        match registry.live(database) {
            Some(_) if has_free_slot && !offered => Self::Open,
            Some(_) => Self::Inspect,
            None if offered => Self::Inspect,
            None if registry.name_of(database).is_some() => Self::Report,
            None => Self::Skip,
        }
    }
}

/// The response to a write that the store did not commit.
pub fn failed_commit(call: u64, error: &WriteError) -> Input {
    match (error, Refusal::of(error)) {
        (WriteError::Unknown { .. }, _) => Input::Answered(call, Code::Broken, Bytes::new()),
        (_, Some(refusal)) => Input::Answered(call, Code::Refused, refusal.encode()),
        // Another holder may be able to commit it.
        (_, None) => Input::Answered(call, Code::NotReady, Bytes::new()),
    }
}

impl<H: Clone> Member<H> {
    /// Starts a member with the databases on its disk and the whole registry. `is_shared` returns whether a handle has clones, which keep
    /// its database open.
    pub fn new(
        mut controller: Controller,
        found: Vec<(DatabaseId, Found<H>)>,
        (merged, entries): (VersionVector, Entries),
        is_shared: fn(&H) -> bool,
        now: Moment,
    ) -> Self {
        // The controller must know the local databases before it sees the claims.
        for (database, _) in &found {
            controller.found(*database);
        }
        let mut member = Self {
            copies: CopyState::new(controller.options().max_open_databases, is_shared),
            controller,
            queue: Queue {
                steps: VecDeque::new(),
                actions: Vec::new(),
            },
            callers: CallerState::default(),
            readers: BTreeMap::new(),
            spare_states: Vec::new(),
            registry_id: registry_id(),
            time: TimeSetting {
                time: FleetTime {
                    reference: None,
                    is_disputed: false,
                },
                terms: Terms::default(),
            },
        };
        for (database, found) in found {
            match found {
                Found::Open(handle) => member.copies.handles.opened(database, handle, now),
                Found::Closed(Some(vv)) => member.copies(now).stored(database, vv),
                Found::Closed(None) => {}
            }
        }
        member.handle(Event::Registry(merged, entries), now);
        member.handle(Event::Changed(None), now);
        member
    }

    /// The controller, for queries.
    pub fn controller(&self) -> &Controller {
        &self.controller
    }

    /// The controller, for commands that return no outputs; see [`Self::run`] for the others.
    pub fn controller_mut(&mut self) -> &mut Controller {
        &mut self.controller
    }

    /// The number of open databases, excluding the registry, and of idle databases closed since startup.
    pub fn open_databases(&self) -> (usize, u64) {
        (self.copies.handles.len(), self.copies.evicted)
    }

    /// Whether writes wait for [`Self::flush`], so that more could share their group commit.
    pub fn is_filling(&self) -> bool {
        self.copies.commits.is_filling() || self.controller.has_batches()
    }

    /// The database that calls for a name go to.
    ///
    /// # Errors
    /// The code with which such calls fail.
    pub fn resolve(&self, name: &DatabaseName) -> Result<DatabaseId, Code> {
        if self.controller.is_importing(name) {
            return Err(Code::NotReady);
        }
        let current = self.controller.registry().current(name);
        current.map(|(id, _)| id).ok_or(Code::NoDatabase)
    }

    /// Records the system clock, uncorrected. Call it whenever the driver wakes up, before anything else.
    pub fn observe_clock(&mut self, wall_ms: u64, now: Moment) {
        self.controller.observe_clock(wall_ms, now, || None);
    }

    /// Accepts an event.
    pub fn handle(&mut self, event: Event<H>, now: Moment) {
        let steps = &mut self.queue.steps;
        match event {
            Event::Input(input) => self.receive(input, now),
            Event::Tick { wall_ms, refuses } => {
                if refuses {
                    self.copies.abandon_writes();
                }
                self.copies(now).poll_some();
                self.queue.steps.extend([
                    Step::Poll(self.registry_id),
                    Step::Maintain,
                    Step::Input(Input::Refuses(refuses)),
                    Step::Input(Input::Tick(wall_ms)),
                    Step::SetTime,
                ]);
            }
            Event::Changed(Some(database)) => {
                if database == self.registry_id || self.copies.handles.get(&database).is_some() {
                    steps.push_back(Step::Poll(database));
                }
            }
            Event::Changed(None) => {
                let all = self.copies.handles.after(None).chain([self.registry_id]);
                steps.extend(all.map(Step::Poll));
            }
            Event::Durable(database, states) => {
                steps.push_front(Step::Durable(database, states));
                // Registry entries must precede the version vector that covers them.
                if database == self.registry_id {
                    steps.push_front(Step::ReadRegistry);
                }
            }
            Event::Registry(merged, entries) => {
                // Edge replicas compare members by their blocks, so a block counts even if it changes no entry.
                self.input(Input::RegistryMerged(merged), now);
                if !entries.is_empty() {
                    self.input(Input::Registry(entries), now);
                    self.queue.actions.push(Action::RegistryChanged);
                }
            }
            Event::Opened(database, handle) => self.copies(now).opened(database, handle),
            Event::NotOpened { database, retry } => self.copies(now).not_opened(database, retry),
            Event::Closed(database, vv) => self.copies(now).closed(database, vv),
            Event::Agreed(done) => steps.push_back(Step::Agreed(done)),
            Event::Stored(database, vv) => self.copies(now).stored(database, vv),
            Event::Committed(database, responses) => {
                self.copies(now).committed(database, responses);
            }
        }
    }

    fn receive(&mut self, input: Input, now: Moment) {
        match &input {
            Input::Frame(_, Frame::State { id, database }) => {
                // Poll the durable state first. Acknowledgements bypass the controller, and a report older than them would look like a
                // rollback.
                if *database == self.registry_id || !self.copies.handles.is_closed(database) {
                    self.queue.steps.push_back(Step::Poll(*database));
                }
                // A member of format version 1 sends no `WAKE` request when the copies differ, so any request opens the database.
                if *id == WAKE || self.controller.has_format_1_members() {
                    self.queue.steps.push_back(Step::Wake(*database));
                }
            }
            Input::Frame(
                from,
                Frame::StateIs {
                    database,
                    report: Some(report),
                    id,
                },
            ) => {
                self.copies(now).sync_up_to(*database, &report.vv);
                if *id != WAKE {
                    self.copies(now).reported(*database, *from, &report.vv);
                }
            }
            Input::Frame(_, Frame::Cover(cover)) => {
                self.copies(now).sync_up_to(cover.database, &cover.vv);
            }
            // The controller must see the written entries before the completion, or it would write them again.
            Input::RegistryWritten(..) => self.queue.steps.push_back(Step::ReadRegistry),
            _ => {}
        }
        self.queue.input(input);
    }

    /// Runs one of the controller's commands.
    pub fn run<T>(
        &mut self,
        now: Moment,
        command: impl FnOnce(&mut Controller, Moment) -> (T, Vec<Output>),
    ) -> T {
        self.controller.notice_pause(now);
        let (result, outputs) = command(&mut self.controller, now);
        self.perform(outputs, now);
        result
    }

    /// Finds a copy for a local reader. The response is an [`Action::Located`] with `token`, which
    /// no call in progress may have.
    pub fn locate(&mut self, token: u64, name: &DatabaseName, freshness: Freshness, now: Moment) {
        self.controller.notice_pause(now);
        let database = match self.resolve(name) {
            Ok(database) => database,
            Err(Code::NoDatabase) => return self.located(token, Source::Unknown),
            Err(_) => return self.located(token, Source::Elsewhere(Vec::new())),
        };
        match freshness {
            Freshness::Stale if self.controller.avoids_own_copy(&database) => {
                let holders = self.controller.sound_holders(&database);
                self.located(token, Source::Elsewhere(holders));
            }
            Freshness::Stale => match self.copies(now).stale_source(&database) {
                Some(source) => self.located(token, source),
                None => self.locate_ready(token, database, now),
            },
            Freshness::Ready => self.locate_ready(token, database, now),
            Freshness::Checked { confirmed, timeout } => {
                self.readers.insert(token, database);
                let outputs =
                    (self.controller).check_read(token, database, confirmed, now + timeout, now);
                self.perform(outputs, now);
            }
            Freshness::WrittenBack(timeout) => {
                self.readers.insert(token, database);
                let outputs = self
                    .controller
                    .write_back_read(token, database, now + timeout);
                self.perform(outputs, now);
            }
        }
    }

    fn locate_ready(&mut self, token: u64, database: DatabaseId, now: Moment) {
        if self.controller.locate_read(&database, false) == Location::Ready {
            self.copies(now).use_open(database, Work::Locate(token));
        } else {
            let source = self.copies(now).source(&database);
            self.located(token, source);
        }
    }

    fn located(&mut self, token: u64, source: Source<H>) {
        self.queue.actions.push(Action::Located(token, source));
    }

    /// Responds to an edge replica's poll, and opens the databases in which it differs from this node.
    pub fn replica_polled(&mut self, peer: &PeerId, poll: &Poll) -> Standing {
        let standing = self.controller.standing_of(peer);
        if let Standing::Replica(assignment) = &standing {
            for (name, granted) in &assignment.databases {
                let database = DatabaseId::of(name, granted.generation);
                let own = self.copies.durable(&database, &self.controller.me());
                let both = own.zip(poll.0.get(&database));
                if both.is_some_and(|(own, hash)| own.hash() != *hash) {
                    self.queue.steps.push_back(Step::Wake(database));
                }
            }
        }
        standing
    }

    /// Starts a group commit for each database that has writes queued and none in progress, and sends the writes
    /// that other holders commit. Returns whether there were any.
    pub fn flush(&mut self, now: Moment) -> bool {
        let batches = self.controller.take_batches();
        let delegates = !batches.is_empty();
        for batch in batches {
            // Poll first: the report must include every block that this node has acknowledged, and acknowledgements bypass the controller.
            let steps = &mut self.queue.steps;
            steps.extend(batch.is_distant.then_some(Step::Poll(self.registry_id)));
            steps.extend([
                Step::Poll(batch.database),
                Step::Wake(batch.database),
                Step::Delegate(batch),
            ]);
        }
        (self.copies.commits.is_filling() && self.copies(now).flush()) || delegates
    }

    /// The next actions, to be performed in order before the next call. Empty when the member is idle.
    pub fn poll(&mut self, now: Moment) -> Vec<Action<H>> {
        while self.queue.actions.is_empty()
            && let Some(step) = self.queue.steps.pop_front()
        {
            self.controller.notice_pause(now);
            self.step(step, now);
        }
        if self.time_at_start() != self.time {
            self.set_time(now);
        }
        std::mem::take(&mut self.queue.actions)
    }

    pub(crate) fn commit_check(&self, database: &DatabaseId) -> crate::routing::Check {
        self.copies.commits.check(database)
    }

    /// Takes back a drained list of actions, to reuse its allocation.
    #[doc(hidden, alias = "internal")]
    pub fn recycle(&mut self, drained: Vec<Action<H>>) {
        kvdb_proto::replication::internal::recycle(&mut self.queue.actions, drained);
    }

    /// An empty list for the next [`Event::Durable`].
    #[doc(hidden, alias = "internal")]
    pub fn take_spare_states(&mut self) -> Vec<(PeerId, VersionVector)> {
        std::mem::take(&mut self.spare_states)
    }

    fn time_at_start(&self) -> TimeSetting {
        TimeSetting {
            time: self.controller.time(Moment::ZERO),
            terms: self.controller.time_terms(),
        }
    }

    /// Queues `SetTime` ahead of the other actions, since reads among them may rely on the time.
    fn set_time(&mut self, now: Moment) {
        let time = self.controller.time(now);
        self.time = self.time_at_start();
        self.queue.actions.insert(0, Action::SetTime(time));
        Callers(self).time_set(time.is_disputed);
    }

    fn step(&mut self, step: Step, now: Moment) {
        match step {
            Step::Input(first) if is_groupable(&first) => {
                let more = std::iter::from_fn(|| self.queue.next_groupable());
                let outputs = self
                    .controller
                    .handle_all([first].into_iter().chain(more), now);
                self.perform(outputs, now);
            }
            Step::Input(input) => self.input(input, now),
            Step::Agreed(done) => {
                let outputs = self.controller.task_done(done, now);
                self.perform(outputs, now);
            }
            Step::Delegate(batch) => {
                let outputs = self.controller.send_batch(batch, now);
                self.perform(outputs, now);
            }
            Step::SetTime => self.set_time(now),
            Step::Poll(database) => self.queue.actions.push(Action::Poll(database)),
            Step::Durable(database, states) => {
                let mut states = self.copies(now).polled(database, states);
                for (peer, vv) in states.drain(..) {
                    self.input(Input::Durable(database, peer, vv), now);
                }
                self.spare_states = states;
                self.copies(now).wake_others(database);
            }
            Step::ReadRegistry => self.queue.actions.push(Action::ReadRegistry),
            Step::Wake(database) => self.copies(now).summon(database),
            Step::Resume(database) => self.copies(now).resume(database),
            Step::Maintain => {
                self.copies(now).maintain();
                self.controller.writes_stalled(self.copies.stalled(now));
                self.measure();
            }
        }
    }

    fn input(&mut self, input: Input, now: Moment) {
        let outputs = self.controller.handle(input, now);
        self.perform(outputs, now);
    }

    fn perform(&mut self, mut outputs: Vec<Output>, now: Moment) {
        let mut opens = false;
        for output in outputs.drain(..) {
            opens |= matches!(output, Output::Open(_) | Output::Thaw(_));
            let action = self.translate(output, now);
            self.queue.actions.extend(action);
        }
        self.controller.recycle(outputs);
        for task in self.controller.take_tasks() {
            let database = task.database;
            match task.kind {
                Kind::Survey => self.copies(now).run(database, Work::Agree(task)),
                _ => self.copies(now).use_open(database, Work::Agree(task)),
            }
        }
        for database in self.controller.take_due_syncs(now) {
            self.copies(now).sync(&database);
        }
        // Measure right after opening, so that a database that does not fit is declined before much of it has arrived.
        if opens {
            self.measure();
        }
    }

    /// Turns a controller output into an action for the driver, or handles it here and returns `None`.
    fn translate(&mut self, output: Output, now: Moment) -> Option<Action<H>> {
        let mut copies = self.copies(now);
        match output {
            Output::Publish(heartbeat) => return Some(Action::Publish(heartbeat)),
            Output::Send(peer, frame) => return Some(Action::Send(peer, frame)),
            Output::LetIn(peer) => return Some(Action::LetIn(peer)),
            Output::WriteRegistry(token, entries) => {
                return Some(Action::WriteRegistry(token, entries));
            }
            Output::SetStore(store) => return Some(Action::SetStore(store)),
            Output::Record(token, outcome) => {
                let is_sync = Callers(self).synced(token, outcome.is_ok(), now);
                return (!is_sync).then_some(Action::Record(token, outcome));
            }
            Output::Open(database) | Output::Thaw(database) => copies.open(database),
            Output::Freeze(database, number) => copies.freeze(database, number),
            Output::Destroy(database) => copies.destroy(database),
            Output::Commit(call, database, request, payload) => {
                copies.use_open(database, Work::Commit((call, request, payload)));
            }
            Output::Read(call, database, payload) => {
                copies.use_open(database, Work::Read(call, payload));
            }
            Output::Reply(token, code, answer) => match self.readers.remove(&token) {
                None => Callers(self).replied(token, code, answer, now),
                Some(database) if code == Code::Done => self.locate_ready(token, database, now),
                Some(database) => {
                    let source = match self.controller.registry().live(&database) {
                        Some(_) => Source::Elsewhere(self.controller.other_holders(&database)),
                        None => Source::Unknown,
                    };
                    self.located(token, source);
                }
            },
        }
        None
    }

    /// Measures free space for the databases that may not fit.
    fn measure(&mut self) {
        let registry = self.controller.registry();
        let named = |database| Some((database, registry.name_of(&database)?.0.clone()));
        let databases = self.controller.cramped().into_iter().filter_map(named);
        let databases: Vec<_> = databases.collect();
        if !databases.is_empty() {
            self.queue.actions.push(Action::Measure(databases));
        }
    }

    fn copies(&mut self, now: Moment) -> Copies<'_, H> {
        Copies {
            state: &mut self.copies,
            queue: &mut self.queue,
            controller: &self.controller,
            now,
        }
    }
}
