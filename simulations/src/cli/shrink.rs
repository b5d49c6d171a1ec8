//! `shrink`: minimizes the faults and writes of a failing seed.

use std::collections::BTreeSet;

use super::args::ShrinkArgs;
use super::{Failure, replay_command, scenario, write_json};
use crate::faults::{FAULTS, Plan};
use crate::runner::{Extras, run};
use crate::scenario::Scenario;
use crate::scenarios;
use crate::tool::{pool, shrink as search};

/// The file that `shrink` writes and `replay --only` reads.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Minimal {
    plan: Plan,
    /// Omitted writes, by client and number.
    skip: BTreeSet<(usize, u64)>,
}

impl Minimal {
    pub(super) fn extras(self) -> Extras {
        Extras {
            plan: Some(self.plan),
            skip: self.skip,
            ..Extras::default()
        }
    }
}

/// Removes faults, then writes, as long as the same checker fails.
pub(super) fn shrink(args: &ShrinkArgs) -> Result<(), Failure> {
    let seed = args.seed;
    let scenario = Scenario {
        swarm: false,
        ..scenarios::drawn(&scenario(&args.which)?, seed)
    };
    let (checker, plan) = match pool::guarded(|| run(&scenario, seed, Extras::default())) {
        Err(_) => (
            "panic",
            crate::world::World::new(&scenario, seed, Vec::new()).plan(),
        ),
        Ok(outcome) => {
            let Some(it) = outcome.violation else {
                return Err(Failure::Input(format!("seed {seed} has no violation")));
            };
            println!("{} at {} s: {}", it.checker, it.at, it.what);
            (it.checker, outcome.plan)
        }
    };
    let writes = every_write(&scenario);
    let minimal = |strikes: &[_], kept: &[_]| Minimal {
        plan: Plan::of(strikes.to_vec()),
        skip: &writes.iter().copied().collect::<BTreeSet<_>>() - &kept.iter().copied().collect(),
    };
    let fails =
        |candidate: Minimal| match pool::guarded(|| run(&scenario, seed, candidate.extras())) {
            Err(_) => checker == "panic",
            Ok(outcome) => outcome.violation.is_some_and(|it| it.checker == checker),
        };
    let mut tries = args.tries;
    let strikes = search::shrink(plan.strikes, &mut tries, |strikes| {
        fails(minimal(strikes, &writes))
    });
    let kept = search::shrink(writes.clone(), &mut tries, |kept| {
        fails(minimal(&strikes, kept))
    });
    println!("left: {} faults, {} writes", strikes.len(), kept.len());
    for strike in &strikes {
        let name = FAULTS.get(strike.number).map_or("?", |fault| fault.name);
        let at = crate::tool::plot::as_f64(strike.at_us) / 1e6;
        println!(
            "  at {at:.3} s {name}: n{} (n{})",
            strike.node, strike.other
        );
    }
    let default = || format!("seed-{seed}.json").into();
    let path = args.out.clone().unwrap_or_else(default);
    write_json(&path, &minimal(&strikes, &kept))?;
    let replay = replay_command(&args.which.scenario, seed);
    println!("{replay} --only {}", path.display());
    Ok(())
}

/// All writes, by client and number.
fn every_write(scenario: &Scenario) -> Vec<(usize, u64)> {
    let fleet = &scenario.fleet;
    let workload = &scenario.workload;
    let of_fleet = (fleet.clients, fleet.operations);
    let (clients, operations) = if fleet.members > 0 {
        of_fleet
    } else {
        (workload.clients, workload.operations)
    };
    let most = operations.div_ceil(clients.max(1) as u64);
    (0..clients)
        .flat_map(|client| (0..most).map(move |number| (client, number)))
        .collect()
}
