//! Joining: the phases from writing a claim to becoming a ready holder.

use std::collections::BTreeMap;

use crdt::VersionVector;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::{Context, Holding, Phase, Want};
use crate::registry::{Claim, ClaimState};
use crate::wire::Report;

/// A joiner's progress. The stages run strictly in order.
#[derive(Debug)]
pub(super) enum Joining {
    /// Waiting for a majority to store the claim.
    Claiming,
    /// Waiting for a registry sync with at least this round number.
    Comparing(u64),
    /// What enough others have is to be here.
    Gathering,
    /// Waiting for a majority to record this store's first readiness.
    Announcing,
}

impl Holding {
    /// One pass of a joiner; whether the phase or stage has changed.
    pub(super) fn join(
        &mut self,
        context: &Context<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> bool {
        let Phase::Joining(joining) = &self.phase else {
            return false;
        };
        if self.gives_up(context, own) {
            wants.push(Want::Unclaim);
            self.phase = Phase::Withdrawing;
            return false;
        }
        let next = match joining {
            Joining::Claiming => self.claiming(context, own, wants),
            // The claim was removed; start over once the view has settled.
            _ if own.is_none() => Some(Phase::Idle),
            _ if own.is_some_and(|claim| claim.store != context.store) => {
                Some(Phase::Joining(Joining::Claiming))
            }
            Joining::Comparing(number) if context.compared >= *number => {
                // Only what is said from now on counts.
                self.ask_anew();
                self.gathering_since = None;
                self.caught_up = Some(context.compared_at);
                Some(Phase::Joining(Joining::Gathering))
            }
            Joining::Comparing(number) => {
                wants.push(Want::Compare(*number));
                None
            }
            Joining::Gathering => self.gathering(context, own, wants),
            Joining::Announcing => announcing(context, own, wants),
        };
        let changed = next.is_some();
        if let Some(next) = next {
            self.phase = next;
        }
        changed
    }

    /// Whether placement no longer selects this joiner and it has never been ready.
    fn gives_up(&self, context: &Context<'_>, own: Option<&Claim>) -> bool {
        let creator = context.settings.map(|settings| settings.creator) == Some(context.me);
        let quiet = self.is_quiet(context);
        let served = context
            .claims
            .iter()
            .any(|(peer, claim)| *peer != context.me && claim.ever_ready);
        quiet
            && context.may_move
            && (served || !creator)
            && own.is_some_and(|claim| !claim.ever_ready)
    }

    fn claiming(
        &mut self,
        context: &Context<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> Option<Phase> {
        // A ready claim without data means corruption, so no member may count this copy.
        let emptied = !self.open && own.is_some_and(|claim| claim.was_ready);
        let standing = own
            .filter(|claim| claim.store == context.store && claim.state != ClaimState::Leaving)
            .filter(|_| !emptied);
        match standing {
            // A claim becomes ready only after a majority has recorded `was_ready`.
            Some(claim) if claim.state == ClaimState::Ready || context.claim_durable => {
                // Opening earlier could attribute a new store's acknowledgements to the old store.
                if !self.open {
                    self.open = true;
                    wants.push(Want::Open);
                }
                Some(Phase::Joining(Joining::Comparing(context.next_comparison)))
            }
            Some(_) => None,
            // The local registry may be stale: the claim may have been released or evicted.
            None if context.compared == 0 => None,
            // The claim was evicted, and the view is too incomplete to claim again.
            None if own.is_none() && !context.may_move => Some(Phase::Idle),
            None => {
                let was_ready = !emptied
                    && own.is_some_and(|claim| claim.store == context.store && claim.was_ready);
                let ever_ready = own.is_some_and(|claim| claim.ever_ready);
                let claim = Claim {
                    state: ClaimState::Joining,
                    store: context.store,
                    was_ready,
                    ever_ready,
                };
                wants.push(Want::Claim(claim));
                None
            }
        }
    }

    fn gathering(
        &mut self,
        context: &Context<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> Option<Phase> {
        let own = own?;
        let since = *self.gathering_since.get_or_insert(context.now);
        // Wait briefly for all live claimants even with a quorum, since they may reveal a rollback.
        // Dead members are skipped once the view has settled.
        let patient = context.now < since + 2 * context.options.ask_again;
        let awaited = |(peer, claim): (&PeerId, &Claim)| {
            let there = context.live.contains(peer) || !context.may_move;
            *peer != context.me
                && there
                && claim.was_ready
                && !covers(&self.reports, peer, claim, context.durable)
        };
        let pending = patient && context.claims.iter().any(awaited);
        if context.healthy && !pending && self.has_enough(context, own) {
            if own.state == ClaimState::Ready {
                return Some(Phase::Ready);
            }
            if !own.was_ready {
                wants.push(Want::Claim(Claim {
                    was_ready: true,
                    ever_ready: true,
                    ..*own
                }));
            }
            return Some(Phase::Joining(Joining::Announcing));
        }
        if self
            .asked
            .is_none_or(|at| context.now >= at + context.options.ask_again)
        {
            self.asked = Some(context.now);
            let others: Vec<PeerId> = context
                .claims
                .keys()
                .copied()
                .filter(|peer| *peer != context.me)
                .collect();
            if !others.is_empty() {
                wants.push(Want::Ask(others));
            }
        }
        None
    }

    /// Whether this replica is known to have every confirmed write.
    fn has_enough(&self, context: &Context<'_>, own: &Claim) -> bool {
        let Some(settings) = context.settings else {
            return false;
        };
        if active(Mutation::FleetServesAtOnce) {
            return true;
        }
        if !context.claims.values().any(|claim| claim.ever_ready) {
            return settings.creator == context.me && self.others_yield(context);
        }
        let own =
            (own.was_ready && own.store == context.store) || active(Mutation::FleetAsksNobody);
        is_enough(
            context.claims,
            &context.me,
            own,
            settings.least,
            &self.reports,
            context.durable,
        )
    }

    /// After concurrent creations of one name, only the creator whose settings won may be the first
    /// holder, and only once every rival has confirmed that it was not first and has seen those
    /// settings.
    fn others_yield(&self, context: &Context<'_>) -> bool {
        let yields = |report: &Report| !report.was_ready && report.creator == Some(context.me);
        context
            .claims
            .keys()
            .filter(|peer| **peer != context.me)
            .all(|peer| {
                self.reports
                    .get(peer)
                    .is_some_and(|report| report.as_ref().is_none_or(yields))
            })
    }
}

/// Whether this node's disk covers the reports of a read quorum, `ever-ready claims − least + 1`, and so has every confirmed
/// write. A claimant counts only while it has the store on which it was ready.
#[must_use]
pub fn is_enough(
    claims: &BTreeMap<PeerId, Claim>,
    me: &PeerId,
    counts_itself: bool,
    least: u8,
    reports: &BTreeMap<PeerId, Option<Report>>,
    durable: &VersionVector,
) -> bool {
    let others = claims.iter().filter(|(peer, claim)| {
        *peer != me && claim.was_ready && covers(reports, peer, claim, durable)
    });
    others.count() + usize::from(counts_itself) >= read_quorum(claims, least)
}

/// The smallest number of holders that intersects every set of `least` holders, and at least one.
pub(crate) fn read_quorum(claims: &BTreeMap<PeerId, Claim>, least: u8) -> usize {
    let ever = claims.values().filter(|claim| claim.ever_ready).count();
    (ever + 1).saturating_sub(usize::from(least)).max(1)
}

/// Whether the member still has the store it was ready on, and this replica covers it.
fn covers(
    reports: &BTreeMap<PeerId, Option<Report>>,
    peer: &PeerId,
    claim: &Claim,
    durable: &VersionVector,
) -> bool {
    let report = reports.get(peer).and_then(Option::as_ref);
    if active(Mutation::FleetStoreIgnored) {
        return report.is_some_and(|report| durable.dominates(&report.vv));
    }
    report.is_some_and(|report| {
        report.was_ready && report.store == claim.store && durable.dominates(&report.vv)
    })
}

/// Waits for a majority to record `was_ready`, then marks the claim ready.
fn announcing(context: &Context<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> Option<Phase> {
    let own = own?;
    if !own.was_ready {
        // The registry write failed, and other holders may have confirmed more writes since.
        return context
            .claim_durable
            .then_some(Phase::Joining(Joining::Comparing(context.next_comparison)));
    }
    if own.state == ClaimState::Ready {
        return context.healthy.then_some(Phase::Ready);
    }
    if context.claim_durable {
        wants.push(Want::Claim(Claim {
            state: ClaimState::Ready,
            ..*own
        }));
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crdt::DatabaseId;

    use super::super::ClaimOptions;
    use super::*;
    use crate::registry::Settings;
    use crate::{Durability, Moment, StoreId};

    #[test]
    fn a_joiner_whose_registry_refused_that_it_was_ready_compares_anew_and_does_not_wait_for_ever()
    {
        let (me, other, store) = (PeerId::random(), PeerId::random(), StoreId([1; 16]));
        let settings = Settings {
            holders: 2,
            least: 2,
            durability: Durability::Require(2),
            creator: other,
            change: 0,
        };
        let own = Claim {
            state: ClaimState::Joining,
            store,
            was_ready: false,
            ever_ready: false,
        };
        let ready = Claim {
            state: ClaimState::Ready,
            store,
            was_ready: true,
            ever_ready: true,
        };
        let claims = BTreeMap::from([(me, own), (other, ready)]);
        let (live, durable, options) = (
            BTreeSet::from([me, other]),
            VersionVector::default(),
            ClaimOptions::default(),
        );
        for (claim_durable, wanted) in [(false, Vec::new()), (true, vec![Want::Compare(8)])] {
            let mut holding = Holding::new(DatabaseId([1; 32]), true);
            holding.phase = Phase::Joining(Joining::Announcing);
            let wants = holding.step(&Context {
                now: Moment::ZERO,
                me,
                store,
                options: &options,
                settings: Some(&settings),
                holders: 2,
                claims: &claims,
                desired: true,
                live: &live,
                may_move: true,
                may_join: true,
                may_leave: true,
                healthy: true,
                compared: 7,
                compared_at: Moment::ZERO,
                next_comparison: 8,
                claim_durable,
                writing: false,
                yields: false,
                in_use: false,
                durable: &durable,
                frozen: false,
                random: 1,
            });
            // While it is being written there is nothing to do.
            assert_eq!(wants, wanted);
        }
    }
}
