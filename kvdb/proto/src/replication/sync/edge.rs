//! Checks received blocks against the sender's grant, and rate-limits the start of sync with reconnecting edge replicas.

pub(crate) mod quota;

use crdt::VersionVector;

use super::round::raise_bounded;
use super::{Block, Dot, Moment, PeerId, SessionId, SyncMachine};
use crate::access::Policy;
use crate::limits::replication::{REPLICA_START_BURST, REPLICA_START_GAP};

/// Whether this node accepts all of a peer's data, if necessary as a snapshot. It does not if the peer's write access is limited, or if the
/// peer is an edge replica whose snapshot would bring back blocks that a rebase has discarded.
pub(super) fn wants_all(
    policy: &Policy,
    peer: &PeerId,
    database: &crdt::DatabaseId,
    ours: &VersionVector,
    theirs: &VersionVector,
) -> bool {
    let returns = |dot| theirs.covers(dot) && !ours.covers(dot);
    policy.may_replace(peer, database)
        && (policy.counts_as_copy(peer) || !policy.rules.edge.discarded.iter().any(returns))
}

impl SyncMachine {
    /// Drops the blocks that a replica may not send, and those that would wait for them. Neither is misbehaviour: the replica
    /// relays other nodes' blocks, and may not know its current grant.
    pub(super) fn enforce_grant(&mut self, id: SessionId, blocks: &mut Vec<Block>) {
        let is_rebasing = self
            .sessions
            .get(&id)
            .is_some_and(|it| self.is_rebasing(&it.database));
        let Some(session) = self.sessions.get_mut(&id) else {
            return;
        };
        let peer = &session.peer;
        let database = &session.database;
        if is_rebasing {
            return blocks.clear();
        }
        if !self.access.may_write(peer, database) {
            let groups = &self.access.rules.groups;
            let peer = *peer;
            let database = *database;
            let is_carrier = groups.is_shared(&database) && !groups.leaving.contains(&database);
            let Some(local) = self.locals.get(&database).filter(|_| is_carrier) else {
                return blocks.clear();
            };
            if session.carried.filter(blocks, &self.access, local) {
                self.start_sync(database, peer, None);
            }
            return;
        }
        let scope = self.access.scope(peer, database);
        let discarded = &self.access.rules.edge.discarded;
        let is_limited =
            scope.is_some() || !(discarded.is_empty() || self.access.counts_as_copy(peer));
        let Some(local) = self.locals.get(database).filter(|_| is_limited) else {
            return;
        };
        let mut is_early = false;
        blocks.retain(|block| {
            let Dot { replica, seq } = block.dot();
            if scope.is_some_and(|it| !it.permits(block)) || discarded.contains(&block.dot()) {
                return false;
            }
            let mut needed = block.builds_on().chain([Dot {
                replica,
                seq: seq - 1,
            }]);
            let is_ready = needed.all(|on| local.vv().covers(&on) || session.admitted.covers(&on));
            is_early |= !is_ready;
            let is_free = scope.is_none() || local.vv().covers(&block.dot());
            is_ready
                && (is_free || self.manifests.admit(*peer, block, self.now))
                && raise_bounded(&mut session.admitted, replica, seq, local)
        });
        if let Some(scope) = scope {
            for block in blocks {
                block.only_adding(&scope.add_only);
            }
        }
        if is_early {
            // The dependency may be on its way from another member.
            self.mark_unsynced(id);
        }
    }

    /// When to offer databases to a peer that has just connected; `None` means immediately.
    pub(super) fn start_time(&mut self, peer: &PeerId) -> Option<Moment> {
        if self.access.counts_as_copy(peer) {
            return None;
        }
        // A replica that reconnects keeps its place, so that it cannot lengthen the queue.
        if let Some(offer) = self.deferred.iter().find(|it| it.peer == *peer) {
            return Some(offer.at);
        }
        self.replicas_started = self.replicas_started.max(self.now) + REPLICA_START_GAP;
        let at = self
            .replicas_started
            .saturating_sub(REPLICA_START_GAP * REPLICA_START_BURST);
        (at > self.now).then_some(at)
    }
}
