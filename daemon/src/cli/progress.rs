//! Progress bars, shown while standard error is a terminal and erased when dropped.

use std::io::Read;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use super::output::{escape, note};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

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
