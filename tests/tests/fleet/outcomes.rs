//! A conditional write has one outcome, which its caller learns, whatever happens to the decider.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;

use harness::disk::{Disk, Field};
use harness::http::{self, Response};
use harness::redis::{self, Connection};
use harness::{Node, StopAtEnd, key_path, wait_for};

use super::DemoFleet;

fn create(node: &Node, key: &str, query: &str) -> Response {
    let path = key_path(key) + query;
    let absent = [("if-none-match", "*")];
    let attempt = || http::request(&node.url(), "PUT", &path, &absent, b"v");
    wait_for("a 200 or a 412", || {
        attempt().filter(|it| [200, 412].contains(&it.status))
    })
}

#[test]
#[ignore = "slow"]
fn failed_condition_is_final_unless_the_write_needs_no_quorum() {
    let mut fleet = DemoFleet::with_defaults(3);
    fleet.spawn_all();
    fleet.wait_settled(3);
    create(&fleet[0], "/k", "");
    for at in fleet.members() {
        assert_eq!(create(&fleet[at], "/k", "").json()["final"], true);
        assert_eq!(
            create(&fleet[at], "/k", "?durability=local").json()["final"],
            false
        );
    }
    let writes = r#"{"writes": [{"op": {"put": "/k", "value": "v", "if_absent": true}}]}"#;
    let many = fleet[1].request("POST", "/v1/databases/demo/write-many", writes);
    assert_eq!(many.unwrap().json()["results"][0]["error"]["final"], true);
}

#[test]
#[ignore = "slow"]
fn redis_clients_of_both_survivors_learn_their_results_after_the_decider_is_killed() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    fleet.members().for_each(|at| redis::enable(&mut fleet[at]));
    fleet.spawn_all();
    let counted = &AtomicUsize::new(0);
    for round in 0..8 {
        fleet.wait_settled(3);
        let response = create(&fleet[0], &format!("/{round}"), "");
        let decider = fleet.index_of(response.header("kvdb-served-by").unwrap());
        let survivors = fleet.members().filter(|at| *at != decider).cycle().take(6);
        let clients: Vec<_> = survivors.map(|at| Connection::to(&fleet[at])).collect();
        let is_done = &AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = StopAtEnd(is_done);
            for mut client in clients {
                scope.spawn(move || {
                    while !is_done.load(Relaxed) {
                        let reply = client.ask("INCR n");
                        assert!(!reply.contains("UNCONFIRMED"), "{reply}");
                        counted.fetch_add(usize::from(reply.starts_with(':')), Relaxed);
                    }
                });
            }
            let before = counted.load(Relaxed);
            wait_for("increments", || counted.load(Relaxed) > before + 30);
            fleet[decider].kill();
        });
        fleet[decider].start();
    }
    assert_eq!(fleet.value(0, "/n"), counted.load(Relaxed).to_string());
}

/// The merged blocks are lost everywhere, and only the proposal is left.
#[test]
#[ignore = "needs Linux for fault injection"]
fn confirmed_conditional_write_is_read_after_all_members_lose_power() {
    for size in [1, 3] {
        let mut fleet = DemoFleet::with_defaults(size);
        let disks: Vec<_> = fleet
            .members()
            .map(|at| Disk::under(&mut fleet[at]))
            .collect();
        fleet.spawn_all();
        fleet.wait_settled(size);
        create(&fleet[0], "/term", "");
        for disk in &disks {
            disk.set(Field::SyncNs, 200_000_000);
        }
        assert_eq!(create(&fleet[0], "/k", "").status, 200);
        fleet.members().for_each(|at| fleet[at].freeze());
        for (at, disk) in disks.iter().enumerate() {
            disk.cut_power(&mut fleet[at]);
            disk.set(Field::SyncNs, 0);
        }
        fleet.members().for_each(|at| fleet[at].spawn());
        for at in fleet.members() {
            let read = wait_for("a read", || {
                fleet[at].read("/k").filter(|it| it.status < 500)
            });
            assert_eq!(read.status, 200, "{read:?}");
        }
    }
}
