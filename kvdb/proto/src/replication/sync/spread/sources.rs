//! Chooses the one peer from which a node gets each author's blocks, as Plumtree does with a tree for each sender.
//!
//! **The rule.** A node gets blocks from their author if it has a session with it. It asks its two oldest peers, and the peer that it
//! last pulled from, to forward the blocks of all other authors. The first of them to deliver an author's block keeps that author.
//! A session can be dead for a while before it ends, so the peer of a pull forwards its authors until they deliver first again.

use std::collections::{BTreeMap, BTreeSet};

use crate::PeerId;
use crate::replication::limits::MAX_FRAME_ENTRIES;
use crate::replication::sync::SessionId;
use crate::replication::wire::spread::{AuthorTag, Feed};

/// More than one, so that the first block of an author still arrives at once if one of them is asleep.
const FORWARDERS: usize = 2;

/// The peer id of an Ed25519 identity ends with its key.
pub(super) fn tag(peer: &PeerId) -> AuthorTag {
    peer.as_ref()
        .digest()
        .last_chunk()
        .copied()
        .unwrap_or_default()
}

/// The sources of one database.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// The session that forwards each author that does not deliver by itself.
    forwarded: BTreeMap<AuthorTag, SessionId>,
    /// This peer had a block that no source has delivered, so it takes over every author that it delivers first.
    pub(super) last_pulled: Option<SessionId>,
}

impl Sources {
    /// A session was the first to deliver a block of another author. Returns whether the feeds have changed.
    pub(super) fn delivered(&mut self, author: &PeerId, by: SessionId) -> bool {
        let takes_over = match self.forwarded.get(&tag(author)) {
            Some(source) => *source != by && self.last_pulled == Some(by),
            None => self.forwarded.len() < MAX_FRAME_ENTRIES,
        };
        if takes_over {
            self.forwarded.insert(tag(author), by);
        }
        takes_over
    }

    /// An author was the first to deliver its own block. Returns whether the feeds have changed.
    pub(super) fn delivered_directly(&mut self, author: &PeerId) -> bool {
        self.forwarded.remove(&tag(author)).is_some()
    }

    /// The feed to ask of each of the `candidates`. `direct` has this node, and every peer with a session.
    pub(super) fn feeds(
        &mut self,
        candidates: &BTreeSet<SessionId>,
        direct: &BTreeSet<AuthorTag>,
    ) -> BTreeMap<SessionId, Feed> {
        self.forwarded
            .retain(|_, source| candidates.contains(source));
        let oldest = candidates.iter().take(FORWARDERS);
        let forwarders: BTreeSet<_> = oldest
            .chain(&self.last_pulled)
            .chain(self.forwarded.values())
            .collect();
        let feed = |id: &SessionId| {
            if !forwarders.contains(id) {
                return Feed::Own;
            }
            let elsewhere = self.forwarded.iter().filter(|(_, source)| *source != id);
            let excluded = direct
                .iter()
                .filter(|it| !self.forwarded.contains_key(*it))
                .chain(elsewhere.map(|(author, _)| author));
            Feed::AllBut(excluded.take(MAX_FRAME_ENTRIES).copied().collect())
        };
        candidates.iter().map(|id| (*id, feed(id))).collect()
    }
}
