//! Decides when a node may stop taking samples, and keeps its last report current meanwhile.

use std::time::Duration;

use super::{Health, Monitor, Reason};

/// The conditions that a working device may have for days, and that cannot clear without an event.
const LASTING: &[Reason] = &[
    Reason::DatabaseUnshared,
    Reason::Isolated,
    Reason::Paused,
    Reason::PeerUnreachable,
    Reason::PeersNotAdmitted,
    Reason::Removed,
    Reason::RestrictionUnheard,
    Reason::SeedUnreachable,
    Reason::WritesSalvaged,
];

impl Monitor {
    /// Whether only an event can change the monitor's last report, apart from its durations.
    #[doc(hidden, alias = "internal")]
    pub fn is_settled(&self, health: &Health) -> bool {
        let mut connected = health.peers.iter().filter(|it| it.connected);
        !self.conditions.has_pending()
            && health.counts.keys().all(|it| LASTING.contains(it))
            && connected
                .all(|peer| peer.ahead_blocks == 0 && peer.behind_blocks == 0 && peer.lag.is_zero())
    }
}

impl Health {
    /// Advances the durations in a report by `age`, a period without events.
    #[doc(hidden, alias = "internal")]
    pub fn aged(mut self, age: Duration) -> Health {
        for condition in &mut self.conditions {
            condition.duration += age;
        }
        for peer in self.peers.iter_mut().filter(|it| !it.connected) {
            peer.last_sync = peer.last_sync.map(|it| it + age);
            if !peer.lag.is_zero() {
                peer.lag += age;
            }
        }
        self
    }
}
