//! Nodes that leave and return.

use kvdb_proto::Multiaddr;
use kvdb_proto::internal::{RelayAddress, WantedBlocks};

use super::*;

impl World {
    fn force_leave(&mut self, node: usize) {
        self.nodes[node].merged = VersionVector::default();
        self.with(node, |group, host| {
            group
                .as_mut()
                .unwrap()
                .leave(&VersionVector::default(), host);
        });
    }

    fn resume(&mut self, node: usize) {
        self.with(node, |group, _| group.as_mut().unwrap().resume().unwrap());
    }

    pub(super) fn restart(&mut self, node: usize) {
        let stored = self.group(node).encode();
        self.nodes[node].group = Some(Group::decode(self.id(node), stored).unwrap());
        self.with(node, |_, _| ());
    }

    fn wants(&self, node: usize, other: usize) -> bool {
        self.group(node)
            .wanted_peers()
            .contains_key(&self.id(other))
    }
}

/// Both nodes leave and return, and each hears only of the other's departure, from node 0.
fn return_unnoticed(world: &mut World, first: usize, second: usize) {
    world.force_leave(first);
    world.settle(&[0, first, second]);
    world.force_leave(second);
    world.settle(&[0, second]);
    world.resume(first);
    world.settle(&[0, first]);
    world.resume(second);
    assert_eq!(world.right(first, second), None);
    assert_eq!(world.right(second, first), None);
}

#[test]
fn nodes_that_each_believe_the_other_has_left_meet_again() {
    for rights in [
        [Right::Write; 2],
        [Right::Write, Right::Read],
        [Right::Read; 2],
    ] {
        for restarts in [false, true] {
            let mut world = World::new(0);
            world.admit(0, 1, rights[0]);
            world.admit(0, 2, rights[1]);
            world.settle(&ALL);
            let block = world.write(0);
            return_unnoticed(&mut world, 1, 2);
            if restarts {
                world.restart(1);
                world.restart(2);
            }
            world.settle(&[1, 2]);
            assert!(world.syncs(1, 2), "{rights:?}\n{}", world.describe());
            assert_eq!(world.nodes[2].merged.get(&block), 1);
        }
    }
}

#[test]
fn returned_nodes_meet_although_each_has_a_new_peer() {
    let mut world = group_of_four();
    return_unnoticed(&mut world, 1, 2);
    world.admit(1, 4, Right::Write);
    world.admit(2, 5, Right::Write);
    world.settle(&[1, 4]);
    world.settle(&[2, 5]);
    let block = world.write(4);
    world.search_again();
    world.settle(&[1, 2, 4, 5]);
    assert_eq!(world.nodes[5].merged.get(&block), 1);
}

#[test]
fn search_is_brief_and_repeats() {
    let mut world = group_of_four();
    for node in [1, 2] {
        world.force_leave(node);
        world.settle(&ALL);
    }
    world.resume(1);
    assert!(world.wants(1, 2));
    world.exchange_all(1, 2);
    assert!(!world.wants(1, 2), "node 2 has responded");
    for (seconds, is_wanted) in [(300, true), (15, false), (285, true)] {
        world.now += Duration::from_secs(seconds);
        world.connected_at += DAY;
        world.with(1, |_, _| ());
        assert_eq!(world.wants(1, 2), is_wanted, "after {seconds} s");
    }
    world.restart(0);
    assert!(!world.wants(0, 2), "node 0 has never left");
}

#[test]
fn node_that_has_left_publishes_no_new_address_and_no_relay() {
    let mut world = group_of_four();
    let relay = RelayAddress {
        id: member(9),
        location: "/ip4/10.0.0.9/tcp/1".parse().unwrap(),
        secret: Default::default(),
    };
    let direct: Multiaddr = "/ip4/10.0.0.1/tcp/1".parse().unwrap();
    let at = |addresses| Presence {
        addresses,
        ..ACTIVE
    };
    let roster = world.with(1, |group, host| {
        let group = group.as_mut().unwrap();
        group.observe(at(vec![direct.clone(), relay.with_secret()]), host);
        assert_eq!(
            addresses::relays(group.roster()),
            std::slice::from_ref(&relay)
        );
        group.leave(&VersionVector::default(), host);
        group.observe(at(vec!["/ip4/10.0.0.2/tcp/1".parse().unwrap()]), host);
        group.roster().clone()
    });
    let published = &roster.presence(&world.id(1)).unwrap().addresses;
    assert_eq!(published.len(), 2);
    assert!(published.contains(&direct) && published.contains(&relay.circuit()));
    assert_eq!(addresses::relays(&roster), []);
}

#[test]
fn node_awaits_a_first_copy_after_each_admission_and_return() {
    let awaits = |world: &World| world.group(1).wanted_blocks() == WantedBlocks::None;
    for hears_of_removal in [false, true] {
        let mut world = World::new(0);
        world.write(0);
        world.admit(0, 1, Right::Read);
        world.restart(1);
        assert!(awaits(&world));
        world.settle(&[0, 1]);
        world.write(0);
        world.admit(0, 1, Right::Write);
        assert!(!awaits(&world));
        world.settle(&[0, 1]);
        assert!(world.restrict(0, 1, Right::Removed));
        if hears_of_removal {
            world.settle(&[0, 1]);
        }
        world.write(0);
        world.admit(0, 1, Right::Write);
        assert!(awaits(&world));
        world.settle(&[0, 1]);
        assert!(!awaits(&world));
        world.force_leave(1);
        world.resume(1);
        assert!(awaits(&world));
    }
}

#[test]
fn node_that_joins_an_empty_group_wants_later_blocks_until_it_has_one() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Write);
    world.write(1);
    world.restart(1);
    let wanted = world.group(1).wanted_blocks();
    assert!(matches!(wanted, WantedBlocks::Since(_)));
    world.write(0);
    world.settle(&[0, 1]);
    assert_eq!(world.group(1).wanted_blocks(), WantedBlocks::All);
}

#[test]
fn node_dates_its_admission_by_the_later_of_both_clocks() {
    for (joined_at, expected) in [(70, 100_000), (130, 130_000)] {
        let mut world = World::new(0);
        world.now = Duration::from_secs(100);
        let ticket = world.issue_to(0, 1, Right::Read).unwrap();
        world.now = Duration::from_secs(joined_at);
        world.redeem(1, &ticket).unwrap();
        let expected = WantedBlocks::Since(crdt::WallTime(expected));
        assert_eq!(world.group(1).wanted_blocks(), expected);
    }
}

#[test]
fn node_with_a_part_of_its_first_copy_wants_only_later_blocks() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Write);
    world.settle(&[0, 1]);
    let [first, second] = [0, 0].map(|node| world.write(node));
    world.admit(0, 2, Right::Write);
    let other = world.write(1);
    let joined_ms = world.group(2).record.entrance.joined_ms.unwrap();
    let later = WantedBlocks::Since(crdt::WallTime(joined_ms));
    world.now += Duration::from_secs(100);
    for (block, wanted) in [(other, later), (first, later), (second, WantedBlocks::All)] {
        world.nodes[2].merged.raise(block, 1);
        world.with(2, |_, _| ());
        world.restart(2);
        assert_eq!(world.group(2).wanted_blocks(), wanted);
        world.now += Duration::from_secs(1);
    }
}

#[test]
fn neither_an_older_ticket_nor_a_return_lowers_an_unmet_target() {
    let mut world = World::new(0);
    world.write(0);
    let older = world.issue_to(0, 1, Right::Write).unwrap();
    let later = world.write(0);
    let newer = world.issue_to(0, 1, Right::Write).unwrap();
    for ticket in [newer, older] {
        world.redeem(1, &ticket).unwrap();
        assert_eq!(world.group(1).target().get(&later), 1);
    }
    world.force_leave(1);
    world.resume(1);
    assert_eq!(world.group(1).target().get(&later), 1);
}
