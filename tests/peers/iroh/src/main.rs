//! Benchmarks three standalone peers of kvdb and of iroh-docs under the same load. Linux only.

#[path = "../../src/page.rs"]
mod page;
mod peer;
mod rows;
mod server;
mod usage;

use std::fmt::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum as _, value_parser};

use peer::System;
use rows::Figure;

/// kvdb's allocator, so that both systems use the same.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const SECTION: &str = "bench-iroh";
/// Pinned in `Cargo.toml`.
const IROH_DOCS_VERSION: &str = "0.101.0";

/// Compare standalone kvdb peers with iroh-docs, and print the results as Markdown
#[derive(Parser)]
struct Args {
    /// The kvdb program
    #[arg(long, default_value = "kvdb")]
    kvdb: PathBuf,
    /// Systems to measure [default: both]
    #[arg(long, value_delimiter = ',')]
    systems: Vec<System>,
    /// Keys to put
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(20..=1_000_000))]
    keys: u32,
    /// How long idle peers settle, and then are measured; 0 omits those rows
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    idle_seconds: u16,
    /// Print only bytes and counts, which depend little on the build and the machine
    #[arg(long)]
    counts: bool,
    /// Parent of the peers' data directories; must be on a real disk
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Also write the results into this Markdown page
    #[arg(long)]
    page: Option<PathBuf>,
    #[command(subcommand)]
    stage: Option<Stage>,
}

/// The program runs itself for these.
#[derive(Subcommand)]
enum Stage {
    /// Measures, inside the network namespace.
    #[command(hide = true)]
    Measure,
    /// Runs one iroh-docs peer.
    #[command(hide = true)]
    Serve(server::Args),
}

fn main() -> Result<()> {
    let args = Args::parse();
    match &args.stage {
        None => isolate(),
        Some(Stage::Measure) => measure(&args),
        Some(Stage::Serve(args)) => server::run(args),
    }
}

/// Restarts this program in a network namespace that has only loopback.
fn isolate() -> Result<()> {
    let script = r#"ip link set lo up && exec "$0" "$@" measure"#;
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--map-root-user", "sh", "-c", script]);
    unshare.arg(std::env::current_exe()?);
    Err(unshare.args(std::env::args_os().skip(1)).exec()).context("cannot run unshare")
}

fn measure(args: &Args) -> Result<()> {
    if let Some(path) = &args.page {
        page::check(path, SECTION)?;
    }
    let version = Command::new(&args.kvdb).arg("--version").output();
    let version = version.context("cannot run kvdb; give its path with --kvdb")?;
    ensure!(version.status.success(), "kvdb --version failed");
    let version = String::from_utf8(version.stdout)?;
    let mut columns = Vec::new();
    for &system in System::value_variants() {
        if args.systems.is_empty() || args.systems.contains(&system) {
            let mut figures = rows::measure(system, args).context(system.name())?;
            figures.retain(|figure| figure.is_count || !args.counts);
            columns.push((system, figures));
        }
    }
    let text = format!(
        "One run with {} keys: {}, iroh-docs {IROH_DOCS_VERSION}, {} cores.\n\n{}",
        page::number(args.keys.into()),
        version.trim(),
        std::thread::available_parallelism()?,
        table(&columns)?
    );
    println!("{text}");
    match &args.page {
        Some(path) => page::replace(path, SECTION, &text),
        None => Ok(()),
    }
}

/// Every system has the same rows.
fn table(columns: &[(System, Vec<Figure>)]) -> Result<String> {
    let mut text = String::from("| |");
    for (system, _) in columns {
        write!(text, " {} |", system.name())?;
    }
    writeln!(text, "\n| --- |{}", " ---: |".repeat(columns.len()))?;
    for (row, figure) in columns[0].1.iter().enumerate() {
        write!(text, "| {} |", figure.title)?;
        for (_, figures) in columns {
            write!(text, " {} |", figures[row].text)?;
        }
        writeln!(text)?;
    }
    Ok(text)
}
