//! Scans RocksDB's write-ahead logs and manifest to find out which writes can be recovered.
//!
//! No RocksDB recovery mode separates torn writes from lost commits. The tolerant mode treats a corrupt length in the last
//! 32 KiB as the end of a log and continues with the next log; yet it rejects a final record torn by a power failure.
//!
//! Both files consist of 32 KiB blocks of fragments: masked CRC-32C (u32 le) of the rest, length (u16 le), kind, data. A long
//! record spans several fragments. A log record is a write batch, which starts with its sequence number (u64 le) and its
//! number of writes (u32 le). A manifest record is a list of tagged fields. Zeros at the end of a file are padding.

use std::io::{self, Read};

/// The size of a block of the log and of the manifest.
pub const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The leading bytes of a record that are decoded.
const HEAD_BYTES: usize = 256;

/// What RocksDB's manifest says about the writes that are in tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flushed {
    /// The highest sequence number in any table.
    pub sequence: u64,
    /// Logs below this number are obsolete.
    pub first_log: u64,
    /// Logs below this number were synced for a flush.
    pub first_unsynced_log: u64,
    /// The length of the manifest's intact records.
    pub manifest_bytes: u64,
}

impl Flushed {
    pub fn read(manifest: impl Read) -> io::Result<Self> {
        let mut flushed = Self::default();
        let mut intact = true;
        scan(manifest, |item| match item {
            Item::Record { head, end } if intact => {
                flushed.manifest_bytes = end;
                flushed.apply(head);
            }
            _ => intact = false,
        })?;
        Ok(flushed)
    }

    /// Reads the fields that `VersionEdit::EncodeTo` writes before the lists of files.
    fn apply(&mut self, mut edit: &[u8]) -> Option<()> {
        loop {
            match (varint(&mut edit)?, varint(&mut edit)?) {
                (2, log) => self.first_unsynced_log = self.first_unsynced_log.max(log),
                (4, sequence) => self.sequence = self.sequence.max(sequence),
                (10, log) => self.first_log = self.first_log.max(log),
                // The comparator and the database id.
                (1 | 8193, len) => edit = edit.get(usize::try_from(len).ok()?..)?,
                // The next file, previous log and highest column family.
                (3 | 9 | 203, _) => {}
                _ => return None,
            }
        }
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// The first corrupt or missing record in the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub log: u64,
    /// The end of the last intact record before it.
    pub offset: u64,
    /// Intact writes follow, which must not be replayed.
    pub followed: bool,
    /// The sequence numbers skip, although no record is corrupt.
    pub missing: bool,
}

/// The outcome of replaying the logs up to their first gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Replay {
    /// The highest sequence number recovered. Starts at [`Flushed::sequence`].
    pub sequence: u64,
    pub gap: Option<Gap>,
    /// The last sequence number read from a log.
    logged: Option<u64>,
    /// Zeros at the end of a log. They become a gap if the next write's sequence number shows that they overwrote records.
    padding: Option<Gap>,
}

impl Replay {
    /// Starts after the highest sequence number in tables.
    pub fn after(sequence: u64) -> Self {
        Self {
            sequence,
            ..Self::default()
        }
    }

    /// Continues with the next log.
    pub fn read(&mut self, log: u64, contents: impl Read) -> io::Result<()> {
        let mut here = Gap {
            log,
            offset: 0,
            followed: false,
            missing: false,
        };
        scan(contents, |item| {
            let Item::Record { head, end } = item else {
                if matches!(item, Item::Padding) && self.gap.is_none() {
                    self.padding.get_or_insert(here);
                } else {
                    self.gap.get_or_insert(here);
                }
                return;
            };
            if let Some((first, count @ 1..)) = batch(head) {
                // Compare with the last logged write, not with the tables: families are flushed separately, so the tables' sequence number
                // does not prove that zeroed writes were saved.
                let skips = self.logged != first.checked_sub(1);
                self.gap = self.padding.take().filter(|_| skips).or(self.gap);
                self.logged = Some(first.saturating_add(count - 1));
            }
            match (batch(head), &mut self.gap) {
                // RocksDB starts a log with an empty batch after a recovery.
                (None | Some((_, 0)), _) => {}
                (_, Some(gap)) => gap.followed = true,
                // Ingested tables also take sequence numbers, but the manifest has those.
                (Some((first, _)), None) if first.saturating_sub(1) > self.sequence => {
                    self.gap = Some(Gap {
                        followed: true,
                        missing: true,
                        ..here
                    });
                }
                (Some((first, count)), None) => {
                    self.sequence = self.sequence.max(first.saturating_add(count - 1));
                }
            }
            here.offset = end;
        })
    }
}

/// A batch's first sequence number and its number of writes.
fn batch(head: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = head.split_first_chunk()?;
    Some((
        u64::from_le_bytes(*first),
        u32::from_le_bytes(*rest.first_chunk()?).into(),
    ))
}

enum Item<'a> {
    Record {
        head: &'a [u8],
        end: u64,
    },
    Corrupt,
    /// Zeros up to the end of the file.
    Padding,
}

/// Reports each complete record, and the corruption between them.
fn scan(mut file: impl Read, mut report: impl FnMut(Item<'_>)) -> io::Result<()> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut head = Vec::with_capacity(HEAD_BYTES);
    let mut read = 0;
    let mut in_record = false;
    // Zeros are corruption only if something follows them.
    let mut after_zeros = false;
    loop {
        block.clear();
        read += file
            .by_ref()
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut block)? as u64;
        let mut rest = block.as_slice();
        while rest.len() >= HEADER_BYTES {
            if is_zero(rest) {
                after_zeros = true;
                rest = &[];
                break;
            }
            if std::mem::take(&mut after_zeros) {
                report(Item::Corrupt);
                in_record = false;
            }
            let Some((kind, data)) = fragment(rest) else {
                report(Item::Corrupt);
                in_record = false;
                // The length may be corrupt, so the next fragment could start at any byte. Its kind is not zero.
                let zeros = rest.iter().take_while(|byte| **byte == 0).count();
                let skipped = zeros.saturating_sub(HEADER_BYTES).max(1);
                rest = rest.get(skipped..).unwrap_or_default();
                continue;
            };
            rest = rest.get(HEADER_BYTES + data.len()..).unwrap_or_default();
            if is_metadata(kind) {
                continue;
            }
            if in_record != matches!(kind, MIDDLE | LAST) {
                report(Item::Corrupt);
            }
            if matches!(kind, FULL | FIRST) {
                head.clear();
                in_record = true;
            }
            head.extend_from_slice(data.get(..HEAD_BYTES - head.len()).unwrap_or(data));
            if matches!(kind, FULL | LAST) && std::mem::take(&mut in_record) {
                report(Item::Record {
                    head: &head,
                    end: read - rest.len() as u64,
                });
            }
        }
        if block.len() < BLOCK_BYTES {
            // A few trailing bytes are padding in a full block, but a torn header in the last, partial block.
            if in_record || !rest.is_empty() {
                report(Item::Corrupt);
            } else if after_zeros {
                report(Item::Padding);
            }
            return Ok(());
        }
    }
}

/// Whether a fragment kind carries metadata about the log instead of record data. RocksDB ignores unknown kinds from 128 up.
fn is_metadata(kind: u8) -> bool {
    matches!(kind, 9 | 10 | 128..)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// The kind and data of the intact fragment at the start of the bytes.
fn fragment(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let (crc, rest) = bytes.split_first_chunk::<4>()?;
    let (&[low, high], [kind, ..]) = rest.split_first_chunk::<2>()? else {
        return None;
    };
    let len = usize::from(u16::from_le_bytes([low, high]));
    if !(FULL..=LAST).contains(kind) && !is_metadata(*kind) {
        return None;
    }
    let summed = bytes.get(6..HEADER_BYTES + len)?;
    (unmask(u32::from_le_bytes(*crc)) == crc32c::crc32c(summed))
        .then_some((*kind, summed.get(1..)?))
}

fn unmask(masked: u32) -> u32 {
    masked.wrapping_sub(0xa282_ead8).rotate_left(15)
}

#[cfg(any(test, feature = "fuzzing"))]
fn mask(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Appends a record to a log, and returns the offset of its first fragment.
#[cfg(any(test, feature = "fuzzing"))]
fn append_record(log: &mut Vec<u8>, record: &[u8]) -> usize {
    let free = BLOCK_BYTES - log.len() % BLOCK_BYTES;
    if free < HEADER_BYTES {
        log.resize(log.len() + free, 0);
    }
    let start = log.len();
    let mut rest = record;
    while !rest.is_empty() {
        let free = BLOCK_BYTES - log.len() % BLOCK_BYTES;
        let data;
        (data, rest) = rest.split_at(rest.len().min(free - HEADER_BYTES));
        let kind = match (log.len() == start, rest.is_empty()) {
            (true, true) => FULL,
            (true, false) => FIRST,
            (false, false) => MIDDLE,
            (false, true) => LAST,
        };
        let summed = [&[kind], data].concat();
        log.extend(mask(crc32c::crc32c(&summed)).to_le_bytes());
        log.extend(data.len().to_le_bytes().iter().take(2));
        log.extend(summed);
    }
    start
}

/// Scans arbitrary bytes. Short inputs also describe a valid log, in which truncation must read as a torn write and earlier
/// corruption must not.
#[cfg(any(test, feature = "fuzzing"))]
#[expect(clippy::indexing_slicing, reason = "test support")]
pub fn judge_any(data: &[u8]) {
    let followed = |log: &[u8]| replay(0, &[log]).gap.map(|gap| gap.followed);
    followed(data);
    assert!(Flushed::read(data).is_ok());
    Flushed::default().apply(data);
    let Some((&[at, high, low, xor], lens)) =
        data.split_first_chunk().filter(|(_, lens)| lens.len() <= 8)
    else {
        return;
    };
    let lens = lens
        .as_chunks()
        .0
        .iter()
        .map(|len| usize::from(u16::from_be_bytes(*len)));
    let (mut log, starts) = write_log(1, lens);
    assert_eq!(followed(&log), None);
    assert_eq!(followed(&padded(&log)), None);
    let cut = (usize::from(u16::from_be_bytes([high, low])) * log.len()) >> 16;
    assert_ne!(followed(&log[..cut]), Some(true), "cut at {cut}");
    if let Some((_, before @ [_, ..])) = starts.split_last() {
        let at = before[usize::from(at) / 7 % before.len()] + usize::from(at) % 7;
        log[at] ^= xor.max(1);
        assert_eq!(followed(&log), Some(true), "corrupt at {at}");
    }
}

#[cfg(any(test, feature = "fuzzing"))]
fn padded(log: &[u8]) -> Vec<u8> {
    [log, &vec![0; 2 * BLOCK_BYTES - log.len() % BLOCK_BYTES]].concat()
}

#[cfg(any(test, feature = "fuzzing"))]
fn replay(sequence: u64, logs: &[&[u8]]) -> Replay {
    let mut replay = Replay::after(sequence);
    for (number, log) in (0..).zip(logs) {
        assert!(replay.read(number, *log).is_ok());
    }
    replay
}

/// A log of one-write batches with these payload lengths, and the offset of each.
#[cfg(any(test, feature = "fuzzing"))]
fn write_log(first: u64, lens: impl IntoIterator<Item = usize>) -> (Vec<u8>, Vec<usize>) {
    let mut log = Vec::new();
    let mut starts = Vec::new();
    for (sequence, len) in (first..).zip(lens) {
        let batch = [&sequence.to_le_bytes()[..], &[1, 0, 0, 0], &vec![7; len]].concat();
        starts.push(append_record(&mut log, &batch));
    }
    (log, starts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::corpus;

    fn outcome(logs: &[&[u8]]) -> (u64, Option<bool>) {
        let replay = replay(0, logs);
        (replay.sequence, replay.gap.map(|gap| gap.followed))
    }

    #[test]
    fn fuzz_corpus_passes() {
        for data in corpus("file") {
            judge_any(&data);
        }
    }

    #[test]
    fn batch_header_may_span_blocks() {
        for len in BLOCK_BYTES - 45..BLOCK_BYTES {
            assert_eq!(
                outcome(&[&[], &write_log(1, [len, 70_000, 9]).0]),
                (3, None)
            );
        }
    }

    #[test]
    fn only_corruption_before_the_last_write_is_followed() {
        let (log, starts) = write_log(1, [100, 100]);
        for at in 0..log.len() {
            let expected = if at < starts[1] {
                (0, Some(true))
            } else {
                (1, Some(false))
            };
            for bit in 0..8 {
                let mut corrupt = log.clone();
                corrupt[at] ^= 1 << bit;
                assert_eq!(outcome(&[&corrupt]), expected, "{at}");
            }
        }
        for len in starts[1] + 1..log.len() {
            assert_eq!(outcome(&[&log[..len]]), (1, Some(false)));
            assert_eq!(
                outcome(&[&log[..len], &write_log(3, [9]).0]),
                (1, Some(true))
            );
        }
    }

    #[test]
    fn trailing_zeros_are_padding_unless_they_replace_writes() {
        let (log, starts) = write_log(1, [100, 100]);
        let (next, _) = write_log(3, [9]);
        assert_eq!(outcome(&[&padded(&log)]), (2, None));
        assert_eq!(outcome(&[&padded(&log), &padded(&next)]), (3, None));
        let torn = padded(&log[..log.len() - 1]);
        assert_eq!(outcome(&[&torn]), (1, Some(false)));
        let hole = [padded(&log), next.clone()].concat();
        assert_eq!(outcome(&[&hole]), (2, Some(true)));
        // Another family's flush has covered the sequence numbers of the zeroed writes.
        for offset in starts {
            let gap = replay(2, &[&padded(&log[..offset]), &next]).gap.unwrap();
            assert_eq!(
                (gap.log, gap.offset, gap.followed),
                (0, offset as u64, true)
            );
        }
    }

    #[test]
    fn fragments_of_a_torn_write_are_not_later_writes() {
        let (log, _) = write_log(1, [100, 100_000]);
        for page in 1..log.len() / 4096 {
            let mut torn = log.clone();
            torn[page * 4096..][..4096].fill(0);
            assert_eq!(outcome(&[&torn]), (1, Some(false)), "{page}");
        }
    }

    #[test]
    fn unknown_kinds_are_skipped_from_128_up() {
        let (log, starts) = write_log(1, [9, 9]);
        let (first, second) = log.split_at(starts[1]);
        for (kind, expected) in [(127, (1, Some(true))), (128, (2, None)), (255, (2, None))] {
            let crc = mask(crc32c::crc32c(&[kind, 7])).to_le_bytes();
            let log = [first, &crc, &[1, 0, kind, 7], second].concat();
            assert_eq!(outcome(&[&log]), expected, "{kind}");
        }
    }

    #[test]
    fn skipped_sequence_numbers_must_be_in_tables() {
        let logs: [&[u8]; 2] = [&write_log(1, [9, 9]).0, &write_log(5, [9]).0];
        let gap = Gap {
            log: 1,
            offset: 0,
            followed: true,
            missing: true,
        };
        assert_eq!(replay(3, &logs).gap, Some(gap));
        let complete = replay(4, &logs);
        assert_eq!((complete.sequence, complete.gap), (5, None));
    }
}
