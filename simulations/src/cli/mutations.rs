//! `mutations`: a checker must detect each deliberate bug.

use super::Failure;
use super::args::MutationArgs;

/// Reruns this command through cargo with the `mutations` feature.
#[cfg(not(feature = "mutations"))]
pub(super) fn mutations(_: &MutationArgs) -> Result<(), Failure> {
    const CARGO_ARGS: &str = "run --release -p simulations --features mutations";

    let failed = |cause: String| {
        Failure::Input(format!(
            "{cause}; run `cargo {CARGO_ARGS} -- mutations` in the source tree"
        ))
    };
    let status = std::process::Command::new("cargo")
        .args(CARGO_ARGS.split(' '))
        .args(["--manifest-path", env!("CARGO_MANIFEST_PATH"), "--"])
        .args(std::env::args_os().skip(1))
        .status()
        .map_err(|error| failed(format!("cannot run cargo: {error}")))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(Failure::Found("see above".to_owned())),
        Some(2) => Err(Failure::Input("see above".to_owned())),
        _ => Err(failed(format!("cargo failed ({status})"))),
    }
}

#[cfg(feature = "mutations")]
pub(super) use switched::mutations;

#[cfg(feature = "mutations")]
mod switched {
    use std::collections::BTreeMap;
    use std::ops::Range;

    use crdt::internal::Flaw;
    use crdt::mutation::{Defect, Mutation, switch};

    use super::{Failure, MutationArgs};
    use crate::cli::run::many;
    use crate::scenarios;

    /// This command's own earlier output, which names a scenario and a seed for each mutation.
    const KNOWN: &str = include_str!("../../mutations.md");
    /// Where the search continues if the known scenario misses, for mutations of the engine and of the fleet.
    const ENGINE_SCENARIOS: &str = "chaos mutation-hunt calm wide gossip announced retries snapshots joins compaction \
        conditions upkeep expiry reads hostile strangers crowd";
    const FLEET_SCENARIOS: &str = "chaos-fleet situation_14 situation_05 situation_07 situation_09 situation_01 situation_04 agreement";

    /// One seed of a scenario. Problems are listed by scenario, then by seed.
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct ScenarioSeed {
        name: String,
        seed: u64,
    }

    /// The violation, if any, of each scenario and seed that ran without a mutation.
    type Baselines = BTreeMap<ScenarioSeed, Option<String>>;

    /// Prints the table. Fails if a mutation is missed, or a seed also fails without one.
    pub(in crate::cli) fn mutations(args: &MutationArgs) -> Result<(), Failure> {
        let mutations = Mutation::ALL
            .iter()
            .map(|mutation| (mutation.name(), mutation.about()));
        let defects = Defect::ALL
            .iter()
            .map(|defect| (defect.name(), defect.about()));
        let flaws = Flaw::ALL.iter().map(|flaw| (flaw.name(), flaw.about()));
        let (names, abouts): (Vec<_>, Vec<_>) = mutations.chain(defects).chain(flaws).unzip();
        if let Some(name) = args
            .only
            .iter()
            .find(|name| !names.contains(&name.as_str()))
        {
            let names = names.join(", ");
            return Err(Failure::Input(format!(
                "unknown mutation {name}; choose from {names}"
            )));
        }
        // A panic of mutated code is expected here, and reported in the table.
        std::panic::set_hook(Box::new(|_| {}));
        println!("| mutation | what it breaks | found by | scenario | seed |");
        println!("| --- | --- | --- | --- | ---: |");
        let mut problems = Vec::new();
        let mut baselines = Baselines::new();
        for (name, about) in names.into_iter().zip(abouts) {
            if args.only.is_empty() || args.only.iter().any(|it| it == name) {
                let found = hunt(name, args, &mut baselines)?.unwrap_or_else(|| {
                    problems.push(format!("missed: {name}"));
                    "**missed** | |".to_owned()
                });
                println!("| {name} | {about} | {found} |");
            }
        }
        problems.extend(
            baselines
                .into_iter()
                .filter_map(|(ScenarioSeed { name, seed }, what)| {
                    Some(format!(
                        "{name} fails without a mutation at seed {seed}: {}",
                        what?
                    ))
                }),
        );
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Failure::Found(problems.join("\n")))
        }
    }

    /// Finds a seed that fails only with the mutation, and returns the table's last three cells.
    fn hunt(
        mutation: &str,
        args: &MutationArgs,
        baselines: &mut Baselines,
    ) -> Result<Option<String>, Failure> {
        for (name, mut seeds) in search_order(mutation, args) {
            let scenario = scenarios::load(name).map_err(Failure::Input)?;
            let first_violation = |mutation, seeds| {
                switch(Mutation::named(mutation));
                Defect::switch(Defect::named(mutation));
                Flaw::switch(Flaw::named(mutation));
                many(&scenario, seeds, args.jobs, false)
                    .violations
                    .into_iter()
                    .next()
            };
            while let Some((seed, checker, _)) = first_violation(mutation, seeds.clone()) {
                let run = ScenarioSeed {
                    name: name.to_owned(),
                    seed,
                };
                let baseline = baselines.entry(run).or_insert_with(|| {
                    first_violation("", seed..seed + 1)
                        .map(|(_, rule, what)| format!("{rule}: {what}"))
                });
                if baseline.is_none() {
                    return Ok(Some(format!("{checker} | {} | {seed}", scenario.name)));
                }
                seeds.start = seed + 1;
            }
        }
        Ok(None)
    }

    /// The known seed, then the other seeds of its scenario, then the fallback scenarios.
    fn search_order<'a>(mutation: &str, args: &'a MutationArgs) -> Vec<(&'a str, Range<u64>)> {
        let all_seeds = |name| (name, 0..args.seeds);
        if !args.scenario.is_empty() {
            return args
                .scenario
                .iter()
                .map(String::as_str)
                .map(all_seeds)
                .collect();
        }
        let known = KNOWN.lines().find_map(|row| {
            let mut cells = row.split('|').map(str::trim);
            cells.nth(1).filter(|name| *name == mutation)?;
            Some((cells.nth(2)?, cells.next()?.parse::<u64>().ok()?))
        });
        let fallback = if mutation.starts_with("fleet-") {
            FLEET_SCENARIOS
        } else {
            ENGINE_SCENARIOS
        };
        let first = known.map(|(name, _)| name);
        let others = fallback.split(' ').filter(|name| Some(*name) != first);
        let known = known.map(|(name, seed)| (name, seed..seed + 1));
        known
            .into_iter()
            .chain(first.into_iter().chain(others).map(all_seeds))
            .collect()
    }
}
