//! The I/O-free state machine of one member. It combines membership, the registry, claims, quorum checks, the barrier and
//! routing.

mod calls;
mod compare;
mod database;
mod decider;
mod diagnosis;
mod eviction;
mod failover;
mod holdings;
mod lease;
mod newcomers;
mod options;
mod quorum;
mod records;
mod recovery;
mod rollback;
mod room;
mod talk;
mod topology;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, DatabaseName, Dot, Key, RequestId, Signer, Verifier, VersionVector};
use kvdb::PeerId;

use crate::barrier::{Barrier, Durability, Refused};
use crate::claims::{Holding, Readiness};
use crate::limits::{FAILOVER_TICK, HOUSEKEEPING_INTERVAL, MIN_LINK_TIMEOUT};
use crate::links::{Cuts, Links};
use crate::membership::Membership;
use crate::placement;
use crate::reconcile::Reconcile;
use crate::registry::{ClaimState, Registry, half, majority, registry_id};
use crate::routing::Calls;
use crate::wire::{Answer, Beat, Code, Frame, Operation};
use crate::{Epoch, Moment, StoreId};

use compare::Comparisons;
use database::{ClaimWrite, Databases, Merging};
use lease::Leases;
use newcomers::Newcomers;
use records::{Change, RecordError};
use recovery::Recovery;
use rollback::Replicas;
use talk::Ask;
use topology::Topology;

pub use diagnosis::Waiting;
pub use options::{Options, OptionsError};
pub use records::{RecordDone, RecordError as RegistryError};
pub use view::{DatabaseView, Figures, MemberView};

/// A node's identity and stored state at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    /// This node.
    pub me: PeerId,
    /// The boot id: random for each start, below 2^63.
    pub boot: u64,
    /// The store.
    pub store: StoreId,
    /// The store's open count, including this start. It must be persisted first.
    pub opening: u64,
    /// The stored databases, excluding the registry.
    pub databases: Vec<DatabaseId>,
}

/// An event for the controller.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// An encoded heartbeat.
    Beat(Bytes),
    /// A frame from a member.
    Frame(PeerId, Frame),
    /// The connection to a member closed.
    Down(PeerId),
    /// The registry's merged version vector. It covers the entries that follow.
    RegistryMerged(VersionVector),
    /// Current registry entries; all of them at startup. Must precede the `Durable` that covers them.
    Registry(Vec<(Key, Option<Bytes>)>),
    /// A member, possibly this node, has this version vector of a database or the registry on disk.
    Durable(DatabaseId, PeerId, VersionVector),
    /// Completes the `Freeze` with this number: merging has stopped, and `Durable` has reported every merged block.
    Frozen(DatabaseId, u64),
    /// Completes `Destroy`.
    Destroyed(DatabaseId),
    /// Completes `WriteRegistry` with the dot of the synced block, or `None` on failure.
    RegistryWritten(u64, Option<Dot>),
    /// A read or write from a local caller.
    Call {
        /// Echoed in the response.
        token: u64,
        /// The request id, which retries reuse.
        request: RequestId,
        /// The database.
        database: DatabaseId,
        /// The requested operation.
        operation: Operation,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Completes `Commit`: the write was committed, now or earlier under the same request id.
    Committed(u64, Dot, Bytes),
    /// Completes `Commit`: the write was a no-op at this version vector.
    Needless(u64, VersionVector, Bytes),
    /// Completes `Read`, or a refused `Commit`.
    Answered(u64, Code, Bytes),
    /// Create a database.
    Create {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The requested holder count N.
        holders: u8,
        /// The default durability of writes, which sets the write quorum.
        durability: Durability,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Drop a database.
    Drop {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Change a database's holder count.
    SetHolders {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The requested holder count N.
        holders: u8,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Change a database's default durability and thereby its write quorum.
    SetDurability {
        /// Echoed in the response.
        token: u64,
        /// Its name.
        name: DatabaseName,
        /// The new default.
        durability: Durability,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Add a member.
    AddMember {
        /// Echoed in the response.
        token: u64,
        /// The member's peer id.
        peer: PeerId,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Remove a member permanently.
    Forget {
        /// Echoed in the response.
        token: u64,
        /// The member's peer id.
        peer: PeerId,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Sync the registry with enough members to learn every change confirmed so far.
    Compare {
        /// Echoed in the response.
        token: u64,
        /// How long the caller waits.
        patience: Duration,
    },
    /// Start or stop draining this node.
    Drain(bool),
    /// Whether this node's store refuses writes because a disk is full or has failed.
    Refuses(bool),
    /// Free bytes on a database's disk. Sent periodically for the databases in [`Controller::cramped`].
    Room(DatabaseId, u64),
    /// This node is shutting down.
    Leave,
    /// A timer tick, with the wall clock in Unix milliseconds for display only.
    Tick(u64),
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a heartbeat to the members.
    Publish(Bytes),
    /// Send to a member; lost frames do no harm.
    Send(PeerId, Frame),
    /// Allow connections from a member that is not in the startup options.
    LetIn(PeerId),
    /// Open the database, creating it if necessary.
    Open(DatabaseId),
    /// Stop accepting writes and merging blocks; respond with `Frozen` and this number.
    Freeze(DatabaseId, u64),
    /// Resume accepting writes and merging blocks.
    Thaw(DatabaseId),
    /// Delete the data; answer with `Destroyed`.
    Destroy(DatabaseId),
    /// Write to the registry, synced, in one block; answer with `RegistryWritten`.
    WriteRegistry(u64, Vec<(Key, Option<Bytes>)>),
    /// Persist a new store id with an open count of 1.
    SetStore(StoreId),
    /// Commit a write under this request id and start a background sync. Respond with `Committed`, `Needless` or `Answered` after
    /// the commit, and with `Durable` after the sync.
    Commit(u64, DatabaseId, RequestId, Bytes),
    /// Read; answer with `Answered`.
    Read(u64, DatabaseId, Bytes),
    /// The response to a `Call`.
    Reply(u64, Code, Answer),
    /// The result of a registry operation.
    Record(u64, Result<RecordDone, RecordError>),
}

/// The state of one node.
pub struct Controller {
    me: PeerId,
    boot: u64,
    options: Options,
    store: StoreId,
    opening: u64,
    /// The store has been checked against its registry record.
    store_checked: bool,
    draining: bool,
    /// The first and the latest time in the current period of refused writes.
    refuses: Option<(Moment, Moment)>,
    leaving: bool,
    membership: Membership,
    newcomers: Newcomers,
    recovery: Recovery,
    registry: Registry,
    registry_id: DatabaseId,
    databases: Databases,
    barrier: Barrier,
    calls: Calls,
    reconcile: Reconcile,
    comparisons: Comparisons,
    asks: BTreeMap<u64, Ask>,
    /// The outcomes of writes that await confirmation.
    payloads: BTreeMap<u64, Bytes>,
    /// Conditional writes that wait for the others' agreement.
    agreeing: BTreeMap<u64, calls::Agreeing>,
    dead_since: BTreeMap<PeerId, Moment>,
    links: Links,
    cuts: Cuts,
    leases: Leases,
    replicas: Replicas,
    registry_merged: VersionVector,
    /// The databases of claim writes in progress, by token.
    claim_writes: BTreeMap<u64, DatabaseId>,
    changes: BTreeMap<u64, Change>,
    next: u64,
    last: Moment,
    next_beat: Moment,
    beats: u64,
    last_tick: Moment,
    next_housekeeping: Moment,
    /// The latest signed heartbeat.
    heartbeat: Option<Bytes>,
    topology: Topology,
    epoch: Epoch,
    signer: Box<dyn Signer + Send>,
    verifier: Box<dyn Verifier + Send>,
    random: Box<dyn FnMut() -> u64 + Send>,
    out: Vec<Output>,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller")
            .field("me", &self.me)
            .field("databases", &self.databases)
            .finish_non_exhaustive()
    }
}

impl Controller {
    /// Creates a controller. Supply the registry entries and durable version vectors before the first tick.
    #[must_use]
    pub fn new(
        start: Start,
        options: Options,
        signer: Box<dyn Signer + Send>,
        verifier: Box<dyn Verifier + Send>,
        random: Box<dyn FnMut() -> u64 + Send>,
        now: Moment,
    ) -> Self {
        let Start {
            me,
            boot,
            store,
            opening,
            databases: found,
        } = start;
        let mut databases = Databases::default();
        for database in found {
            databases.found(database);
        }
        let membership = Membership::new(me, boot, &options.members, options.membership, now);
        let epoch = membership.epoch();
        // Ids must not collide with those of an earlier run, whose responses may still arrive.
        let first = boot >> 1;
        Self {
            me,
            boot,
            store,
            opening,
            store_checked: false,
            draining: false,
            refuses: None,
            leaving: false,
            membership,
            newcomers: Newcomers::default(),
            recovery: Recovery::default(),
            registry: Registry::default(),
            registry_id: registry_id(),
            databases,
            barrier: Barrier::new(me),
            calls: Calls::after(first),
            reconcile: Reconcile::default(),
            comparisons: Comparisons::default(),
            asks: BTreeMap::new(),
            payloads: BTreeMap::new(),
            agreeing: BTreeMap::new(),
            dead_since: BTreeMap::new(),
            links: Links::default(),
            cuts: Cuts::default(),
            leases: Leases::default(),
            replicas: Replicas::default(),
            registry_merged: VersionVector::default(),
            claim_writes: BTreeMap::new(),
            changes: BTreeMap::new(),
            next: first,
            last: now,
            next_beat: now,
            beats: 0,
            last_tick: now,
            next_housekeeping: now,
            heartbeat: None,
            topology: Topology::default(),
            epoch,
            options,
            signer,
            verifier,
            random,
            out: Vec::new(),
        }
    }

    /// Registers a database that was found on disk at startup and is now open.
    pub fn found(&mut self, database: DatabaseId) {
        self.databases.found(database);
    }

    /// Processes one input and returns the actions to perform.
    pub fn handle(&mut self, input: Input, now: Moment) -> Vec<Output> {
        self.notice_pause(now);
        // Calls and acknowledgements are frequent and cannot change membership.
        let plain = matches!(
            input,
            Input::Call { .. }
                | Input::Committed(..)
                | Input::Needless(..)
                | Input::Answered(..)
                | Input::Durable(..)
                | Input::Frame(
                    _,
                    Frame::State { .. }
                        | Frame::StateIs { .. }
                        | Frame::Call { .. }
                        | Frame::Reply { .. }
                )
        );
        self.take(input, now);
        if !plain {
            self.membership.refresh(now);
            self.update_topology(now);
        }
        self.reconcile(now);
        std::mem::take(&mut self.out)
    }

    /// Detects a process pause and invalidates the state that predates it. Call this before relying on readiness or liveness.
    pub fn notice_pause(&mut self, now: Moment) {
        if now >= self.last + self.options.membership.dead_after
            && !active(Mutation::FleetPauseUnnoticed)
        {
            tracing::warn!(pause = ?now.saturating_sub(self.last), "this node was paused; it must catch up before it serves");
            self.lost();
            self.membership.unsettle(now);
            self.want_all();
        }
        if now >= self.last + MIN_LINK_TIMEOUT {
            self.links.stalled(now);
            // A forwarded write may have moved to another holder meanwhile. A new round finds its request id.
            for database in self.calls.databases() {
                if let Some(check) = self
                    .databases
                    .get_mut(&database)
                    .and_then(|state| state.check.as_mut())
                {
                    check.restart();
                }
            }
        }
        self.last = self.last.max(now);
    }

    fn take(&mut self, input: Input, now: Moment) {
        match input {
            Input::Beat(data) => {
                self.membership.beat(data, self.verifier.as_mut(), now);
            }
            Input::Frame(from, frame) => self.frame(from, frame, now),
            Input::Down(peer) => self.disconnected(peer, now),
            Input::RegistryMerged(vv) => self.registry_merged = vv,
            Input::Registry(entries) => self.entries(&entries, now),
            Input::Durable(database, peer, vv) => self.durable(database, peer, &vv, now),
            Input::Frozen(database, number) => {
                if let Some(state) = self
                    .databases
                    .get_mut(&database)
                    .filter(|state| state.merging == Merging::Freezing(number))
                {
                    state.merging = Merging::Frozen;
                }
                self.reconcile.want(database);
            }
            Input::Destroyed(database) => self.destroyed(database),
            Input::RegistryWritten(token, dot) => self.written(token, dot, now),
            Input::Call {
                token,
                request,
                database,
                operation,
                patience,
            } => {
                let deadline = now + patience.min(crate::limits::MAX_DEADLINE);
                self.call(
                    crate::routing::Origin::Here(token),
                    request,
                    database,
                    operation,
                    deadline,
                    now,
                );
            }
            Input::Committed(call, dot, payload) => self.committed(call, dot, payload, now),
            Input::Needless(call, merged, payload) => self.needless(call, &merged, payload, now),
            Input::Answered(call, code, payload) => self.answered(call, code, payload, now),
            Input::Create {
                token,
                name,
                holders,
                durability,
                patience,
            } => {
                self.create(token, &name, holders, durability, now + patience);
            }
            Input::Drop {
                token,
                name,
                patience,
            } => self.drop_database(token, &name, now + patience),
            Input::SetHolders {
                token,
                name,
                holders,
                patience,
            } => self.set_holders(token, &name, holders, None, now + patience),
            Input::SetDurability {
                token,
                name,
                durability,
                patience,
            } => {
                self.set_durability(token, &name, durability, now + patience);
            }
            Input::AddMember {
                token,
                peer,
                patience,
            } => self.add_member(token, peer, now + patience),
            Input::Forget {
                token,
                peer,
                patience,
            } => self.forget(token, peer, now + patience),
            Input::Compare { token, patience } => self.compare(token, now + patience),
            Input::Drain(draining) => {
                self.draining = draining;
                self.next_beat = now;
            }
            Input::Refuses(true) => {
                self.refuses = Some((self.refuses.map_or(now, |(since, _)| since), now))
            }
            Input::Refuses(false) => drop(
                self.refuses
                    .take_if(|(_, last)| now >= *last + self.options.claims.quiet_time),
            ),
            Input::Room(database, free) => self.room(database, free, now),
            Input::Leave => {
                self.leaving = true;
                self.membership.leave();
                self.beat(0, now);
            }
            Input::Tick(wall_ms) => self.tick(wall_ms, now),
        }
    }

    fn tick(&mut self, wall_ms: u64, now: Moment) {
        if now >= self.next_beat && !self.leaving {
            self.beat(wall_ms, now);
            self.probe_unresponsive(now);
        }
        let random = (self.random)();
        for action in self.membership.tick(random, now) {
            self.probe(action, now);
        }
        self.last_tick = now;
        self.update_topology(now);
        self.fail_over(now);
        self.compare_on(now);
        self.expire(now);
        if now >= self.next_housekeeping {
            self.next_housekeeping = now + HOUSEKEEPING_INTERVAL;
            self.housekeeping(now);
        }
    }

    fn housekeeping(&mut self, now: Moment) {
        self.settle_newcomers();
        self.advance_recovery(now);
        self.tell_rivals(now);
        self.ask_restarted();
        self.ask_again_to_agree(now);
        for database in &self.databases.unsettled {
            self.reconcile.want(*database);
        }
        let all = &self.databases.all;
        self.reconcile.round_over(
            all.len(),
            |start| all.range((start, Bound::Unbounded)).map(|(id, _)| *id),
            now,
        );
    }

    fn beat(&mut self, wall_ms: u64, now: Moment) {
        self.beats += 1;
        self.next_beat = now + self.options.beat_interval;
        let beat = Beat {
            member: [0; 32],
            boot: self.boot,
            counter: self.beats,
            capacity: self.options.capacity,
            draining: self.draining,
            stuck: self.is_stuck(),
            leaving: self.leaving,
            view: self.epoch,
            clock_ms: wall_ms,
            signature: [0; 64],
        };
        let beat = beat.signed(self.signer.as_ref()).encode();
        self.heartbeat = Some(beat.clone());
        self.out.push(Output::Publish(beat));
    }

    /// Schedules the joiners that waited for the completed registry sync.
    fn want_compared(&mut self) {
        let done = self.comparisons.done;
        let waits = |database: &&DatabaseId| {
            self.databases
                .holding(database)
                .is_some_and(|holding| holding.awaits_comparison(done))
        };
        for database in self.databases.joining.iter().filter(waits) {
            self.reconcile.want(*database);
        }
    }

    /// Schedules only the joiners whose claims a majority has stored. This runs on every registry
    /// change, and there may be many joiners.
    fn want_claimed(&mut self) {
        let known =
            |database: &DatabaseId| match self.databases.get(database).map(|state| &state.claim) {
                Some(ClaimWrite::Written(mark)) => self.is_durable(mark),
                _ => true,
            };
        let waits = |database: &&DatabaseId| {
            self.databases
                .get(database)
                .is_some_and(|state| state.holding.awaits_claim() && state.admission.is_none())
                && known(database)
        };
        let claimed: Vec<DatabaseId> = self
            .databases
            .joining
            .iter()
            .filter(waits)
            .copied()
            .collect();
        for database in claimed {
            self.reconcile.want(database);
        }
    }

    /// What this node was sure of is void.
    fn lost(&mut self) {
        for state in self.databases.all.values_mut() {
            state.holding.lost();
            state.decider = None;
        }
    }

    fn want_all(&mut self) {
        for database in self.databases.all.keys() {
            self.reconcile.want(*database);
        }
    }

    fn id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// What this node has of a database on disk.
    fn own(&self, database: &DatabaseId) -> VersionVector {
        self.barrier
            .acked(database, &self.me)
            .cloned()
            .unwrap_or_default()
    }

    /// Whether a majority has this registry state on disk.
    fn is_durable(&self, mark: &VersionVector) -> bool {
        if active(Mutation::FleetClaimHere) {
            return self.has_registry(&self.me, mark);
        }
        self.membership
            .is_share(majority, |peer| self.has_registry(peer, mark))
    }

    fn has_registry(&self, peer: &PeerId, mark: &VersionVector) -> bool {
        self.barrier
            .acked(&self.registry_id, peer)
            .is_some_and(|vv| vv.dominates(mark))
    }

    /// The merged registry state, which may not be durable yet.
    fn registry_mark(&self) -> VersionVector {
        let mut mark = self.own(&self.registry_id);
        self.registry_merged
            .iter()
            .for_each(|(replica, seq)| mark.raise(replica, seq));
        mark
    }

    /// The holders that count toward the barrier: those with ready claims, and this node only while
    /// it is ready.
    fn ready_holders(&self, database: &DatabaseId) -> BTreeSet<PeerId> {
        let claims = self.registry.claims(database).iter();
        let counts =
            |state: ClaimState| state == ClaimState::Ready || active(Mutation::FleetUnreadyCounts);
        let ready =
            claims.filter(|(peer, claim)| counts(claim.state) && self.membership.is_member(peer));
        ready
            .map(|(peer, _)| *peer)
            .filter(|peer| *peer != self.me || self.readiness(database) == Readiness::Ready)
            .collect()
    }

    /// The live, ready holders in routing order, with draining holders last. The first is the decider.
    #[must_use]
    pub fn serving(&self, database: &DatabaseId) -> Vec<PeerId> {
        let live = self.membership.live();
        let ready = self
            .ready_holders(database)
            .into_iter()
            .filter(|peer| live.contains(peer))
            .map(|peer| (peer, 1));
        let mut order = placement::order(database, &ready.collect());
        order.sort_by_key(|peer| !self.topology.candidates.contains_key(peer));
        order
    }

    /// The forwarding order: live holders, the latest responder first, then the other ready
    /// claimants, since a node that just started has seen no heartbeats.
    pub(crate) fn asked(&self, database: &DatabaseId) -> Vec<PeerId> {
        let mut order = self
            .calls
            .order(database, self.serving(database), self.last);
        let silent = self
            .ready_holders(database)
            .into_iter()
            .filter(|peer| !order.contains(peer))
            .collect::<Vec<_>>();
        order.extend(silent);
        order.sort_by_key(|peer| !self.links.is_responsive(peer));
        order
    }

    /// This node's readiness for the database.
    #[must_use]
    pub fn readiness(&self, database: &DatabaseId) -> Readiness {
        self.databases
            .holding(database)
            .map_or(Readiness::None, Holding::readiness)
    }

    /// While this node is a ready holder, a time before which it has every confirmed write.
    #[must_use]
    pub fn caught_up(&self, database: &DatabaseId) -> Option<Moment> {
        self.databases
            .holding(database)
            .and_then(Holding::caught_up)
    }

    fn reachable_holders(&self, database: &DatabaseId) -> usize {
        self.ready_holders(database)
            .iter()
            .filter(|peer| self.is_reachable(peer))
            .count()
    }

    /// The fleet as this node sees it.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The registry as this node sees it.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The current store id.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// When the next regular tick is due.
    #[must_use]
    pub fn wake(&self) -> Moment {
        let next = self.next_beat.min(self.last + Duration::from_millis(500));
        let next = self.deadline().map_or(next, |at| at.min(next));
        if self.reconcile.is_empty() {
            next
        } else {
            self.last
        }
    }

    /// When an extra tick is due: at the deadline of a waiting write, and frequently while a failover may be needed.
    #[must_use]
    pub fn deadline(&self) -> Option<Moment> {
        let busy = !self.calls.is_empty()
            || self.links.awaited().next().is_some()
            || self.membership.awaits_verdict();
        self.barrier
            .wake()
            .into_iter()
            .chain(busy.then(|| self.last_tick + FAILOVER_TICK))
            .min()
    }

    /// Whether the registry has been synced since startup. Until then, a database unknown to this node may still exist.
    #[must_use]
    pub fn is_compared(&self) -> bool {
        self.store_checked
    }

    fn may_move(&self, now: Moment) -> bool {
        let sure =
            self.membership.is_settled(now) && !self.membership.is_frozen() && self.is_healthy(now);
        sure && !self.membership.is_cut_off(now) && self.store_checked && !self.leaving
    }

    /// Whether this node is still a member. A forgotten node claims, confirms and serves nothing.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.membership.is_member(&self.me)
    }

    /// Whether this node's databases should move to other members.
    fn is_draining(&self) -> bool {
        self.draining || self.is_stuck()
    }

    /// Whether the store has refused writes for `dead_after`. Clears only after the quiet time,
    /// because a nearly full disk fails intermittently.
    fn is_stuck(&self) -> bool {
        self.refuses
            .is_some_and(|(since, last)| last >= since + self.options.membership.dead_after)
    }

    /// Whether the other members could move databases without this node. One of two members never is isolated.
    fn is_isolated(&self, now: Moment) -> bool {
        self.membership.is_cut_off(now) && !self.membership.is_share(half, |peer| *peer == self.me)
    }

    fn is_healthy(&self, now: Moment) -> bool {
        self.is_member() && !self.is_isolated(now) && !self.membership.is_twice(now)
    }
}

impl From<Refused> for Code {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::NotEnoughHolders { .. } => Self::NotEnoughHolders,
            Refused::MoreThanHolders { .. } | Refused::TooManyWaiting => Self::Refused,
        }
    }
}
