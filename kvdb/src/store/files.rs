//! Lists and checks RocksDB's numbered files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kvdb_platform::fs::{FileExt as _, sync_file};
use kvdb_proto::format::layout::Family;
use kvdb_proto::format::wal::Flushed;
use kvdb_proto::internal::checksums::{self, Blocks, Correction, FileFault};

use super::options::{Files, Logs, Tuning};
use super::rocks::{Inner, Rocks};
use super::{StoreError, StoreOptions};

/// The combined size of a blob file's header and footer.
const BLOB_FRAME_BYTES: u64 = 30 + 32;
/// Ends the correction of a file on a disk that does not keep the corrected bytes.
const MAX_CORRECTIONS: u32 = 100;

/// The files with this extension, by number.
pub(super) fn on_disk(directory: &Path, extension: &str) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension)
            && let Some(number) = path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse().ok())
        {
            files.insert(number, path);
        }
    }
    Ok(files)
}

/// Whether a store's file system has hard links. RocksDB takes the error of FAT and exFAT for a failure, instead of making a copy.
pub(super) fn has_hard_links(directory: &Path) -> bool {
    let link = directory.join("kvdb.link");
    // A crash may have left it.
    let _ = fs::remove_file(&link);
    let linked = fs::hard_link(directory.join(super::directory::FORMAT_FILE), &link);
    let _ = fs::remove_file(&link);
    linked.is_ok()
}

/// Opens RocksDB even if its tables are missing or corrupt, and changes no file. Use it only to list the files, because it also skips
/// corrupt parts of the log.
pub(super) fn open_to_list(directory: &Path) -> Result<Inner, StoreError> {
    let tuning = Tuning::new(StoreOptions::default(), directory);
    let mut options = tuning.database(Files::Expect, Logs::Tracked);
    options.set_paranoid_checks(false);
    let rocks = Rocks::open_cf_descriptors_read_only(&options, directory, tuning.families(), false);
    Ok(Inner::new(rocks?))
}

/// Checks the bytes at `path` against their checksums, if `name` is that of a table, blob or manifest file. Blocks the thread.
pub(crate) fn check_file(name: &str, path: &Path) -> Result<(), FileFault> {
    let file = fs::File::open(path).map_err(unreadable)?;
    let len = file.metadata().map_err(unreadable)?.len();
    if name.starts_with("MANIFEST-") {
        let intact = Flushed::read(&file).map_err(unreadable)?.manifest_bytes;
        return (intact == len)
            .then_some(())
            .ok_or(FileFault::Corrupt(intact));
    }
    let read_at = |offset, into: &mut [u8]| file.read_exact_at(into, offset).map_err(unreadable);
    checksums::check(name, len, &read_at)
}

/// Checks some blocks of a table against their checksums. Blocks the thread.
pub(super) fn check_table(path: &Path, blocks: Blocks) -> Result<(), FileFault> {
    let file = fs::File::open(path).map_err(unreadable)?;
    let len = file.metadata().map_err(unreadable)?.len();
    let read_at = |offset, into: &mut [u8]| file.read_exact_at(into, offset).map_err(unreadable);
    checksums::check_table(len, &read_at, blocks)
}

/// Whether [`correct_file`] would correct any bit. Blocks the thread.
pub(super) fn has_flipped_bit(path: &Path) -> io::Result<bool> {
    Ok(find_correction(path, &fs::File::open(path)?)?.is_some())
}

fn find_correction(path: &Path, file: &fs::File) -> io::Result<Option<Correction>> {
    let len = file.metadata()?.len();
    let read_at = |offset, into: &mut [u8]| file.read_exact_at(into, offset).map_err(unreadable);
    Ok(checksums::find_correction(
        &path.to_string_lossy(),
        len,
        &read_at,
    ))
}

/// Corrects the parts of a table or blob file in which one bit has flipped, up to the first other corruption. Returns their number. Blocks the thread.
pub(super) fn correct_file(path: &Path) -> io::Result<u32> {
    let file = fs::File::options().read(true).write(true).open(path)?;
    let mut count = 0;
    while count < MAX_CORRECTIONS
        && let Some(correction) = find_correction(path, &file)?
    {
        file.write_all_at(&[correction.byte], correction.offset)?;
        sync_file(&file)?;
        count += 1;
    }
    Ok(count)
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of `map_err`")]
fn unreadable(error: io::Error) -> FileFault {
    FileFault::Unreadable(error.to_string())
}

/// A table that RocksDB refers to.
pub(super) struct Table {
    pub(super) name: String,
    pub(super) family: Family,
    pub(super) level: i32,
    pub(super) len: u64,
    pub(super) keys: Range<Vec<u8>>,
}

pub(super) fn tables(inner: &Inner) -> Result<Vec<Table>, StoreError> {
    let describe = |file: rocksdb::LiveFile| {
        let mut families = Family::ALL.into_iter();
        let mut end = file.end_key.unwrap_or_default();
        end.push(0);
        Some(Table {
            name: file.name.trim_start_matches('/').to_owned(),
            family: families.find(|it| it.name() == file.column_family_name)?,
            level: file.level,
            len: file.size as u64,
            keys: file.start_key.unwrap_or_default()..end,
        })
    };
    let files = inner.rocks().live_files()?;
    Ok(files.into_iter().filter_map(describe).collect())
}

/// The tables and blob files that RocksDB refers to, with their lengths.
pub(super) fn live(inner: &Inner) -> Result<BTreeMap<PathBuf, u64>, StoreError> {
    let rocks = inner.rocks();
    let tables = rocks
        .live_files()?
        .into_iter()
        .map(|file| (file.name, file.size as u64));
    let blobs = blobs(inner)?.into_iter().map(|blob| {
        (
            format!("{:06}.blob", blob.number),
            blob.bytes + BLOB_FRAME_BYTES,
        )
    });
    Ok(tables
        .chain(blobs)
        .map(|(name, len)| (rocks.path().join(name.trim_start_matches('/')), len))
        .collect())
}

/// A file of values.
pub(super) struct BlobFile {
    pub(super) number: u64,
    bytes: u64,
    /// The bytes of the values that compactions have found deleted.
    pub(super) garbage: u64,
}

impl BlobFile {
    pub(super) fn live(&self) -> u64 {
        self.bytes.saturating_sub(self.garbage)
    }
}

/// The blob files that RocksDB refers to, oldest first.
pub(super) fn blobs(inner: &Inner) -> Result<Vec<BlobFile>, StoreError> {
    // The C API lists blob files only in this debug property.
    let description = inner
        .rocks()
        .property_value_cf(inner.family(Family::Values), "rocksdb.sstables")?
        .unwrap_or_default();
    let blobs = description.lines().filter_map(|line| {
        let field = |name: &str| line.split_once(name)?.1.split(' ').next()?.parse().ok();
        Some(BlobFile {
            number: field("blob_file_number: ")?,
            bytes: field("total_blob_bytes: ")?,
            garbage: field("garbage_blob_bytes: ")?,
        })
    });
    Ok(blobs.collect())
}
