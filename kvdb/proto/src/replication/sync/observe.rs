//! Samples each peer's progress for the health monitor.

use std::collections::BTreeMap;

use libp2p_identity::PeerId;

use super::{Moment, SyncMachine};
use crate::health::{PeerSample, ReplicaPair};

impl SyncMachine {
    /// Whether the peer has a stream and has sent its `Hello`.
    pub(crate) fn is_established(&self, peer: &PeerId) -> bool {
        self.peers
            .get(peer)
            .is_some_and(|peer| peer.hello.is_some())
    }

    /// The sessions of connected peers, and the last known progress of the others.
    pub(crate) fn observe(&self, now: Moment) -> BTreeMap<PeerId, PeerSample> {
        let mut peers = BTreeMap::<PeerId, PeerSample>::new();
        for id in self.peers.keys() {
            peers.entry(*id).or_default().connected = self.is_established(id);
        }
        // Report no lag for a copy that is rebasing, which accepts no blocks, or that waits for a rebase, which sends none.
        let is_paused = |id| {
            self.is_rebasing(id)
                || self.access.rules.edge.stuck.contains(id)
                || self.access.is_evicted(id)
        };
        for (database, local) in self.locals.iter().filter(|&(id, _)| !is_paused(id)) {
            for (id, mut theirs) in self.holders(database) {
                let peer = peers.entry(id).or_default();
                let mut pair = ReplicaPair {
                    ours: local.vv().clone(),
                    ..ReplicaPair::default()
                };
                match self.session_of(&id, database) {
                    Some(session) => {
                        if session.pulls {
                            let shown =
                                |(writer, seq)| (writer, self.holds.shown(database, writer, seq));
                            pair.ours = local.vv().iter().map(shown).collect();
                        }
                        theirs.merge(&session.reported);
                        self.spreads
                            .add_unreported(session, &mut theirs, &pair.ours, now);
                        if !super::edge::wants_all(&self.access, &id, database, &pair.ours, &theirs)
                            && !pair.ours.dominates(&theirs)
                        {
                            // Blocks that may never be accepted are not lag.
                            let shared = |(replica, seq): (_, u64)| {
                                (replica, seq.min(pair.ours.get(&replica)))
                            };
                            theirs = theirs.iter().map(shared).collect();
                        }
                        let mut sends_rows = session.sender.needs_snapshot();
                        let group = self.access.rules.groups.shared.get(database);
                        if let Some(group) = group.filter(|it| !it.writers.contains(&self.me)) {
                            // This node is a read-only subscriber, so the peer refuses its rows and any blocks beyond a cutoff. The
                            // subscription's status reports both cases, so they are not lag.
                            let accepted = |(id, seq): (_, u64)| {
                                let limit = if sends_rows {
                                    0
                                } else {
                                    group.last_counted(&id, None)
                                };
                                (id, seq.min(limit.max(theirs.get(&id))))
                            };
                            pair.ours = pair.ours.iter().map(accepted).collect();
                            sends_rows = false;
                        }
                        pair.theirs = session.knows_progress().then_some(theirs);
                        pair.needs_snapshot = session.below_floor || sends_rows;
                    }
                    None if peer.connected || !self.access.counts_as_copy(&id) => continue,
                    None => pair.theirs = Some(theirs),
                }
                peer.databases.insert(*database, pair);
            }
        }
        peers
    }
}
