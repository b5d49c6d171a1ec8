//! What the peers have acknowledged as durable, and the calls that ask for acknowledgements.

use crdt::{DatabaseId, Dot, ReplicaId, VersionVector};

use crate::PeerId;
use crate::replication::Moment;
use crate::replication::machine::{NetMachine, Output};
use crate::replication::sync::SyncMachine;

impl<R> NetMachine<R> {
    /// The durable version vector that each peer has acknowledged for this database, excluding edge replicas.
    #[must_use]
    pub fn durable(&self, database: &DatabaseId) -> Vec<(PeerId, VersionVector)> {
        self.durable_into(database, Vec::new())
    }

    /// As [`Self::durable`], but reuses the allocation of `spare`, which must be empty.
    #[doc(hidden, alias = "internal")]
    pub fn durable_into(
        &self,
        database: &DatabaseId,
        mut states: Vec<(PeerId, VersionVector)>,
    ) -> Vec<(PeerId, VersionVector)> {
        states.extend(
            self.sync
                .copies(database)
                .filter(|(peer, _)| self.links.contains_key(peer)),
        );
        states.sort_unstable_by_key(|(peer, _)| *peer);
        let own = self
            .sync
            .locals()
            .get(database)
            .map(|local| (self.me, local.durable().clone()));
        states.extend(own);
        states
    }

    pub(crate) fn durable_of(
        &self,
        peer: &PeerId,
        database: &DatabaseId,
    ) -> Option<&VersionVector> {
        self.sync.durable(peer, database)
    }

    /// The peers that have a block on disk, by their acks or within a chosen proposal, excluding edge replicas.
    #[must_use]
    pub fn held_by(&self, database: &DatabaseId, dot: &Dot) -> Vec<PeerId> {
        let holds = |peer: &&PeerId| {
            self.sync.stores(peer, database, dot) && self.access().counts_as_copy(peer)
        };
        self.links.keys().filter(holds).copied().collect()
    }

    /// Whether a peer has all of these blocks on disk, by its acks.
    #[must_use]
    pub fn covers(&self, peer: &PeerId, database: &DatabaseId, vv: &VersionVector) -> bool {
        self.sync
            .durable(peer, database)
            .is_some_and(|durable| durable.dominates(vv))
    }

    /// One entry of a peer's durable version vector, or 0 if it is unknown. Avoids cloning the vector.
    #[must_use]
    pub fn durable_at(&self, peer: &PeerId, database: &DatabaseId, replica: &ReplicaId) -> u64 {
        self.sync
            .durable(peer, database)
            .map_or(0, |vv| vv.get(replica))
    }

    /// Requests prompt acknowledgements of these blocks from the peers that delay them, because a caller is waiting. An edge replica also
    /// sends the blocks that it has held back.
    #[doc(hidden, alias = "internal")]
    pub fn hurry(
        &mut self,
        database: DatabaseId,
        blocks: &VersionVector,
        now: Moment,
    ) -> Vec<Output<R>> {
        self.call_sync(now, |sync| sync.hurry(database, blocks, now))
    }

    /// Exchanges the delayed acknowledgements with the peers before this node stops. Each side keeps that record of the other's progress
    /// until they reconnect.
    #[doc(hidden, alias = "internal")]
    pub fn exchange_reports(&mut self, now: Moment) -> Vec<Output<R>> {
        self.call_sync(now, SyncMachine::exchange_reports)
    }
}
