//! The catalogue: which databases a store has, and under which numbers.

use crdt::DatabaseName;
use kvdb_proto::internal::trash::gap_key;
use rocksdb::WriteBatch;

use super::error::Locate as _;

pub(super) use kvdb_proto::format::catalog::Arrival;
pub use kvdb_proto::format::catalog::{DatabaseRecord, DatabaseState, StoreId};

use kvdb_proto::format::catalog::{
    ARRIVAL, DATABASE, GENERATION, NEXT_NUMBER, Numbers, REMAINDER, STORE, UNUSED_ROWS,
    arrival_key, database_key, generation_key, read_arrival, read_database, read_generation,
    read_name, read_next_number, read_remainder, read_store, read_unused, remainder_key,
    unused_key, write_arrival, write_database,
};
use kvdb_proto::format::layout::{Family, Malformed, Writer};

use kvdb_proto::internal::leftovers::{VALUE_NUMBER, read_number, value_number_key};

use super::error::StoreError;
use super::rocks::Inner;

const FIRST_NUMBER: u32 = 1;

/// The key prefixes of one copy's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyNumbers {
    /// 0 if the catalogue entry is corrupt.
    pub(super) number: u32,
    /// Changes whenever the rows are rebuilt.
    pub(super) rows: u32,
    /// Changes only when the copy is replaced, so a join leaves the large values where they are.
    pub(super) values: u32,
}

impl CopyNumbers {
    /// The numbers of a copy that has never been rebuilt.
    pub(super) fn initial(number: u32) -> Self {
        Self {
            number,
            rows: number,
            values: number,
        }
    }

    fn read(inner: &Inner, number: u32, rows: u32) -> Result<Self, StoreError> {
        let values = inner.get(Family::Catalog, &value_number_key(number), read_number)?;
        Ok(Self {
            number,
            rows,
            values: values.unwrap_or(rows),
        })
    }

    /// An unreadable value number makes the entry count as corrupt.
    pub(super) fn of(inner: &Inner, record: &DatabaseRecord) -> Self {
        Self::read(inner, record.number, record.row_number).unwrap_or(Self::initial(0))
    }
}

/// Decodes a catalogue entry. A corrupt entry yields a placeholder with database number 0, so that the other databases can still be served.
/// The placeholder's generation is the one after the last dropped generation.
fn entry(inner: &Inner, key: &[u8], bytes: &[u8]) -> Result<DatabaseRecord, Malformed> {
    read_database(key, bytes).or_else(|damage| {
        let name = read_name(key)?;
        let generation = next_generation(inner, &name).map_err(|_| damage)?;
        Ok(DatabaseRecord::new(
            &name,
            generation,
            0,
            StoreId::default(),
        ))
    })
}

/// Drops a database in one synced write. Its name is then free for the next generation, and its records await removal.
pub(super) fn unlink(inner: &Inner, record: &DatabaseRecord) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    leave(inner, &mut batch, record);
    put_generation(inner, &mut batch, &record.name, record.generation + 1);
    inner.write_synced(batch)
}

/// Removes a database from this catalogue without ending its generation, as after a move to another store. Its records await removal.
pub(super) fn unlink_moved(inner: &Inner, record: &DatabaseRecord) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    leave(inner, &mut batch, record);
    inner.write_synced(batch)
}

fn leave(inner: &Inner, batch: &mut WriteBatch, record: &DatabaseRecord) {
    batch.delete_cf(inner.family(Family::Catalog), database_key(&record.name));
    batch.delete_cf(
        inner.family(Family::Catalog),
        super::staging::last_chunk_key(record.number),
    );
    batch.delete_cf(inner.family(Family::Catalog), gap_key(record.number));
    put_remainder(inner, batch, record.number, record.row_number);
}

/// Replaces a database with an empty one of the same generation, in one synced write. The old records await removal.
pub(super) fn begin_anew(
    inner: &Inner,
    record: &DatabaseRecord,
) -> Result<DatabaseRecord, StoreError> {
    let mut batch = WriteBatch::default();
    let number = take_number(inner, &mut batch, &record.name)?;
    leave(inner, &mut batch, record);
    let record = DatabaseRecord::new(
        &record.name,
        record.generation,
        number,
        StoreId(rand::random()),
    );
    put_database(inner, &mut batch, &record);
    inner.write_synced(batch)?;
    Ok(record)
}

/// The records of databases that are moving, or have moved, here from other stores.
pub(super) fn arrivals(inner: &Inner) -> Result<Vec<Arrival>, StoreError> {
    tagged(inner, ARRIVAL, read_arrival).collect()
}

/// Records the start of a move into this store, under a new database number.
pub(super) fn begin_arrival(
    inner: &Inner,
    record: &DatabaseRecord,
    from: StoreId,
) -> Result<Arrival, StoreError> {
    let mut batch = WriteBatch::default();
    let number = take_number(inner, &mut batch, &record.name)?;
    let arrival = Arrival {
        name: record.name.clone(),
        from,
        generation: record.generation,
        number,
        whole: false,
    };
    put_arrival(inner, &mut batch, &arrival);
    inner.write_synced(batch)?;
    Ok(arrival)
}

/// Adds a completely copied database to this store's catalogue, in one synced write.
pub(super) fn arrive(
    inner: &Inner,
    arrival: &Arrival,
    store_id: StoreId,
) -> Result<DatabaseRecord, StoreError> {
    let record = DatabaseRecord::new(&arrival.name, arrival.generation, arrival.number, store_id);
    let mut batch = WriteBatch::default();
    put_database(inner, &mut batch, &record);
    let whole = Arrival {
        whole: true,
        ..arrival.clone()
    };
    put_arrival(inner, &mut batch, &whole);
    let next = next_generation(inner, &record.name)?.max(record.generation);
    if next > 0 {
        put_generation(inner, &mut batch, &record.name, next);
    }
    inner.write_synced(batch)?;
    Ok(record)
}

/// Removes the record of a move, once the source has given up its copy or the move is abandoned. An incomplete copy is queued for removal.
pub(super) fn end_arrival(inner: &Inner, arrival: &Arrival) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    batch.delete_cf(inner.family(Family::Catalog), arrival_key(&arrival.name));
    if !arrival.whole {
        put_remainder(inner, &mut batch, arrival.number, arrival.number);
    }
    inner.write_synced(batch)
}

/// The numbers of dropped databases whose records have yet to be removed.
pub(super) fn remainders(inner: &Inner) -> Result<Vec<CopyNumbers>, StoreError> {
    let with_values = |found: Numbers| {
        let read = CopyNumbers::read(inner, found.number, found.rows);
        read.unwrap_or(CopyNumbers {
            number: found.number,
            ..CopyNumbers::initial(found.rows)
        })
    };
    let all = tagged(inner, REMAINDER, read_remainder);
    all.map(|found| found.map(with_values)).collect()
}

/// Records that all data under these numbers has been removed.
pub(super) fn forget_remainder(inner: &Inner, numbers: CopyNumbers) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    batch.delete_cf(inner.family(Family::Catalog), remainder_key(numbers.number));
    batch.delete_cf(
        inner.family(Family::Catalog),
        value_number_key(numbers.number),
    );
    inner.write_synced(batch)
}

/// Names that were dropped, each with its next generation.
pub(super) fn generations(
    inner: &Inner,
) -> impl Iterator<Item = Result<(DatabaseName, u64), StoreError>> {
    tagged(inner, GENERATION, read_generation)
}

/// Removes the generation counters of the `wanted` names.
pub(super) fn forget_generations(
    inner: &Inner,
    wanted: &dyn Fn(&DatabaseName) -> bool,
) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    for entry in generations(inner) {
        let (name, _) = entry?;
        if wanted(&name) {
            batch.delete_cf(inner.family(Family::Catalog), generation_key(&name));
        }
    }
    if batch.is_empty() {
        Ok(())
    } else {
        inner.write_synced(batch)
    }
}

pub(super) fn store_id(inner: &Inner) -> Result<Option<StoreId>, StoreError> {
    inner.get(Family::Catalog, &[STORE], read_store)
}

/// Durably writes the store's id.
pub(super) fn write_store(inner: &Inner, id: StoreId) -> Result<(), StoreError> {
    let mut batch = WriteBatch::default();
    put(inner, &mut batch, &[STORE], versioned().put(&id.0));
    inner.write_synced(batch)
}

pub(super) fn find(
    inner: &Inner,
    name: &DatabaseName,
) -> Result<Option<DatabaseRecord>, StoreError> {
    let key = database_key(name);
    inner.get(Family::Catalog, &key, |bytes| entry(inner, &key, bytes))
}

/// All entries in order of name.
pub(super) fn all(inner: &Inner) -> impl Iterator<Item = Result<DatabaseRecord, StoreError>> {
    after(inner, None)
}

/// The entries after a name, in order of name.
pub(super) fn after(
    inner: &Inner,
    name: Option<&DatabaseName>,
) -> impl Iterator<Item = Result<DatabaseRecord, StoreError>> {
    // The smallest key greater than the name's.
    let start = name.map_or_else(
        || vec![DATABASE],
        |name| [database_key(name).as_slice(), &[0]].concat(),
    );
    inner.scan(Family::Catalog, start..vec![DATABASE + 1], |key, bytes| {
        entry(inner, key, bytes)
    })
}

/// The generation that the name would be created in next; 0 if it was never dropped in this store.
pub(super) fn next_generation(inner: &Inner, name: &DatabaseName) -> Result<u64, StoreError> {
    let key = generation_key(name);
    Ok(inner
        .get(Family::Catalog, &key, |bytes| read_generation(&key, bytes))?
        .map_or(0, |(_, next)| next))
}

/// Adds a database under a number never used before, in a generation not below `at_least`.
pub(super) fn create(
    inner: &Inner,
    name: &DatabaseName,
    store_id: StoreId,
    at_least: u64,
) -> Result<DatabaseRecord, StoreError> {
    let mut batch = WriteBatch::default();
    let number = take_number(inner, &mut batch, name)?;
    let generation = next_generation(inner, name)?.max(at_least);
    let record = DatabaseRecord::new(name, generation, number, store_id);
    put_database(inner, &mut batch, &record);
    inner.write_synced(batch)?;
    Ok(record)
}

/// How many database and row numbers were issued.
pub(super) fn issued_numbers(inner: &Inner) -> Result<u32, StoreError> {
    Ok(next_number(inner)?.map_or(0, |next| next.saturating_sub(FIRST_NUMBER)))
}

fn next_number(inner: &Inner) -> Result<Option<u32>, StoreError> {
    inner.get(Family::Catalog, &[NEXT_NUMBER], read_next_number)
}

/// Makes sure that no number up to `used` is allocated again.
pub(super) fn skip_numbers(
    inner: &Inner,
    batch: &mut WriteBatch,
    used: u32,
) -> Result<(), StoreError> {
    let next = next_number(inner)?.unwrap_or(FIRST_NUMBER);
    let next = next.max(used.saturating_add(1));
    put(inner, batch, &[NEXT_NUMBER], versioned().u32(next));
    Ok(())
}

/// Allocates a new database number. The allocation takes effect when `batch` is written.
fn take_number(
    inner: &Inner,
    batch: &mut WriteBatch,
    name: &DatabaseName,
) -> Result<u32, StoreError> {
    let number = match next_number(inner)? {
        Some(next) => next,
        None if all(inner).next().is_none() && generations(inner).next().is_none() => FIRST_NUMBER,
        None => return Err(Malformed("it is missing").at(Family::Catalog, &[NEXT_NUMBER])),
    };
    // `u32::MAX` is never allocated, because its key range would have no upper bound.
    let after = number
        .checked_add(1)
        .ok_or_else(|| StoreError::NumbersExhausted(name.clone()))?;
    put(inner, batch, &[NEXT_NUMBER], versioned().u32(after));
    Ok(number)
}

/// Allocates a new row number. It is recorded as unused until [`switch_rows`], so that its rows are removed after a crash.
pub(super) fn take_row_number(inner: &Inner) -> Result<u32, StoreError> {
    let number = next_number(inner)?
        .ok_or_else(|| Malformed("it is missing").at(Family::Catalog, &[NEXT_NUMBER]))?;
    let after = number
        .checked_add(1)
        .ok_or(StoreError::RowNumbersExhausted)?;
    let mut batch = WriteBatch::default();
    put(inner, &mut batch, &[NEXT_NUMBER], versioned().u32(after));
    note_unused(inner, &mut batch, number);
    inner.write_synced(batch)?;
    Ok(number)
}

/// Row numbers whose rows are to be removed.
pub(super) fn unused_rows(inner: &Inner) -> impl Iterator<Item = Result<u32, StoreError>> {
    tagged(inner, UNUSED_ROWS, |key, _| read_unused(key))
}

/// Takes a row number off the list of those whose rows are to be removed.
pub(super) fn forget_row_number(inner: &Inner, batch: &mut WriteBatch, rows: u32) {
    batch.delete_cf(inner.family(Family::Catalog), unused_key(rows));
}

/// Whether a database, live or dropped, keeps its large values under this number although it has other rows.
pub(super) fn is_value_number(inner: &Inner, number: u32) -> Result<bool, StoreError> {
    for found in tagged(
        inner,
        VALUE_NUMBER,
        |_, record| Ok(read_number(record).ok()),
    ) {
        // An unreadable record may name any number.
        if found?.is_none_or(|values| values == number) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Points a database at new rows, and marks the numbers that it gives up as unused.
pub(super) fn switch_rows(
    inner: &Inner,
    batch: &mut WriteBatch,
    old: CopyNumbers,
    new: CopyNumbers,
    store: Option<StoreId>,
) -> Result<(), StoreError> {
    let CopyNumbers {
        number,
        rows,
        values,
    } = new;
    if values != old.values {
        note_unused(inner, batch, old.values);
    }
    if values == rows {
        batch.delete_cf(inner.family(Family::Catalog), value_number_key(number));
    } else {
        put(
            inner,
            batch,
            &value_number_key(number),
            versioned().u32(values),
        );
    }
    for record in all(inner) {
        let record = record?;
        if record.number == number {
            note_unused(inner, batch, record.row_number);
            let store_id = store.unwrap_or(record.store_id);
            let record = DatabaseRecord {
                row_number: rows,
                store_id,
                ..record
            };
            put_database(inner, batch, &record);
            forget_row_number(inner, batch, rows);
            return Ok(());
        }
    }
    Err(Malformed("a database's record is missing").at(Family::Catalog, &[DATABASE]))
}

fn note_unused(inner: &Inner, batch: &mut WriteBatch, rows: u32) {
    put(inner, batch, &unused_key(rows), &versioned());
}

pub(super) fn put_database(inner: &Inner, batch: &mut WriteBatch, record: &DatabaseRecord) {
    let key = database_key(&record.name);
    put(inner, batch, &key, &write_database(record));
}

fn put_arrival(inner: &Inner, batch: &mut WriteBatch, arrival: &Arrival) {
    let key = arrival_key(&arrival.name);
    put(inner, batch, &key, &write_arrival(arrival));
}

fn put_generation(inner: &Inner, batch: &mut WriteBatch, name: &DatabaseName, next: u64) {
    put(inner, batch, &generation_key(name), versioned().u64(next));
}

pub(super) fn put_remainder(inner: &Inner, batch: &mut WriteBatch, number: u32, rows: u32) {
    put(inner, batch, &remainder_key(number), versioned().u32(rows));
}

fn put(inner: &Inner, batch: &mut WriteBatch, key: &[u8], record: &Writer) {
    batch.put_cf(inner.family(Family::Catalog), key, record.bytes());
}

fn versioned() -> Writer {
    let mut record = Writer::default();
    record.version();
    record
}

/// Decodes a record from its key and value.
type DecodeRecord<T> = fn(&[u8], &[u8]) -> Result<T, Malformed>;

/// All records whose key starts with a tag.
pub(super) fn tagged<T>(
    inner: &Inner,
    tag: u8,
    decode: DecodeRecord<T>,
) -> impl Iterator<Item = Result<T, StoreError>> {
    inner.scan(Family::Catalog, vec![tag]..vec![tag + 1], decode)
}
