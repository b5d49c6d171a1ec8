//! Joining: the phases from writing a claim to becoming a ready holder.

use std::collections::BTreeMap;

use crdt::VersionVector;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::{Holding, Inputs, Phase, Want, is_next_to_leave};
use crate::registry::{Claim, ClaimState, Configuration, Holders};
use crate::wire::Report;

/// A joiner's progress. The stages run strictly in order.
#[derive(Debug)]
pub(super) enum Joining {
    /// Waiting for a majority to store the claim.
    Claiming,
    /// Waiting for a registry sync with at least this round number.
    Comparing(u64),
    /// Waiting to merge the writes that a read quorum has reported.
    Gathering,
    /// Caught up, and waiting to become a voter.
    Announcing,
}

impl Holding {
    /// Runs a joiner's current stage once, and returns whether the phase or stage has changed.
    pub(super) fn join(
        &mut self,
        context: &Inputs<'_>,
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
        if context.is_agreed()
            && self.was_ready
            && self.is_surplus(context)
            && is_next_to_leave(context)
        {
            return self.begin_leaving(context, wants);
        }
        let next = match joining {
            Joining::Claiming => self.claiming(context, own, wants),
            // The claim was removed; start over once the view has settled.
            _ if own.is_none() => Some(Phase::Idle),
            _ if own.is_some_and(|claim| claim.store != context.store) => {
                Some(Phase::Joining(Joining::Claiming))
            }
            Joining::Comparing(number) if context.compared >= *number => {
                // Only reports that are requested after the registry sync count.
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

    /// Whether placement no longer selects this joiner and it has nothing to hand off.
    fn gives_up(&self, context: &Inputs<'_>, own: Option<&Claim>) -> bool {
        let creator = context.settings.map(|settings| settings.creator) == Some(context.me);
        let served = !context.voters.configuration.current.peers.is_empty();
        let is_empty = |claim: &Claim| {
            if context.is_agreed() {
                !self.was_ready
            } else {
                !claim.ever_ready
            }
        };
        self.is_surplus(context) && (served || !creator) && own.is_some_and(is_empty)
    }

    fn claiming(
        &mut self,
        context: &Inputs<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> Option<Phase> {
        // A ready claim without data means corruption, so no member may count this copy.
        let emptied = !self.open && own.is_some_and(|claim| claim.was_ready);
        let standing = own
            .filter(|claim| claim.store == context.store && claim.state != ClaimState::Leaving)
            .filter(|_| !emptied);
        match standing {
            // A copy catches up only after a majority has recorded its claim.
            Some(claim) if claim.was_ready || context.claim_durable => {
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
                // One of the database's first voters may have served before a majority had stored its ready claim.
                let ever_ready = own.is_some_and(|claim| claim.ever_ready || context.must_stay());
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
        context: &Inputs<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> Option<Phase> {
        let own = own?;
        let since = *self.gathering_since.get_or_insert(context.now);
        // Even with a quorum, wait briefly for every voter that may be up, since any of them may reveal a rollback of this store.
        let patient = context.now < since + 2 * context.options.ask_again;
        let awaited = |(peer, claim): (&PeerId, &Claim)| {
            let there = context.live.contains(peer) || context.is_searching;
            *peer != context.me
                && there
                && claim.was_ready
                && context.voters.configuration.is_voter(peer)
                && !context
                    .voters
                    .is_merged(peer, &self.reports, context.durable)
        };
        let pending = patient && context.claims.iter().any(awaited);
        if context.healthy && !pending && self.has_enough(context, own) {
            if own.state == ClaimState::Ready {
                return Some(Phase::Ready);
            }
            if !own.was_ready {
                let state = if context.is_promoted() {
                    ClaimState::Ready
                } else {
                    own.state
                };
                wants.push(Want::Claim(Claim {
                    state,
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
    fn has_enough(&self, context: &Inputs<'_>, own: &Claim) -> bool {
        let Some(settings) = context.settings else {
            return false;
        };
        if active(Mutation::FleetServesAtOnce) {
            return true;
        }
        let voters = context.voters;
        if voters.configuration.current.peers.is_empty() {
            return context.promotes_itself
                && settings.creator == context.me
                && self.others_yield(context);
        }
        voters.configuration.is_read_quorum(|peer| {
            if *peer == context.me {
                (voters.is_intact(peer) && own.store == context.store)
                    || active(Mutation::FleetAsksNobody)
            } else {
                voters.has_not_started(peer)
                    || voters.is_merged(peer, &self.reports, context.durable)
            }
        })
    }

    /// Whether this node may become the first holder. After concurrent creations of one name, only the creator whose settings won may do
    /// so, and only once every other claimant has reported that it has no copy, or that it was never ready and has seen those settings.
    fn others_yield(&self, context: &Inputs<'_>) -> bool {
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
    let configuration = &Configuration::derived(claims, least);
    let voters = Holders {
        configuration,
        claims,
    };
    let others = configuration
        .current
        .count(|peer| peer != me && voters.is_merged(peer, reports, durable));
    others + usize::from(counts_itself) >= configuration.current.read()
}

/// Marks the claim ready once this node is a voter.
fn announcing(context: &Inputs<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> Option<Phase> {
    let own = own?;
    if !own.was_ready {
        // The registry write failed, and other holders may have confirmed more writes since.
        let is_requested = wants.iter().any(|want| matches!(want, Want::Claim(_)));
        return (context.claim_durable && !is_requested)
            .then_some(Phase::Joining(Joining::Comparing(context.next_comparison)));
    }
    if own.state == ClaimState::Ready {
        return context.healthy.then_some(Phase::Ready);
    }
    if context.is_promoted() || (context.promotes_itself && context.claim_durable) {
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
        let me = PeerId::random();
        let other = PeerId::random();
        let store = StoreId([1; 16]);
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
        let live = BTreeSet::from([me, other]);
        let durable = VersionVector::default();
        let options = ClaimOptions::default();
        for (claim_durable, wanted) in [(false, Vec::new()), (true, vec![Want::Compare(8)])] {
            let mut holding = Holding::new(DatabaseId([1; 32]), true);
            holding.phase = Phase::Joining(Joining::Announcing);
            let wants = holding.step(&super::super::Context {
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
