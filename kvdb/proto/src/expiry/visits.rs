//! Frees the expired values of a ticket group whose subscribers are never all connected.
//!
//! **The rule.** A node deletes a value once it has merged all that each subscriber had after the expiry, and each subscriber has merged
//! those blocks too. The second part lets the author of a concurrent update pass a renewal on to its value. A change of the roster starts
//! the count again, because a node that leaves may hand its renewal to a subscriber that was already counted.
//!
//! A visit counts only if the subscriber is connected to this node, which then has its roster and has read its clock. A survey that
//! reaches all subscribers at once counts for all of them, by the rule of `absent`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crdt::internal::Flaw;
use crdt::{VersionVector, WallTime};

use super::absent::Survey;
use crate::PeerId;
use crate::access::groups::Subscribers;

/// Bounds the memory of a count. Dropping a checkpoint only delays deletions.
const MAX_CHECKPOINTS: usize = 8;

/// What the last survey that reached a subscriber has shown.
#[derive(Debug, Default)]
struct LastVisit {
    /// This node has every renewal that the subscriber had at this time.
    time: WallTime,
    /// Blocks that the subscriber had merged.
    merged: VersionVector,
}

/// Blocks that include every renewal up to a time.
#[derive(Debug)]
struct Checkpoint {
    time: WallTime,
    blocks: VersionVector,
}

/// The count of one database under one roster. A restart forgets it, which only delays deletions.
#[derive(Debug, Default)]
pub(super) struct Visits {
    membership: [u8; 16],
    subscribers: BTreeMap<PeerId, LastVisit>,
    /// The blocks that the last survey found.
    merged: VersionVector,
    /// The checkpoints that some subscriber still lacks, oldest first.
    checkpoints: Vec<Checkpoint>,
    released: WallTime,
}

impl Visits {
    /// Starts the count again if the roster has changed. Returns whether it goes on.
    pub(super) fn follow(&mut self, roster: &Subscribers) -> bool {
        let goes_on =
            self.membership == roster.membership && self.subscribers.keys().eq(&roster.peers);
        if !goes_on {
            let mut earlier = std::mem::take(&mut self.subscribers);
            self.restart(roster);
            if Flaw::RosterChangeIgnored.is_active() {
                earlier.retain(|peer, _| roster.peers.contains(peer));
                self.subscribers.append(&mut earlier);
            }
        }
        goes_on
    }

    fn restart(&mut self, roster: &Subscribers) {
        let unvisited = |peer: &PeerId| (*peer, LastVisit::default());
        *self = Self {
            membership: roster.membership,
            subscribers: roster.peers.iter().map(unvisited).collect(),
            ..Self::default()
        };
    }

    /// Counts a survey that began after [`Self::follow`], and after the clocks had reached `time`. This node must have merged its blocks.
    /// Returns the time up to which expired values may be deleted.
    pub(super) fn count(
        &mut self,
        survey: &Survey,
        time: WallTime,
        roster: &Subscribers,
    ) -> WallTime {
        // A copy that awaits a node outside this roster has another roster.
        if !self.follow(roster) || !survey.absent.is_subset(&roster.peers) {
            return WallTime(0);
        }
        // The local copy was replaced, and may have lost renewals.
        if !survey.merged.dominates(&self.merged) || Flaw::VisitsForgotten.is_active() {
            self.restart(roster);
        }
        self.merged.clone_from(&survey.merged);
        let reaches_all = roster.peers.is_subset(&survey.reached);
        for (peer, visit) in &mut self.subscribers {
            let is_direct = survey.reached.contains(peer) && roster.exchanged.contains_key(peer);
            if is_direct || reaches_all || Flaw::VisitUnawaited.is_active() {
                visit.time = visit.time.max(time);
                visit.merged = survey.common.clone().unwrap_or_default();
            }
        }
        let times = self.subscribers.values().map(|it| it.time);
        let time = times.min().unwrap_or(time);
        if self.checkpoints.last().map_or(self.released, |it| it.time) < time {
            self.checkpoints.truncate(MAX_CHECKPOINTS - 1);
            let blocks = survey.merged.clone();
            self.checkpoints.push(Checkpoint { time, blocks });
        }
        let is_everywhere = |checkpoint: &&Checkpoint| {
            let mut visits = self.subscribers.values();
            visits.all(|visit| visit.merged.dominates(&checkpoint.blocks))
                || Flaw::UpdateUnawaited.is_active()
        };
        if let Some(checkpoint) = self.checkpoints.iter().rfind(is_everywhere) {
            self.released = checkpoint.time;
        }
        self.checkpoints.retain(|it| it.time > self.released);
        self.released
    }
}
