//! A slow disk delays only the requests that need it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::disk::{Disk, Field};
use harness::http::Response;
use harness::{Node, StopAtEnd, wait_equal, wait_for};

/// Requests a path until stopped, and returns the sorted latencies.
fn probe(node: &Node, path: &str, stop: &AtomicBool) -> Vec<Duration> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        assert!(node.get(path).is_some(), "no response to {path}");
        times.push(start.elapsed());
        std::thread::sleep(Duration::from_millis(20));
    }
    times.sort();
    times
}

/// Samples the round-trip time to the peer, in milliseconds, until stopped.
fn round_trips(node: &Node, stop: &AtomicBool) -> Vec<f64> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let peers = node.json("/v1/peers").unwrap();
        let time = peers["peers"][0]["round_trip_ms"].as_f64();
        times.extend(time.filter(|time| times.last() != Some(time)));
        std::thread::sleep(Duration::from_secs(1));
    }
    times
}

/// What the clients measured.
pub(crate) struct Busy {
    /// The sorted latencies of each path.
    pub(crate) times: Vec<(&'static str, Vec<Duration>)>,
    /// Round-trip times between the nodes, in milliseconds.
    pub(crate) round_trips: Vec<f64>,
}

/// Probes two nodes with 5 MB/s disks while one is listed and written to and the other catches up.
pub(crate) fn busy(keys: usize) -> Busy {
    let mut node = Node::demo().keyed();
    let mut late = Node::demo().keyed();
    let disk = Disk::under(&mut node);
    let other = Disk::under(&mut late);
    node.start();
    node.import("/k", 0, keys);
    node.kill();
    // The restart empties the caches.
    node.start();
    for disk in [&disk, &other] {
        disk.set(Field::Rate, 5 << 20);
    }
    late.spawn_with(&[node.peer]);
    late.wait_up();
    let busy = run_load(&node, &late, keys);
    disk.heal();
    other.heal();
    wait_equal(&[&node, &late], |all| all > keys as u64);
    let [[_, _, read, _], [written, synced, ..]] = [disk.calls(), other.calls()];
    assert!(
        read > 0 && written > 0 && synced > 0,
        "the slow disks were not in use"
    );
    assert_eq!(
        (
            node.counter("disconnections"),
            late.counter("disconnections")
        ),
        (0, 0),
        "a peer was dropped"
    );
    // Shows that the counter works.
    late.kill();
    wait_for("a counted disconnection", || {
        node.counter("disconnections") > 0
    });
    busy
}

fn run_load(node: &Node, late: &Node, keys: usize) -> Busy {
    let stop = AtomicBool::new(false);
    let stop = &stop;
    std::thread::scope(|scope| {
        let stop_at_end = StopAtEnd(stop);
        let paths = ["/healthz", "/readyz", "/v1/status"];
        let all = [node, late]
            .into_iter()
            .flat_map(|node| paths.map(|path| (node, path)));
        let probes: Vec<_> = all
            .map(|(node, path)| (path, scope.spawn(move || probe(node, path, stop))))
            .collect();
        let pings = [node, late].map(|node| scope.spawn(move || round_trips(node, stop)));
        let listing =
            scope.spawn(move || node.get(&format!("/v1/databases/demo/list?limit={keys}")));
        let writers: Vec<_> = (0..4)
            .map(|writer| scope.spawn(move || write(node, writer, stop)))
            .collect();
        let listed = listing.join().unwrap();
        // The wait restarts with each part, since the disk takes only 5 MB a second.
        for least in (keys % 50_000..=keys).step_by(50_000) {
            wait_for("the new node to catch up", || {
                late.state().is_some_and(|(has, _)| has >= least as u64)
            });
        }
        drop(stop_at_end);
        let written: u32 = writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .sum();
        println!("{written} puts meanwhile");
        assert!(written > 0);
        assert!(
            listed
                .and_then(Response::ok)
                .unwrap()
                .text()
                .contains("\"end\""),
            "the listing is incomplete"
        );
        Busy {
            times: probes
                .into_iter()
                .map(|(path, probe)| (path, probe.join().unwrap()))
                .collect(),
            round_trips: pings
                .into_iter()
                .flat_map(|ping| ping.join().unwrap())
                .collect(),
        }
    })
}

fn write(node: &Node, writer: u32, stop: &AtomicBool) -> u32 {
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            return n;
        }
        let kind = if writer.is_multiple_of(2) {
            "sync"
        } else {
            "buffered"
        };
        let put = node.put(
            &format!("/w/{writer}/{n}"),
            [b'v'; 4_000],
            &format!("?durability={kind}"),
        );
        assert_eq!(put.unwrap().status, 200);
    }
    0
}

/// Checks only that every probe gets a response. The benchmark row `health-busy` bounds the
/// latency.
#[test]
#[ignore = "needs Linux for fault injection"]
fn slow_disk_blocks_no_health_check_and_drops_no_peer() {
    let Busy { times, round_trips } = busy(60_000);
    for (path, times) in times {
        let at = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
        println!(
            "{path}: {} responses, median {:?}, p99 {:?}, worst {:?}",
            times.len(),
            at(50),
            at(99),
            at(100)
        );
    }
    println!("round trips in ms: {round_trips:?}");
}
