//! What members of a fleet tell each other, without the rest of hoarder. Of kvdb some types only are needed; RocksDB and
//! libp2p are not built here.
#[path = "../../../hoarder/src/barrier.rs"]
pub mod barrier;
#[path = "../../../kvdb/src/watch/cursor.rs"]
mod cursor;
#[path = "../../../kvdb/src/watch/event.rs"]
mod event;
#[path = "../../../hoarder/src/limits.rs"]
mod fleet_limits;
#[path = "../../../hoarder/src/ids.rs"]
mod ids;
#[path = "../../../kvdb/src/limits.rs"]
mod kvdb_limits;
#[path = "../../../kvdb/src/list/options.rs"]
mod list;
#[path = "../../../kvdb/src/pattern.rs"]
pub mod pattern;
#[path = "../../../kvdb/src/engine/port.rs"]
mod port;
#[path = "../../../hoarder/src/recovery/offer.rs"]
pub mod recovery;
#[path = "../../../hoarder/src/registry.rs"]
pub mod registry;
#[path = "../../../kvdb/src/watch/token.rs"]
mod token;
#[path = "../../../hoarder/src/wire/mod.rs"]
pub mod wire;

pub use crdt::WriteRefusal;
pub use cursor::WatchCursor;
pub use event::{WatchChange, WatchEvent, WatchFrom, WatchOptions, WatchPut};
pub use ids::{Epoch, Moment, StoreId};
pub use libp2p_identity::PeerId;
pub use list::{Entry, ListItem, ListOptions};
pub use pattern::Patterns;
pub use port::WriteError;
pub use token::{Position, VvSum, WatchToken, WatchTokenError};

/// The cursor's store errors; kvdb's own type needs RocksDB, and the parsers never produce one.
pub mod error {
    pub type ReadError = String;

    pub fn read_error(error: &impl std::error::Error) -> ReadError {
        error.to_string()
    }
}

/// Those of both crates.
pub mod limits {
    pub use super::fleet_limits::*;
    pub use super::kvdb_limits::{
        MAX_CURSOR_WRITERS, MAX_PATTERN_BYTES, MAX_PATTERN_MEMORY, MAX_PATTERNS,
        MAX_WATCH_VALUE_BYTES, WATCH_CURSOR_WINDOW,
    };
}
