//! The I/O-free state machine of one member. It combines membership, the registry, claims, quorum checks, the barrier and
//! routing.

mod access;
mod admission;
mod background_write;
mod calls;
mod database;
mod decider;
mod diagnosis;
mod disk_space;
mod eviction;
mod failover;
mod growth;
mod health;
mod holdings;
mod interface;
mod labels;
mod learners;
mod lease;
mod options;
mod peer_access;
mod quorum;
mod read_lease;
mod reads;
mod recovery;
mod registry_changes;
mod registry_sync;
mod rollback;
mod rpc;
mod settings;
mod topology;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, Signer, Verifier, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::histogram::Histogram;

use crate::barrier::{Barrier, Refused};
use crate::claims::{Holding, Readiness};
use crate::limits::{FAILOVER_TICK, HOUSEKEEPING_INTERVAL, MEMBER_TICK, MIN_LINK_TIMEOUT};
use crate::links::{Cuts, Links};
use crate::membership::Membership;
use crate::placement;
use crate::reconcile::Reconcile;
use crate::registry::{ClaimState, Registry, half, majority, registry_id};
use crate::routing::{Calls, Origin};
use crate::wire::{Code, Frame, Heartbeat};
use crate::{Epoch, Moment, StoreId};

use admission::Admissions;
use database::{ClaimWrite, Databases, Merging};
use growth::Growth;
use labels::Labels;
use learners::Learners;
use lease::Leases;
use read_lease::ReadLeases;
use recovery::Recovery;
use registry_changes::Change;
use registry_sync::RegistrySync;
use rollback::Replicas;
use rpc::Rpc;
use topology::Topology;

pub use admission::Admission;
pub use diagnosis::Waiting;
pub use interface::{Input, Output, Start};
pub use options::{Options, OptionsError};
pub use registry_changes::{RecordDone, RegistryError};
pub use settings::DatabaseSettings;
pub(crate) use settings::NewSettings;
pub use view::{DatabaseView, FleetStats, MemberView};

/// The state of one node.
pub struct Controller {
    me: PeerId,
    boot: u64,
    options: Options,
    store: StoreId,
    opening: u64,
    /// The store has been checked against its registry record.
    store_checked: bool,
    labels: Labels,
    growth: Growth,
    draining: bool,
    /// The first and the latest time in the current period of refused writes.
    refuses: Option<(Moment, Moment)>,
    leaving: bool,
    membership: Membership,
    learners: Learners,
    admissions: Admissions,
    recovery: Recovery,
    registry: Registry,
    registry_id: DatabaseId,
    databases: Databases,
    barrier: Barrier,
    calls: Calls,
    reconcile: Reconcile,
    registry_sync: RegistrySync,
    rpcs: BTreeMap<u64, Rpc>,
    /// The outcomes and commit times of writes that await confirmation.
    payloads: BTreeMap<u64, (Bytes, Moment)>,
    barrier_times: Histogram,
    /// Conditional writes that wait for the others' agreement.
    agreeing: BTreeMap<u64, calls::Agreeing>,
    /// Since when each database's quorum checks have waited without one passing.
    waiting_checks: BTreeMap<DatabaseId, Moment>,
    stalled_writes: Option<DatabaseId>,
    dead_since: BTreeMap<PeerId, Moment>,
    links: Links,
    cuts: Cuts,
    leases: Leases,
    read_leases: ReadLeases,
    replicas: Replicas,
    registry_merged: VersionVector,
    /// The databases of claim writes in progress, by token.
    claim_writes: BTreeMap<u64, DatabaseId>,
    changes: BTreeMap<u64, Change>,
    next: u64,
    last: Moment,
    next_heartbeat: Moment,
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
        let Start { me, boot, .. } = start;
        let mut databases = Databases::default();
        for database in start.databases {
            databases.found(database);
        }
        let membership = Membership::new(me, boot, &options.members, options.membership, now);
        let epoch = membership.epoch();
        // Ids must not collide with those of an earlier run, whose responses may still arrive.
        let first = boot >> 1;
        Self {
            me,
            boot,
            store: start.store,
            opening: start.opening,
            store_checked: false,
            labels: Labels::default(),
            growth: Growth::default(),
            draining: false,
            refuses: None,
            leaving: false,
            membership,
            learners: Learners::default(),
            admissions: Admissions::default(),
            recovery: Recovery::default(),
            registry: Registry::default(),
            registry_id: registry_id(),
            databases,
            barrier: Barrier::new(me),
            calls: Calls::after(first),
            reconcile: Reconcile::default(),
            registry_sync: RegistrySync::default(),
            rpcs: BTreeMap::new(),
            payloads: BTreeMap::new(),
            barrier_times: Histogram::default(),
            agreeing: BTreeMap::new(),
            waiting_checks: BTreeMap::new(),
            stalled_writes: None,
            dead_since: BTreeMap::new(),
            links: Links::default(),
            cuts: Cuts::default(),
            leases: Leases::default(),
            read_leases: ReadLeases::new(now),
            replicas: Replicas::default(),
            registry_merged: VersionVector::default(),
            claim_writes: BTreeMap::new(),
            changes: BTreeMap::new(),
            next: first,
            last: now,
            next_heartbeat: now,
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
            self.invalidate_readiness();
            self.membership.unsettle(now);
            self.want_all();
        }
        if now >= self.last + MIN_LINK_TIMEOUT {
            self.links.stalled(now);
            // A forwarded write may have moved to another holder meanwhile. A new round finds its request id.
            for database in self.calls.databases() {
                if let Some(check) = self.databases.check_mut(&database) {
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
                if let Some(state) = self.databases.get_mut(&database)
                    && state.merging == Merging::Freezing(number)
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
                let origin = Origin::Here(token);
                self.call(origin, request, database, operation, deadline, now);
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
                let settings = NewSettings::explicit(holders, durability);
                self.create(token, &name, settings, now + patience);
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
                self.next_heartbeat = now;
            }
            Input::Refuses(true) => {
                self.refuses = Some((self.refuses.map_or(now, |(since, _)| since), now));
            }
            Input::Refuses(false) => drop(
                self.refuses
                    .take_if(|(_, last)| now >= *last + self.options.claims.quiet_time),
            ),
            Input::Room(database, free) => self.free_space_measured(database, free, now),
            Input::Leave => {
                self.leaving = true;
                self.membership.leave();
                self.send_heartbeat(0, now);
            }
            Input::Tick(wall_ms) => self.tick(wall_ms, now),
        }
    }

    fn tick(&mut self, wall_ms: u64, now: Moment) {
        if now >= self.next_heartbeat && !self.leaving {
            self.send_heartbeat(wall_ms, now);
            self.probe_unresponsive(now);
        }
        let random = (self.random)();
        for action in self.membership.tick(random, now) {
            self.probe(action, now);
        }
        self.last_tick = now;
        self.update_topology(now);
        self.fail_over(now);
        self.advance_registry_sync(now);
        // Writes may have waited for a read lease to expire.
        for database in self.calls.databases().collect::<Vec<_>>() {
            self.settle(database);
        }
        self.expire(now);
        if now >= self.next_housekeeping {
            self.next_housekeeping = now + HOUSEKEEPING_INTERVAL;
            self.housekeeping(now);
        }
    }

    fn housekeeping(&mut self, now: Moment) {
        self.promote_learners();
        self.publish_labels();
        self.advance_recovery(now);
        self.notify_duplicates(now);
        self.ask_restarted();
        self.read_leases.prune(now);
        self.retry_agreement(now);
        self.probe_stalled_checks(now);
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

    fn send_heartbeat(&mut self, wall_ms: u64, now: Moment) {
        self.beats += 1;
        self.next_heartbeat = now + self.options.beat_interval;
        let beat = Heartbeat {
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
        let done = self.registry_sync.done;
        let waits = |holding: &Holding| holding.awaits_comparison(done);
        for database in &self.databases.joining {
            if self.databases.holding_is(database, waits) {
                self.reconcile.want(*database);
            }
        }
    }

    /// Schedules only the joiners whose claims a majority has stored. This runs on every registry
    /// change, and there may be many joiners.
    fn want_claimed(&mut self) {
        for database in &self.databases.joining {
            if let Some(state) = self.databases.get(database)
                && state.holding.awaits_claim()
                && state.admission.is_none()
                && !matches!(&state.claim, ClaimWrite::Written(mark) if !self.is_durable(mark))
            {
                self.reconcile.want(*database);
            }
        }
    }

    /// Makes every replica catch up before it serves again.
    fn invalidate_readiness(&mut self) {
        self.read_leases.release_all();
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
        self.barrier.covers(&self.registry_id, peer, mark)
    }

    /// The merged registry state, which may not be durable yet.
    fn registry_mark(&self) -> VersionVector {
        let mut mark = self.own(&self.registry_id);
        mark.merge(&self.registry_merged);
        mark
    }

    /// The holders that count toward the barrier: those with ready claims, and this node only while
    /// it is ready.
    fn ready_holders(&self, database: &DatabaseId) -> BTreeSet<PeerId> {
        self.each_ready_holder(database).copied().collect()
    }

    fn each_ready_holder(&self, database: &DatabaseId) -> impl Iterator<Item = &PeerId> {
        let claims = self.registry.claims(database).iter();
        let counts =
            |state: ClaimState| state == ClaimState::Ready || active(Mutation::FleetUnreadyCounts);
        let ready = claims
            .filter(move |(peer, claim)| counts(claim.state) && self.membership.is_member(peer));
        ready
            .map(|(peer, _)| peer)
            .filter(move |peer| **peer != self.me || self.readiness(database) == Readiness::Ready)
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
    fn forwarding_order(&self, database: &DatabaseId) -> Vec<PeerId> {
        let mut order = self
            .calls
            .order(database, self.serving(database), self.last);
        let mut silent = self.ready_holders(database);
        silent.retain(|peer| !order.contains(peer));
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
        self.each_ready_holder(database)
            .filter(|peer| self.is_reachable(peer))
            .count()
    }

    pub(crate) fn me(&self) -> PeerId {
        self.me
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Records a database whose writes do not reach the disk, if there is one.
    pub(crate) fn writes_stalled(&mut self, database: Option<DatabaseId>) {
        self.stalled_writes = database;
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
        let next = self.next_heartbeat.min(self.last + MEMBER_TICK);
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
        // Until the others know of a drain, another holder may start to leave at the same time.
        let announces_drain = self.draining && !self.leaving && self.next_heartbeat <= self.last;
        let busy = announces_drain
            || !self.calls.is_empty()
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
