//! The frames with which a node in a large group chooses which blocks its peers send it, kinds 34 to 38. A node sends them only if both
//! `Hello` frames have the feature flag with value 128. Each is `[kind, database id, …]`.
//!
//! | Kind | Fields |
//! | --- | --- |
//! | 34 feed all, 35 feed own, 37 pull | none |
//! | 36 feed all but | `[author tag, …]`, ascending; a tag is the last 4 bytes of a public key |
//! | 38 report | `[writer, seq, …]` |

use std::collections::BTreeSet;

use crdt::ReplicaId;
use crdt::codec::cbor::{Reader, Writer};

use crate::codec::{Decoded, Field as _, Set, entries};
use crate::limits::replication::MAX_FRAME_ENTRIES;

pub(super) const KINDS: std::ops::RangeInclusive<u64> = 34..=38;
const AUTHORS: Set<&str> = Set("authors", MAX_FRAME_ENTRIES, "an author");

/// Abbreviates a node's identity. A collision only delays blocks until they are pulled.
pub(crate) type AuthorTag = [u8; 4];

/// The new blocks that a peer pushes to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Feed {
    /// Every block that the node does not acknowledge in time, and every block that a round finds missing.
    #[default]
    All,
    /// The blocks that the peer has written or imported.
    Own,
    /// The peer's own blocks, and the blocks of all other authors except the listed ones.
    AllBut(BTreeSet<AuthorTag>),
}

/// A request about one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpreadFrame {
    /// Sets the feed that this frame's sender wants to receive. Unless it asks for all blocks, that node delays its acknowledgements.
    Feed(Feed),
    /// Asks for all blocks that the next round finds missing.
    Pull,
    /// Asks for an acknowledgement now, and another as soon as each of these blocks is durable.
    Report(Vec<(ReplicaId, u64)>),
}

impl SpreadFrame {
    /// The kind, and the number of fields after the database id.
    pub(super) fn shape(&self) -> (u64, usize) {
        match self {
            Self::Feed(Feed::All) => (34, 0),
            Self::Feed(Feed::Own) => (35, 0),
            Self::Feed(Feed::AllBut(_)) => (36, 1),
            Self::Pull => (37, 0),
            Self::Report(_) => (38, 1),
        }
    }

    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Feed(Feed::AllBut(authors)) => 5 * authors.len(),
            Self::Report(blocks) => 26 * blocks.len(),
            Self::Feed(_) | Self::Pull => 0,
        }
    }

    pub(super) fn write(&self, out: &mut Writer) {
        match self {
            Self::Feed(Feed::AllBut(authors)) => AUTHORS.write(authors, out),
            Self::Report(blocks) => entries(MAX_FRAME_ENTRIES).write(blocks, out),
            Self::Feed(_) | Self::Pull => {}
        }
    }

    /// `kind` is one of [`KINDS`].
    pub(super) fn read(kind: u64, input: &mut Reader) -> Decoded<Self> {
        Ok(match kind {
            34 => Self::Feed(Feed::All),
            35 => Self::Feed(Feed::Own),
            36 => Self::Feed(Feed::AllBut(AUTHORS.read(input)?)),
            37 => Self::Pull,
            _ => Self::Report(entries(MAX_FRAME_ENTRIES).read(input)?),
        })
    }
}
