//! A progress bar on standard error, shown only on a terminal.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

const WIDTH: usize = 30;
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Progress {
    label: String,
    total: usize,
    done: usize,
    failed: usize,
    events: u64,
    began: Instant,
    drawn: Option<Instant>,
    shown: bool,
}

impl Progress {
    pub(super) fn new(label: &str, total: usize) -> Self {
        let shown = std::io::stderr().is_terminal();
        Self {
            label: label.to_owned(),
            total,
            done: 0,
            failed: 0,
            events: 0,
            began: Instant::now(),
            drawn: None,
            shown,
        }
    }

    /// Only measures the time.
    pub(super) fn hidden() -> Self {
        Self {
            shown: false,
            ..Self::new("", 0)
        }
    }

    pub(super) fn step(&mut self, events: u64, failed: bool) {
        self.done += 1;
        self.events += events;
        self.failed += usize::from(failed);
        let now = Instant::now();
        if self.shown
            && (self.drawn.is_none_or(|at| now >= at + REDRAW_INTERVAL) || self.done == self.total)
        {
            self.drawn = Some(now);
            // A terminal that cannot be written to is no reason to stop.
            let _ = write!(std::io::stderr(), "\r{}", self.line());
        }
    }

    /// Clears the bar.
    pub(super) fn end(&self) {
        if self.shown {
            let _ = write!(std::io::stderr(), "\r{:1$}\r", "", self.line().len());
        }
    }

    /// Elapsed real time.
    #[must_use]
    pub(super) fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    fn line(&self) -> String {
        let full = (WIDTH * self.done).checked_div(self.total).unwrap_or(WIDTH);
        let bar: String = (0..WIDTH)
            .map(|at| if at < full { '#' } else { '.' })
            .collect();
        let left = match self.done {
            0 => String::new(),
            #[expect(clippy::cast_precision_loss, reason = "an estimate")]
            done => format!(
                ", {:.0} s left",
                self.seconds() / done as f64 * self.total.saturating_sub(done) as f64
            ),
        };
        format!(
            "{} [{bar}] {}/{}, {} failed, {} M events{left} ",
            self.label,
            self.done,
            self.total,
            self.failed,
            self.events / 1_000_000
        )
    }
}
