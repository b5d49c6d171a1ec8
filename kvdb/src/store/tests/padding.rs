//! Stores whose write-ahead log ends in zeros.

use std::fs;
use std::path::Path;

use super::damage::{accept, last_log};
use super::{Fixture, noise, open};
use crate::store::{Family, RocksStore, StoreOptions};

fn put_synced(fixture: &mut Fixture, keys: std::ops::Range<u64>) {
    for n in keys {
        fixture.put(&format!("/{n}"), &noise(n, 500));
        fixture.sync();
    }
}

/// The zeros at the end of the newest log.
fn padding(store: &Path) -> usize {
    let log = fs::read(last_log(store)).unwrap();
    log.iter().rev().take_while(|byte| **byte == 0).count()
}

fn padded() -> Fixture {
    let mut fixture = Fixture::new();
    put_synced(&mut fixture, 0..20);
    assert!(padding(fixture.dir.path()) > 100_000);
    fixture
}

fn assert_complete(store: &RocksStore, fixture: &Fixture, keys: u64) {
    let verified = store.verify(&fixture.writer.replica.database()).unwrap();
    assert!(verified.is_sound() && verified.keys == keys, "{verified:?}");
}

#[test]
fn small_synced_writes_do_not_grow_the_log() {
    let mut fixture = padded();
    let log = last_log(fixture.dir.path());
    let before = log.metadata().unwrap().len();
    put_synced(&mut fixture, 20..40);
    assert_eq!(log.metadata().unwrap().len(), before);
}

#[test]
fn writes_into_and_across_padding_survive_a_kill() {
    let mut fixture = padded();
    for keys in (20..500).step_by(120) {
        let dir = fixture.killed();
        let read_only = RocksStore::open_read_only(dir.path(), &StoreOptions::default());
        assert_complete(&read_only.unwrap(), &fixture, keys);
        assert_complete(&open(dir.path()), &fixture, keys);
        put_synced(&mut fixture, keys..keys + 120);
        assert!(padding(fixture.dir.path()) <= 300_000);
    }
}

#[test]
fn padding_in_an_older_log_is_skipped_but_zeroed_writes_are_a_loss() {
    let mut fixture = padded();
    let older = last_log(fixture.dir.path());
    let contents = fs::read(&older).unwrap();
    let inner = &fixture.store.0.inner;
    inner.rocks().flush_cf(inner.family(Family::State)).unwrap();
    put_synced(&mut fixture, 20..21);
    let with_older_log = |contents: &[u8]| {
        let dir = fixture.killed();
        assert_ne!(last_log(dir.path()).file_name(), older.file_name());
        fs::write(dir.path().join(older.file_name().unwrap()), contents).unwrap();
        dir
    };
    // RocksDB truncates a log when it closes it, but a power failure can undo that.
    assert_complete(&open(with_older_log(&contents).path()), &fixture, 21);
    let zeroed = with_older_log(&vec![0; contents.len()]);
    assert!(accept(zeroed.path()).0.accepted_loss().is_some());
}

#[test]
fn zeroed_live_log_is_a_loss() {
    let dir = padded().killed();
    fs::write(last_log(dir.path()), vec![0; 1 << 18]).unwrap();
    assert!(accept(dir.path()).0.accepted_loss().is_some());
}

#[test]
fn checkpoint_of_a_padded_store_is_complete() {
    let fixture = padded();
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("checkpoint");
    fixture.store.checkpoint(&path).unwrap();
    RocksStore::mark_restored(&path, crate::store::STORE_FORMAT).unwrap();
    assert_complete(&open(&path), &fixture, 20);
}
