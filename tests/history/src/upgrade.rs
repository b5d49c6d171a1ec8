//! A fleet is upgraded one member at a time under load, from the [`OldRelease`].

use std::ops::Range;
use std::time::Duration;

use clap::Parser as _;
use harness::OldRelease;

use crate::plan::{Plan, Step};
use crate::record::{Call, Outcome, Time};
use crate::{Args, run_and_report};

/// The time between two upgrades. It exceeds the margin of an outage, so every mix of releases has calls that must succeed.
const CALM: Range<Duration> = Duration::from_secs(3)..Duration::from_millis(4_500);

/// A run of three members that consists only of their upgrades.
fn short_upgrade(release: &OldRelease) -> Args {
    // Contending clients would starve the unoptimized old binary.
    let features = "plain,counters,confirmed-reads,watches,ttl,retries";
    let mut args = Args::parse_from(["history", "--seed=0", "--seconds=0", "--features", features]);
    args.upgrade_from = Some(release.program().to_owned());
    args.out.push("upgrade");
    let is_suitable = |plan: Plan| {
        let mut steps = plan.steps.iter();
        plan.members == 3
            && steps.all(|step| !matches!(step, Step::Run(time) if !CALM.contains(time)))
    };
    while !is_suitable(Plan::new(&args)) {
        args.seed += 1;
        assert!(args.seed < 1_000_000, "no seed has a suitable schedule");
    }
    args
}

#[test]
#[ignore = "needs the binary of a release"]
fn fleet_keeps_its_promises_with_every_mix_of_old_and_new_members() {
    let args = short_upgrade(OldRelease::get());
    let (history, passed) = run_and_report(&args);
    assert!(passed);
    assert_eq!(history.outages.len(), Plan::new(&args).members);
    let later_starts = history.outages.iter().skip(1).map(|outage| outage.start);
    for (upgrade, next) in history.outages.iter().zip(later_starts.chain([Time::MAX])) {
        let is_write_in_between = |call: &Call| {
            matches!(call.outcome, Outcome::Written(_)) && (upgrade.end..next).contains(&call.end)
        };
        assert!(
            history.calls.iter().any(is_write_in_between),
            "no write succeeded after {}",
            upgrade.label
        );
    }
}
