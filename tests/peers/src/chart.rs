//! An SVG bar chart of throughput, with one panel per row.

use std::fmt::{self, Display, Formatter};

use crate::page::number;
use crate::report::Report;
use crate::systems::System;

const COLUMNS: usize = 2;
const PANEL_WIDTH: usize = 410;
const LINE_HEIGHT: usize = 20;
const BAR_START: f64 = 110.0;
const LONGEST_BAR: f64 = 220.0;

pub struct Chart<'a>(pub &'a Report);

impl Display for Chart<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Report { rows, systems, .. } = self.0;
        let rows: Vec<_> = rows.iter().filter(|row| row.load().is_some()).collect();
        let panel_height = (systems.len() + 2) * LINE_HEIGHT;
        let width = COLUMNS * PANEL_WIDTH;
        let height = rows.len().div_ceil(COLUMNS) * panel_height + 2 * LINE_HEIGHT;
        writeln!(
            f,
            "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
             font-family='sans-serif' font-size='13'>\n\
             <rect width='100%' height='100%' fill='white'/>\n\
             <text x='12' y='22'>Operations a second; each panel has its own scale</text>"
        )?;
        for (panel, &row) in rows.into_iter().enumerate() {
            let x = panel % COLUMNS * PANEL_WIDTH + 12;
            let y = panel / COLUMNS * panel_height + 3 * LINE_HEIGHT;
            writeln!(f, "<g transform='translate({x} {y})'>")?;
            writeln!(f, "<text font-weight='bold'>{}</text>", row.title())?;
            let rate = |system: &System| self.0.median(row, *system, |sample| sample.rate);
            let best = systems.iter().filter_map(rate).fold(1.0, f64::max);
            for (line, system) in (1..).zip(systems) {
                bar(f, line * LINE_HEIGHT, *system, rate(system), best)?;
            }
            writeln!(f, "</g>")?;
        }
        writeln!(f, "</svg>")
    }
}

fn bar(
    f: &mut Formatter<'_>,
    y: usize,
    system: System,
    rate: Option<f64>,
    best: f64,
) -> fmt::Result {
    let color = match system {
        System::Kvdb => "#0b5cad",
        System::KvdbGo => "#3a85ca",
        System::KvdbHttp => "#6aaee8",
        System::Etcd | System::Nats => "#999",
    };
    let name = system.name();
    let top = y - 12;
    let length = rate.unwrap_or_default() / best * LONGEST_BAR;
    let label = rate.map_or("n/a".to_owned(), number);
    writeln!(
        f,
        "<text y='{y}'>{name}</text>\
         <rect x='{BAR_START}' y='{top}' width='{length:.1}' height='15' fill='{color}'/>\
         <text x='{:.1}' y='{y}'>{label}</text>",
        BAR_START + length + 5.0
    )
}
