//! The generated sections of a Markdown page. `bench-iroh` includes this file too.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

/// Fails unless the page has the section's markers.
pub fn check(page: &Path, section: &str) -> Result<()> {
    with_section(page, section, "").map(drop)
}

/// Replaces the text between the section's markers.
pub fn replace(page: &Path, section: &str, text: &str) -> Result<()> {
    Ok(fs::write(page, with_section(page, section, text)?)?)
}

fn with_section(page: &Path, section: &str, text: &str) -> Result<String> {
    let [begin, end] = ["begin", "end"].map(|edge| format!("<!-- {section}: {edge} -->"));
    let old =
        fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    let (before, after) = old
        .split_once(&begin)
        .and_then(|(before, rest)| Some((before, rest.split_once(&end)?.1)))
        .with_context(|| format!("add the lines {begin} and {end} to {}", page.display()))?;
    Ok(format!("{before}{begin}\n\n{text}\n{end}{after}"))
}

pub fn number(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        _ => {
            let mut digits = format!("{value:.0}");
            for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
                digits.insert(at, ',');
            }
            digits
        }
    }
}
