//! Freeing, erasing and counting disk space.

use std::process::Command;

use crdt::{Store as _, View as _};

use super::{Fixture, Writer, files, name, noise, open};
use crate::store::{Family, Reclaim, RocksStore, files::on_disk, watermark::open_manifest};

const VALUE_BYTES: usize = 100_000;

fn blob_bytes(store: &RocksStore) -> u64 {
    store
        .0
        .inner
        .rocks()
        .wait_for_compact(&rocksdb::WaitForCompactOptions::default())
        .unwrap();
    let blobs = on_disk(store.path(), "blob").unwrap().into_values();
    blobs
        .map(|path| path.metadata().map_or(0, |file| file.len()))
        .sum()
}

/// 3 MB of values in `demo`, after a value of another database. If `shared`, that one has a value in the same blob file too.
fn large(shared: bool) -> Fixture {
    let mut fixture = Fixture::new();
    let mut other = Writer::new(&fixture.store, "other");
    other.put(&mut fixture.store, "/old", &noise(100, 2_000));
    fixture
        .store
        .reclaim(&other.replica.database(), Reclaim::Everything)
        .unwrap();
    for n in 0..30 {
        fixture.put(&format!("/{n}"), &noise(n, VALUE_BYTES));
    }
    if shared {
        other.put(&mut fixture.store, "/new", &noise(101, 2_000));
    }
    fixture
        .store
        .reclaim(&fixture.writer.replica.database(), Reclaim::Everything)
        .unwrap();
    assert!(blob_bytes(&fixture.store) > 3_000_000);
    fixture
}

fn assert_freed(store: &RocksStore) {
    store.remove_dropped().unwrap();
    assert!(blob_bytes(store) < 10_000, "{}", blob_bytes(store));
    let other = store.find_database(&name("other")).unwrap().unwrap();
    assert!(store.verify(&other.id).unwrap().is_sound());
}

#[test]
fn dropped_database_frees_its_blobs() {
    for shared in [false, true] {
        let fixture = large(shared);
        fixture.store.drop_database(&name("demo")).unwrap();
        assert_freed(&fixture.store);
    }
}

#[test]
fn replaced_rows_free_their_blobs_after_the_last_reader_or_a_crash() {
    let mut fixture = large(false);
    let store = fixture.store.clone();
    let reader = store.snapshot(&fixture.writer.replica.database()).unwrap();
    fixture.put("/kept", b"1");
    fixture.truncate(u64::MAX);
    fixture.replace_rows("/kept");
    store.remove_dropped().unwrap();
    assert!(!store.has_replaced_rows() && blob_bytes(&store) > 3_000_000);
    assert_freed(&open(fixture.killed().path()));
    drop(reader);
    assert!(store.has_replaced_rows());
    assert_freed(&store);
}

#[test]
fn blobs_dropped_during_another_listing_are_freed_after_it() {
    let fixture = large(true);
    let store = &fixture.store;
    let reader = store
        .snapshot(&store.open_database(&name("other")).unwrap().id)
        .unwrap();
    store.drop_database(&name("demo")).unwrap();
    store.remove_dropped().unwrap();
    drop(reader);
    assert!(blob_bytes(store) > 3_000_000);
    store.limit_blob_garbage().unwrap();
    assert_freed(store);
}

#[test]
fn deleted_large_values_free_their_blobs_without_further_writes() {
    let mut fixture = large(false);
    for n in 0..30 {
        fixture.delete(&format!("/{n}"));
    }
    fixture.truncate(u64::MAX);
    assert!(blob_bytes(&fixture.store) > 3_000_000);
    fixture.store.limit_blob_garbage().unwrap();
    assert_freed(&fixture.store);
}

#[test]
fn joined_snapshot_frees_its_chunks() {
    let mut fixture = Fixture::new();
    let store = fixture.store.clone();
    for chunk in 0..20 {
        let bytes = noise(chunk.into(), VALUE_BYTES);
        store
            .put_raw(Family::Staging, &[0, 0, 0, 1, 1, chunk], Some(&bytes))
            .unwrap();
    }
    store.0.flush().unwrap();
    let staged = || {
        store
            .0
            .inner
            .property(Family::Staging, "rocksdb.live-sst-files-size")
            .unwrap()
    };
    fixture.put("/kept", b"1");
    fixture.replace_rows("/kept");
    assert!(staged() > 2_000_000);
    store.remove_dropped().unwrap();
    assert_eq!(staged(), 0);
}

#[test]
fn reported_use_matches_du() {
    let mut fixture = large(false);
    fixture.put("/starts-a-log", b"1");
    let blobs = blob_bytes(&fixture.store);
    let used = fixture.store.disk_use().unwrap();
    let du = Command::new("du")
        .arg("-sk")
        .arg(fixture.dir.path())
        .output()
        .unwrap();
    let du = String::from_utf8(du.stdout).unwrap();
    let du = du
        .split_whitespace()
        .next()
        .unwrap()
        .parse::<u64>()
        .unwrap()
        * 1024;
    assert!(
        (used.live + used.history + used.engine).abs_diff(du) < du / 10,
        "{used:?}, {du}"
    );
    assert!(used.live.abs_diff(blobs) < blobs / 10, "{used:?}");
}

fn contains(store: &RocksStore, seed: u64) -> bool {
    let marker = &noise(seed, 64)[16..48];
    files(store.path())
        .values()
        .any(|bytes| bytes.windows(marker.len()).any(|window| window == marker))
}

#[test]
fn erase_removes_deleted_values_from_every_file() {
    for (len, flushed) in [(100, false), (100, true), (2_000, false), (2_000, true)] {
        let mut fixture = Fixture::new();
        let mut store = fixture.store.clone();
        fixture.put("/secret", &noise(1, len));
        Writer::new(&store, "other").put(&mut store, "/stays", &noise(2, len));
        Writer::new(&store, "dropped").put(&mut store, "/secret", &noise(3, len));
        if flushed {
            store.0.flush().unwrap();
        }
        assert_eq!([1, 2, 3].map(|seed| contains(&store, seed)), [true; 3]);
        fixture.delete("/secret");
        fixture.truncate(1);
        store.drop_database(&name("dropped")).unwrap();
        assert!(
            store
                .erase_deleted(&fixture.writer.replica.database())
                .unwrap()
        );
        assert_eq!(
            [1, 2, 3].map(|seed| contains(&store, seed)),
            [false, true, false]
        );
    }
}

#[test]
fn blob_file_that_a_crash_left_unfinished_is_deleted() {
    let mut fixture = Fixture::new();
    fixture.put("/stays", &noise(2, 2_000));
    fixture.store.0.flush().unwrap();
    let id = fixture.writer.replica.database();
    let killed = fixture.killed();
    std::fs::write(killed.path().join("000900.blob"), noise(1, 2_000)).unwrap();
    // Live files must be recognized however the path is written.
    let store = open(&killed.path().join(".//"));
    assert_eq!([1, 2].map(|seed| contains(&store, seed)), [false, true]);
    assert!(store.erase_deleted(&id).unwrap());
}

#[test]
fn erase_is_pending_while_a_snapshot_or_iterator_pins_the_values() {
    let run = |snapshot: bool| {
        let mut fixture = Fixture::new();
        fixture.put("/secret", &noise(1, 2_000));
        let store = &fixture.store;
        store.0.flush().unwrap();
        let other = store.open_database(&name("other")).unwrap().id;
        let view = store.view(&other).unwrap();
        let reader = (
            snapshot.then(|| store.snapshot(&other)),
            (!snapshot).then(|| view.log(0)),
        );
        store.drop_database(&name("demo")).unwrap();
        assert!(!store.erase_dropped().unwrap());
        drop(reader);
        assert!(store.erase_dropped().unwrap() && !contains(store, 1));
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(true));
        run(false);
    });
}

#[test]
fn synced_writes_leave_the_manifest_alone_after_a_wal_switch() {
    let mut fixture = Fixture::new();
    // Filling one row memtable starts a new WAL without a flush.
    let wals = |store: &RocksStore| on_disk(store.path(), "log").unwrap().len();
    let before = wals(&fixture.store);
    for number in 0.. {
        fixture.put(&format!("/{number:0900}"), &[0; 500]);
        if number % 100 == 0 && wals(&fixture.store) > before {
            break;
        }
    }
    let manifest_bytes = ["a", "b", "c"].map(|database| {
        fixture.store.open_database(&name(database)).unwrap();
        let (_, manifest) = open_manifest(fixture.store.path()).unwrap();
        manifest.metadata().unwrap().len()
    });
    assert_eq!(manifest_bytes, [manifest_bytes[0]; 3]);
}

#[test]
fn short_runs_leave_a_bounded_number_of_tables() {
    let (directory, database) = Fixture::new().close();
    for run in 0..24 {
        let mut store = open(directory.path());
        Writer::new(&store, "demo").put(&mut store, &format!("/{run:02}"), b"v");
        // Lets RocksDB move the tables down, as it does in a real run.
        blob_bytes(&store);
    }
    let store = open(directory.path());
    let mut tables = store.0.inner.rocks().live_files().unwrap();
    tables.retain(|it| it.column_family_name == Family::Rows.name());
    assert!(tables.len() < 16, "{} tables", tables.len());
    assert!(store.verify(&database).unwrap().is_sound());
}

#[test]
fn backups_leave_a_bounded_number_of_small_files() {
    let mut fixture = Fixture::new();
    let backups = tempfile::tempdir().unwrap();
    for n in 0..60 {
        fixture.put(&format!("/{n:02}"), &noise(n, 2_000));
        let path = backups.path().join(n.to_string());
        fixture.store.checkpoint(&path).unwrap();
    }
    let store = &fixture.store;
    let count = || crate::store::files::live(&store.0.inner).unwrap().len();
    assert!(count() > 200, "{}", count());
    store.merge_small_files().unwrap();
    assert!(count() < 80, "{}", count());
    assert!(crate::store::files::blobs(&store.0.inner).unwrap().len() < 16);
    let database = fixture.writer.replica.database();
    assert!(store.verify(&database).unwrap().is_sound());
}

/// Twenty small blob files, of which the first is corrupt. A snapshot has replaced the rows, but not the values.
fn with_corrupt_blob() -> Fixture {
    let mut fixture = Fixture::new();
    for n in 0..20 {
        fixture.put(&format!("/{n:02}"), &noise(n, 2_000));
        fixture.store.0.flush().unwrap();
    }
    fixture.replace_rows("/00");
    let (_, blob) = on_disk(fixture.store.path(), "blob")
        .unwrap()
        .pop_first()
        .unwrap();
    let mut bytes = std::fs::read(&blob).unwrap();
    // A start would correct a single bit.
    bytes[1_000] ^= 3;
    std::fs::write(blob, bytes).unwrap();
    fixture
}

#[test]
fn merge_reports_a_corrupt_blob_and_leaves_the_store_writable() {
    let fixture = with_corrupt_blob();
    assert!(fixture.store.merge_small_files().is_err());
    assert_eq!(fixture.store.corrupt().len(), 1);
    fixture.store.0.flush().unwrap();
}

#[test]
fn removal_leaves_no_reference_to_a_corrupt_blob() {
    let mut fixture = Fixture::new();
    let mut other = Writer::new(&fixture.store, "other");
    other.put(&mut fixture.store, "/kept", &noise(1, 2_000));
    fixture.put("/corrupt", &noise(2, 20_000));
    fixture.store.0.flush().unwrap();
    let mut blobs = on_disk(fixture.store.path(), "blob").unwrap();
    let (_, blob) = blobs.pop_first().unwrap();
    let mut bytes = std::fs::read(&blob).unwrap();
    bytes[10_000] ^= 1;
    std::fs::write(blob, bytes).unwrap();
    fixture.store.drop_database(&name("demo")).unwrap().unwrap();
    fixture.store.remove_dropped().unwrap();
    let (live, _) = fixture.store.blob_bytes().unwrap();
    assert!(live < 20_000, "{live}");
}

#[test]
fn finding_outlasts_a_snapshot_that_keeps_the_values() {
    let mut fixture = with_corrupt_blob();
    let database = fixture.writer.replica.database();
    assert!(!fixture.store.verify(&database).unwrap().is_sound());
    fixture.replace_rows("/00");
    assert_eq!(fixture.store.corrupt().len(), 1);
}

#[test]
fn corruption_that_a_compaction_met_is_located_before_and_after_a_restart() {
    let fixture = with_corrupt_blob();
    Writer::new(&fixture.store, "sound");
    drop(fixture.store.rewrite_blobs());
    assert!(fixture.store.0.flush().is_err());
    let copy = super::copy(fixture.dir.path());
    for store in [&fixture.store, &open(copy.path())] {
        store.locate_corruption().unwrap();
        let corrupt: Vec<_> = store.corrupt().into_keys().collect();
        assert_eq!(corrupt, [fixture.writer.replica.database()]);
    }
}

#[test]
fn unreadable_list_of_corruption_fails_the_start() {
    let copy = Fixture::new().killed();
    let list = copy.path().join(crate::store::CORRUPTION_FILE);
    std::fs::create_dir(&list).unwrap();
    let options = crate::store::StoreOptions::default();
    let error = RocksStore::open(copy.path(), &options).unwrap_err();
    assert!(error.to_string().contains("cannot read kvdb.corrupt"));
    std::fs::remove_dir(list).unwrap();
    open(copy.path());
}
