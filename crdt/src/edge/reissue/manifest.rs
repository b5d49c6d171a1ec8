//! Manifests, which say what a rebase has reissued.
//!
//! In a rebase, an edge replica discards its unsent blocks, the *originals*, and writes their live
//! values again in new blocks, the *reissues*. The manifest is the first block of the writer that
//! does so, and lists the originals. Each later block of that writer *carries* the live values of
//! one original. All other values of the originals below the manifest's prefixes are deleted.
//!
//! The block that *speaks for* an original is the reissue that carries it, or the manifest if none
//! does. A manifest is stored at the reserved key, with a stamp that no ballot has.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::data::codec::cbor::{Reader, Writer};
use crate::data::limits::MAX_KEY_BYTES;
use crate::data::{
    Block, Change, Dot, Key, Op, Prefix, ReplicaId, Row, Sibling, Stamp, Touch, VersionVector,
};
use crate::interface::View;

/// An original to list in a new manifest.
#[derive(Debug, Clone, Copy)]
pub struct ListedOriginal {
    /// The original block.
    pub dot: Dot,
    /// Whether a reissue carries it.
    pub is_carried: bool,
}

/// Consecutive originals of one writer.
#[derive(Debug, Clone, Copy)]
struct Run {
    first: Dot,
    len: u64,
    is_carried: bool,
    /// The seq of the reissue that carries `first`. If this run is not carried, the seq for the
    /// next original that is.
    seq: u64,
}

/// The originals that one writer's reissues replace.
#[derive(Debug, Clone, Default)]
pub struct Manifest {
    /// The prefixes to which the manifest applies. It has no effect on other keys.
    pub prefixes: BTreeSet<Prefix>,
    /// Ascending.
    runs: Vec<Run>,
}

/// Whether one of the `outer` prefixes covers every key that `inner` covers.
pub fn encloses(outer: &BTreeSet<Prefix>, inner: &Prefix) -> bool {
    outer
        .iter()
        .any(|prefix| inner.start().starts_with(&prefix.start()))
}

impl Run {
    fn dot(&self, index: u64) -> Dot {
        Dot {
            seq: self.first.seq + index,
            ..self.first
        }
    }

    /// The seq of the block that speaks for the run's original at `index`. If the run is not
    /// carried, that is 1, the manifest itself.
    fn speaker(&self, index: u64) -> u64 {
        if self.is_carried { self.seq + index } else { 1 }
    }
}

impl Manifest {
    /// The stamp of a manifest's block.
    pub const STAMP: Stamp = Stamp(0);
    /// The maximum number of originals in a manifest. This many always fit into one value.
    pub const MAX_ORIGINALS: usize = 1 << 15;

    /// The op that stores a manifest. `originals` must be ascending.
    pub fn op(prefixes: &BTreeSet<Prefix>, originals: &[ListedOriginal]) -> Op {
        let mut writer = Writer::default();
        writer.array(prefixes.len());
        for prefix in prefixes {
            writer.text(prefix.as_str());
        }
        let runs = originals.chunk_by(|a, b| {
            (a.dot.replica, a.dot.seq + 1, a.is_carried) == (b.dot.replica, b.dot.seq, b.is_carried)
        });
        for (first, len) in runs.filter_map(|run| Some((*run.first()?, run.len()))) {
            writer
                .bytes(&first.dot.replica.0)
                .uint(first.dot.seq)
                .uint(len as u64)
                .uint(first.is_carried.into());
        }
        Op {
            key: Key::ballots(),
            change: Change::Put {
                value: writer.into_bytes(),
                expiry: None,
            },
            superseded: Vec::new(),
            kept: Vec::new(),
        }
    }

    fn decode(bytes: Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let mut this = Self::default();
        for _ in 0..reader.array("prefixes", reader.left()).ok()? {
            let text = reader.text("a prefix", MAX_KEY_BYTES).ok()?;
            this.prefixes
                .insert(Prefix::parse(str::from_utf8(&text).ok()?).ok()?);
        }
        let mut seq = 2;
        let mut left = Self::MAX_ORIGINALS as u64;
        while reader.left() > 0 {
            let replica = ReplicaId(reader.bytes_of("a writer").ok()?);
            let first = Dot {
                replica,
                seq: reader.uint("a seq").ok()?,
            };
            let len = reader.uint("a count").ok()?;
            let is_carried = reader.uint("a flag").ok()? > 0;
            left = left.checked_sub(len)?;
            if len == 0 || this.runs.last().is_some_and(|run| first < run.dot(run.len)) {
                return None;
            }
            this.runs.push(Run {
                first,
                len,
                is_carried,
                seq,
            });
            seq += len * u64::from(is_carried);
        }
        Some(this)
    }

    /// Decodes the manifest in a block; `None` unless the block is a writer's first and contains
    /// only a manifest.
    pub fn of(block: &Block) -> Option<Self> {
        let [
            Op {
                key,
                change:
                    Change::Put {
                        value,
                        expiry: None,
                    },
                superseded,
                ..
            },
        ] = block.ops()
        else {
            return None;
        };
        let is_first = block.dot().seq == 1 && block.stamp() == Self::STAMP;
        (is_first && key.is_reserved() && superseded.is_empty())
            .then(|| Self::decode(value.clone()))?
    }

    pub(crate) fn is_stored_in(reserved: &Sibling) -> bool {
        reserved.stamp == Self::STAMP && reserved.dot.seq == 1
    }

    /// Each original, with the seq of the block that speaks for it.
    pub fn originals(&self) -> impl Iterator<Item = (Dot, u64)> {
        self.runs
            .iter()
            .flat_map(|run| (0..run.len).map(|at| (run.dot(at), run.speaker(at))))
    }

    /// The original that the reissue with this seq carries.
    pub fn carried_by(&self, seq: u64) -> Option<Dot> {
        let run = self.runs.get(
            self.runs
                .partition_point(|it| it.seq <= seq)
                .checked_sub(1)?,
        )?;
        (run.is_carried && seq - run.seq < run.len).then(|| run.dot(seq - run.seq))
    }

    fn speaker(&self, original: Dot) -> Option<u64> {
        let run = self.runs.get(
            self.runs
                .partition_point(|it| it.first <= original)
                .checked_sub(1)?,
        )?;
        (original < run.dot(run.len)).then(|| run.speaker(original.seq - run.first.seq))
    }

    /// Whether the key lies below one of the manifest's prefixes.
    pub fn covers(&self, key: &Key) -> bool {
        self.prefixes.iter().any(|it| it.covers(key))
    }
}

/// The state of a value in one copy of a database, considering its original and all its reissues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// No block that has the value or speaks for it is merged.
    Unknown,
    /// The value was replaced or deleted, or a manifest left it out.
    Gone,
    /// The value is live under this dot.
    Alive(Dot),
}

/// The manifests of a database, by writer. Like entries of the version vector, they are never
/// removed.
#[derive(Debug, Default)]
pub struct Manifests {
    by_writer: BTreeMap<ReplicaId, Manifest>,
    /// For each writer of originals, the writers whose manifests list them.
    by_original: BTreeMap<ReplicaId, BTreeSet<ReplicaId>>,
}

impl Manifests {
    pub(super) fn insert(&mut self, writer: ReplicaId, manifest: Manifest) {
        for run in &manifest.runs {
            self.by_original
                .entry(run.first.replica)
                .or_default()
                .insert(writer);
        }
        self.by_writer.insert(writer, manifest);
    }

    /// Adds the manifests in the reserved row. Values that are not inline are read from the view.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn read<V: View>(&mut self, reserved: &Row, view: &V) -> Result<(), V::Error> {
        for sibling in reserved.siblings() {
            if Manifest::is_stored_in(sibling) && self.get(&sibling.dot.replica).is_none() {
                let stored = || view.value(&Key::ballots(), &sibling.dot).transpose();
                let value = sibling.value.clone().map(Ok).or_else(stored).transpose()?;
                self.add(sibling.dot.replica, value.unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Adds a stored manifest.
    pub fn add(&mut self, writer: ReplicaId, value: Bytes) {
        self.insert(writer, Manifest::decode(value).unwrap_or_default());
    }

    /// The writer's highest seq that is a reissue or that a manifest lists; 0 if there is none.
    pub fn last_concerned(&self, writer: &ReplicaId) -> u64 {
        let listing = self.by_original.get(writer).into_iter().flatten();
        let runs = listing
            .filter_map(|it| self.get(it))
            .flat_map(|it| &it.runs);
        let lasts = runs
            .filter(|it| it.first.replica == *writer)
            .map(|run| run.dot(run.len - 1).seq);
        lasts
            .chain(self.get(writer).map(|_| u64::MAX))
            .max()
            .unwrap_or(0)
    }

    /// A writer's manifest.
    pub fn get(&self, writer: &ReplicaId) -> Option<&Manifest> {
        self.by_writer.get(writer)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_writer.is_empty()
    }

    /// Whether any of a writer's blocks are originals.
    pub(crate) fn lists(&self, writer: &ReplicaId) -> bool {
        self.by_original.contains_key(writer)
    }

    /// Whether a block belongs to a manifest's writer, or is listed in a manifest.
    pub fn concerns(&self, dot: Dot) -> bool {
        self.get(&dot.replica).is_some() || self.speakers(dot).next().is_some()
    }

    /// Whether a block's ops are authoritative for a key. False only for a reissue whose manifest
    /// does not cover the key.
    pub(crate) fn speaks_for(&self, block: Dot, key: &Key) -> bool {
        self.get(&block.replica).is_none_or(|it| it.covers(key))
    }

    /// Whether a copy has merged the add-only puts of the original that a reissue carries.
    pub(crate) fn has_adds_of(&self, reissue: Dot, merged: &VersionVector) -> bool {
        let original = self
            .get(&reissue.replica)
            .and_then(|it| it.carried_by(reissue.seq));
        original.is_some_and(|it| self.has_added(it, merged))
    }

    /// The blocks that speak for an original, merged or not.
    pub fn speakers(&self, original: Dot) -> impl Iterator<Item = (Dot, &Manifest)> {
        let writers = self
            .by_original
            .get(&original.replica)
            .into_iter()
            .flatten();
        writers.filter_map(move |&replica| {
            let manifest = self.get(&replica)?;
            Some((
                Dot {
                    replica,
                    seq: manifest.speaker(original)?,
                },
                manifest,
            ))
        })
    }

    /// The dot under which a value was first written.
    pub fn original(&self, key: &Key, dot: Dot) -> Dot {
        let manifest = self.get(&dot.replica).filter(|it| it.covers(key));
        manifest
            .and_then(|it| it.carried_by(dot.seq))
            .unwrap_or(dot)
    }

    /// The dot of the block that first added the [add-only](crate::edge::add_only) keys of `block`.
    pub fn first_added(&self, block: Dot) -> Dot {
        let manifest = self.get(&block.replica).filter(|it| it.prefixes.is_empty());
        manifest
            .and_then(|it| it.carried_by(block.seq))
            .unwrap_or(block)
    }

    /// The merged blocks with which rebases have delivered an original's add-only keys.
    pub fn added_again(&self, original: Dot, merged: &VersionVector) -> impl Iterator<Item = Dot> {
        let speakers = self
            .speakers(original)
            .filter(|(_, manifest)| manifest.prefixes.is_empty());
        speakers.map(|(dot, _)| dot).filter(|it| merged.covers(it))
    }

    /// Whether a block's add-only keys were merged, under any of their dots.
    pub fn has_added(&self, block: Dot, merged: &VersionVector) -> bool {
        let original = self.first_added(block);
        merged.covers(&original) || self.added_again(original, merged).next().is_some()
    }

    /// The merged block that decides whether a value is live: a manifest that leaves it out, or
    /// else the highest of its dots.
    pub(super) fn decider(&self, key: &Key, original: Dot, merged: &VersionVector) -> Option<Dot> {
        let speakers = self
            .speakers(original)
            .filter(|(_, manifest)| manifest.covers(key));
        let ranks = speakers
            .map(|(dot, _)| (dot.seq == 1, dot))
            .chain([(false, original)]);
        Some(ranks.filter(|(_, dot)| merged.covers(dot)).max()?.1)
    }

    /// A value's fate in the copy that has this row and these blocks.
    pub fn fate(&self, key: &Key, original: Dot, row: &Row, merged: &VersionVector) -> Fate {
        match self.decider(key, original, merged) {
            None => Fate::Unknown,
            Some(dot) if row.dots().any(|it| it == dot) => Fate::Alive(dot),
            Some(_) => Fate::Gone,
        }
    }

    /// The dots in a row that are the value `original` or a reissue of it.
    pub(super) fn dots(&self, key: &Key, original: Dot, row: &Row) -> impl Iterator<Item = Dot> {
        row.dots()
            .filter(move |it| self.original(key, *it) == original)
    }

    /// A value's greatest touch in a row.
    pub fn touch(&self, key: &Key, original: Dot, row: &Row) -> Option<Touch> {
        greatest(
            self.dots(key, original, row)
                .filter_map(|it| row.touch_of(&it)),
        )
    }
}

/// The touch that beats all others; `None` if no value was touched.
pub fn greatest(touches: impl Iterator<Item = Touch>) -> Option<Touch> {
    touches
        .filter(|it| it.generation > 0)
        .reduce(|a, b| if b.beats(a) { b } else { a })
}
