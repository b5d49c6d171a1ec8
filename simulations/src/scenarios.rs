//! Loads built-in scenarios and scenario files.

use crate::fleet::Directives;
use crate::random::Random;
use crate::scenario::{FleetSpec, Scenario, Topology};
use crate::script::Script;

macro_rules! built_in {
    ($($name:literal)*) => {
        /// Name and text.
        const BUILT_IN: &[(&str, &str)] = &[$(($name, include_str!(concat!("../scenarios/", $name, ".toml"))),)*];
    };
}

built_in! {
    "chaos" "swarm" "swarm-fleet" "chaos-fleet" "fleet-calm" "fleet-fewer" "fleet-more" "fleet-half" "fleet-grows" "fleet-invitations" "fleet-split" "fleet-joiner" "fleet-late" "fleet-empty" "fleet-retry" "fleet-race" "situation_01" "situation_02" "situation_03" "situation_04" "situation_05" "situation_06" "situation_07" "situation_08" "situation_09" "situation_10" "situation_11" "situation_12" "situation_13" "situation_14" "situation_15" "calm" "wide" "announced" "scale" "compaction" "purge" "mutation-hunt" "crowd" "retries" "gossip" "conditions" "upkeep" "snapshots" "joins" "expiry" "hostile" "strangers" "reads" "broad" "c03" "c04" "c05" "c09" "r02" "r21"
    "failover-kill" "failover-freeze" "failover-cut" "failover-restart" "failover-wan" "failover-third" "failover-late-delete"
    "updates" "updates-peers" "site" "site-interval" "counters" "counters-fleet"
    "quorum-wan" "delegation" "agreement-cuts" "agreement-crashes" "late-retries" "late-copies" "touches" "quorum-suspend"
    "call-groups" "quorum-long-lease" "hot-keys" "long-absence" "late-refusals" "composition" "composition-expiry" "locks" "locks-outage" "partitioned"
    "failover-hang" "agreement" "late-copies" "wrong-clock" "wrong-clock-peer" "fleet-upgrade"
    "fleet-upgrade-faults" "fleet-upgrade-level-2" "explicit-quorum"
    "purge-late" "voters" "voters-duel" "voters-joint" "voters-zones" "fleet-wiped" "agreement-five" "agreement-far"
    "quorum-recency" "quorum-changes" "quorum-two-winners" "quorum-lease" "quorum-read-lease" "quorum-raise" "quorum-joiner" "failover-decider"
    "groups" "groups-readers" "groups-key" "groups-removals"
    "fleet-large" "mesh" "growth" "growth-override" "mixed" "mixed-calm"
    "c06" "c08" "c10" "d01" "d02" "d05" "d06" "d13"
    "d14" "d18" "d19" "d20" "d22" "g05" "g06" "m01"
    "m06" "m07" "m08" "m09" "m10" "r01" "r09" "r18"
    "r19" "r20" "r10" "r11" "r12" "r13" "d11" "d21" "d23" "t02" "t06"
    "readers-recency" "readers-failover" "readers-kill" "readers-freeze" "readers-cut" "readers-swarm"
}

/// All built-in scenarios. A test ensures that each parses.
#[must_use]
pub fn all() -> Vec<Scenario> {
    BUILT_IN
        .iter()
        .filter_map(|(name, text)| parse(name, text).ok())
        .collect()
}

/// A scenario by its name, or from a file.
///
/// # Errors
/// When there is none, or its text is wrong.
pub fn load(name: &str) -> Result<Scenario, String> {
    if let Some((name, text)) = BUILT_IN.iter().find(|(built_in, _)| *built_in == name) {
        return parse(name, text);
    }
    let path = std::path::Path::new(name);
    if path
        .extension()
        .is_some_and(|extension| extension == "toml")
    {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
        return parse(name, &text);
    }
    let like: Vec<&str> = BUILT_IN
        .iter()
        .map(|(known, _)| *known)
        .filter(|known| is_like(known, name))
        .collect();
    let like = if like.is_empty() {
        String::new()
    } else {
        format!("; similar names: {}", like.join(", "))
    };
    Err(format!(
        "unknown scenario {name}{like}; run `simulations scenarios` for the list, or pass a path ending in .toml"
    ))
}

/// Whether one name contains the other, or both share a prefix.
fn is_like(known: &str, name: &str) -> bool {
    let begins = name
        .get(..3)
        .is_some_and(|begin| known.starts_with(&begin.to_lowercase()));
    !name.is_empty() && (begins || known.contains(name) || name.contains(known))
}

fn parse(name: &str, text: &str) -> Result<Scenario, String> {
    let scenario: Scenario = toml::from_str(text).map_err(|error| format!("{name}: {error}"))?;
    let script = Script::parse(&scenario.script).map_err(|what| format!("{name}: {what}"))?;
    if let Some(node) = script.stranger(scenario.nodes) {
        return Err(format!(
            "{name}: the script names node {node}, but the nodes are 0 to {}",
            scenario.nodes.saturating_sub(1)
        ));
    }
    let FleetSpec {
        members, holders, ..
    } = scenario.fleet;
    if members > scenario.nodes || !(1..=hoarder_proto::limits::MAX_HOLDERS).contains(&holders) {
        let most = hoarder_proto::limits::MAX_HOLDERS;
        return Err(format!(
            "{name}: invalid fleet of {members} members and {holders} holders; members must not exceed nodes, and holders must be 1 to {most}"
        ));
    }
    let directives = Directives::of(&scenario.script);
    if let Some(quorum) = directives
        .quorum
        .filter(|quorum| !(1..=holders).contains(quorum))
    {
        return Err(format!(
            "{name}: the write quorum is {quorum}; with {holders} holders it must be 1 to {holders}"
        ));
    }
    if (directives.drill.is_some() || directives.mix) && !scenario.swarm {
        return Err(format!(
            "{name}: each seed draws its own drill or mix; set `swarm = true`"
        ));
    }
    for kind in scenario.faults.kinds.iter().chain(&scenario.faults.without) {
        if crate::faults::number_of(kind).is_none() {
            return Err(format!(
                "{name}: unknown fault {kind}; run `simulations faults` for the list"
            ));
        }
    }
    if scenario.nodes == 0 || scenario.nodes > MAX_NODES {
        return Err(format!(
            "{name}: 1 to {MAX_NODES} nodes can be simulated, not {}",
            scenario.nodes
        ));
    }
    Ok(scenario)
}

const MAX_NODES: usize = 1_000;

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
    if let Some((drill, earliest)) = directives.drill {
        drill.draw(earliest, &mut drawn, &mut random);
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
    fn all_scenarios_can_be_read_and_are_named_after_their_files() {
        for (name, text) in BUILT_IN {
            let scenario = parse(name, text).unwrap();
            assert_eq!(scenario.name, *name);
            assert!(!scenario.about.is_empty(), "{name}");
            assert!(!scenario.reached.is_empty(), "{name} names no mark");
        }
        assert_eq!(all().len(), BUILT_IN.len());
    }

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
    fn what_cannot_be_run_is_refused_with_the_reason() {
        for (text, says) in [
            ("nodes = 2\nscript = \"1 put 9 /k a\"", "names node 9"),
            ("nodes = 2\n[fleet]\nmembers = 5", "5 members"),
            ("nodes = 2\n[fleet]\nmembers = 2\nholders = 0", "0 holders"),
            ("nodes = 0", "1 to 1000 nodes"),
            ("[faults]\nkinds = [\"flood\"]", "unknown fault flood"),
            ("script = 'quorum 3'", "must be 1 to 2"),
            ("script = 'drill kill 10'", "swarm = true"),
            ("script = 'expect plain soon'", "expect plain soon"),
            ("nodez = 2", "nodez"),
        ] {
            assert!(parse("x", text).unwrap_err().contains(says), "{text}");
        }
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
