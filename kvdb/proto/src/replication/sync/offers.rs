//! Tracks which databases the connected peers offer, whether or not they are open on this node.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::{Moment, SyncMachine};

/// How long to wait for a peer to repeat its `Open`, which it sends right after responding to this node's `Close`.
const REPEAT_TIMEOUT: Moment = Moment::from_secs(1);

/// The peer's offers that this node's own `Close` has ended, with their deadlines. Each counts as an offer until the peer has had time to
/// repeat it.
#[derive(Debug, Default)]
pub(super) struct InterruptedOffers(BTreeMap<DatabaseId, Moment>);

impl InterruptedOffers {
    pub(super) fn insert(&mut self, database: DatabaseId) {
        self.0.insert(database, Moment::MAX);
    }

    /// Starts the timeout for the repeated offer, because the peer has responded to the `Close`.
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
            let all = peer
                .remote_open
                .iter()
                .chain(interrupted.map(|(database, _)| database));
            for database in all.filter(|it| wanted(it)) {
                offers.entry(*database).or_default().push(*id);
            }
        }
        offers
    }
}
