//! Watches that a node serves to its clients.

use std::sync::Arc;

use crdt::{Key, WallTime};
use kvdb_proto::watch::{WatchError, WatchOptions};
use tokio::task::JoinHandle;

use super::WatchStream;
use crate::api::database::Database;

/// Makes a watch report that a value expired only after a successful check that began after the expiry.
#[derive(Clone)]
pub struct QuorumCheck {
    /// When the last successful check began.
    pub began: WallTime,
    /// Starts a check, which succeeds once the replica has every write confirmed before the check began. If it fails, the watch ends
    /// without an error item.
    pub start: Arc<dyn Fn() -> JoinHandle<bool> + Send + Sync>,
}

/// Additions to [`WatchOptions`].
#[derive(Clone, Default)]
pub struct ServedWatch {
    /// Watch this key instead of the prefix.
    pub key: Option<Key>,
    /// The check that must pass before an expiry is reported. With `None`, the clock alone decides.
    pub check: Option<QuorumCheck>,
    /// If set, the initial listing queues for a slot instead of failing, and calls this function periodically while it waits.
    pub on_queued: Option<Arc<dyn Fn() + Send + Sync>>,
    /// Ends the watch once it has no further event. Its token is then the latest position.
    pub until_idle: bool,
    /// Also reports a key when a losing sibling arrives or is removed.
    pub siblings: bool,
}

impl ServedWatch {
    /// Opens the watch.
    ///
    /// # Errors
    /// As [`Database::watch`].
    pub fn open(
        self,
        database: &Database,
        options: WatchOptions,
    ) -> Result<WatchStream, WatchError> {
        database.open_watch(options, self)
    }
}

impl std::fmt::Debug for QuorumCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QuorumCheck")
            .field("began", &self.began)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for ServedWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServedWatch")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}
