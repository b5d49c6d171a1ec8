//! The scenario of a run: loaded from a file, and varied by the seed.

#[cfg(feature = "cli")]
mod files;

use crate::fleet::Directives;
use crate::random::Random;
use crate::scenario::{Scenario, Topology};
#[cfg(feature = "cli")]
pub use files::{all, load};

/// The scenario that this seed runs: a random variant if it is a swarm.
#[must_use]
pub fn drawn(scenario: &Scenario, seed: u64) -> Scenario {
    let mut drawn = scenario.clone();
    if !scenario.swarm {
        return drawn;
    }
    // Independent of the run's own stream, which has the same seed.
    let mut random = Random::new(seed ^ 0x5eed_5a47);
    let directives = Directives::of(&scenario.script);
    if directives.mix {
        crate::fleet::mix::draw(&mut drawn, &mut random);
        return drawn;
    }
    if let Some(planned) = directives.drill {
        planned
            .drill
            .draw(planned.earliest, &mut drawn, &mut random);
        return drawn;
    }
    if scenario.fleet.members > 0 {
        draw_fleet(&mut drawn, &mut random);
        return drawn;
    }
    let topologies = [
        Topology::Mesh,
        Topology::Line,
        Topology::Ring,
        Topology::Star,
        Topology::Random,
    ];
    drawn.nodes = random.index(8) + 2;
    drawn.databases = if random.below(4) == 0 {
        random.index(5) + 1
    } else {
        1
    };
    drawn.topology = random.pick(&topologies).copied().unwrap_or(Topology::Mesh);
    drawn.latency_mean_us = 10_u64.pow(u32::try_from(random.between(2, 5)).unwrap_or(2));
    drawn.clock_skew_ms = if random.below(2) == 0 {
        0
    } else {
        random.below(7_200_000)
    };
    drawn.faults.swarm = true;
    drawn.faults.gap_ms = random.between(200, 5_000);
    drawn.faults.lasts_ms = random.between(100, 10_000);
    let workload = &mut drawn.workload;
    workload.clients = random.index(12) + 1;
    workload.keys = 10_u64.pow(u32::try_from(random.below(4)).unwrap_or(1));
    workload.hot_percent = u32::try_from(random.below(100)).unwrap_or(0);
    workload.delete_percent = u32::try_from(random.below(70)).unwrap_or(0);
    workload.batch_percent = u32::try_from(random.below(60)).unwrap_or(0);
    workload.large_permille = if random.below(3) == 0 { 10 } else { 0 };
    workload.sync_percent = u32::try_from(random.below(101)).unwrap_or(0);
    workload.think_ms = 10_u64.pow(u32::try_from(random.between(0, 3)).unwrap_or(1));
    workload.burst_percent = u32::try_from(random.below(100)).unwrap_or(0);
    drawn
}

/// Draws members, non-members, databases, holders, write quorum, clients and a few kinds of faults.
fn draw_fleet(drawn: &mut Scenario, random: &mut Random) {
    let members = random.index(6) + 3;
    drawn.nodes = members
        + if random.below(3) == 0 {
            random.index(2) + 1
        } else {
            0
        };
    drawn.latency_mean_us = 10_u64.pow(u32::try_from(random.between(2, 4)).unwrap_or(2));
    drawn.clock_skew_ms = if random.below(2) == 0 {
        0
    } else {
        random.below(7_200_000)
    };
    drawn.faults.swarm = true;
    drawn.faults.gap_ms = random.between(1_500, 8_000);
    drawn.faults.lasts_ms = random.between(500, 12_000);
    let mut percent = |most: u64| u32::try_from(random.below(most + 1)).unwrap_or(0);
    let fleet = &mut drawn.fleet;
    fleet.members = members;
    fleet.read_percent = percent(60);
    fleet.delete_percent = percent(50);
    fleet.conditional_percent = percent(50);
    fleet.batch_percent = percent(40);
    fleet.local_percent = percent(15);
    fleet.prefer_percent = percent(30);
    fleet.repeat_percent = percent(40);
    fleet.lost_percent = percent(20);
    fleet.databases = random.index(5) + 1;
    fleet.holders = u8::try_from(random.index(members) + 1).unwrap_or(2);
    if fleet.holders > hoarder_proto::limits::MAX_HOLDERS {
        fleet.holders = 3;
    }
    drawn.script = format!(
        "{}\nquorum {}\n",
        drawn.script,
        random.between(1, fleet.holders.into())
    );
    fleet.clients = random.index(10) + 1;
    fleet.keys = random.between(2, 60);
    fleet.think_ms = random.between(100, 1_500);
    fleet.quiet_ms = random.between(2_000, 15_000);
    fleet.grace_ms = random.between(20_000, 90_000);
    // Some non-members join later.
    let latest = drawn.faults.seconds.max(21);
    let mut line = |stranger| {
        (random.below(2) == 0).then(|| format!("{} add {stranger}\n", random.between(20, latest)))
    };
    drawn
        .script
        .extend((members..drawn.nodes).filter_map(&mut line));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swarm_draws_the_same_profile_for_the_same_seed_only() {
        for name in ["swarm", "swarm-fleet"] {
            let swarm = load(name).unwrap();
            assert_eq!(drawn(&swarm, 3), drawn(&swarm, 3));
            assert_ne!(drawn(&swarm, 3), drawn(&swarm, 4));
        }
        assert!(
            load("none")
                .unwrap_err()
                .contains("`simulations scenarios`")
        );
        assert!(
            load("swarms")
                .unwrap_err()
                .contains("similar names: swarm, swarm-fleet")
        );
    }

    #[test]
    fn fleet_swarm_draws_every_quorum_for_every_number_of_holders() {
        let swarm = load("swarm-fleet").unwrap();
        let pair = |drawn: Scenario| {
            (
                drawn.fleet.holders,
                Directives::of(&drawn.script).quorum.unwrap(),
            )
        };
        let pairs: std::collections::BTreeSet<_> =
            (0..500).map(|seed| pair(drawn(&swarm, seed))).collect();
        assert_eq!(
            pairs,
            (1..=5)
                .flat_map(|holders| (1..=holders).map(move |quorum| (holders, quorum)))
                .collect()
        );
    }

    #[test]
    fn a_swarm_of_fleets_has_no_more_holders_than_members() {
        let swarm = load("swarm-fleet").unwrap();
        for seed in 0..200 {
            let drawn = drawn(&swarm, seed);
            assert!(
                usize::from(drawn.fleet.holders) <= drawn.fleet.members
                    && drawn.fleet.members <= drawn.nodes
            );
        }
    }
}
