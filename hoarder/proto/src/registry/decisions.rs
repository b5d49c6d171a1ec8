//! The records by which the members agree on a numbered sequence of decisions. A decision is a list of registry entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::Key;
use kvdb_proto::PeerId;

use super::Entries;
use super::keys::parse_number;
use crate::wire::WireError;
use crate::wire::codec::{Blob, List, Messages as _, Standard, messages};

/// The size at which no further change is added to a decision. The driver reads records of up to 64 KiB.
pub(crate) const MAX_DECISION_BYTES: usize = 32 << 10;

/// The most old records that one decision deletes. Later decisions delete the rest.
const MAX_DELETIONS: usize = 1_024;

/// A Paxos ballot: one attempt to make a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ballot {
    /// The decision's number.
    pub(crate) number: u64,
    pub(crate) round: u64,
    /// A random number, so that no two attempts write the same record, even if a member's disk is lost or copied.
    pub(crate) id: u64,
}

struct Proposal(Entries);
struct Coordinator(PeerId);

messages! { Proposal:
    1 (Self(entries)) [entries: List("entries", MAX_DECISION_BYTES, ("a key", Blob("a record", MAX_DECISION_BYTES)))]
}
messages! { Coordinator: 1 (Self(peer)) [peer] }

impl Ballot {
    pub(super) fn parse(number: &str, rest: &str) -> Option<Self> {
        let (round, id) = rest.split_once('.')?;
        Some(Self {
            number: parse_number(number)?,
            round: parse_number(round)?,
            id: parse_number(id)?,
        })
    }

    fn key(self) -> Option<Key> {
        Key::parse(&format!(
            "/ballot/{}/{}.{}",
            self.number, self.round, self.id
        ))
        .ok()
    }

    /// The record of a proposal or, without entries, of a promise.
    pub(crate) fn record(self, entries: Entries) -> Entries {
        Vec::from_iter(
            self.key()
                .map(|key| (key, Some(Proposal(entries).to_bytes(0)))),
        )
    }
}

fn decided_key(number: u64) -> Option<Key> {
    Key::parse(&format!("/decided/{number}")).ok()
}

pub(super) fn decode_proposal(bytes: &Bytes) -> Result<Entries, WireError> {
    Ok(Proposal::from_bytes(bytes.clone())?.0)
}

pub(super) fn decode_coordinator(bytes: &Bytes) -> Result<PeerId, WireError> {
    Ok(Coordinator::from_bytes(bytes.clone())?.0)
}

/// The latest decision, and the ballots for the next decision. Each decision deletes the older records.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Decisions {
    pub(super) decided: BTreeMap<u64, PeerId>,
    pub(super) ballots: BTreeMap<Ballot, Entries>,
}

impl Decisions {
    pub(crate) fn have_begun(&self) -> bool {
        !(self.decided.is_empty() && self.ballots.is_empty())
    }

    /// The number of the next decision.
    pub(crate) fn next(&self) -> u64 {
        self.decided
            .keys()
            .next_back()
            .map_or(1, |it| it.saturating_add(1))
    }

    /// The member that made the latest decision.
    pub(crate) fn coordinator(&self) -> Option<&PeerId> {
        self.decided.values().next_back()
    }

    /// The ballots for the next decision, highest first.
    fn open(&self) -> impl Iterator<Item = (&Ballot, &Entries)> {
        let next = self.next();
        self.ballots
            .iter()
            .rev()
            .filter(move |(it, _)| it.number == next)
    }

    pub(crate) fn highest_ballot(&self) -> Option<Ballot> {
        self.open().next().map(|(ballot, _)| *ballot)
    }

    pub(crate) fn highest_proposal(&self) -> Option<&Entries> {
        self.open().map(|(_, it)| it).find(|it| !it.is_empty())
    }

    /// The entries of the block that puts a chosen proposal in force, records the decision and deletes older records.
    pub(crate) fn conclude(&self, me: PeerId, mut entries: Entries) -> Entries {
        let old = self.decided.keys().map(|number| decided_key(*number));
        let old = old.chain(self.ballots.keys().map(|it| it.key()));
        entries.extend(old.flatten().take(MAX_DELETIONS).map(|key| (key, None)));
        let coordinator = Coordinator(me).to_bytes(0);
        entries.extend(decided_key(self.next()).map(|key| (key, Some(coordinator))));
        entries
    }
}
