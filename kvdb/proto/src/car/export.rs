//! Reads retained blocks from the log in bounded steps. Each step may use a newer view, so a slow reader pins no snapshot.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::{BlockHash, Dot, StoredBlock, VersionVector, View};

use super::{CarError, STEP_BYTES, push_section};
use crate::error::ReadError;
use crate::error::read_error;

/// Log entries that one step reads.
const STEP_ENTRIES: u16 = 1_024;

/// The export of one database or partition, as of its start.
#[derive(Debug)]
pub struct CarExport {
    /// The blocks that were left out or have been written.
    done: VersionVector,
    /// The last block to write of each writer.
    last: VersionVector,
    revision: u64,
    /// The heads among the blocks, and the last block.
    pub roots: BTreeSet<BlockHash>,
    /// Whether requested blocks are left out because they are no longer retained.
    pub is_compacted: bool,
}

impl CarExport {
    /// Selects the blocks that a version lacks, or else all retained ones.
    ///
    /// # Errors
    /// A block after the version is no longer retained, or the store cannot be read.
    pub fn begin(view: &impl View, since: Option<&VersionVector>) -> Result<Self, CarError> {
        let state = view.state().map_err(|error| read_error(&error))?;
        let done = since.unwrap_or(&state.floors).clone();
        if let Some(dot) = state.floors.first_beyond(&done) {
            return Err(CarError::Compacted(dot));
        }
        let last = state.merged().beyond(&done);
        let mut roots = BTreeSet::new();
        let mut end = None;
        for (replica, seq) in last.iter() {
            let dot = Dot { replica, seq };
            let block = retained(view, dot)?;
            roots.extend(state.heads.get(&dot).map(|it| it.hash));
            end = end.max(Some((block.revision, block.hash)));
        }
        // The last block must be a root, but may not be a head: after a snapshot, its children may not be retained.
        roots.extend(end.map(|(_, hash)| hash));
        Ok(Self {
            done,
            last,
            revision: 1,
            roots,
            is_compacted: since.is_none() && !state.floors.is_empty(),
        })
    }

    /// The next sections, which may be none; `None` at the end.
    ///
    /// # Errors
    /// A block was discarded since the start, or the store cannot be read.
    pub fn step(&mut self, view: &impl View) -> Result<Option<Vec<u8>>, CarError> {
        let Some(wanted) = self.last.first_beyond(&self.done) else {
            return Ok(None);
        };
        let start = self.revision;
        let mut out = Vec::new();
        for entry in view.log(start).take(STEP_ENTRIES.into()) {
            let entry = entry.map_err(|error| read_error(&error))?;
            let dot = entry.dot;
            let seq = self.done.get(&entry.dot.replica) + 1;
            self.revision = entry.revision + 1;
            if dot.seq < seq || !self.last.covers(&dot) {
                continue;
            }
            if dot.seq > seq {
                return Err(CarError::Compacted(Dot { seq, ..dot }));
            }
            let block = retained(view, dot)?;
            push_section(&mut out, block.hash, &block.bytes);
            self.done.raise(dot.replica, seq);
            if out.len() >= STEP_BYTES {
                break;
            }
        }
        if self.revision == start {
            return Err(CarError::Compacted(wanted));
        }
        Ok(Some(out))
    }
}

fn retained(view: &impl View, dot: Dot) -> Result<StoredBlock, CarError> {
    let block = view.block(&dot).map_err(|error| read_error(&error))?;
    block.ok_or(CarError::Compacted(dot))
}

/// Searches part of the log backwards from revision `last`, since blocks have no index by address. Returns the block, or else
/// moves `last` to the revision to continue from, which is zero at the end.
///
/// # Errors
/// The store cannot be read.
pub fn find_block(
    view: &impl View,
    hash: BlockHash,
    last: &mut u64,
) -> Result<Option<Bytes>, ReadError> {
    let end = *last;
    let next = last.saturating_sub(STEP_ENTRIES.into());
    let entries: Result<Vec<_>, _> = view.log(next + 1).take(STEP_ENTRIES.into()).collect();
    let entries = entries.map_err(|error| read_error(&error))?;
    let is_above_floor = entries.first().is_some_and(|it| it.revision == next + 1);
    *last = if is_above_floor { next } else { 0 };
    for entry in entries.iter().rev().filter(|it| it.revision <= end) {
        let found = view.block_hash(&entry.dot);
        if found.map_err(|error| read_error(&error))? == Some(hash) {
            let block = view.block(&entry.dot).map_err(|error| read_error(&error))?;
            return Ok(block.map(|it| crdt::internal::links::split(&it.bytes).0));
        }
    }
    Ok(None)
}
