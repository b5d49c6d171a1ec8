//! Shortens a roster for a peer that has most of it.
//!
//! A roster has one *part* for each node: the changes of that node's right, and the records that the node has signed about itself. A
//! message replaces a part with its hash if the receiver is likely to have the part. The receiver restores the whole roster, or else uses
//! none of it, so it never merges an admission without the restrictions that came with it.

use std::collections::{BTreeMap, BTreeSet};

use kvdb_proto::PeerId;

use super::Roster;
use super::roster::Digest;

/// The start of a part's digest. After a collision, the roster's digest does not match, and the nodes exchange whole rosters.
pub(crate) type PartId = [u8; 4];

/// A roster without some of its parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbridgedRoster {
    /// The digest of the whole roster, including the omitted parts.
    pub(crate) digest: Digest,
    pub(crate) omitted: BTreeSet<PartId>,
    pub(crate) enclosed: Roster,
}

impl AbridgedRoster {
    pub(crate) fn of(roster: &Roster, omits: impl Fn(&PeerId, &PartId) -> bool) -> Self {
        let mut omitted = BTreeSet::new();
        let mut enclosed = Roster::default();
        for (peer, part) in parts(roster) {
            let id = id_of(&part);
            if omits(&peer, &id) {
                omitted.insert(id);
            } else {
                append(&mut enclosed, part);
            }
        }
        Self {
            digest: roster.digest(),
            omitted,
            enclosed,
        }
    }

    /// The whole roster, if `ours` has all the omitted parts.
    pub(crate) fn restore(&self, ours: &Roster) -> Option<Roster> {
        let mut roster = self.enclosed.clone();
        for part in parts(ours)
            .into_values()
            .filter(|part| self.omitted.contains(&id_of(part)))
        {
            append(&mut roster, part);
        }
        (roster.digest() == self.digest).then_some(roster)
    }

    /// Abridges `ours` for the sender of this roster, omitting the parts that the sender has enclosed or named.
    pub(crate) fn response(&self, ours: &Roster) -> Self {
        let theirs = &self.omitted | &part_ids(&self.enclosed);
        Self::of(ours, |_, id| theirs.contains(id))
    }
}

pub(crate) fn part_ids(roster: &Roster) -> BTreeSet<PartId> {
    parts(roster).values().map(id_of).collect()
}

fn id_of(part: &Roster) -> PartId {
    part.digest().first_chunk().copied().unwrap_or_default()
}

fn parts(roster: &Roster) -> BTreeMap<PeerId, Roster> {
    let mut parts = BTreeMap::<PeerId, Roster>::new();
    let extension = &roster.extension;
    for change in &roster.changes {
        let part = parts.entry(change.peer).or_default();
        part.changes.insert(change.clone());
        part.extension.bases.extend(
            extension
                .bases
                .get(&change.id())
                .map(|basis| (change.id(), basis.clone())),
        );
    }
    for (peer, part) in &mut parts {
        part.presences
            .extend(roster.presences.get(peer).map(|it| (*peer, it.clone())));
        part.extension.declarations.extend(
            extension
                .declarations
                .get(peer)
                .map(|it| (*peer, it.clone())),
        );
    }
    for revocation in &extension.revocations.all {
        parts
            .entry(revocation.by)
            .or_default()
            .extension
            .revocations
            .all
            .insert(revocation.clone());
    }
    parts
}

fn append(
    roster: &mut Roster,
    Roster {
        changes,
        presences,
        extension,
        charter: _,
    }: Roster,
) {
    roster.changes.extend(changes);
    roster.presences.extend(presences);
    roster.extension.bases.extend(extension.bases);
    roster.extension.declarations.extend(extension.declarations);
    roster
        .extension
        .revocations
        .all
        .extend(extension.revocations.all);
}
