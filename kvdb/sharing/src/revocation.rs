//! The roster's signed revocations of tickets.
//!
//! **The rule.** A roster keeps only the revocations whose authors may write. The others are not needed, because the restriction of their
//! author has voided every earlier ticket. A full roster may have had to drop a revocation, so it counts every ticket as revoked. Only a
//! restriction frees capacity, and that voids the tickets whose revocations were dropped.

use std::collections::{BTreeMap, BTreeSet};

use crdt::Verifier;
use crdt::internal::Flaw;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use super::roster::{message, verify};
use super::{GroupId, Host, Right, Roster};
use crate::codec::Standard;
use kvdb_proto::internal::admission::InvitationId;
use kvdb_proto::internal::codec::Field as _;

const REVOCATION: &[u8] = b"kvdb/group-revocation/1";

/// Most revocations of a roster. Users may fill half, which leaves capacity for concurrent revocations, departures and restores.
pub(crate) const MAX_REVOCATIONS: usize = 2_048;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Revoked {
    /// One ticket of any issuer.
    Ticket(InvitationId),
    /// The author's own tickets from before this time, in Unix ms.
    IssuedBefore(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Revocation {
    pub(crate) by: PeerId,
    pub(crate) revoked: Revoked,
    pub(crate) signature: [u8; 64],
}

impl Revocation {
    fn message(&self, group: &GroupId) -> Vec<u8> {
        message(REVOCATION, group, &Standard.encode(self))
    }

    fn issued_before(&self) -> Option<u64> {
        match self.revoked {
            Revoked::IssuedBefore(time) => Some(time),
            Revoked::Ticket(_) => None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Revocations {
    pub(crate) all: BTreeSet<Revocation>,
}

impl Revocations {
    pub(crate) fn add(&mut self, group: &GroupId, by: PeerId, revoked: Revoked, host: &Host<'_>) {
        let mut new = Revocation {
            by,
            revoked,
            signature: [0; 64],
        };
        new.signature = host.signer.sign(&new.message(group));
        if self.takes(&new) {
            self.insert(new);
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.all.len() >= MAX_REVOCATIONS
    }

    /// The author's `IssuedBefore`. It sorts after all of that author's other revocations.
    fn issued_before_of(&self, by: &PeerId) -> Option<&Revocation> {
        let last = Revocation {
            by: *by,
            revoked: Revoked::IssuedBefore(u64::MAX),
            signature: [u8::MAX; 64],
        };
        let found = self.all.range(..=last).next_back();
        found.filter(|it| it.by == *by && it.issued_before().is_some())
    }

    /// The revocation that `new` competes with: an author has only one `IssuedBefore`.
    fn rival_of(&self, new: &Revocation) -> Option<&Revocation> {
        new.issued_before().and(self.issued_before_of(&new.by))
    }

    /// Whether a revocation is new, and either replaces an older one or fits.
    fn takes(&self, new: &Revocation) -> bool {
        match self.rival_of(new) {
            Some(rival) => rival < new,
            None => !self.is_full() && !self.all.contains(new),
        }
    }

    fn insert(&mut self, new: Revocation) {
        if let Some(rival) = self.rival_of(&new).cloned() {
            self.all.remove(&rival);
        }
        self.all.insert(new);
    }

    /// Adds the revocations of `other` whose authors may write. Stops at a forged signature, and returns `None`.
    pub(crate) fn merge(
        &mut self,
        group: &GroupId,
        other: &Self,
        rights: &BTreeMap<PeerId, Right>,
        verifier: &mut dyn Verifier,
    ) -> Option<()> {
        for new in &other.all {
            if rights.get(&new.by) == Some(&Right::Write) && self.takes(new) {
                verify(verifier, &new.by, new.message(group), new.signature)?;
                self.insert(new.clone());
            }
        }
        self.prune(rights);
        Some(())
    }

    /// Drops the revocations of nodes that may not write.
    pub(crate) fn prune(&mut self, rights: &BTreeMap<PeerId, Right>) {
        self.all
            .retain(|it| rights.get(&it.by) == Some(&Right::Write));
    }
}

pub(crate) fn is_revoked(roster: &Roster, id: InvitationId) -> bool {
    let revocations = &roster.extension.revocations;
    let mut all = revocations.all.iter();
    let is_listed = all.any(|it| it.revoked == Revoked::Ticket(id));
    let may_be_dropped = revocations.is_full() && !Flaw::RevocationDropped.is_active();
    (is_listed || may_be_dropped) && !Defect::RevocationIgnored.is_active()
}

/// The time from which a node's tickets are valid, in Unix ms: when the node last left or was restored, or else 0.
pub(crate) fn valid_from(roster: &Roster, peer: &PeerId) -> u64 {
    let own = roster.extension.revocations.issued_before_of(peer);
    own.and_then(Revocation::issued_before).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    const GROUP: GroupId = [7; 16];

    /// Accepts every signature.
    struct Trusting;

    impl Verifier for Trusting {
        fn verify(&mut self, batch: &[crdt::Signed]) -> Vec<bool> {
            vec![true; batch.len()]
        }
    }

    fn id(number: usize) -> InvitationId {
        format!("{number:016x}").parse().unwrap()
    }

    /// Merges one author's revocations, while nodes 1 and 2 may write.
    fn hear(roster: &mut Roster, author: u8, revoked: impl IntoIterator<Item = Revoked>) {
        let by = member(author);
        let revocation = |revoked| Revocation {
            by,
            revoked,
            signature: [0; 64],
        };
        let theirs = Revocations {
            all: revoked.into_iter().map(revocation).collect(),
        };
        let rights = [1, 2].map(|it| (member(it), Right::Write)).into();
        let revocations = &mut roster.extension.revocations;
        let merged = revocations.merge(&GROUP, &theirs, &rights, &mut Trusting);
        assert!(merged.is_some());
    }

    fn tickets(numbers: std::ops::Range<usize>) -> impl Iterator<Item = Revoked> {
        numbers.map(|it| Revoked::Ticket(id(it)))
    }

    #[test]
    fn revocation_that_does_not_fit_still_holds_until_a_restriction() {
        let mut roster = Roster::default();
        let late = id(2 * MAX_REVOCATIONS);
        hear(&mut roster, 1, tickets(1..MAX_REVOCATIONS));
        assert!(!is_revoked(&roster, late));
        hear(&mut roster, 2, [id(0), late].map(Revoked::Ticket));
        assert_eq!(roster.extension.revocations.all.len(), MAX_REVOCATIONS);
        assert!(is_revoked(&roster, late));

        let rights = [(member(1), Right::Read), (member(2), Right::Write)].into();
        roster.extension.revocations.prune(&rights);
        assert!(is_revoked(&roster, id(0)) && !is_revoked(&roster, id(1)));
    }

    #[test]
    fn later_departure_replaces_the_earlier_one_and_needs_no_capacity() {
        let mut roster = Roster::default();
        hear(&mut roster, 1, [Revoked::IssuedBefore(10)]);
        hear(&mut roster, 1, tickets(2..MAX_REVOCATIONS));
        hear(&mut roster, 1, [5, 20].map(Revoked::IssuedBefore));
        assert!(!roster.extension.revocations.is_full());
        hear(&mut roster, 2, tickets(0..1));
        hear(&mut roster, 1, [Revoked::IssuedBefore(30)]);
        hear(&mut roster, 1, [Revoked::IssuedBefore(25)]);
        assert_eq!([1, 2].map(|it| valid_from(&roster, &member(it))), [30, 0]);
        assert_eq!(roster.extension.revocations.all.len(), MAX_REVOCATIONS);
    }
}
