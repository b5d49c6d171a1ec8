//! The situations that must be shown, each by its name, as far as the machines alone can show them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use crdt::DatabaseId;
use hoarder::claims::Readiness;
use hoarder::controller::{RecordDone, RegistryError};
use hoarder::limits::MAX_DATABASES;
use hoarder::registry::{
    ClaimState, Settings, database_key, dropped_key, encode_number, registry_id,
};
use hoarder::wire::{Code, Operation};
use hoarder::{Durability, Input};

use crate::world::{SECOND, World, name};

/// How often something random is tried; `TIMES=10` for ten times as often.
pub(crate) fn times(default: u64) -> u64 {
    default * std::env::var("TIMES").map_or(1, |text| text.parse().unwrap())
}

/// A fleet with one database that has its holders.
pub(crate) fn with_database(seed: u64, size: usize, holders: u8) -> (World, DatabaseId) {
    let mut world = World::up(seed, size);
    let database = world.create(0, 1, "a", holders);
    world.until("created", 20, |world| world.records.contains_key(&1));
    assert_eq!(world.records[&1], Ok(RecordDone::Created(database)));
    world.until("held", 90, |world| placed(world, &database));
    (world, database)
}

/// Held by whom it should be, and by nobody else.
pub(crate) fn placed(world: &World, database: &DatabaseId) -> bool {
    let controllers: Vec<_> = world
        .nodes
        .iter()
        .filter_map(|node| node.controller.as_ref())
        .collect();
    let desired = |c: &&hoarder::Controller| {
        c.desired(database)
            .iter()
            .map(|peer| world.number(peer))
            .collect::<BTreeSet<_>>()
    };
    let views: BTreeSet<_> = controllers.iter().map(desired).collect();
    let agreed = |c: &&hoarder::Controller| {
        let claims = c.registry().claims(database);
        claims.len() == world.ready(database).len()
            && claims
                .values()
                .all(|claim| claim.state == ClaimState::Ready)
    };
    controllers.iter().all(agreed)
        && views.len() == 1
        && views
            .first()
            .is_some_and(|wanted| wanted.iter().copied().eq(world.ready(database)))
}

pub(crate) fn confirm(world: &mut World, node: usize, token: u64, database: DatabaseId, k: u8) {
    world.write(node, token, token, database, Durability::Require(k));
    world.until("answered", 15, |world| world.replies.contains_key(&token));
    assert_eq!(world.replies[&token].0, Code::Done, "{}", world.picture());
}

fn code(world: &World, token: u64) -> Code {
    world.replies[&token].0
}

fn read(world: &mut World, node: usize, token: u64, database: DatabaseId) -> Code {
    let operation = Operation::Read {
        stale: false,
        confirmed: false,
        payload: Bytes::new(),
    };
    world.call(node, token, token, database, operation);
    world.until("read", 15, |world| world.replies.contains_key(&token));
    code(world, token)
}

fn other(world: &World, database: &DatabaseId) -> usize {
    let ready = world.ready(database);
    (0..world.nodes.len())
        .find(|node| !ready.contains(node))
        .unwrap()
}

#[test]
fn a_fleet_comes_up_makes_a_database_and_confirms_a_write_from_any_node() {
    let (mut world, database) = with_database(1, 3, 2);
    for node in 0..3 {
        confirm(&mut world, node, 10 + node as u64, database, 2);
        assert_eq!(world.replies[&(10 + node as u64)].1.holders.len(), 2);
    }
}

#[test]
fn situation_01_a_confirmed_put_outlives_the_node_that_confirmed_it_and_its_disk() {
    for seed in 0..times(8) {
        let (mut world, database) = with_database(seed, 3, 2);
        let server = world.ready(&database)[0];
        for token in 10..20 {
            world.write(server, token, token, database, Durability::Require(2));
        }
        world.until("one is confirmed", 10, |world| !world.writes.is_empty());
        world.wipe(server);
        world.until("moved", 60, |world| world.ready(&database).len() == 2);
        let confirmed = world
            .writes
            .iter()
            .map(|write| write.dot)
            .collect::<Vec<_>>();
        for node in world.ready(&database) {
            let replica = world.replica(node, &database).unwrap();
            assert!(
                confirmed.iter().all(|dot| replica.vv.covers(dot)),
                "seed {seed}"
            );
        }
        let caller = other(&world, &database);
        world.start(caller);
        world.run(SECOND);
        confirm(&mut world, (caller + 1) % 3, 50, database, 2);
        world.start(server);
        world.until("home again", 120, |world| placed(world, &database));
    }
}

#[test]
fn situation_01_who_takes_over_waits_for_nobody_who_is_dead() {
    for seed in 0..4 {
        let (mut world, database) = with_database(seed, 3, 2);
        let (gone, third) = (world.ready(&database)[0], other(&world, &database));
        world.crash(gone);
        // Six seconds to declare it dead, then its lease must expire; a caller waits for ten.
        world.until("taken over", 9, |world| {
            world.readiness(third, &database) == Readiness::Ready
        });
    }
}

#[test]
fn situation_02_a_holder_killed_at_any_moment_between_commit_and_ack_never_makes_an_unconfirmed_write_a_confirmed_one()
 {
    // By default each fifth millisecond of the first eighty.
    for moment in (0..80).step_by(usize::try_from(5 / times(1).min(5)).unwrap()) {
        let (mut world, database) = with_database(moment, 3, 2);
        let holders = world.ready(&database);
        let victim = holders[usize::try_from(moment % 2).unwrap()];
        let caller = other(&world, &database);
        world.write(caller, 10, 10, database, Durability::Require(2));
        world.run(moment);
        // The world's checks see to it that what was answered as confirmed is on two disks, and stays so.
        world.crash(victim);
        world.until("answered", 20, |world| world.replies.contains_key(&10));
        assert!(matches!(
            code(&world, 10),
            Code::Done | Code::Unconfirmed | Code::Broken | Code::NotReady | Code::NotEnoughHolders
        ));
        world.start(victim);
        world.until("settled", 120, |world| placed(world, &database));
        world.check_copies();
    }
}

#[test]
fn situation_03_a_hung_holder_beside_a_healthy_one_costs_nothing_and_alone_it_leaves_the_write_unconfirmed()
 {
    let (mut world, database) = with_database(3, 4, 3);
    let holders = world.ready(&database);
    world.pause(holders[2], 5 * SECOND);
    confirm(&mut world, holders[0], 10, database, 2);
    assert!(world.now < 60 * SECOND, "the healthy one's ack is enough");

    let (mut world, database) = with_database(4, 2, 2);
    let [serving, hung] = world.ready(&database)[..] else {
        panic!()
    };
    world.pause(hung, 20 * SECOND);
    world.write(serving, 10, 10, database, Durability::Require(2));
    world.write(serving, 11, 11, database, Durability::Prefer(2));
    world.until("answered", 10, |world| world.replies.len() == 2);
    assert_eq!(code(&world, 10), Code::Unconfirmed);
    assert_eq!(world.replies[&10].1.holders, [world.nodes[serving].peer]);
    assert_eq!(code(&world, 11), Code::Done);

    // Through a member that holds nothing: it stays with the holder that waits for the one that hangs.
    let (mut world, database) = with_database(4, 3, 2);
    let asked = other(&world, &database);
    world.write(asked, 9, 9, database, Durability::Local);
    world.until("answered", 5, |world| world.replies.contains_key(&9));
    let serving = world.replies[&9].1.served_by;
    let hung = world
        .ready(&database)
        .into_iter()
        .find(|node| world.nodes[*node].peer != serving)
        .unwrap();
    world.pause(hung, 60 * SECOND);
    world.write(asked, 10, 10, database, Durability::Prefer(2));
    world.until("answered", 12, |world| world.replies.contains_key(&10));
    assert_eq!(
        (code(&world, 10), world.replies[&10].1.served_by),
        (Code::Done, serving)
    );

    let (mut world, database) = with_database(5, 2, 2);
    let [serving, cut] = world.ready(&database)[..] else {
        panic!()
    };
    world.cut.insert((cut, serving));
    world.write(serving, 10, 10, database, Durability::Require(2));
    world.until("answered", 10, |world| world.replies.contains_key(&10));
    assert_ne!(code(&world, 10), Code::Done);
}

#[test]
fn situation_03_where_too_few_are_left_nothing_is_written_unless_the_caller_wants_it_tried() {
    let (mut world, database) = with_database(22, 5, 2);
    let (last, witness) = (world.ready(&database)[0], other(&world, &database));
    // With fewer than half of the members there nobody takes over.
    for node in (0..5).filter(|node| ![last, witness].contains(node)) {
        world.crash(node);
    }
    world.run(13 * SECOND);
    let written = |world: &World| world.replica(last, &database).unwrap().log.len();
    let before = written(&world);
    world.write(last, 10, 10, database, Durability::Require(2));
    assert_eq!(
        (code(&world, 10), written(&world)),
        (Code::NotEnoughHolders, before)
    );
    let payload = Bytes::from_static(b"x");
    let durability = Some(Durability::Require(2));
    let operation = Operation::Write {
        durability,
        conditional: false,
        attempt: true,
        stale: true,
        payload,
    };
    world.call(last, 11, 11, database, operation);
    world.until("answered", 15, |world| world.replies.contains_key(&11));
    assert_eq!(
        (code(&world, 11), written(&world)),
        (Code::Unconfirmed, before + 1)
    );
}

#[test]
fn situation_04_in_a_partition_the_side_without_enough_holders_confirms_nothing_and_all_converge_after_it()
 {
    let (mut world, database) = with_database(6, 5, 2);
    let holders = world.ready(&database);
    let lonely = holders[0];
    for node in (0..5).filter(|node| *node != lonely) {
        world.cut.extend([(node, lonely), (lonely, node)]);
    }
    for token in 10..40 {
        let node = if token % 2 == 0 { lonely } else { holders[1] };
        world.write(node, token, token, database, Durability::Require(2));
        world.run(SECOND);
    }
    world.run(10 * SECOND);
    assert!(
        (10..40)
            .step_by(2)
            .all(|token| code(&world, token) != Code::Done),
        "alone, and confirmed"
    );
    assert!(
        (11..40)
            .step_by(2)
            .any(|token| code(&world, token) == Code::Done),
        "the others have re-homed by now"
    );
    world.cut.clear();
    world.until("healed", 120, |world| placed(world, &database));
    world.run(5 * SECOND);
    let vvs: Vec<_> = world
        .ready(&database)
        .iter()
        .map(|node| world.replica(*node, &database).unwrap().vv.clone())
        .collect();
    assert_eq!(vvs[0], vvs[1]);
    assert!(world.writes.iter().all(|write| vvs[0].covers(&write.dot)));
}

#[test]
fn situation_05_r27_a_fresh_holder_serves_nothing_before_it_has_what_was_confirmed_before() {
    let (mut world, database) = with_database(7, 3, 2);
    confirm(&mut world, 0, 10, database, 2);
    let fresh = other(&world, &database);
    let gone = world.ready(&database)[0];
    let left = world.ready(&database)[1];
    world.crash(gone);
    // The other holder hears the fresh one, but nothing of it reaches the fresh one.
    world.cut.insert((left, fresh));
    for token in 20..40 {
        assert_ne!(world.readiness(fresh, &database), Readiness::Ready);
        world.call(
            fresh,
            token,
            token,
            database,
            Operation::Read {
                stale: false,
                confirmed: false,
                payload: Bytes::new(),
            },
        );
        world.run(SECOND);
    }
    assert!((20..40).all(|token| {
        world
            .replies
            .get(&token)
            .is_none_or(|(code, _)| *code != Code::Done && *code != Code::Absent)
    }));
    world.cut.clear();
    // `World` checks at the moment it becomes ready that it has all that was confirmed.
    world.until("ready", 60, |world| {
        world.readiness(fresh, &database) == Readiness::Ready
    });
    assert_eq!(read(&mut world, fresh, 50, database), Code::Done);
}

#[test]
fn situation_06_three_join_at_once_and_every_node_is_replaced_one_after_the_other() {
    let (mut world, database) = with_database(8, 6, 2);
    confirm(&mut world, 0, 10, database, 2);
    let token = 11;
    let patience = Duration::from_secs(10);
    world.input(
        0,
        Input::SetHolders {
            token,
            name: name("a"),
            holders: 5,
            patience,
        },
    );
    world.until("five holders", 90, |world| {
        world.ready(&database).len() == 5
    });
    confirm(&mut world, 1, 12, database, 5);
    // What was confirmed with two is with five by now, and is relied on only then.
    let least = |world: &World| {
        world.nodes[0]
            .controller
            .as_ref()
            .unwrap()
            .registry()
            .live(&database)
            .unwrap()
            .least
    };
    world.until("the least is raised", 90, |world| least(world) == 5);
    world
        .writes
        .iter_mut()
        .for_each(|write| write.k = write.k.min(2));
    world.input(
        0,
        Input::SetHolders {
            token: 13,
            name: name("a"),
            holders: 2,
            patience,
        },
    );
    world.until("two holders again", 120, |world| {
        placed(world, &database) && world.ready(&database).len() == 2
    });
    world.check_copies();
    // Rolling replacement: each disk is lost once the one before has been made good.
    for node in 0..6 {
        world.wipe(node);
        world.run(2 * SECOND);
        world.start(node);
        world.until("made good", 150, |world| placed(world, &database));
        confirm(&mut world, node, 100 + node as u64, database, 2);
    }
    let replica = world.replica(world.ready(&database)[0], &database).unwrap();
    assert!(
        world
            .writes
            .iter()
            .all(|write| replica.vv.covers(&write.dot))
    );
}

#[test]
fn situation_06_a_number_of_holders_that_is_changed_while_the_last_change_is_carried_out_stays_changed()
 {
    let set = |world: &mut World, node, token, holders| {
        world.input(
            node,
            Input::SetHolders {
                token,
                name: name("a"),
                holders,
                patience: Duration::from_secs(10),
            },
        );
    };
    let raise = || {
        let (mut world, database) = with_database(28, 3, 2);
        set(&mut world, 0, 10, 3);
        (world, database)
    };
    let least = |world: &World, database| {
        world.nodes[0]
            .controller
            .as_ref()
            .unwrap()
            .registry()
            .live(&database)
            .unwrap()
            .least
    };
    let (mut world, database) = raise();
    let begun = world.now;
    while least(&world, database) < 3 {
        world.run(1);
    }
    let raised = world.now - begun;
    // At any member, and at any moment around that at which all are known to have everything.
    for (node, before) in (0..3).flat_map(|node| (0..60).map(move |step| (node, 10 * step))) {
        let (mut world, database) = raise();
        world.run(raised.saturating_sub(before));
        set(&mut world, node, 11, 2);
        world.until("changed", 10, |world| world.records.contains_key(&11));
        assert_eq!(world.records[&11], Ok(RecordDone::Changed));
        world.run(5 * SECOND);
        for member in &world.nodes {
            let holders = member
                .controller
                .as_ref()
                .unwrap()
                .registry()
                .live(&database)
                .unwrap()
                .settings
                .holders;
            assert_eq!(holders, 2, "at {node}, {before} ms before");
        }
    }
}

#[test]
fn situation_06_a_node_that_returns_after_long_finds_its_claim_gone_and_catches_up_before_it_serves()
 {
    let (mut world, database) = with_database(9, 3, 2);
    confirm(&mut world, 0, 10, database, 2);
    let away = world.ready(&database)[0];
    world.crash(away);
    let peer = world.nodes[away].peer;
    let seen = |world: &World| {
        let node = world
            .nodes
            .iter()
            .find_map(|node| node.controller.as_ref())
            .unwrap();
        node.registry().claims(&database).contains_key(&peer)
    };
    world.until("its claim is removed", 120, |world| !seen(world));
    confirm(&mut world, (away + 1) % 3, 11, database, 2);
    world.start(away);
    world.until("home again", 120, |world| placed(world, &database));
    assert_eq!(read(&mut world, away, 12, database), Code::Done);
}

#[test]
fn situation_06_a_rolling_restart_confirms_all_along() {
    let (mut world, database) = with_database(10, 3, 2);
    for round in 0..6 {
        let node = round % 3;
        world.input(node, Input::Leave);
        world.run(50);
        world.crash(node);
        world.run(500);
        world.start(node);
        let is_compared =
            |world: &World| world.nodes[node].controller.as_ref().unwrap().is_compared();
        world.until("served again", 60, |world| {
            world.ready(&database).len() >= 2 && is_compared(world)
        });
        confirm(&mut world, node, 10 + round as u64, database, 2);
    }
}

#[test]
fn situation_06_a_holder_whose_disk_is_full_is_relieved_until_there_is_room() {
    let (mut world, database) = with_database(25, 3, 2);
    confirm(&mut world, 0, 10, database, 2);
    let (full, third) = (world.ready(&database)[0], other(&world, &database));
    world.fill(full, true);
    world.run(5 * SECOND);
    assert_eq!(
        world.readiness(full, &database),
        Readiness::Ready,
        "a moment is no reason to move anything"
    );
    world.until("taken over", 60, |world| {
        world.readiness(third, &database) == Readiness::Ready
            && world.readiness(full, &database) != Readiness::Ready
    });
    confirm(&mut world, full, 11, database, 2);
    assert_eq!(read(&mut world, full, 12, database), Code::Done);
    assert_ne!(
        world.replies[&12].1.served_by, world.nodes[full].peer,
        "what it has grows old"
    );
    // Whoever is first without it decides conditional writes.
    for node in 0..3 {
        let token = 20 + node as u64;
        let durability = Some(Durability::Require(2));
        let payload = Bytes::from_static(b"c");
        let operation = Operation::Write {
            durability,
            conditional: true,
            attempt: false,
            stale: false,
            payload,
        };
        world.call(node, token, token, database, operation);
        world.until("answered", 15, |world| world.replies.contains_key(&token));
        assert_eq!(code(&world, token), Code::Done);
    }
    world.fill(full, false);
    world.until("home again", 120, |world| placed(world, &database));
    // With full disks all around, what is there is still read.
    (0..3).for_each(|node| world.fill(node, true));
    world.run(60 * SECOND);
    assert_eq!(read(&mut world, third, 13, database), Code::Done);
}

#[test]
fn situation_06_fewer_hold_it_once_a_holder_that_is_gone_for_good_is_forgotten() {
    // As many holders as members: nobody can take its place.
    for size in [2, 3] {
        let holders = u8::try_from(size).unwrap();
        let (mut world, database) = with_database(23, size, holders);
        confirm(&mut world, 0, 10, database, holders);
        let (gone, patience) = (world.nodes[0].peer, Duration::from_secs(10));
        world.wipe(0);
        world.run(10 * SECOND);
        let lower = |world: &mut World, token| {
            world.input(
                1,
                Input::SetHolders {
                    token,
                    name: name("a"),
                    holders: holders - 1,
                    patience,
                },
            );
            world.until("answered", 15, |world| world.records.contains_key(&token));
            world.records[&token]
        };
        assert_eq!(lower(&mut world, 11), Err(RegistryError::Away));
        world.input(
            1,
            Input::Forget {
                token: 12,
                peer: gone,
                patience,
            },
        );
        world.until("forgotten", 15, |world| world.records.contains_key(&12));
        assert_eq!(lower(&mut world, 13), Ok(RecordDone::Changed));
        world.until("fewer are enough", 30, |world| {
            world.ready(&database).len() == size - 1
        });
        confirm(&mut world, 1, 14, database, holders - 1);
        // Those that are left know that they have everything, also after a restart.
        for node in 1..size {
            world.crash(node);
            world.start(node);
        }
        world.until("ready again", 90, |world| {
            world.ready(&database).len() == size - 1
        });
        assert!(
            world.writes.iter().all(|write| world
                .replica(1, &database)
                .unwrap()
                .vv
                .covers(&write.dot))
        );
    }
}

#[test]
fn situation_07_r30_paused_and_isolated_nodes_claim_nothing_and_confirm_nothing() {
    let (mut world, database) = with_database(11, 3, 2);
    let holder = world.ready(&database)[0];
    for duration in [SECOND, 7 * SECOND, 3_600 * SECOND] {
        world.pause(holder, duration);
        world.run(duration / 2);
        world.write(
            holder,
            1_000 + duration,
            1_000 + duration,
            database,
            Durability::Require(2),
        );
        world.run(duration / 2 + 1);
        world.until("well again", 120, |world| placed(world, &database));
    }
    // Alone after a boot: whatever it finds on its disk, it is not ready, and makes no claim.
    let fresh = other(&world, &database);
    world.crash(holder);
    world.crash(fresh);
    for node in (0..3).filter(|node| *node != holder) {
        world.cut.extend([(node, holder), (holder, node)]);
    }
    world.start(holder);
    let claims = world.nodes[holder].disk.replicas[&registry_id()].log.len();
    for token in 20..50 {
        world.write(holder, token, token, database, Durability::Require(2));
        world.run(SECOND);
        assert_ne!(world.readiness(holder, &database), Readiness::Ready);
    }
    world.run(10 * SECOND);
    assert!((20..50).all(|token| code(&world, token) != Code::Done));
    assert_eq!(
        world.nodes[holder].disk.replicas[&registry_id()].log.len(),
        claims,
        "it wrote to the registry"
    );
    world.cut.clear();
    world.start(fresh);
    world.until("well again", 120, |world| placed(world, &database));
}

#[test]
fn situation_07_steps_of_the_wall_clock_change_nothing() {
    let (mut world, database) = with_database(12, 3, 2);
    for (round, skew) in [3_600_000, -900_000, 0].into_iter().enumerate() {
        world.nodes[round].skew = skew;
        let before = world.ready(&database);
        world.run(20 * SECOND);
        assert_eq!(world.ready(&database), before);
        confirm(&mut world, round, 10 + round as u64, database, 2);
    }
}

#[test]
fn situation_08_two_drained_at_once_let_go_one_after_the_other_and_never_leave_fewer_than_k() {
    for seed in 0..times(3) {
        let (mut world, database) = with_database(seed, 5, 2);
        let both = world.ready(&database);
        for (token, node) in both.iter().enumerate() {
            confirm(&mut world, *node, 10 + token as u64, database, 2);
            world.input(*node, Input::Drain(true));
        }
        for step in 0..2_000_u64 {
            // Writers on all along.
            if step % 10 == 0 {
                let node = usize::try_from(step % 5).unwrap();
                world.write(
                    node,
                    1_000 + step,
                    1_000 + step,
                    database,
                    Durability::Require(2),
                );
            }
            world.run(100);
            assert!(
                world.ready(&database).len() >= 2,
                "seed {seed}: {}",
                world.picture()
            );
        }
        world.until("drained", 60, |world| placed(world, &database));
        assert!(
            both.iter()
                .all(|node| world.replica(*node, &database).is_none()),
            "the data are gone from both"
        );
        assert!(
            world.replies.values().all(|(code, _)| *code == Code::Done),
            "seed {seed}: a write failed during the move"
        );
    }
}

#[test]
fn situation_08_a_holder_that_is_drained_lets_go_though_it_is_never_unused() {
    let (mut world, database) = with_database(1, 4, 2);
    let drained = world.ready(&database)[0];
    world.input(drained, Input::Drain(true));
    let mut token = 100;
    while world.replica(drained, &database).is_some() {
        // The next one comes before the last one is done.
        world.write(drained, token, token, database, Durability::Require(2));
        world.run(5);
        token += 1;
        assert!(token < 10_000, "{}", world.picture());
    }
    world.run(10 * SECOND);
    assert!(
        world.replies.values().all(|(code, _)| *code == Code::Done),
        "a write failed during the move"
    );
}

#[test]
fn situation_09_a_retry_through_another_node_is_the_same_write() {
    let (mut world, database) = with_database(13, 3, 2);
    let [first, second] = world.ready(&database)[..] else {
        panic!()
    };
    // The same request three times at once, and once more while the one who answered is gone: the answer was lost.
    for token in [10, 11, 12] {
        world.write(first, token, 77, database, Durability::Require(2));
    }
    world.until("answered", 15, |world| {
        (10..13).all(|token| world.replies.contains_key(&token))
    });
    world.crash(first);
    let caller = 3 - first - second;
    for token in [13, 14] {
        world.write(caller, token, 77, database, Durability::Require(1));
        world.until("answered", 15, |world| world.replies.contains_key(&token));
    }
    let log: Vec<_> = world
        .replica(second, &database)
        .unwrap()
        .log
        .iter()
        .map(|block| block.dot)
        .collect();
    assert_eq!(log.len(), 1, "written once");
    assert!(
        (10..15).all(|token| world.replies[&token].1.dot == Some(log[0])),
        "and every answer names it"
    );
}

#[test]
fn situation_12_d22_many_databases_move_a_few_at_a_time() {
    let mut world = World::up(14, 3);
    let databases: Vec<_> = (0..40)
        .map(|n| world.create(0, 100 + n, &format!("db{n}"), 2))
        .collect();
    world.until("all held", 300, |world| {
        databases.iter().all(|database| placed(world, database))
    });
    world.crash(2);
    for _ in 0..600 {
        world.run(100);
        for node in 0..2 {
            let joining = databases.iter().filter(|database| {
                let controller = world.nodes[node].controller.as_ref().unwrap();
                let claim = controller
                    .registry()
                    .claims(database)
                    .get(&world.nodes[node].peer);
                claim.is_some_and(|claim| !claim.ever_ready)
            });
            assert!(joining.count() <= world.options.max_joining);
        }
    }
    world.until("re-homed", 200, |world| {
        databases
            .iter()
            .all(|database| world.ready(database) == [0, 1])
    });
}

#[test]
fn situation_12_the_death_of_one_of_five_moves_only_what_it_held() {
    let mut world = World::up(16, 5);
    let databases: Vec<_> = (0..40)
        .map(|n| world.create(0, 100 + n, &format!("db{n}"), 2))
        .collect();
    let all_placed = |world: &World| databases.iter().all(|database| placed(world, database));
    world.until("all held", 300, all_placed);
    let (dead, before) = (
        4,
        databases
            .iter()
            .map(|database| world.ready(database))
            .collect::<Vec<_>>(),
    );
    let (moved, untouched): (Vec<_>, Vec<_>) = databases
        .iter()
        .zip(&before)
        .partition(|(_, held)| held.contains(&dead));
    assert!(!moved.is_empty() && !untouched.is_empty());
    world.crash(dead);
    // The others are with the same all along, and do not only come back to them.
    world.until("settled again", 300, |world| {
        let stays = |(database, held): &(&DatabaseId, &Vec<usize>)| world.ready(database) == **held;
        assert!(untouched.iter().all(stays), "{}", world.picture());
        all_placed(world)
    });
    for (database, held) in moved {
        let now = world.ready(database);
        let kept = now.iter().filter(|node| held.contains(node)).count();
        assert_eq!((now.len(), kept), (2, 1), "from {held:?} to {now:?}");
    }
}

#[test]
fn situation_12_d22_whoever_waits_for_room_takes_it_as_soon_as_it_is_there() {
    let mut world = World::up(15, 3);
    let databases: Vec<_> = (0..300)
        .map(|n| world.create(0, 100 + n, &format!("db{n}"), 2))
        .collect();
    world.until("all held", 40, |world| {
        databases.iter().all(|database| placed(world, database))
    });
    // And let go of as quickly.
    world.input(0, Input::Drain(true));
    world.until("nothing is left", 80, |world| {
        databases
            .iter()
            .all(|database| world.ready(database) == [1, 2])
    });
}

fn drop_it(world: &mut World, node: usize, token: u64) {
    world.input(
        node,
        Input::Drop {
            token,
            name: name("a"),
            patience: Duration::from_secs(20),
        },
    );
    world.until("dropped", 25, |world| world.records.contains_key(&token));
}

#[test]
fn situation_13_dropped_and_made_again_while_a_holder_was_away() {
    let (mut world, old) = with_database(15, 3, 2);
    confirm(&mut world, 0, 10, old, 2);
    let away = world.ready(&old)[0];
    world.crash(away);
    world.dropped.insert(old);
    let node = (away + 1) % 3;
    drop_it(&mut world, node, 11);
    assert_eq!(world.records[&11], Ok(RecordDone::Dropped(old)));
    world.until("destroyed", 30, |world| {
        (0..3).all(|other| other == away || world.replica(other, &old).is_none())
    });
    world.create(node, 12, "a", 2);
    world.until("made again", 25, |world| world.records.contains_key(&12));
    let new = crdt::DatabaseId::of(&name("a"), 1);
    assert_eq!(world.records[&12], Ok(RecordDone::Created(new)));
    world.until("held", 90, |world| placed(world, &new));
    confirm(&mut world, node, 13, new, 2);
    world.start(away);
    world.until("nothing of the old one is left", 90, |world| {
        world.replica(away, &old).is_none() && placed(world, &new)
    });
    let replica = world.replica(world.ready(&new)[0], &new).unwrap();
    assert_eq!(replica.log.len(), 1);
    world.write(node, 14, 14, old, Durability::Require(2));
    assert_eq!(code(&world, 14), Code::NoDatabase);
}

#[test]
fn situation_13_two_that_make_one_name_at_once_make_one_database() {
    for seed in 0..times(12) {
        let mut world = World::up(seed, 4);
        if seed % 2 == 0 {
            world.cut.extend([(0, 1), (1, 0)]);
        }
        let database = world.create(0, 1, "a", 2);
        world.run(seed * 3);
        world.create(1, 2, "a", 2);
        world.run(5 * SECOND);
        world.cut.clear();
        world.until("held", 120, |world| placed(world, &database));
        for node in 0..4 {
            confirm(&mut world, node, 10 + node as u64, database, 2);
        }
    }
}

#[test]
fn situation_13_a_creator_that_dies_at_once_leaves_a_name_that_can_be_dropped_and_made_again() {
    let mut world = World::up(16, 3);
    let old = world.create(0, 1, "a", 2);
    // The record has reached the others, the creator's claim has not.
    world.until("seen", 5, |world| {
        world.registry_seen(1, &old) && world.registry_seen(2, &old)
    });
    world.wipe(0);
    world.run(20 * SECOND);
    assert!(
        world.ready(&old).is_empty(),
        "nobody takes an empty database for the real one"
    );
    world.input(
        1,
        Input::Create {
            token: 2,
            name: name("a"),
            holders: 2,
            durability: Durability::Require(2),
            patience: Duration::from_secs(9),
        },
    );
    assert_eq!(world.records[&2], Err(RegistryError::Exists));
    world.dropped.insert(old);
    drop_it(&mut world, 1, 3);
    world.create(1, 4, "a", 2);
    let new = crdt::DatabaseId::of(&name("a"), 1);
    world.until("held", 90, |world| world.ready(&new).len() == 2);
    confirm(&mut world, 2, 10, new, 2);
}

#[test]
fn situation_13_a_drop_that_races_writes_confirms_none_after_it() {
    let (mut world, database) = with_database(17, 3, 2);
    for token in 10..30 {
        world.write(
            usize::try_from(token % 3).unwrap(),
            token,
            token,
            database,
            Durability::Require(2),
        );
    }
    world.dropped.insert(database);
    drop_it(&mut world, 1, 5);
    world.run(10 * SECOND);
    assert!(
        (10..30).all(|token| world.replies.contains_key(&token)),
        "somebody waits for ever"
    );
    assert!((0..3).all(|node| world.replica(node, &database).is_none()));
}

#[test]
fn situation_08_a_holder_that_dies_the_moment_it_lets_go_has_let_go() {
    for seed in 0..8 {
        let (mut world, database) = with_database(seed, 3, 1);
        let holder = world.ready(&database)[0];
        world.input(holder, Input::Drain(true));
        for _ in 0..90 * SECOND {
            world.run(1);
            if world.replica(holder, &database).is_none() {
                break;
            }
        }
        assert!(world.replica(holder, &database).is_none(), "seed {seed}");
        world.crash(holder);
        world.start(holder);
        world.until("held where it should be", 90, |world| {
            placed(world, &database)
        });
    }
}

#[test]
fn situation_15_after_a_pause_of_hours_while_others_took_over_nothing_stale_is_served() {
    let (mut world, database) = with_database(20, 3, 2);
    let paused = world.ready(&database)[0];
    world.pause(paused, 4 * 3_600 * SECOND);
    world.run(60 * SECOND);
    confirm(&mut world, (paused + 1) % 3, 10, database, 2);
    // It wakes with a read in its queue: the first thing it notices is the pause.
    world.run(4 * 3_600 * SECOND - 60 * SECOND - 100);
    world.call(
        paused,
        11,
        11,
        database,
        Operation::Read {
            stale: false,
            confirmed: false,
            payload: Bytes::new(),
        },
    );
    world.run(200);
    let stale = world.replies.get(&11).is_some_and(|(code, answer)| {
        *code == Code::Done && answer.served_by == world.nodes[paused].peer
    });
    let caught_up = world
        .replica(paused, &database)
        .unwrap()
        .vv
        .covers(&world.writes[0].dot);
    assert!(
        !stale || caught_up,
        "it answered from what it had hours ago"
    );
    world.until("well again", 120, |world| placed(world, &database));
}

#[test]
fn what_was_read_before_a_pause_is_not_told_to_whoever_wants_a_ready_holder() {
    let (mut world, database) = with_database(1, 3, 2);
    let reader = world.ready(&database)[0];
    world.call(
        reader,
        10,
        10,
        database,
        Operation::Read {
            stale: false,
            confirmed: false,
            payload: Bytes::new(),
        },
    );
    // The store's answer is the first thing that it hears when it goes on, and by then others may have confirmed more.
    world.pause(reader, 7 * SECOND);
    world.until("answered", 20, |world| world.replies.contains_key(&10));
    let (code, answer) = &world.replies[&10];
    assert!(!answer.stale, "{code:?} {answer:?}");
}

#[test]
fn beats_that_waited_while_a_node_stood_still_do_not_make_its_view_a_whole_one() {
    let mut world = World::up(1, 3);
    let settled = |world: &World| {
        let now = Duration::from_millis(world.now - world.nodes[0].born);
        world.nodes[0]
            .controller
            .as_ref()
            .unwrap()
            .figures(now)
            .settled
    };
    assert!(settled(&world));
    world.pause(0, 60 * SECOND);
    world.run(60 * SECOND);
    assert!(!settled(&world));
    world.until("settled again", 20, settled);
}

#[test]
fn whoever_is_heard_through_others_only_counts_in_placement_all_the_same() {
    let mut world = World::new(1, 4);
    // Two of them never hear each other, from the start on.
    world.cut.extend([(0, 3), (3, 0)]);
    (0..4).for_each(|node| world.start(node));
    let database = world.create(1, 1, "a", 2);
    world.run(40 * SECOND);
    // Members that see the cut may add a third holder.
    let desired: BTreeSet<_> = world
        .nodes
        .iter()
        .map(|node| node.controller.as_ref().unwrap().desired(&database)[..2].to_vec())
        .collect();
    assert_eq!(desired.len(), 1, "{desired:?}");
    let now = |node: usize| Duration::from_millis(world.now - world.nodes[node].born);
    let members = world.nodes[3]
        .controller
        .as_ref()
        .unwrap()
        .members_view(now(3));
    assert!(
        members.len() == 4 && members.iter().all(|member| member.capacity.is_some()),
        "{members:?}"
    );
}

#[test]
fn an_answer_to_an_earlier_freezing_is_not_taken_for_one_to_the_last() {
    let (mut world, database) = with_database(1, 4, 2);
    let away = world.ready(&database)[0];
    let (peer, other) = (world.nodes[away].peer, (away + 1) % 4);
    world.crash(away);
    let claims = |world: &World| {
        world.nodes[other]
            .controller
            .as_ref()
            .unwrap()
            .registry()
            .claims(&database)
            .clone()
    };
    world.until("its claim is gone", 120, |world| {
        !claims(world).contains_key(&peer) && world.ready(&database).len() == 2
    });
    // It comes back with its data, is to hold nothing, and its driver is slow to close a database.
    world.held = Some(Vec::new());
    world.start(away);
    world.input(away, Input::Drain(true));
    let mine = |world: &World| {
        world
            .held
            .iter()
            .flatten()
            .filter(|(node, _)| *node == away)
            .count()
    };
    // It tires of waiting, goes on, and tries again.
    world.until("frozen twice", 120, |world| mine(world) == 2);
    let answers: Vec<Input> = world
        .held
        .take()
        .unwrap()
        .into_iter()
        .filter(|(node, _)| *node == away)
        .map(|(_, input)| input)
        .collect();
    world.input(away, answers[0].clone());
    world.run(3 * SECOND);
    assert!(
        world.replica(away, &database).is_some() && world.destroyed == 0,
        "let go of while it may still take something in"
    );
    world.input(away, answers[1].clone());
    world.until("let go of", 60, |world| world.destroyed == 1);
}

#[test]
fn a_claim_that_cannot_be_written_is_tried_again_but_not_without_end() {
    let (mut world, database) = with_database(1, 3, 2);
    let (holder, joiner) = (world.ready(&database)[0], other(&world, &database));
    world.refusing.insert(joiner, 0);
    world.input(holder, Input::Drain(true));
    world.until("tried", 60, |world| world.refusing[&joiner] > 0);
    world.run(20 * SECOND);
    let tried = world.refusing.remove(&joiner).unwrap();
    assert!((2..=20).contains(&tried), "{tried}");
    world.until("placed", 60, |world| {
        world.ready(&database).contains(&joiner)
    });
}

#[test]
fn a_fleet_has_so_many_databases_and_dropped_ones_do_not_count() {
    let mut world = World::up(27, 1);
    let (creator, patience) = (world.nodes[0].peer, Duration::from_secs(10));
    let settings = Settings {
        holders: 1,
        least: 1,
        durability: Durability::Local,
        creator,
        change: 0,
    }
    .encode();
    let made = |number: usize| {
        (
            database_key(&name(&format!("d{number}")), 0).unwrap(),
            Some(settings.clone()),
        )
    };
    world.input(0, Input::Registry((0..MAX_DATABASES).map(made).collect()));
    let create = |world: &mut World, token| {
        world.input(
            0,
            Input::Create {
                token,
                name: name("one-more"),
                holders: 1,
                durability: Durability::Local,
                patience,
            },
        );
        world.run(SECOND);
        world.records[&token]
    };
    assert_eq!(create(&mut world, 1), Err(RegistryError::TooMany));
    let dropped = dropped_key(&name("d0"), &creator)
        .map(|key| (key, Some(encode_number(1))))
        .unwrap();
    world.input(0, Input::Registry(vec![dropped]));
    assert!(matches!(create(&mut world, 2), Ok(RecordDone::Created(_))));
}
