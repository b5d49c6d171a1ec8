//! Random faults in clusters without a fleet.

use simulations::runner::{Extras, run};
use simulations::scenarios::load;

#[test]
fn invariants_hold_under_random_faults() {
    let scenario = load("swarm").unwrap();
    for seed in 2..4 {
        let outcome = run(&scenario, seed, Extras::default());
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn run_without_faults_and_writes_passes() {
    let scenario = load("chaos").unwrap();
    let plan = simulations::faults::Plan::default();
    let skip = (0..8)
        .flat_map(|client| (0..250).map(move |number| (client, number)))
        .collect();
    let outcome = run(
        &scenario,
        1,
        Extras {
            plan: Some(plan),
            skip,
            ..Extras::default()
        },
    );
    assert_eq!(outcome.violation, None);
    assert!(outcome.plan.strikes.is_empty());
}

#[test]
fn unreached_coverage_mark_is_reported() {
    let mut scenario = load("calm").unwrap();
    scenario.workload.operations = 10;
    scenario.reached = vec!["blocks_from_others".to_owned(), "power-loss".to_owned()];
    let outcome = run(&scenario, 0, Extras::default());
    assert_eq!(
        (outcome.violation, scenario.missed(&outcome.marks)),
        (None, vec!["power-loss"])
    );
}
