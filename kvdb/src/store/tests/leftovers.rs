//! A join shares the large values of the live rows, and frees exactly those that lose their last owner.

use bytes::Bytes;
use crdt::{Dot, ReplicaId, SnapshotWrite, Store as _, View as _};

use super::{Fixture, key, name, noise, open};
use crate::store::{Family, RocksStore};

const VALUE_BYTES: usize = 1_000;

fn stored_values(store: &RocksStore) -> usize {
    let records = store.raw_records(Family::Values).unwrap();
    let values = records
        .iter()
        .filter(|(_, record)| record.len() > VALUE_BYTES);
    values.count()
}

/// A value of a writer whose blocks the fixture has not merged.
fn foreign_value(seq: u64) -> SnapshotWrite {
    SnapshotWrite::Value {
        key: key("/foreign"),
        dot: Dot {
            replica: ReplicaId([9; 16]),
            seq,
        },
        value: Bytes::from(noise(seq, VALUE_BYTES)),
    }
}

#[test]
fn join_writes_no_value_that_the_node_has() {
    let mut fixture = Fixture::new();
    let value = noise(1, VALUE_BYTES);
    fixture.put("/a", &value);
    let (key, row) = fixture.row("/a");
    let dot = row.siblings()[0].dot;
    let before = fixture.store.raw_records(Family::Values).unwrap();
    let writes = vec![
        SnapshotWrite::Build,
        SnapshotWrite::Copy {
            key: key.clone(),
            dot,
        },
        // A release before 0.6.0 sends every value. This one would be noticed if it were stored.
        SnapshotWrite::Value {
            key: key.clone(),
            dot,
            value: Bytes::from(noise(2, VALUE_BYTES)),
        },
        SnapshotWrite::Append(vec![(key.clone(), row)]),
        SnapshotWrite::Seal,
        SnapshotWrite::Switch { revision: 2 },
    ];
    fixture.build(writes).unwrap();
    fixture.store.remove_dropped().unwrap();
    assert_eq!(fixture.store.raw_records(Family::Values).unwrap(), before);

    let (dir, id) = fixture.close();
    let store = open(dir.path());
    store.remove_dropped().unwrap();
    assert_eq!(
        store.view(&id).unwrap().value(&key, &dot).unwrap().unwrap(),
        value
    );
    store.drop_database(&name("demo")).unwrap();
    store.remove_dropped().unwrap();
    assert_eq!(store.raw_records(Family::Values).unwrap(), []);
}

#[test]
fn values_that_a_join_removes_are_freed_after_a_crash() {
    let mut fixture = Fixture::new();
    // More than one batch.
    for seed in 0..1_100 {
        fixture.put(&format!("/{seed}"), &noise(seed, VALUE_BYTES));
    }
    fixture.truncate(u64::MAX);
    fixture.replace_rows("/7");
    fixture.sync();
    let killed = fixture.killed();
    for store in [fixture.store.clone(), open(killed.path())] {
        assert_eq!(stored_values(&store), 1_100);
        store.remove_dropped().unwrap();
        assert_eq!(store.raw_records(Family::Values).unwrap().len(), 1);
        assert_eq!(store.leftovers().unwrap(), []);
    }
}

#[test]
fn abandoned_join_frees_only_the_values_that_it_has_added() {
    let mut fixture = Fixture::new();
    fixture.put("/a", &noise(0, VALUE_BYTES));
    let before = fixture.store.raw_records(Family::Values).unwrap();
    let writes = vec![SnapshotWrite::Build, foreign_value(1), foreign_value(2)];
    fixture.build(writes).unwrap();
    fixture.store.remove_dropped().unwrap();
    assert_eq!(stored_values(&fixture.store), 3);
    fixture.sync();
    let killed = fixture.killed();
    fixture.build(vec![SnapshotWrite::Discard]).unwrap();
    for store in [fixture.store.clone(), open(killed.path())] {
        store.remove_dropped().unwrap();
        assert_eq!(store.raw_records(Family::Values).unwrap(), before);
    }
}

#[test]
fn abandoned_join_spares_a_value_that_the_next_join_has_added_again() {
    let mut fixture = Fixture::new();
    let writes = vec![SnapshotWrite::Build, foreign_value(1), foreign_value(2)];
    fixture.build(writes).unwrap();
    fixture
        .build(vec![SnapshotWrite::Build, foreign_value(2)])
        .unwrap();
    fixture.store.remove_dropped().unwrap();
    assert_eq!(stored_values(&fixture.store), 1);
}

#[test]
fn drop_during_a_join_leaves_no_record() {
    let mut fixture = Fixture::new();
    fixture.put("/a", &noise(0, VALUE_BYTES));
    fixture.replace_rows("/a");
    fixture
        .build(vec![SnapshotWrite::Build, foreign_value(1)])
        .unwrap();
    fixture.store.drop_database(&name("demo")).unwrap();
    fixture.store.remove_dropped().unwrap();
    assert_eq!(fixture.store.raw_records(Family::Values).unwrap(), []);
    assert_eq!(fixture.store.leftovers().unwrap(), []);
}
