//! Registry changes: applying replicated entries and executing local administrative requests.

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, DatabaseName, Dot, Key, VersionVector};
use kvdb_proto::PeerId;
use thiserror::Error;

use super::database::{ClaimWrite, Merging, Sizes};
use super::lease::Fence;
use super::{Controller, NewSettings, Output};
use crate::barrier::Durability;
use crate::claims::read_quorum;
use crate::join::{InviteError, JoinRefusal};
use crate::limits::{
    DEFAULT_HOLDERS, DEFAULT_WRITE_QUORUM, MAX_DATABASES, MAX_HOLDERS, MAX_MEMBERS,
};
use crate::registry::{
    Claim, Settings, Touched, claim_key, database_key, dropped_key, encode_number, forgotten_key,
    is_growth_key,
};
use crate::replicas::{MAX_REPLICA_DATABASES, MAX_REPLICAS};
use crate::wire::Operation;
use crate::{Moment, StoreId};

/// The result of a registry operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordDone {
    /// The database was created with this id.
    Created(DatabaseId),
    /// The drop is on disk on a majority of the members.
    Dropped(DatabaseId),
    /// A majority of the previous members has stored the addition.
    Added,
    /// The change is on disk on a majority of the members.
    Changed,
    /// The local registry has every change confirmed before the request.
    Compared,
}

/// Why a registry operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The name is taken; nothing was written.
    #[error("the database already exists; nothing was written")]
    Exists,
    /// The name belongs to the registry; nothing was written.
    #[error("this name is reserved for the fleet's registry; choose another; nothing was written")]
    ReservedName,
    /// The fleet has reached its database limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_DATABASES} databases; drop one first; nothing was written"
    )]
    TooMany,
    /// There is no such database or, when forgetting, no such other member; nothing was written.
    #[error("no such database or member; nothing was written")]
    NotThere,
    /// The number of holders is out of range; nothing was written.
    #[error("a database must have 1 to {MAX_HOLDERS} holders, not {holders}; nothing was written")]
    Holders {
        /// The requested holder count N.
        holders: u8,
    },
    /// More holders than the fleet has members; nothing was written.
    #[error(
        "cannot place {holders} holders in a fleet of {members} members; add members or use fewer holders; nothing was written"
    )]
    Members {
        /// The requested holder count N.
        holders: u8,
        /// The members, dead ones included.
        members: usize,
    },
    /// The write quorum is 0 or exceeds the holder count; nothing was written.
    #[error(
        "the write quorum must be between 1 and the number of holders ({holders}), not {needed}; nothing was written"
    )]
    Durability {
        /// The requested write quorum W.
        needed: u8,
        /// The database's holder count N.
        holders: u8,
    },
    /// Lowering N or W could lose writes or the read quorum, because a holder is offline or behind; nothing was written.
    #[error(
        "cannot lower the holders or the write quorum while a holder is offline or behind; start or forget it, or run `kvdb fleet recover`; nothing was written"
    )]
    Away,
    /// The member was forgotten; nothing was written.
    #[error(
        "the member was forgotten and can rejoin only with a new identity; nothing was written"
    )]
    Gone,
    /// The peer id is not an ed25519 identity; nothing was written.
    #[error(
        "the peer id is not an ed25519 identity; use the id that the node generated; nothing was written"
    )]
    Identity,
    /// The fleet has reached its member limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_MEMBERS} members; forget one first; nothing was written"
    )]
    TooManyMembers,
    /// The fleet has reached its replica limit; nothing was written.
    #[error(
        "the fleet has reached its limit of {MAX_REPLICAS} replicas; remove one first; nothing was written"
    )]
    TooManyReplicas,
    /// A replica's grant is invalid; nothing was written.
    #[error(
        "a replica needs 1 to {MAX_REPLICA_DATABASES} databases other than the registry; nothing was written"
    )]
    InvalidGrant,
    /// A member cannot also be a replica; nothing was written.
    #[error(
        "the node is a member, and can become a replica only with a new identity; nothing was written"
    )]
    IsMember,
    /// This node has not synced its registry yet, or cannot reach enough members; nothing was written.
    #[error(
        "this node is not in sync with the fleet's registry; retry, or use another member; nothing was written"
    )]
    NotReady,
    /// An invitation was not created or revoked.
    #[error(transparent)]
    Invite(#[from] InviteError),
    /// A node was not admitted.
    #[error(transparent)]
    Join(#[from] JoinRefusal),
    /// The registry could not be written; the change may exist.
    #[error("the registry could not be written; the change may exist")]
    Unknown,
    /// The change is stored locally and will replicate, but did not reach a majority by the deadline.
    #[error(
        "the change is stored on this node and will replicate, but did not reach a majority of the members by the deadline"
    )]
    Unconfirmed,
}

type Outcome = Result<RecordDone, RegistryError>;

/// A registry change or response that waits for other members.
#[derive(Debug)]
pub(super) struct Change {
    token: u64,
    outcome: Outcome,
    deadline: Moment,
    until: Until,
}

/// When it is told what a change has come to.
#[derive(Debug)]
enum Until {
    /// The local write completes; replication follows.
    Written,
    /// A majority has this state on disk.
    Durable(VersionVector),
    /// This comparison of the registry is done.
    Compared(u64),
}

impl Controller {
    pub(super) fn entries(&mut self, entries: &[(Key, Option<Bytes>)], now: Moment) {
        // Growth records cap the settings that they were written with, so they come first.
        let growth = entries.iter().filter(|(key, _)| is_growth_key(key));
        let others = entries.iter().filter(|(key, _)| !is_growth_key(key));
        for (key, value) in growth.chain(others) {
            match self.registry.apply(key, value.as_ref()) {
                Touched::Databases(databases) => {
                    for database in databases {
                        self.touched(database);
                    }
                }
                Touched::Store(peer) => self.store_of(peer),
                Touched::Added(peer) => self.member_added(peer, now),
                Touched::Forgotten(peer) => {
                    self.membership.forget(&peer, now);
                    tracing::info!(%peer, "node forgotten by an operator");
                    self.update_learners();
                    self.want_all();
                }
                Touched::Nothing => {}
            }
        }
    }

    /// A new store id invalidates the member's registry acknowledgements.
    fn store_of(&mut self, peer: PeerId) {
        let store = self.registry.store(&peer).map(|record| record.store);
        let before = self.replicas.store(self.registry_id, peer);
        if peer != self.me && before.is_some() && before != store {
            self.barrier.forget(&self.registry_id, &peer);
        }
        self.replicas.acknowledged(self.registry_id, peer, store);
        self.update_learners();
        for database in &self.growth.unfinished {
            self.reconcile.want(*database);
        }
        // The member's reports count from now on.
        for database in &self.databases.joining {
            if let Some(state) = self.databases.all.get_mut(database) {
                state.holding.retry();
                self.reconcile.want(*database);
            }
        }
    }

    fn touched(&mut self, database: DatabaseId) {
        self.reconcile.want(database);
        self.refresh_reports(&database);
        self.update_sizes(database);
        self.note_trusted_claim(database);
        // A new store id or a removed claim invalidates the member's acknowledgements.
        let claims = self.registry.claims(&database);
        let stands = |peer: &PeerId, store: &StoreId| {
            claims
                .get(peer)
                .is_some_and(|claim| claim.store == *store && claim.was_ready)
        };
        let acked = |peer: &PeerId| {
            self.replicas
                .store(database, *peer)
                .is_some_and(|store| !stands(peer, &store))
        };
        let moved: Vec<PeerId> = self.membership.others().filter(acked).collect();
        for peer in moved {
            self.barrier.forget(&database, &peer);
            self.replicas.remove(database, peer);
        }
    }

    /// A higher N or W takes effect at once. A lower one waits behind a fence, so that readers know how few may have a write.
    fn update_sizes(&mut self, database: DatabaseId) {
        let Some(wanted) = self
            .registry
            .live(&database)
            .map(|live| Sizes::of(live.settings))
        else {
            return;
        };
        let mark = self.registry_mark();
        let state = self.databases.entry(database);
        let sizes = state.sizes.get_or_insert(wanted);
        let raised = wanted.quorum > sizes.quorum;
        *sizes = Sizes {
            holders: sizes.holders.max(wanted.holders),
            quorum: sizes.quorum.max(wanted.quorum),
        };
        if *sizes == wanted {
            state.lowering = None;
        } else if state
            .lowering
            .as_deref()
            .is_none_or(|(to, _)| *to != wanted)
        {
            state.lowering = Some(Box::new((wanted, Fence::new(mark))));
        }
        if raised {
            state.eviction = None;
            self.raise_waiting_writes(database);
        }
    }

    /// This node now reports the higher W, which promises that it confirms no more default writes with the lower one.
    fn raise_waiting_writes(&mut self, database: DatabaseId) {
        let is_default = |number| {
            self.calls.get(number).is_some_and(|call| {
                matches!(
                    call.operation,
                    Operation::Write {
                        durability: None,
                        ..
                    }
                )
            })
        };
        let durability = self.durability(&database, None);
        self.barrier
            .raise(&database, durability.needed(), is_default);
    }

    pub(super) fn lower_sizes(&mut self, database: DatabaseId, now: Moment) {
        let Some(mut lowering) = self.databases.entry(database).lowering.take() else {
            return;
        };
        let (to, fence) = &mut *lowering;
        if self.pass_fence(&database, fence, now) || active(Mutation::FleetLoweredAtOnce) {
            self.databases.entry(database).sizes = Some(*to);
        } else {
            self.databases.entry(database).lowering = Some(lowering);
        }
    }

    /// The number of holders N in force at this node.
    #[must_use]
    pub fn holders_of(&self, database: &DatabaseId) -> u8 {
        let sizes = self.databases.get(database).and_then(|state| state.sizes);
        sizes.map_or(DEFAULT_HOLDERS, |sizes| sizes.holders)
    }

    /// The write quorum W in force at this node.
    #[must_use]
    pub fn write_quorum(&self, database: &DatabaseId) -> u8 {
        let sizes = self.databases.get(database).and_then(|state| state.sizes);
        sizes.map_or(DEFAULT_HOLDERS, |sizes| sizes.quorum)
    }

    /// Starts a registry write, and returns the token of its completion.
    pub(super) fn write_registry(&mut self, changes: Vec<(Key, Option<Bytes>)>) -> u64 {
        let token = self.id();
        self.out.push(Output::WriteRegistry(token, changes));
        token
    }

    pub(super) fn write_claim(&mut self, database: DatabaseId, claim: Option<Claim>) {
        let Some(key) = claim_key(&database, &self.me) else {
            return;
        };
        let token = self.id();
        let state = self.databases.entry(database);
        if state.claim_retry.is_some()
            || matches!(state.claim, ClaimWrite::Writing(_, writing) if writing == claim)
        {
            return;
        }
        state.claim = ClaimWrite::Writing(token, claim);
        state.admission = None;
        self.claim_writes.insert(token, database);
        self.log_claim(&database, claim);
        self.out.push(Output::WriteRegistry(
            token,
            vec![(key, claim.map(|claim| claim.encode()))],
        ));
    }

    /// A write of the registry is on disk here.
    pub(super) fn written(&mut self, token: u64, dot: Option<Dot>, now: Moment) {
        let mark: Option<VersionVector> =
            dot.map(|dot| [(dot.replica, dot.seq)].into_iter().collect());
        self.learners.written(token);
        let next = dot.map_or(now + self.options.claims.ask_again, |_| now);
        self.labels.write.ended(token, next);
        self.growth.write.ended(token, next);
        self.recovery_written(token, dot.is_some(), now);
        if let Some(database) = self.claim_writes.remove(&token)
            && let Some(state) = self.databases.get_mut(&database)
            && matches!(state.claim, ClaimWrite::Writing(latest, _) if latest == token)
        {
            // An immediate retry on a full disk would spin.
            state.claim_retry = mark.is_none().then(|| now + self.options.claims.ask_again);
            state.claim = mark
                .clone()
                .map_or(ClaimWrite::Unknown, ClaimWrite::Written);
            self.reconcile.want(database);
        }
        match (self.changes.get_mut(&token), mark) {
            (Some(change), Some(mark)) => change.until = Until::Durable(mark),
            (Some(_), None) => self.end_change(token, Err(RegistryError::Unknown)),
            (None, _) => {}
        }
        self.advance_changes(now);
    }

    /// Ends changes that are durable or late.
    pub(super) fn advance_changes(&mut self, now: Moment) {
        self.advance_admissions(now);
        let outcome = |change: &Change| match &change.until {
            Until::Durable(mark) if self.is_durable(mark) => Some(change.outcome),
            // The new one is to come only now.
            Until::Durable(mark)
                if change.outcome == Ok(RecordDone::Added) && self.is_known_to_old(mark) =>
            {
                Some(change.outcome)
            }
            Until::Compared(number) if self.registry_sync.done >= *number => Some(change.outcome),
            _ if now < change.deadline => None,
            Until::Compared(_) => Some(Err(RegistryError::NotReady)),
            Until::Written | Until::Durable(_) => Some(Err(RegistryError::Unconfirmed)),
        };
        let ended: Vec<_> = self
            .changes
            .iter()
            .filter_map(|(number, change)| Some((*number, outcome(change)?)))
            .collect();
        for (number, outcome) in ended {
            self.end_change(number, outcome);
        }
    }

    fn track_change(
        &mut self,
        token: u64,
        outcome: Outcome,
        deadline: Moment,
        until: Until,
    ) -> u64 {
        let number = self.id();
        let change = Change {
            token,
            outcome,
            deadline,
            until,
        };
        self.changes.insert(number, change);
        number
    }

    fn end_change(&mut self, number: u64, outcome: Outcome) {
        if let Some(change) = self.changes.remove(&number) {
            self.out.push(Output::Record(change.token, outcome));
        }
    }

    pub(super) fn change(
        &mut self,
        token: u64,
        done: RecordDone,
        deadline: Moment,
        entry: Option<(Key, Bytes)>,
    ) {
        self.change_all(token, done, deadline, entry, Vec::new());
    }

    /// As [`Self::change`], with entries that are removed in the same block.
    pub(super) fn change_all(
        &mut self,
        token: u64,
        done: RecordDone,
        deadline: Moment,
        entry: Option<(Key, Bytes)>,
        removed: Vec<Key>,
    ) {
        let Some((key, value)) = entry else {
            return self.refuse(token, RegistryError::NotThere);
        };
        let removed = removed.into_iter().map(|key| (key, None));
        let entries = [(key, Some(value))].into_iter().chain(removed).collect();
        self.change_entries(token, done, deadline, entries);
    }

    /// Writes entries in one block, and reports `done` once a majority has it.
    /// Without entries, confirms the merged registry instead.
    pub(super) fn change_entries(
        &mut self,
        token: u64,
        done: RecordDone,
        deadline: Moment,
        entries: Vec<(Key, Option<Bytes>)>,
    ) {
        if entries.is_empty() {
            return self.answer_known(token, Ok(done), deadline);
        }
        if !self.is_member() {
            return self.refuse(token, RegistryError::NotReady);
        }
        let number = self.track_change(token, Ok(done), deadline, Until::Written);
        self.out.push(Output::WriteRegistry(number, entries));
    }

    fn check_holders(&self, holders: u8) -> Result<(), RegistryError> {
        if !(1..=MAX_HOLDERS).contains(&holders) {
            return Err(RegistryError::Holders { holders });
        }
        let members = self.membership.known();
        if usize::from(holders) > members {
            Err(RegistryError::Members { holders, members })
        } else {
            Ok(())
        }
    }

    pub(super) fn refuse(&mut self, token: u64, error: RegistryError) {
        self.out.push(Output::Record(token, Err(error)));
    }

    /// Rejects a change that is already in effect, but only once a majority has the merged
    /// registry: this may be the retry of an unconfirmed change.
    fn refuse_done(&mut self, token: u64, error: RegistryError, deadline: Moment) {
        self.answer_known(token, Err(error), deadline);
    }

    pub(super) fn answer_known(&mut self, token: u64, outcome: Outcome, deadline: Moment) {
        let until = Until::Durable(self.registry_merged.clone());
        self.track_change(token, outcome, deadline, until);
        self.advance_changes(self.last);
    }

    fn refuse_absent(&mut self, token: u64, name: &DatabaseName, deadline: Moment) {
        if self.registry.dropped_below(name) > 0 {
            return self.refuse_done(token, RegistryError::NotThere, deadline);
        }
        self.refuse(token, RegistryError::NotThere);
    }

    /// Starts a registry sync. Its members intersect every majority, so it finds all confirmed
    /// changes.
    pub(super) fn compare(&mut self, token: u64, deadline: Moment) {
        let comparison = self.registry_sync.next();
        let until = Until::Compared(comparison);
        self.track_change(token, Ok(RecordDone::Compared), deadline, until);
        self.registry_sync.want(comparison);
        self.advance_registry_sync(self.last);
    }

    pub(super) fn create(
        &mut self,
        token: u64,
        name: &DatabaseName,
        wanted: NewSettings,
        deadline: Moment,
    ) {
        let NewSettings {
            holders,
            durability,
            stage,
        } = wanted;
        if let Err(error) = self.check_holders(holders) {
            return self.refuse(token, error);
        }
        let needed = durability.needed();
        if !(1..=holders).contains(&needed) {
            return self.refuse(token, RegistryError::Durability { needed, holders });
        }
        if name.as_str() == crate::registry::REGISTRY_NAME {
            return self.refuse(token, RegistryError::ReservedName);
        }
        if !self.store_checked || !self.is_member() {
            return self.refuse(token, RegistryError::NotReady);
        }
        if self.registry.current(name).is_some() {
            return self.refuse_done(token, RegistryError::Exists, deadline);
        }
        if self.is_importing(name) {
            return self.refuse(token, RegistryError::NotReady);
        }
        if self.registry.count() >= MAX_DATABASES {
            return self.refuse(token, RegistryError::TooMany);
        }
        let generation = self.registry.dropped_below(name);
        let change = (self.random)() >> 1;
        let mut settings = Settings {
            holders,
            least: holders,
            durability,
            creator: self.me,
            change,
        };
        settings.least = settings.write_quorum();
        let id = DatabaseId::of(name, generation);
        let number =
            self.track_change(token, Ok(RecordDone::Created(id)), deadline, Until::Written);
        let entries = settings.entries(name, generation, stage);
        self.out.push(Output::WriteRegistry(number, entries));
    }

    pub(super) fn drop_database(&mut self, token: u64, name: &DatabaseName, deadline: Moment) {
        let Some((id, live)) = self.registry.current(name) else {
            return self.refuse_absent(token, name, deadline);
        };
        let below = live.generation + 1;
        let entry = dropped_key(name, &self.me).map(|key| (key, encode_number(below)));
        self.change(token, RecordDone::Dropped(id), deadline, entry);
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
        self.set_holders(token, name, holders, durability, deadline);
        std::mem::take(&mut self.out)
    }

    pub(super) fn set_holders(
        &mut self,
        token: u64,
        name: &DatabaseName,
        holders: u8,
        durability: Option<Durability>,
        deadline: Moment,
    ) {
        if let Err(error) = self.check_holders(holders) {
            return self.refuse(token, error);
        }
        let change = (self.random)() >> 1;
        let Some((id, live)) = self.registry.current(name) else {
            return self.refuse_absent(token, name, deadline);
        };
        let (claims, alive) = (self.registry.claims(&id), self.membership.live());
        let (members, gone): (Vec<_>, Vec<_>) = claims
            .iter()
            .partition(|(peer, _)| self.membership.is_member(peer));
        let mut least = live.least;
        let mut removed = Vec::new();
        if holders < live.settings.holders {
            // Each forgotten holder may have had a copy of a confirmed write. Its claim is removed
            // at once, because too few members may remain for a normal eviction.
            let lost = gone.iter().filter(|(_, claim)| claim.ever_ready).count();
            least = least.saturating_sub(u8::try_from(lost).unwrap_or(u8::MAX));
            removed = gone
                .iter()
                .filter_map(|(peer, _)| claim_key(&id, peer))
                .collect();
            // Do not reduce the holders while one is offline or recovering: its lost disk could
            // then count as a whole quorum.
            if least == 0
                || members.iter().any(|(peer, claim)| {
                    !alive.contains(peer) || claim.ever_ready != claim.was_ready
                })
            {
                return self.refuse(token, RegistryError::Away);
            }
        }
        let kept = match live.settings.durability {
            // The result must not depend on how far the database has grown.
            _ if self.registry.stage(&id).is_some() => {
                Durability::Require(DEFAULT_WRITE_QUORUM.min(holders))
            }
            // A durability that required all holders continues to require all.
            Durability::Require(k) if k == live.settings.holders => Durability::Require(holders),
            Durability::Prefer(k) if k == live.settings.holders => Durability::Prefer(holders),
            other => other,
        };
        let (least, creator) = (least.min(holders), live.settings.creator);
        let mut settings = Settings {
            holders,
            least,
            durability: kept,
            creator,
            change,
        };
        if let Some(durability) = durability
            && let Err(error) = self.change_durability(&id, &mut settings, durability)
        {
            return self.refuse(token, error);
        }
        let entry = database_key(name, live.generation).map(|key| (key, settings.encode()));
        self.change_all(token, RecordDone::Changed, deadline, entry, removed);
    }

    pub(super) fn set_durability(
        &mut self,
        token: u64,
        name: &DatabaseName,
        durability: Durability,
        deadline: Moment,
    ) {
        let change = (self.random)() >> 1;
        let Some((id, live)) = self.registry.current(name) else {
            return self.refuse_absent(token, name, deadline);
        };
        let mut settings = Settings {
            least: live.least,
            change,
            ..live.settings.clone()
        };
        if let Err(error) = self.change_durability(&id, &mut settings, durability) {
            return self.refuse(token, error);
        }
        let entry = database_key(name, live.generation).map(|key| (key, settings.encode()));
        self.change(token, RecordDone::Changed, deadline, entry);
    }

    fn change_durability(
        &self,
        id: &DatabaseId,
        settings: &mut Settings,
        durability: Durability,
    ) -> Result<(), RegistryError> {
        let needed = durability.needed();
        if !(1..=settings.holders).contains(&needed) {
            return Err(RegistryError::Durability {
                needed,
                holders: settings.holders,
            });
        }
        settings.durability = durability;
        if settings.write_quorum() < settings.least {
            settings.least = settings.write_quorum();
            // A lower write quorum means a higher read quorum; without it the database would stop serving.
            let claims = self.registry.claims(id);
            if claims.values().any(|claim| claim.ever_ready)
                && self.copies(id) < read_quorum(claims, settings.least)
            {
                return Err(RegistryError::Away);
            }
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, token: u64, peer: PeerId, deadline: Moment) {
        if self.registry.forgotten().contains(&peer) {
            return self.refuse_done(token, RegistryError::NotThere, deadline);
        }
        if !self.membership.is_member(&peer) || peer == self.me {
            return self.refuse(token, RegistryError::NotThere);
        }
        let entry = forgotten_key(&peer).map(|key| (key, encode_number(0)));
        self.change(token, RecordDone::Changed, deadline, entry);
    }

    pub(super) fn destroyed(&mut self, database: DatabaseId) {
        let state = self.databases.entry(database);
        state.holding.destroyed();
        state.merging = Merging::Running;
        self.barrier.forget(&database, &self.me);
        self.reconcile.want(database);
    }
}
