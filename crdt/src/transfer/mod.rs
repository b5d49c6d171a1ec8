//! Transfers a replica's state instead of its blocks, whole or by comparing ranges.

pub(crate) mod mirror;
pub mod snapshot;

pub use snapshot::{Cursor, SnapshotHead, SnapshotId};
