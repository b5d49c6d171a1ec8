//! Connects the state machines of [`crate::recovery`] to the controller's registry writes and requests.

use std::collections::{BTreeSet, VecDeque};

use crdt::{DatabaseId, DatabaseName, VersionVector};
use kvdb_proto::PeerId;

use super::database::ClaimWrite;
use super::rpc::Rpc;
use super::{Controller, NewSettings, Output};
use crate::claims::Readiness;
use crate::membership::Membership;
use crate::recovery::{
    Adoption, Changes, FleetView, Origin, Plan, RecoveryError, STALL_TIMEOUT, Survey,
};
use crate::registry::{ClaimState, Registry};
use crate::wire::Report;
use crate::{DatabaseSettings, Moment, StoreId};

/// The controller's recovery state.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    adoption: Adoption,
    /// Overrides the fleet's default settings for imported databases.
    import_settings: Option<DatabaseSettings>,
    /// The token of the registry write in flight. One at a time keeps the blocks in order.
    writing: Option<u64>,
    run: Option<Run>,
}

/// An operator's request.
#[derive(Debug)]
struct Run {
    /// When it last made progress.
    progress: Moment,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// `approved` is `None` in a dry run.
    Surveying {
        survey: Survey,
        approved: Option<BTreeSet<PeerId>>,
    },
    Writing(Plan, VecDeque<Changes>),
    /// A majority of the remaining members must store this much of the registry.
    Confirming(Plan, VersionVector),
    Done(Result<Plan, RecoveryError>),
}

impl Controller {
    /// Starts to plan a recovery. With `forget`, the members that may be forgotten, the plan is also applied. The work advances
    /// with each tick, and [`Self::take_recovery`] returns the outcome.
    ///
    /// # Errors
    /// [`RecoveryError::Busy`] until the previous outcome has been taken.
    pub fn begin_recovery(
        &mut self,
        forget: Option<BTreeSet<PeerId>>,
        now: Moment,
    ) -> Result<(), RecoveryError> {
        if self.recovery.run.is_some() {
            return Err(RecoveryError::Busy);
        }
        // A member that is only restarting has time to come back.
        let survey = Survey::new(now + self.options.membership.dead_after);
        self.recovery.run = Some(Run {
            progress: now,
            stage: Stage::Surveying {
                survey,
                approved: forget,
            },
        });
        Ok(())
    }

    /// Tells a running recovery which peers have an open connection. It never takes those for lost.
    pub fn recovery_connections(&mut self, connected: BTreeSet<PeerId>) {
        if let Some(run) = &mut self.recovery.run
            && let Stage::Surveying { survey, .. } = &mut run.stage
        {
            survey.connected = connected;
        }
    }

    /// The outcome of [`Self::begin_recovery`], once.
    pub fn take_recovery(&mut self) -> Option<Result<Plan, RecoveryError>> {
        let run = self.recovery.run.take()?;
        if let Stage::Done(outcome) = run.stage {
            return Some(outcome);
        }
        self.recovery.run = Some(run);
        None
    }

    /// Whether calls for this name must wait, because the answer could miss keys that a standalone node has brought.
    #[must_use]
    pub fn is_importing(&self, name: &DatabaseName) -> bool {
        let standalone = self
            .registry
            .offers(name)
            .iter()
            .filter(|(_, offer)| offer.origin == Origin::Standalone);
        standalone
            .map(|(peer, _)| peer)
            .any(|peer| match self.registry.current(name) {
                Some((id, _)) => *peer == self.me && self.readiness(&id) != Readiness::Ready,
                None => self.membership.is_member(peer),
            })
    }

    /// The standalone databases of this node that the fleet's holders have not merged yet.
    pub(super) fn imports(&self) -> impl Iterator<Item = &DatabaseName> {
        self.registry
            .offers_by(self.me)
            .filter(|(_, offer)| offer.origin == Origin::Standalone)
            .map(|(name, _)| name)
    }

    /// Sets the settings of imported databases; `None` uses the defaults.
    pub fn import_with(&mut self, settings: Option<DatabaseSettings>) {
        self.recovery.import_settings = settings;
    }

    /// A local database whose keys the driver must copy into the given generation, and then call [`Self::migrated`].
    pub fn migration(&self) -> Option<(DatabaseName, u64)> {
        self.recovery.adoption.migration()
    }

    /// Completes a [`Self::migration`].
    pub fn migrated(&mut self, name: DatabaseName, generation: u64) {
        if let Some(offer) = self.registry.offers(&name).get(&self.me) {
            self.destroyed(DatabaseId::of(&name, offer.generation));
        }
        self.found(DatabaseId::of(&name, generation));
        self.recovery.adoption.migrated(name, generation);
    }

    /// Whether the claim protocol must leave a database alone because of this node's offer.
    pub(super) fn is_reserved(&self, database: &DatabaseId) -> bool {
        let Some((name, generation)) = self.registry.name_of(database) else {
            return false;
        };
        let Some(offer) = self.registry.offers(name).get(&self.me) else {
            return false;
        };
        // Both destroying a dropped generation and opening a newer one would delete the offered copy.
        let Some(live) = self
            .registry
            .live(database)
            .filter(|_| generation == offer.generation)
        else {
            return true;
        };
        let claims = self.registry.claims(database);
        if claims.contains_key(&self.me) || (claims.is_empty() && live.settings.creator == self.me)
        {
            return false;
        }
        // A hand-off would close the copy before it is merged, and a new claim would race with the one that trusts the copy.
        !self.desired(database).contains(&self.me)
            || (offer.origin != Origin::Standalone && self.intact_holders(database).is_empty())
    }

    /// The serving holders, without those that are ready only by a claim from before their disk was restored or wiped.
    fn intact_holders(&self, database: &DatabaseId) -> Vec<PeerId> {
        let offers = self
            .registry
            .name_of(database)
            .map(|(name, _)| self.registry.offers(name));
        let mut holders = self.serving(database);
        holders.retain(|peer| {
            let offered = offers
                .and_then(|offers| offers.get(peer))
                .map(|offer| offer.store);
            let store = offered.or_else(|| self.registry.store(peer).map(|record| record.store));
            self.registry
                .claims(database)
                .get(peer)
                .map(|claim| claim.store)
                == store
        });
        holders
    }

    /// A claim written by a recovery must reach a majority and pass its fence, like one that this node wrote as a joiner.
    pub(super) fn note_trusted_claim(&mut self, database: DatabaseId) {
        let own = self.registry.claims(&database).get(&self.me);
        if own.is_some_and(|claim| claim.was_ready && claim.state == ClaimState::Joining) {
            let mark = self.registry_mark();
            let state = self.databases.entry(database);
            if state.admission.is_none() && !matches!(state.claim, ClaimWrite::Writing(..)) {
                state.claim = ClaimWrite::Written(mark);
            }
        }
    }

    /// Advances the operator's request if there is one, and otherwise this node's offers.
    pub(super) fn advance_recovery(&mut self, now: Moment) {
        if let Some(Run { progress, stage }) = self.recovery.run.take() {
            let timed_out = now >= progress + self.options.membership.dead_after + STALL_TIMEOUT;
            self.recovery.run = Some(Run {
                progress,
                stage: self.advance_run(stage, timed_out, now),
            });
            return;
        }
        let may_write = self.recovery.writing.is_none() && self.is_compared() && self.is_member();
        if may_write && self.registry.offers_by(self.me).next().is_some() {
            let mut adoption = std::mem::take(&mut self.recovery.adoption);
            let change = (self.random)() >> 1;
            let step = adoption.step(self, change);
            self.recovery.adoption = adoption;
            self.out.extend(step.open.into_iter().map(Output::Open));
            self.write_recovery(step.changes);
        }
    }

    fn advance_run(&mut self, stage: Stage, timed_out: bool, now: Moment) -> Stage {
        match stage {
            Stage::Surveying { .. } if !self.is_member() => {
                Stage::Done(Err(RecoveryError::Forgotten))
            }
            Stage::Surveying {
                mut survey,
                approved,
            } => match (survey.step(self, now, timed_out), approved) {
                (None, approved) => {
                    for (peer, database) in survey.requests(now, self.options.claims.ask_again) {
                        self.request_report(peer, database, Rpc::Survey);
                    }
                    Stage::Surveying { survey, approved }
                }
                (Some(Ok(plan)), Some(approved)) if plan.has_changes() => {
                    if let Some(&peer) = plan.forget.difference(&approved).next() {
                        return Stage::Done(Err(RecoveryError::NotApproved { peer }));
                    }
                    let blocks = plan.blocks(&self.registry, self.me, (self.random)() >> 1);
                    self.advance_run(Stage::Writing(plan, blocks), false, now)
                }
                (Some(outcome), _) => Stage::Done(outcome),
            },
            Stage::Writing(plan, mut blocks) if self.recovery.writing.is_none() => {
                match blocks.pop_front() {
                    Some(block) => {
                        self.write_recovery(block);
                        Stage::Writing(plan, blocks)
                    }
                    None => Stage::Confirming(plan, self.registry_mark()),
                }
            }
            Stage::Confirming(plan, mark) if self.is_durable(&mark) => Stage::Done(Ok(plan)),
            // Writing has no timeout: giving up on a slow disk would leave the plan half applied.
            Stage::Confirming(..) if timed_out => Stage::Done(Err(RecoveryError::Unconfirmed)),
            stage => stage,
        }
    }

    fn write_recovery(&mut self, changes: Changes) {
        if !changes.is_empty() {
            self.recovery.writing = Some(self.write_registry(changes));
        }
    }

    pub(super) fn recovery_written(&mut self, token: u64, succeeded: bool, now: Moment) {
        if self.recovery.writing != Some(token) {
            return;
        }
        self.recovery.writing = None;
        if let Some(run) = &mut self.recovery.run
            && matches!(run.stage, Stage::Writing(..))
        {
            run.progress = now;
            if !succeeded {
                run.stage = Stage::Done(Err(RecoveryError::Unconfirmed));
            }
            self.advance_recovery(now);
        }
    }

    pub(super) fn survey_report(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        report: Option<Report>,
        now: Moment,
    ) {
        if let Some(Run { progress, stage }) = &mut self.recovery.run
            && let Stage::Surveying { survey, .. } = stage
            && survey.report(from, database, report)
        {
            *progress = now;
            self.advance_recovery(now);
        }
    }
}

impl FleetView for Controller {
    fn me(&self) -> PeerId {
        self.me
    }

    fn store(&self) -> StoreId {
        self.store
    }

    fn registry(&self) -> &Registry {
        &self.registry
    }

    fn membership(&self) -> &Membership {
        &self.membership
    }

    fn copy(&self, database: &DatabaseId) -> Option<VersionVector> {
        (*database == self.registry_id || self.has_data(database)).then(|| self.own(database))
    }

    fn is_replicated(&self, database: &DatabaseId, writes: &VersionVector) -> bool {
        let has = |peer: &PeerId| writes.is_empty() || self.barrier.covers(database, peer, writes);
        let serving = self.intact_holders(database);
        self.registry
            .live(database)
            .is_some_and(|live| serving.len() >= usize::from(live.least))
            && serving.iter().all(has)
    }

    fn import_settings(&self) -> Option<NewSettings> {
        // The default depends on the members' protocol versions, which they register together with their stores.
        let registered = self
            .membership
            .live()
            .iter()
            .all(|peer| self.registry.store(peer).is_some());
        let settings = self
            .recovery
            .import_settings
            .map_or_else(|| self.default_settings(), NewSettings::from);
        (registered && self.may_move(self.last)).then_some(settings)
    }
}
