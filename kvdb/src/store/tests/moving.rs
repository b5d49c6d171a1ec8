//! Moves of a database that is in use.

use std::ops::ControlFlow;

use crdt::{Input, RequestId, Stamp, Store as _, Token, View as _};
use tempfile::TempDir;

use super::{Fixture, Writer, key, name, noise, open, put};

#[test]
fn a_copy_has_the_commits_made_meanwhile_and_the_original_stays_for_its_readers() {
    let mut from = Fixture::new();
    let dir = TempDir::new().unwrap();
    let source = from.store.clone();
    let target = open(dir.path());
    // The database gets another number.
    Writer::new(&target, "other");
    for n in 0..30 {
        from.put(&format!("/{n}"), &noise(n, 300_000));
    }
    let record = source.find_database(&name("demo")).unwrap().unwrap();
    let mut round = 0;
    let mut commit = |_| {
        round += 1;
        from.delete(&format!("/{}", 30 - round));
        let writer = &mut from.writer;
        let store = &mut from.store;
        writer
            .write(
                store,
                &format!("/{round}"),
                put(&[round; 9_000]),
                Some(RequestId([round; 16])),
            )
            .unwrap();
        writer
            .step(
                store,
                Input::Forget {
                    token: Token(0),
                    before: Stamp(0),
                    keep: 2,
                    limit: 9,
                },
            )
            .unwrap();
        ControlFlow::Continue(())
    };
    let copied = target
        .copy_from(&source, &record, &mut commit)
        .unwrap()
        .unwrap();
    assert!(round > 4 && !target.erase_dropped().unwrap());
    from.put("/last", b"1");
    assert!(copied.catch_up().unwrap());
    source.give_up(&target.arrive(&copied).unwrap()).unwrap();
    let reader = source.view(&record.id).unwrap();
    drop(copied);
    assert_eq!(target.meta(&record.id), source.meta(&record.id));
    assert!(target.verify(&record.id).unwrap().is_sound());
    assert!(!source.erase_dropped().unwrap());
    assert!(!reader.row(&key("/last")).unwrap().is_empty());
    drop(reader);
    assert!(source.has_replaced_rows() && source.erase_dropped().unwrap());
}

#[test]
fn a_copy_is_abandoned_if_it_falls_behind_or_its_database_is_dropped() {
    let mut from = Fixture::new();
    let dir = TempDir::new().unwrap();
    let source = from.store.clone();
    let target = open(dir.path());
    let copy = |database| {
        let record = source.open_database(&name(database)).unwrap();
        target
            .copy_from(&source, &record, &mut |_| ControlFlow::Continue(()))
            .unwrap()
            .unwrap()
    };
    let copied = copy("demo");
    for _ in 0..65 {
        from.put("/k", &vec![0; 1 << 20]);
    }
    assert!(!copied.catch_up().unwrap());
    drop(copied);
    let copied = copy("other");
    source.drop_database(&name("other")).unwrap();
    assert!(!copied.catch_up().unwrap());
}
