//! The bytes on disk of kvdb, without the rest of it.
#[path = "../../../kvdb/src/store/catalog/entry.rs"]
mod entry;
#[path = "../../../kvdb/src/store/error.rs"]
pub mod error;
#[path = "../../../kvdb/src/store/layout.rs"]
pub mod layout;
#[path = "../../../kvdb/src/store/wal.rs"]
mod wal;

pub use entry::StoreId;

/// The errors of kvdb's store name RocksDB's, which is not built here.
pub struct Error;

#[derive(PartialEq)]
pub enum ErrorKind {
    IOError,
}

impl Error {
    fn kind(&self) -> ErrorKind {
        ErrorKind::IOError
    }

    fn into_string(self) -> String {
        String::new()
    }
}

/// Reads the data as a record of each kind: the first byte is the length of its key.
pub fn read_record(data: &[u8]) {
    let Some((len, rest)) = data.split_first() else {
        return;
    };
    let (key, record) = rest.split_at(rest.len().min(usize::from(*len)));
    layout::read_any(key, record);
    entry::read_any(key, record);
}

/// Judges the data as a write-ahead log.
pub fn judge_log(data: &[u8]) {
    wal::judge_any(data);
}
