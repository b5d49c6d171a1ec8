//! One run of a test: builds the cluster, executes the test, and catches how it ends.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use crdt::{DatabaseId, DatabaseName};
use hoarder_proto::controller::Options;
use hoarder_proto::internal::Grant;
use hoarder_proto::replicas::ReplicaGrant;
use kvdb_proto::expiry::CleanupOptions;

use super::cluster::Shared;
use super::executor::{Executor, Halt};
use super::faults::{Strike, arm, inject};
use super::history::{History, MAX_WHOLE_BYTES, Recorder, seconds};
use super::{Cluster, Result, Simulation};
use crate::random::Random;
use crate::scenario::{Faults, FleetSpec, Scenario, Upkeep, Workload};
use crate::time::Time;
use crate::tool::pool::guarded;
use crate::trace::TraceHash;
use crate::world::World;

/// A node's default for `expiry_grace_seconds`.
const EXPIRY_GRACE: Duration = Duration::from_secs(60);

const FOREIGN: &str = "the application waits for something that the simulation does not control, such as a tokio timer, real I/O or \
    another thread, or its tasks wait for each other; use the node's `sleep`, `timeout` and `spawn`";

/// Why a run failed.
#[derive(Debug, Clone)]
pub(super) struct Cause {
    /// Equal for two runs that fail in the same way: the place of a panic, the wording of an error, or else the class of the failure.
    pub(super) identity: String,
    pub(super) message: String,
}

pub(super) struct Run {
    pub(super) cause: Option<Cause>,
    pub(super) history: History,
    pub(super) trace: TraceHash,
    /// The positions of the faults that had no effect.
    pub(super) unused: BTreeSet<usize>,
}

thread_local! {
    /// During a run, whether its panics are kept from the previous hook.
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
    static PANICKED_AT: Cell<Option<String>> = const { Cell::new(None) };
}

/// Shrinking repeats a panic many times, and the default hook would print each.
fn install_panic_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            _ = PANICKED_AT
                .try_with(|location| location.set(info.location().map(ToString::to_string)));
            if !IS_QUIET.get() {
                previous(info);
            }
        }));
    });
}

/// A cluster with a real node's defaults, and without the simulator's own clients and faults.
fn scenario(simulation: &Simulation) -> Scenario {
    let ms = |duration: Duration| Time::from_duration(duration).0 / 1_000;
    let cleanup = CleanupOptions::new(EXPIRY_GRACE);
    let claims = Options::default().claims;
    Scenario {
        nodes: simulation.size(),
        script: "defaults".to_owned(),
        workload: Workload {
            clients: 0,
            ..Workload::default()
        },
        faults: Faults {
            gap_ms: 0,
            ..Faults::default()
        },
        upkeep: Upkeep {
            interval_ms: ms(cleanup.interval),
            grace_ms: ms(cleanup.grace),
            retention_ms: ms(cleanup.retention),
            keep_requests: cleanup.max_requests,
        },
        fleet: FleetSpec {
            members: simulation.members,
            databases: 1,
            clients: 0,
            start_ms: 1_000,
            quiet_ms: ms(claims.quiet_time),
            grace_ms: ms(claims.dead_claim_grace),
            ..FleetSpec::default()
        },
        ..Scenario::default()
    }
}

fn cluster(simulation: &Simulation, seed: u64) -> Cluster {
    let name = match simulation.members {
        0 => "database-0",
        _ => "fleet-0",
    };
    #[expect(clippy::expect_used, reason = "the names that a world uses")]
    let name = DatabaseName::parse(name).expect("a valid name");
    let database = DatabaseId::of(&name, 0);
    let history = Rc::default();
    let recorder = Box::new(Recorder(Rc::clone(&history), database));
    let mut world = World::new(&scenario(simulation), seed, vec![recorder]);
    let size = simulation.size();
    world.host_application(size - simulation.replicas..size);
    let mut streams = Random::new(seed ^ u64::from_be_bytes(*b"the app."));
    Cluster(Rc::new(Shared {
        executor: Executor::new(world),
        history,
        traps: RefCell::default(),
        cuts: RefCell::default(),
        name,
        database,
        writable: simulation
            .limits_replicas()
            .then(|| simulation.writable.iter().cloned().collect()),
        randoms: (0..size).map(|_| RefCell::new(streams.split())).collect(),
    }))
}

fn grant(simulation: &Simulation, name: &DatabaseName) -> Grant {
    let mut grant = Grant::from(ReplicaGrant {
        databases: [name.clone()].into(),
        read_only: false,
    });
    let entry = |prefix: &crdt::Prefix| (name.clone(), prefix.clone());
    grant.writable = simulation.writable.iter().map(entry).collect();
    grant.add_only = simulation.add_only.iter().map(entry).collect();
    grant
}

impl Run {
    pub(super) fn of(
        simulation: &Simulation,
        seed: u64,
        strikes: Vec<Strike>,
        test: &impl AsyncFn(Cluster) -> Result,
        is_quiet: bool,
    ) -> Self {
        let cluster = cluster(simulation, seed);
        let executor = &cluster.0.executor;
        let history = &cluster.0.history;
        if simulation.selected().is_some() {
            history.borrow_mut().whole_bytes = MAX_WHOLE_BYTES;
        }
        let main = async {
            cluster.form(&grant(simulation, &cluster.0.name)).await?;
            history.borrow_mut().start = Some(executor.now());
            (executor.time_limit).set(executor.now() + simulation.time_limit);
            cluster
                .0
                .traps
                .replace(arm(&strikes, executor.now(), simulation.fault_time));
            let target = cluster.clone();
            executor.spawn(async move {
                inject(&target, &strikes).await;
                Ok(())
            });
            test(cluster.clone()).await
        };
        install_panic_hook();
        let was_quiet = IS_QUIET.replace(is_quiet);
        let ended = guarded(|| executor.run(main));
        IS_QUIET.set(was_quiet);
        executor.clear();
        let cause = match ended {
            Ok(ended) => ended.err().map(|halt| halted(halt, simulation.time_limit)),
            Err(message) => Some(panicked(&message, executor.current.get())),
        };
        Self {
            cause,
            history: history.take(),
            trace: executor.world(|it| it.trace()),
            unused: cluster.0.traps.borrow().unused(),
        }
    }

    /// The first difference from a replay of the same run.
    pub(super) fn difference(&self, replay: &Self) -> Option<String> {
        let first = &self.history.lines;
        let second = &replay.history.lines;
        let differs = |at: &usize| first.get(*at) != second.get(*at);
        if let Some(at) = (0..first.len().max(second.len())).find(differs) {
            let show = |line: Option<&_>| line.map_or("  the end".to_owned(), ToString::to_string);
            let first = show(first.get(at));
            let second = show(second.get(at));
            return Some(format!(
                "one run has\n{first}\nwhere the other has\n{second}"
            ));
        }
        if self.identity() != replay.identity() {
            return Some("the runs make the same calls, but end differently".to_owned());
        }
        (self.trace != replay.trace).then(|| "the runs write different values".to_owned())
    }

    pub(super) fn identity(&self) -> Option<&str> {
        self.cause.as_ref().map(|it| it.identity.as_str())
    }
}

/// The plain words of a message. Its numbers, keys and quoted values change as faults are removed.
fn wording(message: &str) -> BTreeSet<&str> {
    let words = message
        .split('"')
        .step_by(2)
        .flat_map(str::split_whitespace);
    let words = words.map(|it| it.trim_end_matches([',', '.', ':', ';']));
    words
        .filter(|word| !word.is_empty() && word.chars().all(char::is_alphabetic))
        .collect()
}

fn halted(halt: Halt, limit: Time) -> Cause {
    let identity = match &halt {
        Halt::Error(message) => format!("{:?}", wording(message)),
        other => format!("{:?}", std::mem::discriminant(other)),
    };
    let message = match halt {
        Halt::Error(message) => message,
        Halt::Foreign => FOREIGN.to_owned(),
        Halt::Spinning => "a task keeps yielding without time passing; let it `sleep`".to_owned(),
        Halt::TimeLimit => format!(
            "the test did not finish within {} s of virtual time; it may loop, wait for a node that is down or a change that never \
             comes, or await something outside the simulation. If it only needs longer, raise `Simulation::time_limit`",
            seconds(limit)
        ),
        Halt::Violation(what) => format!("a bug in kvdb or its simulator: {what}"),
    };
    Cause { identity, message }
}

fn panicked(message: &str, node: Option<usize>) -> Cause {
    let identity = PANICKED_AT.take().unwrap_or_default();
    let node = node.map_or(String::new(), |id| format!("on n{id}: "));
    let mut message = format!("{node}panicked at {identity}: {message}");
    if message.contains("no reactor running") {
        message = format!("{message}\n{FOREIGN}");
    }
    Cause { identity, message }
}
