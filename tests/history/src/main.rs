//! Runs a fleet of `kvdb` processes under a seeded workload with faults, and checks what its clients saw. See
//! `docs/design/testing.md`.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a run fails by panicking"
)]

mod check;
mod contended;
mod draw;
mod failovers;
mod grants;
mod impatient;
mod leases;
mod linearizable;
mod mixed;
mod operator;
mod plan;
mod record;
mod redis;
mod run;
#[cfg(test)]
mod tests;
mod transactions;
#[cfg(test)]
mod upgrade;
mod workload;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::plan::{Feature, Plan};
use crate::record::{Call, History, seconds};

/// Violations that are printed and drawn, each for a different key.
const MAX_DRAWINGS: usize = 5;

/// Runs a fleet under a seeded workload with faults, and checks what its clients saw.
#[derive(Debug, Parser)]
struct Args {
    /// Selects the features, the faults and the clients' choices [default: random]
    #[arg(long, default_value_t = rand::random::<u32>().into(), hide_default_value = true)]
    seed: u64,
    /// Length of the schedule; joins, upgrades and recovery add to it
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Use these features and faults instead of the seed's
    #[arg(long, value_delimiter = ',')]
    features: Vec<Feature>,
    /// The binary to test [default: the kvdb beside this program]
    #[arg(long)]
    kvdb: Option<PathBuf>,
    /// Start the nodes with this binary of 0.5.0 or later, and upgrade them one at a time
    #[arg(long)]
    upgrade_from: Option<PathBuf>,
    /// Has no effect: every anomaly fails a run
    #[arg(long = "strict", hide = true)]
    _strict: bool,
    /// Directory for the histories, logs and drawings of failed runs
    #[arg(long, default_value_os_t = std::env::temp_dir().join("kvdb-history"))]
    out: PathBuf,
}

impl Args {
    fn program(&self) -> PathBuf {
        self.kvdb.clone().unwrap_or_else(harness::program)
    }

    /// The flags that repeat this run.
    fn flags(&self, plan: &Plan) -> String {
        let features: Vec<_> = plan.features.iter().map(ToString::to_string).collect();
        let mut flags = format!(
            "--seed {} --seconds {} --features {}",
            self.seed,
            self.seconds,
            features.join(",")
        );
        for (flag, path) in [
            ("--kvdb", &self.kvdb),
            ("--upgrade-from", &self.upgrade_from),
        ] {
            flags.extend(
                path.iter()
                    .map(|path| format!(" {flag} {}", path.display())),
            );
        }
        flags
    }
}

fn main() -> ExitCode {
    let mut args = Args::parse();
    // Each node runs in its own directory.
    for path in [&mut args.kvdb, &mut args.upgrade_from]
        .into_iter()
        .flatten()
    {
        *path = std::path::absolute(&path).unwrap();
    }
    ExitCode::from(u8::from(!run_and_report(&args).1))
}

/// Returns the history and whether it passed.
fn run_and_report(args: &Args) -> (History, bool) {
    let plan = Plan::new(args);
    let rerun = format!("make history ARGS='{}'", args.flags(&plan));
    println!("{rerun}");
    let (history, logs) = run::run(args, plan);
    let mut failures = Vec::new();
    let keys = check::by_key(&history);
    for key in &keys {
        failures.extend(key.violations().into_iter().map(|it| (key, it)));
    }
    let calls = history.calls.len();
    let failed = history.calls.iter().filter(|call| call.failed()).count();
    let exempt = history
        .calls
        .iter()
        .filter(|call| history.overlaps_outage(call))
        .count();
    println!(
        "{calls} calls and events, {exempt} during faults, {failed} failed, {} failed over; {} violations",
        history.failovers.requests.len(),
        failures.len()
    );
    let mut kinds = BTreeMap::<&str, usize>::new();
    for (_, (_, anomaly)) in &failures {
        *kinds.entry(anomaly.kind()).or_default() += 1;
    }
    for (kind, count) in kinds {
        println!("{count:>6} {kind}");
    }
    if failures.is_empty() {
        return (history, true);
    }

    let dir = args.out.join(args.seed.to_string());
    fs::create_dir_all(&dir).unwrap();
    failures.dedup_by_key(|(_, (call, _))| &call.key);
    failures.sort_by_key(|(_, (call, _))| call.end);
    for (number, (key, violation)) in failures.iter().take(MAX_DRAWINGS).enumerate() {
        let path = dir.join(format!("violation-{number}.svg"));
        let (call, anomaly) = violation;
        println!(
            "at {}, {call}: {anomaly}\n  {}",
            seconds(call.end),
            path.display()
        );
        fs::write(path, draw::svg(key, violation)).unwrap();
    }
    let line = |call: &Call| format!("{} to {} {call}", seconds(call.start), seconds(call.end));
    let lines: Vec<_> = history.calls.iter().map(line).collect();
    fs::write(dir.join("history.txt"), lines.join("\n")).unwrap();
    for (node, log) in logs.iter().enumerate() {
        fs::write(dir.join(format!("n{node}.log")), log).unwrap();
    }
    println!(
        "FAILED. The history and logs are in {}. To repeat the schedule:\n  {rerun}",
        dir.display()
    );
    (history, false)
}
