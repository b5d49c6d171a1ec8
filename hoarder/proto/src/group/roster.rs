//! The subscribers of a database: a grow-only set of signed changes to their rights, and the last word of each about itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{Signed, Signer, Verifier};
use kvdb_proto::{Multiaddr, PeerId};
use sha2::{Digest as _, Sha256};

use super::MAX_CHANGES;
use crate::names::MemberName;
use crate::wire::codec::{Field as _, Standard, signed_part};

/// Tells apart the groups that share one database name. Every signature covers it.
pub type GroupId = [u8; 16];
pub(super) type Digest = [u8; 16];

const CHANGE: &[u8] = b"kvdb/group-change/1";
const PRESENCE: &[u8] = b"kvdb/group-presence/1";

/// What a node may do with a shared database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Right {
    /// Read and write it, and change its group.
    Write,
    /// Read it.
    Read,
    /// Nothing.
    Removed,
}

/// Whether a node replicates a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// It does.
    Active,
    /// It keeps its copy, and exchanges no writes.
    Paused,
    /// It has no copy, but keeps its right and may return.
    Left,
}

/// A writer's decision about one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub(super) peer: PeerId,
    /// Counts the node's returns after a removal.
    pub(super) admission: u32,
    /// Counts the changes since that admission.
    pub(super) step: u32,
    pub(super) right: Right,
    pub(super) by: PeerId,
    pub(super) signature: [u8; 64],
}

impl Change {
    /// The highest change decides. So a removal wins over everything that has not seen it, and of two equal steps the stricter.
    fn rank(&self) -> (u32, bool, u32, Right) {
        let is_removal = self.right == Right::Removed;
        (self.admission, is_removal, self.step, self.right)
    }

    pub(super) fn is_restriction(&self) -> bool {
        self.step > 0 && self.right != Right::Write
    }
}

/// What a subscriber says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Presence {
    /// Whether it replicates the database.
    pub state: SubscriptionState,
    /// Its host name, or the configured one.
    pub name: Option<MemberName>,
    /// Where to dial it.
    pub addresses: Vec<Multiaddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SignedPresence {
    pub(super) version: u32,
    pub(super) presence: Presence,
    pub(super) signature: [u8; 64],
}

/// One node's knowledge of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster {
    pub(super) changes: BTreeSet<Change>,
    pub(super) presences: BTreeMap<PeerId, SignedPresence>,
}

fn message(context: &[u8], group: &GroupId, encoded: &Bytes) -> Vec<u8> {
    signed_part(&[context, group].concat(), encoded)
}

/// The peer id of an Ed25519 identity ends with its key.
fn verify(verifier: &mut dyn Verifier, by: &PeerId, message: Vec<u8>, signature: [u8; 64]) -> bool {
    let public_key = by.to_bytes().last_chunk().copied().unwrap_or_default();
    let signed = Signed {
        public_key,
        signature,
        message,
    };
    verifier.verify(&[signed]) == [true]
}

impl Roster {
    fn latest(&self, peer: &PeerId) -> Option<&Change> {
        let changes = self.changes.iter().filter(|it| it.peer == *peer);
        changes.max_by_key(|it| it.rank())
    }

    /// `None` for a node that was never admitted.
    pub fn right(&self, peer: &PeerId) -> Option<Right> {
        self.latest(peer).map(|it| it.right)
    }

    /// The nodes that are not removed, including those that have unsubscribed.
    pub fn rights(&self) -> BTreeMap<PeerId, Right> {
        let mut changes = Vec::from_iter(&self.changes);
        changes.sort_by_key(|it| it.rank());
        let mut rights = BTreeMap::new();
        rights.extend(changes.iter().map(|it| (it.peer, it.right)));
        rights.retain(|_, right| *right != Right::Removed);
        rights
    }

    /// The nodes that have a copy.
    pub fn subscribers(&self) -> BTreeMap<PeerId, Right> {
        let has_left = |it: &Presence| it.state == SubscriptionState::Left;
        let mut rights = self.rights();
        rights.retain(|peer, _| !self.presence(peer).is_some_and(has_left));
        rights
    }

    /// `None` until the node has introduced itself.
    pub fn presence(&self, peer: &PeerId) -> Option<&Presence> {
        self.presences.get(peer).map(|it| &it.presence)
    }

    pub(super) fn digest(&self) -> Digest {
        let hash = Sha256::digest(Standard.encode(self));
        hash.first_chunk().copied().unwrap_or_default()
    }

    /// What a removed node may still learn.
    pub(super) fn about(&self, peer: &PeerId) -> Self {
        let changes = self.changes.iter().filter(|it| it.peer == *peer);
        Self {
            changes: changes.cloned().collect(),
            presences: BTreeMap::new(),
        }
    }

    pub(super) fn set_right(
        &mut self,
        group: &GroupId,
        (by, signer): (PeerId, &dyn Signer),
        peer: PeerId,
        right: Right,
    ) {
        let (admission, step) = match self.latest(&peer) {
            None => (0, 0),
            Some(last) if last.right == Right::Removed => (last.admission.saturating_add(1), 0),
            Some(last) => (last.admission, last.step.saturating_add(1)),
        };
        let mut change = Change {
            peer,
            admission,
            step,
            right,
            by,
            signature: [0; 64],
        };
        change.signature = signer.sign(&message(CHANGE, group, &Standard.encode(&change)));
        self.changes.insert(change);
        self.forget_removed();
    }

    pub(super) fn set_presence(
        &mut self,
        group: &GroupId,
        (me, signer): (PeerId, &dyn Signer),
        presence: Presence,
    ) {
        let last = self.presences.get(&me);
        if last.is_some_and(|it| it.presence == presence) || !self.rights().contains_key(&me) {
            return;
        }
        let mut new = SignedPresence {
            version: last.map_or(0, |it| it.version.saturating_add(1)),
            presence,
            signature: [0; 64],
        };
        new.signature = signer.sign(&message(PRESENCE, group, &Standard.encode(&new)));
        self.presences.insert(me, new);
    }

    /// Adds the changes whose sender or author is a writer, and the newer presences. Stops at a forged signature.
    pub(super) fn merge(
        &mut self,
        group: &GroupId,
        (sender, other): (&PeerId, &Self),
        verifier: &mut dyn Verifier,
    ) {
        self.merge_changes(group, (sender, other), verifier);
        self.forget_removed();
        let rights = self.rights();
        for (peer, new) in &other.presences {
            let order = |it: &SignedPresence| (it.version, it.signature);
            if !rights.contains_key(peer) || self.presences.get(peer).map(order) >= Some(order(new))
            {
                continue;
            }
            let signed = message(PRESENCE, group, &Standard.encode(new));
            if !verify(verifier, peer, signed, new.signature) {
                return;
            }
            self.presences.insert(*peer, new.clone());
        }
    }

    /// New writers come first, since they may have signed the rest: the result is that of hearing the changes one by one.
    fn merge_changes(
        &mut self,
        group: &GroupId,
        (sender, other): (&PeerId, &Self),
        verifier: &mut dyn Verifier,
    ) {
        let mut new: Vec<Change> = other.changes.difference(&self.changes).cloned().collect();
        let mut trusted = BTreeSet::new();
        while !new.is_empty() {
            trusted.extend(writers(self.rights()));
            let counts = |it: &Change| trusted.contains(sender) || trusted.contains(&it.by);
            let is_grant = |it: &Change| it.right == Right::Write;
            let has_grants = new.iter().any(|it| counts(it) && is_grant(it));
            let next = new.extract_if(.., |it| counts(it) && is_grant(it) == has_grants);
            let next: Vec<Change> = next.collect();
            if next.is_empty() {
                return;
            }
            for change in next {
                let signed = message(CHANGE, group, &Standard.encode(&change));
                if self.changes.len() >= MAX_CHANGES
                    || !verify(verifier, &change.by, signed, change.signature)
                {
                    return;
                }
                self.changes.insert(change);
            }
        }
    }

    pub(super) fn forget_removed(&mut self) {
        let rights = self.rights();
        self.presences.retain(|peer, _| rights.contains_key(peer));
    }
}

pub(super) fn writers(rights: BTreeMap<PeerId, Right>) -> BTreeSet<PeerId> {
    let writers = rights.into_iter().filter(|it| it.1 == Right::Write);
    writers.map(|(peer, _)| peer).collect()
}
