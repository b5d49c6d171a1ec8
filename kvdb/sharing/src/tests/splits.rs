//! A reader whose roster lists a writer on the other side of a split.

use super::*;

#[test]
fn reader_names_a_writer_that_refuses_it_and_waits_until_that_is_removed() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Write);
    world.settle(&ALL);
    // Node 0 admits others before it hears of its removal, so they list writer 1, which does not know them.
    assert!(world.restrict(1, 0, Right::Removed));
    world.admit(0, 2, Right::Write);
    world.admit(2, 3, Right::Read);
    world.admit(2, 4, Right::Write);
    world.settle(&[2, 3, 4]);
    let block = world.write(4);
    assert!(world.sync(4, 3));
    assert!(world.restrict(2, 4, Right::Removed) && world.restrict(2, 0, Right::Removed));
    world.settle(&[2, 3]);
    assert_eq!(world.nodes[3].merged.get(&block), 1, "writer 1 is absent");

    world.settle(&[1, 2, 3]);
    assert!(world.group(3).is_refused_by(&world.id(1)));
    let view = SubscriptionView {
        group: Some(world.group(3)),
        copy: Some(&world.copy(3)),
        peers: &synced_with(&world, 3, 2),
        is_paused: false,
    };
    let advice = view.obstacle(&"notes".parse().unwrap()).unwrap().message;
    assert!(
        advice.contains(&format!("--remove {}", world.id(1))),
        "{advice}"
    );

    assert!(world.restrict(2, 1, Right::Removed));
    world.settle(&[1, 2, 3]);
    assert_eq!(world.nodes[3].merged.get(&block), 0);
}

/// The state of a node that has compared its blocks with one peer, and is otherwise connected only to node 1.
fn synced_with(world: &World, node: usize, peer: usize) -> PeerStates {
    let mut peers = world.sessions(node);
    peers
        .connections
        .retain(|id, _| [1, peer].contains(&world.number(id)));
    peers
        .sessions
        .values_mut()
        .for_each(|it| it.is_synced = true);
    peers
}

#[test]
fn reader_keeps_a_block_while_the_writer_that_accepted_it_has_missed_its_admission() {
    let mut world = World::new(0);
    for node in [1, 2, 4] {
        world.admit(0, node, Right::Write);
    }
    world.settle(&ALL);
    let block = world.write(4);
    assert!(world.sync(4, 1) && world.restrict(1, 2, Right::Removed));
    world.admit(2, 3, Right::Read);
    world.settle(&[0, 2, 3]);
    // The block reaches the reader alone.
    world.nodes[3].merged.raise(block, 1);
    assert!(world.restrict(0, 4, Right::Removed) && world.restrict(0, 2, Right::Removed));
    world.settle(&[0, 3]);

    world.settle(&[1, 3]);
    assert!(world.group(3).is_refused_by(&world.id(1)));
    assert_eq!(world.nodes[3].merged.get(&block), 1);
    world.settle(&ALL);
    assert_eq!(world.nodes[0].merged.get(&block), 1);
}

#[test]
fn writer_awaits_a_readers_block_although_its_author_had_set_it_aside() {
    let mut world = World::new(0);
    world.admit(0, 1, Right::Read);
    let block = world.write(2);
    world.admit(0, 2, Right::Write);
    world.settle(&[0, 2]);
    assert!(world.group(2).is_writer() && world.nodes[2].merged.is_empty());
    world.settle(&ALL);
    world.nodes[1].merged.raise(block, 1);
    world.with(1, |_, _| ());
    world.exchange_all(0, 1);
    let view = SubscriptionView {
        group: Some(world.group(0)),
        copy: Some(&world.copy(0)),
        peers: &world.sessions(0),
        is_paused: false,
    };
    assert_eq!(view.lacked_from(), [world.id(1)]);
}

#[test]
fn reader_discards_its_refused_change_although_a_writer_is_no_longer_in_the_group() {
    let mut world = World::new(0);
    for node in [1, 2, 3] {
        world.admit(0, node, Right::Write);
    }
    world.settle(&ALL);
    let leaver = world.id(3);
    world.with(3, |group, host| {
        let founding = founding([8; 16], Charter::default());
        *group = Some(Group::found(leaver, founding, host));
    });
    assert!(world.restrict(0, 2, Right::Read));
    world.settle(&[0, 1]);
    assert!(world.restrict(2, 0, Right::Removed));
    world.settle(&[0, 1, 2, 3]);
    assert!(world.group(2).is_refused_by(&leaver));
    assert_eq!(world.right(2, 0), Some(Right::Write));
}
