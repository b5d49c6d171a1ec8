//! A scenario and a seed determine a run. Separate processes differ in addresses, hash seeds and time, so comparing
//! them exposes a dependency on any of these.

use std::process::Command;

use simulations::runner::{Extras, run};
use simulations::scenarios::load;

/// The trace hash that `simulations replay` prints.
fn trace_in_child(scenario: &str, seed: u64) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulations"))
        .args(["replay", &seed.to_string(), "--scenario", scenario])
        .args(["--until", "0"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let (_, rest) = text.rsplit_once("trace ").unwrap();
    rest.split_whitespace().next().unwrap().to_owned()
}

fn assert_reproducible(scenario: &str, seed: u64) {
    let here = run(&load(scenario).unwrap(), seed, Extras::default());
    assert_eq!(
        here.trace.hex(),
        trace_in_child(scenario, seed),
        "{scenario}"
    );
}

#[test]
fn same_seed_gives_the_same_run_in_another_process() {
    for scenario in ["chaos", "snapshots", "chaos-fleet", "readers-freeze"] {
        assert_reproducible(scenario, 5);
    }
}

#[test]
fn different_seeds_give_different_runs() {
    for scenario in ["m01", "failover-late-delete"] {
        assert_ne!(trace_in_child(scenario, 5), trace_in_child(scenario, 6));
    }
}
