//! Corrupt tables that several databases share.

use std::fs;
use std::path::Path;

use crdt::DatabaseId;
use rocksdb::WaitForCompactOptions;
use tempfile::TempDir;

use super::{Fixture, Writer, copy, name, noise, open};
use crate::store::migrate::MIGRATIONS;
use crate::store::{CORRUPTION_FILE, Family, RawRecord, Reclaim, RocksStore, StoreOptions};

/// The start of the keys of the database `victim`.
const VICTIM: [u8; 4] = [0, 0, 0, 2];

/// A closed store. One table of level 0 has the records of `victim`, between those of two other databases.
struct SharedTable {
    dir: TempDir,
    family: Family,
    file: String,
    victim: DatabaseId,
    /// The records of the other databases.
    others: Vec<RawRecord>,
}

impl SharedTable {
    /// Flips a bit at the offset that `offset` gives for the table's length.
    fn corrupt_at(family: Family, offset: fn(usize) -> usize) -> Self {
        let len = if family == Family::Values { 2_000 } else { 300 };
        let mut fixture = Fixture::new();
        let mut victim = Writer::new(&fixture.store, "victim");
        let mut last = Writer::new(&fixture.store, "last");
        // An older table has these values, and only the corrupt one hides them.
        fixture.put("/deleted", &noise(1, len));
        fixture.put("/replaced", &noise(2, len));
        let demo = fixture.writer.replica.database();
        fixture.store.reclaim(&demo, Reclaim::Everything).unwrap();
        fixture.delete("/deleted");
        fixture.put("/replaced", &noise(3, len));
        fixture.truncate(u64::MAX);
        for n in 0..1_000 {
            victim.put(&mut fixture.store, &format!("/{n:03}"), &noise(10 + n, len));
        }
        last.put(&mut fixture.store, "/kept", &noise(4, len));
        fixture.store.0.flush().unwrap();
        settle(&fixture.store);
        let mut others = fixture.store.raw_records(family).unwrap();
        others.retain(|(key, _)| !key.starts_with(&VICTIM));
        let mut tables = fixture.store.0.inner.rocks().live_files().unwrap();
        tables.retain(|it| it.column_family_name == family.name());
        let table = tables.iter().max_by_key(|it| it.size).unwrap();
        assert_eq!(table.level, 0);
        let file = table.name.trim_start_matches('/').to_owned();
        let (dir, _) = fixture.close();
        let mut bytes = fs::read(dir.path().join(&file)).unwrap();
        bytes[offset(table.size)] ^= 1;
        fs::write(dir.path().join(&file), bytes).unwrap();
        Self {
            dir,
            family,
            file,
            victim: victim.replica.database(),
            others,
        }
    }

    fn find_corruption(&self) {
        let store = open(self.dir.path());
        assert!(!store.verify(&self.victim).unwrap().is_sound());
    }

    fn drop_victim(&self) {
        let store = open(self.dir.path());
        assert!(self.dir.path().join(&self.file).exists());
        store.drop_database(&name("victim")).unwrap().unwrap();
        store.remove_dropped().unwrap();
        assert!(store.corrupt_table().is_some());
    }

    fn assert_removed_by_a_start(&self, path: &Path) {
        let store = open(path);
        assert!(!path.join(&self.file).exists());
        assert!(!path.join(CORRUPTION_FILE).exists());
        assert_eq!(*store.0.inner.corruption.paused.lock(), [false; 10]);
        assert_eq!(store.raw_records(self.family).unwrap(), self.others);
        compact(&store, self.family);
        store.0.flush().unwrap();
        assert_eq!(store.raw_records(self.family).unwrap(), self.others);
        for record in store.databases().unwrap() {
            assert!(store.verify(&record.id).unwrap().is_sound());
        }
    }
}

fn settle(store: &RocksStore) {
    let options = WaitForCompactOptions::default();
    store.0.inner.rocks().wait_for_compact(&options).unwrap();
}

/// Compacts a family, whatever the store knows about its tables.
fn compact(store: &RocksStore, family: Family) {
    let inner = &store.0.inner;
    let handle = inner.family(family);
    inner
        .rocks()
        .compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
}

#[test]
fn start_removes_a_corrupt_table_and_keeps_the_other_databases_also_after_a_crash() {
    for family in [Family::Rows, Family::Values] {
        let shared = SharedTable::corrupt_at(family, |len| len / 2);
        shared.find_corruption();
        shared.drop_victim();
        let interrupted = copy(shared.dir.path());
        shared.assert_removed_by_a_start(shared.dir.path());

        let options = StoreOptions::default();
        let store = RocksStore::open_with(interrupted.path(), &options, MIGRATIONS).unwrap();
        assert_eq!(store.supersede_corrupt_tables().unwrap().len(), 1);
        settle(&store);
        shared.assert_removed_by_a_start(copy(interrupted.path()).path());
    }
}

#[test]
fn table_stays_and_reports_another_database_that_needs_its_corrupt_block() {
    let shared = SharedTable::corrupt_at(Family::Rows, |_| 10);
    shared.find_corruption();
    shared.drop_victim();
    let store = open(shared.dir.path());
    assert!(shared.dir.path().join(&shared.file).exists());
    let demo = store.find_database(&name("demo")).unwrap().unwrap();
    assert!(store.corrupt().contains_key(&demo.id));
}

#[test]
fn store_accepts_writes_after_a_compaction_has_met_a_corrupt_table() {
    let shared = SharedTable::corrupt_at(Family::Rows, |len| len / 2);
    let store = open(shared.dir.path());
    compact(&store, Family::Rows);
    assert!(store.0.flush().is_err());
    drop(store);
    let store = open(shared.dir.path());
    // More tables than level 0 may have, all within the corrupt one's keys.
    let key = [&VICTIM[..], b"/new"].concat();
    for _ in 0..8 {
        store.put_raw(Family::Rows, &key, Some(b"1")).unwrap();
        store.0.flush().unwrap();
        settle(&store);
    }
    assert!(!store.erase_dropped().unwrap());
    store.0.flush().unwrap();
    drop(store);
    shared.drop_victim();
    shared.assert_removed_by_a_start(shared.dir.path());
}
