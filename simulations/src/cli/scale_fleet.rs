//! `scale-fleet`: a large fleet loses a member for good while clients call all others.

use hoarder_proto::claims::Readiness;

use super::Failure;
use super::args::ScaleFleetArgs;
use super::scale::memory_mib;
use crate::checkers;
use crate::scenario::{Scenario, Topology};
use crate::time::Time;
use crate::world::World;

/// The virtual time that the restoration may take.
const RESTORE_SECONDS: u64 = 3_600;
/// Clients run for this long before the loss.
const LEAD_SECONDS: u64 = 5;

pub(super) fn run(args: &ScaleFleetArgs) -> Result<(), Failure> {
    let began = std::time::Instant::now();
    let (scenario, lost_at) = scenario(args);
    let mut world = World::new(&scenario, args.seed, checkers::all(&scenario));
    advance(&mut world, lost_at + Time::secs(1))?;
    let affected = under_replicated(&world);
    while under_replicated(&world) > 0 {
        if world.now > lost_at + Time::secs(RESTORE_SECONDS) {
            let left = under_replicated(&world);
            return Err(Failure::Found(format!(
                "{left} databases lack a holder after {RESTORE_SECONDS} s"
            )));
        }
        let next = world.now + Time::secs(1);
        advance(&mut world, next)?;
    }
    let marks = world.checkers().iter().flat_map(|checker| checker.marks());
    let calls = marks.filter(|(name, _)| *name == "calls_within_limit");
    println!(
        "| members | databases | lost copies | restored after | calls, each within 2 s | memory | real time |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    println!(
        "| {} | {} | {affected} | {} s | {} | {} MiB | {:.0} s |",
        args.members,
        args.databases,
        world.now.since(lost_at).duration().as_secs(),
        calls.map(|(_, count)| count).sum::<u64>(),
        memory_mib(),
        began.elapsed().as_secs_f64()
    );
    Ok(())
}

/// The scenario, and the time at which its first holder is lost.
fn scenario(args: &ScaleFleetArgs) -> (Scenario, Time) {
    let count = |number| usize::try_from(number).unwrap_or(usize::MAX);
    // The databases are created after half of this time, and are placed by its end.
    let start = 30 + args.databases / args.members / 2;
    let lost_at = start + LEAD_SECONDS;
    let mut scenario = Scenario {
        nodes: count(args.members),
        topology: Topology::Mesh,
        script: format!("quorum 2\nexpect plain 2\nexpect conditional 2\n{lost_at} down h0"),
        ..Scenario::default()
    };
    scenario.faults.gap_ms = 0;
    scenario.faults.seconds = lost_at + RESTORE_SECONDS;
    let fleet = &mut scenario.fleet;
    fleet.members = count(args.members);
    fleet.databases = count(args.databases);
    fleet.holders = 3;
    fleet.lost_percent = 0;
    fleet.start_ms = start * 1_000;
    fleet.think_ms = args.members * 100;
    fleet.grace_ms = 10_000;
    (scenario, Time::secs(lost_at))
}

fn advance(world: &mut World, until: Time) -> Result<(), Failure> {
    while world.step(until) {}
    match world.violation() {
        Some(it) => Err(Failure::Found(format!("{}: {}", it.checker, it.what))),
        None => {
            world.rest_until(until);
            Ok(())
        }
    }
}

/// The number of databases with fewer than three ready holders among the running members.
fn under_replicated(world: &World) -> usize {
    let names = world.fleet.names.iter();
    let ids = names.map(|name| crdt::DatabaseId::of(name, 0));
    ids.filter(|id| {
        let running = (0..world.nodes.len()).filter_map(|node| world.controller(node));
        let ready = running.filter(|it| it.readiness(id) == Readiness::Ready);
        ready.count() < 3
    })
    .count()
}
