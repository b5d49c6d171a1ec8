//! The cost of heartbeats over time: one node with many leases, and watchers that get no event.

use std::io::{BufRead as _, BufReader};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use harness::{Node, cpu_seconds, http};
use kvdb_client::{Database, Key, WriteOptions};
use tests::database_client;

use crate::report::{Bound, Report};
use crate::rows::Scale;

/// Longer than the run, so that the index entries of all past renewals still lie ahead.
const TTL: Duration = Duration::from_secs(3_600);
const CALLERS: usize = 64;
/// Each watcher watches the leases of one service.
const SERVICES: u32 = 10;
const WINDOWS: usize = 10;

struct Load {
    leases: u32,
    watchers: u32,
    /// Time between two renewals of a lease.
    period: Duration,
    periods_per_window: u32,
}

impl Load {
    /// Calls once per period for each lease, evenly spread.
    fn run(&self, clients: &[Database], periods: u32, call: fn(&Database, &Key)) {
        let start = Instant::now();
        let next = AtomicU32::new(0);
        scope(|scope| {
            for client in clients {
                let turns = std::iter::repeat_with(|| next.fetch_add(1, Relaxed));
                scope.spawn(move || {
                    for turn in turns.take_while(|turn| *turn < periods * self.leases) {
                        sleep((self.period * turn / self.leases).saturating_sub(start.elapsed()));
                        let key = format!("/{}/{}", turn % SERVICES, turn % self.leases);
                        call(client, &Key::parse(&key).expect("a key"));
                    }
                });
            }
        });
    }
}

fn acquire(client: &Database, key: &Key) {
    let options = WriteOptions {
        ttl: Some(TTL),
        ..WriteOptions::default()
    };
    client.put(key, b"owner", &options).expect("a put");
}

fn renew(client: &Database, key: &Key) {
    let touched = client.touch(key, Some(TTL), &WriteOptions::default());
    assert!(touched.expect("a touch").dot.is_some(), "{key} is lost");
}

/// The node's CPU time per renewal, in the first and the tenth minute.
pub(crate) fn renewals(scale: &Scale, report: &mut Report) {
    let load = if scale.quick {
        Load {
            leases: 200,
            watchers: 20,
            period: Duration::from_millis(200),
            periods_per_window: 1,
        }
    } else {
        Load {
            leases: 10_000,
            watchers: 500,
            period: Duration::from_secs(5),
            periods_per_window: 12,
        }
    };
    let mut node = Node::demo();
    node.start();
    let clients: Vec<_> = (0..CALLERS)
        .map(|_| database_client(&node, "demo"))
        .collect();
    load.run(&clients, 1, acquire);

    let open = |number| {
        let path = format!(
            "/v1/databases/demo/watch?from=list&prefix=/{}",
            number % SERVICES
        );
        http::stream(&node.url(), &path, "").expect("a connection")
    };
    let start = Instant::now();
    let watches: Vec<_> = (0..load.watchers).map(open).collect();
    scope(|scope| {
        for watch in &watches {
            let mut lines = BufReader::new(watch).lines().map_while(Result::ok);
            scope.spawn(move || assert!(lines.any(|it| it == "event: listed"), "a watch failed"));
        }
    });
    let listed = start.elapsed().as_secs_f64();

    let touches = f64::from(load.leases * load.periods_per_window);
    let [first, .., tenth] = [(); WINDOWS].map(|()| {
        let start = Instant::now();
        let before = cpu_seconds(node.pid());
        load.run(&clients, load.periods_per_window, renew);
        let cpu = (cpu_seconds(node.pid()) - before) * 1e6 / touches;
        (cpu, touches / start.elapsed().as_secs_f64())
    });
    report.add("leases", tenth.0 / first.0, "ratio", Bound::AtMost(1.5));
    for (name, (cpu, rate)) in [("first", first), ("tenth", tenth)] {
        report.add(format!("leases.{name}-minute"), cpu, "µs CPU", Bound::None);
        report.add(
            format!("leases.{name}-minute.rate"),
            rate,
            "1/s",
            Bound::None,
        );
    }
    report.add("leases.watches-listed", listed, "s", Bound::None);
}
