//! The catalogue's records of value numbers, and of the work that a join leaves behind.

use crdt::{Dot, Key, ReplicaId};

use super::layout::{Malformed, Reader, Writer};

/// The tag of a database's value number. Without that record, it equals the row number.
pub const VALUE_NUMBER: u8 = 10;
/// The tag of a [`Leftover`].
pub const LEFTOVER: u8 = 11;

/// The key of the value number of the database with this number.
pub fn value_number_key(database: u32) -> Vec<u8> {
    [&[VALUE_NUMBER][..], &database.to_be_bytes()].concat()
}

/// Decodes a record that has only a number.
///
/// # Errors
/// The record is malformed.
pub fn read_number(record: &[u8]) -> Result<u32, Malformed> {
    let mut reader = Reader::record(record)?;
    let number = reader.u32()?;
    reader.end().map(|()| number)
}

/// Which records of a row number are left to process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeftoverKind {
    /// The marks of the values that a join has added for these rows.
    Added = 0,
    /// The rows themselves, which a join has replaced.
    Replaced = 1,
    /// The trash of a copy that a repair has replaced together with these rows.
    Trash = 2,
}

/// Records that name large values which may have no other owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover {
    /// The row number of the records.
    pub rows: u32,
    /// Their kind.
    pub kind: LeftoverKind,
    /// The database's number.
    pub database: u32,
    /// Its value number at the time.
    pub values: u32,
    /// The time of the switch, in Unix ms; 0 for marks.
    pub switched_ms: u64,
    /// Its log revision; 0 for marks.
    pub revision: u64,
    /// The key of the first record that is not processed yet; empty at the start.
    pub next: Vec<u8>,
}

impl Leftover {
    /// Its key in the catalogue.
    pub fn key(&self) -> Vec<u8> {
        [
            &[LEFTOVER][..],
            &self.rows.to_be_bytes(),
            &[self.kind as u8],
        ]
        .concat()
    }

    /// Its record.
    pub fn encode(&self) -> Writer {
        let mut record = Writer::default();
        record.version().u32(self.database).u32(self.values);
        record
            .u64(self.switched_ms)
            .u64(self.revision)
            .put(&self.next);
        record
    }

    /// Reverses [`Self::key`] and [`Self::encode`].
    ///
    /// # Errors
    /// The key or the record is malformed.
    pub fn decode(key: &[u8], record: &[u8]) -> Result<Self, Malformed> {
        let mut key = Reader::key(key);
        key.u8()?;
        let rows = key.u32()?;
        let kind = match key.u8()? {
            0 => LeftoverKind::Added,
            1 => LeftoverKind::Replaced,
            2 => LeftoverKind::Trash,
            _ => return Err(Malformed("its kind is not known")),
        };
        key.end()?;
        let mut record = Reader::record(record)?;
        Ok(Self {
            rows,
            kind,
            database: record.u32()?,
            values: record.u32()?,
            switched_ms: record.u64()?,
            revision: record.u64()?,
            next: record.rest().to_vec(),
        })
    }
}

/// A large value, without its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LargeValue {
    /// Its key.
    pub key: Key,
    /// The block that put it.
    pub dot: Dot,
    /// Its length.
    pub len: u32,
}

impl LargeValue {
    /// Decodes a mark: a value's key under the number of the rows being built, with the length as its record.
    ///
    /// # Errors
    /// The key or the record is malformed.
    pub fn of_mark(key: &[u8], record: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::key(key);
        reader.u32()?;
        let key_bytes = u16::from_be_bytes(reader.array()?);
        let key = Key::from_stored(reader.slice(key_bytes.into())?);
        let key = key.map_err(|_| Malformed("its key is not in normal form"))?;
        let replica = ReplicaId(reader.array()?);
        let seq = reader.u64()?;
        reader.end()?;
        Ok(Self {
            key,
            dot: Dot { replica, seq },
            len: read_number(record)?,
        })
    }
}
