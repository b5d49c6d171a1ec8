//! What an edge replica reports of itself.

use harness::wait_for;
use serde_json::Value;

use super::{Host, join};

fn get(host: &Host, path: &str) -> Value {
    host.0.request("GET", path, "").unwrap().json()
}

#[test]
fn offline_replica_has_a_warning_and_counts_its_outage_across_restarts() {
    let mut office = Host::started(&["up"]);
    let mut till = Host::started(&join(&office.run(&["invite", "--replica", "default"])));
    let offline = |till: &Host| get(till, "/v1/replica")["offline_seconds"].as_u64();
    office.0.stop();
    wait_for("the condition", || {
        get(&till, "/v1/health")["counts"]["offline"] == 1
    });
    assert_eq!(get(&till, "/v1/health")["state"], "warning");
    wait_for("a longer outage", || offline(&till) >= Some(6));
    till.0.kill();
    till.start(&["up"]);
    assert!(offline(&till) >= Some(3));

    office.start(&["up"]);
    let returned = std::time::Instant::now();
    wait_for("the return", || offline(&till).is_none());
    till.0.kill();
    office.0.stop();
    till.start(&["up"]);
    assert!(offline(&till).unwrap() <= returned.elapsed().as_secs() + 1);
}
