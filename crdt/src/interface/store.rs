//! The storage interface: the reads that merging needs and the write sets that it produces.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::data::block::{Block, BlockHash, Expiry, RequestId};
use crate::data::clock::{Stamp, WallTime};
use crate::data::database::DatabaseId;
use crate::data::dot::{Author, Dot, ReplicaId, VersionVector};
use crate::data::heads::{Heads, HeadsChange};
use crate::data::key::{Key, KeyRange};
use crate::data::row::{Digest, Row, Sibling};

/// The order of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Ascending by key bytes.
    Ascending,
    /// Descending by key bytes.
    Descending,
}

/// Which part of a row a scan reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Projection {
    /// The whole row record, without separately stored large values.
    Rows,
    /// No values: the siblings' `value` is `None`.
    Keys,
}

/// A block as the store keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBlock {
    /// The revision of the log at which it was merged.
    pub revision: u64,
    /// Its address.
    pub hash: BlockHash,
    /// Its bytes.
    pub bytes: Bytes,
}

/// An entry of the change log: which block was merged at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEntry {
    /// The revision.
    pub revision: u64,
    /// The block's dot.
    pub dot: Dot,
    /// The length of its bytes.
    pub bytes: u32,
}

impl LogEntry {
    /// The entry for a snapshot switch, which has no block.
    #[must_use]
    pub fn switch(revision: u64) -> Self {
        Self {
            revision,
            dot: Dot {
                replica: ReplicaId([0; 16]),
                seq: 0,
            },
            bytes: 0,
        }
    }

    /// Whether the entry records a merged block. Otherwise a snapshot replaced all rows, and log readers must list again.
    #[must_use]
    pub fn names_block(&self) -> bool {
        self.dot.seq > 0
    }
}

/// Reads of one database, all from one consistent snapshot.
///
/// An error is never turned into "absent" or "end".
pub trait View {
    /// The error type of reads.
    type Error: std::error::Error + Send + Sync + 'static;

    /// The row at a key; empty if the key is absent.
    ///
    /// # Errors
    /// When the store cannot read.
    fn row(&self, key: &Key) -> Result<Row, Self::Error>;

    /// The row at each key, in order. Stores override this with a batched lookup.
    ///
    /// # Errors
    /// The store cannot read one of the rows.
    fn rows_at(&self, keys: &[&Key]) -> Result<Vec<Row>, Self::Error> {
        keys.iter().map(|key| self.row(key)).collect()
    }

    /// The value of a sibling that the store keeps apart from its row; `None` when there is none.
    ///
    /// # Errors
    /// When the store cannot read.
    fn value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, Self::Error>;

    /// Whether an error means corrupt data, which the store has recorded and no further read would return.
    #[doc(hidden)]
    fn is_corruption(_error: &Self::Error) -> bool {
        false
    }

    /// The rows in a range, in order, one at a time. Ends after the first error.
    fn scan(
        &self,
        range: KeyRange,
        order: Order,
        projection: Projection,
    ) -> impl Iterator<Item = Result<(Key, Row), Self::Error>>;

    /// The distinct (expiry, key) pairs of siblings that expire at or before `until`, ascending. Ends after the first error.
    fn expired(&self, until: WallTime) -> impl Iterator<Item = Result<(Expiry, Key), Self::Error>>;

    /// The pairs of [`View::expired`] at or after `(time, key)`, without an upper bound. Stores override this with a seek.
    fn expiring_from(
        &self,
        time: WallTime,
        key: Option<Key>,
    ) -> impl Iterator<Item = Result<(Expiry, Key), Self::Error>> {
        self.expired(WallTime(u64::MAX)).skip_while(move |entry| {
            matches!(entry, Ok((expiry, at)) if (expiry.unix_ms(), Some(at)) < (time.0, key.as_ref()))
        })
    }

    /// The address of a block that is still kept.
    ///
    /// # Errors
    /// When the store cannot read.
    fn block_hash(&self, dot: &Dot) -> Result<Option<BlockHash>, Self::Error>;

    /// A block that is still kept.
    ///
    /// # Errors
    /// When the store cannot read.
    fn block(&self, dot: &Dot) -> Result<Option<StoredBlock>, Self::Error>;

    /// The log entries from a revision on, ascending, excluding those discarded up to [`Meta::log_floor`]. Ends after the first
    /// error.
    fn log(&self, from: u64) -> impl Iterator<Item = Result<LogEntry, Self::Error>>;

    /// The replica's state as of the last commit.
    ///
    /// # Errors
    /// When the store cannot read.
    fn state(&self) -> Result<ReplicaState, Self::Error>;

    /// A request's outcome, if the store still retains it.
    ///
    /// # Errors
    /// When the store cannot read.
    fn request(&self, request: &RequestId) -> Result<Option<RequestRecord>, Self::Error>;

    /// The request outcomes after an id, ascending. Ends after the first error.
    fn requests(
        &self,
        after: Option<RequestId>,
    ) -> impl Iterator<Item = Result<(RequestId, RequestRecord), Self::Error>>;

    /// The snapshot that is being received, or received and not switched to.
    ///
    /// # Errors
    /// When the store cannot read.
    fn staged(&self) -> Result<Option<Staged>, Self::Error>;

    /// A staged chunk: the cursor after it (empty for the last chunk) and its bytes.
    ///
    /// # Errors
    /// When the store cannot read.
    fn staged_chunk(&self, index: u64) -> Result<Option<(Bytes, Bytes)>, Self::Error>;

    /// A row from the sealed output of a join, without separately stored values.
    ///
    /// # Errors
    /// When the store cannot read.
    fn built(&self, key: &Key) -> Result<Row, Self::Error>;

    /// A separately stored value of a [built](Self::built) row. The default finds only those that the live row has too.
    ///
    /// # Errors
    /// When the store cannot read.
    fn built_value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, Self::Error> {
        self.value(key, dot)
    }

    /// The requests that the store keeps, the oldest stamps first. Ends after the first error.
    fn oldest_requests(&self) -> impl Iterator<Item = Result<(Stamp, RequestId), Self::Error>>;

    /// [`Self::oldest_requests`] from a stamp on. Stores override this with a seek.
    #[doc(hidden)]
    fn requests_since(
        &self,
        stamp: Stamp,
    ) -> impl Iterator<Item = Result<(Stamp, RequestId), Self::Error>> {
        (self.oldest_requests()).skip_while(move |request| {
            request
                .as_ref()
                .is_ok_and(|(recorded, _)| *recorded < stamp)
        })
    }

    /// The records of [`Store::write_mirror`] in a range, ascending. Ends after the first error.
    #[doc(hidden)]
    fn mirror_records(
        &self,
        _range: Range<Bytes>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), Self::Error>> {
        std::iter::empty()
    }

    /// One record of [`Store::write_mirror`].
    #[doc(hidden)]
    fn mirror_record(&self, _key: &[u8]) -> Result<Option<Bytes>, Self::Error> {
        Ok(None)
    }
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestRecord {
    /// The block that applied the request.
    pub dot: Dot,
    /// The indexes of the request's ops in the block, ascending.
    pub ops: Vec<u32>,
    /// That block's stamp.
    pub stamp: Stamp,
}

/// A version vector entry and its author.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VvEntry {
    /// The highest merged seq.
    pub seq: u64,
    /// The author, kept so that the replica id can be checked.
    pub author: Author,
}

/// A replica's state other than rows, blocks and the log. It is small and stays in memory while the database is open.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaState {
    /// The version vector with its authors.
    pub vv: BTreeMap<ReplicaId, VvEntry>,
    /// Blocks that no other merged block has as a parent.
    pub heads: Heads,
    /// For each replica, the seq up to which blocks have been discarded. The log has all later blocks.
    pub floors: VersionVector,
    /// Clock, digest and counters.
    pub meta: Meta,
}

impl ReplicaState {
    /// The merged set, without its authors.
    #[doc(hidden)]
    pub fn merged(&self) -> VersionVector {
        seqs(&self.vv)
    }
}

pub(crate) fn seqs(entries: &BTreeMap<ReplicaId, VvEntry>) -> VersionVector {
    entries.iter().map(|(id, entry)| (*id, entry.seq)).collect()
}

/// The metadata that changes with every commit, stored in one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Meta {
    /// The latest stamp issued or observed.
    pub clock: Stamp,
    /// The sum of all checks.
    pub digest: Digest,
    /// The revision of the last log entry; 0 when there is none.
    pub revision: u64,
    /// The number of keys with at least one sibling, including expired ones. The reserved key is
    /// not counted.
    pub keys: u64,
    /// The revision up to which the log and its blocks have been discarded.
    pub log_floor: u64,
    /// Bytes of the blocks that are kept.
    pub history_bytes: u64,
    /// The number of requests whose outcomes are kept.
    pub requests: u64,
}

/// A row to write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowWrite {
    /// The key.
    pub key: Key,
    /// The whole new row; delete the record when it is empty. A sibling without a value is one whose value the store
    /// already keeps apart.
    pub row: Row,
    /// The stored siblings that this write removes, or whose expiry it changes. The latter are still in `row` and keep their values.
    pub dropped: Vec<Dropped>,
}

impl RowWrite {
    /// Replaces the `stored` siblings of a key with `row`.
    pub(crate) fn replacing(key: Key, mut stored: Vec<Dropped>, row: Row) -> Self {
        let stays = |old: &Dropped| row.siblings().iter().any(|it| Dropped::of(it) == *old);
        stored.retain(|old| !stays(old));
        Self {
            key,
            row,
            dropped: stored,
        }
    }

    /// The stored siblings that are gone.
    pub fn removed(&self) -> impl Iterator<Item = &Dropped> {
        let stays = |dot: Dot| self.row.generation(&dot) > 0;
        self.dropped.iter().filter(move |it| !stays(it.dot))
    }
}

/// A sibling to remove from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dropped {
    /// Its dot.
    pub dot: Dot,
    /// The length of its value.
    pub len: u32,
    /// When it was to expire.
    pub expiry: Option<Expiry>,
}

impl Dropped {
    /// Describes the removal of a sibling.
    #[must_use]
    pub fn of(sibling: &Sibling) -> Self {
        Self {
            dot: sibling.dot,
            len: sibling.len,
            expiry: sibling.expiry,
        }
    }
}

/// A prefix of the history to discard. Rows are unaffected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Truncation {
    /// Log entries to drop with their blocks: the first ones of the log, ascending, without a gap.
    pub entries: Vec<LogEntry>,
    /// The floors that advance. They are written in the same batch, so readers never find a block missing above a floor.
    pub floors: Vec<(ReplicaId, u64)>,
}

/// How far a snapshot has been received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staged {
    /// The snapshot header.
    pub head: Bytes,
    /// The number of consecutive chunks staged.
    pub chunks: u64,
    /// The cursor after the staged chunks; `None` before the first chunk and empty after the last.
    pub next: Option<Bytes>,
}

impl Staged {
    /// Whether all chunks are staged.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.next.as_ref().is_some_and(Bytes::is_empty)
    }
}

/// A storage operation that stages or joins a snapshot. Operations in a write set are applied in order.
///
/// Staging is as durable as any other write. Built rows need not be durable or part of the atomic batch: they are invisible until
/// [`SnapshotWrite::Switch`], which is part of it, and are rebuilt after a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotWrite {
    /// Discards the staged chunks and built rows.
    Discard,
    /// Starts staging a snapshot, discarding earlier chunks and built rows.
    Begin {
        /// The snapshot header.
        head: Bytes,
    },
    /// The next chunk.
    Chunk {
        /// Its number, from 0.
        index: u64,
        /// The cursor after the chunk; empty for the last one.
        next: Bytes,
        /// The chunk.
        bytes: Bytes,
    },
    /// Starts building rows beside the live rows, discarding any built earlier.
    Build,
    /// Supplies a separately stored value for a built row.
    Value {
        /// The row's key.
        key: Key,
        /// The sibling.
        dot: Dot,
        /// The value.
        value: Bytes,
    },
    /// Copies a separately stored value from a live row to the built row.
    Copy {
        /// The row's key.
        key: Key,
        /// The sibling.
        dot: Dot,
    },
    /// Appends built rows. Keys must ascend across all appends since `Build`. A sibling without an
    /// inline value gets it from `Value` or `Copy`.
    Append(Vec<(Key, Row)>),
    /// Ends the appends. The built rows can then be read, and changed by `Patch`.
    Seal,
    /// Changes of built rows.
    Patch(Vec<RowWrite>),
    /// As `Switch`, but also deletes the blocks, log, version vector, floors and heads before the rest of the write set is
    /// applied. Request outcomes are kept.
    Replace {
        /// The revision of the one log entry.
        revision: u64,
    },
    /// Makes the built rows live, and deletes the old rows and staged chunks. The log gets an entry without a block
    /// ([`LogEntry::names_block`]). Directly after `Discard`, nothing is built, and the live rows stay.
    Switch {
        /// That entry's revision.
        revision: u64,
    },
}

/// One turn's changes to one database, which a store writes atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteSet {
    /// The database.
    pub database: DatabaseId,
    /// Rows, ascending by key.
    pub rows: Vec<RowWrite>,
    /// Merged blocks with their log revisions, ascending.
    pub blocks: Vec<(u64, Block)>,
    /// The version vector entries that advanced.
    pub vv: Vec<(ReplicaId, VvEntry)>,
    /// What changed among the heads.
    pub heads: HeadsChange,
    /// Clock, digest and counters after the turn.
    pub meta: Meta,
    /// The request outcomes to delete, with their stamps.
    pub forgotten: Vec<(RequestId, Stamp)>,
    /// The request outcomes to store. One that is also in `forgotten` replaces the deleted record.
    pub requests: Vec<(RequestId, RequestRecord)>,
    /// History to drop.
    pub truncation: Truncation,
    /// Snapshot operations, applied before the rest of the set.
    pub snapshot: Vec<SnapshotWrite>,
}

impl WriteSet {
    /// Whether the set switches to a snapshot by changing the live rows.
    #[doc(hidden)]
    #[must_use]
    pub fn switches_in_place(&self) -> bool {
        use SnapshotWrite::{Discard, Replace, Switch};
        matches!(self.snapshot[..], [Discard, Switch { .. } | Replace { .. }])
    }

    /// Whether nothing is to be written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
            && self.rows.is_empty()
            && self.truncation.entries.is_empty()
            && self.snapshot.is_empty()
            && self.requests.is_empty()
            && self.forgotten.is_empty()
    }
}

/// Whether a commit waits for the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// Written to the operating system: survives a process crash, but not a power failure.
    Buffered,
    /// Synced to disk.
    Sync,
}

/// A store of databases.
pub trait Store {
    /// The error type of reads and writes.
    type Error: std::error::Error + Send + Sync + 'static;
    /// Reads of one snapshot.
    type View<'a>: View<Error = Self::Error>
    where
        Self: 'a;

    /// A consistent snapshot of one database.
    ///
    /// # Errors
    /// When the database is not open in this store, or the store cannot read.
    fn view(&self, database: &DatabaseId) -> Result<Self::View<'_>, Self::Error>;

    /// Writes the sets of several databases as one atomic batch. A set that follows a switch of its database changes the new rows.
    ///
    /// # Errors
    /// If the write or sync fails. The state on disk is then unknown, and the store must be reopened.
    ///
    /// # Durability
    /// As requested. A `Sync` commit covers all earlier commits.
    fn commit(&mut self, writes: &[WriteSet], durability: Durability) -> Result<(), Self::Error>;

    /// Whether the store is still usable after a failed commit: it failed while preparing the batch, wrote nothing, and
    /// [`Store::view`] is accurate. Defaults to `false`.
    fn goes_on(&self) -> bool {
        false
    }

    /// Does a bounded part of the work that a switch to the sealed rows would otherwise do at once. Returns whether more remains.
    ///
    /// # Errors
    /// If the store cannot read or write.
    #[doc(hidden)]
    fn prepare_switch(&mut self, _database: &DatabaseId) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Writes or deletes a mirror's staged records in order, as one buffered batch. They are
    /// discarded with the staged chunks.
    ///
    /// The default stores nothing. Only the stores of this workspace implement this, and only their
    /// drivers catch up through a mirror.
    #[doc(hidden)]
    fn write_mirror(
        &mut self,
        _database: &DatabaseId,
        _records: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), Self::Error> {
        Ok(())
    }
}
