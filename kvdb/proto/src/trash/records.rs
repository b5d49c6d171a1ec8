//! The stored form of a trash, in the `values` family under its database's value number.
//!
//! A large value stays in its own record there, which it shares with its row and its block.

use std::ops::Range;

use bytes::Bytes;
use crdt::{Dot, Key, KeyRange, ReplicaId, Stamp, VersionVector, WallTime};

use super::{
    ChangeId, Extent, Link, LinkedChange, LossKind, Queue, QueueTotals, TrashTotals, TrashedValue,
};
use crate::format::layout::{Malformed, Reader, Writer, is_apart};

/// The key of the catalogue's record that turns a store's trash on. Its content is unused.
pub const TRASH_SWITCH: [u8; 1] = [12];
/// The tag of the catalogue's records of gaps.
const GAP: u8 = 13;
/// The tag of the catalogue's records of linked changes that lack batches.
const LINKED_CHANGE: u8 = 14;

/// Stands in the position of a value's key length. No real key is this long.
const TRASH: [u8; 2] = [0xff, 0xfe];
const TOTALS: u8 = 0;
const HORIZON: u8 = 1;
const QUEUED: u8 = 2;
const ENTRY: u8 = 3;
/// The value number, `TRASH` and a tag.
const PREFIX_BYTES: usize = 7;
/// A zero byte, which no key contains, and a dot.
const SUFFIX_BYTES: usize = 25;
const BAD_KEY: Malformed = Malformed("its key is not in normal form");

/// The keys of one trash's records. The field is the value number.
#[derive(Debug, Clone, Copy)]
pub struct TrashKeys(pub u32);

impl TrashKeys {
    fn key(self, tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let len: usize = parts.iter().map(|it| it.len()).sum();
        let mut key = Vec::with_capacity(PREFIX_BYTES + len);
        key.extend(self.0.to_be_bytes());
        key.extend(TRASH);
        key.push(tag);
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    /// The [`TrashTotals`]; absent while the trash is empty.
    pub fn totals(self) -> Vec<u8> {
        self.key(TOTALS, &[])
    }

    /// The horizon of the last purge.
    pub fn horizon(self) -> Vec<u8> {
        self.key(HORIZON, &[])
    }

    /// A [`TrashedValue`].
    pub fn entry(self, key: &Key, dot: &Dot) -> Vec<u8> {
        self.key(
            ENTRY,
            &[key.as_bytes(), &[0], &dot.replica.0, &dot.seq.to_be_bytes()],
        )
    }

    /// All entries, by key and dot.
    pub fn all_entries(self) -> Range<Vec<u8>> {
        self.key(ENTRY, &[])..self.key(ENTRY + 1, &[])
    }

    /// The entries of one key.
    pub fn entries_of(self, key: &Key) -> Range<Vec<u8>> {
        self.key(ENTRY, &[key.as_bytes(), &[0]])..self.key(ENTRY, &[key.as_bytes(), &[1]])
    }

    /// The entries below a prefix, given as its range of keys.
    pub fn entries_in(self, keys: &KeyRange) -> Range<Vec<u8>> {
        self.key(ENTRY, &[&keys.start])..self.key(ENTRY, &[&keys.end])
    }

    /// An entry's place in its queue. That record has only a version.
    pub fn queued(self, lost: &TrashedValue) -> Vec<u8> {
        let time = lost.lost_at.0.to_be_bytes();
        let seq = lost.dot.seq.to_be_bytes();
        self.key(
            QUEUED,
            &[
                &[lost.queue as u8],
                &time,
                &lost.dot.replica.0,
                &seq,
                lost.key.as_bytes(),
            ],
        )
    }

    /// A queue from this time on, oldest first.
    pub fn queue(self, queue: Queue, since_ms: u64) -> Range<Vec<u8>> {
        self.key(QUEUED, &[&[queue as u8], &since_ms.to_be_bytes()])
            ..self.key(QUEUED, &[&[queue as u8 + 1]])
    }
}

fn read_dot(reader: &mut Reader<'_>) -> Result<Dot, Malformed> {
    Ok(Dot {
        replica: ReplicaId(reader.array()?),
        seq: reader.u64()?,
    })
}

/// What a queue says of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedEntry {
    /// When it was lost.
    pub lost_at: WallTime,
    /// Its dot.
    pub dot: Dot,
    /// Its key.
    pub key: Key,
}

impl QueuedEntry {
    /// Reverses [`TrashKeys::queued`].
    ///
    /// # Errors
    /// The key is malformed.
    pub fn decode(key: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::key(key);
        reader.slice(PREFIX_BYTES + 1)?;
        Ok(Self {
            lost_at: WallTime(reader.u64()?),
            dot: read_dot(&mut reader)?,
            key: Key::from_stored(reader.rest()).map_err(|_| BAD_KEY)?,
        })
    }
}

impl TrashedValue {
    /// Writes the record, with the value unless that is large.
    pub fn encode(&self, record: &mut Writer) {
        record.version().put(&[self.kind as u8, self.queue as u8]);
        record
            .u64(self.lost_at.0)
            .u64(self.revision)
            .u64(self.stamp.0)
            .u32(self.len);
        if let Some(remover) = &self.remover {
            let tag = match self.extent {
                Extent::Unknown => 2,
                Extent::Batch => 3,
                Extent::Linked(_) => 4,
            };
            record.put(&[tag]).put(remover);
            record.put(&self.request.to_be_bytes());
            if let Extent::Linked(change) = &self.extent {
                write_linked_id(change, record);
            }
        } else {
            record.put(&[0]);
        }
        if let Some(value) = self.value.as_ref().filter(|_| !is_apart(self.len)) {
            record.put(value);
        }
    }

    /// Reverses [`TrashKeys::entry`] and [`Self::encode`].
    ///
    /// # Errors
    /// The key or the record is malformed.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::key(key);
        reader.slice(PREFIX_BYTES)?;
        let path = reader.slice(key.len().saturating_sub(PREFIX_BYTES + SUFFIX_BYTES))?;
        let key = Key::from_stored(path).map_err(|_| BAD_KEY)?;
        reader.u8()?;
        let dot = read_dot(&mut reader)?;

        let mut reader = Reader::record(record)?;
        let kinds = [LossKind::Deleted, LossKind::Replaced, LossKind::Expiring];
        let unknown = Malformed("its kind is not known");
        let kind = *kinds.get(usize::from(reader.u8()?)).ok_or(unknown)?;
        let queue = *Queue::ALL.get(usize::from(reader.u8()?)).ok_or(unknown)?;
        let lost_at = WallTime(reader.u64()?);
        let revision = reader.u64()?;
        let stamp = Stamp(reader.u64()?);
        let len = reader.u32()?;
        let tag = reader.u8()?;
        let (remover, request) = match tag {
            0 => (None, 0),
            1 => (Some(reader.array()?), 0),
            2..=4 => (Some(reader.array()?), u16::from_be_bytes(reader.array()?)),
            _ => return Err(unknown),
        };
        let extent = match tag {
            3 => Extent::Batch,
            4 => Extent::Linked(read_linked_id(&mut reader)?),
            _ => Extent::Unknown,
        };
        let value = if is_apart(len) {
            None
        } else {
            Some(Bytes::copy_from_slice(reader.slice(len as usize)?))
        };
        reader.end()?;
        Ok(Self {
            key,
            dot,
            stamp,
            len,
            value,
            kind,
            remover,
            lost_at,
            revision,
            request,
            extent,
            queue,
        })
    }
}

fn write_linked_id(change: &ChangeId, record: &mut Writer) {
    record.u64(change.lost_at.0).u64(change.revision);
    record.put(&change.request.to_be_bytes());
    record.put(&change.link.map_or_default(|link| link.0));
}

fn read_linked_id(reader: &mut Reader<'_>) -> Result<ChangeId, Malformed> {
    Ok(ChangeId {
        lost_at: WallTime(reader.u64()?),
        revision: reader.u64()?,
        request: u16::from_be_bytes(reader.array()?),
        link: Some(Link(reader.array()?)),
    })
}

impl LinkedChange {
    /// The key of its record in the catalogue.
    pub fn key(link: Link) -> Vec<u8> {
        [&[LINKED_CHANGE][..], &link.0].concat()
    }

    /// The keys of all such records.
    pub fn all_keys() -> Range<Vec<u8>> {
        vec![LINKED_CHANGE]..vec![LINKED_CHANGE + 1]
    }

    /// Writes the record.
    pub fn encode(&self, record: &mut Writer) {
        write_linked_id(&self.id, record.version());
        record.u32(self.merged).u32(self.total);
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The record is malformed.
    pub fn decode(record: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::record(record)?;
        let change = Self {
            id: read_linked_id(&mut reader)?,
            merged: reader.u32()?,
            total: reader.u32()?,
        };
        reader.end().map(|()| change)
    }
}

impl TrashTotals {
    /// Writes the record.
    pub fn encode(&self, record: &mut Writer) {
        record.version();
        for totals in Queue::ALL.map(|it| self.of(it)) {
            record
                .u64(totals.entries)
                .u64(totals.bytes)
                .u64(totals.since_ms);
        }
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The record is malformed.
    pub fn decode(record: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::record(record)?;
        let mut totals = Self::default();
        for queue in Queue::ALL {
            *totals.of_mut(queue) = QueueTotals {
                entries: reader.u64()?,
                bytes: reader.u64()?,
                since_ms: reader.u64()?,
            };
        }
        reader.end().map(|()| totals)
    }
}

/// The record of a purge's horizon.
pub fn encode_horizon(horizon: &VersionVector) -> Writer {
    let mut record = Writer::default();
    record.version();
    for (replica, seq) in horizon.iter() {
        record.put(&replica.0).u64(seq);
    }
    record
}

/// Reverses [`encode_horizon`].
///
/// # Errors
/// The record is malformed.
pub fn decode_horizon(record: &[u8]) -> Result<VersionVector, Malformed> {
    let mut reader = Reader::record(record)?;
    let mut horizon = VersionVector::default();
    while !reader.is_empty() {
        let dot = read_dot(&mut reader)?;
        horizon.raise(dot.replica, dot.seq);
    }
    Ok(horizon)
}

/// The key of the catalogue's record with the time up to which a database's trash may lack losses. `number` is the database's.
pub fn gap_key(number: u32) -> Vec<u8> {
    [&[GAP][..], &number.to_be_bytes()].concat()
}

/// Reads the record at [`gap_key`].
///
/// # Errors
/// The record is malformed.
pub fn decode_gap(record: &[u8]) -> Result<WallTime, Malformed> {
    Reader::record(record)?.u64().map(WallTime)
}
