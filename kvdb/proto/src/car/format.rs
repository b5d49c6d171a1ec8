//! The CAR (v1) container: a header, and then each block after its CID. Each of these sections begins with its length as a varint.
//!
//! A block of version 3 is written in its linked form. Its large values directly precede it, in order, as raw blocks.

use std::collections::BTreeSet;
use std::io::Read;

use bytes::Bytes;
use crdt::BlockHash;
use crdt::codec::cbor::{CborError, Reader, Writer};
use crdt::internal::links;
use crdt::limits::MAX_BLOCK_BYTES;
use sha2::{Digest as _, Sha256};

use super::CarError;

/// CID version 1, DAG-CBOR, sha2-256 of 32 bytes.
const CID_PREFIX: [u8; 4] = [0x01, 0x71, 0x12, 0x20];
/// As `CID_PREFIX`, for raw bytes.
const VALUE_CID_PREFIX: [u8; 4] = [0x01, 0x55, 0x12, 0x20];
const CID_BYTES: usize = CID_PREFIX.len() + 32;
/// Tag 42, a byte string of 37, and the identity multibase.
const LINK_PREFIX: [u8; 5] = [0xd8, 0x2a, 0x58, 0x25, 0x00];
/// The DAG-CBOR map `{"roots": […], "version": 1}`, around its list.
const HEADER_START: &[u8] = b"\xa2\x65roots";
const HEADER_END: &[u8] = b"\x67version\x01";
/// The map `{"version": 2}`, with which every file of that version begins.
const VERSION_2_PRAGMA: &[u8] = b"\xa1\x67version\x02";
const MAX_SECTION_BYTES: usize = CID_BYTES + MAX_BLOCK_BYTES;
/// Enough for a varint of `MAX_SECTION_BYTES`.
const MAX_VARINT_BYTES: usize = 4;

/// The first section of a file.
pub fn car_header(roots: &BTreeSet<BlockHash>) -> Vec<u8> {
    let mut header = Writer::default();
    header.raw(HEADER_START).array(roots.len());
    for root in roots {
        header.raw(&LINK_PREFIX).raw(&CID_PREFIX).raw(&root.0);
    }
    let header = header.raw(HEADER_END).as_slice();
    let mut out = Vec::new();
    push_varint(&mut out, header.len());
    out.extend_from_slice(header);
    out
}

/// Appends a block to a file.
pub fn push_section(out: &mut Vec<u8>, hash: BlockHash, block: &Bytes) {
    let (block, values) = links::split(block);
    let values = values.into_iter().map(|it| (VALUE_CID_PREFIX, it));
    for (prefix, (hash, bytes)) in values.chain([(CID_PREFIX, (hash.0, block))]) {
        push_varint(out, CID_BYTES + bytes.len());
        for part in [&prefix[..], &hash[..], &bytes] {
            out.extend_from_slice(part);
        }
    }
}

fn push_varint(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Reads a file one block at a time.
#[derive(Debug)]
pub struct CarReader<R> {
    input: R,
    at: u64,
    /// The roots whose blocks have not been read yet.
    roots: BTreeSet<BlockHash>,
}

impl<R: Read> CarReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The header is malformed or truncated.
    pub fn open(input: R) -> Result<Self, CarError> {
        let at = 0;
        let roots = BTreeSet::new();
        let mut reader = Self { input, at, roots };
        let header = reader.section()?.ok_or(CarError::Truncated { bytes: 0 })?;
        let cause = if header == VERSION_2_PRAGMA {
            "a header of CAR version 2"
        } else {
            "an invalid header"
        };
        reader.roots = read_roots(header).map_err(|_| CarError::Malformed { at, cause })?;
        Ok(reader)
    }

    /// The next block, which matches its CID.
    ///
    /// # Errors
    /// The section is malformed, corrupt or truncated, or the file ends without one of its roots.
    pub fn next_block(&mut self) -> Result<Option<Bytes>, CarError> {
        let mut values = Vec::new();
        let mut value_bytes = 0;
        loop {
            let at = self.at;
            let malformed = |cause| CarError::Malformed { at, cause };
            let Some(mut section) = self.section()? else {
                let is_whole = self.roots.is_empty() && values.is_empty();
                return is_whole
                    .then_some(None)
                    .ok_or(CarError::Truncated { bytes: at });
            };
            let is_value = section.starts_with(&VALUE_CID_PREFIX)
                && section.len() > CID_BYTES + links::MAX_UNLINKED_BYTES;
            if section.len() < CID_BYTES || !(is_value || section.starts_with(&CID_PREFIX)) {
                return Err(malformed(
                    "a CID that is not of version 1, DAG-CBOR and sha2-256",
                ));
            }
            let bytes = section.split_off(CID_BYTES);
            let hash: [u8; 32] = Sha256::digest(&bytes).into();
            if !section.ends_with(&hash) {
                return Err(CarError::Corrupt { at });
            }
            if !is_value {
                self.roots.remove(&BlockHash(hash));
                let block = if values.is_empty() {
                    Some(bytes)
                } else {
                    links::join(&bytes, &values)
                };
                let block = block.filter(|block| values.is_empty() || links::links_values(block));
                return block.map(Some).ok_or(malformed(
                    "a block that does not link to the values before it",
                ));
            }
            value_bytes += bytes.len();
            if value_bytes > MAX_BLOCK_BYTES {
                return Err(malformed("more values than the largest block has"));
            }
            values.push((hash, bytes));
        }
    }

    /// `None` at the end of the file.
    fn section(&mut self) -> Result<Option<Bytes>, CarError> {
        let at = self.at;
        let mut length = 0;
        for index in 0..MAX_VARINT_BYTES {
            let byte = match self.take(1) {
                Err(CarError::Truncated { .. }) if index == 0 => return Ok(None),
                byte => byte?.first().copied().unwrap_or_default(),
            };
            length |= usize::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 && length <= MAX_SECTION_BYTES {
                return self.take(length).map(|section| Some(section.into()));
            } else if byte < 0x80 {
                break;
            }
        }
        let cause = "a section that is longer than the largest block";
        Err(CarError::Malformed { at, cause })
    }

    fn take(&mut self, length: usize) -> Result<Vec<u8>, CarError> {
        let mut bytes = Vec::with_capacity(length);
        let mut limited = self.input.by_ref().take(length as u64);
        self.at += limited.read_to_end(&mut bytes)? as u64;
        if bytes.len() < length {
            return Err(CarError::Truncated { bytes: self.at });
        }
        Ok(bytes)
    }
}

fn read_roots(header: Bytes) -> Result<BTreeSet<BlockHash>, CborError> {
    let mut header = Reader::new(header);
    let mut roots = BTreeSet::new();
    header.literal("a map", HEADER_START)?;
    for _ in 0..header.array("the roots", MAX_SECTION_BYTES)? {
        header.literal("a link", &LINK_PREFIX)?;
        header.literal("a CID", &CID_PREFIX)?;
        roots.insert(BlockHash(header.raw()?));
    }
    header.literal("the version", HEADER_END)?;
    header.finish().map(|()| roots)
}
