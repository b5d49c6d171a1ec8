//! Chooses the one peer from which a node gets each author's blocks, as Plumtree does with a tree for each sender.
//!
//! **The rule.** A node gets blocks from their author if it has a session with the author. It asks its two oldest peers, and the peer that
//! it last pulled from, to forward the blocks of all other authors. The first forwarder to deliver a block of an author becomes that
//! author's only source.
//!
//! A session can be dead for a while before it ends. The peer of a pull therefore takes over each author whose blocks it delivers first,
//! until that author again delivers a block first.

use std::collections::{BTreeMap, BTreeSet};

use crate::PeerId;
use crate::limits::replication::MAX_FRAME_ENTRIES;
use crate::replication::sync::SessionId;
use crate::wire::spread::{AuthorTag, Feed};

/// The number of default forwarders. More than one, so that an author's first block still arrives at once if a forwarder is unresponsive.
const FORWARDERS: usize = 2;

/// Abbreviates a peer id to its last bytes. For an Ed25519 identity, these are the end of its public key.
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
    /// For each author whose blocks do not arrive directly, the session that forwards them.
    forwarded: BTreeMap<AuthorTag, SessionId>,
    /// The session of the latest pull. Its peer had a block that no source had delivered, so it takes over every author whose block it
    /// delivers first.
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

    /// The feed to request from each of the `candidates`. `direct` contains the tags of this node and of every peer with a session.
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
