//! Connects the state machines of [`crate::recovery`] to the controller's registry writes and requests.

use std::collections::{BTreeSet, VecDeque};

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use crate::controller::context::{Context, ReceivedReport, Rpc};
use crate::controller::holdings::{Databases, View};
use crate::membership::Membership;
use crate::recovery::{
    Adoption, FleetView, Origin, Plan, RecoveryError, RecoverySurvey, STALL_TIMEOUT,
};
use crate::registry::{DatabaseSettings, Entries, NewSettings, Registry};
use crate::{Moment, Output, StoreId};

/// The controller's recovery state.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(crate) adoption: Adoption,
    /// Overrides the fleet's default settings for imported databases.
    pub(crate) import_settings: Option<DatabaseSettings>,
    /// The token of the registry write in flight. One at a time keeps the blocks in order.
    writing: Option<u64>,
    run: Option<Run>,
}

/// An operator's recovery request in progress.
#[derive(Debug)]
struct Run {
    /// When it last made progress.
    progress: Moment,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// `approved` lists the members that may be forgotten, and is `None` in a dry run.
    Surveying {
        survey: RecoverySurvey,
        approved: Option<BTreeSet<PeerId>>,
    },
    Writing(Plan, VecDeque<Entries>),
    /// Waits until a majority of the remaining members has stored this registry version.
    Confirming(Plan, VersionVector),
    Done(Result<Plan, RecoveryError>),
}

impl Recovery {
    pub(crate) fn begin(
        &mut self,
        cx: &Context,
        forget: Option<BTreeSet<PeerId>>,
        replaces_lost: bool,
        now: Moment,
    ) -> Result<(), RecoveryError> {
        if self.run.is_some() {
            return Err(RecoveryError::Busy);
        }
        // Wait for `dead_after`, so that a member that is only restarting has time to come back.
        let survey = RecoverySurvey::new(now + cx.options.membership.dead_after, replaces_lost);
        self.run = Some(Run {
            progress: now,
            stage: Stage::Surveying {
                survey,
                approved: forget,
            },
        });
        Ok(())
    }

    pub(crate) fn connections(&mut self, connected: BTreeSet<PeerId>) {
        if let Some(run) = &mut self.run
            && let Stage::Surveying { survey, .. } = &mut run.stage
        {
            survey.connected = connected;
        }
    }

    pub(crate) fn take_outcome(&mut self) -> Option<Result<Plan, RecoveryError>> {
        let run = self.run.take()?;
        if let Stage::Done(outcome) = run.stage {
            return Some(outcome);
        }
        self.run = Some(run);
        None
    }

    /// Advances the operator's recovery if there is one, and otherwise the adoption of the local copies that this node has offered to the
    /// fleet.
    pub(crate) fn advance(&mut self, cx: &mut Context, databases: &Databases, now: Moment) {
        if let Some(Run { progress, stage }) = self.run.take() {
            let timed_out = now >= progress + cx.options.membership.dead_after + STALL_TIMEOUT;
            self.run = Some(Run {
                progress,
                stage: self.advance_run(cx, databases, stage, timed_out, now),
            });
            return;
        }
        let may_write = self.writing.is_none() && cx.local.store_checked && cx.is_member();
        if may_write && cx.registry.offers_by(cx.me).next().is_some() {
            let change = cx.out.random() >> 1;
            let step = self.adoption.step(&self.fleet(cx, databases), change);
            for database in step.open {
                cx.out.push(Output::Open(database));
            }
            self.write(cx, step.changes);
        }
    }

    fn advance_run(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        stage: Stage,
        timed_out: bool,
        now: Moment,
    ) -> Stage {
        match stage {
            Stage::Surveying { .. } if !cx.is_member() => {
                Stage::Done(Err(RecoveryError::Forgotten))
            }
            Stage::Surveying {
                mut survey,
                approved,
            } => match (
                survey.step(&self.fleet(cx, databases), now, timed_out),
                approved,
            ) {
                (None, approved) => {
                    for query in survey.requests(now, cx.options.claims.ask_again) {
                        cx.out
                            .request_report(query.peer, query.database, Rpc::Survey);
                    }
                    Stage::Surveying { survey, approved }
                }
                (Some(Ok(plan)), Some(approved)) if plan.has_changes() => {
                    if let Some(&peer) = plan.forget.difference(&approved).next() {
                        return Stage::Done(Err(RecoveryError::NotApproved { peer }));
                    }
                    let blocks = plan.blocks(&cx.registry, cx.me, cx.out.random() >> 1);
                    self.advance_run(cx, databases, Stage::Writing(plan, blocks), false, now)
                }
                (Some(outcome), _) => Stage::Done(outcome),
            },
            Stage::Writing(plan, mut blocks) if self.writing.is_none() => {
                match blocks.pop_front() {
                    Some(block) => {
                        self.write(cx, block);
                        Stage::Writing(plan, blocks)
                    }
                    None => Stage::Confirming(plan, cx.registry_mark()),
                }
            }
            Stage::Confirming(plan, mark) if cx.is_durable(&mark) => Stage::Done(Ok(plan)),
            // Writing has no timeout: giving up on a slow disk would leave the plan half applied.
            Stage::Confirming(..) if timed_out => Stage::Done(Err(RecoveryError::Unconfirmed)),
            stage => stage,
        }
    }

    fn write(&mut self, cx: &mut Context, changes: Entries) {
        if !changes.is_empty() {
            self.writing = Some(cx.out.write_registry(changes));
        }
    }

    pub(crate) fn written(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        token: u64,
        succeeded: bool,
        now: Moment,
    ) {
        if self.writing != Some(token) {
            return;
        }
        self.writing = None;
        if let Some(run) = &mut self.run
            && matches!(run.stage, Stage::Writing(..))
        {
            run.progress = now;
            if !succeeded {
                run.stage = Stage::Done(Err(RecoveryError::Unconfirmed));
            }
            self.advance(cx, databases, now);
        }
    }

    pub(crate) fn report(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        received: ReceivedReport,
        now: Moment,
    ) {
        let ReceivedReport {
            from,
            database,
            report,
            ..
        } = received;
        if let Some(Run { progress, stage }) = &mut self.run
            && let Stage::Surveying { survey, .. } = stage
            && survey.report(from, database, report)
        {
            *progress = now;
            self.advance(cx, databases, now);
        }
    }

    fn fleet<'a>(&self, cx: &'a Context, databases: &'a Databases) -> Fleet<'a> {
        Fleet {
            view: View { cx, databases },
            import_settings: self.import_settings,
        }
    }
}

/// Whether the claim state machine must leave a database alone, because this node has offered its local copy to the fleet in an import or a
/// recovery.
pub(crate) fn is_reserved(view: View<'_>, recovery: &Recovery, database: &DatabaseId) -> bool {
    let Some((name, generation)) = view.cx.registry.name_of(database) else {
        return false;
    };
    let Some(offer) = view.cx.registry.offers(name).get(&view.cx.me) else {
        return false;
    };
    if recovery.adoption.is_converting(name) {
        return true;
    }
    // Both destroying a dropped generation and opening a newer one would delete the offered copy.
    let Some(live) = view
        .cx
        .registry
        .live(database)
        .filter(|_| generation == offer.generation)
    else {
        return true;
    };
    let claims = view.cx.registry.claims(database);
    if claims.contains_key(&view.cx.me)
        || view.cx.configuration(database).is_voter(&view.cx.me)
        || (claims.is_empty() && live.settings.creator == view.cx.me)
    {
        return false;
    }
    // A handoff would close the offered copy before it is merged, and an ordinary claim would race with the claim by which the recovery
    // trusts that copy.
    !view.desired(database).contains(&view.cx.me)
        || (offer.origin != Origin::Standalone && intact_holders(view, database).is_empty())
}

/// The serving holders, without those that are ready only by a claim from before their disk was restored or wiped.
fn intact_holders(view: View<'_>, database: &DatabaseId) -> Vec<PeerId> {
    let offers = view
        .cx
        .registry
        .name_of(database)
        .map(|(name, _)| view.cx.registry.offers(name));
    let mut holders = view.serving(database);
    holders.retain(|peer| {
        let offered = offers
            .and_then(|offers| offers.get(peer))
            .map(|offer| offer.store);
        let store = offered.or_else(|| view.cx.registry.store(peer).map(|record| record.store));
        view.cx
            .registry
            .claims(database)
            .get(peer)
            .map(|claim| claim.store)
            == store
    });
    holders
}

struct Fleet<'a> {
    view: View<'a>,
    import_settings: Option<DatabaseSettings>,
}

impl FleetView for Fleet<'_> {
    fn me(&self) -> PeerId {
        self.view.cx.me
    }

    fn store(&self) -> StoreId {
        self.view.cx.local.store
    }

    fn registry(&self) -> &Registry {
        &self.view.cx.registry
    }

    fn membership(&self) -> &Membership {
        &self.view.cx.membership
    }

    fn copy(&self, database: &DatabaseId) -> Option<VersionVector> {
        (*database == self.view.cx.registry_id || self.view.databases.has_data(database))
            .then(|| self.view.cx.own(database))
    }

    fn is_replicated(&self, database: &DatabaseId, writes: &VersionVector) -> bool {
        let has = |peer: &PeerId| {
            writes.is_empty() || self.view.cx.barrier.covers(database, peer, writes)
        };
        let serving = intact_holders(self.view, database);
        self.view
            .cx
            .registry
            .live(database)
            .is_some_and(|live| serving.len() >= usize::from(live.least))
            && serving.iter().all(has)
    }

    fn import_settings(&self) -> Option<NewSettings> {
        // The default depends on the members' protocol versions, which they register together with their stores.
        let registered = self
            .view
            .cx
            .membership
            .live()
            .iter()
            .all(|peer| self.view.cx.registry.store(peer).is_some());
        let settings = self
            .import_settings
            .map_or_else(|| self.view.cx.default_settings(), NewSettings::from);
        (registered && self.view.cx.may_move(self.view.cx.last)).then_some(settings)
    }
}
