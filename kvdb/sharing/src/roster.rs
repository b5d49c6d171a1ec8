//! The subscribers of a database: a set of signed changes to their rights, and each subscriber's latest signed state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::internal::Flaw;
use crdt::mutation::Defect;
use crdt::{Signed, Signer, Verifier};
use kvdb_proto::{Multiaddr, PeerId};
use sha2::{Digest as _, Sha256};

use super::declaration::{Declaration, SignedDeclaration};
use super::revocation::Revocations;
use super::{Charter, Host, MAX_CHANGES, MAX_ROSTER_CUTOFFS};
use crate::codec::Standard;
use kvdb_proto::internal::admission::MemberName;
use kvdb_proto::internal::codec::{Field as _, signed_part};

/// Tells apart the groups that share one database name. Every signature covers it.
pub type GroupId = [u8; 16];
pub(crate) type Digest = [u8; 16];
/// The start of a change's signature.
pub(crate) type ChangeId = [u8; 16];

const BASIS: &[u8] = b"kvdb/group-basis/1";
const DECLARATION: &[u8] = b"kvdb/group-declaration/1";
const CHANGE: &[u8] = b"kvdb/group-change/1";
const PRESENCE: &[u8] = b"kvdb/group-presence/1";

/// What a node may do with a shared database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Right {
    /// Read and write it, and change its group unless another node owns that.
    Write,
    /// Read it.
    Read,
    /// No access: the node was removed from the group.
    Removed,
}

/// Whether a node replicates a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// The node syncs the database.
    Active,
    /// It keeps its copy, and exchanges no writes.
    Paused,
    /// It has no copy, but keeps its right and may return.
    Left,
    /// It cannot open its copy.
    Unavailable,
}

/// A writer's signed change of one node's right.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Change {
    pub(crate) peer: PeerId,
    /// The number of times that the node was readmitted after a removal.
    pub(crate) admission: u32,
    /// Orders the changes since that admission, which itself has step 0.
    pub(crate) step: u32,
    pub(crate) right: Right,
    pub(crate) by: PeerId,
    pub(crate) signature: [u8; 64],
}

impl Change {
    pub(crate) fn id(&self) -> ChangeId {
        self.signature.first_chunk().copied().unwrap_or_default()
    }

    /// The sort key of one node's changes. A change ranks above those that its author had seen.
    fn rank(&self) -> (u32, bool, u32, Right) {
        let is_removal = self.right == Right::Removed;
        (self.admission, is_removal, self.step, self.right)
    }

    /// `None` for a forged signature.
    pub(crate) fn verify(&self, group: &GroupId, verifier: &mut dyn Verifier) -> Option<()> {
        verify(
            verifier,
            &self.by,
            message(CHANGE, group, &Standard.encode(self)),
            self.signature,
        )
    }

    pub(crate) fn is_restriction(&self) -> bool {
        self.step > 0 && self.right != Right::Write
    }
}

/// The state that the author of a change knew when it signed the change. Release 0.6.0 neither signs nor forwards this.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Basis {
    /// The author's own [term](Roster::term).
    pub(crate) term: usize,
    /// The restrictions that the change cancels.
    pub(crate) lifts: BTreeSet<ChangeId>,
    pub(crate) signature: [u8; 64],
}

/// The state, name and addresses that a subscriber publishes about itself.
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
pub(crate) struct SignedPresence {
    pub(crate) version: u32,
    pub(crate) presence: Presence,
    pub(crate) signature: [u8; 64],
}

/// One node's knowledge of a group.
#[derive(Debug, Clone, Default, Eq)]
pub struct Roster {
    pub(crate) changes: BTreeSet<Change>,
    pub(crate) presences: BTreeMap<PeerId, SignedPresence>,
    pub(crate) extension: RosterExtension,
    /// Messages omit it, so a peer's roster always has the default.
    pub(crate) charter: Charter,
}

impl PartialEq for Roster {
    /// Compares the entries, which is all that two nodes exchange.
    fn eq(&self, other: &Self) -> bool {
        self.changes == other.changes
            && self.presences == other.presences
            && self.extension == other.extension
    }
}

/// The part of a roster that version 1 of the protocol lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RosterExtension {
    pub(crate) bases: BTreeMap<ChangeId, Basis>,
    pub(crate) declarations: BTreeMap<PeerId, SignedDeclaration>,
    pub(crate) revocations: Revocations,
}

fn digest_of(bytes: &[u8]) -> Digest {
    Sha256::digest(bytes)
        .first_chunk()
        .copied()
        .unwrap_or_default()
}

pub(crate) fn digest_of_ids(ids: &BTreeSet<ChangeId>) -> Digest {
    digest_of(&ids.iter().flatten().copied().collect::<Vec<_>>())
}

fn basis_message(group: &GroupId, change: &Change, basis: &Basis) -> Vec<u8> {
    message(
        &[BASIS, &change.signature].concat(),
        group,
        &Standard.encode(basis),
    )
}

pub(crate) fn message(context: &[u8], group: &GroupId, encoded: &Bytes) -> Vec<u8> {
    signed_part(&[context, group].concat(), encoded)
}

/// Verifies a signature with the key at the end of the signer's Ed25519 peer id. `None` for a forged signature.
pub(crate) fn verify(
    verifier: &mut dyn Verifier,
    by: &PeerId,
    message: Vec<u8>,
    signature: [u8; 64],
) -> Option<()> {
    let public_key = by.to_bytes().last_chunk().copied().unwrap_or_default();
    let signed = Signed {
        public_key,
        signature,
        message,
    };
    (verifier.verify(&[signed]) == [true]).then_some(())
}

impl Roster {
    /// The group's terms.
    pub fn charter(&self) -> Charter {
        self.charter
    }

    /// The authors of the changes and revocations.
    pub fn signers(&self) -> BTreeSet<PeerId> {
        let revokers = self.extension.revocations.all.iter().map(|it| it.by);
        self.changes
            .iter()
            .map(|it| it.by)
            .chain(revokers)
            .collect()
    }

    /// The writer that last admitted a node or raised its right; `None` for the founder.
    pub fn admitted_by(&self, peer: &PeerId) -> Option<PeerId> {
        let grants = self.changes_of(peer).filter(|it| !it.is_restriction());
        let last = grants.max_by_key(|it| it.rank())?;
        Some(last.by).filter(|by| by != peer)
    }

    /// The nodes that are not removed, and that a node has admitted, directly or through one of them.
    pub fn admitted_through(&self, peer: &PeerId) -> BTreeSet<PeerId> {
        let mut admitted = BTreeMap::<PeerId, Vec<PeerId>>::new();
        for node in self.rights().into_keys().filter(|it| it != peer) {
            if let Some(by) = self.admitted_by(&node) {
                admitted.entry(by).or_default().push(node);
            }
        }
        let mut found = BTreeSet::new();
        let mut admitters = vec![*peer];
        while let Some(admitter) = admitters.pop() {
            let nodes = admitted.remove(&admitter).unwrap_or_default();
            found.extend(&nodes);
            admitters.extend(nodes);
        }
        found
    }

    /// The rights of the nodes whose revocations count.
    fn revokers(&self) -> BTreeMap<PeerId, Right> {
        let mut rights = self.rights();
        rights.retain(|peer, _| self.charter.lets_govern(peer));
        rights
    }

    pub(crate) fn changes_of(&self, peer: &PeerId) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(move |it| it.peer == *peer)
    }

    /// Of one node's changes, those that decide its right: the highest-ranking change, and each restriction that no change has lifted. A
    /// change without a `Basis`, as from release 0.6.0, lifts all restrictions that rank below it.
    fn in_force<'a>(&self, changes: impl Iterator<Item = &'a Change>) -> Vec<&'a Change> {
        let mut changes: Vec<_> = changes.collect();
        changes.sort_by_key(|it| it.rank());
        let mut in_force = Vec::new();
        let mut lifted = BTreeSet::<&ChangeId>::new();
        for change in changes.into_iter().rev() {
            if in_force.is_empty() || (change.is_restriction() && !lifted.contains(&change.id())) {
                in_force.push(change);
            }
            match self.extension.bases.get(&change.id()) {
                Some(basis) if !Defect::UnseenRemovalLifted.is_active() => {
                    lifted.extend(&basis.lifts);
                }
                _ => break,
            }
        }
        in_force
    }

    /// A node's current right; `None` if the node was never admitted.
    pub fn right(&self, peer: &PeerId) -> Option<Right> {
        self.in_force(self.changes_of(peer))
            .iter()
            .map(|it| it.right)
            .max()
    }

    /// The nodes that are not removed, including those that have unsubscribed.
    pub fn rights(&self) -> BTreeMap<PeerId, Right> {
        let changes = Vec::from_iter(&self.changes);
        let nodes = changes.chunk_by(|a, b| a.peer == b.peer);
        nodes
            .filter_map(|all| {
                self.in_force(all.iter().copied())
                    .into_iter()
                    .max_by_key(|it| it.right)
            })
            .filter(|it| it.right != Right::Removed)
            .map(|change| (change.peer, change.right))
            .collect()
    }

    /// The number of changes that have denied a node the right to write.
    pub fn term(&self, peer: &PeerId) -> usize {
        self.changes_of(peer)
            .filter(|it| it.right != Right::Write)
            .count()
    }

    /// The nodes that may write, and have declared that their copies have no refused blocks from an earlier term.
    pub fn writers(&self) -> BTreeSet<PeerId> {
        let mut writers = with_write_right(self.rights());
        writers.retain(|peer| match self.declaration(peer) {
            Some(declared) => declared.term >= Some(self.term(peer)),
            // Its copy may have blocks from the old group.
            None if self.charter.is_successor() => false,
            None => self.is_outdated(peer) || self.term(peer) == 0,
        });
        writers
    }

    /// The ids of all restrictions of a node, lifted or not.
    pub fn restrictions_of(&self, peer: &PeerId) -> BTreeSet<ChangeId> {
        self.changes_of(peer)
            .filter(|it| it.is_restriction())
            .map(Change::id)
            .collect()
    }

    pub(crate) fn restrictions(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| it.is_restriction())
    }

    pub(crate) fn restrictions_digest(&self) -> Digest {
        digest_of_ids(&self.restrictions().map(Change::id).collect())
    }

    /// Whether a subscriber runs release 0.6.0.
    pub(crate) fn is_mixed(&self) -> bool {
        self.subscribers().keys().any(|it| self.is_outdated(it))
    }

    /// The nodes that have a copy.
    pub fn subscribers(&self) -> BTreeMap<PeerId, Right> {
        let has_left = |it: &Presence| it.state == SubscriptionState::Left;
        let mut rights = self.rights();
        rights.retain(|peer, _| !self.presence(peer).is_some_and(has_left));
        rights
    }

    /// A node's presence; `None` until the node has published one.
    pub fn presence(&self, peer: &PeerId) -> Option<&Presence> {
        self.presences.get(peer).map(|it| &it.presence)
    }

    pub(crate) fn declaration(&self, peer: &PeerId) -> Option<&Declaration> {
        self.extension
            .declarations
            .get(peer)
            .map(|it| &it.declaration)
    }

    /// Whether a node runs release 0.6.0: it has published a presence, but no declaration.
    pub fn is_outdated(&self, peer: &PeerId) -> bool {
        self.presences.contains_key(peer) && self.declaration(peer).is_none()
    }

    /// A node's subscription state; `None` until the node has published a presence.
    pub fn state(&self, peer: &PeerId) -> Option<SubscriptionState> {
        let is_unavailable = self.declaration(peer).is_some_and(|it| !it.is_readable);
        Some(match self.presence(peer)?.state {
            state if state == SubscriptionState::Left || !is_unavailable => state,
            _ => SubscriptionState::Unavailable,
        })
    }

    pub(crate) fn digest(&self) -> Digest {
        digest_of(&self.extension.append_to(&Standard.encode(self)))
    }

    /// The part of the roster that a removed node may still see: only the changes of its own right.
    pub(crate) fn about(&self, peer: &PeerId) -> Self {
        let mut part = Self {
            changes: self.changes_of(peer).cloned().collect(),
            ..Self::default()
        };
        part.extension.bases = self.extension.bases.clone();
        part.prune();
        part
    }

    pub(crate) fn set_right(
        &mut self,
        group: &GroupId,
        by: PeerId,
        peer: PeerId,
        right: Right,
        host: &Host<'_>,
    ) {
        let current = self.right(&peer);
        let in_force = self.in_force(self.changes_of(&peer));
        // The step is at least the time in seconds. With a plain counter, a node that was restored from a backup could sign a restriction
        // that is identical to an already lifted one.
        let seconds = u32::try_from(host.now_ms / 1_000 % (1 << 31)).unwrap_or_default();
        let (admission, step) = match in_force.first() {
            None => (0, 0),
            Some(last) if current == Some(Right::Removed) => (last.admission.saturating_add(1), 0),
            Some(last) => (last.admission, last.step.saturating_add(1).max(seconds)),
        };
        let mut change = Change {
            peer,
            admission,
            step,
            right,
            by,
            signature: [0; 64],
        };
        change.signature = host
            .signer
            .sign(&message(CHANGE, group, &Standard.encode(&change)));
        let lifted = in_force
            .iter()
            .filter(|earlier| earlier.is_restriction() && !change.is_restriction());
        let mut basis = Basis {
            term: self.term(&by),
            lifts: lifted.map(|it| it.id()).collect(),
            signature: [0; 64],
        };
        basis.signature = host.signer.sign(&basis_message(group, &change, &basis));
        self.extension.bases.insert(change.id(), basis);
        self.changes.insert(change);
        self.prune();
    }

    pub(crate) fn declare(
        &mut self,
        group: &GroupId,
        me: PeerId,
        declaration: Declaration,
        host: &Host<'_>,
    ) {
        let last = self.extension.declarations.get(&me);
        if last.is_some_and(|it| it.declaration == declaration) || !self.rights().contains_key(&me)
        {
            return;
        }
        self.sign_declaration(group, me, declaration, host);
    }

    /// Signs this node's declaration again, so that the roster shows its [current time](Self::declared_at).
    pub(crate) fn renew_declaration(&mut self, group: &GroupId, me: PeerId, host: &Host<'_>) {
        if let Some(declaration) = self.declaration(&me).cloned() {
            self.sign_declaration(group, me, declaration, host);
        }
    }

    fn sign_declaration(
        &mut self,
        group: &GroupId,
        me: PeerId,
        declaration: Declaration,
        host: &Host<'_>,
    ) {
        let last = self.extension.declarations.get(&me);
        let mut new = SignedDeclaration {
            // The version is at least the wall-clock time, because after a restore or a removal the node does not know its last version.
            version: last.map_or(0, |it| it.version + 1).max(host.now_ms),
            declaration,
            signature: [0; 64],
        };
        new.signature = host
            .signer
            .sign(&message(DECLARATION, group, &Standard.encode(&new)));
        self.extension.declarations.insert(me, new);
    }

    /// When a node signed its declaration, in Unix ms by its own clock.
    pub(crate) fn declared_at(&self, peer: &PeerId) -> Option<u64> {
        let signed = self.extension.declarations.get(peer)?;
        Some(signed.version)
    }

    pub(crate) fn set_presence(
        &mut self,
        group: &GroupId,
        me: PeerId,
        signer: &dyn Signer,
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

    /// Adds the changes whose sender or author is a writer, or in an owned group those of the owner. Also adds any newer presences,
    /// declarations and revocations. Stops at a forged signature.
    pub(crate) fn merge(
        &mut self,
        group: &GroupId,
        sender: Option<&PeerId>,
        other: &Self,
        verifier: &mut dyn Verifier,
    ) {
        // Two passes: a declaration is accepted only after its node's admission, and can in turn make the sender a writer.
        for _ in 0..2 {
            let merged = self.merge_changes(group, sender, other, verifier);
            self.prune();
            if merged
                .and_then(|()| self.merge_states(group, other, verifier))
                .is_none()
            {
                return;
            }
        }
    }

    fn merge_states(
        &mut self,
        group: &GroupId,
        other: &Self,
        verifier: &mut dyn Verifier,
    ) -> Option<()> {
        let rights = self.rights();
        let declarations = &mut self.extension.declarations;
        for (peer, new) in &other.extension.declarations {
            let order =
                |declaration: &SignedDeclaration| (declaration.version, declaration.signature);
            let others = declarations
                .iter()
                .filter(|(id, _)| *id != peer)
                .map(|(_, it)| it);
            let cutoffs = others.chain([new]).map(|it| it.declaration.cutoffs.len());
            if rights.contains_key(peer)
                && declarations.get(peer).map(order) < Some(order(new))
                && cutoffs.sum::<usize>() <= MAX_ROSTER_CUTOFFS
            {
                verify(
                    verifier,
                    peer,
                    message(DECLARATION, group, &Standard.encode(new)),
                    new.signature,
                )?;
                declarations.insert(*peer, new.clone());
            }
        }
        for (peer, new) in &other.presences {
            let order = |presence: &SignedPresence| (presence.version, presence.signature);
            if rights.contains_key(peer) && self.presences.get(peer).map(order) < Some(order(new)) {
                verify(
                    verifier,
                    peer,
                    message(PRESENCE, group, &Standard.encode(new)),
                    new.signature,
                )?;
                self.presences.insert(*peer, new.clone());
            }
        }
        let rights = self.revokers();
        self.extension
            .revocations
            .merge(group, &other.extension.revocations, &rights, verifier)
    }

    /// Merges the changes that count. Grants of the right to write go first, since the new writers may have signed other changes. The
    /// result is the same as if the changes had arrived one by one.
    fn merge_changes(
        &mut self,
        group: &GroupId,
        sender: Option<&PeerId>,
        other: &Self,
        verifier: &mut dyn Verifier,
    ) -> Option<()> {
        let basis = |change: &Change| other.extension.bases.get(&change.id());
        let is_new = |change: &&Change| {
            !self.changes.contains(change) || basis(change) > self.extension.bases.get(&change.id())
        };
        let mut new: Vec<&Change> = other.changes.iter().filter(is_new).collect();
        let mut authors = BTreeSet::new();
        let mut is_from_writer = false;
        while !new.is_empty() {
            authors.extend(with_write_right(self.rights()));
            is_from_writer |= sender.is_some_and(|sender| self.writers().contains(sender));
            let is_mixed = self.is_mixed();
            let is_current = |change: &Change| match basis(change) {
                Some(basis) => basis.term >= self.term(&change.by),
                // A change without a basis counts only if release 0.6.0 may have sent it. Otherwise a removed node could evade the term
                // check by omitting the basis of its last readmission.
                None => is_mixed || self.declaration(&change.by).is_none(),
            };
            let counts = |change: &Change| match self.charter.owner {
                // Without its basis, an admission would lift restrictions that the owner had not lifted.
                Some(owner) if !Flaw::OwnerUnchecked.is_active() => {
                    change.by == owner && basis(change).is_some()
                }
                _ => is_from_writer || (authors.contains(&change.by) && is_current(change)),
            };
            let is_grant = |it: &Change| it.right == Right::Write;
            let has_grants = new.iter().any(|change| counts(change) && is_grant(change));
            let next = new.extract_if(.., |change| {
                counts(change) && is_grant(change) == has_grants
            });
            let next: Vec<&Change> = next.collect();
            if next.is_empty() {
                break;
            }
            for change in next {
                if self.changes.len() >= MAX_CHANGES && !self.changes.contains(change) {
                    continue;
                }
                change.verify(group, verifier)?;
                if let Some(basis) = basis(change) {
                    verify(
                        verifier,
                        &change.by,
                        basis_message(group, change, basis),
                        basis.signature,
                    )?;
                    self.extension.bases.insert(change.id(), basis.clone());
                }
                self.changes.insert(change.clone());
            }
        }
        Some(())
    }

    /// Drops the presences and declarations of removed nodes, the bases of discarded changes, and obsolete revocations.
    pub(crate) fn prune(&mut self) {
        let rights = self.rights();
        let changes: BTreeSet<_> = self.changes.iter().map(Change::id).collect();
        self.presences.retain(|peer, _| rights.contains_key(peer));
        self.extension
            .declarations
            .retain(|peer, _| rights.contains_key(peer));
        self.extension.bases.retain(|id, _| changes.contains(id));
        let rights = self.revokers();
        self.extension.revocations.prune(&rights);
    }
}

pub(crate) fn with_write_right(rights: BTreeMap<PeerId, Right>) -> BTreeSet<PeerId> {
    let writers = rights
        .into_iter()
        .filter(|(_, right)| *right == Right::Write);
    writers.map(|(peer, _)| peer).collect()
}
