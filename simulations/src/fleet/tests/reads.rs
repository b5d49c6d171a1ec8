//! Reads at holders that lag or have just joined.

use crdt::{Change, LocalOp, Store as _, View as _};
use hoarder_proto::wire::Code;

use super::harness::{Harness, Read, SECOND, Write, key, put};

#[test]
fn reads_wait_for_a_quorum_unless_they_are_stale() {
    let mut fleet = Harness::running(1, 3);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_placed(db, 5);
    let [other, _, lagging] = fleet.holders(db);
    fleet.faults().lagging.insert(lagging);
    fleet.confirm(other, db, 2);
    let stale = fleet.read(lagging, db, Read::Stale);
    let default = fleet.read(lagging, db, Read::Default);
    fleet.run(SECOND);
    assert!(fleet.is_ready(lagging, db));
    assert_eq!(fleet.code(stale), Some(Code::Absent));
    let confirmed = fleet.read(lagging, db, Read::Confirmed);
    fleet.run(3 * SECOND);
    assert_eq!((fleet.code(default), fleet.code(confirmed)), (None, None));
    fleet.faults().lagging.clear();
    fleet.await_done(confirmed, 10);
    assert_eq!(fleet.code(default), Some(Code::Done));
}

#[test]
fn read_lease_serves_reads_locally_and_delays_writes_until_it_expires() {
    let mut fleet = Harness::on_a_lan(1, 3);
    (0..3).for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_ready(db, 3, 60);
    fleet.run(10 * SECOND);
    for _ in 0..20 {
        fleet.read(2, db, Read::Default);
        fleet.run(10);
    }
    fleet.isolate(2);
    let write = fleet.write(0, db, Write::require(2));
    let leased = fleet.read(2, db, Read::Default);
    let confirmed = fleet.read(2, db, Read::Confirmed);
    fleet.run(50);
    assert_eq!(
        [write, leased, confirmed].map(|call| fleet.code(call)),
        [None, Some(Code::Absent), None]
    );
    fleet.run(150);
    assert_eq!(fleet.code(write), Some(Code::Done));
    let late = fleet.read(2, db, Read::Default);
    fleet.run(50);
    assert_ne!(fleet.code(late), Some(Code::Absent));
}

#[test]
fn r27_joiner_serves_nothing_before_it_has_caught_up() {
    let (mut fleet, db) = Harness::with_database(7, 3, 2);
    fleet.confirm(0, db, 2);
    let [dead, survivor] = fleet.holders(db);
    let joiner = fleet.non_holder(db);
    fleet.crash(dead);
    fleet.cut_one_way(survivor, joiner);
    let mut reads = Vec::new();
    for _ in 0..20 {
        assert!(!fleet.is_ready(joiner, db));
        reads.push(fleet.read(joiner, db, Read::Default));
        fleet.run(SECOND);
    }
    for read in reads {
        assert!(!matches!(fleet.code(read), Some(Code::Done | Code::Absent)));
    }
    fleet.reconnect();
    fleet.until(60, |fleet| fleet.is_ready(joiner, db));
    fleet.assert_readable(joiner, db);
}

#[test]
fn deleted_key_does_not_return_with_a_holder_that_missed_the_delete() {
    let (mut fleet, db) = Harness::with_database(2, 4, 2);
    let apply = |fleet: &mut Harness, node: usize, op| {
        let write = fleet.write(
            node % 4,
            db,
            Write {
                op: Some(op),
                ..Write::require(2)
            },
        );
        fleet.await_done(write, 15);
    };
    let delete = || LocalOp::new(key(0), Change::Tombstone);
    for round in 0..6 {
        apply(&mut fleet, round, put(key(0), format!("first/{round}")));
        apply(&mut fleet, round + 1, delete());
        apply(
            &mut fleet,
            round + 2,
            put(key(0), format!("second/{round}")),
        );
        let holders = fleet.ready(db);
        let away = holders[round % 2];
        fleet.crash(away);
        let joiner = |fleet: &Harness| {
            fleet
                .ready(db)
                .into_iter()
                .find(|node| !holders.contains(node))
        };
        fleet.until(60, |fleet| joiner(fleet).is_some());
        let joiner = joiner(&fleet).unwrap();
        apply(&mut fleet, joiner, delete());
        fleet.start(away);
        fleet.until_placed(db, 120);
        for node in fleet.ready(db) {
            let view = fleet.world.nodes[node].disk().view(&db).unwrap();
            let row = view.row(&key(0)).unwrap();
            assert!(row.siblings().is_empty(), "round {round}, n{node}");
        }
    }
}
