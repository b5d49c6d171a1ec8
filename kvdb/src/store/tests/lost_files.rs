//! Deleted and truncated files.

use std::fs;
use std::path::Path;

use crdt::DatabaseId;

use super::damage::{accept, last_log};
use super::{Fixture, copy, files, noise, open};
use crate::store::{Family, RocksStore, StoreOpenError, StoreOptions};

const KEYS: u64 = 12;

/// A store with synced writes in tables, blob files, a closed log and the live log.
fn filled() -> Fixture {
    let mut fixture = Fixture::new();
    for n in 0..KEYS {
        fixture.put(&format!("/{n}"), &noise(n, 1_000));
        let inner = &fixture.store.0.inner;
        match n {
            3 => fixture.store.0.flush().unwrap(),
            7 => inner.rocks().flush_cf(inner.family(Family::State)).unwrap(),
            _ => {}
        }
    }
    fixture.sync();
    fixture
}

/// Whether the store opens, in which case it must be complete.
fn opens(opened: Result<RocksStore, StoreOpenError>, id: DatabaseId, case: &str) -> bool {
    opened.is_ok_and(|store| {
        let verified = store.verify(&id).unwrap();
        assert!(
            verified.is_sound() && verified.keys == KEYS,
            "{case}: {verified:?}"
        );
        true
    })
}

fn damage_each_file(image: &Path, id: DatabaseId, needed: &[&str]) {
    let options = StoreOptions::default();
    for (name, bytes) in files(image) {
        for len in [
            None,
            Some(0),
            Some(bytes.len() / 2),
            Some(bytes.len().saturating_sub(2)),
        ] {
            let dir = copy(image);
            let path = dir.path().join(&name);
            len.map_or_else(
                || fs::remove_file(&path),
                |len| fs::write(&path, &bytes[..len]),
            )
            .unwrap();
            let case = format!("{name} cut to {len:?}");
            let readable = opens(RocksStore::open_read_only(dir.path(), &options), id, &case);
            assert_eq!(
                opens(RocksStore::open(dir.path(), &options), id, &case),
                readable,
                "{case}"
            );
            if !readable {
                let mut needed = [".sst", ".blob", "MANIFEST", "CURRENT", "kvdb.format"]
                    .iter()
                    .chain(needed);
                assert!(
                    needed.any(|kind| name.contains(kind)),
                    "false alarm: {case}"
                );
            }
            if !readable && len == Some(bytes.len() / 2) {
                fs::write(&path, &bytes).unwrap();
                assert!(
                    opens(RocksStore::open(dir.path(), &options), id, &case),
                    "{case}, put back"
                );
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn closed_store_is_complete_or_refused_after_losing_any_file() {
    let (dir, id) = filled().close();
    damage_each_file(dir.path(), id, &[]);
}

#[test]
#[ignore = "slow"]
fn killed_store_is_complete_or_refused_after_losing_any_file() {
    let fixture = filled();
    damage_each_file(
        fixture.killed().path(),
        fixture.writer.replica.database(),
        &[".log"],
    );
}

#[test]
fn manifest_cut_anywhere_loses_nothing_silently() {
    let fixture = filled();
    let dir = fixture.killed();
    let (name, bytes) = files(dir.path())
        .into_iter()
        .rfind(|(name, _)| name.starts_with("MANIFEST"))
        .unwrap();
    for len in (0..=bytes.len()).rev().step_by(13) {
        fs::write(dir.path().join(&name), &bytes[..len]).unwrap();
        let opened = RocksStore::open_read_only(dir.path(), &StoreOptions::default());
        assert!(
            opens(opened, fixture.writer.replica.database(), &len.to_string()) || len < bytes.len()
        );
    }
}

#[test]
fn missing_log_is_refused_until_accepted_and_changes_the_id() {
    let mut fixture = Fixture::new();
    fixture.put("/a", b"1");
    for watermark in [true, false] {
        let dir = fixture.killed();
        fs::remove_file(last_log(dir.path())).unwrap();
        if !watermark {
            fs::remove_file(dir.path().join("kvdb.synced")).unwrap();
        }
        let id = accept(dir.path()).0.id();
        assert_ne!(id, fixture.store.id());
        assert_eq!(open(dir.path()).id(), id);
    }
}

#[test]
fn ingested_tables_and_old_watermarks_raise_no_alarm() {
    let mut fixture = filled();
    let id = fixture.writer.replica.database();
    let old = fs::read(fixture.dir.path().join("kvdb.synced")).unwrap();
    fixture.put("/kept", b"1");
    // With an open snapshot, ingestion takes a sequence number that no log has.
    let store = fixture.store.clone();
    let _reader = store.snapshot(&id).unwrap();
    fixture.replace_rows("/kept");
    fixture.sync();
    let dir = fixture.killed();
    for _ in 0..3 {
        assert_eq!(open(dir.path()).databases(), store.databases());
        fs::write(dir.path().join("kvdb.synced"), &old).unwrap();
    }
}
