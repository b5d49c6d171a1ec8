//! Background and on-demand jobs on a node's data directories.

pub mod backup;
pub(crate) mod cleanup;
pub(crate) mod compaction;
pub(crate) mod health;
pub(crate) mod peer_addresses;
pub(crate) mod peer_progress;
pub(crate) mod purge;
pub(crate) mod removal;
pub(crate) mod reopen;

use kvdb_proto::error::{ReadError, read_error};

/// Runs store work on the blocking pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    crate::task::spawn_blocking(work)
        .await
        .map_err(|error| read_error(&error))?
}
