//! The command line.

use std::ops::Range;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

/// Deterministic simulation of kvdb clusters in one thread, with virtual time and seeded fault injection.
///
/// A scenario and a seed determine each run. Exit codes: 0 success; 1 a violation, an unreached coverage mark or an undetected
/// mutation; 2 invalid input.
#[derive(Debug, Parser)]
#[command(name = "simulations", version)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a scenario under many seeds
    Run(RunArgs),
    /// Replay one seed and print its trace
    Replay(ReplayArgs),
    /// Minimize the faults and workload of a failing seed
    Shrink(ShrinkArgs),
    /// Run many seeds and write report.json and report.html
    Report(ReportArgs),
    /// Measure how time, traffic, memory and placement scale with nodes, databases or fleet members
    Scale(ScaleArgs),
    /// Inject bugs one at a time and verify that a checker detects each
    Mutations(MutationArgs),
    /// List the scenarios
    Scenarios,
    /// List the faults, by number and name
    Faults,
}

/// The scenario argument.
#[derive(Debug, Clone, Args)]
pub struct Which {
    /// Scenario name or TOML file; `swarm` draws a different profile for each seed; `run` also takes `all`
    #[arg(long, default_value = "chaos")]
    pub scenario: String,
}

/// Options of `run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub which: Which,
    /// One seed, or a range START..END (END is exclusive)
    #[arg(long, default_value = "0..100", value_parser = seeds)]
    pub seeds: Range<u64>,
    /// Number of parallel runs (default: one per core)
    #[arg(long)]
    pub jobs: Option<usize>,
    /// Continue after a violation
    #[arg(long)]
    pub keep_going: bool,
    /// Run this many random seeds instead, and print their range
    #[arg(long)]
    pub fresh: Option<u64>,
}

/// Find the first seed that reaches a coverage mark
#[derive(Debug, Parser)]
#[command(name = "find")]
pub(super) struct FindArgs {
    /// The mark, as in a scenario's `reached`
    pub(super) mark: String,
    #[command(flatten)]
    pub(super) which: Which,
    /// One seed, or a range START..END (END is exclusive)
    #[arg(long, default_value = "0..10000", value_parser = seeds)]
    pub(super) seeds: Range<u64>,
    /// Number of parallel runs (default: one per core)
    #[arg(long)]
    pub(super) jobs: Option<usize>,
}

/// Options of `replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The seed
    pub seed: u64,
    #[command(flatten)]
    pub which: Which,
    /// Show only events on these nodes
    #[arg(long)]
    pub node: Vec<usize>,
    /// Show only events that mention this key
    #[arg(long)]
    pub key: Option<String>,
    /// Show only these event kinds: ask, answer, commit, sync, send, ack, publish, take, watch, dial, fleet, boot, end, fault,
    /// alarm, world
    #[arg(long)]
    pub kind: Vec<String>,
    /// Show events from this virtual time, in seconds
    #[arg(long, default_value_t = 0.0)]
    pub from: f64,
    /// Show events up to this virtual time, in seconds
    #[arg(long)]
    pub until: Option<f64>,
    /// Print a sequence diagram
    #[arg(long)]
    pub diagram: bool,
    /// Write the sequence diagram as SVG to this file
    #[arg(long)]
    pub svg: Option<PathBuf>,
    /// Replay only the faults and writes in this file, written by `shrink`
    #[arg(long)]
    pub only: Option<PathBuf>,
}

/// Options of `shrink`.
#[derive(Debug, Args)]
pub struct ShrinkArgs {
    /// The seed
    pub seed: u64,
    #[command(flatten)]
    pub which: Which,
    /// Maximum number of runs
    #[arg(long, default_value_t = 2_000)]
    pub tries: usize,
    /// Output file for the remaining faults and writes (default: seed-SEED.json)
    #[arg(long)]
    pub out: Option<PathBuf>,
}

/// Options of `report`.
#[derive(Debug, Args)]
pub struct ReportArgs {
    #[command(flatten)]
    pub which: Which,
    /// One seed, or a range START..END (END is exclusive)
    #[arg(long, default_value = "0..100", value_parser = seeds)]
    pub seeds: Range<u64>,
    /// Number of parallel runs (default: one per core)
    #[arg(long)]
    pub jobs: Option<usize>,
    /// Output directory for report.json and report.html
    #[arg(long, default_value = ".")]
    pub out: PathBuf,
    /// An earlier report.json to compare with; exit with 1 if a metric regresses by 25%
    #[arg(long)]
    pub baseline: Option<PathBuf>,
}

/// Options of `scale`.
#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Node counts, up to 1,000
    #[arg(long, value_delimiter = ',')]
    pub nodes: Vec<usize>,
    /// Database counts, up to 10,000
    #[arg(long, value_delimiter = ',')]
    pub databases: Vec<usize>,
    /// Fleet sizes, up to 100 members
    #[arg(long, value_delimiter = ',')]
    pub members: Vec<usize>,
    /// The seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Also write the table as JSON to this file
    #[arg(long)]
    pub out: Option<PathBuf>,
}

/// Measure how a large fleet restores the databases of a lost member
#[derive(Debug, Parser)]
#[command(name = "scale-fleet")]
pub(super) struct ScaleFleetArgs {
    /// Members, of which one is lost
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(4..=256))]
    pub(super) members: u64,
    /// Databases, each with three holders
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(super) databases: u64,
    /// The seed
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
}

/// Options of `mutations`.
#[derive(Debug, Args)]
pub struct MutationArgs {
    /// Maximum seeds per scenario and mutation
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub seeds: u64,
    /// Test only these mutations
    #[arg(long)]
    pub only: Vec<String>,
    /// Use only these scenarios
    #[arg(long)]
    pub scenario: Vec<String>,
    /// Number of parallel runs (default: one per core)
    #[arg(long)]
    pub jobs: Option<usize>,
}

/// `10..20`, or a single seed.
fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| {
        text.parse::<u64>()
            .map_err(|_| format!("{text:?} is not a number"))
    };
    match text.split_once("..") {
        Some((first, last)) => {
            let seeds = number(first)?..number(last)?;
            if seeds.is_empty() {
                Err(format!(
                    "there is no seed in {text}; use START..END, where END is exclusive"
                ))
            } else {
                Ok(seeds)
            }
        }
        None => number(text).map(|seed| seed..seed.saturating_add(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_as_a_range_or_a_single_seed() {
        assert_eq!(seeds("3..9"), Ok(3..9));
        assert_eq!(seeds("3"), Ok(3..4));
        assert!(seeds("a..9").is_err() && seeds("..").is_err());
        assert!(seeds("5..5").is_err() && seeds("9..3").unwrap_err().contains("no seed"));
    }

    #[test]
    fn argument_definitions_are_consistent() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }
}
