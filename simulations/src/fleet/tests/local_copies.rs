//! Unsynced writes, stalled members, and the opening and closing of databases.

use crdt::{DatabaseId, Durability, Key};
use hoarder_proto::wire::Code;

use super::harness::{Harness, Read, SECOND, Write, put};
use crate::fleet::request;
use crate::observe::NodeId;
use crate::time::Time;

/// Three members that each hold `count` databases with a write quorum of two, and may open `limit`.
pub(super) fn majority_fleet(count: usize, limit: usize) -> (Harness, Vec<DatabaseId>) {
    let mut fleet = Harness::on_a_lan(1, 3);
    fleet.world.fleet.options.max_open_databases = limit;
    (0..3).for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let create = |number| {
        let (database, _) = fleet.create_with_quorum(0, &format!("d{number}"), 3, 2);
        fleet.until_ready(database, 3, 90);
        database
    };
    let databases = (0..count).map(create).collect();
    (fleet, databases)
}

/// Commits a write that bypasses the member and is not synced, as the deletion of an expired value is.
fn write_unsynced(fleet: &mut Harness, node: NodeId, database: DatabaseId) {
    let number = fleet.world.fleet.number();
    let ops = vec![put(Key::parse("/internal").unwrap(), "unsynced")];
    let write = crdt::internal::Write::from_local(ops, Some(request(number)));
    fleet
        .world
        .write_unchecked(node, database, write, Durability::Buffered);
}

fn unready_cause(fleet: &Harness, node: NodeId) -> Option<String> {
    fleet.controller(node).unready_cause(fleet.uptime(node))
}

#[test]
fn unsynced_local_write_does_not_stall_a_quorum_check() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    fleet.confirm(0, databases[0], 3);
    write_unsynced(&mut fleet, 0, databases[0]);
    fleet.until_exactly(1, |fleet| {
        fleet.blocks(1, databases[0]) + fleet.blocks(2, databases[0]) == 4
    });
    fleet.run(100);
    let token = fleet.read(0, databases[0], Read::Default);
    assert_eq!(fleet.await_done(token, 1).served_by, fleet.peer(0));
}

#[test]
fn unsynced_local_write_becomes_durable_in_a_quiet_fleet() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    write_unsynced(&mut fleet, 0, databases[0]);
    fleet.run(2 * SECOND);
    fleet.crash(0);
    assert_eq!(fleet.blocks(0, databases[0]), 1);
}

#[test]
fn member_that_cannot_catch_up_is_not_ready_until_it_has() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    fleet.faults().lagging.insert(0);
    fleet.confirm(1, databases[0], 2);
    let token = fleet.read(0, databases[0], Read::Default);
    assert_eq!(fleet.await_reply(token, 10).0, Code::NotReady);
    assert_eq!(
        unready_cause(&fleet, 0),
        None,
        "one failed call is not enough"
    );
    fleet.run(30 * SECOND);
    let cause = unready_cause(&fleet, 0).unwrap();
    assert!(
        cause.contains("d0 fail: this node has not caught up"),
        "{cause}"
    );
    assert_eq!(unready_cause(&fleet, 1), None);
    // No further call arrives, as behind a load balancer.
    fleet.faults().lagging.clear();
    fleet.until(5, |fleet| unready_cause(fleet, 0).is_none());
}

#[test]
fn member_whose_writes_do_not_reach_its_disk_is_not_ready() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    fleet.world.hang_fsyncs(0, Time::secs(15));
    fleet.write(0, databases[0], Write::default());
    fleet.until(12, |fleet| unready_cause(fleet, 0).is_some());
    let cause = unready_cause(&fleet, 0).unwrap();
    assert!(
        cause.contains("d0 has not reached this node's disk"),
        "{cause}"
    );
    fleet.until(20, |fleet| unready_cause(fleet, 0).is_none());
}

#[test]
fn calls_reopen_idle_databases_within_the_limit() {
    let (mut fleet, databases) = majority_fleet(4, 2);
    for round in 0..6 {
        for database in &databases {
            let write = fleet.confirm(round % 3, *database, 2);
            let answer = fleet.assert_readable((round + 1) % 3, *database);
            let reader = fleet.world.node_of(&answer.served_by).unwrap();
            assert!(fleet.has_writes(reader, *database, &[write]));
            // The registry is open too.
            assert!(
                fleet
                    .members()
                    .all(|node| fleet.world.nodes[node].databases.len() <= 3)
            );
        }
        fleet.restart(round % 3);
        fleet.until(60, |fleet| {
            databases
                .iter()
                .all(|database| fleet.ready(*database).len() == 3)
        });
    }
}

#[test]
fn closed_database_reopens_for_a_returning_holder() {
    let (mut fleet, databases) = majority_fleet(2, 1);
    fleet.crash(2);
    fleet.run(10 * SECOND);
    let writes = databases
        .iter()
        .map(|database| fleet.confirm(0, *database, 2));
    let writes: Vec<_> = writes.collect();
    fleet.start(2);
    fleet.until(60, |fleet| {
        (0..2).all(|at| fleet.has_writes(2, databases[at], &writes[at..=at]))
    });
}

#[test]
fn writes_that_arrive_during_a_commit_share_a_block() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    let tokens: Vec<_> = (0..20)
        .map(|_| fleet.write(0, databases[0], Write::default()))
        .collect();
    for token in tokens {
        fleet.await_done(token, 5);
    }
    assert!(fleet.blocks(0, databases[0]) <= 3);
}

#[test]
fn members_that_wait_for_each_others_slots_catch_up() {
    let (mut fleet, databases) = majority_fleet(2, 1);
    fleet.run(2 * SECOND);
    let local = || Write::with(hoarder_proto::Durability::Local);
    let tokens = [0, 1].map(|node| fleet.write(node, databases[node], local()));
    let writes = tokens.map(|token| fleet.await_done(token, 5).dot.unwrap());
    fleet.until(5, |fleet| {
        let has_both =
            |node| (0..2).all(|at| fleet.has_writes(node, databases[at], &writes[at..=at]));
        fleet.members().all(has_both)
    });
}

#[test]
fn unsynced_local_write_reaches_holders_that_closed_the_database() {
    let (mut fleet, databases) = majority_fleet(2, 1);
    fleet.run(2 * SECOND);
    let token = fleet.read(0, databases[0], Read::Stale);
    fleet.await_reply(token, 2);
    assert!(!fleet.world.nodes[1].databases.contains(&databases[0]));
    write_unsynced(&mut fleet, 0, databases[0]);
    fleet.until(5, |fleet| {
        fleet
            .members()
            .all(|node| fleet.blocks(node, databases[0]) == 1)
    });
}
