//! Format limits: constants of format version 1, the same on every node, and part of block validity.

/// Longest key in normal form, in bytes.
pub const MAX_KEY_BYTES: usize = 1024;
/// Longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;
/// Longest encoded block, in bytes.
pub const MAX_BLOCK_BYTES: usize = 4 << 20;
/// Maximum number of ops in a block.
pub const MAX_BLOCK_OPS: usize = 16_384;
/// Maximum number of parents of a block.
pub const MAX_BLOCK_PARENTS: usize = 64;
/// Maximum number of dots that an op supersedes.
pub const MAX_OP_SUPERSEDED: usize = 4_096;
/// Maximum number of siblings per writer and key. Each sibling adds to the cost of every write to that key.
pub const MAX_WRITER_SIBLINGS: usize = 64;
/// Maximum number of request ids in a block.
pub const MAX_BLOCK_REQUESTS: usize = 4_096;
/// Largest integer that a block may hold; larger ones are malformed.
pub const MAX_UINT: u64 = i64::MAX as u64;
/// Longest database name, in bytes.
pub const MAX_DATABASE_NAME_BYTES: usize = 128;

/// How far remote stamps may advance local stamps beyond the wall clock, in milliseconds.
pub const MAX_CLOCK_DRIFT_MS: u64 = 60_000;

/// Minimum interval between nonce changes caused by remote blocks that reference this writer, in milliseconds.
pub const MIN_NAMED_NONCE_GAP_MS: u64 = 60_000;

/// Two commits with the same request id count as one retried request if their stamps are at most this many milliseconds apart.
/// Shorter than any node's retention of request outcomes.
pub const REPEATED_WITHIN_MS: u64 = 3_600_000;

/// Maximum number of blocks waiting for dependencies, per replica.
pub const MAX_PENDING_BLOCKS: usize = 4_096;
/// Maximum total size of blocks waiting for dependencies, per replica.
pub const MAX_PENDING_BYTES: usize = 16 << 20;
/// The part of the pending pool, in percent, that one sender may fill.
pub const MAX_PENDING_SHARE_PERCENT: usize = 50;
/// Up to this many heads are kept in one record; above it each has its own.
pub const MAX_PACKED_HEADS: usize = 64;

/// Target size of a snapshot chunk, exceeded only by a single larger item.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of a snapshot chunk: the largest value with its key and envelope.
pub const MAX_CHUNK_BYTES: usize = MAX_VALUE_BYTES + (4 << 10);
/// Maximum number of items in a snapshot chunk.
pub const MAX_CHUNK_ITEMS: usize = 16_384;
/// Maximum number of writers, and so of heads, in a snapshot. Each takes about 200 bytes of memory during a join.
pub const MAX_SNAPSHOT_REPLICAS: u64 = 1 << 22;
/// Maximum number of rows per join step. Other snapshot items also count, a chunk at a time.
pub const MAX_JOIN_ROWS: usize = 2_048;
/// Approximate bytes of values moved per join step.
pub const MAX_JOIN_BYTES: usize = 1 << 20;
/// Approximate bytes of concurrently merged blocks that one join step catches up with. It exceeds
/// what one engine turn merges, so the join gains on new writes.
pub const MAX_CATCH_UP_BYTES: usize = 16 << 20;
/// Maximum size of a value stored inline in a row, for every store. A snapshot join passes larger values separately, which bounds
/// the memory of rows with many siblings.
pub const MAX_ROW_VALUE_BYTES: usize = 512;
/// Maximum number of block conflicts listed per database. Further conflicts are not recorded until some are cleared.
pub const MAX_CONFLICTS: usize = 256;
