//! `mutations`: each small fault in the engine must be found by a checker.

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
    use crdt::mutation::{Defect, Mutation, switch};

    use super::{Failure, MutationArgs};
    use crate::cli::run::many;
    use crate::scenarios;

    /// Where faults of the engine are looked for, in this order.
    const SCENARIOS: &[&str] = &[
        "chaos",
        "mutation-hunt",
        "calm",
        "wide",
        "gossip",
        "announced",
        "retries",
        "snapshots",
        "joins",
        "compaction",
        "conditions",
        "upkeep",
        "expiry",
        "reads",
        "hostile",
        "strangers",
        "crowd",
    ];

    /// Where faults of fleets are looked for.
    const FLEETS: &[&str] = &[
        "chaos-fleet",
        "situation_14",
        "situation_05",
        "situation_07",
        "situation_09",
        "situation_01",
        "situation_04",
    ];

    /// Where some are found soonest.
    const FIRST: &[(&str, &str)] = &[
        ("fleet-listing-skips-quorum", "readers-recency"),
        ("fleet-listing-no-failover", "readers-failover"),
        ("fleet-watch-resumes-from-now", "readers-failover"),
        ("fleet-read-skips-quorum", "quorum-recency"),
        ("fleet-write-skips-quorum", "quorum-recency"),
        ("fleet-quorum-from-holders", "quorum-recency"),
        ("fleet-lease-never-expires", "quorum-lease"),
        ("fleet-read-lease-never-expires", "quorum-read-lease"),
        ("fleet-write-ignores-read-lease", "quorum-read-lease"),
        ("fleet-check-waits-for-all", "failover-freeze"),
        ("fleet-no-fast-failover", "failover-freeze"),
        ("fleet-replaces-at-once", "failover-restart"),
        ("fleet-lowered-at-once", "quorum-lease"),
        ("fleet-unseasoned-counts", "fleet-empty"),
        ("fleet-weaker-retry", "fleet-retry"),
        ("fleet-all-decide", "fleet-race"),
        ("fleet-drain-ignored", "situation_08"),
        ("fleet-invitation-not-reserved", "fleet-invitations"),
        ("fleet-claim-here", "fleet-split"),
        ("fleet-unready-counts", "quorum-joiner"),
        ("fleet-releases-unasked", "fleet-late"),
        ("fleet-never-freezes", "fleet-half"),
        ("fleet-least-raised", "quorum-raise"),
        ("fleet-serves-at-once", "quorum-two-winners"),
        ("fleet-asks-nobody", "situation_14"),
        ("fleet-image-unnoticed", "situation_14"),
        ("fleet-store-ignored", "situation_14"),
        ("fleet-compares-nothing", "situation_14"),
        ("merge-before-superseded", "crowd"),
        ("request-replaced", "retries"),
        ("foreign-block-taken", "strangers"),
        ("gossip-block-lost", "gossip"),
        ("snapshot-unstaged", "snapshots"),
        ("snapshot-other-view", "snapshots"),
        ("snapshot-new-rows", "joins"),
        ("snapshot-requests-lost", "snapshots"),
        ("snapshot-heads-added", "snapshots"),
        ("truncated-unheld", "snapshots"),
        ("token-across-reset", "compaction"),
        ("condition-ignored", "conditions"),
        ("seen-ignored", "conditions"),
        ("own-forgotten", "conditions"),
        ("upkeep-takes-all", "upkeep"),
        ("forgotten-early", "upkeep"),
        ("credit-kept", "calm"),
        ("announcement-ignored", "announced"),
        ("expiry-ignored", "expiry"),
        ("replica-kept-after-failed-read", "reads"),
    ];

    /// A [`Mutation`] or a [`Defect`].
    #[derive(Clone, Copy)]
    enum Bug {
        Mutation(Mutation),
        Defect(Defect),
    }

    impl Bug {
        fn all() -> impl Iterator<Item = Self> {
            Mutation::ALL
                .iter()
                .copied()
                .map(Self::Mutation)
                .chain(Defect::ALL.iter().copied().map(Self::Defect))
        }

        fn name(self) -> &'static str {
            match self {
                Self::Mutation(mutation) => mutation.name(),
                Self::Defect(defect) => defect.name(),
            }
        }

        fn about(self) -> &'static str {
            match self {
                Self::Mutation(mutation) => mutation.about(),
                Self::Defect(defect) => defect.about(),
            }
        }

        fn switch(self, on: bool) {
            match self {
                Self::Mutation(mutation) => switch(on.then_some(mutation)),
                Self::Defect(defect) => Defect::switch(on.then_some(defect)),
            }
        }
    }

    struct Found {
        scenario: String,
        seeds: u64,
        checker: String,
    }

    /// Prints the table; an error when one was missed, or something is found without any.
    pub(in crate::cli) fn mutations(args: &MutationArgs) -> Result<(), Failure> {
        let names: Vec<&str> = Bug::all().map(Bug::name).collect();
        if let Some(name) = args
            .only
            .iter()
            .find(|name| !names.contains(&name.as_str()))
        {
            return Err(Failure::Input(format!(
                "unknown mutation {name}; choose from {}",
                names.join(", ")
            )));
        }
        let chosen =
            |one: &Bug| args.only.is_empty() || args.only.iter().any(|name| name == one.name());
        // A panic of mutated code is expected here, and reported in the table.
        std::panic::set_hook(Box::new(|_| {}));
        println!(
            "| mutation | what it breaks | found by | scenario | seeds |\n| --- | --- | --- | --- | ---: |"
        );
        let mut missed = Vec::new();
        let mut baseline_failures = Vec::new();
        for mutation in Bug::all().filter(chosen) {
            match hunt(mutation, args, &mut baseline_failures)? {
                Some(Found {
                    scenario,
                    seeds,
                    checker,
                }) => {
                    println!(
                        "| {} | {} | {checker} | {scenario} | {seeds} |",
                        mutation.name(),
                        mutation.about()
                    );
                }
                None => {
                    println!(
                        "| {} | {} | **missed** | | |",
                        mutation.name(),
                        mutation.about()
                    );
                    missed.push(mutation.name());
                }
            }
        }
        baseline_failures.sort();
        baseline_failures.dedup();
        match (missed.is_empty(), baseline_failures.is_empty()) {
            (true, true) => Ok(()),
            (false, _) => Err(Failure::Found(format!("missed: {}", missed.join(", ")))),
            _ => Err(Failure::Found(format!(
                "violations also occur without a mutation: {}",
                baseline_failures.join("; ")
            ))),
        }
    }

    /// Tries one fault under each scenario until a checker finds it. What is found must be found because of the fault: a seed
    /// that has something without it too is passed by, and told.
    fn hunt(
        mutation: Bug,
        args: &MutationArgs,
        baseline_failures: &mut Vec<String>,
    ) -> Result<Option<Found>, Failure> {
        for name in tried(mutation, args) {
            let scenario = scenarios::load(name).map_err(Failure::Input)?;
            let mut next = 0;
            while next < args.seeds {
                mutation.switch(true);
                let report = many(&scenario, next..args.seeds, args.jobs, false);
                mutation.switch(false);
                let Some((seed, checker, _)) = report.violations.into_iter().next() else {
                    break;
                };
                let without = many(&scenario, seed..seed + 1, args.jobs, false);
                match without.violations.first() {
                    Some((_, checker, what)) => {
                        baseline_failures.push(format!("{name}, seed {seed}: {checker}: {what}"));
                    }
                    None => {
                        return Ok(Some(Found {
                            scenario: scenario.name,
                            seeds: seed + 1,
                            checker,
                        }));
                    }
                }
                next = seed + 1;
            }
        }
        Ok(None)
    }

    /// The scenarios under which it is looked for, in this order.
    fn tried(mutation: Bug, args: &MutationArgs) -> Vec<&str> {
        if !args.scenario.is_empty() {
            return args.scenario.iter().map(String::as_str).collect();
        }
        let first = FIRST
            .iter()
            .filter(|(name, _)| *name == mutation.name())
            .map(|(_, scenario)| *scenario);
        let mut names: Vec<&str> = first.collect();
        let others = if mutation.name().starts_with("fleet-") {
            FLEETS
        } else {
            SCENARIOS
        };
        for name in others {
            if !names.contains(name) {
                names.push(name);
            }
        }
        names
    }
}
