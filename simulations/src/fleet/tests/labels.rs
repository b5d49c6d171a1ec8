//! Member names and zones.

use super::harness::{Harness, SECOND};
use crate::observe::NodeId;

fn set_zone(fleet: &mut Harness, node: NodeId, zone: Option<&str>) {
    let zone = zone.map(|zone| zone.parse().unwrap());
    fleet
        .world
        .run_controller(node, |it, _| ((), it.set_zone(zone)));
}

#[test]
fn name_zone_and_store_record_are_retried_after_a_failed_write() {
    let mut fleet = Harness::stopped(1, 2);
    fleet.faults().failing_registry.insert(1, 0);
    fleet.members().for_each(|node| fleet.start(node));
    fleet.world.run_controller(1, |controller, _| {
        ((), controller.set_name("second".parse().unwrap()))
    });
    set_zone(&mut fleet, 1, Some("east"));
    fleet.run(10 * SECOND);
    let attempts = fleet.faults().failing_registry.remove(&1).unwrap();
    assert!((2..=6).contains(&attempts), "{attempts} attempts");
    fleet.run(3 * SECOND);
    let observer = fleet.controller(0);
    let peer = fleet.peer(1);
    assert_eq!(observer.member_names().resolve("second"), Ok(peer));
    assert_eq!(observer.member_zones()[&peer].as_str(), "east");
    assert!(observer.registry().store(&peer).is_some());

    fleet.restart(1);
    fleet.run(3 * SECOND);
    assert_eq!(fleet.controller(0).member_zones().len(), 1);
    set_zone(&mut fleet, 1, None);
    fleet.until(3, |fleet| fleet.controller(0).member_zones().is_empty());
}

#[test]
fn database_moves_out_of_a_shared_zone() {
    let (mut fleet, database) = Harness::with_database(2, 4, 2);
    let write = fleet.confirm(0, database, 2);
    let before: [_; 2] = fleet.holders(database);
    for node in fleet.members() {
        let zone = if before.contains(&node) { "a" } else { "b" };
        set_zone(&mut fleet, node, Some(zone));
    }
    fleet.run(SECOND);
    fleet.until_placed(database, 90);
    let [one, other] = fleet.holders(database);
    assert_ne!(before.contains(&one), before.contains(&other));
    fleet.assert_ready_holders_have(database, &[write]);
}
