//! Schedules the dials to one peer, in rounds of staggered attempts (as in RFC 8305).
//!
//! Each address gets its own dial. libp2p fails a dial of several addresses when the fastest leads to another node, as
//! loopback and container bridge addresses do.

use std::collections::{BTreeSet, VecDeque};

use crdt::Backoff;
use multiaddr::Multiaddr;

use super::Timer;
use super::address::{is_relayed, ranked};
use super::demand::Demand;
use super::failure::DialCause;
use crate::moment::Moment;

/// Head start of an attempt over the next, unless it fails sooner.
const STAGGER: Moment = Moment::from_millis(500);
/// Direct addresses tried before the circuits.
const BEFORE_CIRCUITS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Dialer {
    /// Addresses from the peer itself, a caller or an earlier run.
    known: Vec<Multiaddr>,
    /// Addresses from the latest lookup, kept apart so that a false report cannot displace the others.
    reported: Vec<Multiaddr>,
    /// The circuits through the dedicated relays that are ready.
    pub(super) circuits: Vec<Multiaddr>,
    /// The rest of the current round.
    queue: VecDeque<Multiaddr>,
    pending: BTreeSet<Multiaddr>,
    next_attempt: Moment,
    next_round: Moment,
    rounds: u32,
    /// When the backoff was last reset.
    since: Moment,
    pub(super) demand: Demand,
    /// The last failure of the best address that has failed.
    pub(super) failure: Option<FailedDial>,
}

/// Why a peer could not be reached or used.
#[derive(Debug, Clone)]
pub(super) struct FailedDial {
    /// The address that failed, if the error concerns one.
    pub(super) address: Option<Multiaddr>,
    pub(super) cause: DialCause,
}

impl FailedDial {
    pub(super) fn without_address(cause: &str) -> Self {
        Self {
            address: None,
            cause: DialCause::Other(cause.to_owned()),
        }
    }
}

impl Dialer {
    pub(super) fn known(&self) -> &[Multiaddr] {
        &self.known
    }

    /// The best direct address from the latest source.
    pub(super) fn latest(&self) -> Option<&Multiaddr> {
        self.reported
            .iter()
            .chain(&self.known)
            .find(|it| !is_relayed(it))
    }

    pub(super) fn set_known(&mut self, addresses: Vec<Multiaddr>) {
        self.known = addresses;
        self.reported.clear();
    }

    /// Adds addresses; returns whether any is new.
    pub(super) fn hint(&mut self, addresses: &[Multiaddr]) -> bool {
        let known = ranked(addresses.iter().chain(&self.known));
        let changed = self.any_new(&known);
        self.known = known;
        changed
    }

    /// Records a lookup's result; returns whether any address is new.
    pub(super) fn report(&mut self, addresses: Vec<Multiaddr>) -> bool {
        let changed = self.any_new(&addresses);
        self.reported = addresses;
        changed
    }

    fn any_new(&self, addresses: &[Multiaddr]) -> bool {
        let is_new = |address| !self.known.contains(address) && !self.reported.contains(address);
        addresses.iter().any(is_new)
    }

    /// All addresses in dial order.
    fn plan(&self) -> VecDeque<Multiaddr> {
        let older = self.known.iter().filter(|at| !self.reported.contains(at));
        let all = self.reported.iter().chain(older).cloned();
        let (circuits, mut plan): (Vec<_>, Vec<_>) = all.partition(is_relayed);
        let at = plan.len().min(BEFORE_CIRCUITS);
        plan.splice(at..at, circuits);
        plan.retain(|at| !self.circuits.contains(at));
        let at = plan.len().min(1);
        plan.splice(at..at, self.circuits.iter().cloned());
        plan.into()
    }

    pub(super) fn is_active(&self) -> bool {
        !self.queue.is_empty() || !self.pending.is_empty()
    }

    /// Whether the first round since the backoff was reset includes this address, and has not made any attempt yet.
    pub(super) fn is_about_to_try(&self, address: &Multiaddr) -> bool {
        self.rounds <= 1 && self.queue.contains(address) && self.queue == self.plan()
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn next_attempt(&self) -> Moment {
        self.next_attempt
    }

    /// When the next round may start; `None` during a round.
    pub(super) fn next_round(&self) -> Option<Moment> {
        self.queue.is_empty().then_some(self.next_round)
    }

    /// As [`Self::next_round`], but sooner if there is demand and no dial is pending. A round skips the addresses that are being dialled.
    pub(super) fn next_round_on_demand(&self, gap: Moment) -> Option<Moment> {
        let regular = self.next_round()?;
        Some(if self.pending.is_empty() {
            self.demand.advance(regular, gap)
        } else {
            regular
        })
    }

    /// Starts a round whose first attempt is at `at`.
    pub(super) fn start(&mut self, at: Moment) {
        self.queue = self.plan();
        self.demand.met(at);
        self.next_attempt = at;
    }

    /// Schedules the next round.
    pub(super) fn back_off(&mut self, backoff: Backoff, from: Moment) {
        self.next_round = from + backoff.after(self.rounds);
        self.rounds = self.rounds.saturating_add(1);
    }

    /// Resets the backoff and allows a round at `at`.
    pub(super) fn reset(&mut self, at: Moment) {
        self.rounds = 0;
        self.next_round = at;
        self.since = at;
    }

    /// Drops the pending dials and the backoff after a network change. Unlike [`Self::reset`], it keeps [`Self::absence`].
    pub(super) fn restart(&mut self, now: Moment) {
        self.queue.clear();
        self.pending.clear();
        self.rounds = 0;
        self.next_round = now;
    }

    /// Dials an address that has just become usable, and ends the backoff.
    pub(super) fn try_first(&mut self, address: Multiaddr, at: Moment) {
        self.queue.retain(|it| *it != address);
        self.queue.push_front(address);
        self.rounds = 0;
        self.next_round = at;
        self.next_attempt = at;
    }

    /// How long the peer has been missing.
    pub(super) fn absence(&self, now: Moment) -> Moment {
        now.saturating_sub(self.since)
    }

    pub(super) fn stop(&mut self) {
        self.queue.clear();
    }

    /// The address to dial now.
    pub(super) fn attempt(&mut self, direct_only: bool, timer: &mut Timer) -> Option<Multiaddr> {
        self.queue
            .retain(|at| !(self.pending.contains(at) || direct_only && is_relayed(at)));
        if self.queue.is_empty() || !timer.is_due(self.next_attempt) {
            return None;
        }
        let address = self.queue.pop_front()?;
        self.pending.insert(address.clone());
        self.next_attempt = timer.now + STAGGER;
        timer.wake_at(self.next_attempt);
        Some(address)
    }

    pub(super) fn succeeded(&mut self, address: &Multiaddr) {
        self.pending.remove(address);
    }

    pub(super) fn failed(&mut self, address: Multiaddr, cause: String, now: Moment) {
        self.pending.remove(&address);
        self.next_attempt = self.next_attempt.min(now);
        let plan = self.plan();
        let rank = |address| plan.iter().take_while(|at| *at != address).count();
        if !matches!(&self.failure, Some(FailedDial { address: Some(best), .. }) if rank(best) < rank(&address))
        {
            self.failure = Some(FailedDial {
                address: Some(address),
                cause: DialCause::Other(cause),
            });
        }
    }
}
