//! Checks one table or blob file against the checksums that RocksDB has written into it.
//!
//! The bindings cannot verify a single file, and a scan of a store reads neither only its new files nor all of their bytes. Every length
//! and offset is used only after its own checksum has matched. A file with a layout that this store does not write is not called corrupt.
//!
//! | File | Layout; integers are little-endian |
//! | --- | --- |
//! | Blob | A fixed header, records and a footer. A record has its two lengths, an expiry, the CRC-32C of those, the CRC-32C of the rest, a key and a value |
//! | Table | Blocks and a footer. A compression type and an XXH3 checksum follow each block. The last block, the metaindex, lists the filter, the properties, the range deletions and the index. The index lists the data blocks |

mod correction;

use std::hash::Hasher as _;

use bytes::Buf as _;
use thiserror::Error;
use twox_hash::XxHash3_64;

pub use correction::{Correction, find_correction};

/// The most that is read at once, except for an index.
const PIECE_BYTES: usize = 1 << 20;
/// An index is read whole. The longest keys make it a quarter of its table's size.
const MAX_INDEX_BYTES: usize = 256 << 20;

const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 4;

/// The header has no checksum, but never differs: the magic number, version 1, the id of the family `Values`, no flags, the compression
/// type and an empty range of expiries.
const BLOB_HEADER: [u8; 30] = [
    0x37, 0x8f, 0x24, 0, 1, 0, 0, 0, 3, 0, 0, 0, 0, LZ4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    0, 0,
];
const BLOB_MAGIC_BYTES: usize = 4;
const RECORD_HEADER_BYTES: usize = 32;
const BLOB_FOOTER_BYTES: usize = 32;

const TABLE_FOOTER_BYTES: usize = 53;
const TABLE_MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
const TABLE_VERSION: u32 = 7;
const XXH3: u8 = 4;
const BLOCK_TRAILER_BYTES: usize = 5;
/// The index's key in the metaindex.
const INDEX_KEY: &[u8] = b"rocksdb.index";
const FILTER_KEY_START: &[u8] = b"fullfilter.";
/// The other bits of a block's number of restart points are flags.
const RESTARTS_MASK: u32 = (1 << 28) - 1;

/// Why a file did not pass its check.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum FileFault {
    /// The offset is the start of the corrupt block or record.
    #[error("checksum mismatch at byte {0}")]
    Corrupt(u64),
    /// The file has another version, compression or kind of index, so it may be intact.
    #[error("its layout is unknown")]
    UnknownLayout,
    /// The disk has failed.
    #[error("{0}")]
    Unreadable(String),
}

/// Fills a buffer with the bytes at an offset.
pub type ReadAt<'a> = dyn Fn(u64, &mut [u8]) -> Result<(), FileFault> + 'a;

/// Checks all `len` bytes of a file, if `name` is that of a table or blob file in a store. Other files pass.
pub fn check(name: &str, len: u64, read_at: &ReadAt<'_>) -> Result<(), FileFault> {
    let file = Reader { read_at, len };
    match name.rsplit_once('.') {
        Some((_, "blob")) => check_blobs(file),
        Some((_, "sst")) => check_blocks(file, Blocks::All),
        _ => Ok(()),
    }
}

/// The blocks of a table to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocks {
    /// Those without which RocksDB can read none of the table: all but the data blocks and the filter.
    Essential,
    /// All but the data blocks.
    Metadata,
    /// Every block.
    All,
}

/// Checks the footer and some blocks of a table of `len` bytes.
pub fn check_table(len: u64, read_at: &ReadAt<'_>, blocks: Blocks) -> Result<(), FileFault> {
    check_blocks(Reader { read_at, len }, blocks)
}

fn ensure(is_intact: bool, offset: u64) -> Result<(), FileFault> {
    is_intact.then_some(()).ok_or(FileFault::Corrupt(offset))
}

/// A part of a file.
#[derive(Clone, Copy)]
struct Extent {
    offset: u64,
    len: u64,
}

impl Extent {
    fn end(self) -> u64 {
        self.offset.saturating_add(self.len)
    }
}

/// A file in which a read past the end means corruption.
#[derive(Clone, Copy)]
struct Reader<'a> {
    read_at: &'a ReadAt<'a>,
    len: u64,
}

impl Reader<'_> {
    fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), FileFault> {
        ensure(offset.saturating_add(into.len() as u64) <= self.len, offset)?;
        (self.read_at)(offset, into)
    }

    fn array<const N: usize>(&self, offset: u64) -> Result<[u8; N], FileFault> {
        let mut bytes = [0; N];
        self.read(offset, &mut bytes)?;
        Ok(bytes)
    }

    fn stream(&self, extent: Extent, mut each: impl FnMut(&[u8])) -> Result<(), FileFault> {
        for offset in (extent.offset..extent.end()).step_by(PIECE_BYTES) {
            let left = usize::try_from(extent.end() - offset).unwrap_or(PIECE_BYTES);
            let mut piece = vec![0; left.min(PIECE_BYTES)];
            self.read(offset, &mut piece)?;
            each(&piece);
        }
        Ok(())
    }
}

fn check_blobs(file: Reader<'_>) -> Result<(), FileFault> {
    let header: [u8; BLOB_HEADER.len()] = file.array(0)?;
    ensure(
        header[..BLOB_MAGIC_BYTES] == BLOB_HEADER[..BLOB_MAGIC_BYTES],
        0,
    )?;
    if header != BLOB_HEADER {
        return Err(FileFault::UnknownLayout);
    }
    let mut offset = header.len() as u64;
    while offset + (BLOB_FOOTER_BYTES as u64) < file.len {
        offset = check_record(file, offset)?;
    }
    ensure(is_blob_footer(&file.array(offset)?), offset)
}

fn is_blob_footer(footer: &[u8; BLOB_FOOTER_BYTES]) -> bool {
    let (fields, mut stored) = footer.split_at(BLOB_FOOTER_BYTES - 4);
    mask(crc32c::crc32c(fields)) == stored.get_u32_le()
}

/// The length of a record's key and value; `None` if its header is corrupt.
fn body_len(header: &[u8; RECORD_HEADER_BYTES]) -> Option<u64> {
    let (mut fields, mut stored) = header.split_at(RECORD_HEADER_BYTES - 8);
    let is_intact = mask(crc32c::crc32c(fields)) == stored.get_u32_le();
    let key_len = fields.get_u64_le();
    let value_len = fields.get_u64_le();
    is_intact.then(|| key_len.saturating_add(value_len))
}

/// Returns the offset after the record.
fn check_record(file: Reader<'_>, offset: u64) -> Result<u64, FileFault> {
    let header: [u8; RECORD_HEADER_BYTES] = file.array(offset)?;
    let body = Extent {
        offset: offset + RECORD_HEADER_BYTES as u64,
        len: body_len(&header).ok_or(FileFault::Corrupt(offset))?,
    };
    let mut crc = 0;
    file.stream(body, |piece| crc = crc32c::crc32c_append(crc, piece))?;
    ensure(header.ends_with(&mask(crc).to_le_bytes()), offset)?;
    Ok(body.end())
}

/// The form in which RocksDB stores a CRC.
fn mask(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

fn check_blocks(file: Reader<'_>, blocks: Blocks) -> Result<(), FileFault> {
    let offset = file.len.saturating_sub(TABLE_FOOTER_BYTES as u64);
    let footer = Footer::parse(&file.array(offset)?, offset)?;
    Table::new(file, footer.salt, blocks).check_index(footer.metaindex, IndexKind::Meta)
}

struct Footer {
    salt: Salt,
    metaindex: Extent,
}

impl Footer {
    fn parse(footer: &[u8; TABLE_FOOTER_BYTES], offset: u64) -> Result<Self, FileFault> {
        let (_, mut end) = footer.split_at(TABLE_FOOTER_BYTES - 12);
        let version = end.get_u32_le();
        ensure(end.get_u64_le() == TABLE_MAGIC, offset)?;
        if version != TABLE_VERSION || footer[0] != XXH3 {
            return Err(FileFault::UnknownLayout);
        }
        // A second magic number follows the checksum type.
        let (_, mut fields) = footer.split_at(5);
        let stored = fields.get_u32_le();
        let salt = Salt(fields.get_u32_le());
        let len = u64::from(fields.get_u32_le());
        // The checksum covers the whole footer, with zeros in its own place.
        let [mut summed @ .., last] = *footer;
        summed[5..9].fill(0);
        let computed = salt.checksum(XxHash3_64::oneshot(&summed), last, offset);
        ensure(computed == stored, offset)?;
        let metaindex = Extent {
            offset: offset.saturating_sub(len + BLOCK_TRAILER_BYTES as u64),
            len,
        };
        Ok(Self { salt, metaindex })
    }
}

/// Makes a table's checksums differ from those of the same bytes in another table.
#[derive(Clone, Copy)]
struct Salt(u32);

impl Salt {
    /// The checksum of the bytes at `offset`, given the last of them and the hash of the others.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the format uses the lower 32 bits"
    )]
    fn checksum(self, hash: u64, last: u8, offset: u64) -> u32 {
        let contents = (hash as u32) ^ u32::from(last).wrapping_mul(0x6b90_83d9);
        let position = offset.wrapping_add(offset >> 32) as u32;
        contents.wrapping_add(self.0 ^ position)
    }

    /// Whether the block at `offset`, whose contents have this hash, matches its trailer.
    fn matches(self, hash: u64, trailer: [u8; BLOCK_TRAILER_BYTES], offset: u64) -> bool {
        let [compression, stored @ ..] = trailer;
        self.checksum(hash, compression, offset) == u32::from_le_bytes(stored)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexKind {
    Meta,
    Data,
}

struct Table<'a> {
    file: Reader<'a>,
    salt: Salt,
    blocks: Blocks,
    /// The block at which a check has failed.
    mismatched: Option<Extent>,
}

impl<'a> Table<'a> {
    fn new(file: Reader<'a>, salt: Salt, blocks: Blocks) -> Self {
        Self {
            file,
            salt,
            blocks,
            mismatched: None,
        }
    }

    /// Returns the block's compression type.
    fn check_block(&mut self, block: Extent) -> Result<u8, FileFault> {
        let mut hasher = XxHash3_64::new();
        self.file.stream(block, |piece| hasher.write(piece))?;
        let trailer: [u8; BLOCK_TRAILER_BYTES] = self.file.array(block.end())?;
        if !self.salt.matches(hasher.finish(), trailer, block.offset) {
            self.mismatched = Some(block);
            return Err(FileFault::Corrupt(block.offset));
        }
        let [compression, ..] = trailer;
        Ok(compression)
    }

    /// Checks an index and the blocks that it lists.
    fn check_index(&mut self, index: Extent, kind: IndexKind) -> Result<(), FileFault> {
        let compression = self.check_block(index)?;
        // From here on, the bytes are as RocksDB wrote them.
        let mut stored = vec![0; index_len(index.len).ok_or(FileFault::UnknownLayout)?];
        self.file.read(index.offset, &mut stored)?;
        let contents = decompress(stored, compression).ok_or(FileFault::UnknownLayout)?;
        let mut rest = entries(&contents).ok_or(FileFault::UnknownLayout)?;
        while !rest.is_empty() {
            let entry = take_entry(&mut rest, kind).ok_or(FileFault::UnknownLayout)?;
            match (kind, self.blocks) {
                (IndexKind::Meta, Blocks::All) if entry.key == INDEX_KEY => {
                    self.check_index(entry.block, IndexKind::Data)?;
                }
                (IndexKind::Meta, Blocks::Essential) if entry.key.starts_with(FILTER_KEY_START) => {
                }
                _ => _ = self.check_block(entry.block)?,
            }
        }
        Ok(())
    }
}

fn index_len(len: u64) -> Option<usize> {
    usize::try_from(len)
        .ok()
        .filter(|len| *len <= MAX_INDEX_BYTES)
}

fn decompress(stored: Vec<u8>, compression: u8) -> Option<Vec<u8>> {
    match compression {
        UNCOMPRESSED => Some(stored),
        LZ4 => {
            let mut rest = stored.as_slice();
            let len = index_len(varint(&mut rest)?)?;
            lz4_flex::block::decompress(rest, len).ok()
        }
        _ => None,
    }
}

/// An index without its end, which holds the offsets of its restart points and their number.
fn entries(index: &[u8]) -> Option<&[u8]> {
    let (rest, count) = index.split_last_chunk::<4>()?;
    let restarts = usize::try_from(u32::from_le_bytes(*count) & RESTARTS_MASK).ok()?;
    rest.get(..rest.len().checked_sub(4 * restarts)?)
}

struct IndexEntry<'a> {
    key: &'a [u8],
    block: Extent,
}

/// Every entry is a restart point, so it shares nothing with the previous one.
fn take_entry<'a>(bytes: &mut &'a [u8], kind: IndexKind) -> Option<IndexEntry<'a>> {
    let shared = varint(bytes)?;
    let key_len = usize::try_from(varint(bytes)?).ok()?;
    if kind == IndexKind::Meta {
        // The length of the value.
        varint(bytes)?;
    }
    let (key, rest) = bytes.split_at_checked(key_len)?;
    *bytes = rest;
    let offset = varint(bytes)?;
    let len = varint(bytes)?;
    let block = Extent { offset, len };
    (shared == 0).then_some(IndexEntry { key, block })
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(*byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Checks any bytes as each kind of file, and returns whether they pass as one. Also reads them as an index, since a fuzzer cannot
/// produce the checksum that guards an index in a table.
#[cfg(any(test, feature = "fuzzing"))]
#[expect(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a check fails by panicking"
)]
pub fn check_any(data: &[u8]) -> bool {
    for compression in [UNCOMPRESSED, LZ4] {
        let index = decompress(data.to_vec(), compression).unwrap_or_default();
        for kind in [IndexKind::Meta, IndexKind::Data] {
            let mut rest = entries(&index).unwrap_or_default();
            while take_entry(&mut rest, kind).is_some() {}
        }
    }
    let read_at = |offset: u64, into: &mut [u8]| {
        let start = usize::try_from(offset).unwrap();
        into.copy_from_slice(data.get(start..start + into.len()).unwrap());
        Ok(())
    };
    for name in ["1.sst", "1.blob"] {
        let found = find_correction(name, data.len() as u64, &read_at);
        assert!(found.is_none_or(|it| it.offset < data.len() as u64));
    }
    let passes = |name: &&str| check(name, data.len() as u64, &read_at).is_ok();
    ["1.sst", "1.blob"].iter().any(passes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::corpus;

    #[test]
    fn fuzz_corpus_has_intact_files() {
        assert!(corpus("table").iter().filter(|it| check_any(it)).count() > 3);
    }
}
