//! Held deletes: deletes that a rebase could neither send nor export (set aside), because the fleet lacked the deleted value. Another node
//! may still deliver that value.
//!
//! **The rule.** A value counts as deleted if the old copy had seen it and the new copy had not, unless it was evicted, or that rebase or a
//! later one exported a value of its key. If the value arrives, the replica deletes it again, or exports the delete if the grant excludes
//! it. This needs no history, which a purge may have erased.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{Fate, Manifests, key_hash};
use crdt::limits::{MAX_UINT, MAX_VALUE_BYTES};
use crdt::{
    Block, DatabaseId, Dot, Env, Key, KeyRange, Order, Prefix, Projection, ReplicaId, Row,
    VersionVector, View,
};

use super::eviction::list::value_hash;
use super::excluded::ExcludedWrite;
use super::rebase::{RebaseError, delete, seal_ops, weight};
use super::records::{CopyRecord, List, Records, Update};
use crate::access::edge::Scope;

/// The number of rebases whose deletes are held. Beyond it, the oldest rebase is forgotten.
const MAX_REBASES: usize = 16;
/// A rebase that exports this many keys holds no deletes.
const MAX_EXPORTED: usize = 1 << 20;
/// The maximum number of hashes kept for all rebases but the latest, so that they fit on a small disk.
const MAX_EARLIER_HASHES: usize = 1 << 18;
/// The memory limit for the results of one search.
const SEARCH_BYTES: usize = 32 << 20;

/// An encoded manifest that only the old copy had.
#[derive(Debug)]
pub(super) struct LostManifest {
    pub(super) writer: ReplicaId,
    pub(super) bytes: Bytes,
}

/// What one rebase has discarded.
#[derive(Debug, Default)]
pub struct Discarded {
    /// The old copy's version vector, where it exceeds `kept`.
    pub(super) lost: VersionVector,
    /// The new copy's version vector.
    pub(super) kept: VersionVector,
    pub(super) manifests: Vec<LostManifest>,
    /// Hashes of the exported keys and of the evicted values.
    pub(super) exported: BTreeSet<[u8; 8]>,
}

impl Discarded {
    pub(super) fn export(&mut self, key: &Key) {
        self.export_hash(key_hash(key));
    }

    pub(super) fn export_hash(&mut self, key: [u8; 8]) {
        if self.exported.len() < MAX_EXPORTED {
            self.exported.insert(key);
        }
    }

    fn has_deleted(&self, key: &Key, dot: Dot, all: &Manifests) -> bool {
        let knows = |merged| {
            all.fate(key, all.original(key, dot), &Row::default(), merged) != Fate::Unknown
        };
        knows(&self.lost)
            && !knows(&self.kept)
            && self.exported.len() < MAX_EXPORTED
            && !self.exported.contains(&key_hash(key))
            && !self
                .exported
                .contains(&value_hash(key_hash(key), all.original(key, dot)))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        for merged in [&self.lost, &self.kept] {
            writer.array(merged.len());
            for (id, seq) in merged.iter() {
                writer.bytes(&id.0).uint(seq);
            }
        }
        writer.array(self.manifests.len());
        for manifest in &self.manifests {
            writer.bytes(&manifest.writer.0).bytes(&manifest.bytes);
        }
        for key in &self.exported {
            writer.bytes(key);
        }
        writer.into_bytes()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RebaseError> {
        let mut reader = Reader::new(bytes);
        let mut this = Self::default();
        for merged in [&mut this.lost, &mut this.kept] {
            for _ in 0..reader.array("writers", reader.left())? {
                merged.raise(
                    ReplicaId(reader.bytes_of("a writer")?),
                    reader.uint("a seq")?,
                );
            }
        }
        for _ in 0..reader.array("manifests", reader.left())? {
            this.manifests.push(LostManifest {
                writer: ReplicaId(reader.bytes_of("a writer")?),
                bytes: reader.bytes("a manifest", MAX_VALUE_BYTES)?,
            });
        }
        while reader.left() > 0 {
            this.exported.insert(reader.bytes_of("a key")?);
        }
        Ok(this)
    }
}

/// What the result of a search for deleted values depends on.
#[derive(Debug, PartialEq, Eq)]
struct SearchInputs {
    /// The merged blocks that may contain a deleted value.
    arrived: VersionVector,
    scope: Option<Scope>,
}

/// The held deletes of one database.
#[derive(Debug, Default)]
pub struct HeldDeletes {
    rebases: Vec<Discarded>,
    manifests: Manifests,
    /// The inputs of the last search, if it found nothing.
    searched: Option<SearchInputs>,
}

impl HeldDeletes {
    /// Reverses [`Self::records`].
    ///
    /// # Errors
    /// The records are unreadable or malformed.
    pub fn read(
        records: impl Iterator<Item = Result<Bytes, RebaseError>>,
    ) -> Result<Self, RebaseError> {
        let mut this = Self::default();
        for record in records {
            this.add(Discarded::decode(record?)?);
        }
        Ok(this)
    }

    /// Loads a copy's held deletes.
    ///
    /// # Errors
    /// The records are unreadable or malformed.
    pub fn load(records: &dyn Records, database: &DatabaseId) -> Result<Self, RebaseError> {
        Self::read(List::Held.values(records, database))
    }

    /// Replaces the stored held deletes, in the update's last commit.
    pub fn save(&self, update: &mut Update<'_>, record: &mut CopyRecord) {
        update.clear(List::Held, &[]);
        for (number, bytes) in (0_u64..).zip(self.records()) {
            update.put_last(List::Held, &number.to_be_bytes(), bytes);
        }
        record.holds_deletes = !self.is_empty();
    }

    /// As [`Self::search`], and sets the excluded deletes aside. After an error, load the held deletes again.
    ///
    /// # Errors
    /// The view cannot be read, or the store cannot be written.
    pub fn release(
        &mut self,
        records: &dyn Records,
        database: DatabaseId,
        scope: Option<&Scope>,
        view: &impl View,
        env: &mut Env<'_>,
    ) -> Result<Vec<Block>, RebaseError> {
        let (blocks, excluded) = self.search(database, scope, view, env)?;
        if !excluded.is_empty() {
            let mut record = CopyRecord::load(records, &database)?;
            let mut update = Update::new(records, database);
            let writers = view.state()?.vv;
            for mut write in excluded {
                // The fleet lacks another node's value only after a restore, which has probably lost its delete too.
                let is_sites = |dot: &Dot| {
                    let writer = writers.get(&dot.replica);
                    writer.is_some_and(|it| record.site.contains(&it.author.public_key))
                };
                if write.foreign.iter().any(is_sites)
                    && !scope.is_some_and(|it| it.add_only.covers(&write.key))
                {
                    write.foreign.clear();
                }
                update.exclude(&mut record, &write)?;
            }
            self.save(&mut update, &mut record);
            update.commit(&record)?;
        }
        Ok(blocks)
    }

    /// The stored form.
    pub fn records(&self) -> impl Iterator<Item = Bytes> {
        self.rebases.iter().map(Discarded::encode)
    }

    /// Whether no rebase has discarded anything.
    pub fn is_empty(&self) -> bool {
        self.rebases.is_empty()
    }

    /// Whether the last search found nothing to do.
    pub fn is_settled(&self) -> bool {
        self.is_empty() || self.searched.is_some()
    }

    /// Adds the held deletes of a rebase.
    pub fn add(&mut self, rebase: Discarded) {
        // Keys exported now are exempt for earlier rebases too: a value may have been removed in favour of a duplicate of its request,
        // which a restored fleet has since lost.
        for earlier in &mut self.rebases {
            for key in &rebase.exported {
                earlier.export_hash(*key);
            }
        }

        for manifest in &rebase.manifests {
            self.manifests.add(manifest.writer, manifest.bytes.clone());
        }
        self.rebases
            .extend((!rebase.lost.is_empty()).then_some(rebase));
        self.rebases
            .drain(..self.rebases.len().saturating_sub(MAX_REBASES));
        let earlier = |all: &[Discarded]| -> usize {
            all.iter().rev().skip(1).map(|it| it.exported.len()).sum()
        };
        while earlier(&self.rebases) > MAX_EARLIER_HASHES {
            self.rebases.remove(0);
        }
        self.searched = None;
    }

    /// Finds deleted values that have arrived. Returns blocks to merge, and the deletes that the grant
    /// excludes; store those, and then [`Self::records`]. A `scope` of `None` is the whole database.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn search(
        &mut self,
        database: DatabaseId,
        scope: Option<&Scope>,
        view: &impl View,
        env: &mut Env<'_>,
    ) -> Result<(Vec<Block>, Vec<ExcludedWrite>), RebaseError> {
        self.manifests.read(&view.row(&Key::ballots())?, view)?;
        let state = view.state()?;
        let mut arrived = VersionVector::default();
        for (id, entry) in &state.vv {
            let lost = self.rebases.iter().map(|it| it.lost.get(id)).max();
            let relevant = lost.unwrap_or(0).max(self.manifests.last_concerned(id));
            arrived.raise(*id, relevant.min(entry.seq));
        }
        let inputs = Some(SearchInputs {
            arrived,
            scope: scope.cloned(),
        });
        let mut ops = Vec::new();
        let mut excluded = Vec::new();
        let mut bytes = 0;
        if self.is_empty() || self.searched == inputs {
            return Ok(Default::default());
        }

        let mut rows = view.scan(
            KeyRange::of(&Prefix::root()),
            Order::Ascending,
            Projection::Keys,
        );
        while bytes < SEARCH_BYTES
            && let Some((key, row)) = rows.next().transpose()?
        {
            let is_deleted = |dot: &Dot| {
                self.rebases
                    .iter()
                    .any(|it| it.has_deleted(&key, *dot, &self.manifests))
            };
            let op = delete(&key, &row.dots().filter(is_deleted).collect::<Vec<_>>());
            if !op.superseded.is_empty() && scope.is_none_or(|it| it.covers(&key)) {
                bytes += weight(&op);
                ops.push(op);
            } else if !op.superseded.is_empty() {
                bytes += weight(&op);
                // Importing a delete would remove the key's other values too.
                let row = view.row(&key)?;
                let winner = row.siblings().iter().find(|it| !is_deleted(&it.dot));
                let mut write = ExcludedWrite::of(&key, winner);
                // Recorded as another node's write, the delete stays listed until these values are gone. The maximum generation keeps a
                // touch from clearing it.
                write.foreign = op.superseded;
                write.generation = MAX_UINT;
                write.value = winner
                    .map(|it| crate::list::value(view, &key, it))
                    .transpose()?;
                bytes += write.value.as_ref().map_or(0, Bytes::len);
                excluded.push(write);
                self.rebases.iter_mut().for_each(|it| it.export(&key));
            }
        }
        self.searched = inputs.filter(|_| bytes == 0);
        Ok((seal_ops(database, ops, env)?, excluded))
    }
}
