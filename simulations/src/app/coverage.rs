//! Counts what the application met, so that a test that passes without meeting anything shows it.

use std::fmt;
use std::io::Write as _;

use super::ErrorKind;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) unsettled_retries: u64,
    pub(super) conflicts: u64,
    pub(super) resets: u64,
    pub(super) outlasted_leases: u64,
    pub(super) crashes: u64,
    maybe_written: u64,
    unavailable: u64,
    failed_conditions: u64,
}

impl Coverage {
    pub(super) fn failed(&mut self, kind: ErrorKind) {
        match kind {
            ErrorKind::MaybeWritten => self.maybe_written += 1,
            ErrorKind::Unavailable => self.unavailable += 1,
            ErrorKind::ConditionFailed => self.failed_conditions += 1,
            _ => {}
        }
    }

    pub(super) fn include(&mut self, run: &Self) {
        self.reads += run.reads;
        self.writes += run.writes;
        self.unsettled_retries += run.unsettled_retries;
        self.conflicts += run.conflicts;
        self.resets += run.resets;
        self.outlasted_leases += run.outlasted_leases;
        self.crashes += run.crashes;
        self.maybe_written += run.maybe_written;
        self.unavailable += run.unavailable;
        self.failed_conditions += run.failed_conditions;
    }

    /// The test harness would hide a passing test's `eprintln!`. It names a thread after its test.
    pub(super) fn print(&self, seeds: u64) {
        let thread = std::thread::current();
        let test = thread
            .name()
            .filter(|it| *it != "main")
            .unwrap_or("the simulation");
        let plural = if seeds == 1 { "" } else { "s" };
        let line = format!("{test} passed {seeds} seed{plural}: {self}\n");
        _ = std::io::stderr().write_all(line.as_bytes());
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} writes, {} reads ({} with siblings), {} MaybeWritten ({} on a retry), {} Unavailable, {} ConditionFailed, {} Reset, \
             {} pauses past a lease, {} crashes",
            self.writes,
            self.reads,
            self.conflicts,
            self.maybe_written,
            self.unsettled_retries,
            self.unavailable,
            self.failed_conditions,
            self.resets,
            self.outlasted_leases,
            self.crashes
        )
    }
}
