//! Rebase: issues again what an image of the old copy has and the current copy lacks.
//!
//! **The rule.** A block's *position* is the upper bits of its writer's nonce plus its seq. A reissued block takes the position of its
//! original, and within a site, blocks at one position are the same write. An empty *witness* block records the grant under which
//! they were reissued: only under the same grant does a value's absence prove that it was replaced.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use crdt::limits::{MAX_OP_SUPERSEDED, MAX_UINT};
use crdt::{
    Answer, Author, Block, Change, Dot, Draft, Env, Key, KeyRange, Op, Order, Projection,
    ReplicaId, RequestId, Row, Sibling, Stamp, Touch, View, VvEntry,
};
use sha2::{Digest as _, Sha256};

use super::image::{ExcludedWrite, Header, Rows};

/// The low bits of a nonce, which keep apart the writers that start at one position.
const SALT_BITS: u32 = 10;
/// The memory charged for an op or a block, besides keys and values.
const OVERHEAD_BYTES: usize = 512;
/// The size at which a block of deletes and touches ends.
const BLOCK_BYTES: usize = 1 << 20;

/// A failure to read or write the copy or the image.
pub type RebaseError = Box<dyn std::error::Error + Send + Sync>;

type Writers = BTreeMap<ReplicaId, VvEntry>;

fn origin(writer: &VvEntry) -> u64 {
    writer.author.nonce >> SALT_BITS
}

fn positions(writer: &VvEntry, after: u64) -> Range<u64> {
    origin(writer) + after + 1..origin(writer) + writer.seq + 1
}

fn seq_of(writers: &Writers, id: &ReplicaId) -> u64 {
    writers.get(id).map_or(0, |it| it.seq)
}

fn weight(op: &Op) -> usize {
    let value = match &op.change {
        Change::Put { value, .. } => value.len(),
        Change::Tombstone => 0,
    };
    OVERHEAD_BYTES + op.key.as_bytes().len() + value + 32 * op.superseded.len()
}

/// The writer whose existence shows that `author` reissued under this image's grant.
fn witness(old: &Header, author: Author) -> Author {
    let mut hash =
        Sha256::new_with_prefix(b"kvdb/witness/1").chain_update(author.nonce.to_be_bytes());
    for prefix in &old.scope.prefixes {
        hash.update(prefix.as_str());
        hash.update([0]);
    }
    let nonce = u64::from_be_bytes(hash.finalize().first_chunk().copied().unwrap_or_default());
    Author {
        nonce: nonce & MAX_UINT,
        ..author
    }
}

/// How a key's old row differs from its current one.
#[derive(Default)]
struct Difference<'a> {
    /// Winner last.
    added: Vec<&'a Sibling>,
    removed: Vec<Dot>,
    touched: Vec<(Dot, Touch, &'a Sibling)>,
}

/// The puts at each position, with the stamp of their block.
type Puts = BTreeMap<u64, (Stamp, BTreeMap<Key, Op>)>;

/// Compares an image with the current copy.
#[derive(Debug)]
pub struct Rebase<'a, V> {
    old: &'a Header,
    view: &'a V,
    current: Writers,
    /// The positions of the blocks that only the image has.
    lost: BTreeMap<ReplicaId, Range<u64>>,
    /// The positions of the site's blocks in the current copy.
    present: Vec<Range<u64>>,
    /// Those that were reissued under this grant.
    witnessed: Vec<Range<u64>>,
}

impl<'a, V: View> Rebase<'a, V> {
    /// Starts one comparison.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn new(old: &'a Header, view: &'a V) -> Result<Self, RebaseError> {
        let current = view.state()?.vv;
        let of_site = |(_, it): &(_, &VvEntry)| old.site.contains(&it.author.public_key);
        let lost = old.writers.iter();
        let lost = lost.map(|(id, it)| (*id, positions(it, seq_of(&current, id))));
        let present = current.iter().filter(of_site);
        let has_witness =
            |it: &VvEntry| current.contains_key(&witness(old, it.author).replica(&old.database));
        let witnessed = present.clone().filter(|(_, it)| has_witness(it));
        Ok(Self {
            witnessed: witnessed.map(|(_, it)| positions(it, 0)).collect(),
            old,
            view,
            lost: lost.filter(|(_, range)| !range.is_empty()).collect(),
            present: present.map(|(_, it)| positions(it, 0)).collect(),
            current,
        })
    }

    /// Reports the differences that remain once [`Self::next_blocks`] has none.
    ///
    /// # Errors
    /// The image or the view cannot be read, or `report` fails.
    pub fn excluded(
        &self,
        chunks: impl Iterator<Item = Result<Bytes, RebaseError>>,
        report: &mut dyn FnMut(ExcludedWrite) -> Result<(), RebaseError>,
    ) -> Result<(), RebaseError> {
        self.compare(chunks, &mut |key, mut found| {
            if self.old.scope.covers(key) {
                found.added.retain(|it| !self.is_witnessed(it.dot));
            } else {
                found.added.retain(|it| !self.is_returned(it.dot));
            }
            if found.added.is_empty() && !found.removed.is_empty() {
                report(ExcludedWrite::of(key, None))?;
            }
            let mut values = found.touched.iter().map(|it| it.2).chain(found.added);
            values.try_for_each(|it| report(ExcludedWrite::of(key, Some(it))))
        })
    }

    /// The next blocks for the differences within the grant, in about `max_bytes` of memory. Merge them and compare again, until
    /// there are none.
    ///
    /// # Errors
    /// The image or the view cannot be read.
    pub fn next_blocks(
        &self,
        chunks: impl Iterator<Item = Result<Bytes, RebaseError>>,
        max_bytes: usize,
        env: &mut Env<'_>,
    ) -> Result<Vec<Block>, RebaseError> {
        if self.old.scope.prefixes.is_empty() {
            return Ok(Vec::new());
        }
        let (mut puts, mut put_bytes, mut end) = (Puts::new(), 0, u64::MAX);
        let (mut others, mut other_bytes) = (Vec::new(), 0);
        let mut wanted = self.lost.clone();
        wanted.retain(|id, _| self.is_of_site(id));
        self.compare(chunks, &mut |key, found| {
            if !self.old.scope.covers(key) {
                return Ok(());
            }
            let op = |change| Op {
                key: key.clone(),
                change,
                superseded: found
                    .removed
                    .iter()
                    .take(MAX_OP_SUPERSEDED)
                    .copied()
                    .collect(),
                kept: Vec::new(),
            };
            for Sibling {
                dot,
                stamp,
                expiry,
                value,
                ..
            } in &found.added
            {
                let writer = self.old.writers.get(&dot.replica);
                let (writer, value) = writer.zip(value.clone()).ok_or("the image is corrupt")?;
                let at = origin(writer) + dot.seq;
                if at < end && !self.is_present(at) {
                    wanted.insert(
                        dot.replica,
                        positions(writer, seq_of(&self.current, &dot.replica)),
                    );
                    let put = op(Change::Put {
                        value,
                        expiry: *expiry,
                    });
                    put_bytes += weight(&put);
                    let (_, ops) = puts.entry(at).or_insert((*stamp, BTreeMap::new()));
                    ops.insert(key.clone(), put);
                }
            }
            while put_bytes > max_bytes
                && puts.len() > 1
                && let Some((at, (_, ops))) = puts.pop_last()
            {
                put_bytes -= ops.values().map(weight).sum::<usize>();
                end = at;
            }
            let touch = found.touched.first();
            let touch = touch.map(|(dot, touch, _)| Op::touching(key.clone(), vec![*dot], *touch));
            let delete = (!found.removed.is_empty()).then(|| op(Change::Tombstone));
            if let Some(op) = delete.or(touch).filter(|_| other_bytes <= max_bytes) {
                other_bytes += weight(&op);
                others.push(op);
            }
            Ok(())
        })?;
        let missing = wanted
            .into_values()
            .flat_map(|it| it.start..it.end.min(end));
        let missing = missing.filter(|at| !self.is_present(*at));
        let missing: BTreeSet<u64> = missing.take(max_bytes / OVERHEAD_BYTES + 1).collect();
        // Deletes come last, so that a key with a new value is never absent.
        if missing.is_empty() {
            self.seal_others(others, env)
        } else {
            self.seal_puts(missing, puts, env)
        }
    }

    fn is_of_site(&self, writer: &ReplicaId) -> bool {
        self.old
            .writers
            .get(writer)
            .is_some_and(|it| self.old.site.contains(&it.author.public_key))
    }

    /// Whether another site has returned its own write to a restored fleet.
    fn is_returned(&self, dot: Dot) -> bool {
        let old = self
            .old
            .writers
            .get(&dot.replica)
            .filter(|_| !self.is_of_site(&dot.replica));
        let mut others = self
            .current
            .values()
            .filter(|it| !self.old.site.contains(&it.author.public_key));
        old.is_some_and(|old| others.any(|it| positions(it, 0).contains(&(origin(old) + dot.seq))))
    }

    fn is_witnessed(&self, dot: Dot) -> bool {
        let at = self
            .old
            .writers
            .get(&dot.replica)
            .map(|it| origin(it) + dot.seq);
        at.is_some_and(|at| self.witnessed.iter().any(|range| range.contains(&at)))
    }

    fn is_present(&self, at: u64) -> bool {
        self.present.iter().any(|range| range.contains(&at))
    }

    /// Walks both copies in key order.
    fn compare(
        &self,
        chunks: impl Iterator<Item = Result<Bytes, RebaseError>>,
        visit: &mut dyn FnMut(&Key, Difference<'_>) -> Result<(), RebaseError>,
    ) -> Result<(), RebaseError> {
        let mut image = Rows::new(self.old.database, chunks);
        let mut rows = self
            .view
            .scan(KeyRange::stored(), Order::Ascending, Projection::Rows);
        let (mut old, mut new) = (None, None);
        loop {
            if old.is_none() {
                old = image.next_row()?;
            }
            if new.is_none() {
                new = rows.next().transpose()?;
            }
            let Some(key) = old.iter().chain(&new).map(|it| it.0.clone()).min() else {
                return Ok(());
            };
            let [before, after] = [&mut old, &mut new].map(|next| {
                next.take_if(|it| it.0 == key)
                    .map(|it| it.1)
                    .unwrap_or_default()
            });
            if !key.is_reserved() {
                visit(&key, self.difference(&before, &after))?;
            }
        }
    }

    fn difference<'r>(&self, old: &'r Row, new: &Row) -> Difference<'r> {
        let mut found = Difference::default();
        let is_new = |it: &&Sibling| seq_of(&self.current, &it.dot.replica) < it.dot.seq;
        found
            .added
            .extend(old.siblings().iter().rev().filter(is_new));
        let touch = |row: &Row, it: &Sibling| Touch {
            generation: row.generation(&it.dot),
            expiry: it.expiry,
        };
        for sibling in new.siblings() {
            let find = |dot| old.siblings().iter().find(|it| it.dot == dot);
            let known: Option<Vec<_>> = self.names_in_image(sibling.dot).map(find).collect();
            found.removed.extend(known.is_none().then_some(sibling.dot));
            for same in known.into_iter().flatten() {
                found.added.retain(|it| it.dot != same.dot);
                let ours = touch(old, same);
                if ours.generation > 0 && ours.beats(touch(new, sibling)) {
                    found.touched.push((sibling.dot, ours, same));
                }
            }
        }
        found
    }

    /// The dots under which the old copy had merged a current block.
    fn names_in_image(&self, dot: Dot) -> impl Iterator<Item = Dot> {
        let writer = self.current.get(&dot.replica);
        let writer = writer.filter(|it| self.old.site.contains(&it.author.public_key));
        let at = writer.map(|it| origin(it) + dot.seq);
        let originals = self.lost.iter().filter_map(move |(&replica, range)| {
            let at = at.filter(|at| range.contains(at))?;
            let seq = at - origin(self.old.writers.get(&replica)?);
            // A stranger could choose the positions of the site's ordinary writes.
            Some(Dot { replica, seq })
                .filter(|it| self.is_of_site(&replica) || self.is_witnessed(*it))
        });
        originals.chain((seq_of(&self.old.writers, &dot.replica) >= dot.seq).then_some(dot))
    }

    /// An empty draft of a new writer, whose first block will have the position after `origin`.
    fn new_writer(&self, origin: u64, env: &mut Env<'_>) -> Draft {
        loop {
            let author = Author {
                public_key: env.signer.public_key(),
                nonce: origin << SALT_BITS | ((env.random)() % (1 << SALT_BITS)),
            };
            let ids = [author, witness(self.old, author)].map(|it| it.replica(&self.old.database));
            if !ids
                .iter()
                .any(|id| self.old.writers.contains_key(id) || self.current.contains_key(id))
            {
                return Draft {
                    database: self.old.database,
                    author,
                    seq: 0,
                    stamp: Stamp(0),
                    parents: Vec::new(),
                    ops: Vec::new(),
                    answers: Vec::new(),
                };
            }
        }
    }

    fn seal(&self, mut draft: Draft, env: &mut Env<'_>) -> Result<Block, crdt::BlockError> {
        if draft.ops.is_empty() {
            // A block without ops is valid only as the record of a request.
            let id = u128::from(draft.author.nonce) << 64 | u128::from(draft.seq);
            let (request, ops) = (
                self.old.scope.request(RequestId(id.to_be_bytes())),
                Vec::new(),
            );
            draft.answers.push(Answer { request, ops });
        }
        Block::seal(draft.clone(), env.signer).or_else(|_| {
            // The block has outgrown its original. Later deletes supply the rest.
            draft.ops.iter_mut().for_each(|op| op.superseded.clear());
            Block::seal(draft, env.signer)
        })
    }

    fn seal_puts(
        &self,
        missing: BTreeSet<u64>,
        mut puts: Puts,
        env: &mut Env<'_>,
    ) -> Result<Vec<Block>, RebaseError> {
        let (mut blocks, missing) = (Vec::new(), Vec::from_iter(missing));
        for run in missing.chunk_by(|a, b| a + 1 == *b) {
            let writer = self.new_writer(run.first().map_or(0, |at| at - 1), env);
            blocks.push(self.seal(
                Draft {
                    author: witness(self.old, writer.author),
                    seq: 1,
                    ..writer.clone()
                },
                env,
            )?);
            let mut earlier: BTreeMap<Key, Vec<u64>> = BTreeMap::new();
            for (seq, at) in (1..).zip(run) {
                let (stamp, ops) = puts.remove(at).unwrap_or((Stamp(0), BTreeMap::new()));
                let mut draft = Draft {
                    seq,
                    stamp,
                    ..writer.clone()
                };
                for (key, mut op) in ops {
                    let kept = earlier.entry(key).or_default();
                    op.kept.clone_from(kept);
                    kept.push(seq);
                    draft.ops.push(op);
                }
                blocks.push(self.seal(draft, env)?);
            }
        }
        Ok(blocks)
    }

    fn seal_others(&self, mut ops: Vec<Op>, env: &mut Env<'_>) -> Result<Vec<Block>, RebaseError> {
        let mut writer = self.new_writer(((env.random)() & MAX_UINT) >> SALT_BITS, env);
        let mut blocks = Vec::new();
        while !ops.is_empty() {
            writer.seq += 1;
            let (mut draft, mut bytes) = (writer.clone(), 0);
            while let Some(op) = ops.pop_if(|_| bytes < BLOCK_BYTES) {
                bytes += weight(&op);
                draft.ops.push(op);
            }
            blocks.push(Block::seal(draft, env.signer)?);
        }
        Ok(blocks)
    }
}
