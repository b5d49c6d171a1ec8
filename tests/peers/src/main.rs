//! Benchmarks three-node clusters of kvdb, etcd and NATS KV under the same load. Linux only.

mod chart;
mod data;
mod go;
mod load;
mod page;
mod processes;
mod report;
mod rows;
mod systems;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Parser, ValueEnum as _, value_parser};
use tokio::signal::unix::{SignalKind, signal};

use report::Report;
use rows::Row;
use systems::System;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How much longer than its duration a row may take before the run fails.
const ROW_TIMEOUT: Duration = Duration::from_secs(120);

/// Compare kvdb with etcd and NATS KV, and print the results as Markdown
#[derive(Parser)]
struct Args {
    /// The kvdb program
    #[arg(long, default_value = "kvdb")]
    kvdb: PathBuf,
    /// The program built from tests/peers/go
    #[arg(long, default_value = "bench-go")]
    bench_go: PathBuf,
    /// The etcd program
    #[arg(long, env = "ETCD", default_value = "etcd")]
    etcd: PathBuf,
    /// The NATS server program
    #[arg(long, env = "NATS_SERVER", default_value = "nats-server")]
    nats_server: PathBuf,
    /// Systems to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    systems: Vec<System>,
    /// Rows to measure [default: all but sustained]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<Row>,
    /// Measured time per row, system and round
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "5", value_parser = seconds)]
    duration: Duration,
    /// Rounds, each with a new cluster for every row and system
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..))]
    rounds: u8,
    /// Threads of the load generator
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(1..))]
    threads: u8,
    /// Call only the leader or first holder, instead of all nodes
    #[arg(long)]
    leader: bool,
    /// The default
    #[arg(long = "spread", hide = true, conflicts_with = "leader")]
    _spread: bool,
    /// Delay every disk sync with strace, and report how many a call waits for; 40 hides the cost of tracing
    #[arg(long, value_name = "MS", conflicts_with_all = ["page", "fleet"], value_parser = value_parser!(u16).range(1..))]
    sync_delay: Option<u16>,
    /// Parent of the servers' data directories; must be on a real disk
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Measure only this running kvdb fleet, writing to its database `bench-peers`
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        conflicts_with = "page"
    )]
    fleet: Vec<String>,
    /// The running fleet's processes, for CPU and memory
    #[arg(long, value_delimiter = ',', requires = "fleet")]
    pids: Vec<u32>,
    /// Also write the results into this Markdown page, and a chart beside it
    #[arg(long)]
    page: Option<PathBuf>,
}

fn seconds(text: &str) -> Result<Duration> {
    let seconds = text.parse()?;
    ensure!((0.1..=3_600.0).contains(&seconds), "expected 0.1 to 3600");
    Ok(Duration::from_secs_f64(seconds))
}

fn main() -> Result<()> {
    let mut args = Args::parse();
    if args.systems.is_empty() {
        args.systems.extend(System::value_variants());
        args.systems
            .retain(|system| args.fleet.is_empty() || system.is_kvdb());
    }
    if args.rows.is_empty() {
        args.rows.extend(Row::value_variants());
        args.rows
            .retain(|row| args.fleet.is_empty() || *row < Row::Failover);
        args.rows.retain(|row| *row != Row::Sustained);
    }
    args.rows.sort();
    args.rows.dedup();
    let mut runtime = match args.threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    runtime.worker_threads(args.threads.into()).enable_all();
    runtime.build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        // Dropping the run stops its servers and deletes their data.
        tokio::select! {
            result = run(&args) => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    })
}

async fn run(args: &Args) -> Result<()> {
    let mut report = Report::new(args)?;
    let mut order = args.systems.clone();
    for round in 1..=args.rounds {
        for &row in &args.rows {
            for &system in order.iter().filter(|system| row.applies_to(**system)) {
                let name = system.name();
                // In a shared cluster, a row would pay for flushing the data of the rows before it.
                let mut cluster = system
                    .start(args, row.is_wan())
                    .await
                    .with_context(|| format!("cannot start {name}"))?;
                let label = format!("round {round}, {name}, {}", row.title());
                let sample = load::measure(&mut cluster, system, row, args);
                let (periods, period) = row.periods(args.duration);
                let sample = tokio::time::timeout(2 * periods * period + ROW_TIMEOUT, sample).await;
                let sample = sample
                    .map_err(anyhow::Error::from)
                    .flatten()
                    .context(label.clone())?;
                eprintln!("{label}: {sample}");
                report.add(row, system, sample);
            }
        }
        order.rotate_left(1);
    }
    println!("{report}");
    if let Some(page) = &args.page {
        report.publish(page)?;
    }
    ensure!(
        report.errors() == 0,
        "{} calls failed or returned a wrong value",
        report.errors()
    );
    Ok(())
}
