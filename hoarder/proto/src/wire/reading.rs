//! The wire format of `/kvdb/fleet-read/1`: one stream per listing or watch, with one request and a sequence of result frames.

use std::time::Duration;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::{MAX_DATABASE_NAME_BYTES, MAX_KEY_BYTES, MAX_UINT, MAX_VALUE_BYTES};
use crdt::{DatabaseName, Dot, Expiry, Key, Order, Prefix, Stamp};
use kvdb_proto::limits::{MAX_CURSOR_WRITERS, MAX_PATTERN_BYTES, MAX_PATTERNS};
use kvdb_proto::{
    Entry, ListItem, ListOptions, Patterns, WatchChange, WatchCursor, WatchEvent, WatchFrom,
    WatchOptions, WatchPut, WatchToken,
};

use super::payload::{dot, expiry, key, optional_dot, write_optional_dot};
use super::{WireError, fields, flag, open};
use crate::limits::MAX_REASON_BYTES;

/// Longest token of a watch, as text.
const MAX_TOKEN_BYTES: usize = 256;
/// Longest cursor of a watch, as text: a token and two lists of dots.
const MAX_CURSOR_BYTES: usize = MAX_TOKEN_BYTES + 2 * MAX_CURSOR_WRITERS * 64;

/// What is to be read.
#[derive(Debug, Clone, PartialEq)]
pub enum Question {
    List(ListOptions),
    Siblings(Key),
    Watch(WatchOptions),
    /// A watch that also wants [`Piece::Cursor`], with the cursor of its starting token if known. Needs protocol 2.
    PortableWatch(WatchOptions, Option<WatchCursor>),
}

/// What the one who reads asks a holder.
#[derive(Debug, Clone, PartialEq)]
pub struct Ask {
    pub database: DatabaseName,
    pub stale: bool,
    pub confirmed: bool,
    /// Once the holder has merged this.
    pub at: Option<Dot>,
    /// How long the one who asks waits for the beginning.
    pub patience: Duration,
    pub question: Question,
}

/// A part of what was found.
#[derive(Debug, Clone, PartialEq)]
pub enum Piece {
    Item(ListItem),
    Event(WatchEvent),
    /// How far a watch has come while there was nothing to tell.
    Token(WatchToken),
    /// The portable form of the token that the following pieces carry.
    Cursor(WatchCursor),
}

/// Why a reading did not begin, or ended early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// No ready holder.
    NotReady,
    /// It lacks the dot that was to be read at.
    Behind,
    NoDatabase,
    /// The log does not reach back to the watch's token, or it is another holder's.
    TooOld,
    /// Too many read already.
    Busy(String),
    /// It had begun, or cannot be read.
    Broken(String),
}

/// What a holder says, in this order: that it has begun, pieces, and the end; or a failure at any time instead.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// Whether it is one that was ready before and is not just now.
    Begun(bool),
    Piece(Piece),
    End,
    Failed(Failure),
}

fn text(reader: &mut Reader, what: &'static str, limit: usize) -> Result<String, WireError> {
    String::from_utf8(reader.text(what, limit)?.into()).map_err(|_| WireError::Value { what })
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
        .map_err(|_| WireError::Value { what })
}

fn prefix(reader: &mut Reader) -> Result<Prefix, WireError> {
    Prefix::parse(&text(reader, "a prefix", MAX_KEY_BYTES)?)
        .map_err(|_| WireError::Value { what: "a prefix" })
}

fn size(reader: &mut Reader, what: &'static str) -> Result<usize, WireError> {
    usize::try_from(reader.uint(what)?).map_err(|_| WireError::Value { what })
}

fn shown(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

impl Ask {
    /// `[kind, database, stale, confirmed, replica, seq, patience in ms, …]`
    pub fn encode(&self) -> Bytes {
        let (kind, more) = match self.question {
            Question::List(_) => (0, 8),
            Question::Siblings(_) => (1, 1),
            Question::Watch(_) => (2, 3),
            Question::PortableWatch(..) => (3, 4),
        };
        let mut writer = Writer::default();
        writer
            .array(7 + more)
            .uint(kind)
            .text(self.database.as_str())
            .uint(u64::from(self.stale))
            .uint(u64::from(self.confirmed));
        write_optional_dot(&mut writer, self.at);
        writer.uint(u64::try_from(self.patience.as_millis()).unwrap_or(MAX_UINT));
        match &self.question {
            Question::List(list) => {
                // One more than the limit, and 0 for none.
                let limit = list
                    .limit
                    .map_or(0, |limit| (limit as u64).saturating_add(1).min(MAX_UINT));
                writer
                    .text(list.prefix.as_str())
                    .text(&shown(list.after.as_ref()))
                    .uint(limit);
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
            Question::Siblings(key) => drop(writer.text(key.as_str())),
            Question::Watch(watch) | Question::PortableWatch(watch, _) => {
                let from = match watch.from {
                    WatchFrom::Now => String::new(),
                    WatchFrom::List => "list".to_owned(),
                    WatchFrom::Token(token) => token.to_string(),
                };
                writer
                    .text(watch.prefix.as_str())
                    .text(&from)
                    .uint(u64::from(watch.keys_only));
            }
        }
        if let Question::PortableWatch(_, cursor) = &self.question {
            writer.text(&shown(cursor.as_ref()));
        }
        writer.into_bytes()
    }

    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut reader, count, kind) = open(bytes)?;
        let name = text(&mut reader, "a database", MAX_DATABASE_NAME_BYTES)?;
        let database =
            DatabaseName::parse(&name).map_err(|_| WireError::Value { what: "a database" })?;
        let (stale, confirmed) = (flag(&mut reader, "stale")?, flag(&mut reader, "confirmed")?);
        let (at, patience) = (
            optional_dot(&mut reader)?,
            Duration::from_millis(reader.uint("a time")?),
        );
        let question = match kind {
            0 => {
                fields(count, 15)?;
                Question::List(list(&mut reader)?)
            }
            1 => {
                fields(count, 8)?;
                Question::Siblings(key(&mut reader)?)
            }
            2 => {
                fields(count, 10)?;
                Question::Watch(watch(&mut reader)?)
            }
            3 => {
                fields(count, 11)?;
                Question::PortableWatch(
                    watch(&mut reader)?,
                    optional(&mut reader, "a cursor", MAX_CURSOR_BYTES)?,
                )
            }
            kind => return Err(WireError::UnknownKind { kind }),
        };
        reader.finish()?;
        Ok(Self {
            database,
            stale,
            confirmed,
            at,
            patience,
            question,
        })
    }
}

fn watch(reader: &mut Reader) -> Result<WatchOptions, WireError> {
    let prefix = prefix(reader)?;
    let from = match text(reader, "a token", MAX_TOKEN_BYTES)?.as_str() {
        "" => WatchFrom::Now,
        "list" => WatchFrom::List,
        token => WatchFrom::Token(
            token
                .parse()
                .map_err(|_| WireError::Value { what: "a token" })?,
        ),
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
    list.limit = size(reader, "a limit")?.checked_sub(1);
    if flag(reader, "an order")? {
        list.order = Order::Descending;
    }
    (list.keys_only, list.delimiter) = (flag(reader, "keys only")?, flag(reader, "a delimiter")?);
    list.conflicts = flag(reader, "conflicts")?;
    let patterns = (0..reader.array("patterns", MAX_PATTERNS)?)
        .map(|_| text(reader, "a pattern", MAX_PATTERN_BYTES));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    if !patterns.is_empty() {
        list.patterns =
            Some(Patterns::new(patterns).map_err(|_| WireError::Value { what: "a pattern" })?);
    }
    Ok(list)
}

impl Reply {
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        match self {
            Self::Begun(stale) => drop(writer.array(2).uint(0).uint(u64::from(*stale))),
            Self::End => drop(writer.array(1).uint(1)),
            Self::Piece(Piece::Item(ListItem::CommonPrefix(prefix))) => {
                drop(writer.array(2).uint(2).text(prefix.as_str()))
            }
            Self::Piece(Piece::Item(ListItem::Entry(entry))) => {
                writer.array(9).uint(3).text(entry.key.as_str());
                write_optional_dot(&mut writer, Some(entry.dot));
                writer
                    .uint(entry.stamp.0)
                    .uint(entry.expiry.map_or(0, Expiry::unix_ms))
                    .uint(entry.siblings as u64);
                writer.uint(u64::from(entry.len)).bytes(&entry.value);
            }
            Self::Piece(Piece::Event(WatchEvent { change, token })) => {
                let token = shown(token.as_ref());
                match change {
                    WatchChange::Listed => drop(writer.array(2).uint(4).text(&token)),
                    WatchChange::Reset => drop(writer.array(2).uint(5).text(&token)),
                    WatchChange::Deleted(key) => {
                        drop(writer.array(3).uint(6).text(&token).text(key.as_str()))
                    }
                    WatchChange::Put(put) => {
                        writer.array(9).uint(7).text(&token).text(put.key.as_str());
                        write_optional_dot(&mut writer, Some(put.dot));
                        writer
                            .uint(put.stamp.0)
                            .uint(put.siblings as u64)
                            .uint(u64::from(put.len));
                        match &put.value {
                            Some(value) => writer.bytes(value),
                            None => writer.null(),
                        };
                    }
                }
            }
            Self::Piece(Piece::Token(token)) => {
                drop(writer.array(2).uint(9).text(&token.to_string()))
            }
            Self::Piece(Piece::Cursor(cursor)) => {
                drop(writer.array(2).uint(10).text(&cursor.to_string()))
            }
            Self::Failed(failure) => {
                let (kind, words) = match failure {
                    Failure::NotReady => (0, ""),
                    Failure::Behind => (1, ""),
                    Failure::NoDatabase => (2, ""),
                    Failure::TooOld => (3, ""),
                    Failure::Busy(cause) => (4, cause.as_str()),
                    Failure::Broken(cause) => (5, cause.as_str()),
                };
                let cut = words
                    .as_bytes()
                    .get(..MAX_REASON_BYTES)
                    .unwrap_or(words.as_bytes());
                writer.array(3).uint(8).uint(kind).bytes(cut);
            }
        }
        writer.into_bytes()
    }

    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let (mut reader, count, kind) = open(bytes)?;
        fields(
            count,
            match kind {
                1 => 1,
                3 | 7 => 9,
                6 | 8 => 3,
                _ => 2,
            },
        )?;
        let event = |change, token| Self::Piece(Piece::Event(WatchEvent { change, token }));
        let token = |reader: &mut Reader| optional(reader, "a token", MAX_TOKEN_BYTES);
        let reply = match kind {
            0 => Self::Begun(flag(&mut reader, "stale")?),
            1 => Self::End,
            2 => Self::Piece(Piece::Item(ListItem::CommonPrefix(prefix(&mut reader)?))),
            3 => Self::Piece(Piece::Item(ListItem::Entry(entry(&mut reader)?))),
            4 => event(WatchChange::Listed, token(&mut reader)?),
            5 => event(WatchChange::Reset, token(&mut reader)?),
            6 => {
                let token = token(&mut reader)?;
                event(WatchChange::Deleted(key(&mut reader)?), token)
            }
            7 => {
                let token = token(&mut reader)?;
                let (key, dot, stamp) = (
                    key(&mut reader)?,
                    dot(&mut reader)?,
                    Stamp(reader.uint("a stamp")?),
                );
                let (siblings, len) = (size(&mut reader, "siblings")?, len(&mut reader)?);
                let value = reader.bytes_or_null("a value", MAX_VALUE_BYTES)?;
                event(
                    WatchChange::Put(WatchPut {
                        key,
                        dot,
                        stamp,
                        siblings,
                        len,
                        value,
                    }),
                    token,
                )
            }
            8 => {
                let (kind, words) = (
                    reader.uint("a failure")?,
                    reader.bytes("a cause", MAX_REASON_BYTES)?,
                );
                let cause = String::from_utf8_lossy(&words).into_owned();
                Self::Failed(match kind {
                    0 => Failure::NotReady,
                    1 => Failure::Behind,
                    2 => Failure::NoDatabase,
                    3 => Failure::TooOld,
                    4 => Failure::Busy(cause),
                    5 => Failure::Broken(cause),
                    _ => return Err(WireError::Value { what: "a failure" }),
                })
            }
            9 => {
                let token = token(&mut reader)?.ok_or(WireError::Value { what: "a token" })?;
                Self::Piece(Piece::Token(token))
            }
            10 => {
                let cursor = optional(&mut reader, "a cursor", MAX_CURSOR_BYTES)?
                    .ok_or(WireError::Value { what: "a cursor" })?;
                Self::Piece(Piece::Cursor(cursor))
            }
            kind => return Err(WireError::UnknownKind { kind }),
        };
        reader.finish()?;
        Ok(reply)
    }
}

fn len(reader: &mut Reader) -> Result<u32, WireError> {
    u32::try_from(reader.uint("a length")?).map_err(|_| WireError::Value { what: "a length" })
}

fn entry(reader: &mut Reader) -> Result<Entry, WireError> {
    let (key, dot, stamp) = (key(reader)?, dot(reader)?, Stamp(reader.uint("a stamp")?));
    let expiry = expiry(reader)?;
    let (siblings, len) = (size(reader, "siblings")?, len(reader)?);
    Ok(Entry {
        key,
        value: reader.bytes("a value", MAX_VALUE_BYTES)?,
        len,
        dot,
        stamp,
        expiry,
        siblings,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crdt::ReplicaId;

    const DOT: Dot = Dot {
        replica: ReplicaId([7; 16]),
        seq: 300,
    };

    fn round_trips<T: PartialEq + std::fmt::Debug>(
        all: Vec<T>,
        encode: fn(&T) -> Bytes,
        decode: fn(Bytes) -> Result<T, WireError>,
    ) {
        for one in all {
            let bytes = encode(&one);
            for end in 0..bytes.len() {
                assert!(decode(bytes.slice(..end)).is_err(), "{one:?} cut at {end}");
            }
            assert!(decode([bytes.as_ref(), &[0]].concat().into()).is_err());
            assert_eq!(decode(bytes), Ok(one));
        }
    }

    #[test]
    fn questions_round_trip() {
        let (key, prefix) = (Key::parse("/a/b").unwrap(), Prefix::parse("/a").unwrap());
        let plain = ListOptions::new(Prefix::root());
        let full = ListOptions::new(prefix.clone())
            .after(Some("/a/b/".parse().unwrap()))
            .limit(0)
            .order(Order::Descending);
        let full = full
            .keys_only()
            .delimiter()
            .conflicts()
            .matching(Patterns::new(["^/a", "b$"]).unwrap());
        let token = |text: &str| WatchFrom::Token(text.parse().unwrap());
        let watch =
            |from| Question::Watch(WatchOptions::new(prefix.clone()).from(from).keys_only());
        let seen = format!("5-{DOT}-00000000000000ff-9-00000000000000aa");
        let questions = vec![
            Question::List(plain.clone()),
            Question::List(plain.limit(usize::try_from(MAX_UINT).unwrap() - 1)),
            Question::List(full),
            Question::Siblings(key),
            watch(WatchFrom::Now),
            watch(WatchFrom::List),
            watch(token("0")),
            watch(token(&seen)),
            Question::PortableWatch(WatchOptions::new(Prefix::root()), None),
            Question::PortableWatch(
                WatchOptions::new(Prefix::root()),
                Some(format!("{seen}@_{DOT}").parse().unwrap()),
            ),
        ];
        let ask = |question| {
            let (database, at, patience) =
                ("d".parse().unwrap(), Some(DOT), Duration::from_millis(5));
            Ask {
                database,
                stale: true,
                confirmed: false,
                at,
                patience,
                question,
            }
        };
        round_trips(
            questions.into_iter().map(ask).collect(),
            Ask::encode,
            Ask::decode,
        );
    }

    #[test]
    fn answers_round_trip() {
        let (key, value, stamp) = (
            Key::parse("/a/b").unwrap(),
            Bytes::from_static(b"v"),
            Stamp(5),
        );
        let entry = Entry {
            key: key.clone(),
            value: value.clone(),
            len: 9,
            dot: DOT,
            stamp,
            expiry: Expiry::at_unix_ms(7),
            siblings: 2,
        };
        let put = |value| {
            WatchChange::Put(WatchPut {
                key: key.clone(),
                dot: DOT,
                stamp,
                siblings: 2,
                len: 9,
                value,
            })
        };
        let event = |change, token: Option<&str>| {
            Piece::Event(WatchEvent {
                change,
                token: token.map(|text| text.parse().unwrap()),
            })
        };
        let pieces = vec![
            Piece::Item(ListItem::Entry(entry)),
            Piece::Item(ListItem::CommonPrefix(Prefix::parse("/a").unwrap())),
            event(put(Some(value)), None),
            event(put(None), Some("0")),
            event(WatchChange::Deleted(key.clone()), Some("0")),
            event(WatchChange::Listed, Some("0")),
            event(WatchChange::Reset, None),
            Piece::Token("0".parse().unwrap()),
            Piece::Cursor(format!("0@{DOT}_{DOT}").parse().unwrap()),
        ];
        let words = || "w".repeat(MAX_REASON_BYTES);
        let failures = [
            Failure::NotReady,
            Failure::Behind,
            Failure::NoDatabase,
            Failure::TooOld,
        ];
        let failures = failures
            .into_iter()
            .chain([Failure::Busy(words()), Failure::Broken(words())]);
        let replies = [Reply::Begun(true), Reply::Begun(false), Reply::End].into_iter();
        let replies = replies
            .chain(pieces.into_iter().map(Reply::Piece))
            .chain(failures.map(Reply::Failed));
        round_trips(replies.collect(), Reply::encode, Reply::decode);
        let long = Reply::Failed(Failure::Busy(words() + "w"));
        assert_eq!(
            Reply::decode(long.encode()),
            Ok(Reply::Failed(Failure::Busy(words())))
        );
    }
}
