//! Aligned tables and readable quantities for terminals.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

pub(super) use indicatif::{BinaryBytes as Size, HumanCount as Count};
use unicode_width::UnicodeWidthStr as _;

use super::failure::Failure;
use super::output::{escape, print_lines};
use crate::encoding::Encoding;

/// Rows that are aligned together. Columns can widen between such groups.
const BUFFERED_ROWS: usize = 1_000;
/// The first millisecond of the year 10000, which RFC 3339 cannot express.
const END_OF_DATES_MS: u64 = 253_402_300_800_000;

pub(super) struct Table<const N: usize> {
    right_aligned: [bool; N],
    widths: [usize; N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    /// A heading that starts with `>` aligns its column to the right.
    pub(super) fn new(headings: [&str; N]) -> Self {
        Self {
            right_aligned: headings.map(|heading| heading.starts_with('>')),
            widths: [0; N],
            rows: vec![headings.map(|heading| heading.trim_start_matches('>').to_owned())],
        }
    }

    pub(super) fn row(&mut self, cells: [&dyn Display; N]) -> Result<(), Failure> {
        self.rows.push(cells.map(|cell| escape(&cell.to_string())));
        if self.rows.len() >= BUFFERED_ROWS {
            self.flush()?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        print_lines(self.take_lines())
    }

    fn take_lines(&mut self) -> Vec<String> {
        for row in &self.rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        let line = |row: [String; N]| {
            let mut line = String::new();
            for ((cell, width), right) in row.iter().zip(self.widths).zip(self.right_aligned) {
                let padding = &" ".repeat(width - cell.width());
                line.extend(if right {
                    [padding, cell, "  "]
                } else {
                    [cell, padding, "  "]
                });
            }
            line.trim_end().to_owned()
        };
        self.rows.drain(..).map(line).collect()
    }
}

/// The start of a value from a response.
pub(super) fn preview(encoding: Encoding, value: &str, chars: usize) -> String {
    match encoding {
        Encoding::Base64 => "(binary)".to_owned(),
        Encoding::Utf8 if value.chars().count() <= chars => value.to_owned(),
        Encoding::Utf8 => format!("{value:.chars$}…"),
    }
}

/// A duration in its two largest units, such as `3h 5m`.
pub(super) fn age(seconds: u64) -> String {
    let text = humantime::format_duration(Duration::from_secs(seconds)).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// An exact duration for a sentence, such as `1 day` or `2h 30m`.
pub(super) fn period(time: Duration) -> String {
    let text = humantime::format_duration(time).to_string();
    let units = ["year", "month", "day"];
    units
        .iter()
        .fold(text, |text, unit| text.replace(unit, &format!(" {unit}")))
}

/// A time in UTC, or `-`.
pub(super) fn date(unix_ms: Option<u64>) -> String {
    match unix_ms {
        None => "-".to_owned(),
        Some(ms @ END_OF_DATES_MS..) => ms.to_string(),
        Some(ms) => {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
        }
    }
}

/// A time in UTC, with its milliseconds.
pub(super) fn exact_date(unix_ms: u64) -> String {
    let time = Duration::from_millis(unix_ms.min(END_OF_DATES_MS - 1));
    humantime::format_rfc3339_millis(UNIX_EPOCH + time).to_string()
}

/// The wall-clock part of a stamp.
pub(super) fn stamp_date(stamp: &str) -> String {
    date(stamp.split('.').next().and_then(|ms| ms.parse().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_by_display_width_after_escaping() {
        let mut table = Table::new(["KEY", ">SIZE"]);
        table.row([&"東京", &Size(1_536)]).unwrap();
        table.row([&"\x1b\n", &Size(7)]).unwrap();
        assert_eq!(
            table.take_lines(),
            [
                "KEY           SIZE",
                "東京      1.50 KiB",
                r"\u{1b}\n       7 B"
            ]
        );
    }

    #[test]
    fn any_stamp_can_be_shown() {
        assert_eq!(stamp_date("86400000.3"), "1970-01-02T00:00:00Z");
        assert_eq!(stamp_date("281474976710655.0"), "281474976710655");
    }
}
