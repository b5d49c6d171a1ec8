//! Decides how long a `prefer(k)` write waits for other writers.
//!
//! **The rule.** Between standalone peers, `prefer(k)` waits only for the writers that are *present*. A writer is present while it syncs
//! the database with this node, and for [`GRACE`] after its sync stream has opened or closed. For that long after this node's start, all
//! writers are present. An edge replica waits until the deadline, because its writes belong to a fleet.

use std::collections::BTreeMap;

use crdt::DatabaseId;

use crate::PeerId;
use crate::limits::replication::MAX_REMEMBERED_PEERS;
use crate::replication::Moment;
use crate::replication::machine::NetMachine;

/// Long enough for a peer to reconnect, or to open its sessions.
const GRACE: Moment = Moment::from_secs(3);

/// When each peer's sync stream last opened or closed, if that was recent.
#[derive(Debug, Default)]
pub(crate) struct LinkChanges(BTreeMap<PeerId, Moment>);

impl LinkChanges {
    pub(crate) fn note(&mut self, peer: PeerId, now: Moment) {
        self.0.retain(|_, at| now < *at + GRACE);
        self.0.insert(peer, now);
        if self.0.len() > MAX_REMEMBERED_PEERS {
            self.0.pop_first();
        }
    }
}

impl<R> NetMachine<R> {
    /// For a `prefer(k)` write that has too few `holders`: the time after which to ask again, unless an acknowledgement arrives first.
    /// `None` if no present writer lacks the write, which then returns unconfirmed.
    #[doc(hidden, alias = "internal")]
    pub fn awaits_writers(
        &self,
        database: &DatabaseId,
        holders: &[PeerId],
        now: Moment,
    ) -> Option<Moment> {
        let policy = self.access();
        let is_awaited =
            |peer: &PeerId| !holders.contains(peer) && policy.may_write(peer, database);
        let is_syncing = |peer| self.durable_of(peer, database).is_some() && is_awaited(peer);
        // A writer that leaves now is present for this long, so the caller needs no signal of that.
        if !policy.is_standalone() || self.links.keys().any(is_syncing) {
            return Some(GRACE);
        }
        let changes = self.link_changes.0.iter();
        let latest = changes
            .filter(|(peer, _)| is_awaited(peer))
            .map(|(_, at)| *at);
        let end = latest.max().unwrap_or(Moment::ZERO) + GRACE;
        (now < end).then(|| end.saturating_sub(now))
    }
}
