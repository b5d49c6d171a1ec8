//! Checks the write-ahead log before RocksDB opens it.
//!
//! No RocksDB recovery mode separates torn writes from lost commits. The tolerant mode treats a corrupt length in the last
//! 32 KiB as the end of the log, silently drops the intact records after it and continues with the next log; yet it rejects
//! an unacknowledged final record torn by a power failure. This module treats corruption as a torn write only if no intact
//! record follows it. Intact records after corruption were committed.
//!
//! A log consists of 32 KiB blocks of records: masked CRC-32C (u32 le) of the rest, length (u16 le), kind, data. Long data
//! spans records in several blocks.

use std::io::{self, Read};
use std::path::Path;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// Kinds that say how the log is written and hold no data.
const META_KINDS: [u8; 3] = [9, 10, 130];
/// A batch without any write; RocksDB begins a log with one.
const EMPTY_BATCH_BYTES: usize = 12;

/// The condition of all logs together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCondition {
    /// Every record is whole.
    Whole,
    /// The last write is there in part only.
    Torn,
    /// There are whole writes after damaged ones.
    Damaged(String),
}

/// Checks a store's logs, given oldest first as path and contents.
pub fn condition<P: AsRef<Path>, R: Read>(
    logs: impl Iterator<Item = io::Result<(P, R)>>,
) -> io::Result<LogCondition> {
    let mut check = Check::default();
    for log in logs {
        let (path, contents) = log?;
        if let Some(damage) = check.log(path.as_ref(), contents)? {
            return Ok(LogCondition::Damaged(damage));
        }
    }
    Ok(if check.damage.is_some() {
        LogCondition::Torn
    } else {
        LogCondition::Whole
    })
}

/// Where the first damage was found; kept from log to log.
#[derive(Debug, Default)]
struct Check {
    damage: Option<String>,
}

impl Check {
    /// Reads one log; tells of the damage once something whole comes after it.
    fn log(&mut self, path: &Path, mut log: impl Read) -> io::Result<Option<String>> {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let mut read = 0;
        // Whether a long write has begun and not ended.
        let mut open = false;
        loop {
            block.clear();
            log.by_ref()
                .take(BLOCK_BYTES as u64)
                .read_to_end(&mut block)?;
            let mut rest = block.as_slice();
            while rest.len() >= HEADER_BYTES {
                let at = read + block.len() - rest.len();
                if let Some((kind, len)) = record(rest) {
                    if open != matches!(kind, MIDDLE | LAST) && !META_KINDS.contains(&kind) {
                        self.found(path, at);
                    }
                    let data = (FULL..=LAST).contains(&kind) && len > EMPTY_BATCH_BYTES;
                    if let Some(damage) = self.damage.take_if(|_| data) {
                        return Ok(Some(damage));
                    }
                    open = matches!(kind, FIRST | MIDDLE);
                    rest = rest.get(HEADER_BYTES + len..).unwrap_or_default();
                } else {
                    self.found(path, at);
                    open = false;
                    // A damaged length leads nowhere: look for the next record at every byte.
                    rest = rest.get(1..).unwrap_or_default();
                }
            }
            read += block.len();
            if block.len() < BLOCK_BYTES {
                // What is left of a full block is padding; here it is the beginning of a header.
                if open || !rest.is_empty() {
                    self.found(path, read);
                }
                return Ok(None);
            }
        }
    }

    fn found(&mut self, path: &Path, at: usize) {
        self.damage.get_or_insert_with(|| {
            let name = path.file_name().unwrap_or_default();
            format!(
                "in {} at byte {at} a damaged record stands before whole ones",
                name.display()
            )
        });
    }
}

/// The kind and length of the whole record at the front of the bytes.
fn record(bytes: &[u8]) -> Option<(u8, usize)> {
    let (crc, rest) = bytes.split_first_chunk::<4>()?;
    let (&[low, high], [kind, ..]) = rest.split_first_chunk::<2>()? else {
        return None;
    };
    let len = usize::from(u16::from_le_bytes([low, high]));
    if !(FULL..=LAST).contains(kind) && !META_KINDS.contains(kind) {
        return None;
    }
    let summed = bytes.get(6..HEADER_BYTES + len)?;
    (unmask(u32::from_le_bytes(*crc)) == crc32c::crc32c(summed)).then_some((*kind, len))
}

/// Stored sums are rotated and shifted, so that a sum over data with sums in them stays good.
fn unmask(masked: u32) -> u32 {
    masked.wrapping_sub(0xa282_ead8).rotate_left(15)
}

/// Any bytes are judged. Of a log with writes of such lengths every beginning was written by somebody who was stopped, and a
/// damaged write before the last one is told of.
#[cfg(any(test, feature = "fuzzing"))]
#[expect(clippy::indexing_slicing, reason = "of tests")]
pub fn judge_any(data: &[u8]) {
    let judge = |log: &[u8]| {
        let mut check = Check::default();
        let damaged = check
            .log(Path::new("8.log"), log)
            .is_ok_and(|damage| damage.is_some());
        (damaged, check.damage.is_some())
    };
    judge(data);
    // Longer data are something else, and this takes a while.
    let Some((&[at, high, low, xor], lens)) =
        data.split_first_chunk().filter(|(_, lens)| lens.len() <= 8)
    else {
        return;
    };
    let (mut log, mut starts) = (Vec::new(), Vec::new());
    for len in lens.chunks_exact(2) {
        // A write of one op has so many bytes at least.
        let mut left = 25
            + len
                .iter()
                .fold(0, |len, byte| (len << 8) + usize::from(*byte));
        // Of a part that ends the write, and of one that does not.
        let mut kinds = [FULL, FIRST];
        while left > 0 {
            let room = BLOCK_BYTES - log.len() % BLOCK_BYTES;
            if room < HEADER_BYTES {
                log.resize(log.len() + room, 0);
                continue;
            }
            if kinds == [FULL, FIRST] {
                starts.push(log.len());
            }
            let part = left.min(room - HEADER_BYTES);
            left -= part;
            log.extend(written(kinds[usize::from(left > 0)], &vec![0; part]));
            kinds = [LAST, MIDDLE];
        }
    }
    assert_eq!(judge(&log), (false, false), "a whole log");
    let cut = (usize::from(u16::from_be_bytes([high, low])) * log.len()) >> 16;
    assert!(!judge(&log[..cut]).0, "cut at {cut}");
    if let Some((_, before @ [_, ..])) = starts.split_last() {
        let at = before[usize::from(at) / 7 % before.len()] + usize::from(at) % 7;
        log[at] ^= xor.max(1);
        assert!(judge(&log).0, "damaged at {at}");
    }
}

/// A record as RocksDB writes it.
#[cfg(any(test, feature = "fuzzing"))]
#[expect(clippy::unwrap_used, reason = "of tests")]
fn written(kind: u8, data: &[u8]) -> Vec<u8> {
    let summed = [&[kind], data].concat();
    let mask = |crc: u32| crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let len = u16::try_from(data.len()).unwrap().to_le_bytes();
    [
        &mask(crc32c::crc32c(&summed)).to_le_bytes()[..],
        &len,
        &summed,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::corpus;

    fn judge(logs: &[Vec<u8>]) -> LogCondition {
        condition(
            logs.iter()
                .zip(8..)
                .map(|(log, number)| Ok((format!("{number}.log"), log.as_slice()))),
        )
        .unwrap()
    }

    fn damaged(condition: &LogCondition) -> bool {
        matches!(condition, LogCondition::Damaged(_))
    }

    #[test]
    fn logs_from_fuzzing_are_judged() {
        for data in corpus("file") {
            judge_any(&data);
        }
    }

    #[test]
    fn whole_logs_are_whole() {
        let full = written(FULL, &[1; 100]);
        assert_eq!(judge(&[]), LogCondition::Whole);
        assert_eq!(
            judge(&[vec![], full.repeat(3), written(9, &[0; 4])]),
            LogCondition::Whole
        );
        let rest = BLOCK_BYTES - HEADER_BYTES - 3;
        let long = [
            written(FIRST, &vec![2; rest]),
            vec![0; 3],
            written(LAST, &[2; 50]),
            full,
        ]
        .concat();
        assert_eq!(judge(&[long]), LogCondition::Whole);
    }

    #[test]
    fn a_write_that_never_ended_is_torn() {
        let full = written(FULL, &[1; 100]);
        let two = full.repeat(2);
        for len in full.len() + 1..two.len() {
            assert_eq!(judge(&[two[..len].to_vec()]), LogCondition::Torn, "{len}");
        }
        for at in full.len()..two.len() {
            let mut wrong = two.clone();
            wrong[at] ^= 0x11;
            assert_eq!(judge(&[wrong]), LogCondition::Torn, "{at}");
        }
        assert_eq!(
            judge(&[[full.clone(), vec![0; 70_000]].concat()]),
            LogCondition::Torn
        );
        assert_eq!(
            judge(&[[full.clone(), written(FIRST, &[1; 100])].concat()]),
            LogCondition::Torn
        );
        // What RocksDB writes into a new log before anybody else does.
        let fresh = written(FULL, &[0; EMPTY_BATCH_BYTES]);
        assert_eq!(
            judge(&[two[..two.len() - 1].to_vec(), fresh]),
            LogCondition::Torn
        );
    }

    #[test]
    fn whole_data_after_damage_were_committed() {
        let full = written(FULL, &[1; 100]);
        let two = full.repeat(2);
        for at in 0..full.len() {
            for bit in 0..8 {
                let mut wrong = two.clone();
                wrong[at] ^= 1 << bit;
                let condition = judge(&[wrong]);
                assert!(damaged(&condition), "{at} {condition:?}");
            }
        }
        assert!(damaged(&judge(&[full[..50].to_vec(), full.clone()])));
        assert!(damaged(&judge(&[written(FIRST, &[1; 100]), full.clone()])));
        assert!(damaged(&judge(&[[
            written(FIRST, &[1; 100]),
            full.clone()
        ]
        .concat()])));
        let far = [
            full.clone(),
            vec![0xff; 2 * BLOCK_BYTES - full.len()],
            full.clone(),
        ]
        .concat();
        assert_eq!(
            judge(&[far]),
            LogCondition::Damaged(
                "in 8.log at byte 107 a damaged record stands before whole ones".to_owned()
            )
        );
    }
}
