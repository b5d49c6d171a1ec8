//! The claim state machine: how one node joins, holds and hands off one database.
//!
//! A claim is a member's own statement about its copy. The database's configuration says whether that copy counts; see
//! `docs/design/voters.md`.
//!
//! **Becoming ready.** A joiner stores its claim on a majority of the members, *then* syncs the registry with at least half of them, and
//! *then* catches up with a read quorum. It counts itself in that quorum only if it still has every write that it acknowledged. A learner
//! then waits to become a voter.
//!
//! **Leaving.** A holder that no longer votes deletes its copy once N other holders have all its writes.
//!
//! **Without agreement** on the voters, as during an upgrade and in [`Holding::step`], every claimant that was ever ready votes. A joiner's
//! first ready claim then counts only once a majority has stored it, and every holder has seen it or the holders' registry leases have
//! expired.

mod joining;
mod leaving;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::mutation::{Mutation, active};
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use crate::limits::QUIET_TIME;
use crate::registry::{Claim, ClaimState, Configuration, Holders, Settings};
use crate::wire::{Cover, CoverAnswer, Report, Verdict};
use crate::{Moment, StoreId};

#[doc(hidden)]
pub use crate::legacy::Eviction;
use joining::Joining;
pub use joining::is_enough;
use leaving::Leaving;

/// Timeouts of the claim protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimOptions {
    /// How long a holder that placement no longer selects keeps its copy before it hands off.
    pub quiet_time: Duration,
    /// Timeout of one hand-off attempt.
    pub leave_attempt: Duration,
    /// Retry interval for unanswered requests between members.
    pub ask_again: Duration,
    /// How long a dead member keeps its claims. While a write quorum remains, its replacement also waits this long.
    pub dead_claim_grace: Duration,
}

impl Default for ClaimOptions {
    fn default() -> Self {
        Self {
            quiet_time: QUIET_TIME,
            leave_attempt: crate::limits::LEAVE_ATTEMPT,
            ask_again: crate::limits::ASK_AGAIN,
            dead_claim_grace: crate::limits::DEAD_CLAIM_GRACE,
        }
    }
}

/// The inputs of [`Holding::step`].
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts, each named"
)]
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// The time.
    pub now: Moment,
    /// This node.
    pub me: PeerId,
    /// This node's store.
    pub store: StoreId,
    /// Timeouts of the claim protocol.
    pub options: &'a ClaimOptions,
    /// The database's settings; `None` once it was dropped.
    pub settings: Option<&'a Settings>,
    /// The holder count N in force at this node.
    pub holders: u8,
    /// The claims to the database.
    pub claims: &'a BTreeMap<PeerId, Claim>,
    /// This node is among the desired holders.
    pub desired: bool,
    /// The live members.
    pub live: &'a BTreeSet<PeerId>,
    /// Databases may move: the membership has settled, at least half of the members are live, and the registry is synced.
    pub may_move: bool,
    /// This node may begin to join one more database.
    pub may_join: bool,
    /// This node may start another hand-off.
    pub may_leave: bool,
    /// This node is fit to serve: for example, it is not isolated and no other process uses its identity.
    pub healthy: bool,
    /// The number of the last completed registry sync with at least half of the members.
    pub compared: u64,
    /// When that sync began.
    pub compared_at: Moment,
    /// The number of the next registry sync.
    pub next_comparison: u64,
    /// This node's current claim is on a majority of the members and may take effect.
    pub claim_durable: bool,
    /// A write or removal of this node's claim is in progress.
    pub writing: bool,
    /// Another surplus holder hands off its copy before this node does.
    pub yields: bool,
    /// This node is executing calls on the database.
    pub in_use: bool,
    /// The version vector on this node's disk.
    pub durable: &'a VersionVector,
    /// Merging has stopped, and all merged blocks are on disk.
    pub frozen: bool,
    /// A random number.
    pub random: u64,
}

/// A [`Context`] with the database's voters.
struct Inputs<'a> {
    context: &'a Context<'a>,
    voters: Holders<'a>,
    /// The members do not run the agreement on voters, so a joiner becomes a voter through its own claim.
    promotes_itself: bool,
    /// Members that are not live may still turn out to be up, because this node has not finished probing them.
    is_searching: bool,
}

impl<'a> std::ops::Deref for Inputs<'a> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        self.context
    }
}

impl Inputs<'_> {
    fn is_agreed(&self) -> bool {
        self.voters.configuration.is_agreed()
    }

    /// Whether the members have agreed on this node as a voter, so that it must keep a copy.
    fn must_stay(&self) -> bool {
        self.is_agreed() && self.voters.configuration.is_voter(&self.me)
    }

    /// Whether the members have agreed on this node as a current voter, so that it serves calls.
    fn is_promoted(&self) -> bool {
        self.is_agreed() && self.voters.configuration.current.contains(&self.me)
    }
}

/// An action that a holding requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Want {
    /// Open the database, creating it if necessary.
    Open,
    /// Write this node's claim.
    Claim(Claim),
    /// Remove this node's claim.
    Unclaim,
    /// Sync the registry with at least half of the members, in the round with this number or a later one.
    Compare(u64),
    /// Request reports from these members.
    Ask(Vec<PeerId>),
    /// Ask these members whether they have a version vector on disk.
    Cover(Vec<PeerId>, Cover),
    /// Stop accepting writes and merging blocks, and report when everything is on disk.
    Freeze,
    /// Resume accepting writes and merging blocks.
    Thaw,
    /// Delete the data.
    Destroy,
    /// Step again when a join slot is free.
    RoomToJoin,
    /// Step again when a hand-off slot is free.
    RoomToLeave,
}

#[derive(Debug)]
enum Phase {
    /// The node has no claim, and no transition is in progress.
    Idle,
    /// The node is writing its claim or catching up, and is not ready.
    Joining(Joining),
    /// Serving.
    Ready,
    /// Handing off, with or without a claim.
    Leaving(Leaving),
    /// The claim is being removed; the data is deleted afterwards.
    Unclaiming,
    /// The joiner has given up, and its claim is being removed. Any data is handed off afterwards.
    Withdrawing,
    /// The data are being deleted.
    Destroying,
}

/// Whether this node can serve a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    /// The node has no copy, or was never ready on this store.
    None,
    /// The node was ready on this store and must catch up again.
    Stale,
    /// A ready holder.
    Ready,
    /// The holder is handing the database off.
    Leaving,
}

/// The state of one database at this node.
#[derive(Debug)]
pub struct Holding {
    database: DatabaseId,
    phase: Phase,
    /// This node has a copy of the database.
    open: bool,
    undesired: Option<Moment>,
    /// The other members' reports since the phase that requested them began.
    reports: BTreeMap<PeerId, Option<Report>>,
    asked: Option<Moment>,
    generation: u64,
    gathering_since: Option<Moment>,
    /// When the registry sync began on which the current readiness is based.
    caught_up: Option<Moment>,
    /// At the last step, this node's claim was ready on its current store.
    was_ready: bool,
    /// At the last step, this ready holder was only completing its calls.
    going: bool,
}

impl Holding {
    /// Creates an idle holding; `has_data` says whether the node has a copy.
    #[must_use]
    pub fn new(database: DatabaseId, has_data: bool) -> Self {
        Self {
            database,
            phase: Phase::Idle,
            open: has_data,
            undesired: None,
            reports: BTreeMap::new(),
            asked: None,
            generation: 0,
            gathering_since: None,
            caught_up: None,
            was_ready: false,
            going: false,
        }
    }

    /// This node's readiness for the database.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        match self.phase {
            Phase::Ready => Readiness::Ready,
            Phase::Leaving(_) | Phase::Unclaiming | Phase::Destroying => Readiness::Leaving,
            Phase::Joining(_) if self.was_ready => Readiness::Stale,
            Phase::Joining(_) | Phase::Idle | Phase::Withdrawing => Readiness::None,
        }
    }

    /// A counter that changes when a catch-up starts, invalidating earlier requests.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// A time such that this node has every write that was confirmed before it; `None` unless this node is a ready holder.
    #[must_use]
    pub fn caught_up(&self) -> Option<Moment> {
        self.caught_up
            .filter(|_| matches!(self.phase, Phase::Ready))
    }

    /// Whether this ready holder only completes its running calls. New calls must go to other holders.
    #[must_use]
    pub fn is_going(&self) -> bool {
        self.going
    }

    /// Whether the joiner has caught up, and waits to become a voter.
    pub(crate) fn has_caught_up(&self) -> bool {
        matches!(self.phase, Phase::Joining(Joining::Announcing))
    }

    /// Whether the node is joining.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining(_))
    }

    /// Whether the holding is waiting for its claim to take effect.
    #[must_use]
    pub fn awaits_claim(&self) -> bool {
        matches!(
            self.phase,
            Phase::Joining(Joining::Claiming | Joining::Announcing)
        )
    }

    /// A description of the event for which a joining or leaving holder is waiting.
    pub(crate) fn waiting_for(&self) -> Option<&'static str> {
        match self.phase {
            Phase::Joining(Joining::Claiming) => {
                Some("a majority of the members to store this node's claim")
            }
            Phase::Joining(Joining::Comparing(_)) => {
                Some("this node to sync the registry with half of the members")
            }
            Phase::Joining(Joining::Gathering) => {
                Some("this node to catch up with the other holders")
            }
            Phase::Joining(Joining::Announcing) => {
                Some("the members to agree that this node is a holder")
            }
            Phase::Leaving(_) => Some("the other holders to confirm this node's hand-off"),
            _ => None,
        }
    }

    /// Repeats outstanding requests at the next step.
    pub(crate) fn retry(&mut self) {
        self.asked = None;
    }

    /// Whether completing registry sync number `done` unblocks the holding.
    #[must_use]
    pub fn awaits_comparison(&self, done: u64) -> bool {
        matches!(self.phase, Phase::Joining(Joining::Comparing(number)) if number <= done)
    }

    /// Whether the node has no copy and no transition in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle) && !self.open
    }

    /// Whether the node has a copy that is not being deleted.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.open && !matches!(self.phase, Phase::Destroying)
    }

    /// Restarts the catch-up after a process pause or a store rollback.
    pub fn lost(&mut self) {
        if matches!(self.phase, Phase::Ready | Phase::Joining(_)) {
            self.begin_joining();
        }
    }

    /// Records a member's report. The caller must discard responses to requests from an earlier phase.
    pub fn report(&mut self, from: PeerId, report: Option<Report>) {
        if matches!(self.phase, Phase::Joining(_)) {
            self.reports.insert(from, report);
        }
    }

    /// Records a member's response to this node's hand-off request.
    pub fn covered(&mut self, from: PeerId, answer: &CoverAnswer) {
        if let Phase::Leaving(leaving) = &mut self.phase {
            leaving.answered(from, answer);
        }
    }

    /// Records that the local copy was deleted.
    pub fn destroyed(&mut self) {
        self.open = false;
        self.phase = Phase::Idle;
    }

    /// The verdict on another member's hand-off request; `None` while this node may still catch up and confirm it.
    #[must_use]
    pub fn judge(&self, asked: &VersionVector, durable: &VersionVector) -> Option<Verdict> {
        match self.readiness() {
            Readiness::Ready if durable.dominates(asked) || active(Mutation::FleetYesToAll) => {
                Some(Verdict::Yes)
            }
            Readiness::Ready => None,
            Readiness::Leaving => Some(Verdict::Leaving),
            Readiness::Stale => Some(Verdict::NotReady),
            Readiness::None => Some(if self.open {
                Verdict::NotReady
            } else {
                Verdict::Unknown
            }),
        }
    }

    /// Advances the state machine. Call it whenever the context may have changed; extra calls are harmless.
    pub fn step(&mut self, context: &Context<'_>) -> Vec<Want> {
        let least = context.settings.map_or(1, |it| it.least);
        self.step_under(
            context,
            &Configuration::derived(context.claims, least),
            true,
            !context.may_move,
        )
    }

    /// As [`Self::step`], with the voters of `configuration`.
    pub(crate) fn step_under(
        &mut self,
        context: &Context<'_>,
        configuration: &Configuration,
        promotes_itself: bool,
        is_searching: bool,
    ) -> Vec<Want> {
        let claims = context.claims;
        let context = &Inputs {
            context,
            voters: Holders {
                configuration,
                claims,
            },
            promotes_itself,
            is_searching,
        };
        let mut wants = Vec::new();
        let own = context.claims.get(&context.me);
        self.was_ready =
            self.open && own.is_some_and(|claim| claim.store == context.store && claim.was_ready);
        if context.desired {
            self.undesired = None;
        } else {
            self.undesired.get_or_insert(context.now);
        }
        // Each pass may change the phase once; no phase is left twice.
        for _ in 0..4 {
            if !self.pass(context, own, &mut wants) {
                break;
            }
        }
        wants
    }

    /// Runs the current phase once, and returns whether another pass is needed because the phase has changed.
    fn pass(&mut self, context: &Inputs<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> bool {
        self.going = false;
        if context.settings.is_none() {
            return self.dropped(own, wants);
        }
        match &mut self.phase {
            Phase::Idle => self.idle(context, own, wants),
            Phase::Joining(_) => self.join(context, own, wants),
            Phase::Ready => self.serve(context, own, wants),
            Phase::Leaving(_) => self.leave(context, own, wants),
            // Retry a failed registry write, but do not repeat one in progress.
            Phase::Unclaiming | Phase::Withdrawing if own.is_some() => {
                wants.push(Want::Unclaim);
                false
            }
            // Deleting first would leave a claim without data after a crash.
            Phase::Unclaiming if context.writing => false,
            Phase::Unclaiming => {
                self.phase = Phase::Destroying;
                wants.push(Want::Destroy);
                false
            }
            Phase::Withdrawing if own.is_none() => {
                self.phase = Phase::Idle;
                true
            }
            Phase::Withdrawing | Phase::Destroying => false,
        }
    }

    /// Requests the removal of the claim and the data of a dropped database.
    fn dropped(&mut self, own: Option<&Claim>, wants: &mut Vec<Want>) -> bool {
        if own.is_some() {
            wants.push(Want::Unclaim);
        }
        if self.open && !matches!(self.phase, Phase::Destroying) {
            self.phase = Phase::Destroying;
            wants.push(Want::Destroy);
        } else if !self.open {
            self.phase = Phase::Idle;
        }
        false
    }

    fn idle(&mut self, context: &Inputs<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> bool {
        // Always resume an existing claim, because only a ready holder may release it.
        if own.is_some() {
            self.begin_joining();
            return true;
        }
        if !context.may_move {
            return false;
        }
        if context.must_stay() {
            self.begin_joining();
            return true;
        }
        if !context.is_agreed() && !context.promotes_itself {
            return false;
        }
        let served = !context.voters.configuration.current.peers.is_empty();
        let creator = context.settings.map(|settings| settings.creator) == Some(context.me);
        if (context.desired && served) || (creator && !served) {
            if context.may_join {
                self.begin_joining();
            } else {
                wants.push(Want::RoomToJoin);
            }
            return context.may_join;
        }
        let taken_over = ready_others(context).len() >= usize::from(context.holders);
        self.open && served && taken_over && self.begin_leaving(context, wants)
    }

    /// Whether no quorum depends on this node, and placement has not selected it for the whole quiet time.
    fn is_surplus(&self, context: &Inputs<'_>) -> bool {
        context.may_move
            && !context.must_stay()
            && self
                .undesired
                .is_some_and(|since| context.now >= since + context.options.quiet_time)
    }

    fn begin_joining(&mut self) {
        self.phase = Phase::Joining(Joining::Claiming);
        self.going = false;
        self.ask_anew();
    }

    /// Discards the reports after a claim changed. Removing a claim shrinks the read quorum, which older reports could wrongly
    /// satisfy.
    pub fn ask_anew(&mut self) {
        self.reports.clear();
        self.asked = None;
        self.generation += 1;
    }

    fn serve(&mut self, context: &Inputs<'_>, own: Option<&Claim>, wants: &mut Vec<Want>) -> bool {
        let standing = own
            .is_some_and(|claim| claim.state == ClaimState::Ready && claim.store == context.store);
        if !standing || !context.healthy {
            // The claim was evicted or overwritten, or this node was isolated: catch up before
            // serving.
            self.phase = Phase::Idle;
            if own.is_some() {
                self.begin_joining();
            }
            return true;
        }
        let leaves = self.is_surplus(context) && is_next_to_leave(context);
        self.going = if context.is_agreed() {
            !context.is_promoted()
        } else {
            leaves && context.may_leave
        };
        leaves && !context.in_use && self.begin_leaving(context, wants)
    }
}

/// Whether this node may leave: at least N other holders serve. Without agreement on voters, holders also leave one at a time.
fn is_next_to_leave(context: &Inputs<'_>) -> bool {
    let leaving = context
        .claims
        .iter()
        .any(|(peer, claim)| *peer != context.me && claim.state == ClaimState::Leaving);
    (context.is_agreed() || !(leaving || context.yields))
        && ready_others(context).len() >= usize::from(context.holders)
}

/// The other live members that serve.
fn ready_others(context: &Inputs<'_>) -> Vec<PeerId> {
    let others = context
        .claims
        .keys()
        .copied()
        .filter(|peer| *peer != context.me);
    others
        .filter(|peer| context.voters.serves(peer) && context.live.contains(peer))
        .collect()
}
