//! Databases that do not fit on the disk of a member that is to take them over.

use crdt::DatabaseId;
use hoarder::claims::Readiness;

use crate::situations::{confirm, with_database};
use crate::world::{SECOND, World};

/// A database of thirty writes that a node with room for ten is to take over, after the loss of a holder; that node, and the holder.
fn too_large(seed: u64, size: usize) -> (World, DatabaseId, usize, usize) {
    let (mut world, database) = with_database(seed, size, 2);
    (10..40).for_each(|token| confirm(&mut world, 0, token, database, 2));
    let (holders, gone) = (world.ready(&database), world.ready(&database)[0]);
    world.capacity.extend(
        (0..size)
            .filter(|node| !holders.contains(node))
            .map(|node| (node, 10)),
    );
    world.crash(gone);
    let next = |world: &World| {
        let desired = world.nodes[holders[1]]
            .controller
            .as_ref()
            .unwrap()
            .desired(&database);
        desired
            .iter()
            .map(|peer| world.number(peer))
            .find(|node| !holders.contains(node))
    };
    world.until("another is to take over", 20, |world| next(world).is_some());
    let small = next(&world).unwrap();
    world.capacity.retain(|node, _| *node == small);
    (world, database, small, gone)
}

#[test]
fn situation_06_a_database_that_is_larger_than_a_disk_is_held_by_who_has_room() {
    let (mut world, database, small, _) = too_large(26, 4);
    world.until("held elsewhere", 60, |world| {
        world.ready(&database).len() == 2 && world.readiness(small, &database) == Readiness::None
    });
    world.until("nothing is left of it", 60, |world| {
        world.replica(small, &database).is_none()
    });
    confirm(&mut world, small, 50, database, 2);
    // As much room as it did not fit into is no reason to try again.
    let destroyed = world.destroyed;
    world.run(120 * SECOND);
    assert_eq!(
        (world.replica(small, &database).is_none(), world.destroyed),
        (true, destroyed)
    );
    world.capacity.insert(small, 100);
    world.until("home again", 120, |world| {
        world.ready(&database).contains(&small)
    });
}

#[test]
fn situation_06_a_database_for_which_nobody_else_has_room_leaves_it_to_what_fits() {
    let (mut world, database, small, gone) = too_large(27, 3);
    world.until("nothing is left of it", 60, |world| {
        world.replica(small, &database).is_none()
            && !world.nodes[small]
                .controller
                .as_ref()
                .unwrap()
                .cramped()
                .is_empty()
    });
    // One that fits is taken over there all the same.
    let other = world.create(small, 50, "b", 2);
    world.until("held", 60, |world| world.ready(&other).len() == 2);
    confirm(&mut world, small, 51, other, 2);
    world.start(gone);
    world.until("held by two again", 60, |world| {
        world.ready(&database).len() == 2
    });
    confirm(&mut world, small, 52, database, 2);
}
