//! The codec of `/kvdb/fleet-read/1`: one stream per read, with one request and its responses.

use std::mem::discriminant;
use std::time::Duration;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::{
    MAX_BLOCK_PARENTS, MAX_DATABASE_NAME_BYTES, MAX_KEY_BYTES, MAX_UINT, MAX_VALUE_BYTES,
};
use crdt::{BlockHash, DatabaseName, Digest, Expiry, Order, Prefix, ReplicaId, Stamp};
use kvdb_proto::dag::{BlockInfo, DagNode, HistoryItem};
use kvdb_proto::limits::{MAX_CURSOR_WRITERS, MAX_LIST_STREAMS, MAX_PATTERN_BYTES, MAX_PATTERNS};
use kvdb_proto::purge::{PurgeState, Selection};
use kvdb_proto::{
    DatabaseStats, Entry, ListItem, ListOptions, Patterns, WatchChange, WatchCursor, WatchFrom,
    WatchOptions, WatchPut,
};

use super::ops::{decode_ops, encode_ops};
use super::payload::{dot, expiry, key, optional_dot, write_optional_dot};
use super::{
    WireError, database, fields, flag, invalid, number, open, optional_peer, peer,
    write_optional_peer, write_peers,
};
use crate::limits::{DOT_PATIENCE, MAX_CALL_BYTES, MAX_GET_KEYS, MAX_MEMBERS, MAX_REASON_BYTES};
use crate::read::{
    FailureKind, Query, ReadFailure, Record, ReplicaStats, Request, Response, Sibling, Version,
    WatchUpdate,
};

/// Longest token of a watch, as text.
const MAX_TOKEN_BYTES: usize = 256;
/// Longest cursor of a watch, as text: a token and two lists of dots.
const MAX_CURSOR_BYTES: usize = MAX_TOKEN_BYTES + 2 * MAX_CURSOR_WRITERS * 64;
/// Added to the kind of a version 2 request.
const V2: u64 = 16;

impl Request {
    /// The frame's body. A version 1 request must come from [`Self::for_version`].
    pub fn encode(&self) -> Bytes {
        let v2 = self.version == Version::V2;
        let mut writer = Writer::default();
        let head = |writer: &mut Writer, kind: u64, fields: usize| {
            writer.array(7 + usize::from(v2) + fields);
            writer.uint(if v2 { V2 + kind } else { kind });
            writer.text(self.database.as_str());
            writer.uint(self.stale.into()).uint(self.confirmed.into());
            write_optional_dot(writer, self.at);
            write_duration(writer, self.timeout);
            if v2 {
                write_duration(writer, self.wait);
            }
        };
        match &self.query {
            Query::List(list) => {
                head(&mut writer, 0, 8);
                write_list(&mut writer, list);
            }
            Query::Siblings { key, authors } => {
                head(&mut writer, if *authors { 3 } else { 1 }, 1);
                writer.text(key.as_str());
            }
            Query::Watch(watch, cursor) => {
                head(&mut writer, 2, 3 + usize::from(v2));
                let from = match watch.from {
                    WatchFrom::Now => String::new(),
                    WatchFrom::List => "list".to_owned(),
                    WatchFrom::Token(token) => token.to_string(),
                };
                writer.text(watch.prefix.as_str()).text(&from);
                writer.uint(watch.keys_only.into());
                if v2 {
                    writer.text(&shown(cursor.as_ref()));
                }
            }
            Query::Get(key) => {
                head(&mut writer, 4, 1);
                writer.text(key.as_str());
            }
            Query::GetMany(keys) => {
                head(&mut writer, 13, 1);
                writer.array(keys.len());
                for key in keys.iter() {
                    writer.text(key.as_str());
                }
            }
            Query::Heads => head(&mut writer, 11, 0),
            Query::Blocks(limit) => {
                head(&mut writer, 15, 1);
                writer.uint((*limit).into());
            }
            Query::History(key, limit) => {
                head(&mut writer, 12, 2);
                writer.text(key.as_str()).uint(MAX_UINT.min(*limit as u64));
            }
            Query::Stats => head(&mut writer, 5, 0),
            Query::Wait {
                dot,
                holders,
                timeout,
            } => {
                head(&mut writer, 6, 4);
                write_optional_dot(&mut writer, Some(*dot));
                write_optional_size(&mut writer, *holders);
                write_duration(&mut writer, *timeout);
            }
            Query::Drain(draining) => {
                head(&mut writer, 7, 1);
                writer.uint((*draining).into());
            }
            Query::Deletes(Selection::Key(key)) => {
                head(&mut writer, 8, 1);
                writer.text(key.as_str());
            }
            Query::Deletes(Selection::Prefix(prefix)) => {
                head(&mut writer, 9, 1);
                writer.text(prefix.as_str());
            }
            Query::Purge { start, wait } => {
                head(&mut writer, 10, 2);
                write_duration(writer.uint((*start).into()), *wait);
            }
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut body, count, kind) = open(bytes)?;
        let reader = &mut body;
        let v2 = kind >= V2;
        let name = text(reader, "a database", MAX_DATABASE_NAME_BYTES)?;
        let database = DatabaseName::parse(&name).map_err(|_| invalid("a database"))?;
        let stale = flag(reader, "stale")?;
        let confirmed = flag(reader, "confirmed")?;
        let at = optional_dot(reader)?;
        let timeout = duration(reader)?;
        let (version, wait) = if v2 {
            (Version::V2, duration(reader)?)
        } else {
            (Version::V1, timeout.min(DOT_PATIENCE))
        };
        let (query, more) = match kind {
            0 | 16 => (Query::List(list(reader)?), 8),
            1 | 17 | 19 => {
                let key = key(reader)?;
                let authors = kind == 19;
                (Query::Siblings { key, authors }, 1)
            }
            2 => (Query::Watch(watch(reader)?, None), 3),
            18 => (Query::Watch(watch(reader)?, cursor(reader)?), 4),
            20 => (Query::Get(key(reader)?), 1),
            21 => (Query::Stats, 0),
            22 => {
                let wait = Query::Wait {
                    dot: dot(reader)?,
                    holders: number::<usize>(reader, "holders")?.checked_sub(1),
                    timeout: duration(reader)?,
                };
                (wait, 4)
            }
            23 => (Query::Drain(flag(reader, "draining")?), 1),
            24 => (Query::Deletes(key(reader)?.into()), 1),
            25 => (Query::Deletes(prefix(reader)?.into()), 1),
            26 => {
                let start = flag(reader, "start")?;
                let wait = duration(reader)?;
                (Query::Purge { start, wait }, 2)
            }
            27 => (Query::Heads, 0),
            28 => (Query::History(key(reader)?, number(reader, "a limit")?), 2),
            29 => {
                let keys = (0..reader.array("keys", MAX_GET_KEYS)?).map(|_| key(reader));
                (Query::GetMany(keys.collect::<Result<_, _>>()?), 1)
            }
            31 => (Query::Blocks(number(reader, "a limit")?), 1),
            kind => return Err(WireError::UnknownKind { kind }),
        };
        fields(count, 7 + usize::from(v2) + more)?;
        body.finish()?;
        Ok(Self {
            database,
            stale,
            confirmed,
            at,
            wait,
            timeout,
            query,
            version,
        })
    }
}

impl Response {
    /// The frame's body, in the version of the request.
    pub fn encode(&self, version: Version) -> Bytes {
        let mut body = Writer::default();
        let writer = &mut body;
        match self {
            Self::Started { stale } => drop(writer.array(2).uint(0).uint((*stale).into())),
            Self::End => drop(writer.array(1).uint(1)),
            Self::Failed(failure) => write_failure(writer, failure, version),
            Self::Record(record) => match record {
                Record::Item(ListItem::CommonPrefix(prefix)) => {
                    writer.array(2).uint(2).text(prefix.as_str());
                }
                Record::Item(ListItem::Entry(entry)) => write_entry(writer.array(9).uint(3), entry),
                Record::Update(update) => write_update(writer, update, version),
                Record::Sibling(Sibling { entry, author }) => {
                    write_entry(writer.array(10).uint(11), entry);
                    write_optional_peer(writer, author.as_ref());
                }
                Record::Head(block) => write_block(writer.array(6).uint(17), block),
                Record::Block(node) => write_dag_node(writer.array(10).uint(24), node),
                Record::History(HistoryItem::Put(block, length)) => {
                    write_block(writer.array(7).uint(18), block);
                    writer.uint(*length as u64);
                }
                Record::History(HistoryItem::Delete(block)) => {
                    write_block(writer.array(6).uint(19), block);
                }
                Record::History(HistoryItem::Gap) => drop(writer.array(1).uint(20)),
                Record::Absent => drop(writer.array(1).uint(21)),
                Record::Stats(stats) => write_stats(writer.array(7).uint(12), stats),
                Record::Deletes(ops) => drop(writer.array(2).uint(15).bytes(&encode_ops(ops))),
                Record::Purge(peer, state) => {
                    writer.array(3).uint(16).bytes(&peer.to_bytes());
                    writer.uint(state.code().into());
                }
                Record::Holder(peer) => drop(writer.array(2).uint(13).bytes(&peer.to_bytes())),
            },
        }
        body.into_bytes()
    }

    /// Decodes a response of either version.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut body, count, kind) = open(bytes)?;
        let reader = &mut body;
        let response = match (kind, count) {
            (0, 2) => Self::Started {
                stale: flag(reader, "stale")?,
            },
            (1, 1) => Self::End,
            (2, 2) => Self::Record(Record::Item(ListItem::CommonPrefix(prefix(reader)?))),
            (3, 9) => Self::Record(Record::Item(ListItem::Entry(entry(reader)?))),
            (4 | 5 | 9, 2) | (6, 3) | (7, 9) | (10, 10) | (25, 4) => {
                Self::Record(Record::Update(update(reader, kind)?))
            }
            (8, 3) => Self::Failed(failure(reader, Version::V1)?),
            (11, 10) => Self::Record(Record::Sibling(Sibling {
                entry: entry(reader)?,
                author: optional_peer(reader)?,
            })),
            (12, 7) => Self::Record(Record::Stats(Box::new(stats(reader)?))),
            (13, 2) => Self::Record(Record::Holder(peer(reader)?)),
            (14, 5) => Self::Failed(failure(reader, Version::V2)?),
            (15, 2) => {
                let ops = decode_ops(reader.bytes("deletes", MAX_CALL_BYTES)?)?;
                Self::Record(Record::Deletes(ops))
            }
            (16, 3) => Self::Record(Record::Purge(peer(reader)?, purge_state(reader)?)),
            (17, 6) => Self::Record(Record::Head(block(reader)?)),
            (18, 7) => Self::Record(Record::History(HistoryItem::Put(
                block(reader)?,
                number(reader, "a length")?,
            ))),
            (19, 6) => Self::Record(Record::History(HistoryItem::Delete(block(reader)?))),
            (20, 1) => Self::Record(Record::History(HistoryItem::Gap)),
            (21, 1) => Self::Record(Record::Absent),
            (24, 10) => Self::Record(Record::Block(dag_node(reader)?)),
            (..=21 | 24 | 25, _) => return Err(invalid("the number of fields")),
            _ => return Err(WireError::UnknownKind { kind }),
        };
        body.finish()?;
        Ok(response)
    }
}

fn purge_state(reader: &mut Reader) -> Result<PurgeState, WireError> {
    let what = "a purge state";
    PurgeState::from_code(number(reader, what)?).ok_or(invalid(what))
}

fn write_block(writer: &mut Writer, block: &BlockInfo) {
    write_optional_dot(writer, Some(block.dot));
    writer.bytes(&block.hash.0).uint(block.stamp.0);
    write_optional_peer(writer, block.author.as_ref());
}

fn block(reader: &mut Reader) -> Result<BlockInfo, WireError> {
    Ok(BlockInfo {
        dot: dot(reader)?,
        hash: BlockHash(reader.bytes_of("a block hash")?),
        stamp: Stamp(reader.uint("a stamp")?),
        author: optional_peer(reader)?,
    })
}

fn write_dag_node(writer: &mut Writer, node: &DagNode) {
    write_block(writer, &node.block);
    writer.array(node.parents.len());
    for parent in &node.parents {
        write_optional_dot(writer.array(2), Some(*parent));
    }
    writer.uint(node.head.into());
    writer.uint(node.ops as u64).uint(node.bytes as u64);
}

fn dag_node(reader: &mut Reader) -> Result<DagNode, WireError> {
    let block = block(reader)?;
    let parents = (0..reader.array("parents", MAX_BLOCK_PARENTS)?).map(|_| {
        reader.array_of("a parent", 2)?;
        dot(reader)
    });
    Ok(DagNode {
        block,
        parents: parents.collect::<Result<_, _>>()?,
        head: flag(reader, "head")?,
        ops: number(reader, "ops")?,
        bytes: number(reader, "a length")?,
    })
}

fn write_update(writer: &mut Writer, update: &WatchUpdate, version: Version) {
    let cursor = update.cursor.as_ref();
    let (position, expiry) = match version {
        Version::V1 => (shown(cursor.map(WatchCursor::token).as_ref()), None),
        Version::V2 => (shown(cursor), update.expiry),
    };
    match &update.change {
        None => writer.array(2).uint(9).text(&position),
        Some(WatchChange::Listed) => writer.array(2).uint(4).text(&position),
        Some(WatchChange::Reset) => writer.array(2).uint(5).text(&position),
        Some(WatchChange::Deleted(key)) => match expiry {
            Some(expiry) => writer.array(4).uint(25).uint(expiry.unix_ms()),
            None => writer.array(3).uint(6),
        }
        .text(&position)
        .text(key.as_str()),
        Some(WatchChange::Put(put)) => {
            match expiry {
                Some(expiry) => writer.array(10).uint(10).uint(expiry.unix_ms()),
                None => writer.array(9).uint(7),
            };
            write_optional_dot(writer.text(&position).text(put.key.as_str()), Some(put.dot));
            writer.uint(put.stamp.0).uint(put.siblings as u64);
            writer.uint(put.len.into());
            match &put.value {
                Some(value) => writer.bytes(value),
                None => writer.null(),
            }
        }
    };
}

fn update(reader: &mut Reader, kind: u64) -> Result<WatchUpdate, WireError> {
    Ok(WatchUpdate {
        expiry: if matches!(kind, 10 | 25) {
            expiry(reader)?
        } else {
            None
        },
        cursor: cursor(reader)?,
        change: match kind {
            4 => Some(WatchChange::Listed),
            5 => Some(WatchChange::Reset),
            6 | 25 => Some(WatchChange::Deleted(key(reader)?)),
            7 | 10 => Some(WatchChange::Put(WatchPut {
                key: key(reader)?,
                dot: dot(reader)?,
                stamp: Stamp(reader.uint("a stamp")?),
                siblings: number(reader, "siblings")?,
                len: number(reader, "a length")?,
                value: reader.bytes_or_null("a value", MAX_VALUE_BYTES)?,
            })),
            _ => None,
        },
    })
}

/// The failure kinds by code, each with its version 1 code. Other kinds are never sent.
const FAILURES: [(FailureKind, u64); 18] = [
    (FailureKind::NotReady, 0),
    (FailureKind::NotCovered, 1),
    (FailureKind::NoDatabase, 2),
    (FailureKind::TooOld, 3),
    (FailureKind::TooManyStreams(MAX_LIST_STREAMS), 4),
    (FailureKind::Interrupted, 5),
    (FailureKind::TooManyWatchers(0), 4),
    (FailureKind::NotHolder(Vec::new()), 0),
    (FailureKind::RegistryNotReady, 0),
    (FailureKind::Closed, 5),
    (FailureKind::Dropped, 5),
    (FailureKind::ReadFailed, 5),
    (FailureKind::NotHeld, 5),
    (FailureKind::NoNetwork, 5),
    (FailureKind::Poisoned, 5),
    (FailureKind::CommitFailed, 5),
    (FailureKind::QueueFull, 4),
    (FailureKind::Internal, 5),
];

fn write_failure(writer: &mut Writer, failure: &ReadFailure, version: Version) {
    let ReadFailure { kind, message, .. } = failure;
    let (code, v1_code) = (0..)
        .zip(FAILURES)
        .find(|(_, (known, _))| discriminant(known) == discriminant(kind))
        .map_or((0, 0), |(code, (_, v1_code))| (code, v1_code));
    let message = (0..=message.len().min(MAX_REASON_BYTES))
        .rev()
        .find_map(|end| message.get(..end))
        .unwrap_or_default()
        .as_bytes();
    if version == Version::V1 {
        writer.array(3).uint(8).uint(v1_code).bytes(message);
        return;
    }
    let (limit, holders) = match kind {
        FailureKind::TooManyStreams(limit) | FailureKind::TooManyWatchers(limit) => {
            (*limit, &[][..])
        }
        FailureKind::NotHolder(holders) => (0, holders.as_slice()),
        _ => (0, &[][..]),
    };
    writer.array(5).uint(14).uint(code).bytes(message);
    write_peers(writer.uint(limit as u64), holders);
}

fn failure(reader: &mut Reader, version: Version) -> Result<ReadFailure, WireError> {
    let known = FAILURES.into_iter().nth(number(reader, "a failure")?);
    let (mut kind, _) = known.ok_or(invalid("a failure"))?;
    let message = reader.bytes("a cause", MAX_REASON_BYTES)?;
    if version == Version::V2 {
        let limit = number(reader, "a limit")?;
        let holders = (0..reader.array("holders", MAX_MEMBERS)?).map(|_| peer(reader));
        let holders = holders.collect::<Result<_, _>>()?;
        match &mut kind {
            FailureKind::TooManyStreams(n) | FailureKind::TooManyWatchers(n) => *n = limit,
            FailureKind::NotHolder(peers) => *peers = holders,
            _ => {}
        }
    }
    // Version 1 holders send some codes without a message.
    let message = match (&kind, message.is_empty()) {
        (FailureKind::TooOld, true) => "the watch cannot resume from its token; list again".into(),
        (FailureKind::NoDatabase, true) => "no such database in the fleet".into(),
        _ => String::from_utf8_lossy(&message),
    };
    Ok(kind.because(message))
}

fn write_stats(writer: &mut Writer, replica: &ReplicaStats) {
    let stats = &replica.stats;
    write_optional_peer(writer.bytes(&replica.id.0), replica.ahead_author.as_ref());
    writer.bytes(stats.ahead_writer.as_ref().map_or(&[], |id| &id.0));
    writer.bytes(&stats.digest.0.to_be_bytes());
    let numbers = [
        stats.keys,
        stats.heads as u64,
        stats.replicas as u64,
        stats.revision,
        stats.clock.0,
        stats.pending_blocks as u64,
        stats.pending_bytes as u64,
        stats.conflicts as u64,
        stats.ahead_blocks,
        stats.disk_bytes,
        stats.history_bytes,
        stats.unsafe_bytes,
        stats.log_floor,
    ];
    writer.bytes(&stats.vv_hash).array(numbers.len());
    for number in numbers {
        writer.uint(number.min(MAX_UINT));
    }
}

fn stats(reader: &mut Reader) -> Result<ReplicaStats, WireError> {
    let what = "statistics";
    let id = database(reader)?;
    let ahead_author = optional_peer(reader)?;
    let ahead_writer = match reader.bytes(what, 16)?.as_ref() {
        [] => None,
        id => Some(ReplicaId(id.try_into().map_err(|_| invalid(what))?)),
    };
    let digest = Digest(u128::from_be_bytes(reader.bytes_of(what)?));
    let vv_hash = reader.bytes_of(what)?;
    reader.array_of(what, 13)?;
    let stats = DatabaseStats {
        ahead_writer,
        digest,
        vv_hash,
        keys: reader.uint(what)?,
        heads: number(reader, what)?,
        replicas: number(reader, what)?,
        revision: reader.uint(what)?,
        clock: Stamp(reader.uint(what)?),
        pending_blocks: number(reader, what)?,
        pending_bytes: number(reader, what)?,
        conflicts: number(reader, what)?,
        ahead_blocks: reader.uint(what)?,
        disk_bytes: reader.uint(what)?,
        history_bytes: reader.uint(what)?,
        unsafe_bytes: reader.uint(what)?,
        log_floor: reader.uint(what)?,
    };
    Ok(ReplicaStats {
        id,
        stats,
        ahead_author,
    })
}

fn write_entry(writer: &mut Writer, entry: &Entry) {
    write_optional_dot(writer.text(entry.key.as_str()), Some(entry.dot));
    writer.uint(entry.stamp.0);
    writer.uint(entry.expiry.map_or(0, Expiry::unix_ms));
    writer.uint(entry.siblings as u64);
    writer.uint(entry.len.into()).bytes(&entry.value);
}

fn write_list(writer: &mut Writer, list: &ListOptions) {
    writer.text(list.prefix.as_str());
    write_optional_size(writer.text(&shown(list.after.as_ref())), list.limit);
    for flag in [
        list.order == Order::Descending,
        list.keys_only,
        list.delimiter,
        list.conflicts,
    ] {
        writer.uint(u64::from(flag));
    }
    let patterns = list
        .patterns
        .as_ref()
        .map(Patterns::as_strings)
        .unwrap_or_default();
    writer.array(patterns.len());
    for pattern in patterns {
        writer.text(pattern);
    }
}

/// One more than the size, and 0 for none.
fn write_optional_size(writer: &mut Writer, size: Option<usize>) {
    writer.uint(size.map_or(0, |size| (size as u64).saturating_add(1).min(MAX_UINT)));
}

/// Whole milliseconds, rounded up so that a holder never stops waiting early.
fn write_duration(writer: &mut Writer, duration: Duration) {
    let millis = u64::try_from(duration.as_nanos().div_ceil(1_000_000));
    writer.uint(millis.unwrap_or(MAX_UINT).min(MAX_UINT));
}

fn duration(reader: &mut Reader) -> Result<Duration, WireError> {
    Ok(Duration::from_millis(reader.uint("a time")?))
}

fn cursor(reader: &mut Reader) -> Result<Option<WatchCursor>, WireError> {
    optional(reader, "a cursor", MAX_CURSOR_BYTES)
}

fn text(reader: &mut Reader, what: &'static str, limit: usize) -> Result<String, WireError> {
    String::from_utf8(reader.text(what, limit)?.into()).map_err(|_| invalid(what))
}

/// A text that may be empty, for none.
fn optional<T: std::str::FromStr>(
    reader: &mut Reader,
    what: &'static str,
    limit: usize,
) -> Result<Option<T>, WireError> {
    let text = text(reader, what, limit)?;
    (!text.is_empty())
        .then(|| text.parse())
        .transpose()
        .map_err(|_| invalid(what))
}

fn prefix(reader: &mut Reader) -> Result<Prefix, WireError> {
    Prefix::parse(&text(reader, "a prefix", MAX_KEY_BYTES)?).map_err(|_| invalid("a prefix"))
}

fn shown(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

fn watch(reader: &mut Reader) -> Result<WatchOptions, WireError> {
    let prefix = prefix(reader)?;
    let from = match text(reader, "a token", MAX_TOKEN_BYTES)?.as_str() {
        "" => WatchFrom::Now,
        "list" => WatchFrom::List,
        token => WatchFrom::Token(token.parse().map_err(|_| invalid("a token"))?),
    };
    Ok(WatchOptions {
        prefix,
        from,
        keys_only: flag(reader, "keys only")?,
    })
}

fn list(reader: &mut Reader) -> Result<ListOptions, WireError> {
    let mut list = ListOptions::new(prefix(reader)?);
    list.after = optional(reader, "a place", MAX_KEY_BYTES + 1)?;
    list.limit = number::<usize>(reader, "a limit")?.checked_sub(1);
    if flag(reader, "an order")? {
        list.order = Order::Descending;
    }
    (list.keys_only, list.delimiter) = (flag(reader, "keys only")?, flag(reader, "a delimiter")?);
    list.conflicts = flag(reader, "conflicts")?;
    let patterns = (0..reader.array("patterns", MAX_PATTERNS)?)
        .map(|_| text(reader, "a pattern", MAX_PATTERN_BYTES));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    if !patterns.is_empty() {
        list.patterns = Some(Patterns::new(patterns).map_err(|_| invalid("a pattern"))?);
    }
    Ok(list)
}

fn entry(reader: &mut Reader) -> Result<Entry, WireError> {
    Ok(Entry {
        key: key(reader)?,
        dot: dot(reader)?,
        stamp: Stamp(reader.uint("a stamp")?),
        expiry: expiry(reader)?,
        siblings: number(reader, "siblings")?,
        len: number(reader, "a length")?,
        value: reader.bytes("a value", MAX_VALUE_BYTES)?,
    })
}
