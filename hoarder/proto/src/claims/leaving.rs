//! Hand-off: a holder deletes its copy only after N remaining ready holders have all its writes on disk.

use std::collections::BTreeSet;

use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::{Holding, Inputs, Phase, Want, ready_others};
use crate::Moment;
use crate::limits::MAX_LEAVE_ATTEMPTS;
use crate::registry::{Claim, ClaimState};
use crate::wire::{Cover, CoverAnswer, Purpose, Verdict};

/// A hand-off in progress.
#[derive(Debug)]
pub(super) struct Leaving {
    /// When the current attempt began.
    started: Moment,
    /// A random id that matches responses to this attempt.
    attempt: Option<u64>,
    asked: Moment,
    attempts: u32,
    yes: BTreeSet<PeerId>,
    /// Members that are handing off too.
    going_too: BTreeSet<PeerId>,
}

impl Leaving {
    pub(super) fn new(now: Moment) -> Self {
        Self {
            started: now,
            attempt: None,
            asked: now,
            attempts: 0,
            yes: BTreeSet::new(),
            going_too: BTreeSet::new(),
        }
    }

    pub(super) fn answered(&mut self, from: PeerId, answer: &CoverAnswer) {
        if self.attempt != Some(answer.attempt) && !active(Mutation::FleetReleasesUnasked) {
            return;
        }
        match answer.verdict {
            Verdict::Yes => {
                self.yes.insert(from);
            }
            Verdict::Leaving => {
                self.going_too.insert(from);
            }
            Verdict::NotReady | Verdict::Unknown => {}
        }
    }
}

impl Holding {
    /// Starts the hand-off if a slot is free, and returns whether it did.
    pub(super) fn begin_leaving(&mut self, context: &Inputs<'_>, wants: &mut Vec<Want>) -> bool {
        if context.may_leave {
            wants.push(Want::Freeze);
            self.phase = Phase::Leaving(Leaving::new(context.now));
        } else {
            wants.push(Want::RoomToLeave);
        }
        context.may_leave
    }

    /// A request that asks other holders whether they have every block on this node's disk.
    fn cover(&self, context: &Inputs<'_>, attempt: u64) -> Cover {
        Cover {
            attempt,
            database: self.database,
            purpose: Purpose::HandOver,
            vv: context.durable.clone(),
        }
    }

    /// One step of a hand-off; returns whether the phase changed.
    pub(super) fn leave(
        &mut self,
        context: &Inputs<'_>,
        own: Option<&Claim>,
        wants: &mut Vec<Want>,
    ) -> bool {
        let Phase::Leaving(leaving) = &mut self.phase else {
            return false;
        };
        let needed = if active(Mutation::FleetReleasesAlone) {
            0
        } else {
            usize::from(context.holders)
        };
        let others = ready_others(context);
        // Ignore confirmations from members that have since lost their claims.
        let yes = leaving
            .yes
            .iter()
            .filter(|peer| others.contains(peer))
            .count();
        if yes >= needed && !context.must_stay() {
            if own.is_some() {
                wants.push(Want::Unclaim);
            }
            self.phase = Phase::Unclaiming;
            return true;
        }
        // If two holders leave at once, the one with the lower peer id stays.
        let outranks = leaving.going_too.iter().any(|peer| context.me < *peer);
        let tired = context.now >= leaving.started + context.options.leave_attempt;
        if tired {
            leaving.attempts += 1;
            leaving.started = context.now;
            leaving.attempt = None;
            leaving.yes.clear();
            leaving.going_too.clear();
        }
        let stays = context.desired
            || context.must_stay()
            || outranks
            || others.len() < needed
            || leaving.attempts >= MAX_LEAVE_ATTEMPTS;
        if stays || !context.may_move {
            return self.stay(context, own, wants);
        }
        if let Some(own) = own.filter(|own| own.state != ClaimState::Leaving) {
            wants.push(Want::Claim(Claim {
                state: ClaimState::Leaving,
                ..*own
            }));
            return false;
        }
        let again =
            leaving.attempt.is_none() || context.now >= leaving.asked + context.options.ask_again;
        if context.frozen && again {
            let attempt = *leaving.attempt.get_or_insert(context.random);
            leaving.asked = context.now;
            let missing = others
                .into_iter()
                .filter(|peer| !leaving.yes.contains(peer))
                .collect();
            wants.push(Want::Cover(missing, self.cover(context, attempt)));
        }
        false
    }

    /// Abandons the hand-off. The holder missed writes while frozen, so it joins again.
    fn stay(&mut self, context: &Inputs<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> bool {
        wants.push(Want::Thaw);
        // Restart the quiet time before the next attempt.
        self.undesired = (!context.desired).then_some(context.now);
        self.phase = Phase::Idle;
        if own.is_some() {
            self.begin_joining();
        }
        // End this step: otherwise a holding without a claim would at once try to leave again.
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crdt::{DatabaseId, VersionVector};

    use super::super::{ClaimOptions, Context, Readiness};
    use super::*;
    use crate::registry::Settings;
    use crate::{Durability, StoreId};

    #[test]
    fn unanswered_hand_off_is_abandoned_after_the_attempt_limit() {
        let me = PeerId::random();
        let other = PeerId::random();
        let store = StoreId([1; 16]);
        let settings = Settings {
            holders: 1,
            least: 1,
            durability: Durability::Local,
            creator: me,
            change: 0,
        };
        let own = Claim {
            state: ClaimState::Leaving,
            store,
            was_ready: true,
            ever_ready: true,
        };
        let claims = BTreeMap::from([
            (me, own),
            (
                other,
                Claim {
                    state: ClaimState::Ready,
                    ..own
                },
            ),
        ]);
        let live = BTreeSet::from([me, other]);
        let durable = VersionVector::default();
        let options = ClaimOptions::default();
        let mut holding = Holding::new(DatabaseId([1; 32]), true);
        holding.phase = Phase::Leaving(Leaving::new(Moment::ZERO));
        // The other holder never answers.
        let mut still_leaves = |attempts: u32| {
            holding.step(&Context {
                now: options.leave_attempt * attempts,
                me,
                store,
                options: &options,
                settings: Some(&settings),
                holders: 1,
                claims: &claims,
                desired: false,
                live: &live,
                may_move: true,
                may_join: true,
                may_leave: true,
                healthy: true,
                compared: 0,
                compared_at: Moment::ZERO,
                next_comparison: 1,
                claim_durable: true,
                writing: false,
                yields: false,
                in_use: false,
                durable: &durable,
                frozen: true,
                random: 7,
            });
            holding.readiness() == Readiness::Leaving
        };
        for attempts in 0..MAX_LEAVE_ATTEMPTS {
            assert!(still_leaves(attempts), "{attempts}");
        }
        assert!(!still_leaves(MAX_LEAVE_ATTEMPTS));
    }
}
