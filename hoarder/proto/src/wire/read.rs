//! The codec of `/kvdb/fleet-read/1`: one stream per read, with one request and its responses.
//!
//! The request is `[kind, database name, stale, confirmed, writer, seq, timeout ms, …]`. An absent dot is empty bytes and 0;
//! absent text is empty. Kinds from 16 go only to members of protocol level 2, and insert the wait for the dot, in ms, after the
//! timeout.
//!
//! | Request | Further fields |
//! | --- | --- |
//! | 0, 16 list | prefix, after, limit + 1 (0 for none), descending, keys only, delimiter, conflicts, `[pattern, …]` |
//! | 1, 17 siblings; 19 with authors; 20 get | key |
//! | 2 watch | prefix, start (empty, `list` or a position), keys only |
//! | 18 watch | as 2, plus the position's cursor (may be empty) |
//! | 21 stats | none |
//! | 22 wait | writer, seq, holders + 1 (0 for none), timeout ms |
//! | 23 drain | draining; the database is ignored |
//! | 24, 25 list deletes | key, or prefix |
//! | 26 purge | start, wait ms |
//! | 27 heads | none |
//! | 28 history | key, limit |
//! | 29 get many | `[key, …]` |
//! | 31 recent blocks | limit |
//!
//! The holder sends `begun`, items and `end`, or `failed` at any point. Only requests from 16 get responses from 10, and a cursor in
//! place of each position. A position is valid in one holder's log, and a cursor at every
//! holder.
//!
//! | Response | Fields |
//! | --- | --- |
//! | 0 begun | stale |
//! | 1 end | none |
//! | 2 prefix | prefix |
//! | 3 entry | key, writer, seq, stamp, expiry or 0, siblings, length, value |
//! | 4 listed, 5 reset, 9 progress | position |
//! | 6 deleted | position, key |
//! | 7 put | position, key, writer, seq, stamp, siblings, length, value or null |
//! | 8 failed | code (0 not ready, 1 behind, 2 no database, 3 too old, 4 busy, 5 broken), reason bytes |
//! | 10 expiring put | expiry, then as 7 |
//! | 11 sibling | as 3, plus author or empty |
//! | 12 stats | database id, ahead author or empty, ahead writer or empty, digest, version vector hash, `[keys, heads, writers, revision, clock, pending blocks, pending bytes, conflicts, ahead blocks, disk bytes, history bytes, unsafe bytes, log floor]` |
//! | 13 holder | peer id |
//! | 14 failed | code, reason bytes, limit or 0, `[holder, …]`. Codes as in 8, plus 6 too many watchers, 7 not a holder, 8 registry not ready, 9 closed, 10 dropped, 11 read failed, 12 not held, 13 no network, 14 poisoned, 15 commit failed, 16 queue full, 17 internal |
//! | 15 deletes | ops, encoded as in a write call |
//! | 16 purge progress | peer id, state as in `/kvdb/purge/1` |
//! | 17 head, 19 past delete | writer, seq, block hash, stamp, author or empty |
//! | 18 past put | as 17, plus length |
//! | 20 gap in the history | none |
//! | 24 recent block | as 17, plus parents as `[[writer, seq], …]`, head, ops, bytes |
//! | 25 expired | expiry, then as 6; only once every member has protocol level 3 |
//! | 26 put, 27 deleted, within a batch | expiry or 0, then as 7 or 6; only once every member has protocol level 8 |

use std::mem::discriminant;
use std::time::Duration;

use bytes::Bytes;
use crdt::limits::{MAX_BLOCK_PARENTS, MAX_KEY_BYTES};
use crdt::{BlockHash, Expiry, Key, LocalOp, Order};
use kvdb_proto::WatchChange::{Deleted, Listed, Put, Reset};
use kvdb_proto::dag::{BlockInfo, DagNode, HistoryItem};
use kvdb_proto::limits::{MAX_CURSOR_WRITERS, MAX_LIST_STREAMS, MAX_PATTERN_BYTES, MAX_PATTERNS};
use kvdb_proto::purge::{PurgeState, Selection};
use kvdb_proto::watch::internal::Marked;
use kvdb_proto::{
    DatabaseStats, Entry, ListItem, ListOptions, Patterns, WatchCursor, WatchFrom, WatchOptions,
    WatchPut,
};

use super::WireError;
use super::codec::{
    Boxed, Capped, Decoded, Field, List, MEMBERS, Messages as _, Nested, Omitted, OneOf, Reader,
    Standard, Text, VALUE, Writer, encodings, invalid, messages, number, open, records, text,
    write_all,
};
use super::ops::{decode_ops, encode_ops};
use crate::limits::{DOT_PATIENCE, MAX_CALL_BYTES, MAX_GET_KEYS, MAX_REASON_BYTES};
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
/// The last kind of version 1. It lacks the cursor.
const V1_WATCH: u64 = 2;
/// The number of items that precede the query in a version 1 request.
const HEAD: usize = 7;

const CURSOR: Text = Text("a cursor", MAX_CURSOR_BYTES);
const PATTERNS: List<Text> = List(
    "patterns",
    MAX_PATTERNS,
    Text("a pattern", MAX_PATTERN_BYTES),
);
const STAT: Capped = Capped("statistics");

messages! { Query:
    16 (Self::List(options)) [options]
    17 (Self::Siblings { key, authors: false }) [key]
    18 (Self::Watch(options, cursor)) [options, cursor: CURSOR]
    19 (Self::Siblings { key, authors: true }) [key]
    20 (Self::Get(key)) [key]
    21 (Self::Stats) []
    22 (Self::Wait { dot, holders, timeout }) [dot, holders: Capped("holders"), timeout]
    23 (Self::Drain(draining)) [draining: "draining"]
    24 (Self::Deletes(Selection::Key(key))) [key]
    25 (Self::Deletes(Selection::Prefix(prefix))) [prefix]
    26 (Self::Purge { start, wait }) [start: "start", wait]
    27 (Self::Heads) []
    28 (Self::History(key, limit)) [key, limit: Capped("a limit")]
    29 (Self::GetMany(keys)) [keys: List("keys", MAX_GET_KEYS, Standard)]
    31 (Self::Blocks(limit)) [limit: "a limit"]
}

messages! { Response:
    0 (Self::Started { stale }) [stale: "stale"]
    1 (Self::End) []
    14 (Self::Failed(failure)) [failure: Version::V2]
    8 (Self::Failed(failure)) [failure: Version::V1]

    2 (Self::Record(Record::Item(ListItem::CommonPrefix(prefix)))) [prefix]
    3 (Self::Record(Record::Item(ListItem::Entry(entry)))) [entry]
    11 (Self::Record(Record::Sibling(Sibling { entry, author }))) [entry, author]
    12 (Self::Record(Record::Stats(stats))) [stats: Boxed(Standard)]
    13 (Self::Record(Record::Holder(peer))) [peer]
    15 (Self::Record(Record::Deletes(ops))) [ops]
    16 (Self::Record(Record::Purge(peer, state))) [peer, state]
    17 (Self::Record(Record::Head(block))) [block]
    18 (Self::Record(Record::History(HistoryItem::Put(block, len)))) [block, len: "a length"]
    19 (Self::Record(Record::History(HistoryItem::Delete(block)))) [block]
    20 (Self::Record(Record::History(HistoryItem::Gap))) []
    21 (Self::Record(Record::Absent)) []
    24 (Self::Record(Record::Block(node))) [node]

    4 (Self::Record(Record::Update(WatchUpdate { expiry, cursor, change: Some(Listed) })))
        [expiry: Omitted, cursor: CURSOR]
    5 (Self::Record(Record::Update(WatchUpdate { expiry, cursor, change: Some(Reset) })))
        [expiry: Omitted, cursor: CURSOR]
    6 (Self::Record(Record::Update(WatchUpdate { expiry: None, cursor, change: Some(Deleted(key)) })))
        [cursor: CURSOR, key]
    7 (Self::Record(Record::Update(WatchUpdate { expiry: None, cursor, change: Some(Put(put)) })))
        [cursor: CURSOR, put]
    9 (Self::Record(Record::Update(WatchUpdate { expiry, cursor, change: None })))
        [expiry: Omitted, cursor: CURSOR]
    10 (Self::Record(Record::Update(WatchUpdate { expiry, cursor, change: Some(Put(put)) })))
        [expiry, cursor: CURSOR, put]
    25 (Self::Record(Record::Update(WatchUpdate { expiry, cursor, change: Some(Deleted(key)) })))
        [expiry, cursor: CURSOR, key]
}

/// A watch event that does not end a batch.
enum WithinBatch {
    Put(Option<Expiry>, Option<WatchCursor>, WatchPut),
    Deleted(Option<Expiry>, Option<WatchCursor>, Key),
}

messages! { WithinBatch:
    26 (Self::Put(expiry, cursor, put)) [expiry, cursor: CURSOR, put]
    27 (Self::Deleted(expiry, cursor, key)) [expiry, cursor: CURSOR, key]
}

impl WithinBatch {
    /// `None` unless the response is a put or a deletion.
    fn of(response: &Response) -> Option<Self> {
        let Response::Record(Record::Update(update)) = response else {
            return None;
        };
        let update = update.clone();
        match update.change? {
            Put(put) => Some(Self::Put(update.expiry, update.cursor, put)),
            Deleted(key) => Some(Self::Deleted(update.expiry, update.cursor, key)),
            _ => None,
        }
    }

    fn into_update(self) -> WatchUpdate {
        match self {
            Self::Put(expiry, cursor, put) => WatchUpdate {
                change: Some(Put(put)),
                expiry,
                cursor,
            },
            Self::Deleted(expiry, cursor, key) => WatchUpdate {
                change: Some(Deleted(key)),
                expiry,
                cursor,
            },
        }
    }
}

/// As [`Response::encode`], and keeps the mark of a watch's put or deletion. Version 1 has no marks.
pub fn encode_marked(response: &Marked<Response>, version: Version) -> Bytes {
    if !response.ends_batch
        && version == Version::V2
        && let Some(event) = WithinBatch::of(&response.event)
    {
        return event.to_bytes(0);
    }
    response.event.encode(version)
}

/// Reverses [`encode_marked`].
///
/// # Errors
/// If the bytes are malformed.
pub fn decode_marked(bytes: Bytes) -> Result<Marked<Response>, WireError> {
    let (mut input, width, kind) = open(bytes)?;
    let ends_batch = !WithinBatch::KINDS.contains(&kind);
    let event = if ends_batch {
        Response::read(kind, width, &mut input)?
    } else {
        let event = WithinBatch::read(kind, width, &mut input)?;
        Response::Record(Record::Update(event.into_update()))
    };
    input.finish()?;
    Ok(Marked { event, ends_batch })
}

records! {
    ListOptions [
        prefix, after: Text("a place", MAX_KEY_BYTES + 1), limit: Capped("a limit"),
        order: OneOf("an order", &[Order::Ascending, Order::Descending]),
        keys_only: "keys only", delimiter: "a delimiter", conflicts: "conflicts", patterns
    ];
    WatchOptions [prefix, from, keys_only: "keys only"];
    Entry [key, dot, stamp, expiry, siblings: "siblings", len: "a length", value: VALUE];
    WatchPut [key, dot, stamp, siblings: "siblings", len: "a length", value: VALUE];
    BlockInfo [dot, hash, stamp, author];
    DagNode [
        block, parents: List("parents", MAX_BLOCK_PARENTS, Nested("a parent", Standard)),
        head: "head", ops: "ops", bytes: "a length"
    ];
    ReplicaStats [id, ahead_author, stats];
    DatabaseStats [ahead_writer: STAT.0, digest: STAT.0, vv_hash: STAT.0] "statistics" [
        keys: STAT, heads: STAT, replicas: STAT, revision: STAT, clock: STAT, pending_blocks: STAT,
        pending_bytes: STAT, conflicts: STAT, ahead_blocks: STAT, disk_bytes: STAT,
        history_bytes: STAT, unsafe_bytes: STAT, log_floor: STAT
    ];
}

encodings! { |self, value, out, input|
    Standard => BlockHash, 1, out.bytes(&value.0), BlockHash(input.bytes_of("a block hash")?);
    // Rounded up, so that a holder never stops waiting early.
    Standard => Duration, 1,
        Capped("a time").write(&value.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX), out),
        Duration::from_millis(input.uint("a time")?);
    Standard => PurgeState, 1,
        out.uint(value.code().into()),
        PurgeState::from_code(number(input, "a purge state")?).ok_or(invalid("a purge state"))?;
    Standard => Vec<LocalOp>, 1,
        out.bytes(&encode_ops(value)),
        decode_ops(input.bytes("deletes", MAX_CALL_BYTES)?).map_err(|_| invalid("deletes"))?;
    Standard => Option<Patterns>, 1,
        write_all(&PATTERNS.2, value.as_ref().map_or_default(Patterns::as_strings).iter(), out),
        match Field::<Vec<String>>::read(&PATTERNS, input)? {
            none if none.is_empty() => None,
            patterns => Some(Patterns::new(patterns).map_err(|_| invalid("a pattern"))?),
        };
    Standard => WatchFrom, 1,
        match value {
            WatchFrom::Now => out.text(""),
            WatchFrom::List => out.text("list"),
            WatchFrom::Token(token) => out.text(&token.to_string()),
        },
        match text(input, "a token", MAX_TOKEN_BYTES)?.as_str() {
            "" => WatchFrom::Now,
            "list" => WatchFrom::List,
            token => WatchFrom::Token(token.parse().map_err(|_| invalid("a token"))?),
        };
    Version => ReadFailure, if *self == Version::V1 { 2 } else { 4 },
        write_failure(out, value, *self),
        failure(input, *self)?;
}

impl Request {
    /// The frame's body. A version 1 request must come from [`Self::for_version`].
    pub fn encode(&self) -> Bytes {
        let v2 = self.version == Version::V2;
        let head = |out: &mut Writer, kind: u64, width: usize| {
            out.array(HEAD + usize::from(v2) + width);
            out.uint(if v2 { kind } else { kind - V2 });
            out.text(self.database.as_str());
            out.uint(self.stale.into()).uint(self.confirmed.into());
            (Standard, Standard).write(&(self.at, self.timeout), out);
            if v2 {
                Standard.write(&self.wait, out);
            }
        };
        let mut out = Writer::default();
        match &self.query {
            Query::Watch(options, _) if !v2 => {
                head(&mut out, V2 + V1_WATCH, 3);
                Standard.write(options, &mut out);
            }
            query => query.write(&mut out, head),
        }
        out.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut body, width, kind) = open(bytes)?;
        let input = &mut body;
        let v2 = kind >= V2;
        let (database, stale, confirmed) = ("a database", "stale", "confirmed").read(input)?;
        let (at, timeout) = (Standard, Standard).read(input)?;
        let (version, wait) = if v2 {
            (Version::V2, Standard.read(input)?)
        } else {
            (Version::V1, DOT_PATIENCE.min(timeout))
        };
        let width = (1 + width).checked_sub(HEAD + usize::from(v2));
        let width = width.ok_or(invalid("the number of fields"))?;
        let query = match kind {
            ..V1_WATCH => Query::read(V2 + kind, width, input)?,
            V1_WATCH if width == 3 => Query::Watch(Standard.read(input)?, None),
            _ => Query::read(kind, width, input)?,
        };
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
        match (self, version) {
            (Self::Failed(failure), Version::V1) => {
                let mut out = Writer::default();
                version.write(failure, out.array(3).uint(8));
                out.into_bytes()
            }
            (Self::Record(Record::Update(update)), Version::V1) => {
                let update = WatchUpdate {
                    change: update.change.clone(),
                    expiry: None,
                    cursor: update.cursor.as_ref().map(|cursor| cursor.token().into()),
                };
                Self::Record(Record::Update(update)).to_bytes(0)
            }
            _ => self.to_bytes(0),
        }
    }

    /// Decodes a response of either version.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::from_bytes(bytes)?)
    }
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
        writer.uint(v1_code).bytes(message);
        return;
    }
    let (limit, holders) = match kind {
        FailureKind::TooManyStreams(limit) | FailureKind::TooManyWatchers(limit) => {
            (*limit, &[][..])
        }
        FailureKind::NotHolder(holders) => (0, holders.as_slice()),
        _ => (0, &[][..]),
    };
    writer.uint(code).bytes(message);
    write_all(&Standard, holders.iter(), writer.uint(limit as u64));
}

fn failure(reader: &mut Reader, version: Version) -> Decoded<ReadFailure> {
    let known = FAILURES.into_iter().nth(number(reader, "a failure")?);
    let (mut kind, _) = known.ok_or(invalid("a failure"))?;
    let message = reader.bytes("a cause", MAX_REASON_BYTES)?;
    if version == Version::V2 {
        let limit = number(reader, "a limit")?;
        let holders = MEMBERS.read(reader)?;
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
