//! Restored backups, operator recovery and imports of standalone databases.

use std::collections::BTreeSet;

use crdt::{DatabaseId, Dot, Durability, LocalOp};
use hoarder_proto::recovery::{CopyKind, Offer, Origin, Plan, RecoveryError, Risk, offer_key};
use hoarder_proto::registry::registry_id;
use hoarder_proto::{Controller, PeerId, StoreId};
use kvdb_proto::engine::machine::{Engine, Reply, TurnEnv, Work};

use super::harness::{Harness, SECOND, key, name, put, seeds};
use crate::disk::SimDisk;
use crate::observe::NodeId;

/// Members, holders and write quorum.
type Shape = (usize, u8, u8);

const SHAPES: [Shape; 6] = [
    (1, 1, 1),
    (3, 1, 1),
    (3, 2, 2),
    (3, 3, 2),
    (5, 3, 2),
    (5, 3, 3),
];

fn db() -> DatabaseId {
    DatabaseId::of(&name("a"), 0)
}

/// A fleet with one database and one confirmed write, which has reached every holder.
fn with_write(seed: u64, (members, holders, quorum): Shape) -> Harness {
    let mut fleet = Harness::running(seed, members);
    fleet.create_with_quorum(0, "a", holders, quorum);
    fleet.until_placed(db(), 90);
    fleet.confirm(0, db(), quorum);
    fleet.run(3 * SECOND);
    fleet
}

fn write_offline(
    fleet: &mut Harness,
    node: NodeId,
    disk: &mut SimDisk,
    database: DatabaseId,
    op: LocalOp,
) -> Dot {
    let world = &mut fleet.world;
    let mut env = TurnEnv {
        now: world.nodes[node].clock.read(world.now),
        signer: &world.nodes[node].author,
        random: &mut || world.random.next(),
    };
    disk.create(database);
    let mut engine = Engine::new(std::mem::take(disk));
    engine.turn(vec![Work::Open(database)], &mut env);
    let write = Work::Write {
        database,
        ops: vec![op],
        request: None,
        durability: Durability::Sync,
    };
    let reply = engine.turn(vec![write], &mut env).replies.pop();
    *disk = engine.into_store();
    match reply {
        Some(Reply::Written(Ok(written))) => written.dot.unwrap(),
        other => panic!("offline write failed: {other:?}"),
    }
}

/// Stops a node and gives it `disk` as a new store. If the disk has the database, the node offers it, and the result is a
/// write that only this copy has.
fn install(fleet: &mut Harness, node: NodeId, mut disk: SimDisk, origin: Origin) -> Option<Dot> {
    let store = StoreId(fleet.world.random.id());
    disk.set_state(store, 0);
    let write = disk.databases().contains(&db()).then(|| {
        let offer = Offer {
            generation: 0,
            store,
            origin,
        };
        let record = put(
            offer_key(&name("a"), &fleet.peer(node)).unwrap(),
            offer.encode(),
        );
        write_offline(fleet, node, &mut disk, registry_id(), record);
        write_offline(fleet, node, &mut disk, db(), put(key(0), "offline"))
    });
    fleet.replace_disk(node, disk);
    write
}

pub(super) fn install_standalone(fleet: &mut Harness, node: NodeId) -> Dot {
    let mut disk = SimDisk::default();
    disk.create(fleet.track("a", 0));
    install(fleet, node, disk, Origin::Standalone).unwrap()
}

pub(super) fn restore(fleet: &mut Harness, node: NodeId, backup: SimDisk) -> Option<Dot> {
    install(fleet, node, backup, Origin::Backup(fleet.peer(node)))
}

pub(super) fn restore_now(fleet: &mut Harness, node: NodeId) -> Option<Dot> {
    restore(fleet, node, fleet.image(node))
}

fn start_in_any_order(fleet: &mut Harness) {
    for node in fleet.members() {
        fleet.start_within(node, 8 * SECOND);
    }
}

/// Runs until the database is placed, has its usual quorums again, and no offer is left.
fn until_recovered(fleet: &mut Harness, writes: &[Dot], quorum: u8) {
    fleet.until(180, |fleet| {
        fleet.assert_ready_holders_have(db(), writes);
        fleet.is_placed(db())
            && fleet.controllers().all(|controller| {
                let registry = controller.registry();
                registry.offers(&name("a")).is_empty()
                    && registry
                        .live(&db())
                        .is_some_and(|live| live.least == quorum)
            })
    });
    fleet.faults().loss = 0;
    // A member that has just restarted counts as live only once its previous process has timed out.
    fleet.run(8 * SECOND);
    fleet.confirm(fleet.ready(db())[0], db(), quorum);
}

#[track_caller]
fn assert_stays_unavailable(fleet: &mut Harness) {
    for _ in 0..40 {
        fleet.run(SECOND);
        assert!(fleet.ready(db()).is_empty());
    }
}

fn run_recovery(
    fleet: &mut Harness,
    node: NodeId,
    forget: Option<BTreeSet<PeerId>>,
) -> Result<Plan, RecoveryError> {
    let now = fleet.uptime(node);
    let controller = fleet.controller_mut(node);
    controller.begin_recovery(forget, now).unwrap();
    assert_eq!(
        controller.begin_recovery(None, now),
        Err(RecoveryError::Busy)
    );
    let outcome = (0..600).find_map(|_| {
        fleet.run(100);
        fleet.controller_mut(node).take_recovery()
    });
    outcome.expect("the recovery ends")
}

fn recover(fleet: &mut Harness, node: NodeId) -> Plan {
    let plan = run_recovery(fleet, node, None).unwrap();
    run_recovery(fleet, node, Some(plan.forget)).unwrap()
}

#[test]
fn restored_fleet_serves_the_union_of_its_backups_without_a_command() {
    for (seed, shape) in seeds(12).zip(SHAPES.into_iter().cycle()) {
        let mut fleet = with_write(seed, shape);
        let writes: Vec<Dot> = (0..shape.0)
            .filter_map(|node| restore_now(&mut fleet, node))
            .collect();
        fleet.faults().loss = fleet.world.random.below(15);
        start_in_any_order(&mut fleet);
        // A crash in the middle must not make a restored copy look like a wiped one.
        let delay = fleet.world.random.below(12 * SECOND);
        let victim = fleet.world.random.index(shape.0);
        fleet.run(delay);
        fleet.crash(victim);
        fleet.start(victim);
        until_recovered(&mut fleet, &writes, shape.2);
    }
}

#[test]
fn one_restored_holder_is_not_trusted_while_the_other_is_away() {
    for seed in seeds(3) {
        let mut fleet = with_write(seed, (5, 2, 2));
        let [restored, other] = fleet.holders(db());
        let backup = fleet.image(restored);
        let newer = fleet.confirm(other, db(), 2);
        restore(&mut fleet, restored, backup);
        fleet.crash(other);
        fleet.start(restored);
        assert_stays_unavailable(&mut fleet);
        fleet.start(other);
        until_recovered(&mut fleet, &[newer], 2);
    }
}

#[test]
fn restored_and_wiped_holders_wait_for_the_operator() {
    for seed in seeds(3) {
        let mut fleet = with_write(seed, (3, 2, 2));
        let [restored, wiped] = fleet.holders(db());
        let write = restore_now(&mut fleet, restored).unwrap();
        fleet.wipe(wiped);
        start_in_any_order(&mut fleet);
        assert_stays_unavailable(&mut fleet);
        let plan = run_recovery(&mut fleet, wiped, None).unwrap();
        let kind = |node: usize| {
            plan.databases[0]
                .trusted
                .iter()
                .find(|copy| copy.peer == fleet.peer(node))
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
        assert_stays_unavailable(&mut fleet);
        recover(&mut fleet, wiped);
        until_recovered(&mut fleet, &[write], 2);
    }
}

#[test]
fn wiped_holders_never_serve_an_empty_database_even_after_a_recovery() {
    let mut fleet = with_write(1, (3, 2, 2));
    for holder in fleet.ready(db()) {
        fleet.wipe(holder);
    }
    start_in_any_order(&mut fleet);
    assert_stays_unavailable(&mut fleet);
    let plan = recover(&mut fleet, 0);
    assert_eq!(
        (plan.databases[0].risk, plan.has_changes()),
        (Risk::NoCopy, false)
    );
    assert_stays_unavailable(&mut fleet);
}

/// Until the first lost claim is evicted, the survivor cannot rule out a write that only the two lost disks confirmed.
#[test]
fn losing_a_holder_and_its_replacement_before_the_eviction_needs_no_recovery() {
    for seed in seeds(3) {
        let mut fleet = with_write(seed, (5, 2, 2));
        let [lost, survivor] = fleet.holders(db());
        fleet.wipe(lost);
        fleet.until_ready(db(), 2, 60);
        let write = fleet.confirm(survivor, db(), 2);
        let replacement = fleet
            .ready(db())
            .into_iter()
            .find(|it| *it != survivor)
            .unwrap();
        assert!(fleet.has_claim(survivor, lost, db()));
        fleet.wipe(replacement);
        fleet.start(lost);
        fleet.start(replacement);
        until_recovered(&mut fleet, &[write], 2);
    }
}

#[test]
fn recovery_leaves_a_serving_fleet_alone() {
    let mut fleet = with_write(1, (3, 3, 2));
    fleet.crash(2);
    let plan = recover(&mut fleet, 0);
    assert!(!plan.has_changes() && plan.databases.is_empty(), "{plan:?}");
    assert_eq!(fleet.controller(0).membership().known(), 3);
}

#[test]
fn recovery_refuses_unapproved_members_and_empty_disks_and_reports_a_failed_write() {
    let mut fleet = with_write(1, (3, 3, 2));
    fleet.crash(1);
    fleet.crash(2);
    let one = fleet.peer(1);
    let peer = fleet.peer(2);
    assert_eq!(
        run_recovery(&mut fleet, 0, Some([one].into())),
        Err(RecoveryError::NotApproved { peer })
    );
    fleet.faults().full.insert(0);
    assert_eq!(
        run_recovery(&mut fleet, 0, Some([one, peer].into())),
        Err(RecoveryError::Unconfirmed)
    );
    assert_eq!(fleet.controller(0).membership().known(), 3);
    fleet.wipe(0);
    fleet.start(0);
    assert_eq!(
        run_recovery(&mut fleet, 0, None),
        Err(RecoveryError::NoData)
    );
}

#[test]
fn recovery_does_not_forget_a_silent_member_that_is_still_connected() {
    let mut fleet = with_write(1, (2, 2, 2));
    fleet.pause(1, 60 * SECOND);
    let peer = fleet.peer(1);
    let now = fleet.uptime(0);
    let controller = fleet.controller_mut(0);
    controller.begin_recovery(Some([peer].into()), now).unwrap();
    controller.recovery_connections([peer].into());
    fleet.run(30 * SECOND);
    assert_eq!(
        fleet.controller_mut(0).take_recovery(),
        Some(Err(RecoveryError::NoReport { peer }))
    );
}

#[test]
fn minority_serves_after_recovery_and_survives_the_return_of_forgotten_members() {
    for (seed, shape) in seeds(15).zip(SHAPES.into_iter().skip(1).cycle()) {
        let mut fleet = with_write(seed, shape);
        let holder = fleet.ready(db())[0];
        let (survivors, lost): (Vec<usize>, Vec<usize>) =
            (0..shape.0).partition(|node| (node + shape.0 - holder) % shape.0 < shape.0 / 2);
        let mut writes = fleet.confirmed();
        for node in &lost {
            fleet.crash(*node);
        }
        for node in survivors.iter().copied() {
            match fleet.world.random.below(3) {
                0 => writes.extend(restore_now(&mut fleet, node)),
                1 => fleet.crash(node),
                _ => {}
            }
            fleet.start(node);
        }
        let plan = recover(&mut fleet, survivors[0]);
        assert!(plan.majority_lost, "{plan:?}");
        assert_eq!(
            plan.forget,
            lost.iter().map(|node| fleet.peer(*node)).collect()
        );
        let quorum = shape.2.min(u8::try_from(survivors.len()).unwrap());
        until_recovered(&mut fleet, &writes, quorum);
        start_in_any_order(&mut fleet);
        fleet.run(30 * SECOND);
        assert!(
            fleet
                .ready(db())
                .iter()
                .all(|node| survivors.contains(node))
        );
        assert_eq!(
            run_recovery(&mut fleet, lost[0], None),
            Err(RecoveryError::Forgotten)
        );
        fleet.confirm(survivors[0], db(), quorum);
    }
}

#[test]
fn new_fleet_merges_all_standalone_copies_before_it_serves() {
    for seed in seeds(8) {
        let mut fleet = Harness::stopped(seed, 5);
        let owners: BTreeSet<usize> = (0..=seed % 4)
            .map(|_| fleet.world.random.index(5))
            .collect();
        let writes: Vec<Dot> = owners
            .into_iter()
            .map(|node| install_standalone(&mut fleet, node))
            .collect();
        fleet.faults().loss = fleet.world.random.below(15);
        start_in_any_order(&mut fleet);
        fleet.until(90, |fleet| {
            let denies = |c: &Controller| {
                c.is_compared() && c.registry().count() == 0 && !c.is_importing(&name("a"))
            };
            assert!(
                !fleet.controllers().any(denies),
                "a member would deny that the database exists"
            );
            fleet.knows(0, db())
        });
        until_recovered(&mut fleet, &writes, 2);
    }
}

#[test]
fn standalone_copy_of_an_existing_database_is_merged_before_its_node_forwards_calls() {
    for seed in seeds(4) {
        let mut fleet = with_write(seed, (5, 3, 2));
        let holders = fleet.ready(db());
        let joiner = (0..5).find(|node| !holders.contains(node)).unwrap();
        let write = install_standalone(&mut fleet, joiner);
        fleet.faults().lagging.extend(&holders);
        fleet.start(joiner);
        fleet.run(20 * SECOND);
        assert!(fleet.controller(joiner).is_importing(&name("a")));
        fleet.faults().lagging.clear();
        fleet.until(60, |fleet| {
            !fleet.controller(joiner).is_importing(&name("a"))
        });
        until_recovered(&mut fleet, &[write], 2);
    }
}
