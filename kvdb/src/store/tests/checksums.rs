//! Checking single files against their checksums.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use kvdb_proto::internal::checksums::FileFault;

use super::{Fixture, files, noise};
use crate::store::check_file;

#[test]
fn every_changed_byte_and_truncation_of_a_table_or_blob_file_is_found() {
    let mut fixture = Fixture::new();
    // Enough for several data blocks and several blobs.
    for n in 0..30 {
        let len = if n % 10 == 0 { 2_000 } else { 300 };
        fixture.put(&format!("/{n:02}"), &noise(n, len));
    }
    // The rows of a snapshot are in a table that RocksDB has only ingested.
    fixture.replace_rows("/01");
    let scratch = tempfile::tempdir().unwrap();
    let checkpoint = scratch.path().join("checkpoint");
    fixture.store.checkpoint(&checkpoint).unwrap();
    let path = scratch.path().join("copy");
    let mut extensions = BTreeSet::new();
    for (name, bytes) in files(&checkpoint) {
        fs::write(&path, &bytes).unwrap();
        check_file(&name, &path).unwrap();
        let Some((_, extension @ ("sst" | "blob"))) = name.rsplit_once('.') else {
            continue;
        };
        extensions.insert(extension.to_owned());
        let is_corrupt = || matches!(check_file(&name, &path), Err(FileFault::Corrupt(_)));
        let mut unknown = 0;
        let file = File::options().write(true).open(&path).unwrap();
        for (offset, byte) in (0_u64..).zip(&bytes) {
            let changed = *byte ^ (1_u8 << (offset % 8));
            file.write_all_at(&[changed], offset).unwrap();
            if !is_corrupt() {
                let checked = check_file(&name, &path);
                assert_eq!(checked, Err(FileFault::UnknownLayout), "{offset} of {name}");
                unknown += 1;
            }
            file.write_all_at(&[*byte], offset).unwrap();
        }
        // The bytes that name the layout.
        assert_eq!(unknown, if extension == "sst" { 5 } else { 26 });
        for len in (0..bytes.len()).rev() {
            file.set_len(len as u64).unwrap();
            assert!(is_corrupt(), "{len} bytes of {name}");
        }
    }
    assert_eq!(extensions.len(), 2, "{extensions:?}");
}
