//! Version vectors against a plain map, at sizes on both sides of the trie's splits.

use std::collections::BTreeMap;

use crdt::{ReplicaId, VersionVector};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

type Model = BTreeMap<ReplicaId, u64>;

fn check(ours: &(VersionVector, Model), theirs: &(VersionVector, Model)) {
    let mut beyond = ours.1.clone();
    beyond.retain(|id, seq| theirs.1.get(id) < Some(seq));
    assert!(ours.0.iter().eq(ours.1.clone()));
    assert_eq!(ours.0.len(), ours.1.len());
    assert!(ours.0.beyond(&theirs.0).iter().eq(beyond.clone()));
    assert_eq!(theirs.0.dominates(&ours.0), beyond.is_empty());
    assert_eq!(ours.0 == theirs.0, ours.1 == theirs.1);
    assert_eq!(ours.0.hash() == theirs.0.hash(), ours.1 == theirs.1);
}

#[test]
fn version_vectors_behave_like_maps() {
    let mut rng = StdRng::seed_from_u64(1);
    // A spread of 1 gives ids that differ only in their last bits, the deepest possible trie.
    for (writers, spread) in [
        (5, 1),
        (70, 1),
        (600, 1),
        (70, u128::MAX / 70),
        (2_000, u128::MAX / 2_000),
    ] {
        let mut sides: [(VersionVector, Model); 2] = Default::default();
        for round in 1..200 {
            sides.rotate_left(rng.random_range(0..2));
            let [ours, theirs] = &mut sides;
            match rng.random_range(0..8) {
                0 => ours.clone_from(theirs),
                1 => ours.0 = ours.1.clone().into_iter().rev().collect(),
                2 => {
                    ours.0.merge(&theirs.0);
                    for (id, seq) in &theirs.1 {
                        ours.1.insert(*id, *ours.1.get(id).unwrap_or(seq).max(seq));
                    }
                }
                kind => {
                    for _ in 0..if kind == 3 { writers / 5 } else { 1 } {
                        let id = ReplicaId((rng.random_range(0..writers) * spread).to_be_bytes());
                        let seq = rng.random_range(1..=round);
                        ours.0.raise(id, seq);
                        ours.1.insert(id, seq.max(*ours.1.get(&id).unwrap_or(&0)));
                    }
                }
            }
            check(ours, theirs);
            check(theirs, ours);
        }
    }
}
