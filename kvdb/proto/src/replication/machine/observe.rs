//! Samples replication for the health monitor, and remembers why peers stopped syncing.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::NetMachine;
use crate::access::LocalRole;
use crate::health::{Fault, NetworkSample, Reason};
use crate::limits::replication::{MAX_REDIAL, MAX_REMEMBERED_PEERS};
use crate::replication::{Moment, sync};

/// A dialled peer that has not begun to sync after this time has refused this node.
const REFUSAL_TIMEOUT: Moment = Moment::from_secs(3);

/// A failure, and when it happened.
#[derive(Debug)]
struct RecordedFault {
    at: Moment,
    fault: Fault,
}

/// The latest failure with each peer.
#[derive(Debug, Default)]
pub(super) struct Faults(BTreeMap<PeerId, RecordedFault>);

impl Faults {
    fn insert(&mut self, peer: PeerId, fault: Fault, now: Moment) {
        self.0.insert(peer, RecordedFault { at: now, fault });
        if self.0.len() > MAX_REMEMBERED_PEERS {
            self.0.pop_first();
        }
    }
}

impl<R> NetMachine<R> {
    /// Records why sync with a peer has ended.
    pub(super) fn note_fault(&mut self, peer: PeerId, reason: Reason, cause: impl Into<String>) {
        let cause = cause.into();
        self.faults.insert(peer, Fault { reason, cause }, self.now);
    }

    /// The state of replication with each peer.
    pub fn observe(&mut self, now: Moment) -> NetworkSample {
        self.now = self.now.max(now);
        // Expire old faults. A fault that persists is recorded again at the next dial, or when the penalty ends.
        self.faults.0.retain(|peer, fault| {
            self.book.is_refused(peer, now)
                || (now < fault.at + 2 * MAX_REDIAL && !self.sync.is_established(peer))
        });
        let mut peers = self.sync.observe(self.now);
        for (id, record) in self.book.connected_peers() {
            let peer = peers.entry(*id).or_default();
            if !peer.connected && record.outgoing {
                peer.fault = Some(Fault::unanswered());
                // Record the fault, so that the refusal stays visible between two connections.
                if now >= record.since + REFUSAL_TIMEOUT && !self.book.is_refused(id, now) {
                    self.faults.insert(*id, Fault::unanswered(), now);
                }
            }
        }
        for (id, RecordedFault { fault, .. }) in &self.faults.0 {
            peers.entry(*id).or_default().fault = Some(fault.clone());
        }
        peers.retain(|id, _| self.access().of(id).replicates());
        for (id, peer) in &mut peers {
            peer.wanted = self.book.is_configured(id);
        }
        for replica in self.disagreements.keys() {
            if let Some(pair) = peers
                .get_mut(&replica.peer)
                .and_then(|peer| peer.databases.get_mut(&replica.database))
            {
                pair.diverged = true;
            }
        }
        NetworkSample {
            peers,
            former_peers: self.sync.former_peers(),
            edge_replica: self.access().rules.role != LocalRole::Full,
            ..NetworkSample::default()
        }
    }

    /// Schedules an anti-entropy round, which begins with a later tick.
    pub fn probe(&mut self, peer: PeerId, database: DatabaseId) {
        self.sync(sync::Input::StartSync(database, peer, None));
    }
}
