//! The controller's commands and queries other than inputs, as thin delegations to its parts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::internal::OrderVersion;
use crdt::mutation::Defect;
use crdt::{DatabaseId, DatabaseName, Dot, Key, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::clock::internal::{Resumed, Terms};
use kvdb_proto::replication::access::AccessRules;
use kvdb_proto::replication::internal::MergedProposal;

use super::calls::{self, forwarding_order};
use super::changes::{self, Admission, Proposal, access, admin, partitions};
use super::context::Leases;
use super::holdings::disk_space;
use super::{Controller, FleetTime, Options, Output, RecordDone, RegistryError};
use crate::agreement::Task;
use crate::claims::{Holding, Readiness};
use crate::join::Invitation;
use crate::limits::{BACKLOG_TICK, FAILOVER_TICK, MEMBER_TICK};
use crate::membership::Membership;
use crate::names::{MemberName, MemberNames, Zone};
use crate::read::{Location, Version};
use crate::recovery::{Offer, Origin, Plan, RecoveryError};
use crate::registry::{
    DatabaseSettings, FORMAT_2_LEVEL, NewSettings, QUORUM_CHECK_LEVEL, Registry, Voters, half,
};
use crate::replicas::{ReplicaGrant, Standing};

use crate::{Durability, Moment, StoreId};

/// This member.
impl Controller {
    pub(crate) fn me(&self) -> PeerId {
        self.cx.me
    }

    pub(crate) fn options(&self) -> &Options {
        &self.cx.options
    }

    /// Announces protocol level 3. Only a [`Member`](crate::member::Member) performs the tasks that this level needs.
    pub fn enable_format_2(&mut self) {
        self.cx.local.level = FORMAT_2_LEVEL;
    }

    /// Passes the saved fleet time to a member that is about to start. Read `resumed` before `now`.
    #[doc(hidden, alias = "internal")]
    pub fn resume_time(&mut self, resumed: Resumed, now: Moment) {
        self.cx.clock.resume(resumed, now);
    }

    /// The terms that go with an [`Action::SetTime`](crate::member::Action::SetTime).
    #[doc(hidden, alias = "internal")]
    pub fn time_terms(&self) -> Terms {
        self.cx.clock.terms()
    }

    /// The coverage marks of the rare races that this member has encountered since its start.
    #[doc(hidden, alias = "internal")]
    pub fn races(&self) -> &BTreeSet<&'static str> {
        &self.cx.races
    }

    /// Whether an unreachable decider may have a proposal that no other holder knows of. A new proposal prevents that earlier one from
    /// being chosen.
    #[doc(hidden, alias = "internal")]
    pub fn is_decider_absent(&self, database: &DatabaseId) -> bool {
        let decider = self.calls.paxos.decider(database);
        decider.is_some_and(|decider| decider != self.cx.me && !self.is_reachable(&decider))
    }

    fn likely_decider(&self, database: &DatabaseId) -> Option<PeerId> {
        if self.calls.paxos.is_move_due(self.view(), database) {
            return None;
        }
        let known = self.calls.paxos.decider(database);
        let holders = self.serving(database);
        let decider = known.filter(|it| holders.contains(it));
        decider
            .or(holders.first().copied())
            .filter(|holder| *holder == self.cx.me || self.is_reachable(holder))
    }

    /// The holder that probably orders the conditional writes of a database, unless it is unreachable or a nearer holder should take over.
    /// Measures the links to the holders, as a call would.
    #[doc(hidden, alias = "internal")]
    pub fn locate_decider(
        &mut self,
        database: &DatabaseId,
        now: Moment,
    ) -> (Option<PeerId>, Vec<Output>) {
        let (_, probes) = self.any_responds(&self.serving(database), now);
        (self.likely_decider(database), probes)
    }

    /// Whether some member lacks format version 2. This reads the stored registry, so it works before the first registry sync.
    pub(crate) fn has_format_1_members(&self) -> bool {
        !self.cx.supports(FORMAT_2_LEVEL)
    }

    /// Whether every member supports format version 2, which touches and linearizable conditional writes need.
    pub fn is_upgraded_to_format_2(&self) -> bool {
        self.cx.is_upgraded_to_format_2
    }

    /// Whether the members agree on the time, so that this one may delete expired values.
    pub fn is_time_agreed(&self) -> bool {
        self.cx.clock.is_agreed() && !self.cx.clock.is_disputed()
    }

    pub(crate) fn time(&self, now: Moment) -> FleetTime {
        self.cx.clock.time(now)
    }

    /// The time for [`crdt::LocalOp::attempt`], if the members support it.
    pub(crate) fn attempt_time(&self, began: Moment) -> Option<WallTime> {
        self.cx
            .clock
            .at(began)
            .filter(|_| self.cx.is_upgraded_to_format_2)
    }

    /// The quorum check of a local or delegated call. Any write that starts after the call's request was confirmed elsewhere also starts
    /// after this check began.
    pub(crate) fn check_of(&self, call: u64) -> Option<crate::routing::Check> {
        let own = self.calls.calls.get(call).and_then(|it| it.check);
        own.or_else(|| self.calls.committer.check(call))
    }

    /// Whether a block is on fewer disks than a default write needs. Only the timing of group commits depends on this.
    pub(crate) fn lacks_quorum(&self, database: &DatabaseId, dot: &Dot) -> bool {
        let acked = |peer| self.cx.barrier.acked(database, peer);
        let claims = self.cx.registry.claims(database);
        let disks = claims.keys().filter_map(acked).filter(|it| it.covers(dot));
        disks.count() < self.view().required_holders(database).into()
    }

    /// Whether a default write must wait for a holder behind a slow link.
    pub(crate) fn has_distant_quorum(&self, database: &DatabaseId) -> bool {
        let is_near = |peer: &PeerId| {
            let round_trip = self.cx.links.round_trip(peer);
            self.cx.is_reachable(peer)
                && round_trip.is_none_or(|it| it < crate::limits::DISTANT_LINK)
        };
        let near = self.view().each_ready_holder(database).filter(is_near);
        near.count() < self.view().required_holders(database).into()
    }

    pub(crate) fn take_tasks(&mut self) -> smallvec::SmallVec<Task, 1> {
        std::mem::take(&mut self.cx.out.tasks)
    }

    /// Whether writes wait to be delegated.
    pub(crate) fn has_batches(&self) -> bool {
        self.calls.delegator.has_due()
    }

    pub(crate) fn take_batches(&mut self) -> Vec<super::Batch> {
        self.calls.delegator.take_due()
    }

    /// Records a database whose writes do not reach the disk, if there is one.
    pub(crate) fn writes_stalled(&mut self, database: Option<DatabaseId>) {
        self.stalled_writes = database;
    }

    /// The fleet as this node sees it.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.cx.membership
    }

    /// The registry as this node sees it.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.cx.registry
    }

    /// The current store id.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.cx.local.store
    }

    /// When the next regular tick is due.
    #[must_use]
    pub fn wake(&self) -> Moment {
        let next = self.liveness.next_heartbeat.min(self.cx.last + MEMBER_TICK);
        let next = self.deadline().map_or(next, |at| at.min(next));
        if self.cx.reconcile.is_empty() {
            next
        } else {
            self.cx.last
        }
    }

    /// When an extra tick is due: at the deadline of a waiting write, and frequently while a failover may be needed.
    #[must_use]
    pub fn deadline(&self) -> Option<Moment> {
        // Until the others know of a drain, another holder may start to leave at the same time.
        let announces_drain = self.cx.local.draining
            && !self.cx.local.leaving
            && self.liveness.next_heartbeat <= self.cx.last;
        let busy = announces_drain
            || self.coordinator.is_busy()
            || !self.calls.calls.is_empty()
            || self.calls.read_leases.is_lingering(self.cx.last)
            || self.cx.links.awaited().next().is_some()
            || self.cx.membership.awaits_verdict()
            || (self.cx.membership.contact().is_some() && self.cx.is_searching(self.cx.last));
        self.cx
            .barrier
            .wake()
            .into_iter()
            .chain(self.cx.debts.next_sync())
            .chain(busy.then(|| self.last_tick + FAILOVER_TICK))
            .chain(
                self.cx
                    .reconcile
                    .has_backlog()
                    .then(|| self.last_tick + BACKLOG_TICK),
            )
            .min()
    }

    /// Whether the registry has been synced since startup. Until then, a database unknown to this node may still exist.
    #[must_use]
    pub fn is_compared(&self) -> bool {
        self.cx.local.store_checked
    }

    /// Whether the registry has been synced with the fleet since startup.
    #[must_use]
    pub fn has_synced_registry(&self) -> bool {
        self.cx.local.store_checked
    }

    /// Whether this node is still a member. A forgotten node claims, confirms and serves nothing.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.cx.is_member()
    }

    /// Whether this node is isolated, and not merely resuming from a pause. Calls that need a quorum then fail at once.
    #[must_use]
    pub fn is_deserted(&self, now: Moment) -> bool {
        self.cx.is_deserted(now)
    }

    /// Whether a member is live and responds on its direct link.
    #[must_use]
    pub fn is_reachable(&self, peer: &PeerId) -> bool {
        self.cx.is_reachable(peer)
    }

    /// Whether every member that has ever started performs quorum checks, which release 0.1.0 did not.
    #[must_use]
    pub fn is_upgraded(&self) -> bool {
        self.cx.supports(QUORUM_CHECK_LEVEL)
    }

    /// Whether new databases get the default settings of a fleet that includes this member.
    #[doc(hidden, alias = "internal")]
    pub fn counts_in_defaults(&self) -> bool {
        self.cx.counts_in_defaults()
    }

    /// Whether every member can read a watch event that does not end a batch.
    #[doc(hidden, alias = "internal")]
    pub fn marks_batches(&self) -> bool {
        self.cx.supports(crate::registry::BATCH_ENDS_LEVEL)
    }

    /// The members that a new node starts with. It learns of the others from the registry.
    pub fn roster(&self) -> Vec<PeerId> {
        self.cx.membership.voters().copied().collect()
    }

    /// Sets this member's name, which is published once the registry has been synced.
    pub fn set_name(&mut self, name: MemberName) -> Vec<Output> {
        self.labels.name = Some(name);
        self.labels.publish_now(&mut self.cx);
        self.cx.out.take()
    }

    /// Sets or removes this member's zone, which is published like its name. Set it before the first input, or a new member can
    /// become a voter as if it had no zone.
    pub fn set_zone(&mut self, zone: Option<Zone>) -> Vec<Output> {
        self.labels.zone = Some(zone);
        self.labels.publish_now(&mut self.cx);
        self.cx.out.take()
    }

    /// The members' names. A forgotten member's name is free again.
    pub fn member_names(&self) -> MemberNames {
        self.labels.names(&self.cx)
    }

    /// The zones of the members that have one.
    pub fn member_zones(&self) -> BTreeMap<PeerId, Zone> {
        self.labels.zones(&self.cx)
    }
}

/// Commits.
impl Controller {
    /// Reports, before the member starts, the last block of an [unfinished](crdt::ballots::Ballots::unfinished) proposal on its disk.
    #[doc(hidden, alias = "internal")]
    pub fn found_unfinished(&mut self, database: DatabaseId, last: Dot) {
        self.cx.debts.inherit(database, last);
    }

    /// See [`calls::is_only_attempt`].
    pub(crate) fn is_only_attempt(
        &self,
        database: &DatabaseId,
        operation: &crate::wire::Operation,
    ) -> bool {
        calls::is_only_attempt(self.view(), database, operation)
    }

    /// See [`calls::require_agreement`].
    pub(crate) fn require_agreement(
        &self,
        database: &DatabaseId,
        operation: &mut crate::wire::Operation,
    ) {
        if !self.has_format_1_members() {
            calls::require_agreement(self.view(), database, operation);
        }
    }

    /// Whether a write submitted at `since` is sure to be checked against earlier credential revocations. Requests a registry lease if
    /// needed.
    pub(crate) fn lease_for_write(
        &mut self,
        database: &DatabaseId,
        operation: &crate::wire::Operation,
        since: Moment,
        now: Moment,
    ) -> (bool, Vec<Output>) {
        let has_lease = self.leases.covers_registry(&self.cx, since);
        let cx = &self.cx;
        let quorum = self.databases.write_quorum(database);
        // A write whose quorum is at least half of the members waits for a registry lease later anyway, provided that this node can get
        // one.
        if usize::from(quorum) >= half(cx.membership.known())
            && calls::needs_quorum(self.view(), database, operation)
        {
            let will_wait = || Leases::can_grant(cx, database, |peer| cx.is_reachable(peer));
            return (has_lease || will_wait(), Vec::new());
        }
        self.leases.renew(&mut self.cx, now, now);
        (has_lease, self.cx.out.take())
    }

    /// Whether the database was dropped and created again later than `age` before `moment`.
    pub(crate) fn was_recreated(&self, name: &DatabaseName, moment: Moment, age: Duration) -> bool {
        let times = self
            .cx
            .registry
            .recreated(name)
            .zip(self.cx.clock.current(moment));
        times.is_some_and(|(created, time)| {
            Duration::from_millis(created.0).saturating_add(age) > Duration::from_millis(time.0)
        })
    }

    /// The databases that must be synced now.
    pub(crate) fn take_due_syncs(&mut self, now: Moment) -> Vec<DatabaseId> {
        self.cx.debts.take_due(now)
    }

    /// Whether this node may write blocks of version 3. A node that cannot read them would need a snapshot after each such block.
    pub(crate) fn may_link(&self) -> bool {
        self.cx.replicas_read_links && self.cx.supports(crate::registry::LINKS_LEVEL)
    }

    /// The newest version of the rule for ordering a key's writes that every member supports.
    pub(crate) fn order_version(&self) -> OrderVersion {
        if self.cx.supports(crate::registry::ORDER_LEVEL) {
            OrderVersion::V2
        } else {
            OrderVersion::V1
        }
    }

    /// The next voter that has merged a block from a proposal on its disk, so that replication need not send it that block.
    #[doc(hidden, alias = "internal")]
    pub fn next_merged(&mut self) -> Option<MergedProposal> {
        self.cx.out.merged.pop()
    }
}

/// Databases and their holders.
impl Controller {
    /// Registers a database that was found on disk at startup and is now open.
    pub fn found(&mut self, database: DatabaseId) {
        self.databases.found(database);
    }

    /// Creates a database, which grows with the fleet unless it has `settings`. The outcome is an [`Output::Record`].
    pub fn create_database(
        &mut self,
        token: u64,
        name: &DatabaseName,
        settings: Option<DatabaseSettings>,
        deadline: Moment,
    ) -> Vec<Output> {
        self.create_partitioned(token, name, None, settings, deadline)
    }

    /// As [`Self::create_database`], optionally in partitions.
    #[doc(hidden, alias = "internal")]
    pub fn create_partitioned(
        &mut self,
        token: u64,
        name: &DatabaseName,
        partitioning: Option<crdt::Partitioning>,
        settings: Option<DatabaseSettings>,
        deadline: Moment,
    ) -> Vec<Output> {
        let settings = settings.map_or_else(|| self.cx.default_settings(), NewSettings::from);
        let proposal =
            partitions::create(&mut self.cx, &self.databases, name, partitioning, settings);
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// Changes N and the durability in one record; the outcome is an [`Output::Record`].
    pub fn reconfigure(
        &mut self,
        token: u64,
        name: &DatabaseName,
        holders: u8,
        durability: Option<Durability>,
        deadline: Moment,
    ) -> Vec<Output> {
        let proposal = partitions::each(&mut self.cx, name, |cx, it| {
            admin::set_holders(cx, it, holders, durability)
        });
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// The live, ready holders in routing order, with draining holders last.
    #[must_use]
    pub fn serving(&self, database: &DatabaseId) -> Vec<PeerId> {
        self.view().serving(database)
    }

    /// How many more members can fail before a database's default calls do; `None` if they fail already.
    #[doc(hidden, alias = "internal")]
    pub fn survives(&self, database: &DatabaseId) -> Option<usize> {
        let is_up = |peer: &PeerId| {
            self.is_reachable(peer)
                && !(*peer == self.cx.me && self.view().is_catching_up(database))
        };
        self.view().survives(database, is_up)
    }

    /// The voters of a database or of the registry, each set with its write quorum. There are two sets during a change.
    #[doc(hidden, alias = "internal")]
    pub fn voters(&self, database: &DatabaseId) -> Vec<Voters> {
        self.cx.configuration(database).sets().cloned().collect()
    }

    /// Checks that no quorum needs a member now. The outcome is an [`Output::Record`].
    #[doc(hidden, alias = "internal")]
    pub fn can_stop(&mut self, token: u64, peer: PeerId, deadline: Moment) -> Vec<Output> {
        let request = changes::RemovalRequest {
            token,
            kind: changes::Request::CanStop,
            peer,
            deadline,
        };
        self.request_removal(request, self.cx.last);
        self.cx.out.take()
    }

    /// The members that should hold a database.
    #[must_use]
    pub fn desired(&self, database: &DatabaseId) -> Vec<PeerId> {
        self.view().desired(database)
    }

    /// This node's readiness for the database.
    #[must_use]
    pub fn readiness(&self, database: &DatabaseId) -> Readiness {
        self.databases.readiness(database)
    }

    /// While this node is a ready holder, a time before which it has every confirmed write.
    #[must_use]
    pub fn caught_up(&self, database: &DatabaseId) -> Option<Moment> {
        self.databases
            .holding(database)
            .and_then(Holding::caught_up)
    }

    /// The number of holders N in force at this node.
    #[must_use]
    pub fn holders_of(&self, database: &DatabaseId) -> u8 {
        self.databases.holders_of(database)
    }

    /// The write quorum W in force at this node.
    #[must_use]
    pub fn write_quorum(&self, database: &DatabaseId) -> u8 {
        self.databases.write_quorum(database)
    }

    /// How many holders together have every confirmed write.
    #[must_use]
    pub fn read_quorum(&self, database: &DatabaseId) -> usize {
        self.cx.read_quorum(database)
    }

    /// The durability of a write: its own, or else the database's with the write quorum in force.
    #[must_use]
    pub fn durability(&self, database: &DatabaseId, asked: Option<Durability>) -> Durability {
        self.view().durability(database, asked)
    }

    /// Whether this node has a copy of the database, open or closed.
    #[must_use]
    pub fn has_data(&self, database: &DatabaseId) -> bool {
        self.databases.has_data(database)
    }

    /// Whether no other member has a claim, so that history need not be kept for former holders.
    pub fn is_sole_holder(&self, database: &DatabaseId) -> bool {
        self.cx.registry.claims(database).keys().eq([&self.cx.me])
    }

    /// Whether merging into the database is paused.
    #[must_use]
    pub fn stands_still(&self, database: &DatabaseId) -> bool {
        self.databases.stands_still(database)
    }

    /// The databases that need periodic [`super::Input::Room`] reports.
    #[must_use]
    pub fn cramped(&self) -> Vec<DatabaseId> {
        disk_space::monitored(&self.cx, &self.databases)
    }

    /// Whether no call or member request on this node is waiting for the database.
    #[must_use]
    pub fn is_unused(&self, database: &DatabaseId) -> bool {
        !self.databases.is_asked(database)
            && !self.calls.calls.uses(database)
            && self.cx.barrier.waiting(database) == 0
    }

    /// Whether this node is a ready holder with no catch-up pending.
    #[must_use]
    pub fn is_settled(&self, database: &DatabaseId) -> bool {
        self.readiness(database) == Readiness::Ready && !self.calls.is_blocked(database)
    }

    /// The other claimants that have not acknowledged all of this node's blocks, and whether each is live.
    pub fn lacking(&self, database: &DatabaseId) -> impl Iterator<Item = (PeerId, bool)> {
        let own = self.cx.barrier.acked(database, &self.cx.me);
        let has = move |peer: &PeerId| {
            own.is_none_or(|own| own.is_empty() || self.cx.barrier.covers(database, peer, own))
        };
        let others = self
            .cx
            .registry
            .claims(database)
            .keys()
            .filter(|peer| **peer != self.cx.me && self.cx.membership.is_member(peer));
        others
            .filter(move |peer| !has(peer))
            .map(|peer| (*peer, self.cx.membership.live().contains(peer)))
    }

    /// The databases on which this node must catch up.
    pub fn unready(&self) -> impl Iterator<Item = DatabaseId> {
        let blocked = self
            .calls
            .calls
            .databases()
            .filter(|id| self.calls.is_blocked(id));
        self.databases.joining.iter().copied().chain(blocked)
    }
}

/// Reads that use a replica directly; see [`crate::read`].
impl Controller {
    /// Runs the quorum check for a reader of the local replica. The reply is `Done` if the replica may be read.
    pub fn check_read(
        &mut self,
        token: u64,
        database: DatabaseId,
        confirmed: bool,
        deadline: Moment,
        now: Moment,
    ) -> Vec<Output> {
        self.notice_pause(now);
        let mut path = self.call_path();
        if let Some(call) = path.begin_check(token, database, confirmed, deadline) {
            path.state.reroute(call);
            path.run(now);
        }
        self.cx.out.take()
    }

    /// Replies `Done` once every write that a reader of the local replica may have seen is on a write quorum.
    pub(crate) fn write_back_read(
        &mut self,
        token: u64,
        database: DatabaseId,
        deadline: Moment,
    ) -> Vec<Output> {
        let mut path = self.call_path();
        if let Some(call) = path.begin_check(token, database, true, deadline) {
            path.write_back(call, database);
        }
        self.cx.out.take()
    }

    /// Where a read can be served now. Call [`Self::notice_pause`] first.
    pub fn locate_read(&self, database: &DatabaseId, allow_stale: bool) -> Location {
        match self.databases.readiness(database) {
            Readiness::Ready => Location::Ready,
            Readiness::Stale if allow_stale && self.cx.is_member() => Location::Stale,
            _ => Location::Elsewhere(self.other_holders(database)),
        }
    }

    /// The other members with ready claims, in forwarding order.
    pub fn other_holders(&self, database: &DatabaseId) -> Vec<PeerId> {
        let mut holders = forwarding_order(self.view(), &self.calls.calls, database);
        holders.retain(|peer| *peer != self.cx.me);
        holders
    }

    /// The version of the read messages that a member understands.
    pub fn read_version(&self, peer: &PeerId) -> Version {
        match self.cx.registry.protocol(peer) {
            Some(..=1) => Version::V1,
            _ => Version::V2,
        }
    }

    /// Probes these members, except this one, and returns whether any is responsive so far.
    pub fn any_responds(&mut self, peers: &[PeerId], now: Moment) -> (bool, Vec<Output>) {
        (self.monitor(peers, now), self.cx.out.take())
    }

    /// Whether to abandon an attempt: `holder` is unresponsive and another of `holders` is not. A
    /// slow holder without an alternative is never abandoned.
    pub fn should_fail_over(
        &mut self,
        holder: PeerId,
        holders: &[PeerId],
        now: Moment,
    ) -> (bool, Vec<Output>) {
        let due = !self.monitor(&[holder], now)
            && self.monitor(holders, now)
            && !Defect::ListingNoFailover.is_active();
        (due, self.cx.out.take())
    }

    /// Whether this member is ready and in contact with another ready holder. If not, its watches
    /// must pass a quorum check to continue. A holder that merely lags could fail that check.
    pub fn is_replicating(&mut self, database: &DatabaseId, now: Moment) -> (bool, Vec<Output>) {
        let connected = self.monitor(&self.view().serving(database), now);
        let ready = self.databases.readiness(database) == Readiness::Ready;
        let serves = ready && !self.avoids_own_copy(database);
        (connected && serves, self.cx.out.take())
    }

    fn monitor(&mut self, peers: &[PeerId], now: Moment) -> bool {
        self.notice_pause(now);
        let mut responds = false;
        for peer in peers {
            self.cx.probe_link(*peer, now);
            responds |= *peer != self.cx.me
                && self.cx.membership.is_member(peer)
                && self.cx.links.is_responsive(peer);
        }
        responds
    }
}

/// Admission and access.
impl Controller {
    /// Starts an operation whose outcome is an [`Output::Record`] with `token`. `wall_ms` is the Unix time, for expiry.
    pub fn admission(
        &mut self,
        token: u64,
        request: Admission,
        wall_ms: u64,
        now: Moment,
    ) -> Vec<Output> {
        self.notice_pause(now);
        let call = changes::AdmissionCall {
            token,
            request,
            wall_ms,
        };
        if self
            .admissions
            .begin(&mut self.cx, &mut self.changes, call, now)
        {
            self.advance_registry_sync(now);
        }
        self.cx.out.take()
    }

    /// All invitations in the registry, by expiry.
    pub fn invitations(&self, wall_ms: u64) -> Vec<Invitation> {
        changes::invitations(&self.cx, wall_ms)
    }

    /// Writes one access record and removes others in the same block. [`Output::Record`] reports when a majority has it.
    pub fn put_access_record(
        &mut self,
        token: u64,
        (name, value): (String, Bytes),
        removed: &[String],
        deadline: Moment,
    ) -> Vec<Output> {
        let proposal = access::put_record(&name, value, removed);
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// This member's access rules according to `registry`. It is a parameter because at startup the controller has not loaded the registry
    /// yet.
    pub fn access_rules(&self, registry: &Registry) -> AccessRules {
        access::rules(&self.cx, registry)
    }

    /// Whether the peer is an edge replica.
    pub fn is_replica(&self, peer: &PeerId) -> bool {
        self.cx.is_replica(peer)
    }

    /// The edge replicas.
    pub fn edge_replicas(&self) -> impl Iterator<Item = (&PeerId, &ReplicaGrant)> {
        self.cx.edge_replicas()
    }

    /// The names of the edge replicas.
    pub fn replica_names(&self) -> MemberNames {
        let mut names = self.cx.registry.names().clone();
        names.retain(|peer, _| self.cx.is_replica(peer));
        MemberNames::new(names)
    }

    /// The registry entries that admit a replica or replace its grant.
    ///
    /// # Errors
    /// The peer cannot be a replica, the grant is invalid, or the fleet has too many replicas.
    pub fn replica_entries(
        &self,
        peer: PeerId,
        grant: &ReplicaGrant,
        name: Option<MemberName>,
    ) -> Result<Vec<(Key, Option<Bytes>)>, RegistryError> {
        access::replica_entries(&self.cx, peer, &grant.clone().into(), name)
    }

    /// Admits a replica or replaces its grant; the outcome is an [`Output::Record`].
    pub fn add_replica(
        &mut self,
        token: u64,
        peer: PeerId,
        grant: &ReplicaGrant,
        name: Option<MemberName>,
        deadline: Moment,
    ) -> Vec<Output> {
        let proposal = self
            .replica_entries(peer, grant, name)
            .map(|entries| Proposal::Write(RecordDone::Changed, entries));
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// Removes a replica permanently, so that no concurrent grant can readmit it; the outcome is an [`Output::Record`].
    pub fn remove_replica(&mut self, token: u64, peer: PeerId, deadline: Moment) -> Vec<Output> {
        let proposal = Ok(access::remove_replica(&self.cx, peer));
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// The response to a peer's poll. The driver adds the members' addresses.
    pub fn standing_of(&self, peer: &PeerId) -> Standing {
        access::standing_of(&self.cx, peer)
    }

    /// Records another member's report that this one was forgotten, since the registry no longer replicates here.
    pub fn removed_by(&mut self, reporter: &PeerId) -> Vec<Output> {
        if self.cx.is_member() && self.cx.membership.is_member(reporter) {
            self.cx
                .out
                .write_registry(access::removal(&self.cx.me).into_iter().collect());
        }
        self.cx.out.take()
    }
}

/// Recovery and imports.
impl Controller {
    /// Starts planning a recovery. If `forget` lists the members that may be forgotten, the plan is also applied. The work advances with
    /// each tick, and [`Self::take_recovery`] returns the outcome.
    ///
    /// # Errors
    /// [`RecoveryError::Busy`] until the previous outcome has been taken.
    pub fn begin_recovery(
        &mut self,
        forget: Option<BTreeSet<PeerId>>,
        now: Moment,
    ) -> Result<(), RecoveryError> {
        self.begin_recovery_with(forget, false, now)
    }

    /// As [`Self::begin_recovery`]. With `replaces_lost`, the databases without a copy start again empty.
    ///
    /// # Errors
    /// Another recovery is running.
    #[doc(hidden, alias = "internal")]
    pub fn begin_recovery_with(
        &mut self,
        forget: Option<BTreeSet<PeerId>>,
        replaces_lost: bool,
        now: Moment,
    ) -> Result<(), RecoveryError> {
        self.recovery.begin(&self.cx, forget, replaces_lost, now)
    }

    /// Reports to a running recovery which peers have an open connection. The recovery never considers those peers lost.
    pub fn recovery_connections(&mut self, connected: BTreeSet<PeerId>) {
        self.recovery.connections(connected);
    }

    /// The outcome of [`Self::begin_recovery`], once.
    pub fn take_recovery(&mut self) -> Option<Result<Plan, RecoveryError>> {
        self.recovery.take_outcome()
    }

    /// Whether calls for this name must wait, because the response could miss keys that are being imported from a standalone node.
    #[must_use]
    pub fn is_importing(&self, name: &DatabaseName) -> bool {
        self.view().is_importing(name)
    }

    /// Sets the settings of imported databases; `None` uses the defaults.
    pub fn import_with(&mut self, settings: Option<DatabaseSettings>) {
        self.recovery.import_settings = settings;
    }

    /// A local database whose keys the driver must copy into the given generation, and then call [`Self::migrated`].
    pub fn migration(&self) -> Option<(DatabaseName, u64)> {
        self.recovery.adoption.migration()
    }

    /// Reports, before the member starts, that the driver will convert an offered copy's expiries, and then call
    /// [`Self::migrated`].
    #[doc(hidden, alias = "internal")]
    pub fn await_conversion(&mut self, name: DatabaseName) {
        self.recovery.adoption.await_conversion(name);
    }

    /// Whether a member is importing a standalone copy. The copy's values arrive before the touches that convert their expiries, so no
    /// holder may delete expired values meanwhile.
    #[doc(hidden, alias = "internal")]
    pub fn is_receiving_import(&self, database: &DatabaseId) -> bool {
        let is_import = |(peer, offer): (&PeerId, &Offer)| {
            offer.origin == Origin::Standalone && self.cx.membership.is_member(peer)
        };
        let name = self.cx.registry.name_of(database);
        name.is_some_and(|(name, _)| self.cx.registry.offers(name).iter().any(is_import))
    }

    /// Completes a [`Self::migration`].
    pub fn migrated(&mut self, name: DatabaseName, generation: u64) {
        if let Some(offer) = self.cx.registry.offers(&name).get(&self.cx.me).copied() {
            self.holdings()
                .destroyed(DatabaseId::of(&name, offer.generation));
        }
        self.found(DatabaseId::of(&name, generation));
        self.recovery.adoption.migrated(name, generation);
    }
}
