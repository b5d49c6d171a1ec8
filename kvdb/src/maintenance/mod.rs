//! Background and on-demand jobs on a node's data directories.

pub mod backup;
pub(crate) mod cleanup;
pub(crate) mod compaction;
pub(crate) mod peer_addresses;
pub(crate) mod peer_progress;
pub(crate) mod removal;
pub(crate) mod reopen;
