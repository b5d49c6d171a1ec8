//! Evaluates a subscription: whether the node has caught up, and which blocks exist only in its copy.

use std::collections::BTreeSet;

use crdt::VersionVector;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;
use kvdb_proto::replication::internal::{PeerCopy, PeerStates};

use super::declaration::block_rules;
use super::{Group, LocalCopy, Right, SubscriptionState, missing, union};
use kvdb_proto::replication::Moment;

/// How long a connected peer has to report its blocks.
const CONFIRM_TIMEOUT: Moment = Moment::from_secs(5);

/// All that a node knows of one database's replication.
#[derive(Debug, Clone, Copy)]
pub struct SubscriptionView<'a> {
    /// The ticket group; `None` if the database syncs through a network key or `p2p.allow` instead.
    pub group: Option<&'a Group>,
    /// `None` if the copy cannot be opened.
    pub copy: Option<&'a LocalCopy>,
    /// The database's peers.
    pub peers: &'a PeerStates,
    /// The user has paused the database.
    pub is_paused: bool,
}

impl SubscriptionView<'_> {
    /// This node's right.
    pub fn right(&self) -> Right {
        self.group.map_or(Right::Write, Group::right)
    }

    /// This node's state.
    pub fn state(&self) -> SubscriptionState {
        match self.group {
            Some(group) if !group.is_subscribed() => SubscriptionState::Left,
            _ if self.copy.is_none() => SubscriptionState::Unavailable,
            _ if self.is_paused => SubscriptionState::Paused,
            _ => SubscriptionState::Active,
        }
    }

    /// A node's state according to the roster; `None` until the node has published a presence.
    pub fn state_of(&self, peer: &PeerId) -> Option<SubscriptionState> {
        self.group.map_or(Some(SubscriptionState::Active), |group| {
            group.roster().state(peer)
        })
    }

    /// Whether the node syncs with all its connected subscribers, has every block of theirs that counts, and has none that it must undo
    /// or cannot send. At least one subscriber must be connected, unless there is none.
    pub fn is_caught_up(&self) -> bool {
        let sessions = &self.peers.sessions;
        let is_alone = self.group.is_some_and(|group| {
            let never_joined = |peer| group.is_refused_by(peer) && self.state_of(peer).is_none();
            group.others().keys().all(never_joined)
        });
        self.state() == SubscriptionState::Active
            && self.right() != Right::Removed
            && self
                .group
                .is_none_or(|group| group.is_writer() || group.right() == Right::Read)
            && (is_alone || !sessions.is_empty())
            && self.has_compared()
            && self.missing() == 0
            && self.refused() == 0
            && (self.lacked_from().is_empty() || Defect::ReadersUnawaited.is_active())
            && self.stranded_peer().is_none()
    }

    /// Whether the node has completed its first download, and no subscriber that could send more is connected.
    pub fn is_ready_offline(&self) -> bool {
        let mut connected = self.peers.connections.keys();
        self.state() == SubscriptionState::Active
            && self.right() != Right::Removed
            && self.missing() == 0
            && self.refused() == 0
            && !connected.any(|peer| self.state_of(peer) == Some(SubscriptionState::Active))
    }

    /// Whether the peers have reported their blocks since the time `since`, at which a caller asked `waited` ago; `None` while they may
    /// still do so. After the timeout, one report is enough: a silent peer counts as absent, because a dead link looks connected for a
    /// while.
    pub fn is_confirmed(&self, since: Moment, waited: Moment) -> Option<bool> {
        let mut fresh = self
            .peers
            .sessions
            .values()
            .map(|it| it.known_at >= Some(since));
        if fresh.clone().all(|it| it) {
            return Some(true);
        }
        // An earlier request counts toward the timeout, so that a frozen peer delays only the first caller.
        let is_settled = self.peers.sessions.values().all(|peer| {
            let is_silent = |asked: Moment| asked + CONFIRM_TIMEOUT <= since + waited;
            peer.known_at >= Some(since) || peer.silent_since.is_some_and(is_silent)
        });
        let has_report = fresh.any(|it| it);
        (waited >= CONFIRM_TIMEOUT || (is_settled && has_report)).then_some(has_report)
    }

    /// Whether an anti-entropy round has ended with each connected peer that replicates the database.
    pub(crate) fn has_compared(&self) -> bool {
        let is_expected = |peer: &&PeerId| match self.group {
            Some(group) => {
                self.state_of(peer) == Some(SubscriptionState::Active) && !group.is_refused_by(peer)
            }
            None => self.peers.offering.contains(peer) && self.peers.remembered.contains_key(peer),
        };
        let mut expected = self.peers.connections.keys().filter(is_expected);
        expected.all(|it| self.peers.sessions.contains_key(it))
            && self.peers.sessions.values().all(|it| it.is_synced)
    }

    /// The connected peers with blocks that count and that this node lacks.
    pub(crate) fn lacked_from(&self) -> Vec<PeerId> {
        let Some(copy) = self.copy else {
            return Vec::new();
        };
        let has_more = |peer, theirs: &VersionVector| match self.group.map(Group::roster) {
            _ if copy.merged.dominates(theirs) => false,
            Some(roster) if !roster.writers().contains(peer) => !copy
                .merged
                .dominates(&copy.counted_at(peer, theirs, roster)),
            _ => true,
        };
        let ahead = self
            .peers
            .sessions
            .iter()
            .filter(|(peer, it)| has_more(*peer, &it.merged));
        ahead.map(|(peer, _)| *peer).collect()
    }

    /// The blocks that the connected writers have.
    pub(crate) fn at_writers(&self, group: &Group) -> VersionVector {
        let writers = group.other_writers().into_iter();
        union(writers.filter_map(|writer| Some(&self.peers.sessions.get(&writer)?.merged)))
    }

    /// A connected peer that needs a snapshot from this reader, because no connected writer has those values. Only writers may send
    /// snapshots, so the peer cannot catch up.
    pub(crate) fn stranded_peer(&self) -> Option<PeerId> {
        let group = self.group.filter(|it| !it.is_writer())?;
        let only_here = self
            .copy?
            .accepted(group.roster(), self.peers)
            .beyond(&self.at_writers(group));
        let mut sessions = self.peers.sessions.iter();
        let (peer, _) = sessions
            .find(|(_, session)| session.needs_rows && !session.merged.dominates(&only_here))?;
        Some(*peer)
    }

    /// The number of blocks that the node has yet to fetch, of those that the group had when it subscribed.
    pub fn missing(&self) -> u64 {
        let Some((group, copy)) = self.group.zip(self.copy) else {
            return 0;
        };
        let is_synced = |peer| self.peers.sessions.get(peer).is_some_and(|it| it.is_synced);
        // Blocks that no subscriber has any more will never arrive.
        if group.joined_peers().iter().all(is_synced) && self.lacked_from().is_empty() {
            return 0;
        }
        missing(
            &copy.counted(group.target(), &block_rules(group.roster())),
            &copy.merged,
        )
    }

    /// The number of blocks that the node has yet to undo, unless an absent writer has accepted them.
    pub fn refused(&self) -> u64 {
        match self.group.zip(self.copy) {
            Some((group, copy)) if !group.is_writer() && group.right() != Right::Removed => {
                missing(&copy.merged, &copy.accepted(group.roster(), self.peers))
            }
            _ => 0,
        }
    }

    /// The peers whose copies can stand in for this node's copy. A reader may discard blocks, and no node accepts a snapshot from it, so a
    /// reader's copy counts only for another reader, in a group that has no writer left.
    pub(crate) fn keepers(&self) -> BTreeSet<PeerId> {
        let Some(group) = self.group else {
            return self.peers.remembered.keys().copied().collect();
        };
        let mut keepers = group.other_writers();
        if keepers.is_empty() && group.right() != Right::Write {
            keepers = group.joined_peers();
        }
        keepers
    }

    /// The blocks that a peer last acknowledged as durable, unless it has since reported that it cannot open its copy.
    pub fn last_acknowledged(&self, peer: &PeerId) -> Option<&VersionVector> {
        let at_removal = self.group.and_then(|it| it.held_at_removal(peer));
        let remembered = at_removal.or(self.peers.remembered.get(peer));
        remembered.filter(|_| self.state_of(peer) != Some(SubscriptionState::Unavailable))
    }

    /// The number of blocks that the group would lose with this copy, by the peers' last acknowledgements.
    pub fn unsent(&self) -> u64 {
        self.copy.map_or(0, |it| self.unsent_of(&it.merged))
    }

    /// As [`Self::unsent`], among the blocks that the copy had at an earlier time.
    pub fn unsent_of(&self, merged: &VersionVector) -> u64 {
        let copies = self
            .keepers()
            .into_iter()
            .filter_map(|it| self.last_acknowledged(&it));
        missing(merged, &union(copies))
    }

    /// The blocks of `copy` that this node must still deliver before it stops: those that no other writer has. With no writer
    /// connected, it is enough that all connected readers have them.
    pub fn undelivered_of(&self, copy: &LocalCopy) -> u64 {
        let merged = &copy.merged;
        let sessions = &self.peers.sessions;
        let writers = self.keepers();
        let acknowledged = writers.iter().filter_map(|it| self.last_acknowledged(it));
        let connected = writers.iter().filter_map(|it| sessions.get_key_value(it));
        let at_connected: Vec<_> = connected.map(|(peer, it)| held(copy, peer, it)).collect();
        let at_writers = union(acknowledged.chain(&at_connected));
        let unsent = missing(merged, &at_writers);
        let at_readers = sessions
            .iter()
            .map(|(peer, reader)| missing(merged, &held(copy, peer, reader)));
        match at_readers.max() {
            Some(lacked) if at_connected.is_empty() => unsent.min(lacked),
            None if self.group.is_some_and(|it| it.joined_peers().is_empty()) => 0,
            _ => unsent,
        }
    }
}

/// The blocks that a peer has on disk, and its own, which it may have chosen not to sync.
fn held(copy: &LocalCopy, peer: &PeerId, session: &PeerCopy) -> VersionVector {
    let mut held = session.durable.clone();
    for (id, seq) in session.merged.iter() {
        if copy.authors.get(&id) == Some(peer) {
            held.raise(id, seq);
        }
    }
    held
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    const SINCE: Moment = Moment::from_secs(100);

    /// The result for a caller that asked at `SINCE`, with one peer that was asked at `silent_since` and has not responded.
    fn confirmed(silent_since: u64, other_known_at: u64, waited: u64) -> Option<bool> {
        let silent = PeerCopy {
            silent_since: Some(Moment::from_secs(silent_since)),
            ..PeerCopy::default()
        };
        let other = PeerCopy {
            known_at: Some(Moment::from_secs(other_known_at)),
            ..PeerCopy::default()
        };
        let peers = PeerStates {
            sessions: [(member(1), silent), (member(2), other)].into(),
            ..PeerStates::default()
        };
        let view = SubscriptionView {
            group: None,
            copy: None,
            peers: &peers,
            is_paused: false,
        };
        view.is_confirmed(SINCE, Moment::from_secs(waited))
    }

    #[test]
    fn unsynced_block_counts_as_delivered_only_at_its_author() {
        let writer = crdt::ReplicaId([1; 16]);
        let merged: VersionVector = [(writer, 1)].into_iter().collect();
        let session = PeerCopy {
            merged: merged.clone(),
            ..PeerCopy::default()
        };
        let peers = PeerStates {
            sessions: [(member(1), session)].into(),
            remembered: [(member(1), VersionVector::default())].into(),
            ..PeerStates::default()
        };
        for (author, undelivered) in [(member(0), 1), (member(1), 0)] {
            let copy = LocalCopy {
                merged: merged.clone(),
                authors: [(writer, author)].into(),
            };
            let view = SubscriptionView {
                group: None,
                copy: Some(&copy),
                peers: &peers,
                is_paused: false,
            };
            assert_eq!(view.undelivered_of(&copy), undelivered);
        }
    }

    #[test]
    fn silent_peer_delays_callers_only_until_its_request_has_timed_out() {
        assert_eq!(confirmed(100, 100, 4), None);
        assert_eq!(confirmed(100, 100, 5), Some(true));
        assert_eq!(confirmed(97, 100, 1), None);
        assert_eq!(confirmed(97, 100, 2), Some(true));
        assert_eq!(confirmed(90, 100, 0), Some(true));
    }

    #[test]
    fn responsive_peer_must_still_report() {
        assert_eq!(confirmed(90, 99, 4), None);
        assert_eq!(confirmed(90, 99, 5), Some(false));
    }
}
