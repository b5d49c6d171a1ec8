//! The lifecycle and placement of partitioned databases.

use crdt::internal::partition::Layout;
use crdt::{DatabaseId, PartitionError, Partitioning};

use super::harness::{Harness, SECOND, TIMEOUT, Token, name, seeds};
use crate::fleet::FleetObservation;

fn create(fleet: &mut Harness, count: u8) -> (Vec<DatabaseId>, Token) {
    let partitioning = Partitioning::new(count, 1).unwrap();
    let token = fleet.world.fleet.number();
    let layout = Layout::new(&name("a"), partitioning).unwrap();
    let ids = layout
        .names()
        .iter()
        .map(|name| fleet.track(name.as_str(), 0))
        .collect();
    fleet.world.run_controller(0, |controller, now| {
        (
            (),
            controller.create_partitioned(
                token,
                &name("a"),
                Some(partitioning),
                None,
                now + TIMEOUT,
            ),
        )
    });
    (ids, token)
}

#[test]
fn members_see_all_partitions_or_none_across_a_crash() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in seeds(6) {
        let mut fleet = Harness::running(seed, 3);
        let (ids, _) = create(&mut fleet, 4);
        let mut crash = |fleet: &mut Harness| {
            for ms in 0..3 * SECOND {
                if ms == seed * 20 {
                    fleet.restart(0);
                }
                fleet.run(1);
                outcomes.extend(
                    (0..3).map(|node| ids.iter().filter(|it| fleet.knows(node, **it)).count()),
                );
            }
        };
        crash(&mut fleet);
        for &database in &ids {
            fleet
                .world
                .observe_fleet(&FleetObservation::Drops { database });
        }
        fleet.drop_database(0, "a");
        crash(&mut fleet);
    }
    assert_eq!(outcomes, [0, 4].into());
}

#[test]
fn a_name_with_two_layouts_is_refused_until_one_is_dropped() {
    let mut fleet = Harness::running(1, 3);
    create(&mut fleet, 2);
    fleet.create(1, "a", 2);
    fleet.run(5 * SECOND);
    let layout = |fleet: &Harness| fleet.controller(2).registry().layouts().get(&name("a"));
    assert_eq!(layout(&fleet), Err(PartitionError::Conflict));
    let token = fleet.drop_database(2, "a");
    fleet.await_record(token, 10).unwrap();
    assert!(layout(&fleet).unwrap().is_some());
}

#[test]
fn partitions_need_every_member_upgraded() {
    let mut fleet = Harness::stopped(1, 3);
    fleet.world.fleet.directives.upgrades.levels.insert(2, 3);
    (0..3).for_each(|node| fleet.start(node));
    fleet.run(15 * SECOND);
    let (_, token) = create(&mut fleet, 2);
    assert_eq!(
        fleet.await_record(token, 10),
        Err(PartitionError::NotUpgraded.into())
    );
    fleet.restart(2);
    fleet.run(15 * SECOND);
    let (_, token) = create(&mut fleet, 2);
    assert!(fleet.await_record(token, 10).is_ok());
}

#[test]
fn each_of_six_members_holds_half_of_the_partitions() {
    let mut fleet = Harness::running(1, 6);
    let (ids, _) = create(&mut fleet, 8);
    fleet.until(120, |fleet| {
        (0..6).all(|node| ids.iter().filter(|it| fleet.is_ready(node, **it)).count() == 4)
    });
}
