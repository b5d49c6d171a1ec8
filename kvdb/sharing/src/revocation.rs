//! The roster's signed revocations of tickets.
//!
//! **The rule.** A roster keeps only the revocations whose authors may write. The others are not needed, because the restriction of their
//! author has voided every earlier ticket.

use std::collections::{BTreeMap, BTreeSet};

use crdt::Verifier;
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
        if self.all.len() < MAX_REVOCATIONS {
            self.all.insert(new);
        }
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
            if rights.get(&new.by) == Some(&Right::Write)
                && self.all.len() < MAX_REVOCATIONS
                && !self.all.contains(new)
            {
                verify(verifier, &new.by, new.message(group), new.signature)?;
                self.all.insert(new.clone());
            }
        }
        self.prune(rights);
        Some(())
    }

    /// Drops the revocations of nodes that may not write, and all but the latest `IssuedBefore` of each author.
    pub(crate) fn prune(&mut self, rights: &BTreeMap<PeerId, Right>) {
        let times = self
            .all
            .iter()
            .filter_map(|revocation| Some((revocation.by, revocation.issued_before()?)));
        let latest: BTreeMap<_, _> = times.collect();
        self.all.retain(|revocation| {
            rights.get(&revocation.by) == Some(&Right::Write)
                && revocation
                    .issued_before()
                    .is_none_or(|time| latest.get(&revocation.by) == Some(&time))
        });
    }
}

pub(crate) fn is_revoked(roster: &Roster, id: InvitationId) -> bool {
    let mut all = roster.extension.revocations.all.iter();
    all.any(|it| it.revoked == Revoked::Ticket(id)) && !Defect::RevocationIgnored.is_active()
}

/// The time from which a node's tickets are valid, in Unix ms: when the node last left or was restored, or else 0.
pub(crate) fn valid_from(roster: &Roster, peer: &PeerId) -> u64 {
    let own = roster
        .extension
        .revocations
        .all
        .iter()
        .filter(|it| it.by == *peer);
    own.filter_map(Revocation::issued_before).max().unwrap_or(0)
}
