//! A member without the disk space for a database that it should take over.

use harness::{strings, wait_for};
use serde_json::Value;

use super::{DemoFleet, times};

#[test]
#[ignore = "slow"]
fn member_with_a_full_disk_declines_a_database_until_it_has_space() {
    let mut fleet = DemoFleet::start(3, 2, times(2_000, 1_000));
    let holders = fleet.wait_settled(2);
    let third = (0..3).find(|at| !holders.contains(at)).unwrap();
    fleet.fill(
        holders[0],
        (0..100).map(|n| (format!("/k/{n}"), n.to_string())),
    );
    // The reserve exceeds any disk.
    fleet[third].kill();
    fleet[third].set("KVDB_FLEET_RESERVE_MIB", "1073741824");
    fleet[third].spawn();
    fleet.wait_settled(2);
    fleet[holders[0]].kill();
    let view = |fleet: &DemoFleet, at: usize, right: &dyn Fn(&Value) -> bool| {
        fleet.placement(at).filter(right)
    };
    let alone = |view: &Value| {
        strings(&view["declined"]) == [fleet.ids[third].clone()]
            && view["claims"].as_array().unwrap().len() == 2
    };
    wait_for("the member to decline", || view(&fleet, holders[1], &alone));
    let here = || {
        fleet[third]
            .get("/v1/databases")
            .map(|response| response.json()["databases"][0]["keys"].clone())
    };
    wait_for("the partial copy to be deleted", || {
        here().filter(Value::is_null)
    });
    assert_eq!(fleet.value(third, "/k/7"), "7");
    // The default reserve fits.
    fleet[third].kill();
    fleet[third].env.remove("KVDB_FLEET_RESERVE_MIB");
    fleet[third].spawn();
    fleet.wait_ready(|ready| ready.len() == 2 && ready.contains(&third));
    assert_eq!(fleet.all(third).len(), 100);
}
