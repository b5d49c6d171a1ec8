//! Replacing a replica with a peer's.

use crdt::snapshot::Purpose;
use crdt::{Key, Row};

use super::*;

fn key(i: usize) -> Key {
    Key::parse(&format!("/k/{i:05}")).unwrap()
}

/// The first of two replicas has lost rows that it should have; its figures say nothing of it.
fn damaged(releases: Releases, seed: u64) -> (World, DatabaseId) {
    let mut world = World::mixed(&[releases.receiver, releases.sender], seed);
    world.chunk_bytes = 300;
    let db = database("d");
    (0..2).for_each(|n| world.open(n, db));
    (0..60).for_each(|i| world.put(i % 2, db, &key(i).to_string(), 40));
    world.connect(0, 1);
    world.settle();
    world.assert_equal(&db);
    for lost in [3, 30, 59] {
        world.nodes[0]
            .engine
            .store_mut()
            .damage(&db, &key(lost), |row, _| *row = Row::default());
    }
    (world, db)
}

impl World {
    fn repair(&mut self, db: DatabaseId, purpose: Purpose) {
        let other = self.nodes[1].id;
        self.call(0, |machine, _| machine.repair(db, other, purpose));
    }

    fn keys(&self, n: usize, db: &DatabaseId) -> usize {
        let view = self.nodes[n].engine.store().view(db).unwrap();
        let all = crdt::KeyRange::of(&crdt::Prefix::root());
        view.scan(all, crdt::Order::Ascending, crdt::Projection::Keys)
            .count()
    }

    /// The rows are whole, and the figures those of the rows.
    fn assert_whole(&self, n: usize, db: &DatabaseId) {
        let view = self.nodes[n].engine.store().view(db).unwrap();
        let found = crate::verify::verify(&view, db, &mut crdt::Zip215(rand::rng()));
        assert!(found.is_sound(), "{:?}", found.damages);
    }
}

#[test]
fn a_replica_is_replaced_and_the_sync_goes_on() {
    assert_replica_is_replaced(Releases::CURRENT, 20);
}

#[test]
fn repair_with_release_0_5_transfers_a_whole_snapshot() {
    for releases in Releases::WITH_0_5 {
        assert_replica_is_replaced(releases, 3);
        assert_blocks_are_lost_only_if_accepted(releases);
        assert_interrupted_repair_is_atomic(releases, 20);
    }
}

fn assert_replica_is_replaced(releases: Releases, seeds: u64) {
    for seed in 0..seeds {
        let (mut world, db) = damaged(releases, seed);
        assert_eq!(world.keys(0, &db), 57);
        world.repair(db, Purpose::Replace);
        world.settle();
        assert_eq!(world.nodes[0].repairs, [Ok(())]);
        assert_eq!(
            world.nodes[1].count("chunks") == 0,
            releases == Releases::CURRENT
        );
        assert_eq!(world.keys(0, &db), 60);
        world.assert_whole(0, &db);
        world.assert_equal(&db);
        assert!(
            world.nodes.iter().all(|node| node.views.is_empty()),
            "views are closed"
        );
        // No history is left, and what is new is fed both ways; the next write is another writer's.
        let before = world.nodes[0].engine.replica(&db).vv();
        (0..4).for_each(|i| world.put(i % 2, db, "/new", 10));
        world.settle();
        world.assert_equal(&db);
        assert_eq!(
            world.nodes[0].engine.replica(&db).vv().len(),
            before.len() + 1
        );
        assert_eq!(
            world.nodes[1].machine.durable(&world.nodes[0].id, &db),
            Some(&world.nodes[0].engine.replica(&db).vv())
        );
    }
}

#[test]
fn repair_loses_local_blocks_only_if_accepted() {
    assert_blocks_are_lost_only_if_accepted(Releases::CURRENT);
}

fn assert_blocks_are_lost_only_if_accepted(releases: Releases) {
    let (mut world, db) = damaged(releases, 1);
    world.disconnect(0, 1);
    world.connect(0, 1);
    world.repair(db, Purpose::Replace);
    world.settle();
    // Not connected is what the machine says before both have said what they have open.
    assert_eq!(world.nodes[0].repairs, [Err(RepairFailure::NotConnected)]);
    // Sync does not hear of this block, so the peer lacks it.
    world.nodes[0].engine.put(db, "/mine", b"only here");
    world.nodes[0].engine.take_events();
    world.repair(db, Purpose::Replace);
    world.settle();
    assert!(
        matches!(world.nodes[0].repairs[1], Err(RepairFailure::Lacking(_))),
        "{:?}",
        world.nodes[0].repairs
    );
    assert_eq!(world.keys(0, &db), 58, "as it was");
    assert!(world.nodes[0].cut.is_empty() && world.nodes[1].cut.is_empty());
    world.repair(db, Purpose::ReplaceAndLose);
    world.settle();
    assert_eq!(world.nodes[0].repairs[2], Ok(()));
    world.assert_whole(0, &db);
    world.assert_equal(&db);
}

#[test]
fn a_repair_that_is_cut_or_ends_with_its_process_leaves_the_old_replica_or_the_new_one() {
    assert_interrupted_repair_is_atomic(Releases::CURRENT, 40);
}

#[test]
fn repair_that_loses_its_sender_reports_whether_it_has_replaced_the_copy() {
    for releases in [Releases::CURRENT, Releases::WITH_0_5[0]] {
        let (mut world, db) = damaged(releases, 0);
        world.repair(db, Purpose::Replace);
        let all = world.count_steps();
        for steps in 0..all {
            let (mut world, db) = damaged(releases, 0);
            world.repair(db, Purpose::Replace);
            (0..steps).for_each(|_| _ = world.step());
            world.disconnect(0, 1);
            world.settle();
            let is_replaced = world.keys(0, &db) == 60;
            let [outcome] = &world.nodes[0].repairs[..] else {
                panic!("after {steps} steps: {:?}", world.nodes[0].repairs);
            };
            assert_eq!(outcome.is_ok(), is_replaced, "after {steps} steps");
            if is_replaced {
                break;
            }
        }
    }
}

fn assert_interrupted_repair_is_atomic(releases: Releases, seeds: u64) {
    let (mut world, db) = damaged(releases, 0);
    world.repair(db, Purpose::Replace);
    let all = world.count_steps();
    let [mut old, mut new, mut cut] = [0; 3];
    for seed in 0..seeds {
        let (mut world, db) = damaged(releases, seed);
        world.repair(db, Purpose::Replace);
        let steps = world.random(all * 3 / 2);
        (0..steps).for_each(|_| _ = world.step());
        if seed % 3 == 0 {
            world.disconnect(0, 1);
            world.settle();
            cut += usize::from(matches!(world.nodes[0].repairs[..], [Err(_)]));
        } else {
            world.restart(usize::from(seed % 3 == 2), &[db]);
            world.settle();
        }
        match world.keys(0, &db) {
            57 => old += 1,
            60 => {
                new += 1;
                world.assert_whole(0, &db);
            }
            keys => panic!("{keys} keys: neither the old replica nor the new one"),
        }
        world.connect(0, 1);
        world.settle();
        world.nodes[0].repairs.clear();
        world.repair(db, Purpose::Replace);
        world.settle();
        assert_eq!(world.nodes[0].repairs, [Ok(())], "seed {seed}");
        world.assert_whole(0, &db);
        assert!(world.equal(&db), "seed {seed}");
    }
    assert!(
        old > 0 && new > 0 && cut > 0,
        "{old} old, {new} new, {cut} cut"
    );
}
