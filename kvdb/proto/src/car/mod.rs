//! CAR (v1) files, which carry a database's blocks between nodes without a connection.
//!
//! **The rule.** A file has each block after the blocks that it builds on, and its roots include its last block. An import can
//! therefore check a file in one pass with a version vector, and notices a file that was cut short anywhere.

mod export;
mod format;
mod import;
#[cfg(test)]
mod tests;

use std::io;

use crdt::{BlockError, DatabaseId, Dot, VersionVector};
use thiserror::Error;

use crate::PeerId;
use crate::engine::types::WriteError;
use crate::error::ReadError;
pub use export::{CarExport, find_block};
pub use format::{CarReader, car_header, push_section};
pub use import::CarImport;

/// Block bytes after which a step of an export or import ends.
const STEP_BYTES: usize = 1 << 20;
/// The maximum number of writers that one file may add to a copy. Each stays in its version vector forever.
const MAX_NEW_WRITERS: usize = 1 << 18;

/// Why an export or import failed. Only an [interrupted](Self::Interrupted) import has changed anything.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CarError {
    #[error("the file is not a CAR file of version 1 with kvdb's blocks: {cause} at byte {at}")]
    Malformed { at: u64, cause: &'static str },
    #[error("the file is truncated after {bytes} bytes; copy it again")]
    Truncated { bytes: u64 },
    #[error("the block at byte {at} does not match its CID, so the file is corrupt; copy it again")]
    Corrupt { at: u64 },
    #[error("the file has an invalid block: {0}")]
    Block(#[from] BlockError),
    #[error(
        "the file has blocks of another database, whose id is {0}; the name, the partitioning and the number of drops must be the same on both nodes"
    )]
    Foreign(DatabaseId),
    #[error("block {dot} is signed by {}, which may not write here, or was restricted when it wrote the block (see `kvdb subscribers`, or p2p.allow); if a node that may write has accepted it, bring its list of subscribers with `kvdb share NAME --peer ID`, or write any key there and export again", .author.map_or("an invalid key".to_owned(), |it| it.to_string()))]
    Author { dot: Dot, author: Option<PeerId> },
    #[error("the file and this node have different blocks with the dot {0}")]
    Fork(Dot),
    #[error(
        "the file does not connect to this node's copy; it builds on {count} block(s) that are neither here nor earlier in the file: {listed}; import the earlier files first, or export since this node's version"
    )]
    Missing { count: u64, listed: String },
    #[error("the file has more than {MAX_NEW_WRITERS} writers that are new to this node")]
    TooManyWriters,
    #[error(
        "only a standalone node imports blocks; a fleet member or edge replica takes keys and values with `kvdb import`"
    )]
    InFleet,
    #[error(
        "invalid version; expected dots separated by commas, as `kvdb dag version` prints them"
    )]
    Version,
    #[error(
        "block {0} is no longer in this node's history; connect the nodes, or carry the data directory of a new peer that has synced here; for later trips, raise history.min_age_seconds and history.max_mib"
    )]
    Compacted(Dot),
    #[error("cannot read the file: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("some blocks may be imported, so repeat the import; it stopped at: {0}")]
    Interrupted(Box<Self>),
}

/// A version as text: the last dot of each writer, separated by commas.
pub fn version_text(version: &VersionVector) -> String {
    let dots = version.iter().map(|(replica, seq)| Dot { replica, seq });
    let dots: Vec<_> = dots.map(|it| it.to_string()).collect();
    dots.join(",")
}

/// Reverses [`version_text`].
///
/// # Errors
/// An item is not a dot.
pub fn parse_version(text: &str) -> Result<VersionVector, CarError> {
    let entry = |item: &str| {
        let dot: Dot = item.parse().map_err(|_| CarError::Version)?;
        Ok((dot.replica, dot.seq))
    };
    text.trim().split_terminator(',').map(entry).collect()
}
