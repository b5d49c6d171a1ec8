//! Decides which blocks of a restricted (removed or read-only) node count, from each subscriber's declaration about its own copy.
//!
//! **The rule.** A node that hears of a restriction declares a *cutoff*, the last seq that it accepts, for each writer id that the
//! restricted node has in its copy. Only a writer's cutoffs accept blocks, and the highest cutoff holds, also after a readmission. A node
//! that regains the right to write acts as a reader until every block in its copy counts.
//!
//! For example, X has written blocks 1 to 9 when it is removed. Writer A has 5 of them, writer B has 7, and reader R has all. They
//! declare 5, 7 and 0. R then carries 6 and 7 to A, and undoes 8 and 9.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Flaw;
use crdt::mutation::Defect;
use crdt::{ReplicaId, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::internal::Subscribers;
use kvdb_proto::replication::internal::PeerStates;

use super::roster::{Change, ChangeId, Digest, digest_of_ids};
use super::{MAX_CUTOFFS, Right, Roster, bounded, union};

/// The blocks of this node's copy.
#[derive(Debug, Clone, Default)]
pub struct LocalCopy {
    /// The merged blocks.
    pub merged: VersionVector,
    /// The node that owns each writer id of the merged blocks.
    pub authors: BTreeMap<ReplicaId, PeerId>,
}

impl LocalCopy {
    /// The subset of `blocks` that counts under `rules`.
    pub(crate) fn counted(&self, blocks: &VersionVector, rules: &Subscribers) -> VersionVector {
        let last = |id| rules.last_counted(&id, self.authors.get(&id));
        blocks
            .iter()
            .map(|(id, seq)| (id, seq.min(last(id))))
            .collect()
    }

    /// The blocks of a peer that count. Only a node that has a writer id's blocks knows their author. So if this copy has none, and the
    /// peer declares no cutoff for that id, they all count: another node's cutoff may date from before their author's admission.
    pub(crate) fn counted_at(
        &self,
        peer: &PeerId,
        blocks: &VersionVector,
        roster: &Roster,
    ) -> VersionVector {
        let mut counted = self.counted(blocks, &block_rules(roster));
        let Some(declared) = roster.declaration(peer) else {
            return counted;
        };
        for (id, seq) in blocks.iter() {
            if !self.authors.contains_key(&id) && !declared.cutoffs.contains_key(&id) {
                counted.raise(id, seq);
            }
        }
        counted
    }

    /// The blocks of this copy that count by the roster, or that a writer has acknowledged. A writer of release 0.6.0 declares no cutoffs,
    /// so its last acknowledgement is used instead.
    pub(crate) fn accepted(&self, roster: &Roster, peers: &PeerStates) -> VersionVector {
        let rules = block_rules(roster);
        let acknowledged =
            rules
                .writers
                .iter()
                .filter_map(|writer| match peers.sessions.get(writer) {
                    Some(session) => Some(&session.durable),
                    None => peers
                        .remembered
                        .get(writer)
                        .filter(|_| roster.is_outdated(writer)),
                });
        let all = union(acknowledged.chain([&self.counted(&self.merged, &rules)]));
        self.merged
            .iter()
            .map(|(id, seq)| (id, seq.min(all.get(&id))))
            .collect()
    }
}

/// A subscriber's statement about its own copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Declaration {
    pub(crate) is_readable: bool,
    /// The node's latest [term](Roster::term) as a writer.
    pub(crate) term: Option<usize>,
    /// The digest of the restrictions that the cutoffs take into account.
    pub(crate) heard: Digest,
    pub(crate) cutoffs: BTreeMap<ReplicaId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SignedDeclaration {
    pub(crate) version: u64,
    pub(crate) declaration: Declaration,
    pub(crate) signature: [u8; 64],
}

/// The source of this node's declaration. It is stored apart from the roster, because after a restore the group returns a newer
/// declaration, which does not describe the restored copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CopyReview {
    pub(crate) term: Option<usize>,
    pub(crate) heard: BTreeSet<ChangeId>,
    pub(crate) cutoffs: BTreeMap<ReplicaId, u64>,
    /// The copy's blocks when this node last heard of a restriction. A removed node may be told this version vector, but no later one.
    pub(crate) heard_at: Option<VersionVector>,
    /// On a removed node: the `heard_at` of each writer that has reported the removal. A removed node has no sync sessions, so nothing else
    /// updates the acknowledgements that it remembers.
    pub(crate) at_removal: BTreeMap<PeerId, VersionVector>,
}

/// The part of the access rules that says which blocks count.
pub(crate) fn block_rules(roster: &Roster) -> Subscribers {
    let mut rules = Subscribers {
        writers: roster.writers(),
        ..Subscribers::default()
    };
    let is_successor = roster.charter.is_successor() && !Flaw::OldBlocksCount.is_active();
    let is_readmitted =
        |writer: &&PeerId| is_successor || (roster.term(writer) > 0 && !roster.is_outdated(writer));
    rules.readmitted = rules
        .writers
        .iter()
        .filter(is_readmitted)
        .copied()
        .collect();
    for (peer, signed) in &roster.extension.declarations {
        let is_writer = rules.writers.contains(peer);
        for (id, seq) in &signed.declaration.cutoffs {
            raise(&mut rules.cutoffs, *id, if is_writer { *seq } else { 0 });
        }
    }
    rules
}

fn raise(cutoffs: &mut BTreeMap<ReplicaId, u64>, id: ReplicaId, seq: u64) {
    let cutoff = cutoffs.entry(id).or_default();
    *cutoff = seq.max(*cutoff);
}

impl CopyReview {
    /// The review for a record that release 0.6.0 has stored. In that release, a readmitted node became a writer at once.
    pub(crate) fn migrated(roster: &Roster, me: &PeerId) -> Self {
        Self {
            term: (roster.right(me) == Some(Right::Write)).then(|| roster.term(me)),
            heard: roster.restrictions().map(Change::id).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn declaration(&self, is_readable: bool) -> Declaration {
        Declaration {
            is_readable,
            term: self.term,
            heard: digest_of_ids(&self.heard),
            cutoffs: self.cutoffs.clone(),
        }
    }

    /// The nodes with a restriction that the cutoffs do not take into account yet.
    pub(crate) fn unheard(&self, roster: &Roster) -> BTreeSet<PeerId> {
        let unheard = roster
            .restrictions()
            .filter(|restriction| !self.heard.contains(&restriction.id()));
        unheard.map(|it| it.peer).collect()
    }

    /// Whether the roster has a removal of this node that the cutoffs do not take into account yet. It may already be lifted.
    pub(crate) fn has_unheard_removal(&self, roster: &Roster, me: &PeerId) -> bool {
        let mut changes = roster.changes_of(me);
        changes.any(|change| change.right == Right::Removed && !self.heard.contains(&change.id()))
    }

    pub(crate) fn is_writer(&self, roster: &Roster, me: &PeerId) -> bool {
        roster.right(me) == Some(Right::Write) && self.term >= Some(roster.term(me))
    }

    /// Adds a cutoff for each writer id whose blocks in the copy the roster does not account for.
    pub(crate) fn update_cutoffs(&mut self, roster: &Roster, me: &PeerId, copy: &LocalCopy) {
        let rules = block_rules(roster);
        let unheard = self.unheard(roster);
        let is_writer = self.is_writer(roster, me);
        if !unheard.is_empty() {
            self.heard_at = Some(bounded(&copy.merged));
        }
        if roster.right(me) != Some(Right::Removed) {
            self.at_removal.clear();
        }
        if !is_writer {
            self.cutoffs.values_mut().for_each(|it| *it = 0);
        }
        for (id, seq) in copy.merged.iter() {
            let author = copy.authors.get(&id);
            let last = match author {
                Some(author) if rules.is_unrestricted(author) => {
                    // The blocks had arrived before their author's admission.
                    self.cutoffs.remove(&id);
                    continue;
                }
                Some(author) if unheard.contains(author) => {
                    rules.cutoffs.get(&id).copied().unwrap_or(0)
                }
                _ => rules.last_counted(&id, author),
            };
            if last < seq && (self.cutoffs.len() < MAX_CUTOFFS || self.cutoffs.contains_key(&id)) {
                raise(&mut self.cutoffs, id, if is_writer { seq } else { 0 });
            }
        }
        self.heard = roster.restrictions().map(Change::id).collect();
    }

    /// Gives a cutoff to the writer ids of blocks that come from outside the group. It stays 0 until this node is a writer.
    pub(crate) fn cut_off(&mut self, blocks: &VersionVector) {
        let ids = blocks.iter().take(MAX_CUTOFFS);
        self.cutoffs = ids.map(|(id, _)| (id, 0)).collect();
    }

    /// Recovers, from this writer's own declaration in the roster, the cutoffs that it had declared before it was restored from a backup.
    pub(crate) fn recover_cutoffs(&mut self, roster: &Roster, me: &PeerId) {
        let own = roster.declaration(me).filter(|it| it.term == self.term);
        for (id, seq) in own.into_iter().flat_map(|it| &it.cutoffs) {
            if self.cutoffs.len() < MAX_CUTOFFS {
                raise(&mut self.cutoffs, *id, *seq);
            }
        }
    }

    /// Makes this node a writer if it has that right. Every block in its copy then counts.
    pub(crate) fn begin_term(&mut self, roster: &Roster, me: &PeerId) {
        if roster.right(me) == Some(Right::Write) {
            self.term = Some(roster.term(me));
        }
    }

    /// As [`Self::begin_term`], unless the copy has refused blocks.
    pub(crate) fn begin_term_if_clean(
        &mut self,
        roster: &Roster,
        me: &PeerId,
        copy: &LocalCopy,
        peers: &PeerStates,
    ) {
        if self.is_writer(roster, me)
            || copy.accepted(roster, peers) == copy.merged
            || Defect::ReadmissionMerges.is_active()
        {
            self.begin_term(roster, me);
        }
    }
}
