//! Added, forgotten and duplicated members.

use hoarder_proto::claims::Readiness;
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::limits::MAX_MEMBERS;
use hoarder_proto::membership::MemberState;
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::Code;
use hoarder_proto::{Durability, PeerId};

use super::harness::{Harness, Read, SECOND, Write};
use crate::disk::SimDisk;
use crate::node::Node;
use crate::observe::NodeId;

/// The identity of a node that never runs.
fn absent_peer(number: usize) -> PeerId {
    Node::new(number, 99).peer
}

#[test]
fn forgotten_member_claims_confirms_and_serves_nothing() {
    let (mut fleet, db) = Harness::with_database(27, 3, 2);
    let [away, other] = fleet.holders(db);
    let third = fleet.non_holder(db);
    fleet.isolate(away);
    fleet.run(10 * SECOND);
    fleet.forget(other, fleet.peer(away));
    fleet.until(60, |fleet| {
        fleet.is_ready(other, db) && fleet.is_ready(third, db)
    });
    fleet.reconnect();
    fleet.until(30, |fleet| {
        !fleet.controller(away).is_member() && fleet.is_placed(db)
    });

    let registry_blocks = fleet.blocks(away, registry_id());
    let write = fleet.write(away, db, Write::with(Durability::Local));
    assert_eq!(fleet.code(write), Some(Code::NotReady));
    let (_, create) = fleet.create(away, "b", 2);
    assert_eq!(fleet.record(create), Some(Err(RegistryError::NotReady)));
    fleet.run(120 * SECOND);
    assert_eq!(fleet.blocks(away, registry_id()), registry_blocks);
    assert_ne!(fleet.readiness(away, db), Readiness::Ready);
    let read = fleet.read(away, db, Read::Stale);
    assert_eq!(fleet.code(read), Some(Code::NotReady));
    fleet.confirm(third, db, 2);
    fleet.restart(away);
    fleet.run(60 * SECOND);
    assert!(!fleet.controller(away).is_member());
    assert_eq!(fleet.blocks(away, registry_id()), registry_blocks);
}

#[test]
fn member_count_is_limited() {
    let mut fleet = Harness::running(29, 3);
    for known in [MAX_MEMBERS - 1, MAX_MEMBERS] {
        fleet.world.fleet.options.members = (3..known).map(absent_peer).collect();
        fleet.restart(0);
        fleet.run(SECOND);
        let add = fleet.add_member(0, absent_peer(known));
        let refused = fleet.record(add) == Some(Err(RegistryError::TooManyMembers));
        assert_eq!(refused, known == MAX_MEMBERS);
    }
}

#[test]
fn registry_writes_stop_after_a_partly_added_member_is_forgotten() {
    let (mut fleet, _) = Harness::with_database(28, 3, 2);
    fleet.isolate(2);
    let add = fleet.add_member(0, absent_peer(0));
    fleet.run(2 * SECOND);
    assert_eq!(fleet.record(add), Some(Ok(RecordDone::Added)));
    fleet.forget(0, absent_peer(0));
    fleet.run(2 * SECOND);
    fleet.reconnect();
    fleet.run(60 * SECOND);
    let before = fleet.blocks(2, registry_id());
    fleet.run(60 * SECOND);
    assert_eq!(fleet.blocks(2, registry_id()), before);
}

/// Starts the spare machine with the identity of `first`.
fn start_twin(fleet: &mut Harness, first: NodeId, disk: SimDisk) -> NodeId {
    let second = fleet.members().end;
    let [original, twin] = fleet.world.nodes.get_disjoint_mut([first, second]).unwrap();
    twin.peer = original.peer;
    twin.signer = original.signer;
    twin.author = original.author;
    twin.bootstrap.clone_from(&original.bootstrap);
    fleet.world.fleet.members.insert(second);
    fleet.faults().twins = Some([first, second]);
    fleet.replace_disk(second, disk);
    move_connections(fleet, first, second);
    fleet.start(second);
    second
}

/// Peers replicate with one process of an identity at a time.
fn move_connections(fleet: &mut Harness, from: NodeId, to: NodeId) {
    let others = fleet.members().filter(|node| ![from, to].contains(node));
    for other in others.clone() {
        fleet.world.disconnect(from, other);
        fleet.cut(from, other);
    }
    fleet.run(50);
    fleet.world.by_peer.insert(fleet.peer(to), to);
    for other in others {
        fleet.world.restore_path(to, other);
        fleet.world.restore_path(other, to);
        fleet.dial(to, other);
    }
}

#[test]
fn duplicate_identity_serves_nothing_until_one_process_is_gone() {
    for (seed, copied_disk, first_ends) in [
        (1, true, true),
        (2, true, false),
        (3, false, true),
        (4, false, false),
    ] {
        let (mut fleet, db) = Harness::with_database(seed, 4, 2);
        let [first, _] = fleet.holders(db);
        let peer = fleet.peer(first);
        let others: Vec<_> = (0..4).filter(|node| *node != first).collect();
        let others_see = |fleet: &Harness, state| {
            others.iter().all(|node| {
                let membership = fleet.controller(*node).membership();
                membership.standing(&peer, fleet.uptime(*node)) == Some(state)
            })
        };
        fleet.confirm(others[0], db, 2);
        let disk = copied_disk.then(|| fleet.image(first));
        fleet.restart(first);
        fleet.until(60, |fleet| fleet.is_ready(first, db));
        // For a few seconds the restart itself looks like a second process.
        fleet.run(10 * SECOND);

        let second = start_twin(&mut fleet, first, disk.unwrap_or_default());
        let excluded = |fleet: &Harness| {
            others_see(fleet, MemberState::Twice)
                && !fleet.is_ready(first, db)
                && !fleet.is_ready(second, db)
        };
        fleet.until(60, excluded);
        fleet.until(90, |fleet| {
            others
                .iter()
                .filter(|node| fleet.is_ready(**node, db))
                .count()
                == 2
        });
        for round in 0..20 {
            if round == 10 {
                move_connections(&mut fleet, second, first);
            }
            fleet.confirm(others[round % 3], db, 2);
            fleet.run(SECOND);
            assert!(excluded(&fleet));
            for node in &others {
                assert!(!fleet.controller(*node).serving(&db).contains(&peer));
            }
        }

        let (gone, left) = if first_ends {
            (first, second)
        } else {
            (second, first)
        };
        move_connections(&mut fleet, gone, left);
        fleet.wipe(gone);
        fleet.faults().twins = None;
        fleet.until(120, |fleet| {
            others_see(fleet, MemberState::Live)
                && fleet.is_ready(left, db)
                && fleet.has_writes(left, db, &fleet.confirmed())
        });
        fleet.confirm(left, db, 2);
    }
}
