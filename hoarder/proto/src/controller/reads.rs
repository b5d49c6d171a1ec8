//! The controller's decisions for reads that use a replica directly; see [`crate::read`].

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::{Controller, Output};
use crate::Moment;
use crate::claims::Readiness;
use crate::read::{Location, Version};

impl Controller {
    /// Where a read can be served now. Call [`Self::notice_pause`] first.
    pub fn locate_read(&self, database: &DatabaseId, allow_stale: bool) -> Location {
        match self.readiness(database) {
            Readiness::Ready => Location::Ready,
            Readiness::Stale if allow_stale && self.is_member() => Location::Stale,
            _ => Location::Elsewhere(self.other_holders(database)),
        }
    }

    /// The other members with ready claims, in forwarding order.
    pub fn other_holders(&self, database: &DatabaseId) -> Vec<PeerId> {
        let mut holders = self.forwarding_order(database);
        holders.retain(|peer| *peer != self.me);
        holders
    }

    /// The read messages that a member understands.
    pub fn read_version(&self, peer: &PeerId) -> Version {
        match self.registry.protocol(peer) {
            Some(..=1) => Version::V1,
            _ => Version::V2,
        }
    }

    /// Probes these members, except this one, and returns whether any is responsive so far.
    pub fn any_responds(&mut self, peers: &[PeerId], now: Moment) -> (bool, Vec<Output>) {
        (self.monitor(peers, now), std::mem::take(&mut self.out))
    }

    /// Whether to abandon an attempt: `holder` is unresponsive and another of `holders` is not. A
    /// slow holder without an alternative is never abandoned.
    pub fn should_fail_over(
        &mut self,
        holder: PeerId,
        holders: &[PeerId],
        now: Moment,
    ) -> (bool, Vec<Output>) {
        let due = !self.monitor(&[holder], now)
            && self.monitor(holders, now)
            && !Defect::ListingNoFailover.is_active();
        (due, std::mem::take(&mut self.out))
    }

    /// Whether this member is ready and in contact with another ready holder. If not, its watches
    /// must pass a quorum check to continue. A holder that merely lags could fail that check.
    pub fn is_replicating(&mut self, database: &DatabaseId, now: Moment) -> (bool, Vec<Output>) {
        let connected = self.monitor(&self.serving(database), now);
        let ready = self.readiness(database) == Readiness::Ready;
        (connected && ready, std::mem::take(&mut self.out))
    }

    fn monitor(&mut self, peers: &[PeerId], now: Moment) -> bool {
        self.notice_pause(now);
        let mut responds = false;
        for peer in peers {
            self.probe_link(*peer, now);
            responds |= *peer != self.me
                && self.membership.is_member(peer)
                && self.links.is_responsive(peer);
        }
        responds
    }
}
