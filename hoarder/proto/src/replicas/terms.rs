//! What protocol level 4 adds to a poll and to its response. Each addition follows the released encoding, as a further CBOR item.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::{DatabaseName, VersionVector};
use kvdb_proto::PeerId;

use super::Roster;
use super::codec::{read_roster, write_roster};
use super::{POLL_INTERVAL, Poll, Standing};
use crate::limits::MAX_REPLICA_COPIES;
use crate::limits::{MAX_MEMBERS, MAX_SITE_REPLICAS};
use crate::names::MemberName;
use crate::registry::replicas::{Grant, optional_name};
use crate::registry::{list, name};
use crate::wire::{WireError, flag, invalid, number, peer};

const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// A replica's own view of its progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// It has caught up, and its writes until a moment ago are confirmed.
    pub is_synced: bool,
    /// The writes that it has set aside.
    pub excluded: u64,
    /// It asks for its site's turn to rebase onto this member, or keeps it.
    pub wants_turn: bool,
}

/// A poll as it is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    /// The released part.
    pub poll: Poll,
    /// A member of release 0.3.0 does not respond to a poll that has one.
    pub report: Option<Report>,
}

/// The holders that confirm a database's writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    pub(crate) ready: BTreeSet<PeerId>,
    pub(crate) needed: usize,
}

impl Quorum {
    /// Whether the member is a ready holder.
    pub fn includes(&self, member: &PeerId) -> bool {
        self.ready.contains(member)
    }

    /// The blocks that enough of the holders have acknowledged.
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

/// What a replica needs beyond its [`Standing`].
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
    /// The released part.
    pub standing: Standing,
    /// Sent in return for a [`Report`], once all members are upgraded.
    pub terms: Option<Terms>,
}

impl Request {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.raw(&self.poll.encode());
        if let Some(it) = self.report {
            writer
                .array(3)
                .uint(it.is_synced.into())
                .uint(it.excluded)
                .uint(it.wants_turn.into());
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes.clone());
        let (poll, mut report) = (Poll::read(&mut reader)?, None);
        if reader.left() > 0 {
            reader.array_of("a report", 3)?;
            report = Some(Report {
                is_synced: flag(&mut reader, "synced")?,
                excluded: reader.uint("a count")?,
                wants_turn: flag(&mut reader, "a turn")?,
            });
        }
        reader.finish()?;
        Ok(Self { poll, report })
    }
}

impl Terms {
    pub(super) fn write(&self, writer: &mut Writer) {
        writer.array(6).bytes(&self.grant.encode());
        write_roster(writer, &self.site);
        writer.array(self.names.len());
        for (peer, name) in &self.names {
            writer.array(2).bytes(&peer.to_bytes()).text(name.as_str());
        }
        writer.array(self.quorums.len());
        for (name, Quorum { ready, needed }) in &self.quorums {
            writer
                .array(3)
                .text(name.as_str())
                .uint(*needed as u64)
                .array(ready.len());
            for holder in ready {
                writer.bytes(&holder.to_bytes());
            }
        }
        writer
            .uint(self.interval.as_secs())
            .uint(self.has_turn.into());
    }

    /// `None` at the end of the input.
    pub(super) fn read(reader: &mut Reader) -> Result<Option<Self>, WireError> {
        if reader.left() == 0 {
            return Ok(None);
        }
        reader.array_of("terms", 6)?;
        Ok(Some(Self {
            grant: Grant::decode(&reader.bytes("a grant", reader.left())?)?,
            site: read_roster(reader, MAX_SITE_REPLICAS)?,
            names: list(reader, MAX_MEMBERS + MAX_SITE_REPLICAS + 1, |reader| {
                reader.array_of("a named node", 2)?;
                Ok((
                    peer(reader)?,
                    optional_name(reader)?.ok_or(invalid("a name"))?,
                ))
            })?,
            quorums: list(reader, MAX_REPLICA_COPIES, |reader| {
                reader.array_of("a quorum", 3)?;
                let (name, needed) = (name(reader)?, number(reader, "a quorum")?);
                let ready = list(reader, MAX_MEMBERS, peer)?;
                Ok((name, Quorum { ready, needed }))
            })?,
            interval: Duration::from_secs(reader.uint("an interval")?)
                .clamp(POLL_INTERVAL, MAX_POLL_INTERVAL),
            has_turn: flag(reader, "a turn")?,
        }))
    }
}

impl Response {
    /// The message's bytes.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.raw(&self.standing.encode());
        if let Some(terms) = &self.terms {
            terms.write(&mut writer);
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes.clone());
        let (standing, terms) = (Standing::read(&mut reader)?, Terms::read(&mut reader)?);
        reader.finish()?;
        Ok(Self { standing, terms })
    }
}
