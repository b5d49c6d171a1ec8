//! What a read finds: with all that was confirmed before it, and without what was deleted.

use std::time::Duration;

use bytes::Bytes;
use crdt::DatabaseId;
use hoarder::claims::Readiness;
use hoarder::wire::{Code, Operation};
use hoarder::{Durability, Input};

use crate::situations::{confirm, placed, with_database};
use crate::world::{SECOND, World, key};

#[test]
fn reads_wait_for_a_quorum_unless_they_are_stale() {
    let (mut world, database) = with_database(1, 3, 2);
    // While a holder goes on that is not wanted any more, there are three, and two confirm a write without the third.
    world.options.claims.quiet_time = Duration::from_secs(3_600);
    let slow = world.ready(&database)[0];
    for node in 0..3 {
        world.crash(node);
        world.start(node);
    }
    world.until("ready again", 60, |world| world.ready(&database).len() == 2);
    world.input(slow, Input::Drain(true));
    world.until("three holders", 60, |world| {
        world.ready(&database).len() == 3
    });
    world.deaf.insert(slow);
    confirm(&mut world, (slow + 1) % 3, 10, database, 2);
    let read = |stale| Operation::Read {
        stale,
        confirmed: false,
        payload: Bytes::new(),
    };
    world.call(slow, 11, 11, database, read(true));
    world.call(slow, 13, 13, database, read(false));
    world.run(SECOND);
    assert_eq!(world.readiness(slow, &database), Readiness::Ready);
    assert!(
        !world.replies[&11].1.payload.is_empty(),
        "a stale one reads what is there"
    );
    world.read_confirmed(slow, 12, database);
    world.run(3 * SECOND);
    assert!(
        !world.replies.contains_key(&12) && !world.replies.contains_key(&13),
        "answered without what was confirmed"
    );
    world.deaf.clear();
    world.until("answered", 10, |world| world.replies.contains_key(&12));
    assert_eq!(world.replies[&12].0, Code::Done);
    assert_eq!(
        (world.replies[&13].0, world.replies[&13].1.payload.len()),
        (Code::Done, 0)
    );
}

/// A confirmed put or delete of the one key, at a node.
fn change(world: &mut World, node: usize, token: u64, database: DatabaseId, payload: &[u8]) {
    world.change(
        node,
        token,
        token,
        database,
        Durability::Require(2),
        payload,
    );
    world.until("answered", 15, |world| world.replies.contains_key(&token));
    assert_eq!(world.replies[&token].0, Code::Done, "{}", world.picture());
}

#[test]
fn situation_10_a_deleted_key_does_not_return_whoever_puts_and_deletes_it() {
    const KEY: u8 = 7;
    let (mut world, database) = with_database(2, 4, 2);
    for round in 0..6_u64 {
        let token = 100 + 10 * round;
        let node = usize::try_from(round % 4).unwrap();
        change(&mut world, node, token, database, &[KEY]);
        change(&mut world, (node + 1) % 4, token + 1, database, &[KEY, 0]);
        change(&mut world, (node + 2) % 4, token + 2, database, &[KEY]);
        // The one that takes over has only just caught up when it is told to delete.
        let holders = world.ready(&database);
        let gone = holders[usize::try_from(round % 2).unwrap()];
        world.crash(gone);
        let fresh = |world: &World| {
            world
                .ready(&database)
                .into_iter()
                .find(|node| !holders.contains(node))
        };
        world.until("another one has caught up", 60, |world| {
            fresh(world).is_some()
        });
        let fresh = fresh(&world).unwrap();
        change(&mut world, fresh, token + 3, database, &[KEY, 0]);
        // The one that was away has the put still, and not the delete.
        world.start(gone);
        world.until("home again", 120, |world| placed(world, &database));
        for node in world.ready(&database) {
            let left = world.replica(node, &database).unwrap().winner(&key(KEY));
            assert_eq!(left, None, "round {round}: it is back at {node}");
        }
    }
}

#[test]
fn an_answer_to_a_call_of_an_earlier_start_is_not_taken_for_one_to_a_later_call() {
    let (mut world, database) = with_database(35, 3, 2);
    let caller = (0..3)
        .find(|node| !world.ready(&database).contains(node))
        .unwrap();
    for round in 0..40 {
        let (before, after) = (100 + 2 * round, 101 + 2 * round);
        // Each is the first call of its start, and goes to the same holder.
        world.crash(caller);
        world.start(caller);
        world.run(25);
        world.write(caller, before, before, database, Durability::Require(2));
        world.run(round);
        world.crash(caller);
        world.start(caller);
        world.run(25);
        world.write(caller, after, after, database, Durability::Require(2));
        world.until("answered", 15, |world| world.replies.contains_key(&after));
        // The store says what was written.
        let (code, answer) = &world.replies[&after];
        assert!(
            *code != Code::Done || answer.payload[..] == [u8::try_from(after).unwrap()],
            "{round}: {answer:?}"
        );
    }
}
