//! Makes a catalogue that has lost records consistent with the other families.
//!
//! The lost records may have created a database, or switched one to new rows. Rows that no entry names therefore become the database
//! `recovered-<row number>`, from which a repair can save their values.

use std::collections::BTreeSet;

use crdt::DatabaseName;
use kvdb_proto::format::catalog::{ARRIVAL, UNUSED_ROWS};
use kvdb_proto::format::layout::{Family, Malformed};
use kvdb_proto::internal::leftovers::{LEFTOVER, value_number_key};
use rocksdb::WriteBatch;

use super::readable::{complete_values, number_in};
use crate::store::catalog::{self, CopyNumbers};
use crate::store::error::Locate as _;
use crate::store::reclaim::key_range;
use crate::store::removal::FAMILIES;
use crate::store::rocks::Inner;
use crate::store::{DatabaseRecord, StoreError, StoreId};

pub(super) fn adopt(draft: &Inner, id: StoreId) -> Result<(), StoreError> {
    let mut copies = catalog::remainders(draft)?;
    for record in catalog::all(draft) {
        copies.push(CopyNumbers::of(draft, &record?));
    }
    let named = copies.iter().flat_map(|it| [it.number, it.rows, it.values]);
    let named: BTreeSet<u32> = named.collect();
    let mut present = BTreeSet::new();
    for family in FAMILIES {
        present.extend(numbers_in(draft, family)?);
    }
    let with_rows = numbers_in(draft, Family::Rows)?;
    let with_values = numbers_in(draft, Family::Values)?;

    let family = draft.family(Family::Catalog);
    let mut batch = WriteBatch::default();
    // These lists of pending removals may be outdated, and name the current rows.
    for tag in [UNUSED_ROWS, ARRIVAL, LEFTOVER] {
        batch.delete_range_cf(family, [tag], [tag + 1]);
    }
    let highest = present.union(&named).max().copied().unwrap_or(0);
    catalog::skip_numbers(draft, &mut batch, highest)?;
    for &number in present.difference(&named) {
        batch.delete_cf(family, value_number_key(number));
        if with_rows.contains(&number) {
            complete_values(draft, CopyNumbers::initial(number), draft, &with_values)?;
            let record = DatabaseRecord::new(&unused_name(draft, number)?, 0, number, id);
            catalog::put_database(draft, &mut batch, &record);
        } else {
            catalog::put_remainder(draft, &mut batch, number, number);
        }
    }
    Ok(draft.rocks().write(batch)?)
}

/// The numbers under which a family has records.
fn numbers_in(draft: &Inner, family: Family) -> Result<Vec<u32>, StoreError> {
    let first_from = |number: u32| {
        let mut found = draft.scan(family, key_range(number..u32::MAX), |key, _| {
            Ok(number_in(key))
        });
        found.next().transpose()
    };
    let mut numbers = Vec::new();
    while let Some(number) = first_from(numbers.last().map_or(0, |last| last + 1))? {
        numbers.push(number);
    }
    Ok(numbers)
}

fn unused_name(draft: &Inner, number: u32) -> Result<DatabaseName, StoreError> {
    let mut text = format!("recovered-{number}");
    while let Ok(name) = DatabaseName::parse(&text) {
        if catalog::find(draft, &name)?.is_none() {
            return Ok(name);
        }
        text.push_str("-1");
    }
    Err(Malformed("no name is free for recovered rows").at(Family::Catalog, &[]))
}
