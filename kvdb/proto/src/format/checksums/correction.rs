//! Finds a single flipped bit in a table or blob file, by trying each bit of the corrupt part against its checksum.

use twox_hash::XxHash3_64;

use super::{
    BLOB_FOOTER_BYTES, BLOB_HEADER, BLOCK_TRAILER_BYTES, Blocks, FileFault, Footer, IndexKind,
    RECORD_HEADER_BYTES, ReadAt, Reader, TABLE_FOOTER_BYTES, Table, body_len, check_blobs,
    is_blob_footer, mask,
};

/// The search takes time in the square of a part's size.
const MAX_SEARCHED_BYTES: usize = 512 << 10;

/// A byte with which a corrupt block matches its checksum again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Correction {
    /// Its offset in the file.
    pub offset: u64,
    /// Its right value.
    pub byte: u8,
}

/// Corrects the first corrupt block, record, header or footer of a table or blob file, if only one of its bits has flipped.
pub fn find_correction(name: &str, len: u64, read_at: &ReadAt<'_>) -> Option<Correction> {
    let file = Reader { read_at, len };
    match name.rsplit_once('.')? {
        (_, "blob") => correct_blobs(file),
        (_, "sst") => correct_table(file),
        _ => None,
    }
}

fn searched_len(len: u64) -> Option<usize> {
    let len = usize::try_from(len).ok();
    len.filter(|len| *len <= MAX_SEARCHED_BYTES)
}

fn correct_table(file: Reader<'_>) -> Option<Correction> {
    let offset = file.len.saturating_sub(TABLE_FOOTER_BYTES as u64);
    let stored: [u8; TABLE_FOOTER_BYTES] = file.array(offset).ok()?;
    let Ok(footer) = Footer::parse(&stored, offset) else {
        return try_each_bit(stored, offset, |bytes| Footer::parse(bytes, offset).is_ok());
    };
    let mut table = Table::new(file, footer.salt, Blocks::All);
    table.check_index(footer.metaindex, IndexKind::Meta).err()?;
    let block = table.mismatched?;
    let mut stored = vec![0; searched_len(block.len)? + BLOCK_TRAILER_BYTES];
    file.read(block.offset, &mut stored).ok()?;
    try_each_bit(stored, block.offset, |bytes| {
        bytes.split_last_chunk().is_some_and(|(contents, trailer)| {
            let hash = XxHash3_64::oneshot(contents);
            footer.salt.matches(hash, *trailer, block.offset)
        })
    })
}

fn correct_blobs(file: Reader<'_>) -> Option<Correction> {
    let header: [u8; BLOB_HEADER.len()] = file.array(0).ok()?;
    if header != BLOB_HEADER {
        return try_each_bit(header, 0, |bytes| *bytes == BLOB_HEADER);
    }
    let Err(FileFault::Corrupt(offset)) = check_blobs(file) else {
        return None;
    };
    if offset + BLOB_FOOTER_BYTES as u64 >= file.len {
        return try_each_bit(file.array(offset).ok()?, offset, is_blob_footer);
    }
    let header = file.array(offset).ok()?;
    let Some(len) = body_len(&header) else {
        return try_each_bit(header, offset, |bytes| body_len(bytes).is_some());
    };
    // The body's checksum directly precedes it.
    let start = offset + RECORD_HEADER_BYTES as u64 - 4;
    let mut stored = vec![0; 4 + searched_len(len)?];
    file.read(start, &mut stored).ok()?;
    try_each_bit(stored, start, |bytes| {
        let parts = bytes.split_first_chunk();
        parts.is_some_and(|(crc, body)| u32::from_le_bytes(*crc) == mask(crc32c::crc32c(body)))
    })
}

/// Flips one bit after another of the bytes at `offset`, until they are intact.
fn try_each_bit<B: AsMut<[u8]>>(
    mut bytes: B,
    offset: u64,
    is_intact: impl Fn(&B) -> bool,
) -> Option<Correction> {
    for at in 0..bytes.as_mut().len() {
        let stored = *bytes.as_mut().get(at)?;
        for bit in 0..u8::BITS {
            let byte = stored ^ (1 << bit);
            *bytes.as_mut().get_mut(at)? = byte;
            if is_intact(&bytes) {
                let offset = offset + at as u64;
                return Some(Correction { offset, byte });
            }
        }
        *bytes.as_mut().get_mut(at)? = stored;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::corpus::corpus;
    use crate::format::checksums::check;

    fn reader(table: &[u8]) -> impl Fn(u64, &mut [u8]) -> Result<(), FileFault> {
        |offset, into| {
            into.copy_from_slice(&table[usize::try_from(offset).unwrap()..][..into.len()]);
            Ok(())
        }
    }

    #[test]
    fn one_flipped_bit_is_corrected_anywhere_in_a_file_but_two_are_not() {
        for name in ["1.sst", "1.blob"] {
            let mut files = corpus("table");
            files.retain(|it| check(name, it.len() as u64, &reader(it)).is_ok());
            let file = files.iter().min_by_key(|it| it.len()).unwrap();
            let correct = |bytes: &[u8]| find_correction(name, bytes.len() as u64, &reader(bytes));
            assert_eq!(correct(file), None);
            for (at, &byte) in file.iter().enumerate().step_by(3) {
                let mut corrupt = file.to_vec();
                corrupt[at] ^= 1 << (at % 8);
                let offset = at as u64;
                assert_eq!(correct(&corrupt), Some(Correction { offset, byte }));
                corrupt[at] = byte ^ 3;
                assert_eq!(correct(&corrupt), None, "{at} of {name}");
            }
        }
    }
}
