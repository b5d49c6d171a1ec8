//! Per-peer token bucket. Excess work is delayed, never rejected permanently.

use std::collections::BTreeMap;
use std::time::Duration;

use libp2p_identity::PeerId;

use super::Moment;
use crate::limits::replication::{MAX_CREDIT_DELAY, MAX_REMEMBERED_PEERS};

/// A bucket's capacity and refill rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rate {
    /// The bucket's capacity, in tokens.
    pub(super) burst: u64,
    /// Tokens added per second.
    pub(super) per_second: u64,
}

/// A bucket's state (GCRA): the time at which it will be full again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Bucket(Moment);

impl Bucket {
    /// Takes tokens, going into debt if needed, and returns the time to repay it. The cap of
    /// [`MAX_CREDIT_DELAY`] keeps a few peers from stalling the rest.
    fn spend(&mut self, amount: u64, rate: Rate, now: Moment) -> Duration {
        let all = now + rate.time(rate.burst);
        self.0 = (self.0.max(now) + rate.time(amount)).min(all + MAX_CREDIT_DELAY);
        self.0.saturating_sub(all)
    }

    fn has(self, amount: u64, rate: Rate, now: Moment) -> bool {
        self.0.max(now) + rate.time(amount) <= now + rate.time(rate.burst)
    }
}

impl Rate {
    fn time(self, amount: u64) -> Duration {
        Duration::from_nanos(amount.saturating_mul(1_000_000_000 / self.per_second.max(1)))
    }
}

/// One bucket per peer and a global one, because identities are free to create.
#[derive(Debug)]
pub(super) struct Budget {
    each: Rate,
    all: Rate,
    spent: BTreeMap<PeerId, Bucket>,
    spent_by_all: Bucket,
}

impl Budget {
    pub(super) fn new(each: Rate, all: Rate) -> Self {
        Self {
            each,
            all,
            spent: BTreeMap::new(),
            spent_by_all: Bucket::default(),
        }
    }

    /// Takes tokens if both the peer's and the global bucket have them.
    pub(super) fn allows(&mut self, peer: PeerId, amount: u64, now: Moment) -> bool {
        let each = self.each;
        let all = self.all;
        let spent = self.bucket_of(peer, now);
        if !spent.has(amount, each, now) || !self.spent_by_all.has(amount, all, now) {
            return false;
        }
        self.charge(peer, amount, now);
        true
    }

    /// Charges only the peer's bucket and returns the time to repay any debt.
    pub(super) fn charge_peer(&mut self, peer: PeerId, amount: u64, now: Moment) -> Duration {
        let each = self.each;
        self.bucket_of(peer, now).spend(amount, each, now)
    }

    /// Takes tokens if the global bucket has them.
    pub(super) fn allows_global(&mut self, amount: u64, now: Moment) -> bool {
        let allowed = self.spent_by_all.has(amount, self.all, now);
        if allowed {
            self.spent_by_all.spend(amount, self.all, now);
        }
        allowed
    }

    /// Charges both buckets and returns the time to repay any debt.
    pub(super) fn charge(&mut self, peer: PeerId, amount: u64, now: Moment) -> Duration {
        let own = self.charge_peer(peer, amount, now);
        own.max(self.spent_by_all.spend(amount, self.all, now))
    }

    /// The peer's bucket. Full buckets are not kept; at the limit, the fullest is evicted.
    fn bucket_of(&mut self, peer: PeerId, now: Moment) -> &mut Bucket {
        if !self.spent.contains_key(&peer) && self.spent.len() >= MAX_REMEMBERED_PEERS {
            self.spent.retain(|_, spent| spent.0 > now);
            if self.spent.len() >= MAX_REMEMBERED_PEERS {
                let least = self
                    .spent
                    .iter()
                    .min_by_key(|(_, spent)| spent.0)
                    .map(|(peer, _)| *peer);
                least.map(|peer| self.spent.remove(&peer));
            }
        }
        self.spent.entry(peer).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EACH: Rate = Rate {
        burst: 10,
        per_second: 2,
    };
    const ALL: Rate = Rate {
        burst: 30,
        per_second: 4,
    };

    fn seconds(n: u64) -> Moment {
        Moment::from_secs(n)
    }

    #[test]
    fn bucket_allows_a_burst_then_a_steady_rate() {
        let mut budget = Budget::new(EACH, ALL);
        let peer = PeerId::random();
        let now = seconds(100);
        assert_eq!((0..20).filter(|_| budget.allows(peer, 1, now)).count(), 10);
        assert_eq!(
            (0..20)
                .filter(|_| budget.allows(peer, 1, now + seconds(3)))
                .count(),
            6
        );
        assert_eq!(
            (0..20)
                .filter(|_| budget.allows(peer, 1, now + seconds(60)))
                .count(),
            10,
            "never more than the burst"
        );
    }

    #[test]
    fn identities_share_the_global_bucket() {
        let mut budget = Budget::new(EACH, ALL);
        let allowed = |budget: &mut Budget, now| {
            (0..100)
                .filter(|_| budget.allows(PeerId::random(), 1, now))
                .count()
        };
        assert_eq!(allowed(&mut budget, seconds(1)), 30);
        assert_eq!(allowed(&mut budget, seconds(2)), 4);
    }

    #[test]
    fn debt_becomes_a_delay() {
        let mut budget = Budget::new(EACH, ALL);
        let peer = PeerId::random();
        assert_eq!(budget.charge(peer, 10, seconds(1)), Duration::ZERO);
        assert_eq!(budget.charge(peer, 6, seconds(1)), seconds(3));
        assert_eq!(budget.charge(peer, 0, seconds(3)), seconds(1));
        // Another one pays for itself only, as long as there is enough for all.
        assert_eq!(
            budget.charge(PeerId::random(), 10, seconds(3)),
            Duration::ZERO
        );
        assert_eq!(
            budget.charge(PeerId::random(), 10, seconds(3)),
            Duration::ZERO
        );
        assert!(budget.charge(PeerId::random(), 8, seconds(3)) > Duration::ZERO);
        // However much was overdrawn, by however many.
        for _ in 0..100 {
            budget.charge(PeerId::random(), 1_000, seconds(3));
        }
        assert_eq!(budget.charge(peer, 0, seconds(3)), MAX_CREDIT_DELAY);
        assert_eq!(
            budget.charge(peer, 0, seconds(3) + MAX_CREDIT_DELAY),
            Duration::ZERO
        );
    }

    #[test]
    fn eviction_keeps_the_largest_debts() {
        let mut budget = Budget::new(
            EACH,
            Rate {
                burst: 1 << 30,
                per_second: 1 << 30,
            },
        );
        let debtor = PeerId::random();
        budget.charge(debtor, 100, seconds(1));
        for _ in 0..3 * MAX_REMEMBERED_PEERS {
            budget.charge(PeerId::random(), 1, seconds(1));
        }
        assert_eq!(budget.spent.len(), MAX_REMEMBERED_PEERS);
        assert!(!budget.allows(debtor, 1, seconds(2)));
    }
}
