//! Members on small file systems that fill up.

use std::process::Command;

use harness::http::Response;
use harness::{Node, redis, stdout, wait_for, wait_ok};
use rand::Rng as _;

use super::DemoFleet;
use crate::support::Mount;

const VALUE_BYTES: usize = 256 << 10;

/// Gives each node a file system of this many MiB.
fn mount(nodes: &[Node], sizes: &[u32]) -> Vec<Mount> {
    let one = |(node, size): (&Node, &u32)| {
        std::fs::create_dir(node.path("data")).unwrap();
        Mount::new(
            &["-t", "tmpfs", "-o", &format!("size={size}m"), "tmpfs"],
            &node.path("data"),
        )
    };
    nodes.iter().zip(sizes).map(one).collect()
}

fn start(sizes: &[u32]) -> (DemoFleet, Vec<Mount>) {
    let mut nodes: Vec<_> = sizes.iter().map(|_| Node::demo()).collect();
    let mounts = mount(&nodes, sizes);
    nodes.iter_mut().for_each(redis::enable);
    let mut fleet = DemoFleet(harness::Fleet::of(nodes))
        .with("KVDB_FLEET_RESERVE_MIB", 0)
        .with("KVDB_REDIS_DATABASES", "demo");
    fleet.spawn_all();
    fleet.wait_holders(sizes.len());
    (fleet, mounts)
}

fn enlarge(node: &Node) {
    stdout(
        Command::new("mount")
            .args(["-o", "remount,size=256m"])
            .arg(node.path("data")),
    );
}

#[test]
#[ignore = "needs root to mount a file system"]
fn members_whose_disks_shrink_keep_a_working_reserve() {
    let (fleet, _mounts) = start(&[16 << 10; 3]);
    fleet[0].confirm("/before", "v", "");
    for node in &fleet.nodes {
        let shrink = ["-o", "remount,size=96m"];
        stdout(Command::new("mount").args(shrink).arg(node.path("data")));
    }
    for node in &fleet.nodes {
        node.wait_log("store reopened");
    }
    let put = |n: usize| {
        wait_for("a put or its refusal", || {
            let response = fleet[0].put(&format!("/big/{n}"), noise(), "");
            response.filter(|response| response.status == 200 || (n >= 100 && is_full(response)))
        })
    };
    assert!((0..384).any(|n| put(n).status != 200));
    wait_ok("the deletes", || {
        fleet[0].request("POST", "/v1/databases/demo/delete-prefix?prefix=/big", "")
    });
    fleet[1].confirm("/after", "v", "");
    fleet.wait_converged("demo");
    for node in &fleet.nodes {
        assert_eq!(wait_ok("a value", || node.read("/before")).text(), "v");
        assert!(!node.log().contains("No space left"));
    }
}

/// A disk in MiB, and a number of values that fit on it once but not twice. It leaves space for the store to compact staged values.
const FITS_ONCE: (u32, usize) = (128, 240);
const DOES_NOT_FIT: (u32, usize) = (64, 220);

/// The first member, which has a small disk, returns after the others have written and compacted this many values.
fn return_to_snapshot((disk, values): (u32, usize)) -> (DemoFleet, Vec<Mount>) {
    let (mut fleet, mounts) = start(&[disk, 256, 256]);
    fleet.nodes[0].kill();
    for n in 0..values {
        fleet[1].confirm(&format!("/big/{n}"), noise(), "");
    }
    for node in &fleet.nodes[1..] {
        assert!(
            node.client(&["compact", "--max-bytes", "0"])
                .status
                .success()
        );
    }
    fleet.nodes[0].spawn();
    (fleet, mounts)
}

fn noise() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut value);
    value
}

fn is_full(response: &Response) -> bool {
    (response.status, response.code().as_str()) == (507, "disk_full")
        && response.json()["outcome"] == "not_written"
}

/// Writes `/0/…` and `/1/…` in turn until the live values of a disk of 64 MiB leave only its reserve. Returns their number.
fn fill(nodes: &[Node]) -> usize {
    const FITTING: usize = (24 << 20) / VALUE_BYTES;
    let key = |n: usize| format!("/{}/{n}", n % 2);
    for (n, node) in (0..2 * FITTING).zip(nodes.iter().cycle()) {
        let response = wait_for("a put or its refusal", || {
            node.put(&key(n), noise(), "")
                .filter(|response| response.status == 200 || (n >= FITTING && is_full(response)))
        });
        if response.status != 200 {
            return n;
        }
    }
    panic!("the puts have used up the reserve");
}

/// Fills the disks, restarts the nodes, and frees space by deletes and then by a drop.
fn fill_and_recover(nodes: &mut [Node]) {
    let request = format!("?request={:032x}", 1);
    let first = nodes[0].confirm("/first", "v", &request).json();
    let count = fill(nodes);
    for node in &*nodes {
        // Another program takes what compaction may still free.
        std::fs::write(node.path("data/other"), vec![1; 8 << 20]).unwrap();
    }
    for node in &mut *nodes {
        node.kill();
        assert!(node.log().contains("reason=\"disk_low\""));
        node.spawn();
    }
    for node in &mut *nodes {
        node.wait_ready();
        node.wait_condition("disk_full");
        assert!(node.status()["health"]["counts"]["disk_low"].is_null());
    }
    for node in &*nodes {
        wait_for("a refusal", || node.put("/small", "v", "").filter(is_full));
        let retry = node.confirm("/first", "v", &request).json();
        assert_eq!(retry["dot"], first["dot"]);
        let reply = redis::Connection::to(node).ask("SET small v");
        assert!(reply.contains("OOM no space"), "{reply}");
    }
    // Every blob file keeps half of its values.
    wait_ok("the deletes", || {
        nodes[0].request("POST", "/v1/databases/demo/delete-prefix?prefix=/1", "")
    });
    for node in &*nodes {
        node.confirm("/small", "v", "");
    }
    for n in (0..count).step_by(2) {
        assert_eq!(
            wait_ok("a value", || nodes[0].read(&format!("/0/{n}")))
                .body
                .len(),
            VALUE_BYTES
        );
    }
    for node in &*nodes {
        std::fs::write(node.path("data/more"), vec![1; 12 << 20]).unwrap();
        node.wait_condition("disk_full");
    }
    wait_ok("the drop", || {
        nodes[0].request("DELETE", "/v1/databases/demo", "")
    });
    for node in &*nodes {
        wait_for("the space of the database", || {
            node.status()["health"]["counts"]["disk_full"].is_null()
        });
        assert!(!node.log().contains("No space left"));
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn standalone_node_recovers_from_a_full_disk() {
    let mut nodes = [Node::demo()];
    let _mounts = mount(&nodes, &[64]);
    redis::enable(&mut nodes[0]);
    nodes[0].set("KVDB_REDIS_DATABASES", "demo").start();
    fill_and_recover(&mut nodes);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn fleet_recovers_when_every_disk_is_full() {
    for sizes in [&[64][..], &[64; 3]] {
        let (mut fleet, _mounts) = start(sizes);
        fill_and_recover(&mut fleet.nodes);
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn one_full_member_forwards_its_calls_and_catches_up_later() {
    let (fleet, _mounts) = start(&[32, 256, 256]);
    for n in 0..128 {
        fleet[n % 3].confirm(&format!("/{n}"), noise(), "");
    }
    fleet[0].confirm("/last", "v", "");
    assert_eq!(fleet.value(0, "/last"), "v");
    let everywhere = "?durability=require(3)";
    wait_for("a refusal", || {
        fleet[1].put("/all", "v", everywhere).filter(is_full)
    });
    enlarge(&fleet[0]);
    fleet[1].confirm("/all", "v", everywhere);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn snapshot_that_does_not_fit_leaves_the_reserve_and_is_discarded() {
    for (sizes, refusal) in [
        (FITS_ONCE, "no space to apply"),
        (DOES_NOT_FIT, "failed to stage"),
    ] {
        let (mut fleet, _mounts) = return_to_snapshot(sizes);
        wait_for("the snapshot to fail", || fleet[0].log().contains(refusal));
        wait_ok("the deletes", || {
            fleet[1].request("POST", "/v1/databases/demo/delete-prefix?prefix=/big", "")
        });
        assert!(!fleet[0].log().contains("No space left"));
        fleet.nodes[0].kill();
        fleet.nodes[0].spawn();
        fleet[1].confirm("/all", "v", "?durability=require(3)");
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn snapshot_is_applied_although_the_history_does_not_fit_twice() {
    let (mut fleet, _mounts) = start(&[96, 256, 256]);
    fleet.nodes[0].kill();
    fleet.nodes[0]
        .set("KVDB_HISTORY_INTERVAL_SECONDS", "0")
        .spawn();
    for _ in 0..190 {
        fleet[1].confirm("/overwritten", noise(), "?durability=require(3)");
    }
    fleet.nodes[0].kill();
    fleet[1].confirm("/missed", "v", "");
    for node in &fleet.nodes[1..] {
        let compact = node.client(&["compact", "--max-bytes", "0"]);
        assert!(compact.status.success());
    }
    fleet.nodes[0].spawn();
    wait_for("the first attempt", || {
        let everywhere = fleet[1].put("/all", "v", "?durability=require(3)");
        everywhere.is_some_and(|it| it.status == 200)
            || fleet[0].log().contains("no space to apply")
    });
    wait_for("the space of the moved values", || {
        let mut stat = Command::new("stat");
        let free_pages = stdout(stat.args(["-fc", "%a"]).arg(fleet[0].path("data")));
        free_pages.trim().parse::<u64>().unwrap() * 4_096 > 36 << 20
    });
    assert!(!fleet[0].log().contains("No space left"));
    // The node would try again by itself after a minute.
    fleet.nodes[0].kill();
    fleet.nodes[0].spawn();
    fleet[1].confirm("/all", "v", "?durability=require(3)");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn oversized_snapshot_is_reported_and_waits_for_more_space() {
    let (fleet, _mounts) = return_to_snapshot(FITS_ONCE);
    wait_for("a refused header", || {
        fleet[0].log().contains("failed to stage")
    });
    assert_eq!(fleet[0].log().matches("no space to apply").count(), 1);
    let everywhere = "?durability=require(3)";
    wait_for("the cause", || {
        let response = fleet[1].put("/all", "v", everywhere).filter(is_full);
        response.filter(|response| {
            response
                .json()
                .to_string()
                .contains("too little for a snapshot")
        })
    });
    wait_for("the condition", || {
        fleet[0]
            .status()
            .to_string()
            .contains("catch up by snapshot")
    });
    enlarge(&fleet[0]);
    fleet[1].confirm("/all", "v", everywhere);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn low_disk_keeps_no_history_for_a_peer_that_needs_a_snapshot() {
    let (mut fleet, _mounts) = start(&[64; 3]);
    fleet.nodes[0].kill();
    fleet[1].confirm("/missed", "v", "");
    assert!(
        fleet[1]
            .client(&["compact", "--max-bytes", "0"])
            .status
            .success()
    );
    for n in 0..24 {
        fleet[1].confirm(&format!("/{n}"), noise(), "");
    }
    wait_for("the history to shrink", || {
        fleet[1].status()["databases"][0]["history_bytes"]
            .as_u64()
            .unwrap()
            < 5 << 20
    });
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_member_keeps_the_history_that_no_other_holder_has() {
    let (mut fleet, _mounts) = start(&[64, 256, 256]);
    fleet[0].confirm("/all", "v", "?durability=require(3)");
    fleet.nodes[1..].iter_mut().for_each(Node::kill);
    for _ in 0..12 {
        fleet[0].confirm("/k", noise(), "?durability=local");
    }
    std::fs::write(fleet[0].path("data/other"), vec![1; 32 << 20]).unwrap();
    fleet[0].wait_condition("disk_full");
    // A standalone peer would discard it within a second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    wait_for("advice that needs a quorum first", || {
        let text = fleet[0].put("/k", noise(), "?durability=local")?.text();
        text.contains("holders, and then delete keys").then_some(())
    });
    let kept = fleet[0].metric("kvdb_disk_use_bytes{kind=\"history\"}");
    assert!(kept >= 8 * VALUE_BYTES as u64, "{kept}");
}
