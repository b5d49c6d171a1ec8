//! Sync frames: a `u32` big-endian length and a CBOR array `[kind, …]`.
//!
//! One stream per pair of peers, opened by the smaller peer id. Except in `hello` and `error`, the database id follows the kind.
//! Unknown kinds, unordered entries, a zero seq and a floor above its seq end the stream.
//!
//! | Kind | Fields |
//! | --- | --- |
//! | 0 hello | version (1), features (bits: 1 reads format version 2, 2 offers standby, 4 wants it, 8 reads the frames of `catch_up`, 16 paces acknowledgements, 32 reads `packed` blocks, 64 reads blocks of version 3, 128 reads the frames of `spread` and needs no gossipsub, 256 is retired, with the kinds 41 to 43, 512 takes chosen blocks from their proposal, 1024 takes a rebase in one frame, also beyond the credit, 2048 reads kind 9), largest frame, credit |
//! | 1 open, 2 close, 7 dropped | none; `close` is echoed unless two cross |
//! | 3 have | 0 request or 1 response, VV hash, entry count, heads hash, digest (all ones if the sender omits values) |
//! | 4 have list | `[writer, seq, floor, …]` (up to 2,048 entries), last-part flag |
//! | 5 blocks | list of 1 to 4,096 blocks in merge order: 64 KiB, one larger block, or the blocks of one rebase |
//! | 6 ack | bytes consumed in this session, changed durable entries `[writer, seq, …]` |
//! | 8 error | code (1 version, 2 protocol, 3 limit), up to 512 bytes of text as a byte string |
//! | 9 wanted | 0 if the sender awaits its first copy, 1 if it has that, or else 2 + the Unix ms from which it takes blocks as one; a subscriber sends it when it changes, and before each `have` unless it is 1 |
//! | 16 want | none, or to resume: boot id, view, chunks received, cursor |
//! | 17 head | next chunk (0 for a different snapshot), head |
//! | 18 chunk | boot id, view, number from 0, next cursor (empty at the end), chunk hash, chunk (about 256 KiB) |
//! | 19 taken | boot id, view, next chunk; the window is 8 chunks |
//! | 20 end | boot id, view, result (0 joined, 1 unwanted, 2 busy, 3 unable) |
//! | 21 ask | number, exclusive start key (empty for none), end key |
//! | 22 parts | number, VV hash, up to 64 of `[last key, count, digest, …]`, key reached (empty at the end) |
//! | 23 refused | number, 0 busy or 1 unable |
//!
//! Kinds 16 to 19 transfer a whole snapshot, to or from a peer without feature 8. Kind 20 also releases the view of a pass.
//!
//! Heads, cursors and chunks are CBOR inside byte strings. A head is `[boot id, view, clock, digest, keys, VV entries, heads]`. A
//! cursor is `[part]`, `[part, after]`, `[1, writer, seq]` or, within a row, `[4, key, writer, seq]`. A chunk is `[part, [item, …]]`,
//! with parts and items ascending:
//!
//! | Part | Item |
//! | --- | --- |
//! | 0 VV | `[public key, nonce, seq]`, by writer id |
//! | 1 heads | `[writer, seq, hash, stamp]` |
//! | 2 requests | `[id, writer, seq, stamp, [op index, …]]` |
//! | 3 rows | `[key, writer, seq, stamp, expiry or 0, checksum, value, generation if touched]` per sibling, winner first |

use bytes::Bytes;
use crdt::limits::{MAX_BLOCK_BYTES, MAX_CHUNK_BYTES};
use crdt::{DatabaseId, Digest, ReplicaId};

use super::WireError;
use super::ranges::RangeFrame::{self, Ask, Parts, Refused};
use super::ranges::{PARTS, REFUSAL, SPAN};
use super::snapshot::END_REASON;
use super::snapshot::SnapshotFrame::{self, Chunk, End, Head, Taken, Want};
use crate::access::groups::WantedBlocks;
use crate::codec::{
    self, Blob, List, Messages as _, OneOf, Standard, Valid, encodings, invalid, messages, records,
};
use crate::limits::replication::{
    MAX_ERROR_TEXT_BYTES, MAX_FRAME_BLOCKS, MAX_FRAME_BYTES, MAX_FRAME_ENTRIES,
    MAX_SNAPSHOT_HEAD_BYTES,
};

/// The version of the sync protocol that this node speaks.
pub const PROTOCOL_VERSION: u64 = 1;

const HELLO: u64 = 0;

/// The first frame of each side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version. If it differs from this node's, the other fields are not decoded and are zero.
    pub version: u64,
    /// Flags of optional features, listed in the documentation of the `frame` module. Bit 0: the sender reads format version 2.
    pub features: u64,
    /// The largest frame that the sender accepts.
    pub max_frame_bytes: u64,
    /// The bytes of blocks per database that may be in flight to the sender.
    pub credit_bytes: u64,
}

/// Whether a `Have` frame is a request or a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HaveKind {
    /// A request for the receiver's summary.
    Question,
    /// The response, with the responder's summary.
    Answer,
}

/// A point-in-time summary of the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Hash of the version vector.
    pub vv_hash: [u8; 32],
    /// The number of entries in the version vector.
    pub count: u64,
    /// Hash of the heads.
    pub heads_hash: [u8; 32],
    /// The state digest.
    pub digest: Digest,
}

/// One writer's entry in a `HaveList`: how far its blocks are merged, and how far they have been discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HaveEntry {
    /// The writer id.
    pub replica: ReplicaId,
    /// The highest merged seq.
    pub seq: u64,
    /// The seq up to which the sender keeps no blocks; 0 when it keeps all.
    pub floor: u64,
}

/// The category of an error frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorCode {
    /// The receiver of this frame speaks another version.
    Version,
    /// The receiver of this frame broke the protocol.
    Protocol,
    /// The nodes' limits are incompatible.
    Limit,
    /// A code of a later version.
    Other(u64),
}

/// One frame of the sync protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Version and limits.
    Hello(Hello),
    /// The sender has this database open.
    Open(DatabaseId),
    /// The sender closed this database.
    Close(DatabaseId),
    /// A point-in-time summary of the replica.
    Have {
        /// The database.
        database: DatabaseId,
        /// Request or response.
        kind: HaveKind,
        /// The summary of the sender's replica.
        summary: Summary,
    },
    /// A part of the sender's version vector.
    HaveList {
        /// The database.
        database: DatabaseId,
        /// Entries, ascending.
        entries: Vec<HaveEntry>,
        /// Whether this is the last part.
        last: bool,
    },
    /// What the sender, a subscriber, may get as blocks.
    Wanted(DatabaseId, WantedBlocks),
    /// Blocks that the receiver lacks.
    Blocks {
        /// The database.
        database: DatabaseId,
        /// The blocks' bytes.
        blocks: Vec<Bytes>,
    },
    /// Acknowledges received blocks.
    Ack {
        /// The database.
        database: DatabaseId,
        /// Total bytes of blocks processed in this session; returns that much credit.
        consumed: u64,
        /// Entries of the durable version vector that changed; they replace what was known of them.
        durable: Vec<(ReplicaId, u64)>,
    },
    /// The sender knows that this database was dropped.
    Dropped(DatabaseId),
    /// A part of a snapshot's transfer.
    Snapshot(DatabaseId, SnapshotFrame),
    /// A part of a comparison by ranges.
    Ranges(DatabaseId, RangeFrame),
    /// The reason for closing the stream.
    Error {
        /// The kind of error.
        code: ErrorCode,
        /// A description for the receiver's log.
        text: String,
    },
}

/// The length header of a body.
///
/// # Errors
/// When a body of this length may not be sent.
pub fn header(body: &[u8]) -> Result<[u8; 4], WireError> {
    let error = WireError::FrameLength {
        bytes: body.len() as u64,
    };
    let len = u32::try_from(body.len()).map_err(|_| error)?.to_be_bytes();
    frame_len(len)?;
    Ok(len)
}

/// The body's length from its header.
///
/// # Errors
/// When no frame may have this length.
pub fn frame_len(header: [u8; 4]) -> Result<usize, WireError> {
    let bytes = u64::from(u32::from_be_bytes(header));
    match usize::try_from(bytes) {
        Ok(len) if (1..=MAX_FRAME_BYTES).contains(&len) => Ok(len),
        _ => Err(WireError::FrameLength { bytes }),
    }
}

impl Frame {
    /// The body without the length.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(self.size_hint())
    }

    /// Reads a body. The blocks in it are not verified.
    ///
    /// # Errors
    /// The body is not a valid frame of this protocol version.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut input, _, kind) = codec::open(body.clone())?;
        if kind == HELLO
            && let version = input.uint("a version")?
            && version != PROTOCOL_VERSION
        {
            // Other versions may define the remaining fields differently.
            return Ok(Self::Hello(Hello {
                version,
                features: 0,
                max_frame_bytes: 0,
                credit_bytes: 0,
            }));
        }
        match Self::from_bytes(body)? {
            Self::Ranges(_, frame) if frame.exceeds_its_end() => {
                Err(invalid("the end of the parts"))
            }
            frame => Ok(frame),
        }
    }

    /// About how many bytes the frame takes.
    #[must_use]
    pub fn size_hint(&self) -> usize {
        160 + match self {
            Self::Blocks { blocks, .. } => blocks.iter().map(|block| block.len() + 5).sum(),
            Self::HaveList { entries, .. } => entries.len() * 35,
            Self::Ack { durable, .. } => durable.len() * 26,
            Self::Snapshot(_, frame) => frame.size_hint(),
            Self::Ranges(_, frame) => frame.size_hint(),
            Self::Error { text, .. } => text.len(),
            _ => 0,
        }
    }
}

messages! { Frame:
    0 (Self::Hello(hello)) [hello]
    1 (Self::Open(database)) [database]
    2 (Self::Close(database)) [database]
    3 (Self::Have { database, kind, summary })
        [database, kind: OneOf("a have kind", &[HaveKind::Question, HaveKind::Answer]), summary]
    4 (Self::HaveList { database, entries, last }) [database, entries: HAVES, last: "a last flag"]
    5 (Self::Blocks { database, blocks })
        [database, blocks: Valid("the number of blocks", BLOCKS, |it: &Vec<_>| !it.is_empty())]
    6 (Self::Ack { database, consumed, durable })
        [database, consumed: "consumed bytes", durable: codec::entries(MAX_FRAME_ENTRIES)]
    7 (Self::Dropped(database)) [database]
    8 (Self::Error { code, text }) [code, text: Blob("an error text", MAX_ERROR_TEXT_BYTES)]
    9 (Self::Wanted(database, wanted)) [database, wanted]
    16 (Self::Snapshot(database, Want(None))) [database]
    16 (Self::Snapshot(database, Want(Some(resume)))) [database, resume]
    17 (Self::Snapshot(database, Head { index, head }))
        [database, index: "a chunk", head: Blob("a head", MAX_SNAPSHOT_HEAD_BYTES)]
    18 (Self::Snapshot(database, Chunk { name, hash, bytes }))
        [database, name, hash: "a hash", bytes: Blob("a chunk", MAX_CHUNK_BYTES)]
    19 (Self::Snapshot(database, Taken { id, index })) [database, id, index: "a chunk"]
    20 (Self::Snapshot(database, End { id, reason })) [database, id, reason: END_REASON]
    21 (Self::Ranges(database, Ask { number, span })) [database, number: "a number", span: SPAN]
    22 (Self::Ranges(database, Parts { number, vv_hash, parts, through }))
        [database, number: "a number", vv_hash: "a hash", parts: PARTS, through: "a key"]
    23 (Self::Ranges(database, Refused { number, reason }))
        [database, number: "a number", reason: REFUSAL]
}

records! {
    Hello [version: "a version", features: "features", max_frame_bytes: "a size", credit_bytes: "a credit"];
    Summary [vv_hash: "a hash", count: "a number of entries", heads_hash: "a hash", digest: "a digest"];
    HaveEntry [replica: "a replica", seq: "a seq", floor: "a floor"];
}

encodings! { |self, value, out, input|
    Standard => ErrorCode, 1,
        out.uint(match value {
            ErrorCode::Version => 1,
            ErrorCode::Protocol => 2,
            ErrorCode::Limit => 3,
            ErrorCode::Other(number) => *number,
        }),
        match input.uint("an error code")? {
            1 => ErrorCode::Version,
            2 => ErrorCode::Protocol,
            3 => ErrorCode::Limit,
            other => ErrorCode::Other(other),
        };
    Standard => WantedBlocks, 1,
        out.uint(value.encode()),
        WantedBlocks::decode(input.uint("the wanted blocks")?);
}

const BLOCKS: List<Blob> = List("blocks", MAX_FRAME_BLOCKS, Blob("a block", MAX_BLOCK_BYTES));
const HAVE_LIST: List<Standard> = List("entries", MAX_FRAME_ENTRIES, Standard);
const HAVES: Valid<List<Standard>, Vec<HaveEntry>> = Valid("an entry", HAVE_LIST, |all| {
    let is_valid = |entry: &HaveEntry| entry.seq > 0 && entry.floor <= entry.seq;
    all.is_sorted_by(|a, b| a.replica < b.replica) && all.iter().all(is_valid)
});

#[cfg(test)]
mod tests;
