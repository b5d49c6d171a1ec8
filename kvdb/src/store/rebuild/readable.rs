//! Copies the readable records of a family.
//!
//! A scan ends at a corrupt block, and RocksDB cannot step over one. A seek fails only among that block's keys, though, so a bisection of
//! the key space finds where the readable records resume.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use kvdb_proto::format::layout::{self, Family, Writer};
use kvdb_proto::limits::BUILD_BATCH_BYTES;
use rocksdb::WriteBatch;

use crate::store::catalog::CopyNumbers;
use crate::store::rocks::Inner;
use crate::store::{StoreError, files};

/// Follows the keys of all families, since `u32::MAX` is never a number.
const END: [u8; 4] = [0xff; 4];
/// The most seeks in a row that look in vain for readable blocks between two corrupt ones.
const MAX_GUESSES: u32 = 4_096;
/// A bisection ends once its keys are this much longer than any that was read.
const EXTRA_KEY_BYTES: usize = 64;

pub(super) struct Copier<'a> {
    from: &'a Inner,
    to: &'a Inner,
    family: Family,
    longest_key: usize,
}

/// Keys at whose start a seek fails.
struct Unread {
    keys: Range<Vec<u8>>,
    /// Whether readable records may directly precede its end.
    is_edge: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(from: &'a Inner, to: &'a Inner, family: Family) -> Self {
        Self {
            from,
            to,
            family,
            longest_key: 0,
        }
    }

    /// Returns the ranges that are unreadable. Each is within one number, so that a corrupt block implicates no neighbouring database.
    pub(super) fn copy_all(&mut self) -> Result<Vec<Range<Vec<u8>>>, StoreError> {
        let tables = files::tables(self.from)?.into_iter();
        let tables = tables.filter(|it| it.family == self.family);
        let highest = tables.map(|it| number_in(&it.keys.end)).max().unwrap_or(0);
        let mut gaps = Vec::new();
        let mut start = Vec::new();
        while let Some(failed) = self.copy(start..END.to_vec())? {
            let number = number_in(&failed);
            start = if self.family == Family::Catalog || number > highest {
                END.to_vec()
            } else {
                layout::number_range(number).end
            };
            gaps.extend(self.copy_around(failed..start.clone())?);
        }
        Ok(gaps)
    }

    /// Copies a range, and returns its unreadable parts.
    pub(super) fn copy_around(
        &mut self,
        keys: Range<Vec<u8>>,
    ) -> Result<Vec<Range<Vec<u8>>>, StoreError> {
        let mut pending = VecDeque::new();
        pending.extend(self.copy(keys.clone())?.map(|start| Unread {
            keys: start..keys.end,
            is_edge: true,
        }));
        let mut gaps = Gaps::default();
        let mut guesses = 0;
        while let Some(Unread { keys, is_edge }) = pending.pop_front() {
            // A range without a size lies within one block.
            let is_promising =
                is_edge || guesses < MAX_GUESSES && self.from.table_bytes(self.family, &keys) > 0;
            let limit = self.longest_key + EXTRA_KEY_BYTES;
            let Some(middle) = midpoint(&keys).filter(|it| is_promising && it.len() <= limit)
            else {
                gaps.add(keys);
                continue;
            };
            let failed = self.copy(middle.clone()..keys.end.clone())?;
            let is_readable = failed.as_ref() != Some(&middle);
            if !is_edge {
                guesses = if is_readable { 0 } else { guesses + 1 };
            }
            pending.push_back(Unread {
                keys: keys.start..middle,
                is_edge: is_readable,
            });
            pending.extend(failed.map(|start| Unread {
                keys: start..keys.end,
                is_edge: is_edge || is_readable,
            }));
        }
        Ok(gaps.0.into_iter().map(|(start, end)| start..end).collect())
    }

    /// Copies a range up to its first corrupt block, and then returns the key from which it is unread.
    fn copy(&mut self, keys: Range<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError> {
        let mut next = keys.start.clone();
        let mut batch = WriteBatch::default();
        let mut is_complete = true;
        let decode = |key: &[u8], record: &[u8]| Ok((key.to_vec(), record.to_vec()));
        for found in self.from.scan(self.family, keys, decode) {
            let (key, record) = match found {
                Err(error) if error.is_corruption() => {
                    is_complete = false;
                    break;
                }
                found => found?,
            };
            batch.put_cf(self.to.family(self.family), &key, record);
            if batch.size_in_bytes() > BUILD_BATCH_BYTES {
                write(self.to, std::mem::take(&mut batch))?;
            }
            self.longest_key = self.longest_key.max(key.len());
            next = key;
            next.push(0);
        }
        write(self.to, batch)?;
        Ok((!is_complete).then_some(next))
    }
}

/// The draft needs no log, because it counts only once it is flushed.
fn write(draft: &Inner, batch: WriteBatch) -> Result<(), StoreError> {
    if !batch.is_empty() {
        draft.rocks().write_without_wal(batch)?;
    }
    Ok(())
}

/// The end of each range by its start. Adjacent ranges are merged.
#[derive(Default)]
struct Gaps(BTreeMap<Vec<u8>, Vec<u8>>);

impl Gaps {
    fn add(&mut self, Range { start, end }: Range<Vec<u8>>) {
        let end = self.0.remove(&end).unwrap_or(end);
        match self.0.range_mut(..start.clone()).next_back() {
            Some((_, previous_end)) if *previous_end == start => *previous_end = end,
            _ => drop(self.0.insert(start, end)),
        }
    }
}

/// The database, row or value number with which a key starts.
pub(super) fn number_in(key: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)))
}

/// The key halfway between the bounds, which count as fractions in base 256.
fn midpoint(Range { start, end }: &Range<Vec<u8>>) -> Option<Vec<u8>> {
    let digit = |key: &[u8], at: usize| u16::from(key.get(at).copied().unwrap_or(0));
    let mut middle = vec![0; start.len().max(end.len())];
    let mut carry = 0;
    for (at, byte) in middle.iter_mut().enumerate().rev() {
        [carry, *byte] = (digit(start, at) + digit(end, at) + u16::from(carry)).to_be_bytes();
    }
    for byte in &mut middle {
        let half = (carry << 7) | (*byte >> 1);
        carry = *byte & 1;
        *byte = half;
    }
    if carry == 1 {
        middle.push(0x80);
    }
    (*start < middle && middle < *end).then_some(middle)
}

/// Adds the large values that a copy's rows name and the draft lacks, as far as `source` can read them under one of `candidates`.
pub(super) fn complete_values(
    draft: &Inner,
    numbers: CopyNumbers,
    source: &Inner,
    candidates: &[u32],
) -> Result<(), StoreError> {
    let decode = |key: &[u8], record: &[u8]| {
        let row = layout::read_row(record, crdt::Projection::Rows);
        Ok(layout::read_row_key(key).ok().zip(row.ok()))
    };
    let mut at = Writer::default();
    for found in draft.scan(Family::Rows, layout::number_range(numbers.rows), decode) {
        // A malformed row names no value.
        let Some((key, row)) = found? else { continue };
        for sibling in row.siblings().iter().filter(|it| layout::is_apart(it.len)) {
            let mut read = |store: &Inner, number: u32| {
                at.value_key(number, &key, &sibling.dot);
                match store.get(Family::Values, at.bytes(), |record| Ok(record.to_vec())) {
                    Err(error) if error.is_corruption() => Ok(None),
                    // A join's mark has a key of the same form, but is shorter.
                    found => {
                        found.map(|record| record.filter(|it| it.len() > sibling.len as usize))
                    }
                }
            };
            if read(draft, numbers.values)?.is_some() {
                continue;
            }
            let mut records = candidates
                .iter()
                .filter_map(|number| read(source, *number).transpose());
            if let Some(record) = records.next().transpose()? {
                at.value_key(numbers.values, &key, &sibling.dot);
                let mut batch = WriteBatch::default();
                batch.put_cf(draft.family(Family::Values), at.bytes(), record);
                write(draft, batch)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn midpoint_is_strictly_between_its_bounds() {
        let middle = |start: &[u8], end: &[u8]| midpoint(&(start.to_vec()..end.to_vec()));
        assert_eq!(middle(&[], &[4]), Some(vec![2]));
        assert_eq!(middle(&[1], &[2]), Some(vec![1, 0x80]));
        assert_eq!(middle(&[0xfe, 0xff], &[0xff, 1]), Some(vec![0xff, 0]));
        assert_eq!(middle(&[1], &[1, 0]), None);
    }
}
