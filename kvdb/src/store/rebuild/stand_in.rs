//! Puts an empty table in the place of a corrupt one, while a rebuild reads the store.
//!
//! RocksDB cannot scan a family with a table of level 0 that does not open, and has no call that removes such a table. It accepts any
//! table of the length that its manifest names.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use kvdb_platform::fs::{rename, sync_directory};
use rocksdb::{Options, SstFileWriter};

use crate::store::files;

/// The extension of an original while its stand-in has its name.
const ASIDE: &str = "aside";
const FOOTER_BYTES: usize = 53;
/// These make the table shorter than any that the store writes, and let its footer move.
const OPTIONS: &str =
    "db_host_id=;compression=kNoCompression;block_based_table_factory={format_version=5}";

pub(super) fn install(table: &Path, len: u64) -> io::Result<()> {
    // Every start removes the files with this extension.
    let draft = table.with_extension("building");
    write_empty(&draft).map_err(io::Error::other)?;
    let bytes = fs::read(&draft)?;
    let (blocks, footer) = bytes
        .split_last_chunk::<FOOTER_BYTES>()
        .filter(|_| bytes.len() as u64 <= len)
        .ok_or_else(|| io::Error::other(format!("{} is too short to replace", table.display())))?;
    let mut file = File::create(&draft)?;
    file.write_all(blocks)?;
    file.seek(SeekFrom::Start(len - FOOTER_BYTES as u64))?;
    file.write_all(footer)?;
    drop(file);
    if table.try_exists()? {
        rename(table, &table.with_extension(ASIDE))?;
        table.parent().map_or(Ok(()), sync_directory)?;
    }
    rename(&draft, table)
}

/// RocksDB writes no table without an entry. It ignores a deleted range outside the keys that the manifest gives for the table.
fn write_empty(path: &Path) -> Result<(), rocksdb::Error> {
    let options = Options::default().get_options_from_string(OPTIONS)?;
    let mut writer = SstFileWriter::create(&options);
    writer.open(path)?;
    writer.delete_range(&[0xff, 0xff][..], &[0xff, 0xff, 0][..])?;
    writer.finish()
}

pub(super) fn has_any(directory: &Path) -> io::Result<bool> {
    Ok(!files::on_disk(directory, ASIDE)?.is_empty())
}

/// Puts the originals back.
pub(super) fn remove_all(directory: &Path) -> io::Result<()> {
    for original in files::on_disk(directory, ASIDE)?.values() {
        rename(original, &original.with_extension("sst"))?;
        sync_directory(directory)?;
    }
    Ok(())
}
