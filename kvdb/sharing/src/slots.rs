//! Keeps guests from occupying every slot for inbound requests.
//!
//! **The rule.** Guests get at most half of the slots, and each guest only a few. Any node can connect as a guest and leave its requests
//! unfinished, and a subscriber cannot sync until its own request is served.

use std::collections::BTreeMap;

use kvdb_proto::PeerId;

/// Maximum concurrent inbound requests for each version of the protocol.
pub const MAX_SERVED: usize = 64;
const MAX_GUEST_SLOTS: usize = MAX_SERVED / 2;
/// More than one, because a new node may redeem several tickets at once.
const MAX_SLOTS_PER_GUEST: usize = 8;

/// The number of each guest's requests in progress.
#[derive(Debug, Default)]
pub struct GuestSlots(BTreeMap<PeerId, usize>);

impl GuestSlots {
    /// Takes a slot if the rule allows it. Otherwise the request is dropped, and the guest retries.
    pub fn take(&mut self, guest: PeerId) -> bool {
        let is_free = self.0.values().sum::<usize>() < MAX_GUEST_SLOTS
            && self
                .0
                .get(&guest)
                .is_none_or(|it| *it < MAX_SLOTS_PER_GUEST);
        if is_free {
            *self.0.entry(guest).or_default() += 1;
        }
        is_free
    }

    /// Undoes a successful [`Self::take`].
    pub fn release(&mut self, guest: PeerId) {
        if let Some(count @ 2..) = self.0.remove(&guest) {
            self.0.insert(guest, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[test]
    fn guests_get_few_slots_each_and_half_of_them_together() {
        let mut slots = GuestSlots::default();
        let mut take_all = |guest| {
            (0..MAX_SERVED)
                .filter(|_| slots.take(member(guest)))
                .count()
        };
        assert_eq!([1, 2, 3, 4, 5].map(&mut take_all), [8, 8, 8, 8, 0]);
        slots.release(member(1));
        assert!(slots.take(member(5)) && !slots.take(member(1)));
        slots.release(member(5));
        assert!(!slots.0.contains_key(&member(5)));
    }
}
