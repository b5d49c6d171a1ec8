//! A naive reference model that computes the state of a set of blocks.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::block::{Block, Change};
use crate::data::dot::{Dot, ReplicaId, VersionVector};
use crate::data::heads::{Head, Heads};
use crate::data::key::Key;
use crate::data::row::{Digest, Sibling, check};

/// The state determined by a set of merged blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The siblings alive at each key, winner first, with their values.
    pub rows: BTreeMap<Key, Vec<Sibling>>,
    /// The blocks that no other block of the set has as a parent.
    pub heads: Heads,
    /// The version vector of the set.
    pub vv: VersionVector,
    /// The sum of all checks.
    pub digest: Digest,
}

impl Reference {
    /// Computes the state of a set of blocks, ignoring order and duplicates.
    ///
    /// # Panics
    /// If the set is not causally closed.
    #[must_use]
    #[expect(clippy::too_many_lines, reason = "the whole model, in one place")]
    pub fn fold<'a>(blocks: impl IntoIterator<Item = &'a Block>) -> Self {
        let set: BTreeMap<Dot, &Block> = blocks
            .into_iter()
            .map(|block| (block.dot(), block))
            .collect();
        let mut parents = BTreeSet::new();
        let mut superseded = BTreeSet::new();
        let mut touches: BTreeMap<(&Key, Dot), Vec<(u64, u64)>> = BTreeMap::new();
        // Each writer's live seqs at each key, according to its own blocks, which the loop visits
        // in order.
        let mut own: BTreeMap<(&Key, ReplicaId), Vec<u64>> = BTreeMap::new();
        for (Dot { replica, seq }, block) in &set {
            for op in block
                .ops()
                .iter()
                .filter(|op| op.change != Change::Tombstone)
            {
                let earlier = own.entry((&op.key, *replica)).or_default();
                let gone = earlier.extract_if(.., |seq| !op.kept.contains(seq));
                superseded.extend(gone.map(|seq| {
                    (
                        &op.key,
                        Dot {
                            replica: *replica,
                            seq,
                        },
                    )
                }));
                earlier.push(*seq);
            }
            parents.extend(block.parents().iter().map(|parent| parent.dot));
            for op in block.ops() {
                for named in op.superseded.iter().map(|dot| (&op.key, *dot)) {
                    match op.touch() {
                        Some(touch) => {
                            let until = touch.expiry.map_or(u64::MAX, crate::data::Expiry::unix_ms);
                            touches
                                .entry(named)
                                .or_default()
                                .push((touch.generation, until));
                        }
                        None => drop(superseded.insert(named)),
                    }
                }
            }
        }
        for named in parents.iter().chain(superseded.iter().map(|(_, dot)| dot)) {
            assert!(
                set.contains_key(named),
                "{named} is named but not in the set"
            );
        }
        let mut vv = VersionVector::default();
        let mut rows: BTreeMap<Key, Vec<Sibling>> = BTreeMap::new();
        let mut digest = Digest::default();
        // Ascending by dot, so that a gap shows.
        for (dot, block) in &set {
            assert_eq!(vv.get(&dot.replica) + 1, dot.seq, "a gap before {dot}");
            vv.raise(dot.replica, dot.seq);
            for op in block.ops() {
                let Change::Put { value, expiry } = &op.change else {
                    continue;
                };
                if superseded.contains(&(&op.key, *dot)) {
                    continue;
                }
                let touch = touches
                    .get(&(&op.key, *dot))
                    .and_then(|touches| touches.iter().max());
                let expiry = touch.map_or(*expiry, |(_, until)| {
                    crate::data::Expiry::at_unix_ms(*until)
                });
                let check = check(&op.key, dot, block.stamp(), expiry, value);
                digest.add(check);
                let len = u32::try_from(value.len()).unwrap_or(u32::MAX);
                let value = Some(value.clone());
                let sibling = Sibling {
                    dot: *dot,
                    stamp: block.stamp(),
                    expiry,
                    len,
                    check,
                    value,
                };
                rows.entry(op.key.clone()).or_default().push(sibling);
            }
        }
        for siblings in rows.values_mut() {
            siblings
                .sort_by_key(|one| std::cmp::Reverse((one.stamp, one.dot.replica, one.dot.seq)));
        }
        let heads = set
            .iter()
            .filter(|(dot, _)| !parents.contains(dot) && vv.get(&dot.replica) == dot.seq)
            .map(|(dot, block)| {
                (
                    *dot,
                    Head {
                        hash: block.hash(),
                        stamp: block.stamp(),
                    },
                )
            })
            .collect();
        Self {
            rows,
            heads,
            vv,
            digest,
        }
    }
}
