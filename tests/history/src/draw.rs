//! Draws the calls around a violation as an SVG timeline, one call to a row.

use std::fmt::Write as _;

use crate::check::{KeyHistory, Violation};
use crate::record::{Call, Outcome, seconds};

/// Calls shown before and after the one at fault. The writes that it involves are shown however far back they are.
const CONTEXT: (usize, usize) = (30, 6);
const TIMELINE_WIDTH: u64 = 520;
const ROW_HEIGHT: usize = 18;

pub(crate) fn svg(key: &KeyHistory<'_>, (culprit, anomaly): &Violation<'_>) -> String {
    let at = key.calls.iter().position(|call| call == culprit).unwrap();
    let mut involved: Vec<_> = key
        .effects(culprit)
        .into_iter()
        .map(|effect| effect.0)
        .collect();
    involved.extend(anomaly.requests());
    let near = at.saturating_sub(CONTEXT.0)..=at + CONTEXT.1;
    let shown =
        |(index, call): &(usize, &&Call)| near.contains(index) || involved.contains(&call.request);
    let calls = key
        .calls
        .iter()
        .enumerate()
        .filter(shown)
        .map(|(_, call)| *call);
    let row = |call: &Call| {
        let color = match call.outcome {
            _ if call == *culprit => "#d11",
            _ if involved.contains(&call.request) => "#c60",
            Outcome::Written(_) | Outcome::Replied(_) => "#16b",
            Outcome::Saw(_) | Outcome::Rejected(_) => "#444",
            Outcome::Failed(_) | Outcome::Unknown(_) => "#999",
        };
        (call.start, call.end, color, call.to_string())
    };
    let mut rows: Vec<_> = calls.map(row).collect();
    let first = rows.iter().map(|row| row.0).min().unwrap();
    let last = rows.last().unwrap().1;
    let outages = key
        .history
        .outages
        .iter()
        .filter(|outage| outage.start <= last && first <= outage.end);
    rows.extend(outages.map(|outage| {
        (
            outage.start,
            outage.end,
            "#92c",
            format!("fault: {}", outage.label),
        )
    }));
    rows.sort_unstable();

    // Calls take from microseconds to seconds, so the axis shows the order of starts and ends.
    let mut times: Vec<_> = rows.iter().flat_map(|row| [row.0, row.1]).collect();
    times.sort_unstable();
    let x = |time| {
        100 + times.partition_point(|other| *other < time) as u64 * TIMELINE_WIDTH
            / times.len() as u64
    };
    let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;");
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="1500" height="{}" font-family="monospace" font-size="12">
<rect width="100%" height="100%" fill="white"/><text x="10" y="20" font-weight="bold">{}</text>
<text x="10" y="38">Red: the call at fault. Orange: the writes it involves. Blue: other writes. Bars show order, not duration.</text>"#,
        (rows.len() + 4) * ROW_HEIGHT,
        escape(&format!("{culprit}: {anomaly}")),
    );
    for (row, (start, end, color, label)) in rows.iter().enumerate() {
        let y = (row + 4) * ROW_HEIGHT - 6;
        let left = x(*start);
        let right = x(*end) + 3;
        let _ = write!(
            svg,
            r#"
<g fill="{color}"><text x="10" y="{y}">{}</text><rect x="{left}" y="{}" width="{}" height="11"/><text x="{}" y="{y}">{}</text></g>"#,
            seconds(*start),
            y - 10,
            right - left,
            right + 6,
            escape(label),
        );
    }
    svg + "\n</svg>\n"
}
