//! Catalogue record encoding.

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName};
use hex::FromHex;

use crate::format::layout::{Malformed, Reader, Writer};

/// A random id for one copy of the data, generated at creation and again when a store is opened despite lost writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StoreId(pub [u8; 16]);

impl StoreId {
    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        FromHex::from_hex(text).ok().map(Self)
    }
}

impl std::fmt::Display for StoreId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The database's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DatabaseState {
    /// It can be read and written.
    Live,
}

/// A database's entry in the catalogue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseRecord {
    /// Its name.
    pub name: DatabaseName,
    /// Its id, derived from the name and the generation.
    pub id: DatabaseId,
    /// The number of times that the name has been dropped.
    pub generation: u64,
    /// The key prefix of its records, never reused in this store. 0 if the entry is corrupt, in which case only the name is
    /// known.
    pub number: u32,
    /// The key prefix of its rows, which changes when the rows are rebuilt.
    pub row_number: u32,
    /// The database's lifecycle state.
    pub state: DatabaseState,
    /// The id of the store when this copy was created in it or moved into it.
    pub store_id: StoreId,
    /// The format of its records.
    pub format: u32,
}

/// The format of a database's records.
const DATABASE_FORMAT: u32 = 1;

/// The key prefixes of a database's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Numbers {
    pub number: u32,
    pub rows: u32,
}

impl DatabaseRecord {
    /// A record for a new database, whose row number equals its number.
    pub fn new(name: &DatabaseName, generation: u64, number: u32, store_id: StoreId) -> Self {
        Self {
            name: name.clone(),
            id: DatabaseId::of(name, generation),
            generation,
            number,
            row_number: number,
            state: DatabaseState::Live,
            store_id,
            format: DATABASE_FORMAT,
        }
    }

    pub fn numbers(&self) -> Numbers {
        Numbers {
            number: self.number,
            rows: self.row_number,
        }
    }
}

pub const STORE: u8 = 0;
pub const NEXT_NUMBER: u8 = 1;
pub const DATABASE: u8 = 2;
pub const REMAINDER: u8 = 3;
pub const GENERATION: u8 = 4;
pub const UNUSED_ROWS: u8 = 5;
pub const ARRIVAL: u8 = 6;
pub const LOCAL_RECORD: u8 = 7;
pub const CONFLICTS: u8 = 8;
#[doc(hidden)]
pub const EDGE_RECORD: u8 = 9;

const LIVE: u8 = 1;

pub fn database_key(name: &DatabaseName) -> Vec<u8> {
    [&[DATABASE], name.as_str().as_bytes()].concat()
}

pub fn write_database(record: &DatabaseRecord) -> Writer {
    let mut writer = Writer::default();
    let DatabaseState::Live = record.state;
    writer
        .version()
        .put(&[LIVE])
        .put(&record.id.0)
        .u64(record.generation)
        .u32(record.number)
        .u32(record.row_number)
        .put(&record.store_id.0)
        .u32(record.format);
    writer
}

/// Decodes the database name from a catalogue key.
pub fn read_name(key: &[u8]) -> Result<DatabaseName, Malformed> {
    let name = key
        .split_first()
        .and_then(|(_, name)| std::str::from_utf8(name).ok());
    name.and_then(|name| DatabaseName::parse(name).ok())
        .ok_or(Malformed("its key is no database name"))
}

pub fn read_database(key: &[u8], bytes: &[u8]) -> Result<DatabaseRecord, Malformed> {
    let name = read_name(key)?;
    let mut reader = Reader::record(bytes)?;
    let state = match reader.u8()? {
        LIVE => DatabaseState::Live,
        _ => return Err(Malformed("the database's state is not known")),
    };
    let id = DatabaseId(reader.array()?);
    let generation = reader.u64()?;
    let number = reader.u32()?;
    let row_number = reader.u32()?;
    let store_id = StoreId(reader.array()?);
    let format = reader.u32()?;
    reader.end()?;
    if id != DatabaseId::of(&name, generation) {
        return Err(Malformed("the database's id does not follow from its name"));
    }
    Ok(DatabaseRecord {
        name,
        id,
        generation,
        number,
        row_number,
        state,
        store_id,
        format,
    })
}

/// The store's own record.
pub fn read_store(bytes: &[u8]) -> Result<StoreId, Malformed> {
    let mut reader = Reader::record(bytes)?;
    let id = StoreId(reader.array()?);
    reader.end()?;
    Ok(id)
}

pub fn read_next_number(bytes: &[u8]) -> Result<u32, Malformed> {
    let mut reader = Reader::record(bytes)?;
    let next = reader.u32()?;
    reader.end()?;
    Ok(next)
}

/// The key that marks a dropped database's records for removal. Nothing else refers to them, and their numbers are never reused.
pub fn remainder_key(number: u32) -> Vec<u8> {
    [&[REMAINDER][..], &number.to_be_bytes()].concat()
}

pub fn read_remainder(key: &[u8], bytes: &[u8]) -> Result<Numbers, Malformed> {
    let mut key = Reader::key(key.split_first().map_or(&[], |(_, rest)| rest));
    let number = key.u32()?;
    key.end()?;
    let mut reader = Reader::record(bytes)?;
    let rows = reader.u32()?;
    reader.end()?;
    Ok(Numbers { number, rows })
}

pub fn generation_key(name: &DatabaseName) -> Vec<u8> {
    [&[GENERATION], name.as_str().as_bytes()].concat()
}

pub fn read_generation(key: &[u8], bytes: &[u8]) -> Result<(DatabaseName, u64), Malformed> {
    let name = read_name(key)?;
    let mut reader = Reader::record(bytes)?;
    let generation = reader.u64()?;
    reader.end()?;
    Ok((name, generation))
}

pub fn local_record_key(name: &str) -> Vec<u8> {
    [&[LOCAL_RECORD], name.as_bytes()].concat()
}

pub fn read_local_record(key: &[u8], bytes: &[u8]) -> Result<(String, Bytes), Malformed> {
    let name = std::str::from_utf8(key.get(1..).unwrap_or_default())
        .map_err(|_| Malformed("the name is not UTF-8"))?;
    let value = Bytes::copy_from_slice(Reader::record(bytes)?.rest());
    Ok((name.to_owned(), value))
}

/// A database that is being moved, or was moved, here from another store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    pub name: DatabaseName,
    pub from: StoreId,
    pub generation: u64,
    pub number: u32,
    /// Whether the copy here is complete. If so, the source store's copy must be removed; if not, a restart removes the partial copy here.
    pub whole: bool,
}

pub fn arrival_key(name: &DatabaseName) -> Vec<u8> {
    [&[ARRIVAL], name.as_str().as_bytes()].concat()
}

pub fn write_arrival(arrival: &Arrival) -> Writer {
    let mut writer = Writer::default();
    writer
        .version()
        .put(&[u8::from(arrival.whole)])
        .put(&arrival.from.0)
        .u64(arrival.generation)
        .u32(arrival.number);
    writer
}

pub fn read_arrival(key: &[u8], bytes: &[u8]) -> Result<Arrival, Malformed> {
    let name = read_name(key)?;
    let mut reader = Reader::record(bytes)?;
    let whole = match reader.u8()? {
        0 => false,
        1 => true,
        _ => return Err(Malformed("the state of an arrival is not known")),
    };
    let from = StoreId(reader.array()?);
    let generation = reader.u64()?;
    let number = reader.u32()?;
    reader.end()?;
    Ok(Arrival {
        name,
        from,
        generation,
        number,
        whole,
    })
}

pub fn unused_key(rows: u32) -> Vec<u8> {
    [&[UNUSED_ROWS][..], &rows.to_be_bytes()].concat()
}

pub fn read_unused(key: &[u8]) -> Result<u32, Malformed> {
    let mut key = Reader::key(key);
    key.u8()?;
    let number = key.u32()?;
    key.end()?;
    Ok(number)
}

/// Fuzzing entry point: asserts that a record is either rejected or encodes to the same bytes again. Returns whether it decoded.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(key: &[u8], bytes: &[u8]) -> bool {
    let mut writer = Writer::default();
    writer.version();
    let again = match key.first() {
        Some(&STORE) => read_store(bytes)
            .map(|id| _ = writer.put(&id.0))
            .map(|()| key.to_vec()),
        Some(&NEXT_NUMBER) => read_next_number(bytes)
            .map(|next| _ = writer.u32(next))
            .map(|()| key.to_vec()),
        Some(&DATABASE) => read_database(key, bytes).map(|database| {
            writer = write_database(&database);
            database_key(&database.name)
        }),
        Some(&REMAINDER) => read_remainder(key, bytes).map(|Numbers { number, rows }| {
            writer.u32(rows);
            remainder_key(number)
        }),
        Some(&GENERATION) => read_generation(key, bytes).map(|(name, generation)| {
            writer.u64(generation);
            generation_key(&name)
        }),
        Some(&UNUSED_ROWS) => return read_unused(key).is_ok_and(|rows| unused_key(rows) == key),
        Some(&ARRIVAL) => read_arrival(key, bytes).map(|arrival| {
            writer = write_arrival(&arrival);
            arrival_key(&arrival.name)
        }),
        Some(&LOCAL_RECORD) => read_local_record(key, bytes).map(|(name, value)| {
            writer.put(&value);
            local_record_key(&name)
        }),
        _ => return false,
    };
    again.is_ok_and(|again| {
        assert!(
            again == key && writer.bytes() == bytes,
            "another record is written than was read: {key:?}, {bytes:?}"
        );
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::records;

    #[test]
    fn entries_from_fuzzing_are_written_as_they_are_read() {
        assert!(
            records()
                .iter()
                .filter(|(key, record)| read_any(key, record))
                .count()
                >= 7,
            "not one of each kind"
        );
    }

    quickcheck::quickcheck! {
        fn any_bytes_are_a_record_or_an_error(key: Vec<u8>, bytes: Vec<u8>, at: usize, xor: u8) -> bool {
            for kind in STORE..=ARRIVAL {
                read_any(&[&[kind], key.as_slice()].concat(), &bytes);
            }
            // One byte of a good record is another: it is refused, or says what it says.
            let name = DatabaseName::parse("demo").unwrap();
            let record = DatabaseRecord {
                id: DatabaseId::of(&name, 0),
                name: name.clone(),
                generation: 0,
                number: 1,
                row_number: 2,
                state: DatabaseState::Live,
                store_id: StoreId([9; 16]),
                format: 1,
            };
            let good = write_database(&record).bytes().to_vec();
            let mut bad = good.clone();
            let at = at % bad.len();
            bad[at] ^= xor;
            match read_database(&database_key(&name), &bad) {
                Ok(read) => write_database(&read).bytes() == bad,
                Err(_) => bad != good,
            }
        }
    }

    #[test]
    fn golden_bytes_of_what_is_left_of_a_dropped_database() {
        let name = DatabaseName::parse("demo").unwrap();
        let key = remainder_key(3);
        let bytes = Writer::default().version().u32(4).bytes().to_vec();
        assert_eq!(
            (key.as_slice(), bytes.as_slice()),
            (&[3, 0, 0, 0, 3][..], &[1, 0, 0, 0, 4][..])
        );
        assert_eq!(
            read_remainder(&key, &bytes),
            Ok(Numbers { number: 3, rows: 4 })
        );
        assert!(
            read_remainder(&key[..4], &bytes).is_err()
                && read_remainder(&key, &bytes[..4]).is_err()
        );
        let key = generation_key(&name);
        let bytes = Writer::default().version().u64(5).bytes().to_vec();
        assert_eq!(
            (key.as_slice(), bytes.as_slice()),
            (&b"\x04demo"[..], &[1, 0, 0, 0, 0, 0, 0, 0, 5][..])
        );
        assert_eq!(read_generation(&key, &bytes), Ok((name, 5)));
        assert!(
            read_generation(b"\x04a/b", &bytes).is_err()
                && read_generation(&key, &bytes[..8]).is_err()
        );
    }

    #[test]
    fn golden_bytes_of_an_arrival() {
        let name = DatabaseName::parse("demo").unwrap();
        let arrival = Arrival {
            name: name.clone(),
            from: StoreId([5; 16]),
            generation: 2,
            number: 3,
            whole: true,
        };
        let key = arrival_key(&name);
        let bytes = write_arrival(&arrival).bytes().to_vec();
        let golden = [&[1, 1][..], &[5; 16], &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3]].concat();
        assert_eq!(
            (key.as_slice(), bytes.as_slice()),
            (&b"\x06demo"[..], golden.as_slice())
        );
        assert_eq!(read_arrival(&key, &bytes), Ok(arrival));
        for len in 0..bytes.len() {
            assert!(read_arrival(&key, &bytes[..len]).is_err());
        }
    }

    #[test]
    fn golden_bytes_of_a_database() {
        let name = DatabaseName::parse("demo").unwrap();
        let id = DatabaseId::of(&name, 2);
        let record = DatabaseRecord {
            name: name.clone(),
            id,
            generation: 2,
            number: 3,
            row_number: 4,
            state: DatabaseState::Live,
            store_id: StoreId([5; 16]),
            format: 1,
        };
        let key = database_key(&name);
        let bytes = write_database(&record).bytes().to_vec();
        let golden = [
            &[1, 1],
            &id.0[..],
            &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 4],
            &[5; 16],
            &[0, 0, 0, 1],
        ]
        .concat();
        assert_eq!((key.as_slice(), &bytes), (&b"\x02demo"[..], &golden));
        assert_eq!(read_database(&key, &bytes), Ok(record));
        for len in 0..bytes.len() {
            assert!(read_database(&key, &bytes[..len]).is_err());
        }
        let with = |at: usize, byte| {
            let mut bytes = bytes.clone();
            bytes[at] = byte;
            read_database(&key, &bytes).unwrap_err().0
        };
        assert_eq!(with(0, 2), "its version is not known");
        assert_eq!(with(1, 9), "the database's state is not known");
        assert_eq!(
            with(41, 3),
            "the database's id does not follow from its name"
        );
        assert_eq!(
            read_database(b"\x02a/b", &bytes).unwrap_err().0,
            "its key is no database name"
        );
    }
}
