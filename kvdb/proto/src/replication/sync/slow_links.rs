//! Tells a slow link from a stalled one, at both of its ends.
//!
//! **The rule.** A link is *moving* while parts of a long frame or of a transfer arrive. Buffers and proxies hide that from the
//! sender, so the receiver repeats its last acknowledgement every few seconds, and a repeated acknowledgement counts as movement
//! too. An edge replica repeats it to all members, because they share its link and wait for the same blocks.

use std::collections::BTreeMap;

use super::{Frame, Moment, Output, PeerId, SyncMachine};
use crate::limits::replication::FRAME_TIMEOUT;

/// The time between repeated acknowledgements to one peer.
const REPEAT_GAP: Moment = Moment::from_secs(5);
/// How long a link counts as moving. It is no shorter than the longest interval between health samples.
const MOVING_FOR: Moment = crate::limits::MAX_HEALTH_INTERVAL;

/// The movement on the link with one peer.
#[derive(Debug, Default)]
pub(super) struct Movement {
    moved_at: Option<Moment>,
    repeated_at: Option<Moment>,
    partial: Option<PartialArrival>,
}

/// The latest arrival of part of a frame.
#[derive(Debug, Clone, Copy)]
struct PartialArrival {
    at: Moment,
    frames_before: u64,
}

impl SyncMachine {
    /// Records that part of a slow frame or of a transfer has arrived.
    pub(crate) fn frame_progressed(&mut self, id: &PeerId) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.arrivals.bulk += 1;
            self.link_moved(id);
            self.repeat_ack(*id);
        }
    }

    /// Records that more of a frame has arrived from each of these peers, and that the rest is still missing.
    pub(crate) fn frames_arriving(&mut self, from: &[PeerId], now: Moment) -> Vec<Output> {
        self.now = self.now.max(now);
        for id in from {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.movement.partial = Some(PartialArrival {
                    at: self.now,
                    frames_before: peer.arrivals.frames,
                });
            }
            self.frame_progressed(id);
        }
        std::mem::take(&mut self.out)
    }

    /// Whether the rest of a frame can still be expected from the peer.
    pub(super) fn is_within_frame(&self, id: &PeerId) -> bool {
        self.peers.get(id).is_some_and(|peer| {
            peer.movement.partial.is_some_and(|partial| {
                partial.frames_before == peer.arrivals.frames
                    && self.now < partial.at + FRAME_TIMEOUT
            })
        })
    }

    /// The peers whose links are moving, and when each last moved.
    pub(crate) fn moving_links(&self, now: Moment) -> BTreeMap<PeerId, Moment> {
        let peers = self.peers.iter();
        peers
            .filter_map(|(id, peer)| Some((*id, peer.movement.moved_at?)))
            .filter(|(_, at)| now <= *at + MOVING_FOR)
            .collect()
    }

    /// Records movement in either direction. Only edge replicas forward it, and only to members, so it cannot circulate.
    pub(super) fn link_moved(&mut self, id: &PeerId) {
        if let Some(peer) = self.peers.get_mut(id) {
            peer.movement.moved_at = Some(self.now);
        }
        if self.wants_standby {
            let members = self.peers.iter().filter(|(_, peer)| peer.is_pulled_from());
            let others = members.map(|(other, _)| *other).filter(|other| other != id);
            for other in others.collect::<Vec<_>>() {
                self.repeat_ack(other);
            }
        }
    }

    /// Repeats an acknowledgement to show the peer that its data is arriving. Any session will do, since a partial frame's database is
    /// unknown.
    fn repeat_ack(&mut self, to: PeerId) {
        let Some(peer) = self.peers.get_mut(&to) else {
            return;
        };
        let is_due = |at: Moment| at + REPEAT_GAP <= self.now;
        if peer.movement.repeated_at.is_none_or(is_due)
            && let Some(session) = peer.sessions.values().find_map(|id| self.sessions.get(id))
        {
            peer.movement.repeated_at = Some(self.now);
            let frame = Frame::Ack {
                database: session.database,
                consumed: session.receiver.acked,
                durable: Vec::new(),
            };
            self.send(to, frame);
        }
    }
}
