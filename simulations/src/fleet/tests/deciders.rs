//! Which holder decides when the links differ in length.

use crdt::{Condition, DatabaseId};

use super::harness::{Harness, SECOND, key, seeds};
use crate::fleet::clients::put_if;
use crate::observe::NodeId;

/// Three holders, of which the first is the decider, and then the other members.
fn fleet(seed: u64, members: usize) -> (Harness, DatabaseId, Vec<NodeId>) {
    let mut fleet = Harness::running(seed, members);
    let (db, _) = fleet.create_with_quorum(0, "a", 3, 2);
    fleet.until_ready(db, 3, 60);
    fleet.run(3 * SECOND);
    let holders = fleet.controller(0).serving(&db);
    let mut nodes: Vec<_> = holders.iter().map(|it| fleet.node_of(*it)).collect();
    nodes.extend(fleet.members().filter(|it| !fleet.is_ready(*it, db)));
    assert_eq!(deciders(&mut fleet, db, &[0], 1), [nodes[0]]);
    (fleet, db, nodes)
}

/// Makes a round trip take 100 ms.
fn lengthen(fleet: &mut Harness, one: NodeId, others: &[NodeId]) {
    for other in others {
        for (from, to) in [(one, *other), (*other, one)] {
            fleet.world.net.path(from, to).unwrap().latency.0 = 50_000;
        }
    }
}

/// Makes concurrent conditional writes at these members for some time, which must all succeed. Returns the successive deciders.
#[track_caller]
fn deciders(fleet: &mut Harness, db: DatabaseId, callers: &[NodeId], seconds: u64) -> Vec<NodeId> {
    let mut deciders = Vec::new();
    let end = fleet.world.now.0 + seconds * 1_000_000;
    while fleet.world.now.0 < end {
        let create = |node: &NodeId| {
            let request = fleet.world.fleet.number();
            let op = put_if(
                key(request),
                request.to_string().into(),
                Condition::IfAbsent,
            );
            fleet.send(*node, db, request, op)
        };
        let tokens: Vec<_> = callers.iter().map(create).collect();
        let answers: Vec<_> = tokens.iter().map(|it| fleet.await_done(*it, 8)).collect();
        // The calls of one round are concurrent, so only its first shows an order.
        deciders.push(fleet.node_of(answers[0].served_by));
        fleet.run(200);
    }
    deciders.dedup();
    deciders
}

/// Each term writes under its own id.
fn terms(fleet: &Harness, node: NodeId, db: DatabaseId) -> usize {
    fleet.vv(node, db).len()
}

#[test]
fn decider_leaves_a_distant_holder_and_stays_with_the_near_quorum() {
    // The callers: a near holder, a member without a copy, and all members.
    for callers in [1..2, 3..4, 0..4] {
        for seed in seeds(3) {
            let (mut fleet, db, nodes) = fleet(seed, 4);
            lengthen(&mut fleet, nodes[0], &nodes[1..]);
            let moved = deciders(&mut fleet, db, &nodes[callers.clone()], 15);
            let decider = *moved.last().unwrap();
            assert_ne!(decider, nodes[0]);
            let before = terms(&fleet, decider, db);
            assert!(before <= 3, "{before} terms");
            assert_eq!(deciders(&mut fleet, db, &nodes, 70), [decider]);
            assert_eq!(terms(&fleet, decider, db), before);
        }
    }
}

#[test]
fn distant_holder_keeps_deciding_for_its_own_callers() {
    let (mut fleet, db, nodes) = fleet(1, 3);
    lengthen(&mut fleet, nodes[0], &nodes[1..]);
    assert_eq!(deciders(&mut fleet, db, &nodes[..1], 20), [nodes[0]]);
}

#[test]
fn ends_of_one_slow_link_agree_on_the_holder_between_them() {
    for (end, middle) in [(1, 2), (2, 1)] {
        let (mut fleet, db, nodes) = fleet(2, 3);
        lengthen(&mut fleet, nodes[0], &[nodes[end]]);
        assert_eq!(
            deciders(&mut fleet, db, &nodes, 80),
            [nodes[0], nodes[middle]]
        );
    }
}

#[test]
fn distant_holder_decides_while_a_near_one_is_stuck_in_a_sync() {
    let (mut fleet, db, nodes) = fleet(3, 3);
    lengthen(&mut fleet, nodes[0], &nodes[1..]);
    assert_eq!(
        deciders(&mut fleet, db, &nodes[1..2], 40),
        [nodes[0], nodes[2]]
    );
    fleet
        .world
        .hang_fsyncs(nodes[2], crate::time::Time::secs(25));
    assert_eq!(deciders(&mut fleet, db, &nodes[1..2], 20), [nodes[0]]);
    assert_eq!(
        deciders(&mut fleet, db, &nodes[1..2], 20),
        [nodes[0], nodes[2]]
    );
}
