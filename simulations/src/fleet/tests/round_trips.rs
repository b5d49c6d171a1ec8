//! How many round trips each call takes between holders that are 200 ms apart, in virtual time, and how calls share them.

use std::collections::BTreeSet;

use crdt::{Change, Condition, DatabaseId, LocalOp};
use hoarder_proto::wire::Code;

use super::harness::{Harness, Read, SECOND, Token, Write, key, put, seeds};
use super::local_copies::majority_fleet;
use crate::fleet::clients::put_if;

const ROUND_TRIP_US: u64 = 200_000;

impl Harness {
    /// Three holders with a write quorum of two, which have measured their links and have been quiet since.
    pub(super) fn across_a_wan(seed: u64) -> (Self, DatabaseId) {
        let mut fleet = Self::with_latency(seed, 3, 3, ROUND_TRIP_US / 2);
        (0..3).for_each(|node| fleet.start(node));
        fleet.run(20 * SECOND);
        let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
        fleet.until_ready(db, 3, 60);
        fleet.run(5 * SECOND);
        for node in 0..3 {
            fleet.confirm(node, db, 2);
        }
        fleet.run(15 * SECOND);
        (fleet, db)
    }

    /// The duration of a successful call, in half round trips. Disks and timers add less than one.
    fn hops(&mut self, call: impl FnOnce(&mut Self) -> Token) -> u64 {
        let start = self.world.now;
        let token = call(self);
        self.until_exactly(5, |fleet| fleet.code(token).is_some());
        assert_eq!(self.code(token), Some(Code::Done));
        (self.world.now.0 - start.0) / (ROUND_TRIP_US / 2)
    }
}

#[test]
fn plain_write_takes_one_round_trip_through_any_holder() {
    for seed in seeds(3) {
        let (mut fleet, db) = Harness::across_a_wan(seed);
        let mut request = 0;
        for pause in [0, 300, 20 * SECOND] {
            for is_delete in [false, true] {
                for node in 0..3 {
                    request += 1;
                    let op = if is_delete {
                        LocalOp::new(key(0), Change::Tombstone)
                    } else {
                        put(key(0), format!("value {request}"))
                    };
                    assert_eq!(
                        fleet.hops(|it| it.send(node, db, request, op)),
                        2,
                        "request {request}"
                    );
                    assert!(fleet.values(node, db, &key(0)).len() <= 1);
                    fleet.run(pause);
                }
            }
        }
    }
}

#[test]
fn delegated_write_is_stamped_when_it_is_sent() {
    use crdt::{Store as _, View as _};

    let (mut fleet, db) = Harness::across_a_wan(1);
    let sent = fleet.world.nodes[0].clock.read(fleet.world.now).0;
    assert_eq!(
        fleet.hops(|fleet| fleet.send(0, db, 1_000, put(key(0), "v"))),
        2
    );
    let view = fleet.world.nodes[0].disk().contents().view(&db).unwrap();
    let stamp = view.row(&key(0)).unwrap().siblings()[0].stamp;
    assert!(stamp.unix_ms().abs_diff(sent) < 5, "{stamp} at {sent}");
}

#[test]
fn conditional_write_takes_one_round_trip_at_the_decider_and_two_elsewhere() {
    let (mut fleet, db) = Harness::across_a_wan(1);
    let create = |fleet: &mut Harness, node, request| {
        let op = put_if(
            key(request),
            format!("value {request}").into(),
            Condition::IfAbsent,
        );
        fleet.send(node, db, request, op)
    };
    let first = create(&mut fleet, 0, 1_000);
    let decider = fleet.await_done(first, 5).served_by;
    let decider = fleet.node_of(decider);
    for (request, node) in (1_001..1_010).zip((0..3).cycle()) {
        let hops = fleet.hops(|it| create(it, node, request));
        assert_eq!(
            hops,
            if node == decider { 2 } else { 4 },
            "request {request}"
        );
        fleet.run(request % 2 * 3 * SECOND);
    }
}

#[test]
fn default_reads_stay_local_while_nobody_writes() {
    let (mut fleet, db) = Harness::across_a_wan(2);
    for node in 0..3 {
        assert_eq!(fleet.hops(|it| it.read(node, db, Read::Default)), 2);
    }
    for pause in [20, 450, 900, 3 * SECOND, 8 * SECOND] {
        fleet.run(pause);
        for node in 0..3 {
            assert_eq!(fleet.hops(|it| it.read(node, db, Read::Default)), 0);
        }
    }
    fleet.run(15 * SECOND);
    assert!(
        fleet
            .controllers()
            .all(|controller| controller.deadline().is_none()),
        "unused leases are still renewed"
    );
}

#[test]
fn delegated_write_is_committed_once_when_its_holder_freezes() {
    for frozen in [1, 2] {
        let (mut fleet, db) = Harness::across_a_wan(3);
        fleet.pause(frozen, 4 * SECOND);
        let write = fleet.submit_op(0, db, 7, put(key(7), "7"));
        let dot = fleet.await_done(write, 3).dot.unwrap();
        let blocks = fleet.blocks(0, db);
        fleet.run(10 * SECOND);
        for node in 0..3 {
            assert_eq!(
                (fleet.values(node, db, &key(7)), fleet.blocks(node, db)),
                (vec![dot], blocks)
            );
        }
    }
}

#[test]
fn late_commit_of_a_delegated_write_stays_hidden() {
    let mut late_copies = 0;
    for (committer, is_frozen) in [(1, false), (1, true), (2, false), (2, true)] {
        let (mut fleet, db) = Harness::across_a_wan(4);

        fleet.faults().stop_at_commit = Some((committer, is_frozen));
        for (request, op) in [
            (1, put(key(0), "v")),
            (2, LocalOp::new(key(0), Change::Tombstone)),
        ] {
            let write = fleet.submit_op(0, db, request, op);
            fleet.await_done(write, 5);
        }
        late_copies += usize::from(fleet.faults().stop_at_commit.take().is_none());
        fleet.reconnect();
        for _ in 0..10_000 {
            fleet.run(1);
            assert_eq!(fleet.values(0, db, &key(0)), []);
        }
        assert!((0..3).all(|node| fleet.values(node, db, &key(0)).is_empty()));
    }
    assert_eq!(late_copies, 2, "one of the two holders commits");
}

#[test]
fn lagging_holder_commits_no_delegated_write() {
    for lagging in [1, 2] {
        let (mut fleet, db) = Harness::across_a_wan(5);
        fleet.faults().lagging.insert(lagging);
        let write = fleet.send(3 - lagging, db, 1, put(key(0), "v"));
        fleet.await_done(write, 5);
        let delete = fleet.send(0, db, 2, LocalOp::new(key(0), Change::Tombstone));
        assert!(fleet.await_done(delete, 5).dot.is_some());
        fleet.faults().lagging.clear();
        fleet.run(5 * SECOND);
        assert!((0..3).all(|node| fleet.values(node, db, &key(0)).is_empty()));
    }
}

#[test]
fn write_through_a_holder_with_an_outdated_registry_is_not_committed_elsewhere() {
    let (mut fleet, db) = Harness::across_a_wan(6);
    fleet.faults().lagging.insert(0);
    let (_, created) = fleet.create(1, "b", 1);
    fleet.await_record(created, 10).unwrap();
    let write = fleet.send(0, db, 1, put(key(0), "v"));
    fleet.run(2 * SECOND);
    assert!((0..3).all(|node| fleet.values(node, db, &key(0)).is_empty()));
    fleet.faults().lagging.clear();
    fleet.await_done(write, 5);
}

#[test]
fn busy_callers_at_three_holders_share_large_blocks() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    // The harness's slow fsyncs sometimes outlast both a group's wait and the period for which a member stays busy.
    for node in &mut fleet.world.nodes {
        node.sync_factor = 1;
    }
    let write = |fleet: &mut Harness, node| fleet.write(node, databases[0], Write::default());
    let nodes = (0..3).cycle().take(64);
    let mut callers: Vec<_> = nodes.map(|node| (node, write(&mut fleet, node))).collect();
    let mut run = || {
        let mut committers = Vec::new();
        let before = fleet.blocks(0, databases[0]);
        while committers.len() < 1_000 {
            fleet.run(1);
            for (node, token) in &mut callers {
                if fleet.code(*token).is_some() {
                    committers.push(fleet.await_done(*token, 1).served_by);
                    *token = write(&mut fleet, *node);
                }
            }
        }
        (committers, fleet.blocks(0, databases[0]) - before)
    };
    // Holders delegate only once they have measured their links.
    run();
    let (committers, blocks) = run();
    assert!(24 * blocks <= 1_000, "{blocks} blocks");
    let committers = BTreeSet::from_iter(committers);
    assert_eq!(committers.len(), 1, "responses name the holder to call");
}

#[test]
fn busy_holders_stop_delegating_over_a_link_that_turns_slow() {
    let (mut fleet, databases) = majority_fleet(1, 1);
    let write = |fleet: &mut Harness, node| fleet.write(node, databases[0], Write::default());
    let load = |fleet: &mut Harness, nodes: &[usize], millis| {
        let nodes = nodes.iter().cycle().take(16);
        let mut callers: Vec<_> = nodes.map(|&node| (node, write(fleet, node))).collect();
        let mut committer = None;
        for _ in 0..millis / 5 {
            fleet.run(5);
            for (node, token) in &mut callers {
                if fleet.code(*token).is_some() {
                    committer = Some(fleet.await_done(*token, 1).served_by);
                    *token = write(fleet, *node);
                }
            }
        }
        fleet.node_of(committer.unwrap())
    };
    let first = load(&mut fleet, &[0, 1, 2], SECOND);
    let others = [(first + 1) % 3, (first + 2) % 3];
    for other in others {
        for (from, to) in [(first, other), (other, first)] {
            fleet.world.net.path(from, to).unwrap().latency.0 = 50_000;
        }
    }
    assert_ne!(load(&mut fleet, &others, 2 * SECOND), first);
}
