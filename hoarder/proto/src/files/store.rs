//! What the rules of files need from a database.

use crdt::{Dot, Key, Prefix};
use futures::Stream;
use kvdb_db::{Entry, Op};

use super::{FileError, FileKey, Uploader};

/// The start of an error from [`FileStore::before_head`].
pub const UPLOAD_STOPPED: &str =
    "the upload stopped and the file is unchanged, because a chunk was not confirmed";
/// The rest of that error if the chunk's outcome is unknown. The usual advice names a request id, which a put of a file lacks.
pub const NO_RESPONSE: &str = "its write got no response in time";
/// The start of an error from [`FileStore::after_head`].
pub const CHUNKS_REMAIN: &str = "the file has changed, but some old chunks may remain, which `kvdb file ls` shows as unfinished";

/// A listing in key order, from one snapshot.
#[derive(Debug, Clone)]
pub struct Scan {
    /// Only keys below this prefix.
    pub prefix: Prefix,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Omits the values.
    pub keys_only: bool,
}

/// One database, with the options and rights of one caller.
#[expect(
    async_fn_in_trait,
    reason = "the futures of a real database are `Send`, and those of a simulated one are not"
)]
pub trait FileStore: Clone {
    /// The error of every operation.
    type Error: From<FileError>;
    /// The result of [`Self::scan`]. The rules drop it once they have what they need.
    type Entries: Stream<Item = Result<Entry, Self::Error>> + Unpin;

    /// The node at which the call runs.
    fn uploader(&self) -> Uploader;

    /// A random number for an upload's id.
    fn random(&self) -> u64;

    /// Opens a listing.
    async fn scan(&self, scan: Scan) -> Result<Self::Entries, Self::Error>;

    /// Reads a key's winner.
    async fn get(&self, key: &Key) -> Result<Option<Entry>, Self::Error>;

    /// Applies ops atomically, and waits for the caller's durability.
    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>, Self::Error>;

    /// Waits until the file's earlier writes have the caller's durability. A call that finds nothing to write does this, because it may
    /// be the retry of an unconfirmed one.
    async fn confirm(&self, file: &FileKey) -> Result<(), Self::Error>;

    /// Refuses a file for which the database has no place: because of its key, because `bytes` more do not fit, or because this node may
    /// not write it. `has_version` says that the put would delete a version.
    async fn admit(&self, file: &FileKey, bytes: u64, has_version: bool)
    -> Result<(), Self::Error>;

    /// Runs work that takes about a millisecond, without delaying other tasks.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Self::Error>;

    /// Whether a write has changed nothing because a condition does not hold.
    fn is_condition_failure(error: &Self::Error) -> bool;

    /// Restates the error of a chunk's write: whatever became of the chunk, the file is unchanged.
    fn before_head(error: Self::Error) -> Self::Error;

    /// Restates the error of a later batch of deletes: the file has changed, and some old chunks remain.
    fn after_head(error: Self::Error) -> Self::Error;
}
