//! A database's configuration: the members whose copies count, and how many of them form a quorum. See `docs/design/voters.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::VersionVector;
use crdt::mutation::{Defect, Mutation, active};
use kvdb_proto::PeerId;

use super::{Claim, ClaimState, majority};
use crate::wire::codec::{Messages as _, Standard, invalid, messages, records};
use crate::wire::{Report, WireError};

/// A set of voters. Every write quorum of `write` voters intersects every read quorum of `read()` voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    /// The voters, in ascending order.
    pub peers: Vec<PeerId>,
    /// The write quorum W. While there are fewer than W voters, each voter has every confirmed write, and no new write can be confirmed.
    pub write: u8,
}

impl Voters {
    pub(crate) fn new(peers: impl IntoIterator<Item = PeerId>, write: u8) -> Self {
        let mut peers = Vec::from_iter(peers);
        peers.sort_unstable();
        peers.dedup();
        Self { peers, write }
    }

    /// Voters whose write quorum is a majority.
    pub(crate) fn majority(peers: impl IntoIterator<Item = PeerId>) -> Self {
        let mut voters = Self::new(peers, 0);
        voters.write = u8::try_from(majority(voters.peers.len())).unwrap_or(u8::MAX);
        voters
    }

    pub(crate) fn contains(&self, peer: &PeerId) -> bool {
        self.peers.contains(peer)
    }

    pub(crate) fn count(&self, counts: impl Fn(&PeerId) -> bool) -> usize {
        self.peers.iter().filter(|peer| counts(peer)).count()
    }

    /// The read quorum R.
    pub(crate) fn read(&self) -> usize {
        if Defect::QuorumFromHolders.is_active() {
            return 1;
        }
        self.peers.len().saturating_sub(self.write.into()) + 1
    }

    pub(crate) fn is_read_quorum(&self, counts: impl Fn(&PeerId) -> bool) -> bool {
        self.count(counts) >= self.read()
    }

    /// Whether every read quorum includes a voter for which `counts` is true.
    pub(crate) fn meets_all_reads(&self, counts: impl Fn(&PeerId) -> bool) -> bool {
        self.count(counts) >= self.peers.len().min(self.write.into())
    }
}

/// The voters of a database, or of the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Configuration {
    /// The number of the decision that put this configuration in force; 0 if it is [derived](Self::derived).
    pub(crate) number: u64,
    /// The id of the latest recovery before this configuration. A recovery needs no agreement, and voids all earlier configurations.
    pub(crate) recovery: u64,
    pub(crate) current: Voters,
    /// The voters after the change in progress. Until it ends, every quorum must hold in both sets.
    pub(crate) next: Option<Voters>,
    /// `current` was chosen while the database was empty.
    pub(crate) is_first: bool,
    /// The holder count that a database with default settings has reached.
    pub(crate) holders: u8,
    /// The number of disks for which a default write waits. After an upgrade or a recovery, older writes may be on only `current.write`
    /// disks.
    pub(crate) copies: u8,
}

records! { Voters [peers, write: "a write quorum"]; }
messages! { Configuration:
    1 (Self { number, recovery, current, next: None, is_first, holders, copies })
        [number: "a number", recovery: "a recovery", current, is_first: "is first", holders: "holders", copies: "copies"]
    2 (Self { number, recovery, current, next: Some(next), is_first, holders, copies })
        [number: "a number", recovery: "a recovery", current, is_first: "is first", holders: "holders", copies: "copies", next]
}

impl Configuration {
    /// A configuration that the members have not agreed on.
    pub(crate) const fn of(current: Voters) -> Self {
        Self {
            number: 0,
            recovery: 0,
            copies: current.write,
            current,
            next: None,
            is_first: false,
            holders: 1,
        }
    }

    /// The rule of protocol level 4: every claimant that was ever ready votes. It applies until the members agree on a record.
    pub(crate) fn derived(claims: &BTreeMap<PeerId, Claim>, least: u8) -> Self {
        let voters = claims.iter().filter(|(_, claim)| claim.ever_ready);
        Self::of(Voters::new(voters.map(|(peer, _)| *peer), least))
    }

    pub(crate) fn is_agreed(&self) -> bool {
        self.number > 0
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = &Voters> + Clone {
        [&self.current].into_iter().chain(&self.next)
    }

    fn binding(&self) -> impl Iterator<Item = &Voters> {
        self.sets().take(if Defect::JointIgnored.is_active() {
            1
        } else {
            2
        })
    }

    /// The voters of `current` and `next`, without duplicates.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &PeerId> + Clone {
        let next = self.next.iter().flat_map(|it| &it.peers);
        let added = next.filter(|peer| !self.current.contains(peer));
        self.current.peers.iter().chain(added)
    }

    pub(crate) fn is_voter(&self, peer: &PeerId) -> bool {
        self.sets().any(|it| it.contains(peer))
    }

    pub(crate) fn is_read_quorum(&self, counts: impl Fn(&PeerId) -> bool) -> bool {
        self.binding().all(|it| it.is_read_quorum(&counts))
    }

    pub(crate) fn is_write_quorum(&self, counts: impl Fn(&PeerId) -> bool) -> bool {
        self.binding()
            .all(|voters| voters.count(&counts) >= voters.write.into())
    }

    /// How many of the members for which `counts` is true can fail before reads or default writes stop; `None` if they are no quorum.
    pub(crate) fn spare(&self, counts: impl Fn(&PeerId) -> bool) -> Option<usize> {
        let copies = self.current.count(&counts).checked_sub(self.copies.into());
        let spare = |voters: &Voters| {
            voters
                .count(&counts)
                .checked_sub(voters.read().max(voters.write.into()))
        };
        self.binding().map(spare).fold(copies, Option::min)
    }

    /// Whether the members for which `counts` is true are both a read and a write quorum. Any two such quorums intersect.
    pub(crate) fn is_quorum(&self, counts: impl Fn(&PeerId) -> bool) -> bool {
        self.spare(counts).is_some()
    }

    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let it = Self::from_bytes(bytes.clone())?;
        let is_valid = it.is_agreed()
            && it.holders.min(it.copies) > 0
            && it.sets().all(|set| set.write > 0 && !set.peers.is_empty());
        Ok(is_valid.then_some(it).ok_or(invalid("a configuration"))?)
    }
}

/// A database's configuration and claims. The configuration names the voters, and the claims say which voters still have their copies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Holders<'a> {
    pub(crate) configuration: &'a Configuration,
    pub(crate) claims: &'a BTreeMap<PeerId, Claim>,
}

impl<'a> Holders<'a> {
    /// Whether the member has caught up on its present store.
    pub(crate) fn has_copy(self, peer: &PeerId) -> bool {
        self.claims.get(peer).is_some_and(|claim| claim.was_ready)
    }

    /// Whether the member is one of the first voters and has yet to become ready. No write depends on its copy.
    pub(crate) fn is_starting(self, peer: &PeerId) -> bool {
        self.configuration.is_first
            && self.claims.get(peer).is_none_or(|claim| !claim.ever_ready)
            && self.configuration.current.contains(peer)
    }

    /// Whether the member is a first voter that has not even claimed the database. A voter stores its claim on a majority before it counts,
    /// so after a registry sync, a missing claim proves that the voter has no writes, and it need not be asked.
    pub(crate) fn has_not_started(self, peer: &PeerId) -> bool {
        self.is_starting(peer) && !self.claims.contains_key(peer)
    }

    /// Whether the member has every write that was confirmed with its acknowledgement.
    pub(crate) fn is_intact(self, peer: &PeerId) -> bool {
        self.has_copy(peer) || self.is_starting(peer)
    }

    /// Whether the members for which `is_up` is true together have every confirmed write.
    pub(crate) fn is_complete_with(self, is_up: impl Fn(&PeerId) -> bool) -> bool {
        let counts =
            |peer: &PeerId| self.has_not_started(peer) || (is_up(peer) && self.is_intact(peer));
        self.configuration.current.is_read_quorum(counts)
    }

    /// Whether the member's acknowledgements and votes count.
    pub(crate) fn votes(self, peer: &PeerId) -> bool {
        self.claims.get(peer).is_some_and(|claim| {
            if self.configuration.is_agreed() {
                claim.was_ready && self.configuration.is_voter(peer)
            } else {
                claim.state == ClaimState::Ready
            }
        })
    }

    /// Whether the member takes calls.
    pub(crate) fn serves(self, peer: &PeerId) -> bool {
        self.claims
            .get(peer)
            .is_some_and(|it| it.state == ClaimState::Ready)
            && self.configuration.current.contains(peer)
    }

    /// The members that may be serving calls under this or an adjacent configuration.
    pub(crate) fn participants(self) -> impl Iterator<Item = &'a PeerId> + Clone {
        let others = self.claims.iter().filter(move |(peer, claim)| {
            (claim.ever_ready || !self.configuration.is_agreed())
                && !self.configuration.is_voter(peer)
        });
        self.configuration
            .voters()
            .chain(others.map(|(peer, _)| peer))
    }

    /// Whether a report includes every write that its sender has acknowledged: it must come from the store that the sender's claim names.
    pub(crate) fn is_valid(self, peer: &PeerId, report: &Report) -> bool {
        let is_same = |claim: &Claim| report.was_ready && report.store == claim.store;
        self.is_intact(peer)
            && (self.claims.get(peer).is_some_and(is_same) || active(Mutation::FleetStoreIgnored))
    }

    /// Whether the member has sent a valid report, and `durable` includes the reported version vector.
    pub(crate) fn is_merged(
        self,
        peer: &PeerId,
        reports: &Reports,
        durable: &VersionVector,
    ) -> bool {
        let report = reports.get(peer).and_then(Option::as_ref);
        report.is_some_and(|report| self.is_valid(peer, report) && durable.dominates(&report.vv))
    }

    /// Whether the ready holder `me` has caught up with a read quorum.
    pub(crate) fn has_caught_up(
        self,
        me: &PeerId,
        reports: &Reports,
        durable: &VersionVector,
    ) -> bool {
        self.configuration
            .is_read_quorum(|peer| peer == me || self.is_merged(peer, reports, durable))
    }
}

/// The responses to a request for reports; `None` from a member without a copy.
pub(crate) type Reports = BTreeMap<PeerId, Option<Report>>;
