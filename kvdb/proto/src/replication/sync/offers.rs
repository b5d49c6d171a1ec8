//! Which databases the connected peers have open, whatever this node does with them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::{Moment, SyncMachine};

/// A peer repeats its `Open` right behind the `Close` with which it responds to this node's.
const REPEAT_TIMEOUT: Moment = Moment::from_secs(1);
/// How many drops two nodes may be apart and still recognize each other's generation.
const GENERATION_DISTANCE: u64 = 64;

/// The generations to test offers against. An id is a hash, which reveals neither its name nor its generation.
pub fn nearby_generations(generation: u64) -> RangeInclusive<u64> {
    generation.saturating_sub(GENERATION_DISTANCE)..=generation.saturating_add(GENERATION_DISTANCE)
}

/// A peer's offers that this node's own `Close` has ended. Each still counts until the peer has had time to repeat it.
#[derive(Debug, Default)]
pub(super) struct InterruptedOffers(BTreeMap<DatabaseId, Moment>);

impl InterruptedOffers {
    pub(super) fn insert(&mut self, database: DatabaseId) {
        self.0.insert(database, Moment::MAX);
    }

    /// The peer has responded to the `Close`.
    pub(super) fn acknowledged(&mut self, database: &DatabaseId, now: Moment) {
        self.0.retain(|_, until| now < *until);
        if let Some(until) = self.0.get_mut(database) {
            *until = now + REPEAT_TIMEOUT;
        }
    }

    pub(super) fn remove(&mut self, database: &DatabaseId) {
        self.0.remove(database);
    }
}

impl SyncMachine {
    /// The peers that offer each of the `wanted` databases.
    pub(crate) fn offers(
        &self,
        wanted: impl Fn(&DatabaseId) -> bool,
        now: Moment,
    ) -> BTreeMap<DatabaseId, Vec<PeerId>> {
        let mut offers = BTreeMap::<DatabaseId, Vec<PeerId>>::new();
        for (id, peer) in &self.peers {
            let interrupted = peer.interrupted.0.iter().filter(|(_, until)| now < **until);
            let all = peer.remote_open.iter().chain(interrupted.map(|it| it.0));
            for database in all.filter(|it| wanted(it)) {
                offers.entry(*database).or_default().push(*id);
            }
        }
        offers
    }
}
