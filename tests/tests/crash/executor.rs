//! A slow disk stalls nobody but those who wait for it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::ask;
use super::injection::{Disk, Field};
use crate::cluster::{Node, wait_equal};

/// Asks again and again until told to stop; the time of each answer, ascending.
fn ask_often(http: u16, path: &str, stop: &AtomicBool) -> Vec<Duration> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        assert!(
            ask(http, "GET", path, b"").is_some(),
            "{path} was not answered"
        );
        times.push(start.elapsed());
        std::thread::sleep(Duration::from_millis(20));
    }
    times.sort();
    times
}

/// Asks now and then how long the way to the peer takes and back, in milliseconds, until told to stop; each new answer once.
fn round_trips(http: u16, stop: &AtomicBool) -> Vec<f64> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let (_, body) = ask(http, "GET", "/v1/peers", b"").expect("the peers");
        let peers: Value = serde_json::from_str(&body).unwrap();
        let time = peers["peers"][0]["round_trip_ms"].as_f64();
        times.extend(time.filter(|time| times.last() != Some(time)));
        std::thread::sleep(Duration::from_secs(1));
    }
    times
}

fn disconnections(node: &Node) -> u64 {
    let (_, body) = node.get("/v1/status").unwrap();
    let status: Value = serde_json::from_str(&body).unwrap();
    status["network"]["disconnections"].as_u64().unwrap_or(0)
}

/// What clients saw.
pub(crate) struct Busy {
    /// For each path the times of its answers, ascending.
    pub(crate) times: Vec<(&'static str, Vec<Duration>)>,
    /// How long it took from one node to the other and back, in milliseconds.
    pub(crate) round_trips: Vec<f64>,
}

/// Asks for health while a node with a disk of 5 MB a second lists all of so many keys, is written to, and another node with such
/// a disk catches up with it.
pub(crate) fn busy(keys: usize) -> Busy {
    let (mut node, mut late) = (Node::new(), Node::new());
    let (disk, other) = (Disk::under(&mut node), Disk::under(&mut late));
    node.start(&[]);
    assert!(node.import("/k", 0, keys));
    node.kill();
    // Nothing is cached any more.
    node.start(&[]);
    for disk in [&disk, &other] {
        disk.set(Field::Rate, 5 << 20);
    }
    late.spawn(&[node.peer]);
    late.wait_up();
    let busy = meanwhile(&node, &late, keys);
    disk.heal();
    other.heal();
    wait_equal(&[&node, &late], |all| all > keys as u64);
    let [[_, _, read, _], [written, synced, ..]] = [disk.calls(), other.calls()];
    assert!(
        read > 0 && written > 0 && synced > 0,
        "the slow disks were not in use"
    );
    assert_eq!(
        (disconnections(&node), disconnections(&late)),
        (0, 0),
        "a peer was dropped"
    );
    busy
}

fn meanwhile(node: &Node, late: &Node, keys: usize) -> Busy {
    let stop = AtomicBool::new(false);
    let stop = &stop;
    std::thread::scope(|scope| {
        let paths = ["/healthz", "/readyz", "/v1/status"];
        let all = [node.http, late.http]
            .into_iter()
            .flat_map(|http| paths.map(|path| (http, path)));
        let askers: Vec<_> = all
            .map(|(http, path)| (path, scope.spawn(move || ask_often(http, path, stop))))
            .collect();
        let pings = [node.http, late.http].map(|http| scope.spawn(move || round_trips(http, stop)));
        let listing = scope.spawn(move || {
            ask(
                node.http,
                "GET",
                &format!("/v1/databases/demo/list?limit={keys}"),
                b"",
            )
        });
        let writers: Vec<_> = (0..4)
            .map(|writer| scope.spawn(move || write(node.http, writer, stop)))
            .collect();
        let listed = listing.join().unwrap();
        wait_equal_for(node, late, keys as u64);
        stop.store(true, Ordering::Relaxed);
        let written: u32 = writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .sum();
        println!("{written} puts meanwhile");
        assert!(written > 0);
        assert!(
            listed.is_some_and(|(status, body)| status == 200 && body.contains("\"end\"")),
            "the listing is not whole"
        );
        Busy {
            times: askers
                .into_iter()
                .map(|(path, asker)| (path, asker.join().unwrap()))
                .collect(),
            round_trips: pings
                .into_iter()
                .flat_map(|ping| ping.join().unwrap())
                .collect(),
        }
    })
}

fn write(http: u16, writer: u32, stop: &AtomicBool) -> u32 {
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            return n;
        }
        let kind = if writer.is_multiple_of(2) {
            "sync"
        } else {
            "buffered"
        };
        let path = format!(
            "{}?durability={kind}",
            super::at(&format!("/w/{writer}/{n}"))
        );
        assert_eq!(ask(http, "PUT", &path, &[b'v'; 4_000]).unwrap().0, 200);
    }
    0
}

/// How long the answers take is measured by the row `health-busy` of the benchmark; here each must come, and nobody be dropped.
#[test]
#[ignore = "needs Linux for fault injection"]
fn s12_health_answers_and_no_peer_is_dropped_while_a_slow_disk_is_busy() {
    let Busy { times, round_trips } = busy(60_000);
    for (path, times) in times {
        let at = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
        println!(
            "{path}: {} answers, median {:?}, p99 {:?}, worst {:?}",
            times.len(),
            at(50),
            at(99),
            at(100)
        );
    }
    println!("from peer to peer and back, in ms: {round_trips:?}");
}

/// Waits until the late one has caught up with what was there at its start.
fn wait_equal_for(node: &Node, late: &Node, least: u64) {
    // At 5 MB a second.
    let end = Instant::now() + crate::cluster::PATIENCE.max(Duration::from_millis(least));
    while late.state().is_none_or(|(keys, _)| keys < least) {
        assert!(
            Instant::now() < end,
            "{:?} of {:?}\n{}",
            late.state(),
            node.state(),
            late.log()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}
