//! Keeps guests, or one subscriber, from occupying every slot for inbound requests.
//!
//! **The rule.** Guests get at most half of the slots, each guest only a few, and each subscriber a quarter. Any node can connect as a guest
//! and leave its requests unfinished. A subscriber cannot sync, and a removal does not arrive, until a request is served.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

/// Maximum concurrent inbound requests for each version of the protocol.
pub const MAX_SERVED: usize = 64;
const MAX_GUEST_SLOTS: usize = MAX_SERVED / 2;
/// More than one, because a new node may redeem several tickets at once.
const MAX_SLOTS_PER_GUEST: usize = 8;
/// A subscriber sends one request for each database that the two share.
const MAX_SLOTS_PER_SUBSCRIBER: usize = MAX_SERVED / 4;

/// The number of each peer's requests in progress.
#[derive(Debug)]
pub struct Slots {
    taken: BTreeMap<PeerId, usize>,
    total: usize,
    per_peer: usize,
}

impl Slots {
    /// The slots of the guests.
    pub fn of_guests() -> Self {
        Self {
            taken: BTreeMap::new(),
            total: MAX_GUEST_SLOTS,
            per_peer: MAX_SLOTS_PER_GUEST,
        }
    }

    /// The slots of all other peers.
    pub fn of_subscribers() -> Self {
        Self {
            taken: BTreeMap::new(),
            total: MAX_SERVED,
            per_peer: MAX_SLOTS_PER_SUBSCRIBER,
        }
    }

    /// Takes a slot if the rule allows it. Otherwise the request is dropped, and the peer retries.
    pub fn take(&mut self, peer: PeerId) -> bool {
        let is_free = self.taken.values().sum::<usize>() < self.total
            && self.taken.get(&peer).is_none_or(|it| *it < self.per_peer);
        if is_free {
            *self.taken.entry(peer).or_default() += 1;
        }
        is_free
    }

    /// Undoes a successful [`Self::take`].
    pub fn release(&mut self, peer: PeerId) {
        if let Some(count @ 2..) = self.taken.remove(&peer) {
            self.taken.insert(peer, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[test]
    fn guests_get_few_slots_each_and_half_of_them_together() {
        let mut slots = Slots::of_guests();
        let mut take_all = |guest| {
            (0..MAX_SERVED)
                .filter(|_| slots.take(member(guest)))
                .count()
        };
        assert_eq!([1, 2, 3, 4, 5].map(&mut take_all), [8, 8, 8, 8, 0]);
        slots.release(member(1));
        assert!(slots.take(member(5)) && !slots.take(member(1)));
        slots.release(member(5));
        assert!(!slots.taken.contains_key(&member(5)));
    }
}
