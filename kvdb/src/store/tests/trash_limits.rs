//! Compares the evictions of several databases with the rules of the limits, with and without a running undo.

use crdt::{Change, DatabaseId, Prefix};
use kvdb_proto::internal::trash::{Queue, TrashedValue, UndoChoice};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trash::entries;
use super::{Fixture, Writer, noise};
use crate::clock::wall_time;
use crate::store::trash::{UndoId, UndoPlan};

const LIMIT: u64 = 40_000;
const MAX_VALUE_BYTES: usize = 1_000;
/// A trim may exceed its goal by one entry and one turn.
const TOLERANCE: u64 = MAX_VALUE_BYTES as u64 + 200 + LIMIT / 16;

fn bytes(entries: &[TrashedValue], queue: Queue) -> u64 {
    let queued = entries.iter().filter(|lost| lost.queue == queue);
    queued.map(TrashedValue::cost).sum()
}

fn undo() -> UndoId {
    UndoId {
        selection: Prefix::root().into(),
        choice: UndoChoice::Last,
    }
}

#[test]
fn trim_evicts_from_the_largest_database_and_spares_only_the_values_of_an_undo() {
    let mut trims = 0;
    for seed in 0..10 {
        let mut random = SmallRng::seed_from_u64(seed);
        let Fixture { mut store, dir, .. } = Fixture::with_trash();
        let mut writers = ["a", "b", "c"].map(|name| Writer::new(&store, name));
        let ids: [DatabaseId; 3] = writers.each_ref().map(|it| it.replica.database());
        for _ in 0..12 {
            let mut protected = entries(&store, &ids[0]);
            protected.retain(|_| random.random_bool(0.3));
            let mut plan = UndoPlan::default();
            for lost in &protected {
                plan.restore(lost);
            }
            let protection = store.protect(ids[0], undo(), plan);
            let writer = &mut writers[random.random_range(0..3)];
            let delete_odds = random.random_range(0.0..1.0);
            for _ in 0..random.random_range(1..60) {
                let value = noise(seed, random.random_range(0..MAX_VALUE_BYTES));
                writer.put(&mut store, "/k", &value);
                if random.random_bool(delete_odds) {
                    (writer.write(&mut store, "/k", Change::Tombstone, None)).unwrap();
                }
            }
            let before = ids.map(|id| entries(&store, &id));
            store.trim_trash_to(LIMIT, wall_time()).unwrap();
            let after = ids.map(|id| entries(&store, &id));
            drop(protection);

            let total = store.trash_usage().unwrap().bytes;
            assert!(total <= LIMIT, "seed {seed}");
            assert!(before == after || total + TOLERANCE > LIMIT, "seed {seed}");
            assert!(protected.iter().all(|lost| after[0].contains(lost)));
            let mut evictable = after.clone();
            evictable[0].retain(|lost| !protected.contains(lost));
            for (earlier, later) in before.iter().zip(&after) {
                for queue in Queue::ALL {
                    if bytes(later, queue) == bytes(earlier, queue) {
                        continue;
                    }
                    trims += 1;
                    for other in &evictable {
                        assert!(bytes(other, queue) <= bytes(later, queue) + TOLERANCE);
                        let mut before_it = Queue::ALL.into_iter().take_while(|it| *it != queue);
                        assert!(before_it.all(|it| bytes(other, it) == 0), "seed {seed}");
                    }
                }
            }
        }
        store.trim_trash_to(0, wall_time()).unwrap();
        assert_eq!(store.trash_usage().unwrap().entries, 0);
        drop((store, dir));
    }
    assert!(trims > 50, "only {trims} queues were trimmed");
}

#[test]
fn protection_outlasts_a_page_only_if_another_follows() {
    let fixture = Fixture::with_trash();
    let store = &fixture.store;
    let id = fixture.writer.replica.database();
    let mut first = store.protect(id, undo(), UndoPlan::default());
    first.expect_next_page();
    drop(first);
    assert!(store.resume_protection(id, &undo()).is_some());
    assert!(store.resume_protection(id, &undo()).is_none());
}
