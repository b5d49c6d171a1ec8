//! Applies a new access policy to sync sessions. A session needs an offer, so a peer can neither read nor write a database
//! that it is not offered.

use std::sync::Arc;

use super::carried::CarriedBlocks;
use super::{Moment, Output, SyncMachine};
use crate::access::Policy;

impl SyncMachine {
    /// The policy in force.
    #[must_use]
    pub fn access(&self) -> &Policy {
        &self.access
    }

    /// Replaces the policy. Sessions whose rights change are restarted, which also ends their snapshot transfers.
    pub fn set_access(&mut self, policy: Arc<Policy>, now: Moment) -> Vec<Output> {
        self.now = self.now.max(now);
        let before = std::mem::replace(&mut self.access, policy);
        let same_role = before.rules.role == self.access.rules.role;
        let same_reserved = before.rules.reserved == self.access.rules.reserved
            && before.rules.withheld == self.access.rules.withheld
            && before.rules.edge.switching == self.access.rules.edge.switching
            && (before.rules.edge.evicted.keys()).eq(self.access.rules.edge.evicted.keys())
            && before.rules.groups == self.access.rules.groups;
        let same_scopes = before.rules.edge.peers == self.access.rules.edge.peers;
        let mut changed = Vec::new();
        for (peer, state) in &self.peers {
            if state.hello.is_none()
                || (same_role
                    && same_reserved
                    && (same_scopes || before.counts_as_copy(peer))
                    && before.of(peer) == self.access.of(peer))
            {
                continue;
            }
            for database in self.locals.keys() {
                let rights = |policy: &Policy| {
                    (
                        policy.may_offer(peer, state.stream, database),
                        // A node that is leaving a group trusts only acknowledgements from sessions that began afterwards.
                        policy.rules.groups.leaving.contains(database),
                        policy.may_read(peer, database),
                        policy.may_write(peer, database),
                        policy.scope(peer, database).cloned(),
                        policy.is_evicted(database),
                    )
                };
                if !same_role || rights(&before) != rights(&self.access) {
                    changed.push((*peer, *database));
                }
            }
        }
        for (peer, database) in changed {
            self.withdraw_offer(peer, database);
            self.offer_new(peer, database);
        }
        if before.is_standalone() != self.access.is_standalone() {
            for database in self.ranks.keys().copied().collect::<Vec<_>>() {
                self.rank(database);
            }
        }
        // A subscriber that returns has lost its copy, so its old progress must not count.
        for (database, subscribers) in &self.access.rules.groups.shared {
            self.offline.retain(database, &subscribers.peers);
            if let Some(early) = self.early.get_mut(database) {
                early.retain(|peer| subscribers.peers.contains(peer));
            }
        }
        // Blocks that a read-only subscriber has skipped, or whose receiver has dropped them, may be acceptable now, so sync again.
        let policy = Arc::clone(&self.access);
        for (database, current) in &policy.rules.groups.shared {
            let earlier = before.rules.groups.shared.get(database);
            if earlier.is_some_and(|earlier| earlier.wanted != current.wanted) {
                for id in self.ranked_sessions(database) {
                    self.restate_wanted(id);
                }
            }
            if earlier.is_some_and(|earlier| {
                current.writers != earlier.writers || current.cutoffs != earlier.cutoffs
            }) {
                let is_reader = !current.writers.contains(&self.me);
                let peers = current.peers.iter();
                for peer in peers.filter(|it| is_reader || !current.writers.contains(it)) {
                    if let Some(id) = self.session_id(peer, database)
                        && let Some(session) = self.sessions.get_mut(&id)
                    {
                        session.carried = CarriedBlocks::default();
                    }
                    self.start_sync(*database, *peer, None);
                }
            }
        }
        for database in &before.rules.edge.stuck - &self.access.rules.edge.stuck {
            for id in self.ranked_sessions(&database) {
                self.make_ready(id);
            }
        }
        for (database, eviction) in &policy.rules.edge.evicted {
            if before.rules.edge.evicted.get(database) != Some(eviction) {
                for id in self.ranked_sessions(database) {
                    self.release_expired(id);
                }
            }
        }
        self.contacts.retain(&policy);
        std::mem::take(&mut self.out)
    }
}
