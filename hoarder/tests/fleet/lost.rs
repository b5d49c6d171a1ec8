//! Disks that are lost, replaced by an older image of themselves, or without power all at once.

use crdt::DatabaseId;
use hoarder::Input;
use hoarder::claims::Readiness;

use crate::situations::{confirm, placed, times, with_database};
use crate::world::{SECOND, World, name};

/// Whoever is ready has the first confirmed write.
fn assert_none_serves_empty(world: &World, database: &DatabaseId) {
    let dot = world.writes[0].dot;
    let has = |node: &usize| {
        world
            .replica(*node, database)
            .is_some_and(|replica| replica.vv.covers(&dot))
    };
    assert!(world.ready(database).iter().all(has), "{}", world.picture());
}

#[test]
fn situation_14_an_older_image_claims_nothing_that_it_has_let_go_of_since() {
    for seed in 0..8 {
        let (mut world, database) = with_database(seed, 3, 1);
        let holder = world.ready(&database)[0];
        let image = world.nodes[holder].disk.clone();
        world.crash(holder);
        world.start(holder);
        world.run(10 * SECOND);
        world.input(holder, Input::Drain(true));
        world.until("let go of", 90, |world| {
            world.replica(holder, &database).is_none()
        });
        world.run(10 * SECOND);
        world.replace(holder, image);
        world.start(holder);
        world.run(5 * SECOND);
        world.input(holder, Input::Drain(true));
        world.until("held by the other only", 60, |world| {
            placed(world, &database)
        });
    }
}

#[test]
fn situation_14_a_replaced_disk_or_an_older_image_never_serves_alone() {
    // With five the fleet knows itself without the two, so that nothing but the rule keeps the empty one back.
    for (image, size) in [(false, 3), (true, 3), (false, 5), (true, 5)] {
        let (mut world, database) = with_database(18, size, 2);
        let [one, other] = world.ready(&database)[..] else {
            panic!()
        };
        let old = world.nodes[one].disk.clone();
        if image {
            // The image is of the opening before this one.
            world.crash(one);
            world.start(one);
            world.until("ready again", 60, |world| world.ready(&database).len() == 2);
        }
        confirm(&mut world, one, 10, database, 2);
        if image {
            world.replace(one, old);
        } else {
            world.wipe(one);
        }
        world.crash(other);
        world.start(one);
        for _ in 0..60 {
            world.run(SECOND);
            assert_none_serves_empty(&world, &database);
        }
        world.start(other);
        world.until("well again", 120, |world| placed(world, &database));
    }
}

#[test]
fn situation_14_one_database_that_was_lost_on_a_disk_joins_from_nothing() {
    for size in [3, 5] {
        let (mut world, database) = with_database(20, size, 2);
        let [one, other] = world.ready(&database)[..] else {
            panic!()
        };
        confirm(&mut world, one, 10, database, 2);
        // Store and registry are as they were: only the claim says that there was something.
        let mut disk = world.nodes[one].disk.clone();
        disk.replicas.remove(&database);
        world.replace(one, disk);
        world.crash(other);
        world.start(one);
        for _ in 0..60 {
            world.run(SECOND);
            assert_none_serves_empty(&world, &database);
            assert_ne!(
                world.readiness(one, &database),
                Readiness::Stale,
                "nor does it answer what it had"
            );
        }
        world.start(other);
        world.until("well again", 120, |world| placed(world, &database));
    }
}

#[test]
fn situation_14_a_holder_that_remembers_more_than_is_there_says_so() {
    let (mut world, database) = with_database(19, 2, 2);
    let [one, other] = world.ready(&database)[..] else {
        panic!()
    };
    let store = world.nodes[one].disk.store;
    let mut old = world.nodes[one].disk.clone();
    confirm(&mut world, other, 10, database, 2);
    // An image of this very opening: only the other holder can know.
    old.opening += 1;
    world.replace(one, old);
    world.deaf.insert(one);
    world.start(one);
    world.until("it was told", 60, |world| world.fallen > 0);
    world.deaf.clear();
    world.until("it has started from nothing", 60, |world| {
        world.nodes[one].disk.store != store
    });
    world.until("well again", 60, |world| world.ready(&database).len() == 2);
}

#[test]
fn situation_14_a_whole_fleet_without_power_comes_back_by_itself_with_stale_registries_on_some() {
    for seed in 0..times(5) {
        let (mut world, database) = with_database(seed, 5, 2);
        confirm(&mut world, 0, 10, database, 2);
        // Two miss the latest of the registry.
        let away: Vec<usize> = (0..5)
            .filter(|node| !world.ready(&database).contains(node))
            .take(2)
            .collect();
        for node in away {
            world.crash(node);
        }
        world.create(world.ready(&database)[0], 2, "b", 2);
        world.run(10 * SECOND);
        for node in 0..5 {
            if world.nodes[node].controller.is_some() {
                world.crash(node);
            }
        }
        for node in 0..5 {
            let delay = world.random.below(5_000);
            world.restart_after(node, delay);
        }
        world.until("back", 120, |world| placed(world, &database));
        let second = crdt::DatabaseId::of(&name("b"), 0);
        world.until("the second one too", 120, |world| placed(world, &second));
        confirm(&mut world, 3, 20, database, 2);
    }
}
