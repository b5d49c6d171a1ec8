//! Large values that a block and a row share.

use bytes::Bytes;
use crdt::{
    Block, BlockHash, Change, Durability, Ed25519Signer, Env, Input, LocalOp, LocalWrite, Step,
    Store as _, Token, View as _, WallTime,
};
use rand::{RngExt as _, SeedableRng as _};

use super::{Fixture, key, model, noise, put, truncation};
use crate::store::Family;
use crate::store::shared_values::retained_bytes;

impl Fixture {
    /// Checks that every block of the history is whole, by both ways of reading it.
    pub(super) fn history(&self) -> Vec<Block> {
        let id = self.writer.replica.database();
        let view = self.store.view(&id).unwrap();
        let is_switch = |dot: &crdt::Dot| dot.seq == 0;
        let log = self.store.read_log(&id, 0, usize::MAX, &is_switch).unwrap();
        let read = |(_, dot, bytes): (u64, _, Bytes)| {
            let stored = view.block(&dot).unwrap().unwrap();
            assert_eq!(
                (stored.hash, &stored.bytes),
                (BlockHash::of(&bytes), &bytes)
            );
            Block::from_store(bytes).unwrap()
        };
        log.blocks.into_iter().map(read).collect()
    }

    pub(super) fn stored_bytes(&self, family: Family) -> usize {
        let records = self.store.raw_records(family).unwrap();
        records.iter().map(|(_, record)| record.len()).sum()
    }

    /// Commits the inputs in one turn.
    pub(super) fn commit(&mut self, inputs: Vec<Input>) {
        let replica = &mut self.writer.replica;
        let signer = Ed25519Signer::from_seed([7; 32]);
        let mut env = Env {
            now: WallTime(1_000),
            signer: &signer,
            random: &mut || 0,
        };
        let view = self.store.view(&replica.database()).unwrap();
        let mut turn = replica.begin();
        for input in inputs {
            replica.handle(input, &mut env, &view, &mut turn).unwrap();
        }
        let step = replica.finish(turn);
        drop(view);
        Step::commit_all(vec![step], &mut self.store, Durability::Buffered).unwrap();
    }
}

#[test]
fn catching_up_leaves_a_sound_store_without_stray_values() {
    let seeds = std::env::var("SEEDS").map_or(16, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let Fixture {
            dir: _dir,
            store,
            writer,
        } = Fixture::new();
        let id = writer.replica.database();
        let store = model::check(store, id, seed);
        let verified = store.verify(&id).unwrap();
        assert!(verified.is_sound(), "seed {seed}: {:?}", verified.damages);
        store.remove_dropped().unwrap();
        let view = store.view(&id).unwrap();
        let rows = view.scan(
            crdt::KeyRange::stored(),
            crdt::Order::Ascending,
            crdt::Projection::Keys,
        );
        let siblings = rows.flat_map(|row| row.unwrap().1.into_siblings());
        let live: u64 = siblings
            .map(|it| u64::from(it.len))
            .filter(|it| *it > 512)
            .sum();
        let retained = retained_bytes(&store.0.inner, store.numbers(&id).unwrap().values).unwrap();
        let records = store.raw_records(Family::Values).unwrap();
        let values = records
            .iter()
            .map(|(_, value)| value.len() as u64 - 1)
            .filter(|it| *it > 512);
        assert_eq!(values.sum::<u64>(), live + retained, "seed {seed}");
    }
}

#[test]
fn large_value_is_stored_once_until_it_leaves_its_row_and_the_history() {
    for len in [513, 65_535, 65_536] {
        let mut fixture = Fixture::new();
        fixture.put("/a", &noise(1, len));
        assert!(fixture.stored_bytes(Family::Blocks) < 300);
        fixture.delete("/a");
        assert_eq!(fixture.history()[0].ops()[0].change, put(&noise(1, len)));
        let usage = fixture.store.disk_use().unwrap();
        assert!(usage.live == 0 && usage.history >= len as u64, "{usage:?}");
        fixture.truncate(1);
        assert_eq!(fixture.stored_bytes(Family::Values), 0);
    }
}

#[test]
fn history_outlasts_a_switch_of_rows() {
    let mut fixture = Fixture::new();
    fixture.put("/kept", b"small");
    for seed in 0..12 {
        fixture.put("/dropped", &noise(seed, 1 << 20));
    }
    let before = fixture.history();
    fixture.replace_rows("/kept");
    fixture.store.remove_dropped().unwrap();
    assert!(fixture.history() == before);
    assert!(fixture.stored_bytes(Family::Blocks) < 4_000);
    fixture.truncate(u64::MAX);
    assert_eq!(fixture.stored_bytes(Family::Values), 0);
}

#[test]
fn stored_values_are_those_of_the_rows_and_the_history() {
    let mut fixture = Fixture::new();
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    let id = fixture.writer.replica.database();
    let mut retained = 0;
    for round in 0..300 {
        let revision = fixture.store.meta(&id).unwrap().revision;
        let mut inputs = Vec::new();
        for _ in 0..random.random_range(1..4) {
            let op = |at| {
                let change = match random.random_range(0..4) {
                    0 => Change::Tombstone,
                    1 => put(&noise(round, 512)),
                    _ => put(&noise(random.random(), 600)),
                };
                LocalOp::new(key(&format!("/{}", at + random.random_range(0..3))), change)
            };
            inputs.push(Input::Write(vec![LocalWrite {
                token: Token(0),
                request: None,
                ops: [0, 3].map(op).into(),
            }]));
        }
        if random.random_ratio(1, 4) {
            let through = revision.saturating_sub(random.random_range(0..6));
            inputs.insert(random.random_range(0..2), truncation(through));
        }
        fixture.commit(inputs);
        fixture.history();
        retained = retained.max(retained_bytes(&fixture.store.0.inner, 1).unwrap());
    }
    assert!(retained > 0);
    fixture.truncate(u64::MAX);
    let view = fixture.store.view(&id).unwrap();
    let mut live = 0;
    for key in (0..6).map(|at| key(&format!("/{at}"))) {
        let row = view.row(&key).unwrap();
        for sibling in row.siblings().iter().filter(|it| it.len == 600) {
            assert!(view.value(&key, &sibling.dot).unwrap().is_some());
            live += 1;
        }
    }
    assert!(live > 0);
    assert_eq!(
        fixture.store.raw_records(Family::Values).unwrap().len(),
        live
    );
}
