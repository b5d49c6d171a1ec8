//! Store errors.

use std::path::PathBuf;
use std::{fmt, io};

use crdt::{DatabaseId, DatabaseName};
use kvdb_platform::errors::Cause;
use kvdb_proto::format::layout::{Family, Malformed};
use thiserror::Error;

use super::fault_log;

/// Why a store could not be opened. Nothing in the directory was changed, except where it says so.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StoreOpenError {
    /// The store is already open in this or another process.
    #[error("the store at {path:?} is in use by another process")]
    Locked {
        /// The store's directory.
        path: PathBuf,
    },
    /// The store was written by a newer version of this program.
    #[error(
        "the store at {path:?} has format {found}, but this version supports formats up to {known}; use a newer kvdb"
    )]
    NewerFormat {
        /// The store's directory.
        path: PathBuf,
        /// The format on disk.
        found: u32,
        /// The newest format that this program reads.
        known: u32,
    },
    /// The store has an older format with no migration path.
    #[error(
        "the store at {path:?} has format {found}, which this version cannot migrate to format {known}; use an older kvdb"
    )]
    OlderFormat {
        /// The store's directory.
        path: PathBuf,
        /// The format on disk.
        found: u32,
        /// The format that this program reads.
        known: u32,
    },
    /// A migration step failed. The store keeps the format of the last successful step.
    #[error("cannot migrate the store at {path:?} from format {from}: {source}")]
    Migration {
        /// The store's directory.
        path: PathBuf,
        /// The format on disk.
        from: u32,
        /// What failed.
        source: StoreError,
    },
    /// The directory has files in it, but no store.
    #[error(
        "the directory {path:?} is not empty and holds no store, or its kvdb.format file is missing or corrupt; choose another directory, or put that file back"
    )]
    NotAStore {
        /// The directory.
        path: PathBuf,
    },
    /// The directory cannot be created, read or written.
    #[error("the directory {path:?} cannot be used: {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// Committed writes are lost: the write-ahead log is corrupt, or a file is missing, truncated or corrupt.
    #[error(
        "the store at {path:?} has lost committed writes: {cause}; put its files back or restore a backup, or to open it without \
         those writes, copy its directory and set store.accept_loss = {number}"
    )]
    DamagedLog {
        /// The store's directory.
        path: PathBuf,
        /// What was found.
        cause: String,
        /// Identifies this corruption for [`StoreOptions::accept_loss`](super::StoreOptions::accept_loss).
        number: u32,
    },
    /// A record is corrupt.
    #[error("the store at {path:?} is corrupt: {source}")]
    Damaged {
        /// The store's directory.
        path: PathBuf,
        /// The record.
        source: StoreError,
    },
    /// RocksDB cannot open its files, which may be partly written.
    #[error("the store at {path:?} cannot be opened: {cause}")]
    RocksDb {
        /// The store's directory.
        path: PathBuf,
        /// RocksDB's reason.
        cause: String,
    },
}

/// Why a read or a write failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The database is not in this store.
    #[error("database {0} is not in this store")]
    UnknownDatabase(DatabaseId),
    /// The database's catalogue entry is corrupt, so its data cannot be located.
    #[error("the catalogue's entry of database {0} is damaged")]
    DamagedEntry(DatabaseId),
    /// RocksDB failed.
    #[error("RocksDB: {0}")]
    RocksDb(Failure),
    /// The store's directory cannot be read.
    #[error("the store's directory cannot be read: {0}")]
    Directory(String),
    /// A record is corrupt.
    #[error("the record {key} in {family} is damaged: {what}")]
    Corrupt {
        /// The column family.
        family: Family,
        /// The record's key.
        key: RecordKey,
        /// What is wrong with it.
        what: &'static str,
    },
    /// A failed commit left the on-disk state unknown. The store refuses writes until it is reopened.
    #[error(
        "the store refuses writes after a failed commit: {cause}; check the disk, and restart the node if writes do not \
         resume"
    )]
    Poisoned {
        /// The failure.
        cause: String,
    },
    /// A snapshot switch was requested before any rows were built.
    #[error("no rows are being built")]
    NothingBuilt,
    /// The thread that writes a snapshot's rows could not start, or panicked.
    #[error("the snapshot writer thread failed: {0}; check the process's thread and memory limits")]
    Thread(String),
    /// All numbers for rows have been used.
    #[error("row numbers are exhausted: all {limit} have been used", limit = u32::MAX)]
    RowNumbersExhausted,
    /// All numbers for databases have been used.
    #[error("cannot create database {0}: all {limit} database numbers have been used", limit = u32::MAX)]
    NumbersExhausted(DatabaseName),
}

impl StoreError {
    /// Whether stored bytes are wrong or the disk cannot return them, as opposed to a lack of resources.
    pub(super) fn is_corruption(&self) -> bool {
        match self {
            Self::RocksDb(it) => {
                it.cause.starts_with("Corruption")
                    || it.cause.contains("While pread")
                    || it.cause.contains("ReadFile failed")
            }
            other => matches!(other, Self::Corrupt { .. }),
        }
    }

    /// A long operation has ended early, because the store is closing or the copy was replaced.
    pub(super) fn interrupted() -> Self {
        Self::RocksDb(Failure {
            kind: FailureKind::Other,
            cause: "the operation was interrupted by a shutdown or a repair; repeat it".to_owned(),
        })
    }

    pub(super) fn directory(error: impl fmt::Display) -> Self {
        let cause = error.to_string();
        fault_log::log(&cause);
        Self::Directory(cause)
    }
}

/// The category of a RocksDB failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The disk is full, or a quota is exceeded.
    NoSpace,
    /// A sync failed, so data in the page cache may not be on disk.
    Sync,
    /// Any other I/O error.
    Io,
    /// Any other error, such as corruption.
    Other,
}

/// A failure of RocksDB.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{cause}")]
pub struct Failure {
    /// The category.
    pub kind: FailureKind,
    /// RocksDB's error message.
    pub cause: String,
}

impl Failure {
    /// The C API exposes no error number, so this classifies the message.
    pub(super) fn of(error: rocksdb::Error) -> Self {
        let refused = error.kind() == rocksdb::ErrorKind::IOError;
        // A scan that has reached its own limit is incomplete.
        let is_fault = !matches!(
            error.kind(),
            rocksdb::ErrorKind::Incomplete | rocksdb::ErrorKind::ShutdownInProgress
        );
        let cause = error.into_string();
        if is_fault {
            fault_log::log(&cause);
        }
        Self {
            kind: FailureKind::in_words(refused, &cause),
            cause,
        }
    }
}

impl FailureKind {
    pub(crate) fn in_words(refused: bool, cause: &str) -> Self {
        let cause = cause.to_lowercase();
        let says = |words: &[&str]| words.iter().any(|words| cause.contains(words));
        match () {
            () if says(&[
                "while fsync",
                "while fdatasync",
                "while sync",
                "f_fullfsync",
                "flushfilebuffers",
            ]) =>
            {
                Self::Sync
            }
            () if Cause::DiskFull.is_in(&cause) => Self::NoSpace,
            () if refused => Self::Io,
            () => Self::Other,
        }
    }
}

/// Adds the record's location to a decoding error.
pub(super) trait Locate {
    fn at(self, family: Family, key: &[u8]) -> StoreError;
}

impl Locate for Malformed {
    fn at(self, family: Family, key: &[u8]) -> StoreError {
        let error = StoreError::Corrupt {
            family,
            key: RecordKey(key.to_vec()),
            what: self.0,
        };
        fault_log::log(&error.to_string());
        error
    }
}

impl From<rocksdb::Error> for StoreError {
    fn from(error: rocksdb::Error) -> Self {
        Self::RocksDb(Failure::of(error))
    }
}

/// A record's key, in hex.
#[derive(Clone, PartialEq, Eq)]
pub struct RecordKey(pub Vec<u8>);

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_is_told_from_a_full_disk_and_from_damage() {
        for (refused, cause, kind) in [
            (
                true,
                "IO error: No space left on device: While appending to file: /d/000012.log",
                FailureKind::NoSpace,
            ),
            (
                true,
                "IO error: No space left on device: While fdatasync: /d/000012.log",
                FailureKind::Sync,
            ),
            (
                true,
                "IO error: While pread offset 0 len 10: /d/000012.sst: Input/output error",
                FailureKind::Io,
            ),
            (
                true,
                "IO error: While fdatasync: /d/000012.log: Input/output error",
                FailureKind::Sync,
            ),
            (
                true,
                "IO error: While appending to file: /d/000012.log: Disk quota exceeded",
                FailureKind::NoSpace,
            ),
            (
                true,
                "IO error: while fcntl(F_FULLFSYNC): /d/000012.log: Input/output error",
                FailureKind::Sync,
            ),
            (
                false,
                "Corruption: block checksum mismatch",
                FailureKind::Other,
            ),
        ] {
            assert_eq!(FailureKind::in_words(refused, cause), kind, "{cause}");
        }
    }
}
