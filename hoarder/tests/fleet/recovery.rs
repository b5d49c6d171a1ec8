//! Restores, operator recovery and imports, in seeded runs. The world checks that a holder that becomes ready has every confirmed
//! write that survives.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use crdt::{DatabaseId, Dot, Key, ReplicaId};
use hoarder::recovery::{CopyKind, Offer, Origin, Plan, RecoveryError, Risk, offer_key};
use hoarder::registry::registry_id;
use hoarder::{Controller, Durability, Input, PeerId};

use crate::disk::Disk;
use crate::situations::{confirm, placed, times};
use crate::world::{SECOND, World, empty_disk, key, name};

/// Members, holders and write quorum.
const SHAPES: [(usize, u8, u8); 6] = [
    (1, 1, 1),
    (3, 1, 1),
    (3, 2, 2),
    (3, 3, 2),
    (5, 3, 2),
    (5, 3, 3),
];

fn database() -> DatabaseId {
    DatabaseId::of(&name("a"), 0)
}

/// A fleet with one database and one confirmed write, which has reached every holder.
fn fleet(seed: u64, (members, holders, quorum): (usize, u8, u8)) -> World {
    let mut world = World::up(seed, members);
    let (durability, patience) = (Durability::Require(quorum), Duration::from_secs(20));
    world.input(
        0,
        Input::Create {
            token: 1,
            name: name("a"),
            holders,
            durability,
            patience,
        },
    );
    world.until("placed", 90, |world| placed(world, &database()));
    confirm(&mut world, 0, 10, database(), quorum);
    world.run(3 * SECOND);
    world
}

fn controller(world: &World, node: usize) -> &Controller {
    world.nodes[node].controller.as_ref().unwrap()
}

/// Writes to the disk of a stopped node.
fn write_offline(
    world: &mut World,
    node: usize,
    database: DatabaseId,
    key: Key,
    value: Bytes,
) -> Dot {
    let writer = ReplicaId(u128::from(world.random.next()).to_be_bytes());
    let replica = world.nodes[node].disk.replicas.entry(database).or_default();
    let dot = replica.write(writer, 0, None, &[(key, Some(value))]).dot;
    replica.durable = replica.vv.clone();
    dot
}

/// Offers a stopped node's copy, as its driver would. Returns a write that only this copy has.
fn offer(world: &mut World, node: usize, origin: Origin) -> Dot {
    let (peer, store) = (world.nodes[node].peer, world.nodes[node].disk.store);
    let offer = Offer {
        generation: 0,
        store,
        origin,
    };
    write_offline(
        world,
        node,
        registry_id(),
        offer_key(&name("a"), &peer).unwrap(),
        offer.encode(),
    );
    write_offline(world, node, database(), key(200), Bytes::new())
}

/// Stops a node and restores a backup of it. Returns a write that only this copy has, if the node was a holder.
fn restore(world: &mut World, node: usize, backup: Disk) -> Option<Dot> {
    let held = backup.replicas.contains_key(&database());
    let disk = Disk {
        replicas: backup.replicas,
        ..empty_disk(&mut world.random)
    };
    world.replace(node, disk);
    held.then(|| offer(world, node, Origin::Backup(world.nodes[node].peer)))
}

fn restore_now(world: &mut World, node: usize) -> Option<Dot> {
    restore(world, node, world.nodes[node].disk.clone())
}

fn start_in_any_order(world: &mut World) {
    for node in 0..world.nodes.len() {
        let delay = world.random.below(8 * SECOND);
        world.restart_after(node, delay);
    }
}

fn assert_ready_holders_have(world: &World, writes: &[Dot]) {
    for node in world.ready(&database()) {
        let vv = &world.replica(node, &database()).unwrap().vv;
        assert!(
            writes.iter().all(|dot| vv.covers(dot)),
            "node {node} serves without {writes:?}\n{}",
            world.picture()
        );
    }
}

/// Runs until the database is placed, has its usual quorums again, and no offer is left.
fn until_recovered(world: &mut World, writes: &[Dot], quorum: u8) {
    world.until("recovered", 180, |world| {
        assert_ready_holders_have(world, writes);
        let mut registries = world
            .nodes
            .iter()
            .filter_map(|node| node.controller.as_ref())
            .map(Controller::registry);
        let settled = registries.all(|registry| {
            registry.offers(&name("a")).is_empty()
                && registry
                    .live(&database())
                    .is_some_and(|live| live.least == quorum)
        });
        settled && placed(world, &database())
    });
    world.loss = 0;
    // A member that has just restarted counts as live only once its previous process has timed out.
    world.run(8 * SECOND);
    let holder = world.ready(&database())[0];
    confirm(world, holder, world.now, database(), quorum);
}

fn assert_stays_unavailable(world: &mut World) {
    for _ in 0..40 {
        world.run(SECOND);
        assert!(world.ready(&database()).is_empty(), "{}", world.picture());
    }
}

fn run_recovery(
    world: &mut World,
    node: usize,
    forget: Option<BTreeSet<PeerId>>,
) -> Result<Plan, RecoveryError> {
    let now = Duration::from_millis(world.now - world.nodes[node].born);
    let controller = world.nodes[node].controller.as_mut().unwrap();
    controller.begin_recovery(forget, now).unwrap();
    assert_eq!(
        controller.begin_recovery(None, now),
        Err(RecoveryError::Busy)
    );
    let outcome = (0..600).find_map(|_| {
        world.run(SECOND / 10);
        world.nodes[node]
            .controller
            .as_mut()
            .unwrap()
            .take_recovery()
    });
    outcome.expect("the recovery ends")
}

fn recover(world: &mut World, node: usize) -> Plan {
    let plan = run_recovery(world, node, None).unwrap();
    run_recovery(world, node, Some(plan.forget)).unwrap()
}

#[test]
fn restored_fleet_serves_the_union_of_its_backups_without_a_command() {
    for (seed, shape) in (0..times(12)).zip(SHAPES.into_iter().cycle()) {
        let mut world = fleet(seed, shape);
        let writes: Vec<Dot> = (0..shape.0)
            .filter_map(|node| restore_now(&mut world, node))
            .collect();
        world.loss = world.random.below(15);
        start_in_any_order(&mut world);
        // A crash in the middle must not make a restored copy look like a wiped one.
        let (delay, victim) = (
            world.random.below(12 * SECOND),
            usize::try_from(world.random.next()).unwrap() % shape.0,
        );
        world.run(delay);
        world.crash(victim);
        world.start(victim);
        until_recovered(&mut world, &writes, shape.2);
    }
}

#[test]
fn one_restored_holder_is_not_trusted_while_the_other_is_away() {
    for seed in 0..times(3) {
        let mut world = fleet(seed, (5, 2, 2));
        let [restored, other] = world.ready(&database())[..] else {
            panic!()
        };
        let backup = world.nodes[restored].disk.clone();
        confirm(&mut world, other, 11, database(), 2);
        restore(&mut world, restored, backup);
        world.crash(other);
        world.start(restored);
        assert_stays_unavailable(&mut world);
        world.start(other);
        let newer = world.writes[1].dot;
        until_recovered(&mut world, &[newer], 2);
    }
}

#[test]
fn a_restored_and_a_wiped_holder_wait_for_the_operator() {
    for seed in 0..times(3) {
        let mut world = fleet(seed, (3, 2, 2));
        let [restored, wiped] = world.ready(&database())[..] else {
            panic!()
        };
        let write = restore_now(&mut world, restored).unwrap();
        world.wipe(wiped);
        start_in_any_order(&mut world);
        assert_stays_unavailable(&mut world);
        let plan = run_recovery(&mut world, wiped, None).unwrap();
        let kind = |node: usize| {
            plan.databases[0]
                .trusted
                .iter()
                .find(|copy| copy.peer == world.nodes[node].peer)
                .unwrap()
                .kind
        };
        assert_eq!(
            [kind(restored), kind(wiped)],
            [CopyKind::Restored, CopyKind::Unverified]
        );
        assert_eq!(
            (
                plan.databases[0].risk,
                plan.forget.len(),
                plan.majority_lost
            ),
            (Risk::ConfirmedWrites, 0, false)
        );
        assert_stays_unavailable(&mut world);
        recover(&mut world, wiped);
        until_recovered(&mut world, &[write], 2);
    }
}

#[test]
fn wiped_holders_never_serve_an_empty_database_even_after_a_recovery() {
    let mut world = fleet(1, (3, 2, 2));
    for holder in world.ready(&database()) {
        world.wipe(holder);
    }
    start_in_any_order(&mut world);
    assert_stays_unavailable(&mut world);
    let plan = recover(&mut world, 0);
    assert_eq!(
        (plan.databases[0].risk, plan.has_changes()),
        (Risk::NoCopy, false)
    );
    assert_stays_unavailable(&mut world);
}

#[test]
fn recovery_leaves_a_serving_fleet_alone() {
    let mut world = fleet(1, (3, 3, 2));
    world.crash(2);
    let plan = recover(&mut world, 0);
    assert!(!plan.has_changes() && plan.databases.is_empty(), "{plan:?}");
    assert_eq!(controller(&world, 0).membership().known(), 3);
}

#[test]
fn recovery_refuses_unapproved_members_and_empty_disks_and_reports_a_failed_write() {
    let mut world = fleet(1, (3, 3, 2));
    world.crash(1);
    world.crash(2);
    let (one, peer) = (world.nodes[1].peer, world.nodes[2].peer);
    assert_eq!(
        run_recovery(&mut world, 0, Some([one].into())),
        Err(RecoveryError::NotApproved { peer })
    );
    world.fill(0, true);
    assert_eq!(
        run_recovery(&mut world, 0, Some([one, peer].into())),
        Err(RecoveryError::Unconfirmed)
    );
    assert_eq!(controller(&world, 0).membership().known(), 3);
    world.wipe(0);
    world.start(0);
    assert_eq!(
        run_recovery(&mut world, 0, None),
        Err(RecoveryError::NoData)
    );
}

#[test]
fn recovery_does_not_forget_a_silent_member_that_is_still_connected() {
    let mut world = fleet(1, (2, 2, 2));
    world.pause(1, 60 * SECOND);
    let (peer, now) = (world.nodes[1].peer, Duration::from_millis(world.now));
    let controller = world.nodes[0].controller.as_mut().unwrap();
    controller.begin_recovery(Some([peer].into()), now).unwrap();
    controller.recovery_connections([peer].into());
    world.run(30 * SECOND);
    assert_eq!(
        world.nodes[0].controller.as_mut().unwrap().take_recovery(),
        Some(Err(RecoveryError::NoReport { peer }))
    );
}

#[test]
fn minority_serves_after_recovery_and_survives_the_return_of_forgotten_members() {
    for (seed, shape) in (0..times(15)).zip(SHAPES.into_iter().skip(1).cycle()) {
        let mut world = fleet(seed, shape);
        let holder = world.ready(&database())[0];
        let (survivors, lost): (Vec<usize>, Vec<usize>) =
            (0..shape.0).partition(|node| (node + shape.0 - holder) % shape.0 < shape.0 / 2);
        let mut writes = vec![world.writes[0].dot];
        for node in &lost {
            world.crash(*node);
        }
        for node in survivors.iter().copied() {
            match world.random.below(3) {
                0 => writes.extend(restore_now(&mut world, node)),
                1 => world.crash(node),
                _ => {}
            }
            world.start(node);
        }
        let plan = recover(&mut world, survivors[0]);
        assert!(
            plan.majority_lost
                && plan
                    .forget
                    .iter()
                    .eq(lost.iter().map(|node| &world.nodes[*node].peer)),
            "{plan:?}"
        );
        let quorum = shape.2.min(u8::try_from(survivors.len()).unwrap());
        until_recovered(&mut world, &writes, quorum);
        start_in_any_order(&mut world);
        world.run(30 * SECOND);
        assert!(
            world
                .ready(&database())
                .iter()
                .all(|node| survivors.contains(node)),
            "{}",
            world.picture()
        );
        assert_eq!(
            run_recovery(&mut world, lost[0], None),
            Err(RecoveryError::Forgotten)
        );
        confirm(&mut world, survivors[0], 12, database(), quorum);
    }
}

#[test]
fn new_fleet_merges_all_standalone_copies_before_it_serves() {
    for seed in 0..times(8) {
        let mut world = World::new(seed, 5);
        let owners: BTreeSet<usize> = (0..=seed % 4)
            .map(|_| usize::try_from(world.random.below(5)).unwrap())
            .collect();
        let writes: Vec<Dot> = owners
            .into_iter()
            .map(|node| offer(&mut world, node, Origin::Standalone))
            .collect();
        world.loss = world.random.below(15);
        start_in_any_order(&mut world);
        world.until("registered", 90, |world| {
            let mut controllers = world
                .nodes
                .iter()
                .filter_map(|node| node.controller.as_ref());
            let denies = |c: &Controller| {
                c.is_compared() && c.registry().count() == 0 && !c.is_importing(&name("a"))
            };
            assert!(
                !controllers.any(denies),
                "a member would deny that the database exists"
            );
            world.registry_seen(0, &database())
        });
        until_recovered(&mut world, &writes, 2);
    }
}

#[test]
fn standalone_copy_of_an_existing_database_is_merged_before_its_node_forwards_calls() {
    for seed in 0..times(4) {
        let mut world = fleet(seed, (5, 3, 2));
        let holders = world.ready(&database());
        let joiner = (0..5).find(|node| !holders.contains(node)).unwrap();
        world.wipe(joiner);
        let write = offer(&mut world, joiner, Origin::Standalone);
        world.deaf.extend(&holders);
        world.start(joiner);
        world.run(20 * SECOND);
        assert!(controller(&world, joiner).is_importing(&name("a")));
        world.deaf.clear();
        world.until("imported", 60, |world| {
            !controller(world, joiner).is_importing(&name("a"))
        });
        until_recovered(&mut world, &[write], 2);
    }
}
