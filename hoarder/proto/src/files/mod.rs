//! Files as ordinary keys. See `docs/design/files.md`.
//!
//! **The rule.** Each upload has a random id and its own chunks, and writes its head last. A put deletes the finished versions that it
//! saw when it began: their heads in the batch of its own head, then their chunks. Nothing else collects chunks. A read takes the latest
//! version that has all its chunks, and checks each chunk against the head.
//!
//! Every operation runs on a [`FileStore`], which does the I/O.

#![expect(clippy::missing_errors_doc, reason = "`FileError` lists the causes")]

mod error;
mod head;
mod inventory;
mod layout;
mod read;
mod remove;
mod restore;
mod store;
#[cfg(test)]
mod tests;
mod upload;
mod uploader;

pub use error::FileError;
pub use inventory::{FileInfo, FilePage, FileVersion, UnfinishedUpload, list};
pub use layout::{CHUNK_BYTES, FileKey, MAX_FILE_BYTES, MAX_FILE_KEY_BYTES, Owner, UploadId};
pub use read::{Download, Found, find};
pub use remove::{Removal, RemovedFile, remove};
pub use restore::{LostFile, RestoreMode, Restored, TrashStore, restore};
pub use store::{CHUNKS_REMAIN, FileStore, NO_RESPONSE, Scan, UPLOAD_STOPPED};
pub use upload::{CHUNKS_IN_FLIGHT, Put, Resume, Uploaded, prepare, put};
pub use uploader::Uploader;
