//! The performance budget: ratios to plain RocksDB, measured in one run.
//!
//! `bench [--rows get,list] [--out FILE] [--quick]`. Sides alternate and results are medians, since
//! the speed of a shared machine drifts. `--quick` only checks that every row runs.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a measurement that cannot go on ends the program"
)]

mod bare;
mod busy;
mod child;
mod failover;
mod fleet;
mod leases;
mod memory;
mod ours;
mod partitions;
mod probe;
mod quorum;
mod report;
mod rows;
mod scale;
mod writers;

/// Workloads that the tests share with the benchmark.
#[path = "../tests"]
#[allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "as in the tests, of which these are parts"
)]
mod helpers {
    pub(crate) mod hostile;
    #[cfg(test)]
    pub(crate) mod ownerless;
    #[path = "crash/slow_disk.rs"]
    pub(crate) mod slow_disk;
}

use std::process::ExitCode;

#[cfg(test)]
use helpers::ownerless;
use report::Report;
use rows::{ROWS, Scale};

/// The allocator of the daemon, for both sides.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut chosen: Option<Vec<String>> = None;
    let mut out = "bench-report.json".to_owned();
    let mut scale = Scale::full();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--quick" => scale = Scale::quick(),
            "--rows" => match arguments.next() {
                Some(list) if !list.is_empty() => {
                    chosen = Some(list.split(',').map(str::to_owned).collect());
                }
                _ => return usage("--rows needs a list"),
            },
            "--out" => match arguments.next() {
                Some(file) => out = file,
                None => return usage("--out needs a file"),
            },
            child::ARGUMENT => {
                let dir = arguments.next().expect("a directory");
                child::main(
                    dir.as_ref(),
                    arguments
                        .next()
                        .and_then(|bytes| bytes.parse().ok())
                        .expect("bytes"),
                );
                return ExitCode::SUCCESS;
            }
            busy::ARGUMENT => {
                busy::attack_until_stopped(
                    &arguments.next().expect("an address"),
                    &arguments.next().expect("a peer"),
                );
                return ExitCode::SUCCESS;
            }
            _ => return usage(&format!("unknown argument {argument}")),
        }
    }
    let known = |name: &String| ROWS.iter().any(|row| row.name == *name);
    if let Some(unknown) = chosen.iter().flatten().find(|name| !known(name)) {
        return usage(&format!("unknown row {unknown}"));
    }
    let mut report = Report::default();
    for row in ROWS {
        if chosen
            .as_ref()
            .is_none_or(|names| names.iter().any(|name| name == row.name))
        {
            eprintln!("measuring {} ...", row.name);
            (row.measure)(&scale, &mut report);
        }
    }
    print!("{}", report.table());
    if let Err(error) = std::fs::write(&out, report.json()) {
        eprintln!("cannot write {out}: {error}");
        return ExitCode::FAILURE;
    }
    // A missed bound is not a failure, because the machine may be slow.
    ExitCode::SUCCESS
}

fn usage(problem: &str) -> ExitCode {
    let names: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
    eprintln!(
        "{problem}\nusage: bench [--rows {}] [--out FILE] [--quick]",
        names.join(",")
    );
    ExitCode::from(2)
}
