//! Lets a standalone node adopt the generation of a database that its peers have.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::error::ReadError;
use kvdb_proto::health::internal::nearby_generations;
use libp2p::PeerId;

use super::node::Node;
use crate::maintenance::blocking;

/// Generations below this number are always searched, so that a node finds them even for a name that it has never had.
const FIRST_GENERATIONS: u64 = 1_024;

impl Node {
    /// The generations of a name that connected peers offer, whether this node has them open, has dropped them or lacks them. Peers
    /// offer only hashes, so this finds the first 1,024 generations and those near this node's. Each partition has its own name.
    #[doc(hidden, alias = "internal")]
    pub async fn peer_generations(&self, name: &DatabaseName) -> BTreeMap<u64, Vec<PeerId>> {
        let Some(net) = self.inner().net() else {
            return BTreeMap::new();
        };
        let shards = Arc::clone(&self.inner().shards);
        let name = name.clone();
        let candidates = blocking(move || {
            let here = shards.generation(&name).unwrap_or(0);
            let generations = (0..FIRST_GENERATIONS).chain(nearby_generations(here));
            let ids = generations.map(|generation| (DatabaseId::of(&name, generation), generation));
            Ok::<_, ReadError>(ids.collect::<BTreeMap<_, _>>())
        });
        let candidates = candidates.await.unwrap_or_default();
        let found = net.call(move |machine| {
            let offered = machine.offers(|id| candidates.contains_key(id)).into_iter();
            offered
                .filter_map(|(id, peers)| Some((*candidates.get(&id)?, peers)))
                .collect()
        });
        found.await.unwrap_or_default()
    }

    /// As [`Self::forget_drops`], for one name and its partitions.
    ///
    /// # Errors
    /// When a store cannot be written.
    #[doc(hidden, alias = "internal")]
    pub async fn forget_drop(&self, name: &DatabaseName) -> Result<(), ReadError> {
        let name = name.clone();
        self.forget_drops_of(move |dropped| *dropped == name || dropped.base_name() == name)
            .await
    }
}
