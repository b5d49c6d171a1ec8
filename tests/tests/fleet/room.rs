//! A member without room for the database that it is to take over.

use serde_json::Value;

use super::{Fleet, QUICK, Times, strings, wait_for};

#[test]
#[ignore = "slow"]
fn situation_06_a_member_without_room_says_so_and_takes_the_database_over_once_there_is_room() {
    let mut fleet = Fleet::start(
        3,
        2,
        Times {
            quiet: 1_000,
            ..QUICK
        },
    );
    let holders = fleet.wait_settled(2);
    let third = (0..3).find(|at| !holders.contains(at)).unwrap();
    fleet.fill(
        holders[0],
        (0..100).map(|n| (format!("/k/{n}"), n.to_string())),
    );
    // More than any disk has here.
    fleet.nodes[third].kill();
    fleet.nodes[third]
        .env
        .push(("KVDB_FLEET_RESERVE_MIB", "1073741824".into()));
    fleet.spawn(third);
    fleet.wait_settled(2);
    fleet.nodes[holders[0]].kill();
    let view = |fleet: &Fleet, at: usize, right: &dyn Fn(&Value) -> bool| {
        fleet.placement(at).filter(right)
    };
    let alone = |view: &Value| {
        strings(&view["declined"]) == [fleet.ids[third].clone()]
            && view["claims"].as_array().unwrap().len() == 2
    };
    wait_for("it has no room", || view(&fleet, holders[1], &alone));
    let here = || {
        fleet
            .ask(third, "GET", "/v1/databases", &[])
            .map(|answer| answer.json()["databases"][0]["keys"].clone())
    };
    wait_for("nothing of it is left", || here().filter(Value::is_null));
    assert_eq!(fleet.value(third, "/k/7"), "7");
    // A larger disk.
    fleet.nodes[third].kill();
    fleet.nodes[third].env.pop();
    fleet.spawn(third);
    fleet.wait_ready(|ready| ready.len() == 2 && ready.contains(&third));
    assert_eq!(fleet.all(third).len(), 100);
}
