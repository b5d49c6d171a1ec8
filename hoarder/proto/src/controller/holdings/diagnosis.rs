//! Explains why a member or a database cannot serve, as text for logs, readiness probes and status.

use crdt::DatabaseId;
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::Impact;

use super::obstacles::Obstacles;
use super::takeover::Takeover;
use super::view::View;
use crate::Moment;
use crate::claims::{Holding, Readiness};
use crate::limits::MAX_OPEN;
use crate::names::MemberNames;
use crate::registry::{Claim, ClaimState, Origin};

pub(crate) struct Diagnosis<'a>(pub(crate) View<'a>);

impl Diagnosis<'_> {
    /// Describes a database that makes this member unready, if there is one.
    ///
    /// One unavailable database among several does not count, or it would take every member out of a load balancer.
    pub(crate) fn unready_database(&self, takeover: &Takeover, now: Moment) -> Option<String> {
        let View { cx, databases } = self.0;

        let mut offers = cx.registry.offers_by(cx.me);
        if let Some((name, _)) = offers.find(|(_, offer)| offer.origin == Origin::Standalone) {
            return Some(format!(
                "database {name} is waiting for the fleet's holders to merge this node's standalone copy"
            ));
        }
        let mut known = databases.all.keys().copied();
        let behind = known.find(|id| self.0.is_catching_up(id));
        let database = behind.or_else(|| takeover.unfinished(cx)).or_else(|| {
            let (first, _) = cx.registry.all().next()?;
            cx.registry
                .all()
                .all(|(id, _)| !self.0.is_readable(&id))
                .then_some(first)
        })?;
        let cause = self.waiting_for(&database, now);
        let mut parts = vec![cause.unwrap_or_else(|| "its holders to catch up".to_owned())];
        parts.extend(self.impairments([cx.me], &database, Impact::Full));
        Some(format!(
            "database {} is waiting for {}",
            cx.name(&database),
            parts.join("; ")
        ))
    }

    pub(crate) fn waiting_for(&self, database: &DatabaseId, now: Moment) -> Option<String> {
        let View { cx, databases } = self.0;
        let settings = cx.registry.live(database)?.settings;
        if !cx
            .registry
            .claims(database)
            .values()
            .any(|claim| claim.ever_ready)
        {
            let settling = if cx.may_move(now) {
                ""
            } else {
                ", once the membership has settled"
            };
            let first = if cx.agrees_on_voters() {
                "its first holders to start".to_owned()
            } else {
                format!(
                    "its creator {} to become the first holder",
                    settings.creator
                )
            };
            let parts = [first + settling]
                .into_iter()
                .chain(self.missing_holders(database));
            return Some(parts.collect::<Vec<_>>().join("; "));
        }
        let copies = cx.copies(database);
        let quorum = cx.read_quorum(database);
        let ready = self.0.reachable_holders(database);
        let needed = self.0.required_holders(database);
        let impact = cx.impairments.of(&cx.me, database).map(|it| it.impact);
        let cause = if copies < quorum {
            format!(
                "a read quorum (copies needed: {quorum}, reachable: {copies}); start its holders; only if they are lost for good, run `kvdb fleet recover`"
            )
        } else if databases.is_paused(database)
            || (matches!(impact, Some(Impact::Behind | Impact::NoSpace))
                && databases.readiness(database) == Readiness::Stale)
        {
            "free disk space on this node".to_owned()
        } else if cx.is_stuck() && databases.readiness(database) == Readiness::Stale {
            format!(
                "this node's disk to accept writes for {:?}",
                cx.options.claims.quiet_time
            )
        } else if let Some(stage) = databases.holding(database).and_then(Holding::waiting_for) {
            stage.to_owned()
        } else if ready > 0 && !self.0.is_readable(database) && cx.interruption.is_some() {
            "a majority of the members to confirm that this node is still a member".to_owned()
        } else if ready < usize::from(needed) {
            format!("a write quorum (holders needed: {needed}, ready: {ready})")
        } else if !self.0.is_readable(database) {
            "half of the members to be reachable".to_owned()
        } else if ready < usize::from(databases.holders_of(database)) {
            format!(
                "full redundancy ({ready} of {} holders ready, still serving)",
                databases.holders_of(database)
            )
        } else {
            return None;
        };
        let mut parts = vec![cause];
        parts.extend(self.missing_holders(database));
        Some(parts.join("; "))
    }

    pub(crate) fn missing_holders(&self, database: &DatabaseId) -> impl Iterator<Item = String> {
        let cx = self.0.cx;
        let declined = cx
            .registry
            .declined(database)
            .iter()
            .filter(|peer| cx.membership.is_member(peer));
        cx.registry
            .claims(database)
            .iter()
            .filter_map(|(peer, claim)| {
                let state = match claim.state {
                    _ if !cx.membership.is_member(peer) => "is no longer a member",
                    _ if !cx.is_reachable(peer) => "is unreachable",
                    _ if claim.ever_ready && !claim.was_ready => "has a new or restored store",
                    ClaimState::Joining => "is joining",
                    ClaimState::Ready | ClaimState::Leaving => return None,
                };
                Some(format!("{peer} {state}"))
            })
            .chain(declined.map(|peer| format!("{peer} declined it for lack of disk space")))
            .chain(self.outdated())
    }

    /// A message for each outdated member. Changes of holders wait until these members are upgraded.
    pub(crate) fn outdated(&self) -> impl Iterator<Item = String> {
        let outdated = self
            .0
            .cx
            .membership
            .others()
            .filter(|it| self.0.cx.predates_agreed_voters(it));
        outdated.map(|peer| format!("{peer} runs an older release; upgrade or forget it"))
    }

    /// A message for each of these members that reports a problem of at least impact `least` with its copy.
    pub(crate) fn impairments(
        &self,
        members: impl IntoIterator<Item = PeerId>,
        database: &DatabaseId,
        least: Impact,
    ) -> impl Iterator<Item = String> {
        members.into_iter().filter_map(move |peer| {
            let impairment = self.0.cx.impairments.of(&peer, database)?;
            (impairment.impact >= least).then(|| format!("{peer}: {}", impairment.cause))
        })
    }

    /// The message for a write that is refused for lack of space. Front ends distinguish it from a full history by its first words.
    pub(crate) fn no_space(&self, database: &DatabaseId, impact: Impact) -> String {
        let cx = self.0.cx;
        let registry = &self.0.cx.registry;
        let holders = registry.claims(database).keys().copied();
        let full = self.impairments(holders, database, Impact::Full);
        let parts: Vec<_> = full.chain(self.missing_holders(database)).collect();
        let is_away = |peer| cx.membership.is_member(peer) && !cx.is_reachable(peer);
        let start = if Obstacles(self.0).lacks_write_quorum(database) {
            "start the unreachable holders, and then "
        } else if registry.claims(database).keys().any(is_away) {
            "start the unreachable holders, or "
        } else {
            ""
        };
        let deletes = Obstacles(self.0).blocking_deletes(database);
        let advice = match deletes.unwrap_or(impact) {
            Impact::Full => "delete keys or add disk space",
            Impact::Behind => "drop a database or add disk space",
            _ => "free or add disk space",
        };
        let parts = MemberNames::new(registry.names().clone()).substitute(parts.join("; "));
        format!("no space on too many holders ({parts}); {start}{advice}")
    }

    pub(crate) fn log_readiness(&self, id: DatabaseId, now: Moment) {
        let View { cx, databases } = self.0;
        let readiness = databases.readiness(&id);
        // A restart would log two lines for each of thousands of databases. Health conditions report those that stay behind.
        if databases.all.len() > MAX_OPEN
            && matches!(readiness, Readiness::Ready | Readiness::Stale)
        {
            return tracing::debug!(database = cx.name(&id), ?readiness, "readiness changed");
        }

        let waiting;
        let (event, reason) = match readiness {
            Readiness::Ready => ("holder is ready", "caught up with a read quorum"),
            Readiness::Leaving => ("holder is leaving", self.why_leaving(&id)),
            Readiness::None if !databases.has_data(&id) => {
                ("local copy removed", self.why_leaving(&id))
            }
            Readiness::None | Readiness::Stale => {
                let problem = cx.member_problem(now).map(str::to_owned);
                waiting = problem
                    .or_else(|| Some(format!("waiting for {}", self.waiting_for(&id, now)?)));
                let reason = waiting.as_deref().unwrap_or("its claim was removed");
                ("holder is not ready", reason)
            }
        };
        // A joining holder is expected not to be ready at first.
        let is_joining = |claim: &Claim| claim.state == ClaimState::Joining;
        if readiness == Readiness::Stale
            && cx.registry.claims(&id).get(&cx.me).is_some_and(is_joining)
        {
            return tracing::debug!(database = cx.name(&id), reason, "{event}");
        }
        tracing::info!(database = cx.name(&id), reason, "{event}");
    }

    pub(crate) fn log_claim(&self, id: &DatabaseId, claim: Option<Claim>) {
        let cx = self.0.cx;
        let (state, reason) = match claim {
            None => ("none", self.why_leaving(id)),
            Some(claim) if claim.state == ClaimState::Leaving => ("leaving", self.why_leaving(id)),
            Some(claim) if claim.state == ClaimState::Ready => {
                ("ready", "the fleet knows of this holder")
            }
            Some(claim) if claim.was_ready => ("joining", "this node has a full copy"),
            Some(claim) if claim.ever_ready => ("joining", "the store is new or was restored"),
            Some(_) => ("joining", "placement selected this node"),
        };
        // These steps of a join pass within moments, and "holder is ready" follows them.
        if claim.is_some_and(|claim| claim.state != ClaimState::Leaving && claim.was_ready) {
            return tracing::debug!(database = cx.name(id), state, reason, "changing claim");
        }
        tracing::info!(database = cx.name(id), state, reason, "changing claim");
    }

    fn why_leaving(&self, database: &DatabaseId) -> &'static str {
        let cx = self.0.cx;
        if cx.registry.is_dropped(database) {
            "the database was dropped"
        } else if cx.local.draining {
            "this node is draining"
        } else if cx.is_stuck() || cx.declines(database) {
            "the disk is full or failing"
        } else {
            "placement selected other members"
        }
    }
}
