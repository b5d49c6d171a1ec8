//! The additions of protocol level 4 to a poll and to its response. Each is a further CBOR item after the original encoding.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseName, VersionVector};
use kvdb_proto::PeerId;

use super::Roster;
use super::codec::ADDRESSES;
use super::{POLL_INTERVAL, Poll, Standing};
use crate::limits::MAX_REPLICA_COPIES;
use crate::limits::{MAX_MEMBERS, MAX_SITE_REPLICAS};
use crate::names::MemberName;
use crate::registry::replicas::Grant;
use crate::wire::WireError;
use crate::wire::codec::{Field as _, Map, Set, Standard, Tail, encodings, records};

const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// A replica's own view of its progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// The replica has caught up, and all but its very latest writes are confirmed.
    pub is_synced: bool,
    /// The number of writes that the replica has set aside.
    pub excluded: u64,
    /// The replica requests its site's turn to rebase onto this member, or still holds that turn.
    pub wants_turn: bool,
}

/// A poll as it is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    /// The part that all releases understand.
    pub poll: Poll,
    /// The replica's progress. A member of release 0.3.0 does not respond to a poll that has a report.
    pub report: Option<Report>,
}

/// The holders that confirm a database's writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    pub(crate) ready: BTreeSet<PeerId>,
    pub(crate) needed: usize,
}

impl Quorum {
    /// Whether this number of ready holders is a write quorum.
    pub fn is_met_by(&self, holders: usize) -> bool {
        holders >= self.needed.max(1)
    }

    /// Whether the member is a ready holder.
    pub fn includes(&self, member: &PeerId) -> bool {
        self.ready.contains(member)
    }

    /// The blocks that a write quorum of the ready holders has acknowledged.
    pub fn confirmed(&self, acknowledged: &BTreeMap<PeerId, VersionVector>) -> VersionVector {
        let all: Vec<_> = self
            .ready
            .iter()
            .filter_map(|it| acknowledged.get(it))
            .collect();
        let mut any = VersionVector::default();
        for one in &all {
            any.merge(one);
        }
        if all.iter().filter(|it| it.dominates(&any)).count() >= self.needed {
            return any;
        }
        let entry = |(writer, _)| {
            let mut seqs: Vec<u64> = all.iter().map(|it| it.get(&writer)).collect();
            seqs.sort_unstable();
            Some((writer, *seqs.get(seqs.len().checked_sub(self.needed)?)?))
        };
        any.iter().filter_map(entry).collect()
    }
}

/// The grant and the other data that a replica needs beyond its [`Standing`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// Its grant.
    pub grant: Grant,
    /// The other replicas of its site. The driver adds their addresses.
    pub site: Roster,
    pub(crate) names: BTreeMap<PeerId, MemberName>,
    pub(crate) quorums: BTreeMap<DatabaseName, Quorum>,
    /// The time between the polls of an idle replica.
    pub(crate) interval: Duration,
    /// The response to [`Report::wants_turn`].
    pub(crate) has_turn: bool,
}

/// The response to a poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The part that all releases understand.
    pub standing: Standing,
    /// Sent in return for a [`Report`], once all members are upgraded.
    pub terms: Option<Terms>,
}

impl Response {
    /// Removes the add-only prefixes, for a replica of release 0.4.0. That release cannot decode them, and so may not write below them.
    #[must_use]
    pub fn without_add_only(mut self) -> Self {
        if let (Standing::Replica(assignment), Some(Terms { grant, .. })) =
            (&mut self.standing, &mut self.terms)
            && !std::mem::take(&mut grant.add_only).is_empty()
        {
            grant.base.read_only = grant.writable.is_empty();
            assignment.read_only = grant.base.read_only;
        }
        self
    }
}

impl Request {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes.clone())?)
    }
}

records! {
    Request [poll, report: Tail(Standard)];
    Response [standing, terms: Tail(Standard)];
    Report [] "a report" [is_synced: "synced", excluded: "a count", wants_turn: "a turn"];
    Quorum [needed: "a quorum", ready: Set("holders", MAX_MEMBERS, Standard)];
    Terms [] "terms" [
        grant, site: Map("a site", MAX_SITE_REPLICAS, Standard, ADDRESSES),
        names: Map("names", MAX_MEMBERS + MAX_SITE_REPLICAS + 1, Standard, Standard),
        quorums: Map("quorums", MAX_REPLICA_COPIES, "a database", Standard),
        interval: Interval, has_turn: "a turn"
    ];
}

struct Interval;

encodings! { |self, value, out, input|
    Interval => Duration, 1, out.uint(value.as_secs()),
        Duration::from_secs(input.uint("an interval")?).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
}

impl Response {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes.clone())?)
    }
}
