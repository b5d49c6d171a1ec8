//! Scenarios as tests: each case from faults of other systems, and a little chaos at every run.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what tests are built from"
)]

mod cases;
mod cases_wide;
mod chaos;
mod determinism;
mod fleet;

use std::collections::BTreeMap;
use std::ops::Range;

use simulations::runner::{Extras, run};
use simulations::scenarios::load;

/// Where these seeds do not take the ways that a scenario names, so many further ones may.
const MORE: u64 = 20;

/// Runs a scenario: no seed may find anything, and together they must take the ways that it names. Which one does changes with
/// every change of what is sent.
fn check(name: &str, seeds: Range<u64>) {
    let scenario = load(name).unwrap_or_else(|what| panic!("{what}"));
    let mut marks = BTreeMap::new();
    for seed in seeds.start..seeds.end + MORE {
        if seed >= seeds.end && scenario.missed(&marks).is_empty() {
            return;
        }
        let outcome = run(&scenario, seed, Extras::default());
        assert_eq!(outcome.violation, None, "scenario {name}, seed {seed}");
        assert!(
            outcome.equal_after.is_some(),
            "scenario {name}, seed {seed}: never equal"
        );
        for (mark, times) in outcome.marks {
            *marks.entry(mark).or_default() += times;
        }
    }
    assert_eq!(
        scenario.missed(&marks),
        [""; 0],
        "scenario {name}: no seed took these ways"
    );
}
