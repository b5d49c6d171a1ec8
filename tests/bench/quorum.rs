//! The cost of the third holder: N = 3, W = 2 against N = W = 2, as two databases in one fleet of three processes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use harness::{Fleet, program, wait_for};
use kvdb_client::{Database, ReadOptions, WriteOptions};
use tests::{database_client, default_fleet};

use crate::bare::per_second;
use crate::ours::typed_key;
use crate::report::{Bound, Report, median};
use crate::rows::{Scale, value};

/// How long one database is measured before it is the other's turn.
const TURN: Duration = Duration::from_millis(500);
const CALLERS: usize = 64;

/// One database, called through its first holder so that no call is forwarded.
struct Side {
    clients: Vec<Database>,
    puts: AtomicUsize,
    gets: AtomicUsize,
}

type Call = fn(&Side, &Database);

impl Side {
    fn create(fleet: &Fleet, name: &str, holders: u8) -> Self {
        fleet.create(
            name,
            &format!(r#"{{"holders":{holders},"durability":"require(2)"}}"#),
        );
        let holder = fleet.wait_converged(name)[0];
        let clients: Vec<Database> = (0..CALLERS)
            .map(|_| database_client(&fleet[holder], name))
            .collect();
        for client in &clients {
            wait_for("a warm-up call", || {
                client.put(&typed_key(0), &value(0), &WriteOptions::default())
            });
        }
        Self {
            clients,
            puts: AtomicUsize::new(1),
            gets: AtomicUsize::new(0),
        }
    }

    fn put(&self, client: &Database) {
        let row = self.puts.fetch_add(1, Ordering::Relaxed);
        client
            .put(&typed_key(row), &value(row), &WriteOptions::default())
            .expect("the put is confirmed");
    }

    fn get(&self, client: &Database) {
        let row = self.gets.fetch_add(1, Ordering::Relaxed) % self.puts.load(Ordering::Relaxed);
        let found = client
            .get(&typed_key(row), &ReadOptions::default())
            .expect("the get succeeds");
        assert!(found.is_some(), "a read missed a confirmed write");
    }

    /// Calls back to back for one turn; returns each call's latency in milliseconds.
    fn run(&self, call: Call, client: &Database, start: Instant) -> Vec<f64> {
        let mut latencies = Vec::new();
        while start.elapsed() < TURN {
            let sent = Instant::now();
            call(self, client);
            latencies.push(sent.elapsed().as_secs_f64() * 1e3);
        }
        latencies
    }

    fn latency(&self, call: Call) -> f64 {
        median(self.run(
            call,
            self.clients.first().expect("a client"),
            Instant::now(),
        ))
    }

    fn throughput(&self, call: Call) -> f64 {
        let start = Instant::now();
        let calls = std::thread::scope(|scope| {
            let callers: Vec<_> = self
                .clients
                .iter()
                .map(|client| scope.spawn(move || self.run(call, client, start)))
                .collect();
            callers
                .into_iter()
                .map(|caller| caller.join().expect("the caller finishes").len())
                .sum()
        });
        per_second(calls, start)
    }
}

/// Each ratio is N = 3 divided by N = 2: the latency of one caller, and the throughput of 64.
pub(crate) fn cost(scale: &Scale, report: &mut Report) {
    let fleet = default_fleet(&program(), 3);
    let three = Side::create(&fleet, "three", 3);
    let two = Side::create(&fleet, "two", 2);
    let mut compare = |name: &str, unit, measure: fn(&Side) -> f64| {
        let (threes, twos): (Vec<f64>, Vec<f64>) = (0..scale.rounds)
            .map(|_| (measure(&three), measure(&two)))
            .unzip();
        let ratios = threes
            .iter()
            .zip(&twos)
            .map(|(three, two)| three / two)
            .collect();
        report.add(
            format!("quorum.{name}"),
            median(ratios),
            "ratio",
            Bound::None,
        );
        report.add(
            format!("quorum.{name}.n3"),
            median(threes),
            unit,
            Bound::None,
        );
        report.add(format!("quorum.{name}.n2"), median(twos), unit, Bound::None);
    };
    compare("put-latency", "ms p50", |side| side.latency(Side::put));
    compare("get-latency", "ms p50", |side| side.latency(Side::get));
    compare("put-throughput", "per s", |side| side.throughput(Side::put));
    compare("get-throughput", "per s", |side| side.throughput(Side::get));
}
