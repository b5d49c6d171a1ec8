//! Files.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A version of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FileVersion {
    /// The id of its upload.
    pub id: String,
    /// Its length in bytes.
    pub length: u64,
    /// When its upload finished, in Unix ms by the writer's clock.
    pub modified_ms: u64,
    /// The SHA-256 of its content, in hex.
    pub sha256: String,
}

/// Chunks that are no readable version: an upload that is running, interrupted or still arriving, or the rest of a removed version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UnfinishedUpload {
    /// It was finished, but some of its keys were deleted or overwritten.
    pub damaged: bool,
    pub id: String,
    /// When its latest key was written, in Unix ms by the writer's clock.
    pub modified_ms: u64,
    /// It began on this node, or with a quorum on any member if this node is one.
    pub own: bool,
    /// The bytes that are stored.
    pub stored: u64,
}

/// What is stored for a file's key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FileInfo {
    pub key: String,
    pub unfinished: Vec<UnfinishedUpload>,
    /// The version that a read returns, followed by those of concurrent puts.
    pub versions: Vec<FileVersion>,
}

/// Part of a listing of files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FilePage {
    pub files: Vec<FileInfo>,
    /// `after` for the next page; null on the last.
    pub next: Option<String>,
}

/// The result of storing a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Uploaded {
    /// The dot of the write that finished the file, for `at` and waits.
    pub dot: Option<String>,
    /// The id of the new version.
    pub id: String,
    /// Its length in bytes.
    pub length: u64,
    /// The bytes that an earlier attempt had stored.
    pub resumed: u64,
    /// The SHA-256 of its content, in hex.
    pub sha256: String,
}

/// The start of a file that an unfinished upload has stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ResumableUpload {
    pub id: String,
    /// The length of that start.
    pub offset: u64,
    /// Its SHA-256, in hex.
    pub sha256: String,
}

/// The uploads of a file that can resume at this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ResumableUploads {
    /// Longest first.
    pub uploads: Vec<ResumableUpload>,
}

/// The result of removing a file or its unfinished uploads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RemovedFile {
    /// The number of unfinished uploads that remain.
    pub kept: u64,
    /// The number of deleted unfinished uploads.
    pub unfinished: u64,
    /// The number of deleted versions.
    pub versions: u64,
}
