//! The cost of past writers: a database that was restarted 300,000 times against 1,000 times.

use std::time::{Duration, Instant};

use harness::{Fleet, Node, cpu_seconds, program, resident, wait_for};
use kvdb_client::WriteOptions;
use tests::{add_past_writers, database_client, default_fleet};

use crate::bare::per_second;
use crate::child::{Remote, SMALL};
use crate::ours::typed_key;
use crate::report::{Bound, Report, median};
use crate::rows::{Scale, temp, value};

const DATABASE: &str = "bench";
/// How long one fleet is measured before it is the other's turn.
const TURN: Duration = Duration::from_secs(2);

pub(crate) fn cost(scale: &Scale, report: &mut Report) {
    let counts = if scale.quick {
        [10, 200]
    } else {
        [1_000, 300_000]
    };
    let mut pairs = counts.map(|writers| Pair::start(writers, report));
    compare("put", counts, scale, report, || {
        pairs
            .each_mut()
            .map(|pair| pair.puts_per_second(scale.synced_puts))
    });
    let before = pairs.each_ref().map(Pair::cpu_seconds);
    std::thread::sleep(scale.idle);
    for ((pair, before), writers) in pairs.into_iter().zip(before).zip(counts) {
        let percent = 100.0 * (pair.cpu_seconds() - before) / scale.idle.as_secs_f64();
        report.add(
            format!("writers.idle.{writers}"),
            percent,
            "% CPU",
            Bound::None,
        );
        pair.first.close();
        pair.second.close();
    }
    let fleets = counts.map(start_fleet);
    compare("confirmed-put", counts, scale, report, || {
        fleets.each_ref().map(confirmed_per_second)
    });
}

fn compare(
    name: &str,
    counts: [u64; 2],
    scale: &Scale,
    report: &mut Report,
    mut round: impl FnMut() -> [f64; 2],
) {
    let (few, many): (Vec<f64>, Vec<f64>) = (0..scale.rounds)
        .map(|_| <(f64, f64)>::from(round()))
        .unzip();
    let ratios = many
        .iter()
        .zip(&few)
        .map(|(many, few)| many / few)
        .collect();
    report.add(
        format!("writers.{name}"),
        median(ratios),
        "ratio",
        Bound::AtLeast(0.9),
    );
    for (writers, rates) in counts.into_iter().zip([few, many]) {
        report.add(
            format!("writers.{name}.{writers}"),
            median(rates),
            "per s",
            Bound::None,
        );
    }
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let start = Instant::now();
    (work(), start.elapsed().as_secs_f64())
}

/// Two connected standalone nodes.
struct Pair {
    first: Remote,
    second: Remote,
    _dirs: [tempfile::TempDir; 2],
}

impl Pair {
    /// Lets the second node join by snapshot, restart and catch up with one write.
    fn start(writers: u64, report: &mut Report) -> Self {
        let dirs = [temp(), temp()];
        let last = add_past_writers(dirs[0].path(), DATABASE, writers);
        let [mut first, mut second] = dirs.each_ref().map(|dir| Remote::start(dir.path(), SMALL));
        first.call("forget");
        let dial = format!("dial {}", first.address);
        let catch_up = |node: &mut Remote, dot: &str| {
            timed(|| [node.call(&dial), node.call(&format!("wait {dot}"))]).1
        };
        let join = catch_up(&mut second, &last.to_string());
        second.close();
        let missed = first.call("load 1 1");
        let (mut second, open) = timed(|| Remote::start(dirs[1].path(), SMALL));
        let handshake = catch_up(&mut second, &missed);
        let memory =
            f64::from(u32::try_from(resident(second.id()) >> 20).expect("a plausible size"));
        for (name, figure, unit) in [
            ("join", join, "s"),
            ("open", open, "s"),
            ("handshake", handshake, "s"),
            ("memory", memory, "MiB"),
        ] {
            report.add(
                format!("writers.{name}.{writers}"),
                figure,
                unit,
                Bound::None,
            );
        }
        Self {
            first,
            second,
            _dirs: dirs,
        }
    }

    /// Buffered puts by one caller, until the other node has them too.
    fn puts_per_second(&mut self, puts: usize) -> f64 {
        let start = Instant::now();
        let last = self.first.call(&format!("load {puts} 1"));
        self.second.call(&format!("wait {last}"));
        per_second(puts, start)
    }

    fn cpu_seconds(&self) -> f64 {
        cpu_seconds(self.first.id()) + cpu_seconds(self.second.id())
    }
}

fn start_fleet(writers: u64) -> Fleet {
    let mut fleet = default_fleet(&program(), 3);
    fleet.create(DATABASE, "{}");
    fleet.wait_converged(DATABASE);
    fleet.nodes.iter_mut().for_each(Node::stop);
    add_past_writers(&fleet[0].path("data"), DATABASE, writers);
    fleet.start();
    fleet.wait_converged(DATABASE);
    fleet
}

fn confirmed_per_second(fleet: &Fleet) -> f64 {
    let client = database_client(&fleet[0], DATABASE);
    let put = |row| client.put(&typed_key(row), &value(row), &WriteOptions::default());
    wait_for("a warm-up call", || put(0));
    let start = Instant::now();
    let mut puts = 0;
    while start.elapsed() < TURN {
        put(puts).expect("the put is confirmed");
        puts += 1;
    }
    per_second(puts, start)
}
