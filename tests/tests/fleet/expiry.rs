//! Expiry in a fleet that is otherwise idle.

use std::time::Duration;

use harness::{Node, wait_for};

use super::DemoFleet;

/// The member that deletes an expired value must sync that delete, or its quorum checks wait for it indefinitely.
#[test]
#[ignore = "slow"]
fn every_member_serves_after_an_expired_value_is_deleted() {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_EXPIRY_GRACE_SECONDS", 1);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet[0].confirm("/kept", "v", "");
    for writer in fleet.members() {
        fleet[writer].confirm("/expires", "v", "?ttl_ms=1000");
        // The catalog describes a member's own copy, so polling it causes no quorum check and no sync.
        let stored =
            |node: &Node| node.json("/v1/databases").unwrap()["databases"][0]["keys"].take();
        wait_for("the expired value to be deleted", || {
            fleet.nodes.iter().all(|node| stored(node) == 1)
        });
        // Single attempts, reads first: any write makes every member sync. The reads outlast a read lease.
        for _ in 0..20 {
            for node in &fleet.nodes {
                let read = node.read("/kept").unwrap();
                assert_eq!(read.status, 200, "get through {}: {read:?}", node.url());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        for node in &fleet.nodes {
            let put = node.put("/kept", "v", "").unwrap();
            assert_eq!(put.status, 200, "put through {}: {put:?}", node.url());
        }
    }
}
