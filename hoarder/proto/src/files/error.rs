//! Why a file operation failed, apart from the failures of its store.

use crdt::Key;
use kvdb_db::ErrorKind;

use super::layout::{MAX_FILE_BYTES, MAX_FILE_KEY_BYTES, UploadId};

/// A refusal by the rules of files. None leaves a new version behind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FileError {
    #[error("the key has {0} bytes, and the limit for a file is {MAX_FILE_KEY_BYTES}")]
    KeyTooLong(usize),
    #[error("the key of a file cannot have a segment that starts with kvdb-file-")]
    ReservedKey,
    #[error(
        "the database is partitioned by the first {0} segments of a key, so the key of a file needs at least that many"
    )]
    KeyTooShort(u8),
    #[error("the file exceeds the limit of {MAX_FILE_BYTES} bytes (16 GiB); split it")]
    TooLarge,
    #[error(
        "the file needs {needed} bytes, and this node's disk has space for {spare}; nothing was written; \
         remove files and run `kvdb compact`, or enlarge the disk"
    )]
    NoSpace { needed: u64, spare: u64 },
    #[error("the upload was announced with {0} bytes, but its source has another length")]
    WrongLength(u64),
    #[error(
        "upload {0} cannot resume, because this node does not have those bytes of it; put the file again"
    )]
    CannotResume(UploadId),
    #[error("another call has removed this upload of {0}; put the file again")]
    UploadTaken(Key),
    #[error(
        "this replica may only add new files there, and file {0} has a version; nothing was written; use another key, or a member"
    )]
    AddOnly(Key),
    #[error("file {0} not found")]
    NotFound(Key),
    #[error(
        "file {0} has no finished version on this node: its upload is unfinished or still arriving; see `kvdb file ls`"
    )]
    Unfinished(Key),
    #[error("file {0} has no version {1}; see `kvdb file ls`")]
    NoVersion(Key, UploadId),
    #[error(
        "file {0} is incomplete: some of its keys were deleted or overwritten, or have not reached this node; \
         on a node with a trash, `kvdb undo {0}` can repair it; otherwise try another node, or put the file again"
    )]
    Incomplete(Key),
    #[error("file {0} was replaced or removed during the call; retry")]
    Changed(Key),
    #[error("file {key} is corrupt: its chunk {chunk} was overwritten; put the file again")]
    Corrupt { key: Key, chunk: Key },
}

impl FileError {
    /// The class of the error in the embedded API.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::CannotResume(_) | Self::UploadTaken(_) => ErrorKind::ConditionFailed,
            Self::NoSpace { .. } | Self::Unfinished(_) | Self::Changed(_) => ErrorKind::Unavailable,
            Self::Incomplete(_) | Self::Corrupt { .. } => ErrorKind::Failed,
            _ => ErrorKind::Invalid,
        }
    }
}
