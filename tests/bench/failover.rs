//! Availability on real processes with default settings: pauses when the first holder fails, and the time to start a fleet.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use harness::{Fleet, Node, program, strings, wait_for};
use kvdb_client::{
    ClientError, Condition, Database, Key, Op, ReadOptions, WriteOptions, new_request,
};
use tests::{database_client, default_fleet};

use crate::ours::typed_key;
use crate::report::{Bound, Report, median};
use crate::rows::{Scale, value};

const DATABASE: &str = "bench";
const FLEET_SIZES: [usize; 2] = [3, 5];
/// Idle time between two calls of a client, and therefore the shortest pause that can be reported.
const CALL_INTERVAL: Duration = Duration::from_millis(10);
/// How long clients run before the fault, so that it hits calls in flight.
const LEAD_TIME: Duration = Duration::from_millis(500);
const LOAD_BATCH_KEYS: usize = 2_000;
const LOAD_CLIENTS: usize = 4;

#[derive(Clone, Copy)]
enum Fault {
    /// The control: pauses that the machine and the clients cause by themselves.
    None,
    Kill,
    Freeze,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::None => "healthy",
            Self::Kill => "kill",
            Self::Freeze => "freeze",
        }
    }

    fn target_seconds(self, call: Call) -> Bound {
        match (self, call) {
            (Self::Kill, Call::Write | Call::Read) => Bound::AtMost(0.3),
            (Self::Kill, Call::Conditional) => Bound::AtMost(2.0),
            (Self::Freeze, Call::Write | Call::Read) => Bound::AtMost(1.0),
            (Self::Freeze, Call::Conditional) | (Self::None, _) => Bound::None,
        }
    }
}

#[derive(Clone, Copy)]
enum Call {
    Write,
    Read,
    Conditional,
}

impl Call {
    const ALL: [Self; 3] = [Self::Write, Self::Read, Self::Conditional];

    fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Conditional => "conditional",
        }
    }

    fn send(self, database: &Database) -> Result<(), ClientError> {
        if let Self::Read = self {
            let found = database.get(&typed_key(0), &ReadOptions::default())?;
            assert!(
                found.is_some_and(|found| found.bytes == value(0)),
                "a read missed a confirmed write"
            );
        } else {
            let key = Key::parse(&format!("/probe/{}", new_request())).expect("a valid key");
            let condition = matches!(self, Self::Conditional).then_some(Condition::IfAbsent);
            let written = database.put(
                &key,
                &value(0),
                &WriteOptions {
                    condition,
                    ..WriteOptions::default()
                },
            )?;
            assert_eq!(
                written.confirmed,
                Some(true),
                "a default write succeeded without confirmation"
            );
        }
        Ok(())
    }

    /// The longest time between two successes, in seconds. A pause that outlasts `end` is measured in full.
    fn longest_pause(self, database: &Database, end: Instant) -> f64 {
        let mut last = Instant::now();
        let mut longest = Duration::ZERO;
        while last < end {
            std::thread::sleep(CALL_INTERVAL);
            wait_for(&format!("a {} call", self.name()), || self.send(database));
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
        longest.as_secs_f64()
    }
}

/// The database holds only the key that the readers ask for.
pub(crate) fn empty(scale: &Scale, report: &mut Report) {
    failover("failover", 1, scale, report);
}

pub(crate) fn large(scale: &Scale, report: &mut Report) {
    failover("failover-2m", scale.failover_keys, scale, report);
}

fn failover(row: &str, keys: usize, scale: &Scale, report: &mut Report) {
    for size in FLEET_SIZES {
        let name = format!("{row}.{size}");
        let mut fleet = default_fleet(&program(), size);
        fleet.create(DATABASE, "{}");
        load(&fleet, keys);
        report.add(
            format!("{name}.holders"),
            fleet
                .placement(0, DATABASE)
                .and_then(|view| view["holders"].as_f64())
                .expect("a placement"),
            "",
            Bound::AtLeast(3.0),
        );
        measure(
            &name,
            &mut fleet,
            Fault::None,
            scale.failover_window / 4,
            report,
        );
        measure(
            &name,
            &mut fleet,
            Fault::Kill,
            scale.failover_window,
            report,
        );
        // Members prefer the holder that responded last. A restart points them at the first holder again and keeps the data.
        fleet.nodes.iter_mut().for_each(Node::kill);
        fleet.start();
        measure(
            &name,
            &mut fleet,
            Fault::Freeze,
            scale.failover_window,
            report,
        );
    }
}

fn load(fleet: &Fleet, keys: usize) {
    let holder = fleet.wait_converged(DATABASE)[0];
    let next = AtomicUsize::new(0);
    let client = || {
        let database = database_client(&fleet[holder], DATABASE);
        let batches = std::iter::repeat_with(|| next.fetch_add(LOAD_BATCH_KEYS, Ordering::Relaxed));
        for first in batches.take_while(|first| *first < keys) {
            let rows = first..keys.min(first + LOAD_BATCH_KEYS);
            let ops: Vec<Op> = rows
                .map(|row| Op::Put(typed_key(row), value(row).to_vec()))
                .collect();
            let options = WriteOptions {
                request: Some(new_request()),
                ..WriteOptions::default()
            };
            wait_for("a batch", || database.batch(&ops, &options));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..LOAD_CLIENTS {
            scope.spawn(client);
        }
    });
}

/// Runs one client for each kind of call and each surviving member, and reports the worst member.
fn measure(name: &str, fleet: &mut Fleet, fault: Fault, window: Duration, report: &mut Report) {
    let victim = fleet.wait_converged(DATABASE)[0];
    let clients = Call::ALL.map(|call| {
        let survivors = fleet.members().filter(|member| *member != victim);
        let databases: Vec<Database> = survivors
            .map(|member| database_client(&fleet[member], DATABASE))
            .collect();
        for database in &databases {
            wait_for("a warm-up call", || call.send(database));
        }
        (call, databases)
    });
    let end = Instant::now() + LEAD_TIME + window;
    let running = clients.map(|(call, databases)| {
        let spawn = |database| std::thread::spawn(move || call.longest_pause(&database, end));
        (call, databases.into_iter().map(spawn).collect::<Vec<_>>())
    });
    std::thread::sleep(LEAD_TIME);
    match fault {
        Fault::None => {}
        Fault::Kill => fleet[victim].kill(),
        Fault::Freeze => fleet[victim].freeze(),
    }
    for (call, threads) in running {
        let name = format!("{name}.{}.{}", fault.name(), call.name());
        let pauses: Vec<f64> = threads
            .into_iter()
            .map(|thread| thread.join().expect("the client finishes"))
            .collect();
        eprintln!("  {name} by member: {pauses:.3?} s");
        report.add(
            name,
            pauses.into_iter().fold(0.0, f64::max),
            "s pause",
            fault.target_seconds(call),
        );
    }
}

/// The time from `kvdb up` on empty directories to a write that the last joiner confirms once there are three ready holders.
pub(crate) fn first_write(scale: &Scale, report: &mut Report) {
    for size in FLEET_SIZES {
        let round = |_| {
            let start = Instant::now();
            let fleet = Fleet::invited(program(), size);
            wait_for("three ready holders", || {
                let view = fleet.placement(size - 1, "default");
                view.filter(|view| view["holders"] == 3 && strings(&view["ready"]).len() >= 3)
            });
            wait_for("the first write", || {
                Call::Write.send(&database_client(&fleet[size - 1], "default"))
            });
            start.elapsed().as_secs_f64()
        };
        let times: Vec<f64> = (0..scale.rounds).map(round).collect();
        eprintln!("  first-write.{size} by round: {times:.3?} s");
        report.add(
            format!("first-write.{size}"),
            median(times),
            "s",
            Bound::AtMost(3.0),
        );
    }
}
