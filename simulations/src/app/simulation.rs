//! The settings of a test, and the search over its seeds: run, replay and shrink.

use std::time::Duration;

use crdt::Prefix;

use super::coverage::Coverage;
use super::faults::{self, Strike};
use super::report::Replay;
use super::run::Run;
use super::{Cluster, Failure, Fault, Result};
use crate::time::Time;
use crate::tool::shrink::shrink;

const MAX_NODES: usize = 24;
/// So many passing seeds run a second time, to check that the application is deterministic.
const REPLAYED_SEEDS: usize = 4;
/// The most runs that shrinking takes.
const MAX_SHRINK_RUNS: usize = 60;

/// A test's cluster, faults and seeds.
///
/// Two environment variables override the settings: `SIM_SEEDS` as [`Self::seeds`], and `SIM_SEED` as [`Self::replay`].
/// Invalid settings cause a panic.
#[derive(Debug, Clone)]
#[must_use = "nothing happens before `run`"]
pub struct Simulation {
    peers: usize,
    pub(super) members: usize,
    pub(super) replicas: usize,
    pub(super) writable: Vec<Prefix>,
    pub(super) add_only: Vec<Prefix>,
    faults: Vec<Fault>,
    pub(super) fault_time: Time,
    pub(super) time_limit: Time,
    seeds: u64,
    replay: Option<Replay>,
}

fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(what: &str, text: &str) -> T {
    (text.parse()).unwrap_or_else(|error| panic!("invalid {what} {text:?}: {error}"))
}

fn prefix_of(text: &str) -> Prefix {
    Prefix::parse(text).unwrap_or_else(|error| panic!("invalid prefix {text:?}: {error}"))
}

fn variable<T: std::str::FromStr<Err: std::fmt::Display>>(name: &str) -> Option<T> {
    Some(parsed(name, &std::env::var(name).ok()?))
}

impl Simulation {
    /// Standalone peers, each connected to all others.
    pub fn peers(count: usize) -> Self {
        Self {
            peers: count,
            members: 0,
            replicas: 0,
            writable: Vec::new(),
            add_only: Vec::new(),
            faults: Fault::ALL.into(),
            fault_time: Time::secs(30),
            time_limit: Time::secs(600),
            seeds: 20,
            replay: None,
        }
    }

    /// A fleet with default settings. With more than three members, some forward their calls.
    pub fn fleet(members: usize) -> Self {
        Self {
            members,
            ..Self::peers(0)
        }
    }

    /// Adds edge replicas to a fleet. They may write every key, unless [`Self::writable`] or [`Self::add_only`] limits them.
    pub fn replicas(self, replicas: usize) -> Self {
        Self { replicas, ..self }
    }

    /// Lets the edge replicas change the keys below a prefix.
    pub fn writable(mut self, prefix: &str) -> Self {
        self.writable.push(prefix_of(prefix));
        self
    }

    /// Lets the edge replicas create keys below a prefix.
    pub fn add_only(mut self, prefix: &str) -> Self {
        self.add_only.push(prefix_of(prefix));
        self
    }

    /// Sets the classes of random faults; all by default. A test that scripts its faults passes `&[]`.
    pub fn faults(self, faults: &[Fault]) -> Self {
        let faults = faults.to_vec();
        Self { faults, ..self }
    }

    /// Sets the virtual time from the start of the test until the last random fault has ended; 30 s by default. Only a pause
    /// that outlasts a lease can end later.
    pub fn fault_time(self, duration: Duration) -> Self {
        let fault_time = Time::from_duration(duration);
        Self { fault_time, ..self }
    }

    /// Sets the virtual time after which an unfinished test fails; 10 minutes by default. [`Cluster::settle`] does not count.
    pub fn time_limit(self, duration: Duration) -> Self {
        let time_limit = Time::from_duration(duration);
        Self { time_limit, ..self }
    }

    /// Sets the number of seeds, from 0; 20 by default.
    pub fn seeds(self, seeds: u64) -> Self {
        Self { seeds, ..self }
    }

    /// Selects one seed, such as `7`. With the list of faults from a [`Failure`], such as `7/0,3`, the test runs exactly once, and
    /// a failure shows all lines of its keys. Either form shows whole values.
    pub fn replay(self, seed: &str) -> Self {
        let replay = Some(parsed("seed", seed));
        Self { replay, ..self }
    }

    /// Calls the test with a new cluster for each seed, and panics with the report of the first failure. The cluster has formed by
    /// then, and its database is empty. The test must keep no state from one call to the next. If all seeds pass, one line
    /// on standard error counts the calls, errors and faults that the application met.
    #[track_caller]
    pub fn run(&self, test: impl AsyncFn(Cluster) -> Result) {
        if let Err(failure) = self.try_run(test) {
            panic!("{failure}");
        }
    }

    /// As [`Self::run`], but returns the failure.
    ///
    /// # Errors
    /// The test or one of its tasks has panicked, returned an error or not finished; or one seed gave two different runs.
    pub fn try_run(&self, test: impl AsyncFn(Cluster) -> Result) -> Result<(), Failure> {
        let seeds = variable("SIM_SEEDS").unwrap_or(self.seeds);
        self.validate(seeds);
        let seeds = match self.selected() {
            Some(replay) if replay.faults.is_some() => {
                let (strikes, drawn) = self.strikes(&replay);
                let run = Run::of(self, replay.seed, strikes.clone(), &test, false);
                if run.cause.is_none() {
                    run.history.coverage.print(1);
                }
                return Failure::of(&replay, &strikes, drawn, &run, usize::MAX).map_or(Ok(()), Err);
            }
            Some(replay) => replay.seed..=replay.seed,
            None => 0..=seeds - 1,
        };
        let mut passed = Vec::new();
        let mut coverage = Coverage::default();
        let count = seeds.end() - seeds.start() + 1;
        for seed in seeds {
            let whole = Replay { seed, faults: None };
            let run = self.run_once(&whole, &test);
            coverage.include(&run.history.coverage);
            if run.cause.is_some() {
                self.check_replay(&whole, &run, &test)?;
                return self.explain(whole, run, &test).map_or(Ok(()), Err);
            } else if passed.len() < REPLAYED_SEEDS {
                passed.push((whole, run));
            }
        }
        // Replaying last gives the real clock the most time to change.
        (passed.iter()).try_for_each(|(whole, run)| self.check_replay(whole, run, &test))?;
        coverage.print(count);
        Ok(())
    }

    pub(super) fn selected(&self) -> Option<Replay> {
        variable("SIM_SEED").or_else(|| self.replay.clone())
    }

    pub(super) fn size(&self) -> usize {
        self.peers + self.members + self.replicas
    }

    pub(super) fn limits_replicas(&self) -> bool {
        !self.writable.is_empty() || !self.add_only.is_empty()
    }

    fn validate(&self, seeds: u64) {
        let size = self.size();
        assert!(seeds > 0, "a simulation needs at least one seed");
        assert!(
            (1..=MAX_NODES).contains(&size),
            "a simulation has 1 to {MAX_NODES} nodes, not {size}"
        );
        assert!(
            self.replicas == 0 || self.members > 0,
            "edge replicas need a fleet; start with `Simulation::fleet`"
        );
        assert!(
            self.replicas > 0 || !self.limits_replicas(),
            "`writable` and `add_only` limit edge replicas; add some with `replicas`"
        );
    }

    /// The faults of a run, and how many its seed has drawn.
    fn strikes(&self, replay: &Replay) -> (Vec<Strike>, usize) {
        let all = faults::draw(replay.seed, self.size(), &self.faults, self.fault_time);
        let is_kept = |at: &usize| replay.faults.as_ref().is_none_or(|it| it.contains(at));
        let kept = all.iter().enumerate().filter(|(at, _)| is_kept(at));
        (kept.map(|(_, strike)| strike.clone()).collect(), all.len())
    }

    fn run_once(&self, replay: &Replay, test: &impl AsyncFn(Cluster) -> Result) -> Run {
        Run::of(self, replay.seed, self.strikes(replay).0, test, true)
    }

    fn check_replay(
        &self,
        replay: &Replay,
        run: &Run,
        test: &impl AsyncFn(Cluster) -> Result,
    ) -> Result<(), Failure> {
        let second = self.run_once(replay, test);
        let Some(difference) = run.difference(&second) else {
            return Ok(());
        };
        let cause = run.cause.as_ref().or(second.cause.as_ref());
        Err(Failure::nondeterministic(replay, &difference, cause))
    }

    /// Removes faults while the test still fails in the same way.
    fn explain(
        &self,
        Replay { seed, .. }: Replay,
        mut run: Run,
        test: &impl AsyncFn(Cluster) -> Result,
    ) -> Option<Failure> {
        let with = |faults: Option<Vec<usize>>| Replay { seed, faults };
        let drawn = self.strikes(&with(None)).1;
        let mut tries = MAX_SHRINK_RUNS;
        let used = (0..drawn).filter(|it| !run.unused.contains(it)).collect();
        let mut fails = |kept: &[usize]| {
            let smaller = self.run_once(&with(Some(kept.to_vec())), test);
            let is_same = smaller.identity() == run.identity();
            if is_same {
                run = smaller;
            }
            is_same
        };
        let kept = if drawn == 0 || fails(&[]) {
            Vec::new()
        } else {
            shrink(used, &mut tries, fails)
        };
        let replay = with(Some(kept));
        let strikes = self.strikes(&replay).0;
        Failure::of(&replay, &strikes, drawn, &run, Failure::SHOWN_LINES)
    }
}
