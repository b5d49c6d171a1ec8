//! Progress bars, shown while standard error is a terminal and erased when dropped.

use std::io::Read;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use super::output::{escape, is_terminal, note};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const OUTPUT_DELAY: Duration = Duration::from_secs(1);

/// A spinner that becomes a bar once the total is known.
pub(super) struct Progress {
    bar: ProgressBar,
    bounded: ProgressStyle,
}

impl Progress {
    pub(super) fn bytes(action: &str) -> Self {
        Self::new(action, "{binary_bytes}", "/{binary_total_bytes}", "")
    }

    pub(super) fn items(action: &str, unit: &str) -> Self {
        Self::new(action, "{human_pos}", "/{human_len}", &format!(" {unit}"))
    }

    /// Draws nothing.
    pub(super) fn hidden() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            bounded: ProgressStyle::default_bar(),
        }
    }

    /// A spinner with a line of text, for [`Self::set_status`].
    pub(super) fn status(text: &str) -> Self {
        let progress = Self::new("", "", "", "");
        let style = ProgressStyle::with_template("{spinner} ({elapsed}) {wide_msg}");
        progress
            .bar
            .set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        progress.set_status(text);
        progress
    }

    pub(super) fn set_status(&self, text: &str) {
        self.bar.set_message(escape(text));
    }

    /// Updates the text from another thread, until the bar is dropped or `status` returns `None`.
    pub(super) fn poll_status(&self, status: impl Fn() -> Option<String> + Send + 'static) {
        let bar = self.bar.clone();
        std::thread::spawn(move || {
            while let Some(text) = status()
                && !bar.is_finished()
            {
                bar.set_message(escape(&text));
                std::thread::sleep(POLL_INTERVAL);
            }
        });
    }

    pub(super) fn is_visible(&self) -> bool {
        !self.bar.is_hidden()
    }

    /// Writes a lasting line above the bar.
    pub(super) fn note(&self, message: &str) {
        self.bar.suspend(|| note(message));
    }

    fn new(action: &str, done: &str, total: &str, unit: &str) -> Self {
        let style = |counts: String| {
            ProgressStyle::with_template(&format!(
                "{{spinner}} {action} {counts}{unit} ({{elapsed}})"
            ))
            .unwrap_or_else(|_| ProgressStyle::default_bar())
        };
        let bar = ProgressBar::no_length().with_style(style(done.to_owned()));
        if !bar.is_hidden() {
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Self {
            bar,
            bounded: style(format!("{{wide_bar}} {done}{total}")),
        }
    }

    pub(super) fn set(&self, done: u64, total: u64) {
        let was_spinner = self.bar.length().is_none();
        self.bar.set_length(total);
        self.bar.set_position(done);
        if was_spinner {
            self.bar.set_style(self.bounded.clone());
        }
    }

    pub(super) fn advance(&self) {
        self.bar.inc(1);
    }

    /// Counts the bytes that are read from `input`.
    pub(super) fn reader(&self, input: impl Read) -> impl Read {
        self.bar.wrap_read(input)
    }

    /// A callback for [`Self::set`] that owns the bar, so that the bar is erased when the operation returns.
    pub(super) fn callback(self) -> impl Fn(u64, u64) {
        move |done, total| self.set(done, total)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// The progress of writing to standard output. A pipe's reader, such as `jq` or `less`, may use the terminal too, so the bar
/// appears only for long work, and is drawn only while data flows.
pub(super) struct OutputProgress {
    create: fn() -> Progress,
    began: Instant,
    done: u64,
    shown: Option<Progress>,
}

impl OutputProgress {
    pub(super) fn new(create: fn() -> Progress) -> Self {
        Self {
            create,
            began: Instant::now(),
            done: 0,
            shown: None,
        }
    }

    pub(super) fn advance(&mut self, amount: u64) {
        self.done += amount;
        if let Some(progress) = &self.shown {
            progress.bar.set_position(self.done);
        } else if !is_terminal() && self.began.elapsed() >= OUTPUT_DELAY {
            self.shown.insert((self.create)()).bar.disable_steady_tick();
        }
    }
}
