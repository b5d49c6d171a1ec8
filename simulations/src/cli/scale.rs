//! `scale`: how time, traffic and memory grow with the number of nodes, databases or members of a fleet.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crdt::{DatabaseId, DatabaseName};
use hoarder_proto::placement::desired;
use hoarder_proto::registry::registry_id;
use serde::Serialize;

use super::args::ScaleArgs;
use super::run::measured_run;
use super::{Failure, write_json};
use crate::observe::{Checker, Observation, WorldView};
use crate::random::Random;
use crate::scenario::Scenario;
use crate::time::Time;
use crate::tool::plot::{as_f64, quantile, short};
use crate::tool::pool;

const MAX_NODES: usize = 1_000;
const MAX_DATABASES: usize = 10_000;
const MAX_MEMBERS: usize = 100;
const DATABASES_PER_MEMBER: usize = 2;
/// Databases per node in the hypothetical placement of a cluster without a fleet.
const PLACED_PER_NODE: usize = 10;

/// One row of the table.
#[derive(Debug, Serialize)]
struct Size {
    nodes: usize,
    /// 0 without a fleet, where every node keeps every database.
    members: usize,
    databases: usize,
    events: u64,
    /// Time from the last write to convergence.
    equal_after_s: Option<f64>,
    /// Network bytes per write and replica.
    bytes_per_write: f64,
    /// Mean bytes sent, in frames and gossip.
    bytes_per_node: u64,
    placement: Balance,
    /// Peak memory of the whole process.
    memory_mib: u64,
    seconds: f64,
}

/// The minimum, mean and maximum number of databases per node.
#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Balance {
    databases: usize,
    least: u64,
    mean: f64,
    most: u64,
    /// The share of databases that move when one node fails.
    moved_percent: f64,
}

/// Runs a light workload at each size, without faults.
pub(super) fn scale(args: &ScaleArgs) -> Result<(), Failure> {
    let base = crate::scenarios::load("scale").map_err(Failure::Input)?;
    let mut sizes: Vec<(usize, usize, usize)> =
        args.nodes.iter().map(|nodes| (*nodes, 0, 1)).collect();
    sizes.extend(args.databases.iter().map(|databases| (3, 0, *databases)));
    sizes.extend(
        args.members
            .iter()
            .map(|members| (*members, *members, members * DATABASES_PER_MEMBER)),
    );
    if sizes.is_empty() {
        sizes = vec![
            (3, 0, 1),
            (10, 0, 1),
            (30, 0, 1),
            (100, 0, 1),
            (3, 0, 100),
            (3, 0, 1_000),
            (5, 5, 10),
            (20, 20, 40),
        ];
    }
    if let Some((nodes, members, databases)) = sizes.iter().find(|(nodes, members, databases)| {
        !(1..=MAX_NODES).contains(nodes)
            || !(1..=MAX_DATABASES).contains(databases)
            || *members > MAX_MEMBERS
    }) {
        let limits = format!(
            "1 to {MAX_NODES} nodes, 1 to {MAX_DATABASES} databases and 1 to {MAX_MEMBERS} members"
        );
        return Err(Failure::Input(format!(
            "{limits} can be simulated, not {nodes}, {databases} and {members}"
        )));
    }
    println!(
        "| nodes | members | databases | events | equal after | bytes per write | bytes per node | holders per node | moved on a failure | memory | real time |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    let mut table = Vec::new();
    for (nodes, members, databases) in sizes {
        let size = if members > 0 {
            fleet(&base, members, args.seed)?
        } else {
            run(&base, nodes, databases, args.seed)?
        };
        println!("{}", size.row());
        table.push(size);
    }
    if let Some(path) = &args.out {
        write_json(path, &table)?;
    }
    Ok(())
}

impl Size {
    fn row(&self) -> String {
        let equal = self
            .equal_after_s
            .map_or("never".to_owned(), |time| format!("{time:.2} s"));
        let Balance {
            least,
            mean,
            most,
            moved_percent,
            ..
        } = self.placement;
        format!(
            "| {} | {} | {} | {} | {equal} | {} | {} | {least} / {mean:.1} / {most} | {moved_percent:.1} % | {} MiB | {:.1} s |",
            self.nodes,
            self.members,
            self.databases,
            self.events,
            short(self.bytes_per_write),
            self.bytes_per_node,
            self.memory_mib,
            self.seconds
        )
    }
}

/// A cluster in which every node keeps every database.
fn run(base: &Scenario, nodes: usize, databases: usize, seed: u64) -> Result<Size, Failure> {
    let mut light = Scenario {
        nodes,
        databases,
        ..base.clone()
    };
    // Enough clients and operations to write to every database in time.
    light.workload.clients = nodes.max(databases / 100).clamp(4, 64);
    light.workload.operations = light.workload.operations.max(databases as u64);
    measured(&light, seed)
}

/// A fleet whose clients call any member.
fn fleet(base: &Scenario, members: usize, seed: u64) -> Result<Size, Failure> {
    let mut light = Scenario {
        nodes: members,
        topology: crate::scenario::Topology::Mesh,
        ..base.clone()
    };
    light.fleet.members = members;
    light.fleet.databases = members * DATABASES_PER_MEMBER;
    light.fleet.clients = members;
    light.fleet.operations = (members * 10) as u64;
    light.fleet.lost_percent = 0;
    light.faults.seconds = 60;
    measured(&light, seed)
}

fn measured(light: &Scenario, seed: u64) -> Result<Size, Failure> {
    let began = std::time::Instant::now();
    let nodes = light.nodes;
    let members = light.fleet.members;
    let databases = if members > 0 {
        light.fleet.databases
    } else {
        light.databases
    };
    let failed =
        |what: String| Failure::Found(format!("{nodes} nodes, {databases} databases: {what}"));
    let placed = Placed::default();
    let run = || measured_run(light, seed, vec![Box::new(placed.clone())]);
    let (outcome, samples) = pool::guarded(run).map_err(failed)?;
    if let Some(it) = outcome.violation {
        return Err(failed(format!("{}: {}", it.checker, it.what)));
    }
    let bytes = |name: &str| outcome.marks.get(name).copied().unwrap_or(0);
    let equal_after_s = outcome.equal_after.map(|time| as_f64(time.0) / 1e6);
    let held = std::mem::take(&mut *placed.0.borrow_mut());
    Ok(Size {
        nodes,
        members,
        databases,
        events: outcome.events,
        equal_after_s,
        bytes_per_write: samples
            .get("bytes_per_write")
            .map_or(0.0, |samples| quantile(samples, 0.5)),
        bytes_per_node: (bytes("stream_bytes") + bytes("gossip_bytes")) / nodes as u64,
        placement: balance(
            nodes,
            databases,
            light.fleet.holders,
            seed,
            (members > 0).then_some(&held),
        ),
        memory_mib: memory_mib(),
        seconds: began.elapsed().as_secs_f64(),
    })
}

/// Records how many databases each node holds at the end.
#[derive(Debug, Clone, Default)]
struct Placed(Rc<RefCell<Vec<u64>>>);

impl Checker for Placed {
    fn name(&self) -> &'static str {
        "placed"
    }

    fn observe(&mut self, _: Time, _: &Observation<'_>, _: &WorldView<'_>) -> Result<(), String> {
        Ok(())
    }

    fn finish(&mut self, world: &WorldView<'_>) -> Result<(), String> {
        let registry = registry_id();
        let of_node = |node| {
            let kept = world
                .databases()
                .iter()
                .filter(|database| **database != registry && world.keeps(node, database));
            kept.count() as u64
        };
        *self.0.borrow_mut() = (0..world.nodes()).map(of_node).collect();
        Ok(())
    }
}

/// The balance of rendezvous hashing: observed if `held` has the copies of each member of a fleet, otherwise computed.
fn balance(
    nodes: usize,
    databases: usize,
    holders: u8,
    seed: u64,
    held: Option<&[u64]>,
) -> Balance {
    let mut random = Random::new(seed);
    let peers: Vec<_> = (0..nodes)
        .map(|id| crate::node::Node::new(id, random.next()).peer)
        .collect();
    let candidates: BTreeMap<_, u64> = peers.iter().map(|peer| (*peer, 1)).collect();
    let count = if held.is_some() {
        databases
    } else {
        databases.max(nodes * PLACED_PER_NODE)
    };
    let ids: Vec<DatabaseId> = (0..count)
        .filter_map(|n| DatabaseName::parse(&format!("placed-{n}")).ok())
        .map(|name| DatabaseId::of(&name, 0))
        .collect();
    let mut without = candidates.clone();
    peers.first().map(|peer| without.remove(peer));
    let mut computed: BTreeMap<_, u64> = peers.iter().map(|peer| (*peer, 0)).collect();
    let mut moved = 0;
    for id in &ids {
        let now = desired(id, &candidates, holders);
        for peer in &now {
            *computed.entry(*peer).or_default() += 1;
        }
        moved += u64::from(now != desired(id, &without, holders));
    }
    let per_node: Vec<u64> = if let Some(held) = held {
        held.to_vec()
    } else {
        computed.into_values().collect()
    };
    let all: u64 = per_node.iter().sum();
    let mean = as_f64(all) / as_f64(nodes.max(1) as u64);
    let moved_percent = as_f64(moved) * 100.0 / as_f64(ids.len().max(1) as u64);
    let least = per_node.iter().min().copied().unwrap_or(0);
    let most = per_node.iter().max().copied().unwrap_or(0);
    Balance {
        databases: count,
        least,
        mean,
        most,
        moved_percent,
    }
}

/// The peak resident memory; 0 if the system does not report it.
pub(super) fn memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap_or_default();
    line.split_whitespace()
        .next()
        .and_then(|kib| kib.parse::<u64>().ok())
        .unwrap_or(0)
        / 1_024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_are_spread_evenly_and_few_move_when_a_node_fails() {
        let spread = balance(20, 2_000, 2, 1, None);
        assert_eq!(spread.databases, 2_000);
        assert!(
            (spread.mean - 200.0).abs() < 1e-9 && spread.least > 140 && spread.most < 260,
            "{spread:?}"
        );
        // The failed node held two in twenty databases.
        assert!(
            spread.moved_percent > 5.0 && spread.moved_percent < 15.0,
            "{spread:?}"
        );
    }

    #[test]
    fn fleet_balance_uses_the_observed_placement() {
        let held = balance(3, 4, 2, 1, Some(&[2, 3, 3]));
        assert_eq!((held.least, held.most), (2, 3));
    }
}
