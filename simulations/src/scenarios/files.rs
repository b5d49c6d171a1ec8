//! Loads built-in scenarios and scenario files.

use crate::fleet::Directives;
use crate::scenario::{FleetSpec, Scenario};
use crate::script::Script;

macro_rules! built_in {
    ($($name:literal)*) => {
        /// Name and text.
        const BUILT_IN: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../scenarios/", $name, ".toml"))),)*];
    };
}

built_in! {
    "chaos" "swarm" "swarm-fleet" "chaos-fleet" "fleet-calm" "fleet-fewer" "fleet-more" "fleet-half" "fleet-grows" "fleet-invitations" "fleet-split" "fleet-joiner" "fleet-late" "fleet-empty" "fleet-retry" "fleet-race" "situation_01" "situation_02" "situation_03" "situation_04" "situation_05" "situation_06" "situation_07" "situation_08" "situation_09" "situation_10" "situation_11" "situation_12" "situation_13" "situation_14" "situation_15" "calm" "wide" "announced" "scale" "compaction" "purge" "mutation-hunt" "crowd" "retries" "gossip" "conditions" "upkeep" "snapshots" "joins" "expiry" "hostile" "strangers" "reads" "broad" "c03" "c04" "c05" "c09" "r02" "r21"
    "failover-kill" "failover-freeze" "failover-cut" "failover-restart" "failover-wan" "failover-third" "failover-late-delete"
    "updates" "updates-peers" "site" "site-interval" "counters" "counters-fleet"
    "quorum-wan" "delegation" "agreement-cuts" "agreement-crashes" "late-retries" "late-copies" "touches" "quorum-suspend"
    "call-groups" "quorum-long-lease" "hot-keys" "long-absence" "late-refusals" "composition" "composition-expiry" "locks" "locks-outage" "partitioned"
    "failover-hang" "agreement" "late-copies" "wrong-clock" "wrong-clock-peer" "fleet-upgrade"
    "fleet-upgrade-faults" "fleet-upgrade-level-2" "fleet-upgrade-level-5" "fleet-upgrade-level-6" "fleet-upgrade-level-7"
    "explicit-quorum"
    "repeated-attempt" "fenced-attempt" "raised-attempt" "attempt-in-snapshot" "surplus-attempts" "final-refusal" "delegation-behind" "owed-sync"
    "settlements" "stranded-attempts" "one-plain-attempt" "purge-late" "purge-trash" "voters" "voters-duel" "voters-joint" "voters-zones" "fleet-wiped" "agreement-five" "agreement-far"
    "quorum-recency" "quorum-changes" "quorum-two-winners" "quorum-lease" "quorum-read-lease" "quorum-raise" "quorum-joiner" "failover-decider"
    "groups" "groups-readers" "groups-key" "groups-removals" "groups-large" "groups-space" "spread" "large-blocks" "large-blocks-fleet"
    "groups-hub" "groups-renewals" "groups-revocation" "groups-moves" "groups-late-move" "groups-tickets"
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
    if let Some(node) = directives.upgrades.stranger(scenario.nodes) {
        return Err(format!(
            "{name}: cannot upgrade node {node}; the nodes are 0 to {}, and an `upgrade` line needs a `level` line",
            scenario.nodes.saturating_sub(1)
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
    fn invalid_scenario_is_refused_with_the_reason() {
        for (text, says) in [
            ("nodes = 2\nscript = \"1 put 9 /k a\"", "names node 9"),
            ("nodes = 2\n[fleet]\nmembers = 5", "5 members"),
            ("nodes = 2\n[fleet]\nmembers = 2\nholders = 0", "0 holders"),
            ("nodes = 0", "1 to 1000 nodes"),
            ("[faults]\nkinds = [\"flood\"]", "unknown fault flood"),
            ("script = 'quorum 3'", "must be 1 to 2"),
            ("script = 'drill kill 10'", "swarm = true"),
            ("script = 'expect plain soon'", "expect plain soon"),
            ("script = 'level 99 0'", "level 99 0"),
            ("nodes = 2\nscript = 'level 5 0 2'", "upgrade node 2"),
            ("script = '8 upgrade 0 1'", "needs a `level` line"),
            ("nodez = 2", "nodez"),
        ] {
            assert!(parse("x", text).unwrap_err().contains(says), "{text}");
        }
    }
}
