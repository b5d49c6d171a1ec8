//! Compares the trash with the rows' differences, across catch-ups, repairs, purges and crashes.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::{
    DatabaseId, Dot, Durability, Key, KeyRange, Order, Projection, ReplicaId, SnapshotWrite, Store,
    View as _, WriteSet,
};
use kvdb_proto::internal::trash::TrashPurge;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trash::entries;
use super::{Fixture, copy, model, open};
use crate::store::shared_values::retained_bytes;
use crate::store::{Family, RocksStore, RocksView, StoreError};

type Values = BTreeMap<(Key, Dot), Bytes>;

/// The values in the rows, or only those without an expiry.
fn live_values(store: &RocksStore, database: &DatabaseId, with_expiring: bool) -> Values {
    let view = store.view(database).unwrap();
    let mut values = Values::new();
    for found in view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows) {
        let (key, row) = found.unwrap();
        for sibling in row.siblings() {
            if !key.is_reserved() && (with_expiring || sibling.expiry.is_none()) {
                let value = kvdb_proto::list::value(&view, &key, sibling).unwrap();
                values.insert((key.clone(), sibling.dot), value);
            }
        }
    }
    values
}

fn trashed_values(store: &RocksStore, database: &DatabaseId) -> Values {
    let entries = entries(store, database).into_iter();
    entries
        .map(|lost| ((lost.key, lost.dot), lost.value.expect("a stored value")))
        .collect()
}

/// A store that notes which values each commit loses.
struct Observed {
    store: RocksStore,
    random: SmallRng,
    /// Must be in the trash.
    lost: Values,
    /// May be in it: a repair has restored them.
    optional: Values,
    purges: u64,
    switches: u64,
}

impl Observed {
    fn check(&self, store: &RocksStore, database: &DatabaseId) {
        let trashed = trashed_values(store, database);
        for (id, value) in &self.lost {
            assert!(trashed.get(id) == Some(value), "{id:?} is not in the trash");
        }
        for (id, value) in &trashed {
            let expected = self.lost.get(id).or(self.optional.get(id));
            assert!(expected == Some(value), "{id:?} was purged, or never lost");
        }
        assert_eq!(store.trash_usage().unwrap().entries, trashed.len() as u64);
    }

    fn purge(&mut self, database: &DatabaseId) {
        self.purges += 1;
        let purge = TrashPurge {
            horizon: [(ReplicaId([0; 16]), self.purges)].into_iter().collect(),
            through: self.store.meta(database).unwrap().revision,
            known: None,
        };
        self.store.purge_trash(database, &purge, |_| true).unwrap();
        self.lost.clear();
        self.optional.clear();
    }
}

impl Store for Observed {
    type Error = StoreError;
    type View<'a> = RocksView<'a>;

    fn view(&self, database: &DatabaseId) -> Result<RocksView<'_>, StoreError> {
        self.store.view(database)
    }

    fn commit(&mut self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        let Some(database) = sets.first().map(|it| it.database) else {
            return self.store.commit(sets, durability);
        };
        let mut before = live_values(&self.store, &database, false);
        self.store.commit(sets, durability)?;
        let after = live_values(&self.store, &database, false);
        let steps = || sets.iter().flat_map(|it| &it.snapshot);
        let replaces = steps().any(|it| matches!(it, SnapshotWrite::Replace { .. }));
        let switches = replaces || steps().any(|it| matches!(it, SnapshotWrite::Switch { .. }));
        for (_, block) in sets.iter().flat_map(|it| &it.blocks) {
            for op in block.ops() {
                if let crdt::Change::Put {
                    value,
                    expiry: None,
                } = &op.change
                {
                    before.insert((op.key.clone(), block.dot()), value.clone());
                }
            }
        }
        before.retain(|id, _| !after.contains_key(id));
        if replaces {
            self.optional.extend(
                self.lost
                    .iter()
                    .map(|(id, value)| (id.clone(), value.clone())),
            );
            self.lost.retain(|id, _| !after.contains_key(id));
        } else {
            self.lost.extend(before);
        }
        if switches {
            self.switches += 1;
            // Before anything has processed the switch's leftovers.
            self.store.0.inner.sync()?;
            let rocks = self.store.0.inner.rocks();
            rocks.wait_for_compact(&rocksdb::WaitForCompactOptions::default())?;
            let killed = copy(self.store.path());
            self.check(&open(killed.path()), &database);
        }
        match self.random.random_range(0..if switches { 4 } else { 100 }) {
            0 => self.purge(&database),
            1 => self.store.remove_dropped()?,
            _ => {}
        }
        Ok(())
    }

    fn write_mirror(
        &mut self,
        database: &DatabaseId,
        records: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), StoreError> {
        self.store.write_mirror(database, records)
    }
}

#[test]
fn trash_has_exactly_the_values_that_were_lost_since_the_last_purge() {
    let seeds = std::env::var("SEEDS").map_or(24, |count| count.parse().unwrap());
    let mut lost = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let fixture = Fixture::with_trash();
        let id = fixture.writer.replica.database();
        let observed = Observed {
            store: fixture.store.clone(),
            random: SmallRng::seed_from_u64(seed),
            lost: Values::new(),
            optional: Values::new(),
            purges: 0,
            switches: 0,
        };
        let observed = model::check(observed, id, seed);
        let store = &observed.store;
        assert!(observed.switches > 0);
        observed.check(store, &id);
        lost += observed.lost.len();

        store.empty_trash(&id).unwrap();
        store.remove_dropped().unwrap();
        assert_eq!(store.verify(&id).unwrap().damages, []);
        let large = |len: &usize| *len > 512;
        let live = live_values(store, &id, true);
        let live: usize = live.values().map(Bytes::len).filter(large).sum();
        let retained = retained_bytes(&store.0.inner, store.numbers(&id).unwrap().values).unwrap();
        let records = store.raw_records(Family::Values).unwrap();
        let stored = records.iter().map(|(_, record)| record.len() - 1);
        assert_eq!(
            stored.filter(large).sum::<usize>() as u64,
            live as u64 + retained
        );
    }
    assert!(lost > 100, "only {lost} values were lost");
}
