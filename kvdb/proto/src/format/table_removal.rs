//! Removes a table from the manifest of a closed store, as RocksDB's tool `ldb unsafe_remove_sst_file` does.
//!
//! An open RocksDB deletes a table of level 0 only by compacting it, which fails if the table is corrupt.

use super::layout::Family;
use super::wal::{Flushed, append_record};

/// The tags of a manifest record's fields, as varints.
const DELETED_FILE: u8 = 6;
const FAMILY: [u8; 2] = [200, 1];
const FAMILY_ADDED: [u8; 2] = [201, 1];

/// Appends the record that removes a table. `None` if the manifest has a torn end, or does not give the family its usual id.
pub fn without_table(
    mut manifest: Vec<u8>,
    family: &str,
    level: u8,
    mut number: u64,
) -> Option<Vec<u8>> {
    // The default family has the id 0.
    let position = Family::ALL.iter().position(|it| it.name() == family)?;
    let id = [u8::try_from(position + 1).ok()?];
    let len = [u8::try_from(family.len()).ok()?];
    let added = [&FAMILY[..], &id, &FAMILY_ADDED, &len, family.as_bytes()].concat();
    let is_intact =
        Flushed::read(manifest.as_slice()).ok()?.manifest_bytes == manifest.len() as u64;
    if !is_intact || !manifest.windows(added.len()).any(|bytes| bytes == added) {
        return None;
    }
    let mut record = vec![DELETED_FILE, level];
    while number >= 0x80 {
        record.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    record.push(number.to_le_bytes()[0]);
    record.extend(FAMILY);
    record.extend(id);
    append_record(&mut manifest, &record);
    Some(manifest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::wal::BLOCK_BYTES;

    /// A manifest of this length that adds the family `rows` with the id 2.
    fn manifest(len: usize) -> Vec<u8> {
        let mut record = b"\xc8\x01\x02\xc9\x01\x04rows".to_vec();
        record.resize(len - 7, 1);
        let mut manifest = Vec::new();
        append_record(&mut manifest, &record);
        manifest
    }

    #[test]
    fn removal_is_an_intact_record_wherever_the_block_ends() {
        let edited = without_table(manifest(100), "rows", 3, 300).unwrap();
        assert_eq!(&edited[107..], b"\x06\x03\xac\x02\xc8\x01\x02");
        for len in BLOCK_BYTES - 20..=BLOCK_BYTES {
            let edited = without_table(manifest(len), "rows", 3, 300).unwrap();
            let intact = Flushed::read(edited.as_slice()).unwrap().manifest_bytes;
            assert!(edited.len() > len && intact == edited.len() as u64, "{len}");
        }
    }

    #[test]
    fn unexpected_manifest_is_not_edited() {
        assert_eq!(without_table(manifest(100), "values", 0, 1), None);
        let torn = manifest(100)[..99].to_vec();
        assert_eq!(without_table(torn, "rows", 0, 1), None);
    }
}
