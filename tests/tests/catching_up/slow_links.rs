//! Transfers at 64 kbit/s finish, cross the link once, and delay no other node.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use harness::{TIMEOUT, scale};

use super::assert_at_most;
use super::lan::{Lan, Machine, TCP, age, keys, poll};

const RATE: &str = "64kbit";
/// Several times what the largest transfer needs at that rate.
const SLOW_TIMEOUT: Duration = Duration::from_secs(400);
/// The default of some load balancers. It is enough for 240 kB.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);

fn payload() -> usize {
    scale(360_000, 600_000)
}

/// The reasons of a node's critical health conditions.
fn critical_conditions(machine: &Machine) -> Vec<String> {
    let status = machine.json("/v1/status").unwrap();
    let conditions = status["health"]["conditions"].as_array().unwrap().iter();
    let critical = conditions.filter(|it| it["severity"] == "critical");
    critical
        .filter_map(|condition| Some(condition["reason"].as_str()?.to_owned()))
        .collect()
}

fn cut(machine: &Machine) {
    let ports = "sport = 7071 or dport = 7071";
    let kill = format!("ss -HKt state established '( {ports} )'");
    machine.host.shell(&kill);
}

/// Whether a node's status shows whom it receives from, what is left, and the rate.
fn shows_progress(machine: &Machine) -> bool {
    let transfer = machine.json("/v1/status").unwrap()["transfers"][0].clone();
    let is_positive = |field| transfer[field].as_u64() > Some(0);
    transfer["database"] == "default"
        && transfer["peer_id"].is_string()
        && ["keys", "received_bytes", "bytes_per_second"]
            .into_iter()
            .all(is_positive)
        && transfer["keys_left"].as_u64() <= transfer["keys"].as_u64()
}

fn check_first_copy_with_cuts(count: usize, value_bytes: usize) {
    let lan = Lan::new();
    let mut office = lan.machine();
    let mut replica = lan.machine();
    // As behind a load balancer.
    office.node.set("KVDB_P2P_LISTEN", TCP);
    replica.node.set("KVDB_P2P_LISTEN", TCP);
    office.found();
    office.import(keys("/k", 0..count), value_bytes);
    office.discard_history();
    let digest = office.digest();
    lan.limit(&replica, RATE);
    replica.join(&office, "--replica default");

    let start = Instant::now();
    let limit = 2 * payload() as u64;
    let mut cuts = 0;
    let mut critical = BTreeSet::new();
    // A node is isolated until its first connection.
    poll("the download starts", TIMEOUT, || replica.bytes() > 50_000);
    poll("the progress", TIMEOUT, || shows_progress(&replica));
    let is_complete = poll("the first copy", SLOW_TIMEOUT, || {
        if start.elapsed() > CONNECTION_LIFETIME * (cuts + 1) {
            cuts += 1;
            cut(&replica);
        }
        critical.extend(
            [&office, &replica]
                .into_iter()
                .flat_map(critical_conditions),
        );
        let is_complete = replica.digest() == digest;
        (is_complete || replica.bytes() > limit).then_some(is_complete)
    });
    let seconds = start.elapsed().as_secs();
    println!("complete: {is_complete}, after {seconds} s and {cuts} cuts; critical: {critical:?}");
    let what = format!("first copy of {count} × {value_bytes} bytes");
    assert_at_most(&what, replica.bytes(), limit);
    assert!(critical.is_empty(), "{critical:?}");
    let counters = replica.json("/v1/status").unwrap()["network"].take();
    assert!(counters["disconnections"].as_u64() > Some(0), "no cut");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn first_copy_of_small_values_finishes_although_connections_last_30_s() {
    // A key and its metadata take about 30 bytes.
    check_first_copy_with_cuts(payload() / 130, 100);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn first_copy_of_one_large_value_finishes_although_connections_last_30_s() {
    check_first_copy_with_cuts(1, payload());
}

#[test]
#[ignore = "needs root for network namespaces"]
fn slow_replicas_delay_neither_a_fast_replica_nor_a_member() {
    let lan = Lan::new();
    let [office] = lan.fleet();
    // The slow replicas need 13 minutes for this, which is far beyond the timeout of the fast nodes.
    office.import(keys("/k", 0..300), 20_000);
    office.discard_history();
    let slow = ["first", "second"].map(|site| {
        let mut replica = lan.machine();
        lan.limit(&replica, RATE);
        replica.join(&office, &format!("--replica default --site {site}"));
        replica
    });
    poll("both downloads run", TIMEOUT, || {
        slow.iter().all(|replica| replica.bytes() > 80_000)
    });
    let _fast = [("replica", "--replica default"), ("member", "")].map(|(role, flags)| {
        let mut fast = lan.machine();
        let start = Instant::now();
        fast.join(&office, flags);
        fast.wait_equal(&office);
        let seconds = start.elapsed().as_secs();
        let bytes = fast.bytes();
        println!("first copy of a fast {role}: {seconds} s, {bytes} bytes");
        fast
    });
    for replica in &slow {
        assert_ne!(replica.digest(), office.digest(), "the link is not slow");
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn large_value_crosses_a_slow_link_once_among_three_members() {
    let lan = Lan::new();
    let members: [Machine; 3] = lan.fleet();
    age(&members);
    let mut replica = lan.machine();
    replica.join(&members[0], "--replica default");
    replica.wait_equal(&members[0]);
    lan.limit(&replica, RATE);
    let before = replica.bytes_when_idle();
    let size = scale(400 << 10, 1 << 20);
    members[0].import(keys("/k", 0..1), size);
    let digest = members[0].digest();
    poll("the value", SLOW_TIMEOUT, || replica.digest() == digest);
    let what = format!("one value of {size} bytes");
    let bytes = replica.bytes_when_idle() - before;
    assert_at_most(&what, bytes, size as u64 * 13 / 10);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn replica_with_a_prefix_uploads_a_value_that_no_connection_can_carry() {
    let lan = Lan::new();
    let mut office = lan.machine();
    let mut till = lan.machine();
    office.node.set("KVDB_P2P_LISTEN", TCP);
    till.node.set("KVDB_P2P_LISTEN", TCP);
    office.found();
    till.join(&office, "--replica default --writable default:/k");
    till.wait_equal(&office);
    lan.limit(&till, "800kbit");
    let size = 1_000_000;
    let per_connection = 200_000;
    let start = till.bytes();
    till.import(keys("/k", 0..1), size);
    till.run("put /k/sale 1");
    let digest = till.digest();
    let mut cut_at = start;
    poll("the upload", SLOW_TIMEOUT, || {
        if till.bytes() > cut_at + per_connection {
            cut(&till);
            cut_at = till.bytes();
        }
        assert!(cut_at - start < 4 * size as u64, "the upload starts over");
        office.digest() == digest
    });
    assert!(cut_at > start, "no cut");
}

#[test]
#[ignore = "needs root for network namespaces"]
fn transfer_ends_when_its_sender_loses_the_right_to_write() {
    let lan = Lan::new();
    let [mut office] = lan.fleet();
    let mut replica = lan.machine();
    replica.node.set("KVDB_FLEET_NAME", "shop");
    replica.join(&office, "--replica default");
    replica.wait_equal(&office);
    let digest = office.digest();
    office.node.stop();
    replica.import(keys("/k", 0..100), 20_000);
    replica.discard_history();
    lan.limit(&replica, RATE);
    office.start("up");
    poll("the upload", TIMEOUT, || shows_progress(&office));
    office.retry("replicas grant shop --read-only");
    poll("no transfer is left", TIMEOUT, || {
        office.json("/v1/status").unwrap()["transfers"].is_null()
    });
    assert_eq!(office.digest(), digest);
}
