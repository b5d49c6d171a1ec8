//! Checkpoints without hard links.

use std::fs;

use super::{Fixture, noise, open};
use crate::store::{Reclaim, RocksStore, STORE_FORMAT};

#[test]
fn checkpoint_in_place_keeps_its_files_until_it_is_dropped() {
    let mut fixture = Fixture::new();
    let database = fixture.writer.replica.database();
    for n in 0..20 {
        fixture.put(&format!("/{n}"), &noise(n, 2_000));
    }
    let expected = fixture.store.meta(&database).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let to = scratch.path().join("checkpoint");
    let checkpoint = fixture.store.checkpoint_in_place(&to).unwrap();
    fixture.delete("/1");
    let store = &fixture.store;
    store.reclaim(&database, Reclaim::Everything).unwrap();
    let files = checkpoint.in_place.clone();
    for file in &files {
        fs::copy(file, to.join(file.file_name().unwrap())).unwrap();
    }
    drop(checkpoint);
    assert!(files.iter().any(|file| !file.exists()));

    RocksStore::mark_restored(&to, STORE_FORMAT).unwrap();
    let restored = open(&to);
    assert_eq!(restored.meta(&database).unwrap(), expected);
    assert!(restored.verify(&database).unwrap().is_sound());
}
