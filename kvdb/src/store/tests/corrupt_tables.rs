//! Corrupt tables that several databases share.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crdt::DatabaseId;
use kvdb_proto::format::layout::read_row_key;
use rocksdb::WaitForCompactOptions;
use tempfile::TempDir;

use super::{Fixture, Writer, files, name, noise, open};
use crate::store::{
    CORRUPTION_FILE, Family, RawRecord, Reclaim, RocksStore, StoreOpenError, StoreOptions,
};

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
    /// Flips two bits, which cannot be corrected, at the offset that `offset` gives for the table's length.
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
        bytes[offset(table.size)] ^= 3;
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
        // No blob file of the dropped database is left.
        assert!(store.blob_bytes().unwrap().0 < 100_000);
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
fn start_removes_a_corrupt_table_and_keeps_the_other_databases() {
    for family in [Family::Rows, Family::Values] {
        let shared = SharedTable::corrupt_at(family, |len| len / 2);
        shared.find_corruption();
        shared.drop_victim();
        shared.assert_removed_by_a_start(shared.dir.path());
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

/// Opens a store with the loss of its unreadable records.
fn accept_loss(path: &Path) -> RocksStore {
    let number = match RocksStore::open(path, &StoreOptions::default()) {
        Ok(store) => store.loss_number().unwrap(),
        Err(StoreOpenError::DamagedLog { number, .. }) => number,
        Err(error) => panic!("{error}"),
    };
    let options = StoreOptions {
        accept_loss: Some(number),
        ..StoreOptions::default()
    };
    let store = RocksStore::open(path, &options).unwrap();
    assert!(store.accepted_loss().is_some());
    assert_ne!(store.loss_number().unwrap(), number);
    store
}

fn tables(store: &RocksStore, family: Family) -> Vec<crate::store::files::Table> {
    let mut tables = crate::store::files::tables(&store.0.inner).unwrap();
    tables.retain(|it| it.family == family);
    tables.sort_by(|a, b| a.name.cmp(&b.name));
    tables
}

/// Flips two bits, which cannot be corrected.
fn flip(file: &Path, offset: u64) {
    let mut bytes = fs::read(file).unwrap();
    bytes[usize::try_from(offset).unwrap()] ^= 3;
    fs::write(file, bytes).unwrap();
}

/// Those of the records that a point read still returns.
fn readable(path: &Path, family: Family, all: &[RawRecord]) -> Vec<RawRecord> {
    let store = RocksStore::open_read_only(path, &StoreOptions::default()).unwrap();
    let is_readable = |(key, _): &&RawRecord| store.0.inner.get(family, key, |_| Ok(())).is_ok();
    all.iter().filter(is_readable).cloned().collect()
}

#[test]
fn rebuild_keeps_the_records_around_and_between_corrupt_blocks() {
    for (family, len) in [(Family::Rows, 300), (Family::Values, 2_000)] {
        let mut fixture = Fixture::new();
        let mut other = Writer::new(&fixture.store, "other");
        other.put(&mut fixture.store, "/kept", b"1");
        for n in 0..300 {
            fixture.put(&format!("/{}/{n:03}", n / 100), &noise(n, len));
        }
        fixture.truncate(u64::MAX);
        fixture.store.0.flush().unwrap();
        let all = fixture.store.raw_records(family).unwrap();
        let (dir, database) = fixture.close();
        let is_wanted = |name: &String| match family {
            Family::Rows => name == &tables(&open(dir.path()), family)[0].name,
            _ => name.contains(".blob"),
        };
        let (file, bytes) = files(dir.path())
            .into_iter()
            .find(|(name, _)| is_wanted(name))
            .unwrap();
        for percent in [0, 33, 34, 66, 85] {
            flip(
                &dir.path().join(&file),
                100 + bytes.len() as u64 * percent / 100,
            );
        }
        let expected = readable(dir.path(), family, &all);
        assert!((200..300).contains(&expected.len()), "{}", expected.len());
        let store = accept_loss(dir.path());
        assert!(store.raw_records(family).unwrap() == expected, "{family}");
        assert!(store.meta(&database).is_err(), "it is incomplete");
        assert!(store.verify(&other.replica.database()).unwrap().is_sound());
    }
}

#[test]
fn rebuild_keeps_the_older_records_that_a_corrupt_table_hides() {
    // Its only data block, or its footer.
    for offset in [|_| 10, |len| len - 20] as [fn(u64) -> u64; 2] {
        let mut fixture = Fixture::new();
        for n in 0..100 {
            fixture.put(&format!("/m{n}"), b"old");
        }
        fixture.store.0.flush().unwrap();
        let older = fixture.store.raw_records(Family::Rows).unwrap();
        fixture.put("/a", b"new");
        fixture.put("/z", b"new");
        fixture.truncate(u64::MAX);
        fixture.store.0.flush().unwrap();
        let table = tables(&fixture.store, Family::Rows).pop().unwrap();
        let (dir, _) = fixture.close();
        flip(&dir.path().join(&table.name), offset(table.len));
        assert_eq!(
            accept_loss(dir.path()).raw_records(Family::Rows).unwrap(),
            older
        );
    }
}

#[test]
fn history_restores_the_rows_of_either_table_with_their_deletes_and_overwrites() {
    let mut fixture = Fixture::new();
    for key in ["/deleted", "/kept", "/replaced"] {
        fixture.put(key, &noise(1, 2_000));
    }
    fixture.store.0.flush().unwrap();
    fixture.writer = Writer::new(&fixture.store, "demo");
    fixture.delete("/deleted");
    fixture.put("/new", b"2");
    fixture.put("/replaced", b"2");
    fixture.store.0.flush().unwrap();
    let rows = fixture.store.raw_records(Family::Rows).unwrap();
    let both = tables(&fixture.store, Family::Rows);
    assert_eq!(both.len(), 2);
    for table in both {
        let dir = fixture.killed();
        flip(&dir.path().join(&table.name), table.len - 1);
        let store = accept_loss(dir.path());
        assert_eq!(store.raw_records(Family::Rows).unwrap(), rows);
        let verified = store.verify(&fixture.writer.replica.database());
        assert!(verified.unwrap().is_sound());
    }
}

#[test]
fn rebuild_keeps_the_neighbours_of_a_missing_table_in_a_deep_level() {
    let mut fixture = Fixture::new();
    let store = fixture.store.clone();
    let inner = &store.0.inner;
    for key in ["/a", "/b", "/c"] {
        fixture.put(key, b"1");
        fixture.truncate(u64::MAX);
        fixture.store.0.flush().unwrap();
        let start = tables(&fixture.store, Family::Rows)
            .pop()
            .unwrap()
            .keys
            .start;
        let rows = inner.family(Family::Rows);
        inner
            .rocks()
            .compact_range_cf(rows, Some(&start), Some(&start));
    }
    let tables = tables(&fixture.store, Family::Rows);
    assert!(tables.len() == 3 && tables.iter().all(|it| it.level > 0));
    let dir = fixture.killed();
    fs::remove_file(dir.path().join(&tables[1].name)).unwrap();
    let rows = accept_loss(dir.path()).raw_records(Family::Rows).unwrap();
    let keys = rows
        .iter()
        .map(|(key, _)| read_row_key(key).unwrap().to_string());
    assert_eq!(keys.collect::<Vec<_>>(), ["/a", "/c"]);
}

#[test]
fn rows_outlast_the_loss_of_any_table_of_another_family() {
    let mut fixture = Fixture::new();
    fixture.put("/kept", &noise(1, 2_000));
    fixture.store.0.flush().unwrap();
    // The rows get another number than their values.
    fixture.replace_rows("/kept");
    fixture.store.0.flush().unwrap();
    let dir = fixture.killed();
    let all = crate::store::files::tables(&fixture.store.0.inner).unwrap();
    let mut names = BTreeSet::new();
    for table in all
        .iter()
        .filter(|it| !matches!(it.family, Family::Rows | Family::Values))
    {
        let dir = super::copy(dir.path());
        flip(&dir.path().join(&table.name), table.len - 1);
        let store = accept_loss(dir.path());
        store.remove_dropped().unwrap();
        let mut values = Vec::new();
        for record in store.databases().unwrap() {
            let mut save = |_: &_, siblings: &[crate::store::SavedSibling]| {
                values.extend(siblings.iter().filter_map(|it| it.value.clone()));
                Ok(())
            };
            store.salvage(&record.id, None, &mut save).unwrap();
            names.insert(record.name.to_string());
        }
        assert!(values.contains(&noise(1, 2_000).into()), "{}", table.family);
        let new = store.open_database(&name("new")).unwrap();
        assert!(
            store.verify(&new.id).unwrap().is_sound(),
            "{}",
            table.family
        );
    }
    assert!(
        names.iter().any(|it| it.starts_with("recovered-")),
        "{names:?}"
    );
}

#[test]
fn verification_finds_a_corrupt_trash() {
    let mut fixture = Fixture::with_trash();
    fixture.put("/deleted", b"1");
    fixture.delete("/deleted");
    fixture.store.0.flush().unwrap();
    let table = tables(&fixture.store, Family::Values).pop().unwrap();
    let (dir, database) = fixture.close();
    flip(&dir.path().join(&table.name), 10);
    let found = open(dir.path()).verify(&database).unwrap();
    let damages: Vec<_> = found.damages.iter().map(ToString::to_string).collect();
    assert!(damages.concat().starts_with("the trash"), "{damages:?}");
}
