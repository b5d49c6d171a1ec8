//! Samples replication for the health monitor, and remembers why peers stopped syncing.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use libp2p_identity::PeerId;

use super::NetMachine;
use crate::health::{Fault, NetworkSample, Reason};
use crate::replication::limits::{MAX_REDIAL, MAX_REMEMBERED_PEERS};
use crate::replication::{Moment, sync};

const REFUSED: &str = "it refuses this node; add this node to its p2p.allow or, if this node was removed or never invited, join with a token from `kvdb invite`";

/// The latest failure with each peer, and its time.
#[derive(Debug, Default)]
pub(super) struct Faults(BTreeMap<PeerId, (Moment, Fault)>);

impl<R> NetMachine<R> {
    /// Records why sync with a peer has ended.
    pub(super) fn note_fault(&mut self, peer: PeerId, reason: Reason, cause: impl Into<String>) {
        if self.faults.0.len() >= MAX_REMEMBERED_PEERS {
            self.faults.0.pop_first();
        }
        let cause = cause.into();
        self.faults
            .0
            .insert(peer, (self.now, Fault { reason, cause }));
    }

    /// Records that an outgoing connection was closed at once, unless a known cause explains it.
    pub(super) fn note_refusal(&mut self, peer: PeerId) {
        if !self.book.is_refused(&peer, self.now) && !self.sync.is_established(&peer) {
            self.note_fault(peer, Reason::Refused, REFUSED);
        }
    }

    /// The state of replication with each peer.
    pub fn observe(&mut self, now: Moment) -> NetworkSample {
        // A lasting fault recurs with the next dial, or when the penalty ends.
        self.faults.0.retain(|peer, (at, _)| {
            self.book.is_refused(peer, now)
                || (now < *at + 2 * MAX_REDIAL && !self.sync.is_established(peer))
        });
        let mut peers = self.sync.observe();
        for (id, record) in self.book.connected_peers() {
            let peer = peers.entry(*id).or_default();
            if !peer.connected && record.outgoing {
                peer.fault = Some(Fault {
                    reason: Reason::Refused,
                    cause: REFUSED.to_owned(),
                });
            }
        }
        for (id, (_, fault)) in &self.faults.0 {
            peers.entry(*id).or_default().fault = Some(fault.clone());
        }
        peers.retain(|id, _| self.access().of(id).replicates());
        for (id, peer) in &mut peers {
            peer.wanted = self.book.is_configured(id);
        }
        for (id, database) in self.disagreements.keys() {
            if let Some(pair) = peers
                .get_mut(id)
                .and_then(|peer| peer.databases.get_mut(database))
            {
                pair.diverged = true;
            }
        }
        NetworkSample {
            peers,
            ..NetworkSample::default()
        }
    }

    /// Schedules an anti-entropy round, which begins with a later tick.
    pub fn probe(&mut self, peer: PeerId, database: DatabaseId) {
        self.sync(sync::Input::StartSync(database, peer, None));
    }
}
