//! What `make sim` does not cover. It runs every scenario on seeds 0 and 1.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "test helpers")]

mod agreement_model;
mod app;
mod cases_wide;
mod chaos;
mod determinism;
mod fleet;

use std::collections::BTreeMap;
use std::ops::Range;

use simulations::runner::{Extras, run};
use simulations::scenarios::load;

/// A scenario gets up to this many further seeds to reach its coverage marks.
const EXTRA_SEEDS: u64 = 20;

/// Every seed must converge without a violation, and together they must reach the scenario's coverage marks.
fn check(name: &str, seeds: Range<u64>) {
    let scenario = load(name).unwrap_or_else(|what| panic!("{what}"));
    let mut marks = BTreeMap::new();
    for seed in seeds.start..seeds.end + EXTRA_SEEDS {
        if seed >= seeds.end && scenario.missed(&marks).is_empty() {
            return;
        }
        let outcome = run(&scenario, seed, Extras::default());
        assert_eq!(outcome.violation, None, "scenario {name}, seed {seed}");
        assert!(
            outcome.equal_after.is_some(),
            "scenario {name}, seed {seed}: no convergence"
        );
        for (mark, times) in outcome.marks {
            *marks.entry(mark).or_default() += times;
        }
    }
    assert_eq!(
        scenario.missed(&marks),
        [""; 0],
        "scenario {name}: unreached coverage marks"
    );
}
