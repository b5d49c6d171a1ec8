//! Keeps expired values for standalone peers, which may have touched them while away.
//!
//! **The rule.** A standalone node does not delete an expired value that an absent peer is known to have. A peer that never returns
//! thus retains only the values that it had.

use std::collections::BTreeMap;

use crdt::{DatabaseId, VersionVector};

use crate::PeerId;
use crate::replication::access::Access;
use crate::replication::status::NetworkView;

/// The progress of the `known` peers, except those that were `present` before they were consulted, and still are.
pub(super) fn absent(
    database: &DatabaseId,
    known: &BTreeMap<PeerId, VersionVector>,
    present: &[PeerId],
    network: &impl NetworkView,
) -> Vec<VersionVector> {
    let access = network.access();
    // A member's confirmed touches are found by the quorum check.
    let is_member = |peer| access.rules.peers.get(peer) == Some(&Access::Member);
    let mut absent: BTreeMap<_, _> = known
        .iter()
        .filter(|(peer, _)| access.counts_as_copy(peer) && !is_member(*peer))
        .collect();
    for peer in network.peers() {
        let has_it = peer.databases.iter().any(|it| it.database == *database);
        if has_it && present.contains(&peer.peer) {
            absent.remove(&peer.peer);
        }
    }
    absent.into_values().cloned().collect()
}
