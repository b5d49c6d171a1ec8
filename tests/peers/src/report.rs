//! Medians over the rounds, as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::Args;
use crate::chart::Chart;
use crate::load::Sample;
use crate::page::{self, number};
use crate::processes::output;
use crate::rows::Row;
use crate::systems::System;

const SECTION: &str = "bench-peers";
const CHART: &str = "benchmarks-peers.svg";

type Figure = fn(&Sample) -> Option<f64>;

pub struct Report {
    pub rows: Vec<Row>,
    pub systems: BTreeSet<System>,
    conditions: String,
    samples: BTreeMap<(Row, System), Vec<Sample>>,
}

impl Report {
    /// Fails before any measurement if a program or the page is unusable.
    pub fn new(args: &Args) -> Result<Self> {
        if let Some(path) = &args.page {
            page::check(path, SECTION)?;
        }
        let mut parts = Vec::new();
        for program in args
            .systems
            .iter()
            .filter_map(|system| system.program(args))
        {
            let version = output(Command::new(program).arg("--version"))?;
            parts.extend(
                version
                    .lines()
                    .next()
                    .map(|line| line.replace(" Version:", "").replace(": v", " ")),
            );
        }
        parts.dedup();
        let cpus = fs::read_to_string("/proc/cpuinfo")?;
        let model = cpus
            .lines()
            .find_map(|line| line.strip_prefix("model name\t: "));
        parts.push(format!(
            "{} cores of {}",
            std::thread::available_parallelism()?,
            model.unwrap_or(std::env::consts::ARCH)
        ));
        let callers = if args.leader {
            "callers at the leader"
        } else {
            "callers spread over all nodes"
        };
        parts.push(callers.to_owned());
        Ok(Self {
            rows: args.rows.clone(),
            systems: args.systems.iter().copied().collect(),
            conditions: format!(
                "Medians of {} × {:?}: {}.",
                args.rounds,
                args.duration,
                parts.join(", ")
            ),
            samples: BTreeMap::new(),
        })
    }

    pub fn add(&mut self, row: Row, system: System, sample: Sample) {
        self.samples.entry((row, system)).or_default().push(sample);
    }

    pub fn errors(&self) -> usize {
        self.samples
            .values()
            .flatten()
            .map(|sample| sample.errors)
            .sum()
    }

    /// Replaces the marked part of a page, and the chart beside it.
    pub fn publish(&self, path: &Path) -> Result<()> {
        fs::write(path.with_file_name(CHART), Chart(self).to_string())?;
        let text = format!("![Operations a second]({CHART})\n\n{self:#}");
        page::replace(path, SECTION, &text)
    }

    fn sorted(&self, row: Row, system: System, figure: Figure) -> Vec<f64> {
        let samples = self.samples.get(&(row, system)).into_iter().flatten();
        let mut values: Vec<_> = samples.filter_map(figure).collect();
        values.sort_by(f64::total_cmp);
        values
    }

    pub fn median(&self, row: Row, system: System, figure: Figure) -> Option<f64> {
        let values = self.sorted(row, system, figure);
        Some(
            values
                .get(values.len() / 2)?
                .midpoint(values[(values.len() - 1) / 2]),
        )
    }

    fn peers(&self, row: Row, figure: Figure) -> impl Iterator<Item = f64> {
        let peers = self.systems.iter().filter(|system| !system.is_kvdb());
        peers.filter_map(move |peer| self.median(row, *peer, figure))
    }

    /// The lowest latency of a peer, divided by the system's.
    fn speedup(&self, row: Row, system: System, latency: Figure) -> Option<f64> {
        Some(self.peers(row, latency).reduce(f64::min)? / self.median(row, system, latency)?)
    }

    fn ratio(&self, row: Row, system: System) -> Option<String> {
        let ratio = match self.median(row, system, |sample| sample.rate) {
            Some(rate) => rate / self.peers(row, |sample| sample.rate).reduce(f64::max)?,
            None => self.speedup(row, system, |sample| sample.p50_ms)?,
        };
        Some(format!("{} ×", number(ratio)))
    }

    fn summary(&self, f: &mut Formatter<'_>) -> fmt::Result {
        // The manual omits the ratios.
        let has_ratios = !f.alternate();
        let ours = || {
            self.systems
                .iter()
                .filter(|system| has_ratios && system.is_kvdb())
        };
        let mut titles = vec!["Operations a second".to_owned()];
        titles.extend(self.systems.iter().map(|system| system.name().to_owned()));
        titles.extend(ours().map(|system| format!("{} against the better peer", system.name())));
        header(f, &titles)?;
        for &row in &self.rows {
            let mut cells = vec![Some(row.title().to_owned())];
            cells.extend(self.systems.iter().map(|&system| {
                let delay =
                    || Some(number(self.median(row, system, |sample| sample.p50_ms)?) + " ms");
                self.median(row, system, |sample| sample.rate)
                    .map(number)
                    .or_else(delay)
            }));
            cells.extend(ours().map(|&system| self.ratio(row, system)));
            line(f, cells)?;
        }
        Ok(())
    }

    fn details(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let columns: [(&str, Figure); 8] = [
            ("p50, ms", |sample| sample.p50_ms),
            ("p99, ms", |sample| sample.p99_ms),
            ("Servers' CPU, µs/op", |sample| sample.server_cpu_us),
            ("Client's CPU, µs/op", |sample| sample.client_cpu_us),
            ("Servers' memory, MiB", |sample| sample.memory_mib),
            ("Disk, KB/op", |sample| sample.disk_kb),
            ("Ops per block", |sample| sample.calls_per_block),
            ("Syncs awaited", |sample| sample.syncs_awaited),
        ];
        let mut titles = vec!["Row", "System", "Slowest and fastest round"];
        titles.extend(columns.map(|(title, _)| title));
        titles.push("Errors");
        header(f, &titles)?;
        for (&(row, system), samples) in &self.samples {
            let rates = self.sorted(row, system, |sample| sample.rate);
            let range = rates
                .first()
                .zip(rates.last())
                .map(|(low, high)| format!("{}–{}", number(*low), number(*high)));
            let mut cells = vec![
                Some(row.title().to_owned()),
                Some(system.name().to_owned()),
                range,
            ];
            cells.extend(columns.map(|(_, figure)| self.median(row, system, figure).map(number)));
            let errors: usize = samples.iter().map(|sample| sample.errors).sum();
            cells.push(Some(errors.to_string()));
            line(f, cells)?;
        }
        Ok(())
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.conditions)?;
        self.summary(f)?;
        // The alternate form is for the manual.
        if f.alternate() {
            return Ok(());
        }
        writeln!(f)?;
        self.details(f)
    }
}

fn header(f: &mut Formatter<'_>, titles: &[impl Display]) -> fmt::Result {
    line(f, titles.iter().map(|title| Some(title.to_string())))?;
    writeln!(f, "| --- |{}", " ---: |".repeat(titles.len() - 1))
}

fn line(f: &mut Formatter<'_>, cells: impl IntoIterator<Item = Option<String>>) -> fmt::Result {
    for cell in cells {
        write!(f, "| {} ", cell.as_deref().unwrap_or("n/a"))?;
    }
    writeln!(f, "|")
}
