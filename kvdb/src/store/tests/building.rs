//! Rows that were being built for a join that does not go on.

use std::fs;

use crdt::{Durability, Key, Row, SnapshotWrite, Step, Store as _, View as _};
use kvdb_proto::format::layout;
use tempfile::TempDir;

use super::{Fixture, key, name, open};
use crate::store::{Family, RocksStore, StoreError, StoreOptions};

impl Fixture {
    pub(super) fn build(&mut self, writes: Vec<SnapshotWrite>) -> Result<(), StoreError> {
        let step = self.writer.replica.stage(writes, Vec::new());
        Step::commit_all(vec![step], &mut self.store, Durability::Buffered).map(drop)
    }

    pub(super) fn row(&self, at: &str) -> (Key, Row) {
        (
            key(at),
            self.store
                .view(&self.writer.replica.database())
                .unwrap()
                .row(&key(at))
                .unwrap(),
        )
    }

    /// Replaces all rows by one of them, as a snapshot would.
    pub(super) fn replace_rows(&mut self, kept: &str) {
        let revision = self
            .store
            .meta(&self.writer.replica.database())
            .unwrap()
            .revision
            + 1;
        let rows = vec![self.row(kept)];
        self.build(vec![
            SnapshotWrite::Build,
            SnapshotWrite::Append(rows),
            SnapshotWrite::Seal,
            SnapshotWrite::Switch { revision },
        ])
        .unwrap();
    }

    fn files_being_built(&self) -> usize {
        let files = fs::read_dir(self.dir.path())
            .unwrap()
            .map(|file| file.unwrap().path());
        files
            .filter(|file| {
                file.extension()
                    .is_some_and(|extension| extension == "building")
            })
            .count()
    }
}

#[test]
fn of_rows_that_could_not_be_written_no_file_stays() {
    let mut fixture = Fixture::new();
    fixture.put("/a", b"1");
    fixture.put("/b", b"2");
    // Keys out of order stand for a disk that is full: the first row is written, the second is refused.
    let rows = vec![fixture.row("/b"), fixture.row("/a")];
    fixture
        .build(vec![SnapshotWrite::Build, SnapshotWrite::Append(rows)])
        .unwrap();
    fixture.build(vec![SnapshotWrite::Seal]).unwrap_err();
    assert_eq!(fixture.files_being_built(), 0);
    fixture.put("/goes", b"on");
}

#[test]
fn files_of_an_earlier_run_go_before_anything_is_opened() {
    let dir = TempDir::new().unwrap();
    drop(open(dir.path()));
    let file = dir.path().join("7-0.building");
    fs::write(&file, "rows").unwrap();
    // RocksDB gets no further on a full disk either.
    fs::write(dir.path().join("CURRENT"), "rubbish").unwrap();
    RocksStore::open(dir.path(), &StoreOptions::default()).unwrap_err();
    assert!(!file.exists());
}

#[test]
fn with_a_database_goes_what_was_being_built_of_it() {
    for anew in [false, true] {
        let mut fixture = Fixture::new();
        fixture.put("/a", b"1");
        let rows = vec![fixture.row("/a")];
        fixture
            .build(vec![
                SnapshotWrite::Build,
                SnapshotWrite::Append(rows),
                SnapshotWrite::Seal,
            ])
            .unwrap();
        let store = &fixture.store;
        let record = store.find_database(&name("demo")).unwrap().unwrap();
        let range = layout::number_range(
            store
                .0
                .inner
                .staging_area()
                .sealed(record.number)
                .unwrap()
                .rows,
        );
        let built = || {
            store
                .0
                .inner
                .scan(Family::Rows, range.clone(), |_, _| Ok(()))
                .count()
        };
        assert_eq!(built(), 1);
        if anew {
            store.begin_anew(&record).unwrap();
        } else {
            store.drop_database(&name("demo")).unwrap();
        }
        store.remove_dropped().unwrap();
        assert_eq!(built(), 0);
    }
}

#[test]
fn step_in_the_commit_of_a_switch_changes_the_new_rows() {
    let mut fixture = Fixture::new();
    fixture.put("/a", b"1");
    let (a, row) = fixture.row("/a");
    let database = fixture.writer.replica.database();
    let dot = row.siblings()[0].dot;
    let value = bytes::Bytes::from("built");
    let apart = SnapshotWrite::Value {
        key: key("/b"),
        dot,
        value: value.clone(),
    };
    fixture
        .build(vec![
            SnapshotWrite::Build,
            apart,
            SnapshotWrite::Append(vec![(a.clone(), row)]),
            SnapshotWrite::Seal,
        ])
        .unwrap();
    let replica = &mut fixture.writer.replica;
    let view = fixture.store.view(&database).unwrap();
    assert_eq!(view.built_value(&key("/b"), &dot).unwrap(), Some(value));

    let switch = replica.stage(vec![SnapshotWrite::Switch { revision: 2 }], Vec::new());
    let delete = crdt::LocalWrite {
        token: crdt::Token(0),
        request: None,
        ops: vec![crdt::LocalOp::new(a, crdt::Change::Tombstone)],
    };
    let env = &mut crdt::Env {
        now: crdt::WallTime(0),
        signer: &crdt::testing::FakeSigner([1; 32]),
        random: &mut || 1,
    };
    let mut turn = replica.begin();
    replica
        .handle(crdt::Input::Write(vec![delete]), env, &view, &mut turn)
        .unwrap();
    drop(view);
    Step::commit_all(
        vec![switch, replica.finish(turn)],
        &mut fixture.store,
        Durability::Sync,
    )
    .unwrap();
    assert!(fixture.row("/a").1.is_empty());
}
