//! The [barrier](crate::barrier)'s additional condition for a conditional write of format version 1.

use std::collections::{BTreeMap, BTreeSet};

use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use crate::Epoch;

/// The holders' agreement on the decider, which a conditional write needs in addition to acknowledgements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreement {
    /// The id of the agreement request.
    pub attempt: u64,
    /// The membership view under which the condition was evaluated.
    pub epoch: Epoch,
    /// The holder that evaluated the condition.
    pub decider: PeerId,
    /// Each holder's first response. The next decider catches up with those that agreed; a holder
    /// that disagreed may have confirmed another decider's write.
    answers: BTreeMap<PeerId, bool>,
}

impl Agreement {
    /// Creates an agreement with no votes.
    #[must_use]
    pub fn new(attempt: u64, epoch: Epoch, decider: PeerId) -> Self {
        Self {
            attempt,
            epoch,
            decider,
            answers: BTreeMap::new(),
        }
    }

    /// Records a holder's response, if it is the first from that holder.
    pub(crate) fn record(&mut self, from: PeerId, epoch: Epoch, decider: Option<PeerId>) {
        let agrees = (self.epoch, Some(self.decider)) == (epoch, decider)
            || active(Mutation::FleetAllDecide);
        self.answers.entry(from).or_insert(agrees);
    }

    pub(crate) fn includes(&self, peer: &PeerId) -> bool {
        self.answers.get(peer) == Some(&true)
    }

    pub(crate) fn differs(&self, peer: &PeerId) -> bool {
        self.answers.get(peer) == Some(&false)
    }

    /// Whether a holder disagreed and fewer than k others remain to agree.
    pub(crate) fn is_out_of_reach(
        &self,
        k: u8,
        holders: &[PeerId],
        live: &BTreeSet<PeerId>,
    ) -> bool {
        let left = holders
            .iter()
            .filter(|peer| live.contains(peer) && !self.differs(peer))
            .count();
        left < usize::from(k) && self.answers.values().any(|same| !same)
    }
}
