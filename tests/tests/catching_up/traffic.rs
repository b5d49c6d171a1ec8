//! Traffic is in proportion to what the receiver lacks.

use std::time::Instant;

use harness::{TIMEOUT, output, scale};

use super::lan::{FAST_POLL, Lan, Machine, age, keys};
use super::{Limits, assert_at_most};

const KEYS: usize = 20_000;
const VALUE_BYTES: usize = 100;
/// For ten changed keys or one purge among [`KEYS`].
const SMALL_GAP_LIMIT: u64 = 70_000;

/// Measures the catch-up of the last peer after it has missed ten changes, and again after it has missed a purge.
fn measure_small_gaps(peers: &mut [Machine; 3], count: usize, limit: u64, limits: &mut Limits) {
    let ten_keys = |peer: &Machine| {
        let spread = (count / 20..count).step_by(count / 10);
        peer.put_each(keys("/k", spread), VALUE_BYTES);
    };
    let purge = |peer: &Machine| {
        let key = format!("/k/{:06}", count / 3);
        let result = output(&mut peer.node.cli(&["purge", &key, "--wait", "1s"]), "");
        // The stopped peer is pending.
        assert!(matches!(result.status.code(), Some(0 | 3)), "{result:?}");
    };
    let ten_keys: &dyn Fn(&Machine) = &ten_keys;
    for (name, change) in [("ten changed keys", ten_keys), ("one purge", &purge)] {
        age(peers);
        let (lagging, others) = peers.split_last_mut().unwrap();
        let stale = lagging.digest();
        lagging.node.stop();
        change(&others[0]);
        assert_ne!(others[0].digest(), stale);
        age(others);
        let before = lagging.bytes();
        lagging.start("run");
        lagging.wait_equal(&others[0]);
        let what = format!("{name} among {count}");
        limits.measure(&what, lagging.bytes() - before, limit);
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn small_gap_among_many_more_keys_costs_at_most_twice_as_much() {
    let count = scale(3, 10) * KEYS;
    let lan = Lan::new();
    let mut limits = Limits::default();
    let mut peers = lan.peers();
    peers[0].import(keys("/k", 0..count), VALUE_BYTES);
    measure_small_gaps(&mut peers, count, 2 * SMALL_GAP_LIMIT, &mut limits);
    limits.check();
}

/// One test for both measurements, because the puts take most of its time.
#[test]
#[ignore = "needs root for network namespaces"]
fn after_single_puts_a_first_copy_costs_at_most_6_mb_and_a_small_gap_70_kb() {
    let lan = Lan::new();
    let mut limits = Limits::default();
    let mut peers = lan.peers();
    std::thread::scope(|scope| {
        for (first, peer) in peers.iter().enumerate() {
            scope.spawn(move || peer.put_each(keys("/k", (first..KEYS).step_by(3)), VALUE_BYTES));
        }
    });
    for peer in &peers[1..] {
        peer.wait_equal(&peers[0]);
    }
    let history = peers[0].history_bytes();
    assert!(history > (KEYS * VALUE_BYTES) as u64, "{history} bytes");

    let mut newcomer = lan.peer(Some(&peers[0]));
    newcomer.wait_equal(&peers[0]);
    limits.measure("first copy", newcomer.bytes_when_idle(), 6_000_000);
    newcomer.node.stop();

    measure_small_gaps(&mut peers, KEYS, SMALL_GAP_LIMIT, &mut limits);
    limits.check();
}

#[test]
#[ignore = "needs root for network namespaces"]
fn new_replica_does_not_download_overwritten_values() {
    let lan = Lan::new();
    let [office] = lan.fleet();
    office.put_each(keys("/k", std::iter::repeat_n(0, 300)), 20_000);
    let mut replica = lan.machine();
    replica.join(&office, "--replica default");
    replica.wait_equal(&office);
    let bytes = replica.bytes_when_idle();
    assert_at_most("one value of 20 kB, put 300 times", bytes, 200_000);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn connected_replica_receives_a_members_batches_once() {
    const COUNT: usize = 2_000;
    const BATCH: usize = 100;
    let lan = Lan::new();
    let members: [Machine; 3] = lan.fleet();
    let mut replica = lan.machine();
    replica.join(&members[0], "--replica default");
    replica.wait_equal(&members[0]);
    let received = || replica.bytes_when_idle() - replica.bytes_sent();
    let before = received();
    for first in (0..COUNT).step_by(BATCH) {
        members[0].batch(keys("/batch", first..first + BATCH), VALUE_BYTES);
    }
    replica.wait_equal(&members[0]);
    let bytes = received() - before;
    let payload = (COUNT * ("/batch/000000".len() + VALUE_BYTES)) as u64;
    assert!(bytes > payload, "{bytes} bytes");
    assert_at_most("2,000 keys in batches", bytes, payload * 3 / 2);
}

#[derive(Debug, Clone, Copy)]
enum Interruption {
    KillReceiver,
    KillSender,
    /// The sender stays down until the next interruption.
    StopSender,
}

#[test]
#[ignore = "needs root for network namespaces"]
fn first_copy_that_is_interrupted_ten_times_costs_at_most_a_third_more() {
    use Interruption::{KillReceiver, KillSender, StopSender};
    let lan = Lan::new();
    let mut members: [Machine; 3] = lan.fleet();
    members[0].import(keys("/large", 0..500), 20_000);
    members[0].import(keys("/small", 0..KEYS), VALUE_BYTES);
    age(&members);
    let join = |site: &str| {
        let mut replica = lan.machine();
        lan.limit(&replica, "10mbit");
        replica.join(&members[0], &format!("--replica default --site {site}"));
        replica
    };

    let undisturbed = join("first");
    undisturbed.wait_equal(&members[0]);
    let whole = undisturbed.bytes();
    println!("uninterrupted first copy: {whole} bytes");
    drop(undisturbed);

    let mut replica = join("second");
    let interruptions = [KillReceiver, KillSender, StopSender].into_iter().cycle();
    for (number, interruption) in (1..=10).zip(interruptions) {
        let before = members.each_ref().map(Machine::bytes_sent);
        let start = Instant::now();
        while replica.bytes() < whole * number / 12 {
            assert!(start.elapsed() < TIMEOUT, "stalled before {number}");
            std::thread::sleep(FAST_POLL);
        }
        let running = (0..3).filter(|at| members[*at].node.is_running());
        let sender = running.max_by_key(|at| members[*at].bytes_sent() - before[*at]);
        let sender = sender.unwrap();
        match interruption {
            KillReceiver => replica.node.kill(),
            KillSender => members[sender].node.kill(),
            StopSender => members[sender].node.stop(),
        }
        if !matches!(interruption, StopSender) {
            for machine in members.iter_mut().chain([&mut replica]) {
                if !machine.node.is_running() {
                    machine.start("up");
                }
            }
        }
    }
    replica.wait_equal(&members[0]);
    assert_at_most("interrupted first copy", replica.bytes(), whole * 13 / 10);
}

#[test]
#[ignore = "needs root for network namespaces"]
fn move_to_a_new_group_costs_under_one_percent_of_the_database() {
    const COUNT: usize = 10_000;
    const BYTES: usize = 10_000;
    let lan = Lan::new();
    let mut limits = Limits::default();
    let [first, second] = [(); 2].map(|()| {
        let mut peer = lan.machine();
        peer.start("peer");
        peer
    });
    second.run(&format!("subscribe {} --merge", first.run("share default")));
    first.import(keys("/k", 0..COUNT), BYTES);
    second.wait_equal(&first);
    for (flag, own_keys) in [("", 0), ("--merge", 10), ("--set-aside", 10)] {
        let before = second.bytes_when_idle();
        let ticket = first.run("share default --new-group");
        first.import(keys("/k", (0..COUNT).step_by(COUNT / 10)), BYTES);
        first.discard_history();
        if own_keys > 0 {
            second.import(keys("/own", 0..own_keys), BYTES);
        }
        second.run(&format!(
            "subscribe {ticket} --leave-group {flag} --timeout 2m"
        ));
        second.wait_equal(&first);
        let bytes = second.bytes_when_idle() - before;
        limits.measure(
            &format!("a move {flag}"),
            bytes,
            (COUNT * BYTES / 100) as u64,
        );
    }
    limits.check();
}
