//! An edge replica's unreplicated records: one [`CopyRecord`] for each database that was granted, and the lists that it counts.
//!
//! A key is `list ‖ database ‖ suffix`. A long list is written in several commits, and is valid only once the copy's record refers to it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::MAX_KEY_BYTES;
use crdt::{DatabaseId, DatabaseName, Dot, ReplicaId, VersionVector, WallTime};

use super::omissions::Omissions;
use super::rebase::RebaseError;
use crate::access::edge::EvictionState;

/// The size at which a commit of list entries ends.
const COMMIT_BYTES: usize = 1 << 20;
/// The maximum length of `CopyRecord::discarded`. The oldest entries are dropped.
const MAX_DISCARDED: usize = 1_024;

/// Keys and their records, ascending.
pub type RecordScan<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Bytes), RebaseError>> + 'a>;

/// An ordered map with atomic commits.
pub trait Records {
    /// The records whose keys start with a prefix.
    fn scan(&self, prefix: Vec<u8>) -> RecordScan<'_>;

    /// As `scan`, but from the key `start` on. Stores override this with a seek.
    fn scan_from(&self, prefix: Vec<u8>, start: Vec<u8>) -> RecordScan<'_> {
        let all = self.scan(prefix);
        Box::new(all.skip_while(move |record| record.as_ref().is_ok_and(|(key, _)| *key < start)))
    }

    /// Returns once the batch is on disk.
    ///
    /// # Errors
    /// The store cannot be written.
    fn commit(&self, batch: RecordBatch) -> Result<(), RebaseError>;
}

/// One commit.
#[derive(Debug, Default)]
pub struct RecordBatch {
    /// The prefixes whose records are deleted first.
    pub cleared: Vec<Vec<u8>>,
    /// The records to store.
    pub puts: Vec<(Vec<u8>, Bytes)>,
}

impl Records for RefCell<BTreeMap<Vec<u8>, Bytes>> {
    fn scan(&self, prefix: Vec<u8>) -> RecordScan<'_> {
        let all = self.borrow();
        let found = all
            .range(prefix.clone()..)
            .take_while(|(key, _)| key.starts_with(&prefix));
        let found: Vec<_> = found
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        Box::new(found.into_iter().map(Ok))
    }

    fn commit(&self, batch: RecordBatch) -> Result<(), RebaseError> {
        let mut all = self.borrow_mut();
        all.retain(|key, _| !batch.cleared.iter().any(|it| key.starts_with(it)));
        all.extend(batch.puts);
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum List {
    Copies = 0,
    Image = 1,
    Held = 2,
    Excluded = 3,
    Lost = 4,
    Revoked = 5,
    Evicted = 6,
    /// [`CopyRecord::dropped`].
    Dropped = 7,
    /// The rows that a rebase in place has yet to write.
    Patch = 8,
    /// [`Omissions::values`], stored apart from the copy's record because they rarely change.
    Omitted = 9,
    /// The hashes of the keys in [`Self::Evicted`].
    EvictedKeys = 10,
}

impl List {
    pub(super) fn key(self, database: &DatabaseId, suffix: &[u8]) -> Vec<u8> {
        [&[self as u8], &database.0[..], suffix].concat()
    }

    pub(super) fn values<'a>(
        self,
        records: &'a dyn Records,
        database: &DatabaseId,
    ) -> impl Iterator<Item = Result<Bytes, RebaseError>> + use<'a> {
        records.scan(self.key(database, &[])).map(|it| Ok(it?.1))
    }
}

/// Writes a copy's lists in commits of bounded size. The last commit includes the copy's record.
pub struct Update<'a> {
    records: &'a dyn Records,
    database: DatabaseId,
    batch: RecordBatch,
    bytes: usize,
}

impl std::fmt::Debug for Update<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Update({})", self.database)
    }
}

impl<'a> Update<'a> {
    /// An update that has written nothing.
    pub fn new(records: &'a dyn Records, database: DatabaseId) -> Self {
        Self {
            records,
            database,
            batch: RecordBatch::default(),
            bytes: 0,
        }
    }

    /// See [`CopyRecord::lacks_values`].
    pub(super) fn lacks_values(&self) -> Result<bool, RebaseError> {
        Ok(CopyRecord::find(self.records, &self.database)?.is_some_and(|it| it.lacks_values()))
    }

    pub(super) fn clear(&mut self, list: List, suffix: &[u8]) {
        self.batch.cleared.push(list.key(&self.database, suffix));
    }

    /// Adds an entry without flushing, however large the batch gets.
    pub(super) fn put_last(&mut self, list: List, suffix: &[u8], value: Bytes) {
        self.bytes += suffix.len() + value.len();
        self.batch
            .puts
            .push((list.key(&self.database, suffix), value));
    }

    pub(super) fn put(
        &mut self,
        list: List,
        suffix: &[u8],
        value: Bytes,
    ) -> Result<(), RebaseError> {
        self.put_last(list, suffix, value);
        if self.bytes >= COMMIT_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Commits the list entries so far.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn flush(&mut self) -> Result<(), RebaseError> {
        self.bytes = 0;
        self.records.commit(std::mem::take(&mut self.batch))
    }

    /// Stores the copy's record, and deletes the lists that the record no longer needs.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn commit(mut self, record: &CopyRecord) -> Result<(), RebaseError> {
        let is_gone = record.phase == CopyPhase::Gone;
        for (list, is_unused) in [
            (List::Image, is_gone || !record.is_rebasing),
            (List::Patch, is_gone || !record.is_rebasing),
            (List::Omitted, is_gone || record.omissions.is_none()),
            (List::Held, is_gone),
            (List::Evicted, is_gone || record.eviction.is_none()),
            (List::EvictedKeys, is_gone || record.eviction.is_none()),
            (List::Excluded, record.excluded == 0),
            (List::Lost, record.lost == 0),
            (
                List::Revoked,
                !matches!(record.phase, CopyPhase::Revoked(_)),
            ),
        ] {
            if is_unused {
                self.clear(list, &[]);
            }
        }
        if is_gone && record.excluded + record.lost == 0 {
            self.clear(List::Copies, &[]);
            self.clear(List::Dropped, &[]);
        } else {
            if record.dropped > 0 {
                let mut count = Writer::default();
                count.uint(record.dropped);
                self.put_last(List::Dropped, &[], count.into_bytes());
            }
            self.put_last(List::Copies, &[], record.encode());
        }
        self.flush()
    }
}

/// A copy's relation to the grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyPhase {
    /// The database was in the grant that the replica last applied.
    Granted,
    /// The replica has rejoined the fleet. Earlier confirmations are invalid, because the fleet may have been restored from a backup.
    Unconfirmed,
    /// The database has left the grant. The copy is kept because it has this many unsent writes.
    Revoked(u64),
    /// As `Revoked`, but with this many unsent commits that are not listed, because their blocks are gone or the list did not fit on the
    /// disk. Only a rebase can list them.
    Unlisted(u64),
    /// The copy is deleted. The writes that its rebases set aside remain.
    Gone,
}

/// Whether a copy has ever had all of the fleet's data. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completeness {
    /// The copy has never caught up with the fleet.
    Partial = 0,
    /// The copy has caught up with the fleet since the replica last joined.
    Complete = 1,
    /// The copy caught up only before the replica last joined, so it is complete but may be stale.
    BeforeJoin = 2,
}

/// What an edge replica knows about one of its copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyRecord {
    /// The database's name.
    pub name: DatabaseName,
    /// The database's generation.
    pub generation: u64,
    /// See [`CopyPhase`].
    pub phase: CopyPhase,
    /// See [`Completeness`].
    pub completeness: Completeness,
    /// A rebase has stored an image of the old copy, whose writes the current copy may still lack.
    pub is_rebasing: bool,
    /// A rebase has left held deletes.
    pub holds_deletes: bool,
    /// The keys that sign the site's writes, including those of former replicas.
    pub site: BTreeSet<[u8; 32]>,
    /// Each writer's first block that a rebase has discarded.
    pub discarded: Vec<Dot>,
    /// The number of the site's writes that rebases have set aside.
    pub excluded: u64,
    /// The number of other nodes' writes that are set aside because a restored fleet lacks them.
    pub lost: u64,
    /// The sequence number of the next entry in the list of lost writes.
    pub(super) next_lost: u64,
    /// Set from an eviction until the next rebase.
    pub eviction: Option<EvictionState>,
    /// Set while the copy lacks values that its last rebase has not downloaded.
    pub omissions: Option<Omissions>,
    /// The number of this replica's expired and deleted values that evictions dropped before the fleet confirmed them.
    pub dropped: u64,
}

impl CopyRecord {
    /// The record of a database that was just granted.
    pub fn new(name: DatabaseName, generation: u64) -> Self {
        Self {
            name,
            generation,
            phase: CopyPhase::Granted,
            completeness: Completeness::Partial,
            is_rebasing: false,
            holds_deletes: false,
            site: BTreeSet::new(),
            discarded: Vec::new(),
            excluded: 0,
            lost: 0,
            next_lost: 0,
            eviction: None,
            omissions: None,
            dropped: 0,
        }
    }

    /// The database.
    pub fn id(&self) -> DatabaseId {
        DatabaseId::of(&self.name, self.generation)
    }

    /// The number of the site's writes that the grant keeps out of the fleet.
    pub fn own_writes(&self) -> u64 {
        match self.phase {
            CopyPhase::Revoked(count) | CopyPhase::Unlisted(count) => {
                self.excluded.saturating_add(count)
            }
            _ => self.excluded,
        }
    }

    /// Whether the copy exists and has caught up with the fleet at least once.
    pub fn is_downloaded(&self) -> bool {
        self.phase != CopyPhase::Gone && self.completeness != Completeness::Partial
    }

    /// Whether the copy has caught up since the replica last joined.
    pub fn is_complete(&self) -> bool {
        self.completeness == Completeness::Complete
    }

    /// Whether the copy's rows may lack values that no write has removed.
    pub fn lacks_values(&self) -> bool {
        self.eviction.is_some() || self.omissions.is_some()
    }

    /// Whether the copy is kept outside the grant.
    pub fn is_revoked(&self) -> bool {
        matches!(self.phase, CopyPhase::Revoked(_) | CopyPhase::Unlisted(_))
    }

    /// Whether a rebase has discarded a block.
    pub fn has_discarded(&self, dot: Dot) -> bool {
        let mut all = self.discarded.iter();
        all.any(|first| first.replica == dot.replica && first.seq <= dot.seq)
    }

    pub(super) fn discard(&mut self, first: Dot) {
        self.discarded.retain(|it| *it != first);
        self.discarded.push(first);
        let excess = self.discarded.len().saturating_sub(MAX_DISCARDED);
        self.discarded.drain(..excess);
    }

    /// All records.
    ///
    /// # Errors
    /// A record is unreadable or malformed.
    pub fn all(records: &dyn Records) -> Result<BTreeMap<DatabaseId, Self>, RebaseError> {
        let all = records.scan(vec![List::Copies as u8]);
        all.map(|entry| Self::read(records, entry?.1).map(|record| (record.id(), record)))
            .collect()
    }

    pub(super) fn load(records: &dyn Records, database: &DatabaseId) -> Result<Self, RebaseError> {
        Ok(Self::find(records, database)?.ok_or("the copy has no record")?)
    }

    pub(super) fn find(
        records: &dyn Records,
        database: &DatabaseId,
    ) -> Result<Option<Self>, RebaseError> {
        let found = List::Copies.values(records, database).next();
        found.map(|it| Self::read(records, it?)).transpose()
    }

    fn read(records: &dyn Records, bytes: Bytes) -> Result<Self, RebaseError> {
        let mut this = Self::decode(bytes)?;
        if let Some(count) = List::Dropped.values(records, &this.id()).next() {
            this.dropped = Reader::new(count?).uint("a count")?;
        }
        let id = this.id();
        if let Some(it) = &mut this.omissions {
            let values = List::Omitted.values(records, &id).next();
            it.values.0 = values.ok_or("the list of omitted values is missing")??;
        }
        Ok(this)
    }

    pub(super) fn encode(&self) -> Bytes {
        let (phase, count) = match self.phase {
            CopyPhase::Granted => (0, 0),
            CopyPhase::Unconfirmed => (1, 0),
            CopyPhase::Revoked(count) => (2, count),
            CopyPhase::Unlisted(count) => (3, count),
            CopyPhase::Gone => (4, 0),
        };
        let mut out = Writer::default();
        out.text(self.name.as_str());
        let eviction = self
            .eviction
            .as_ref()
            .filter(|_| self.phase != CopyPhase::Gone);
        let omissions = (self.omissions.as_ref()).filter(|_| self.phase != CopyPhase::Gone);
        let flags = [
            self.completeness as u64,
            u64::from(self.is_rebasing)
                | u64::from(eviction.is_some()) << 1
                | u64::from(omissions.is_some()) << 2,
            self.holds_deletes.into(),
        ];
        let numbers = [
            self.generation,
            phase,
            count,
            self.excluded,
            self.lost,
            self.next_lost,
        ];
        for number in numbers.into_iter().chain(flags) {
            out.uint(number);
        }
        out.array(self.site.len());
        for key in &self.site {
            out.bytes(key);
        }
        // Release 0.5.0 cannot decode a record with these fields, so a downgraded replica cannot send evictions as deletes.
        if let Some(it) = eviction {
            write_blocks(&mut out, &it.exposed);
            for number in [
                it.counted,
                it.removed,
                it.horizon.0,
                it.rebase_bytes,
                it.released.0,
            ] {
                out.uint(number);
            }
        }
        if let Some(it) = omissions {
            write_blocks(&mut out, &it.reissued);
            out.uint(it.horizon.0)
                .uint(it.followed)
                .uint(it.is_due.into());
        }
        write_dots(&mut out, &self.discarded);
        out.into_bytes()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RebaseError> {
        let mut input = Reader::new(bytes);
        let name = str::from_utf8(&input.text("a name", MAX_KEY_BYTES)?)?.to_owned();
        let mut this = Self::new(DatabaseName::parse(&name)?, input.uint("a generation")?);
        this.phase = match (input.uint("a phase")?, input.uint("a count")?) {
            (0, _) => CopyPhase::Granted,
            (1, _) => CopyPhase::Unconfirmed,
            (2, count) => CopyPhase::Revoked(count),
            (3, count) => CopyPhase::Unlisted(count),
            (4, _) => CopyPhase::Gone,
            (other, _) => {
                return Err(format!("the record of {name} has the unknown phase {other}").into());
            }
        };
        for count in [&mut this.excluded, &mut this.lost, &mut this.next_lost] {
            *count = input.uint("a count")?;
        }
        this.completeness = match input.uint("the completeness")? {
            0 => Completeness::Partial,
            1 => Completeness::Complete,
            _ => Completeness::BeforeJoin,
        };
        let flags = input.uint("flags")?;
        this.is_rebasing = flags & 1 > 0;
        this.holds_deletes = input.uint("a flag")? > 0;
        for _ in 0..input.array("keys", input.left())? {
            this.site.insert(input.bytes_of("a key")?);
        }
        if flags & 2 > 0 {
            this.eviction = Some(EvictionState {
                exposed: read_blocks(&mut input)?,
                counted: input.uint("a revision")?,
                removed: input.uint("a count")?,
                horizon: WallTime(input.uint("a time")?),
                rebase_bytes: input.uint("a size")?,
                released: WallTime(input.uint("a time")?),
            });
        }
        if flags & 4 > 0 {
            this.omissions = Some(Omissions {
                reissued: read_blocks(&mut input)?,
                horizon: WallTime(input.uint("a time")?),
                followed: input.uint("a revision")?,
                is_due: input.uint("a flag")? > 0,
                ..Omissions::default()
            });
        }
        this.discarded = read_dots(&mut input)?;
        Ok(this)
    }
}

fn write_blocks(out: &mut Writer, blocks: &VersionVector) {
    out.array(blocks.len());
    for (writer, seq) in blocks.iter() {
        out.bytes(&writer.0).uint(seq);
    }
}

fn read_blocks(input: &mut Reader) -> Result<VersionVector, RebaseError> {
    let writers = 0..input.array("writers", input.left())?;
    writers
        .map(|_| read_dot(input).map(|dot| (dot.replica, dot.seq)))
        .collect()
}

pub(super) fn write_dots(out: &mut Writer, dots: &[Dot]) {
    for dot in dots {
        out.bytes(&dot.replica.0).uint(dot.seq);
    }
}

pub(super) fn read_dot(input: &mut Reader) -> Result<Dot, RebaseError> {
    Ok(Dot {
        replica: ReplicaId(input.bytes_of("a writer")?),
        seq: input.uint("a seq")?,
    })
}

/// Reads dots until the end of the record.
pub(super) fn read_dots(input: &mut Reader) -> Result<Vec<Dot>, RebaseError> {
    std::iter::from_fn(|| (input.left() > 0).then(|| read_dot(input))).collect()
}
