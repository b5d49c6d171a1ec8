//! Features in combination: each seed of a scenario with the `mix` directive switches on a random subset.

use std::fmt::Write as _;

use crdt::DatabaseId;

use crate::random::Random;
use crate::scenario::Scenario;
use crate::world::World;

/// The longest TTL that a client sets.
pub(super) const MAX_TTL_MS: u64 = 4_000;

/// Sets the scenario's fleet and workload, and appends directives to its script.
pub(crate) fn draw(scenario: &mut Scenario, random: &mut Random) {
    let [
        ttls,
        conditions,
        retries,
        purge,
        watches,
        edge,
        growth,
        idle_closing,
        offsets,
        quiet,
    ] = [(); 10].map(|()| random.below(2) == 0);
    let faulty = scenario.faults.gap_ms > 0;
    let start = scenario.fleet.start_ms / 1_000;
    let end = scenario.faults.seconds;
    let script = &mut scenario.script;
    let mut directive = |line: String| _ = write!(script, "\n{line}");

    let members = 3 + random.index(3);
    let fleet = &mut scenario.fleet;
    fleet.members = if growth {
        1 + random.index(members - 1)
    } else {
        members
    };
    for joiner in fleet.members..members {
        directive(format!("{} add {joiner}", random.between(start, end / 2)));
    }
    scenario.nodes = members + usize::from(edge);
    if edge {
        let access = if random.below(3) == 0 {
            "read-only"
        } else {
            "writable"
        };
        directive(format!("edge {members} {access}"));
    }
    if idle_closing {
        // The watched database never closes, so it needs a slot of its own.
        fleet.databases += usize::from(watches);
        directive(format!("max-open {}", 2 + usize::from(watches)));
    } else {
        fleet.databases = 1 + random.index(2);
    }
    // A holder refuses to wait for more holders than the database has yet.
    fleet.prefer_percent *= u32::from(!growth);
    fleet.keys = random.between(2, 10);
    fleet.conditional_percent *= u32::from(conditions);
    fleet.repeat_percent *= u32::from(retries);
    fleet.lost_percent *= u32::from(retries);
    if conditions {
        directive("chain".to_owned());
    }
    if ttls {
        directive("touch 10".to_owned());
        directive("update 15".to_owned());
        directive(format!("ttl {}", random.between(20, 90)));
    }
    if purge {
        directive("purge 10".to_owned());
        // A purge discards history whether or not a peer has it.
        scenario.history.holders = 0;
    }
    if watches {
        directive("readers".to_owned());
    }
    if offsets {
        // Within the grace period of expiry, or up to the documented tolerance for retries.
        let limits = [scenario.upkeep.grace_ms / 2, 1_800_000];
        scenario.clock_skew_ms = random.pick(&limits).copied().unwrap_or(0);
    }
    if quiet {
        let from = random.between(start + 5, end / 2);
        let seconds = random.between(15, 90);
        let calls = if random.below(3) == 0 {
            "nothing"
        } else {
            "reads"
        };
        directive(format!("quiet {from} {} {calls}", from + seconds));
        scenario.faults.seconds += seconds;
    }
    scenario.faults.swarm = faulty;
}

impl World {
    /// Whether every add to a counter has ended. In a mix or with a site, also whether the edge replicas have every database, and
    /// all copies have the same blocks, even closed ones.
    pub(crate) fn copies_settled(&self) -> bool {
        let settled = |name| {
            let database = DatabaseId::of(name, 0);
            let copies = (0..self.nodes.len()).map(|id| (id, self.stored(id, &database)));
            let mut copies = copies.filter(|(id, copy)| copy.is_some() || self.is_edge(*id));
            copies
                .next()
                .is_some_and(|(_, first)| copies.all(|(_, copy)| copy == first))
        };
        let has_edges = self.fleet.directives.mix || !self.fleet.directives.site.is_empty();
        self.fleet.counters.are_settled() && (!has_edges || self.fleet.names.iter().all(settled))
    }
}
