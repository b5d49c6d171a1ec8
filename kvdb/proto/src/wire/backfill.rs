//! The frames with which a new read-only subscriber fetches history, kinds 41 to 43. A node sends them only if both `Hello` frames have the
//! feature flag with value 256. Each is `[kind, database id, …]`.
//!
//! | Kind | Fields |
//! | --- | --- |
//! | 41 want | the receiver's floors: `[writer, seq, …]`. An empty list after blocks ends the backfill |
//! | 42 more | none |
//! | 43 blocks | list of up to 512 blocks, newest first: 256 KiB, or one larger block. An empty list ends the backfill |

use bytes::Bytes;
use crdt::ReplicaId;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::MAX_BLOCK_BYTES;

use crate::codec::{Blob, Decoded, Field as _, List, entries};
use crate::limits::replication::{MAX_BACKFILL_BLOCKS, MAX_BACKFILL_WRITERS};

pub(super) const KINDS: std::ops::RangeInclusive<u64> = 41..=BLOCKS_KIND;
pub(super) const BLOCKS_KIND: u64 = 43;
const BLOCKS: List<Blob> = List(
    "blocks",
    MAX_BACKFILL_BLOCKS,
    Blob("a block", MAX_BLOCK_BYTES),
);

/// A request for history, or its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackfillFrame {
    /// Asks for the blocks up to these floors that another subscriber lacks.
    Want(Vec<(ReplicaId, u64)>),
    /// Asks for the next blocks.
    More,
    /// The next blocks, newest first.
    Blocks(Vec<Bytes>),
}

impl BackfillFrame {
    /// The kind, and the number of fields after the database id.
    pub(super) fn shape(&self) -> (u64, usize) {
        match self {
            Self::Want(_) => (41, 1),
            Self::More => (42, 0),
            Self::Blocks(_) => (BLOCKS_KIND, 1),
        }
    }

    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Want(floors) => 26 * floors.len(),
            Self::More => 0,
            Self::Blocks(blocks) => blocks.iter().map(|it| it.len() + 5).sum(),
        }
    }

    pub(super) fn write(&self, out: &mut Writer) {
        match self {
            Self::Want(floors) => entries(MAX_BACKFILL_WRITERS).write(floors, out),
            Self::More => {}
            Self::Blocks(blocks) => BLOCKS.write(blocks, out),
        }
    }

    /// `kind` is one of [`KINDS`].
    pub(super) fn read(kind: u64, input: &mut Reader) -> Decoded<Self> {
        Ok(match kind {
            41 => Self::Want(entries(MAX_BACKFILL_WRITERS).read(input)?),
            42 => Self::More,
            _ => Self::Blocks(BLOCKS.read(input)?),
        })
    }
}
