//! Watches: events for keys under a prefix whose winning value, as returned by `get`, has changed.
//!
//! The engine keeps a bounded buffer of changed keys per watched database ([`Recent`]) and no per-watcher state. A
//! [`Watcher`] tracks a log position, falls back to the log when it is behind the buffer, and reads values from the store
//! when it emits events. A slow or stalled reader therefore delays neither writers nor other readers.
//!
//! ```no_run
//! # async fn run(db: kvdb::Database) -> Result<(), Box<dyn std::error::Error>> {
//! use futures::StreamExt as _;
//! use kvdb::{Prefix, WatchChange, WatchFrom, WatchOptions};
//! let mut watch = db.watch(WatchOptions::new(Prefix::parse("/rack")?).from(WatchFrom::List))?;
//! while let Some(event) = watch.next().await {
//!     match event?.change {
//!         WatchChange::Put(put) => println!("{} is {} bytes", put.key, put.len),
//!         WatchChange::Deleted(key) => println!("{key} is gone"),
//!         WatchChange::Listed => println!("that was all; from here on changes"),
//!         WatchChange::Reset => println!("changes were missed: forget everything, and watch from the list again"),
//!     }
//! }
//! # Ok(())
//! # }
//! ```

mod cursor;
mod event;
mod follower;
mod machine;
mod portable;
mod recent;
mod stream;
#[cfg(test)]
mod tests;
mod token;

use thiserror::Error;

pub use cursor::WatchCursor;
pub use event::{WatchChange, WatchEvent, WatchFrom, WatchOptions, WatchPut};
pub use follower::Follower;
pub use machine::Watcher;
pub use portable::WatchCursors;
pub use recent::Recent;
pub use stream::WatchStream;
pub use token::{Position, VvSum, WatchToken, WatchTokenError};

use crate::error::ReadError;
use crate::limits::MAX_WATCHERS;

/// Why a watch could not begin, or ended.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The token predates the retained log or belongs to another replica. Restart the watch with a listing.
    #[error("the log does not reach back to {token}; list again")]
    TooOld {
        /// The token.
        token: WatchToken,
    },
    /// Too many watchers are open.
    #[error("the limit of {MAX_WATCHERS} open watchers is reached; try again later")]
    TooManyWatchers {
        /// The limit.
        limit: usize,
    },
    /// The database was closed, or could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
}
