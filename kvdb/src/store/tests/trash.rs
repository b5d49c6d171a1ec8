//! What the trash records and evicts.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::{
    Change, DatabaseId, Expiry, Input, LocalOp, LocalWrite, Prefix, ReplicaId, Token, WallTime,
};
use kvdb_proto::engine::internal::Space;
use kvdb_proto::internal::trash::{
    Link, LinkedBatch, LossKind, MAX_AGE_MS, Queue, TrashPurge, TrashedValue, UndoChoice,
};

use super::{Fixture, Writer, key, noise, open, put};
use crate::batch::new_request;
use crate::clock::wall_time;
use crate::store::trash::{TrashPosition, UndoValues};
use crate::store::{Family, RocksStore};

/// All entries, read in small pages.
pub(super) fn entries(store: &RocksStore, database: &DatabaseId) -> Vec<TrashedValue> {
    let mut all: Vec<TrashedValue> = Vec::new();
    loop {
        let after = all.last().map(|last| TrashPosition {
            key: last.key.clone(),
            dot: last.dot,
        });
        let page = store
            .list_trash(database, &Prefix::root().into(), after.as_ref(), 7, true)
            .unwrap();
        if page.is_empty() {
            return all;
        }
        all.extend(page);
    }
}

impl Fixture {
    pub(super) fn with_trash() -> Self {
        let fixture = Self::new();
        fixture.store.set_trash(true).unwrap();
        fixture
    }

    fn id(&self) -> DatabaseId {
        self.writer.replica.database()
    }

    fn trash(&self) -> Vec<TrashedValue> {
        entries(&self.store, &self.id())
    }

    fn trashed_keys(&self) -> Vec<String> {
        self.trash().iter().map(|it| it.key.to_string()).collect()
    }

    fn apply(&mut self, ops: Vec<LocalOp>) {
        let write = |op| {
            Input::Write(vec![LocalWrite {
                token: Token(0),
                request: None,
                ops: vec![op],
            }])
        };
        self.commit(ops.into_iter().map(write).collect());
    }
}

#[test]
fn deletes_overwrites_and_new_expiries_are_recorded_but_expiring_values_are_not() {
    let mut fixture = Fixture::with_trash();
    let expiry = Expiry::at_unix_ms(9_000);
    for at in ["/deleted", "/kept", "/replaced", "/touched"] {
        fixture.put(at, at.as_bytes());
    }
    let value = Bytes::from("login");
    fixture.apply(vec![LocalOp::new(
        key("/session"),
        Change::Put { value, expiry },
    )]);
    fixture.delete("/session");
    fixture.delete("/deleted");
    fixture.put("/replaced", b"new");
    fixture.apply(vec![LocalOp::touch(key("/touched"), expiry)]);
    fixture.delete("/touched");

    let trash = fixture.trash();
    let kinds: Vec<_> = trash.iter().map(|it| (it.key.as_str(), it.kind)).collect();
    let expected = [
        ("/deleted", LossKind::Deleted),
        ("/replaced", LossKind::Replaced),
        ("/touched", LossKind::Expiring),
    ];
    assert_eq!(kinds, expected);
    for lost in &trash {
        assert_eq!(lost.value.as_deref(), Some(lost.key.as_bytes()));
        assert!(lost.remover.is_some());
    }
}

#[test]
fn value_that_one_commit_puts_and_removes_is_recorded() {
    let mut fixture = Fixture::with_trash();
    let values = [noise(1, 600), noise(2, 5)];
    let changes = [put(&values[0]), put(&values[1]), Change::Tombstone];
    fixture.apply(changes.map(|it| LocalOp::new(key("/a"), it)).into());
    fixture.truncate(u64::MAX);
    let chosen = |choice| {
        let found =
            fixture
                .store
                .choose_from_trash(&fixture.id(), &key("/a").into(), choice, None, 9);
        found.unwrap().chosen.pop().unwrap().value.unwrap()
    };
    assert_eq!(chosen(UndoChoice::LastSince(WallTime(0))), values[1]);
    let first = fixture.trash().remove(0);
    assert_eq!(chosen(UndoChoice::Change(first.change())), values[0]);
}

#[test]
fn large_value_is_stored_once_until_it_leaves_the_history_and_the_trash() {
    for is_emptied_first in [false, true] {
        let mut fixture = Fixture::with_trash();
        let value = noise(1, 100_000);
        fixture.put("/a", &value);
        fixture.delete("/a");
        assert!(fixture.stored_bytes(Family::Values) < 101_000);
        if is_emptied_first {
            assert_eq!(fixture.store.empty_trash(&fixture.id()), Ok(1));
            assert_eq!(fixture.history()[0].ops()[0].change, put(&value));
            fixture.truncate(u64::MAX);
        } else {
            fixture.truncate(u64::MAX);
            assert_eq!(fixture.trash()[0].value.as_deref(), Some(&value[..]));
            assert_eq!(fixture.store.empty_trash(&fixture.id()), Ok(1));
        }
        assert_eq!(fixture.store.raw_records(Family::Values).unwrap(), []);
    }
}

#[test]
fn hot_key_evicts_only_its_own_values() {
    let mut fixture = Fixture::with_trash();
    fixture.put("/note", b"old");
    fixture.put("/young", b"deleted at once");
    fixture.delete("/young");
    // The fixture's stamps are from 1970, and a join judges lifetimes by the node's clock.
    fixture.put("/hot", b"");
    fixture.replace_rows("/hot");
    let mut other = Writer::new(&fixture.store, "other");
    for round in 0..2_200 {
        other.put(&mut fixture.store, "/hot", &noise(round, 1_000));
    }
    let queues: Vec<_> = fixture.trash().iter().map(|it| it.queue).collect();
    assert_eq!(queues, [Queue::LongLived, Queue::ShortLived]);

    fixture.store.trim_trash_to(10_000, wall_time()).unwrap();
    assert_eq!(fixture.trashed_keys(), ["/note", "/young"]);
    let hot = entries(&fixture.store, &other.replica.database());
    assert_eq!(hot.len(), 8);
    assert_eq!(hot[7].value.as_deref(), Some(&noise(2_198, 1_000)[..]));
    fixture.store.trim_trash_to(200, wall_time()).unwrap();
    assert_eq!(fixture.trashed_keys(), ["/note"]);

    let lost_at = fixture.trash()[0].lost_at;
    let last_day = WallTime(lost_at.0 + MAX_AGE_MS);
    fixture.store.trim_trash(0, last_day).unwrap();
    assert_eq!(fixture.trashed_keys(), ["/note"]);
    let month_later = WallTime(last_day.0 + 1);
    fixture.store.trim_trash(0, month_later).unwrap();
    assert_eq!(fixture.store.trash_usage().unwrap().entries, 0);
}

#[test]
fn disk_that_is_short_of_space_records_nothing_and_evicts_its_shortfall() {
    let mut fixture = Fixture::with_trash();
    for at in ["/1", "/2", "/3"] {
        fixture.put(at, &noise(0, 1_000));
    }
    fixture.delete("/1");
    fixture.delete("/2");
    fixture
        .store
        .adapt_to(Space::default().measured(1 << 30, 1 << 40))
        .unwrap();
    fixture.delete("/3");
    assert_eq!(fixture.store.trash_usage().unwrap().available_bytes, 0);
    fixture.store.trim_trash(500, wall_time()).unwrap();
    assert_eq!(fixture.trashed_keys(), ["/2"]);
}

#[test]
fn change_is_incomplete_until_all_its_batches_have_arrived_also_across_a_restart() {
    let mut fixture = Fixture::with_trash();
    let link = Link::new(new_request());
    let keys = ["/2", "/0", "/1"];
    for at in keys {
        fixture.put(at, b"v");
    }
    // Partitions arrive in any order.
    for (count, (at, index)) in (1..).zip(keys.into_iter().zip([2, 0, 1])) {
        let batch = LinkedBatch {
            link,
            index,
            is_last: index == 2,
        };
        let request = Some(batch.request());
        (fixture.writer)
            .write(&mut fixture.store, at, Change::Tombstone, request)
            .unwrap();
        drop(fixture.store);
        fixture.store = open(fixture.dir.path());
        let changes: BTreeSet<_> = fixture.trash().iter().map(TrashedValue::change).collect();
        assert_eq!(changes.len(), 1);
        let choice = UndoChoice::Change(changes.into_iter().next().unwrap());
        let all = Prefix::root().into();
        let found = (fixture.store).choose_from_trash(&fixture.id(), &all, choice, None, 9);
        let found = found.unwrap();
        assert_eq!(
            (found.chosen.len(), found.is_incomplete),
            (count, count < 3)
        );
    }
}

fn undo_since(store: &RocksStore, id: &DatabaseId, since: WallTime) -> UndoValues {
    let choice = UndoChoice::LastSince(since);
    let all = crdt::Prefix::root().into();
    store.choose_from_trash(id, &all, choice, None, 9).unwrap()
}

#[test]
fn undo_names_a_key_that_has_lost_a_different_value_after_the_chosen_one() {
    let mut fixture = Fixture::with_trash();
    for (at, seeds) in [("/differs", [1, 2]), ("/equal", [1, 1])] {
        for seed in seeds {
            fixture.put(at, &noise(seed, 600));
        }
        fixture.delete(at);
    }
    let entries = fixture.trash();
    let first_of = |at| entries.iter().find(|lost| lost.key == key(at)).unwrap();
    let other_values = |at| {
        let choice = UndoChoice::Change(first_of(at).change());
        let found =
            (fixture.store).choose_from_trash(&fixture.id(), &key(at).into(), choice, None, 9);
        found.unwrap().with_other_values
    };
    assert_eq!(other_values("/differs"), [key("/differs")]);
    assert_eq!(other_values("/equal"), []);
    let found = undo_since(&fixture.store, &fixture.id(), WallTime(0));
    assert_eq!(found.chosen.len(), 2);
    assert_eq!(found.with_other_values, []);
    assert!(!found.is_incomplete);
}

#[test]
fn undo_is_incomplete_up_to_the_last_evicted_loss_also_after_a_restart() {
    let mut fixture = Fixture::with_trash();
    fixture.put("/a", b"evicted");
    fixture.delete("/a");
    let lost_at = fixture.trash()[0].lost_at;
    fixture.store.trim_trash_to(0, wall_time()).unwrap();
    let (dir, id) = fixture.close();
    let store = open(dir.path());
    assert!(undo_since(&store, &id, lost_at).is_incomplete);
    assert!(!undo_since(&store, &id, WallTime(lost_at.0 + 1)).is_incomplete);
}

#[test]
fn undo_is_incomplete_after_each_kind_of_gap_and_a_restart() {
    let causes: [fn(&mut Fixture); 3] = [
        |fixture| {
            let space = Space::default().measured(1 << 30, 1 << 40);
            fixture.store.adapt_to(space).unwrap();
            assert!(!undo_since(&fixture.store, &fixture.id(), WallTime(0)).is_incomplete);
            fixture.delete("/b");
        },
        |fixture| fixture.replace_rows("/b"),
        |fixture| assert_eq!(fixture.store.empty_trash(&fixture.id()), Ok(1)),
    ];
    for cause in causes {
        let mut fixture = Fixture::with_trash();
        let began = wall_time();
        fixture.put("/a", b"1");
        fixture.put("/b", b"2");
        fixture.delete("/a");
        cause(&mut fixture);
        let (dir, id) = fixture.close();
        assert!(undo_since(&open(dir.path()), &id, began).is_incomplete);
    }
}

#[test]
fn undo_is_incomplete_before_the_trash_was_turned_on() {
    let mut fixture = Fixture::new();
    fixture.put("/a", b"1");
    fixture.delete("/a");
    fixture.store.set_trash(true).unwrap();
    assert!(undo_since(&fixture.store, &fixture.id(), WallTime(0)).is_incomplete);
}

#[test]
fn repeated_purge_spares_later_entries() {
    let mut fixture = Fixture::with_trash();
    let purge = |seq, through| TrashPurge {
        horizon: [(ReplicaId([1; 16]), seq)].into_iter().collect(),
        through,
        known: None,
    };
    for at in ["/purged", "/later"] {
        fixture.put(at, b"1");
        fixture.delete(at);
    }
    fixture
        .store
        .purge_trash(&fixture.id(), &purge(1, 2), |_| true)
        .unwrap();
    assert_eq!(fixture.trashed_keys(), ["/later"]);
    // As after a restore.
    fixture
        .store
        .purge_trash(&fixture.id(), &purge(1, 4), |_| true)
        .unwrap();
    assert_eq!(fixture.trashed_keys(), ["/later"]);
    fixture
        .store
        .purge_trash(&fixture.id(), &purge(2, 4), |_| true)
        .unwrap();
    assert_eq!(fixture.trash(), []);
}

#[test]
fn purge_that_a_repair_has_overtaken_is_repeated_in_full() {
    let mut fixture = Fixture::with_trash();
    let purge = |through| TrashPurge {
        horizon: [(ReplicaId([1; 16]), 1)].into_iter().collect(),
        through,
        known: None,
    };
    fixture.put("/returned", b"1");
    fixture
        .store
        .purge_trash(&fixture.id(), &purge(1), |_| false)
        .unwrap();
    fixture.delete("/returned");
    fixture
        .store
        .purge_trash(&fixture.id(), &purge(2), |_| true)
        .unwrap();
    assert_eq!(fixture.trash(), []);
}

#[test]
fn trash_outlasts_a_restart_until_it_is_turned_off() {
    let mut fixture = Fixture::with_trash();
    fixture.put("/a", &noise(0, 1_000));
    fixture.delete("/a");
    fixture.truncate(u64::MAX);
    let before = fixture.trash();
    let (dir, id) = fixture.close();
    let store = open(dir.path());
    assert!(store.has_trash());
    assert_eq!(entries(&store, &id), before);
    store.set_trash(false).unwrap();
    assert_eq!(store.raw_records(Family::Values).unwrap(), []);
    drop(store);
    assert!(!open(dir.path()).has_trash());
}
