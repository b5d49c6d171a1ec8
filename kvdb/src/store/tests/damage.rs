//! Damage on disk.

use std::fs;
use std::path::{Path, PathBuf};

use crdt::{DatabaseId, Store as _, View as _};
use tempfile::TempDir;

use super::{Fixture, Writer, copy, key, open};
use crate::store::{RocksStore, StoreOpenError, StoreOptions};

/// A killed store whose log holds `puts` puts, all but the last one synced.
fn crashed(puts: u32) -> (TempDir, DatabaseId) {
    let mut fixture = Fixture::new();
    for n in 0..puts {
        if n + 1 == puts {
            fixture.sync();
        }
        fixture.put(&format!("/{n:04}"), b"value");
    }
    (fixture.killed(), fixture.writer.replica.database())
}

pub(super) fn last_log(path: &Path) -> PathBuf {
    let logs = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    logs.filter(|path| path.extension().is_some_and(|ending| ending == "log"))
        .max()
        .unwrap()
}

#[test]
fn a_log_cut_short_loses_its_last_write_only() {
    let (dir, id) = crashed(20);
    for cut in [1, 2, 3, 7, 8, 16, 33, 64] {
        let dir = copy(dir.path());
        let log = last_log(dir.path());
        let len = fs::metadata(&log).unwrap().len();
        fs::File::options()
            .write(true)
            .open(&log)
            .unwrap()
            .set_len(len - cut)
            .unwrap();
        lacks_the_last(&dir, id);
        lacks_the_last(&dir, id);
    }
}

#[test]
fn a_last_write_with_wrong_bytes_is_dropped() {
    let (dir, id) = crashed(20);
    for back in [1, 40, 200] {
        let dir = copy(dir.path());
        let log = last_log(dir.path());
        let mut bytes = fs::read(&log).unwrap();
        let at = bytes.len() - back;
        bytes[at] ^= 1;
        fs::write(&log, bytes).unwrap();
        lacks_the_last(&dir, id);
    }
}

/// Opens a store that is refused, by the number that the refusal names.
pub(super) fn accept(path: &Path) -> (RocksStore, StoreOptions) {
    let error = RocksStore::open(path, &StoreOptions::default()).unwrap_err();
    let StoreOpenError::DamagedLog { number, .. } = error else {
        panic!("{error}")
    };
    assert!(
        error
            .to_string()
            .contains(&format!("accept_loss = {number}")),
        "{error}"
    );
    let options = StoreOptions {
        accept_loss: Some(number),
        ..StoreOptions::default()
    };
    (RocksStore::open(path, &options).unwrap(), options)
}

fn lacks_the_last(dir: &TempDir, id: DatabaseId) {
    let store = open(dir.path());
    let view = store.view(&id).unwrap();
    assert_eq!(view.state().unwrap().meta.revision, 19);
    assert!(view.row(&key("/0019")).unwrap().is_empty());
    assert!(!view.row(&key("/0018")).unwrap().is_empty());
    assert_eq!(store.accepted_loss(), None);
}

#[test]
fn damage_in_the_middle_of_the_log_is_refused() {
    // The log is shorter than 32 KiB: RocksDB alone would take a damaged length for its end.
    let (dir, id) = crashed(40);
    let store_id = open(copy(dir.path()).path()).id();
    let bytes = fs::read(last_log(dir.path())).unwrap();
    let last = bytes
        .windows(5)
        .rposition(|window| window == b"/0039")
        .unwrap();
    let original = dir.path().to_owned();
    for at in (0..last - 1_000).step_by(2_477).chain([4, 5, 6]) {
        let dir = copy(&original);
        let log = last_log(dir.path());
        let mut bytes = bytes.clone();
        bytes[at] ^= 0x40;
        fs::write(&log, &bytes).unwrap();
        let error = RocksStore::open(dir.path(), &StoreOptions::default()).unwrap_err();
        assert!(
            matches!(error, StoreOpenError::DamagedLog { .. }),
            "{at}: {error}"
        );
        assert!(error.to_string().contains(".log at byte"), "{error}");
        assert_eq!(fs::read(&log).unwrap(), bytes);
        let (store, _) = accept(dir.path());
        assert!(store.accepted_loss().is_some());
        assert_ne!(store.id(), store_id);
        // What is left is a state that once was.
        let view = store.view(&id).ok();
        let revision = view
            .as_ref()
            .map_or(0, |view| view.state().unwrap().meta.revision);
        assert!(revision < 40);
        assert_eq!(view.map_or(0, |view| view.log(0).count() as u64), revision);
        drop(store);
        assert_eq!(open(dir.path()).accepted_loss(), None);
    }
}

#[test]
fn what_comes_after_accepted_damage_is_not_read() {
    // Long enough that RocksDB could find whole records again in a later part of the log.
    let (dir, id) = crashed(150);
    let log = last_log(dir.path());
    let mut bytes = fs::read(&log).unwrap();
    bytes[20_000] ^= 1;
    fs::write(&log, bytes).unwrap();
    let (store, _) = accept(dir.path());
    let view = store.view(&id).unwrap();
    let revision = view.state().unwrap().meta.revision;
    assert!((1..40).contains(&revision), "{revision}");
    assert_eq!(view.log(0).count() as u64, revision);
}

#[test]
fn s07_a_loss_is_accepted_once_and_a_later_damage_is_refused_again() {
    let (dir, _) = crashed(40);
    let damage = |dir: &TempDir| {
        let log = last_log(dir.path());
        let mut bytes = fs::read(&log).unwrap();
        let at = bytes.len() / 2;
        bytes[at] ^= 1;
        fs::write(&log, bytes).unwrap();
    };
    damage(&dir);
    let (mut store, options) = accept(dir.path());
    let mut writer = Writer::new(&store, "demo");
    for n in 0..40 {
        writer.put(&mut store, &format!("/later/{n}"), b"value");
    }
    store.0.inner.sync().unwrap();
    store.0.inner.rocks().cancel_all_background_work(true);
    let dir = copy(dir.path());
    damage(&dir);
    let refused = RocksStore::open(dir.path(), &options).unwrap_err();
    assert!(
        matches!(refused, StoreOpenError::DamagedLog { .. }),
        "{refused}"
    );
}

#[test]
fn unsynced_pages_may_reach_the_disk_in_any_order() {
    let mut fixture = Fixture::new();
    fixture.put("/synced", b"1");
    fixture.sync();
    fixture.put("/torn", &vec![1; 120_000]);
    let without_watermark = fixture.killed();
    fs::remove_file(without_watermark.path().join("kvdb.synced")).unwrap();
    fixture.put("/buffered", b"1");
    for image in [without_watermark, fixture.killed()] {
        for page in [1, 8, 20] {
            let dir = copy(image.path());
            let log = last_log(dir.path());
            let mut bytes = fs::read(&log).unwrap();
            bytes[page * 4096..][..4096].fill(0);
            fs::write(log, bytes).unwrap();
            let store = open(dir.path());
            let verified = store.verify(&fixture.writer.replica.database()).unwrap();
            assert!(verified.is_sound() && verified.keys == 1, "{verified:?}");
            assert_eq!(store.id(), fixture.store.id());
        }
    }
}

#[test]
fn corruption_before_intact_writes_is_refused_without_a_watermark() {
    let (dir, _) = crashed(20);
    fs::remove_file(dir.path().join("kvdb.synced")).unwrap();
    let log = last_log(dir.path());
    let mut bytes = fs::read(&log).unwrap();
    bytes[2_000] ^= 1;
    fs::write(log, bytes).unwrap();
    assert!(accept(dir.path()).0.accepted_loss().is_some());
}
