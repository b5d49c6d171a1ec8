//! Draws a fault plan from the seed, injects the faults and heals them.

use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::observe::{End, NodeId, Observation};
use crate::random::Random;
use crate::time::Time;
use crate::world::{Event, World};

mod kinds;
mod stalls;
pub use kinds::{FAULTS, Kind, number_of};
pub(crate) use stalls::Stalls;

/// One planned fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strike {
    /// When, in microseconds of virtual time.
    pub at_us: u64,
    /// The kind's number in [`FAULTS`].
    pub number: usize,
    /// The node that it strikes.
    pub node: NodeId,
    /// The second node of a fault between two.
    pub other: NodeId,
    /// A random parameter that each kind interprets in its own way.
    pub size: u64,
    /// How long, in microseconds.
    pub lasts_us: u64,
}

/// All faults of a run, by time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The faults.
    pub strikes: Vec<Strike>,
    /// The indexes of faults that other faults have scheduled.
    #[serde(skip)]
    pub(crate) parts: Vec<usize>,
}

impl Plan {
    /// These faults.
    #[must_use]
    pub fn of(strikes: Vec<Strike>) -> Self {
        Self {
            strikes,
            parts: Vec::new(),
        }
    }
}

/// Draws and schedules a world's faults.
pub(crate) fn plan(world: &mut World, random: &mut Random) {
    let faults = world.scenario.faults.clone();
    let mut kinds: Vec<usize> = (0..FAULTS.len())
        .filter(|number| {
            FAULTS.get(*number).is_some_and(|fault| {
                let name = fault.name.to_owned();
                fault.kind.is_some()
                    && ((faults.kinds.is_empty() && fault.is_drawn(world.fleet.is_enabled()))
                        || faults.kinds.contains(&name))
                    && !faults.without.contains(&name)
            })
        })
        .collect();
    let mut gap = faults.gap_ms;
    if faults.swarm {
        // A few frequent kinds find bugs that many rare ones miss.
        let keep = random.between(1, 6);
        while kinds.len() as u64 > keep {
            kinds.remove(random.index(kinds.len()));
        }
        gap = gap * random.between(20, 200) / 100;
    }
    let mut strikes = Vec::new();
    let mut at = Time::ms(500);
    let nodes = world.nodes.len();
    loop {
        at = at + Time(random.exponential(gap * 1_000));
        if gap == 0 || nodes == 0 || at >= Time::secs(faults.seconds) {
            break;
        }
        let Some(number) = random.pick(&kinds).copied() else {
            break;
        };
        let node = random.index(nodes);
        let other = (node + 1 + random.index(nodes.saturating_sub(1))) % nodes;
        let lasts_us = random.exponential(faults.lasts_ms * 1_000);
        strikes.push(Strike {
            at_us: at.0,
            number,
            node,
            other,
            size: random.next(),
            lasts_us,
        });
    }
    world.set_plan(Plan {
        strikes,
        parts: Vec::new(),
    });
}

impl World {
    /// Replaces the faults of a world in which nothing has happened yet.
    pub fn set_plan(&mut self, plan: Plan) {
        let first = self.faults.strikes.len();
        for (index, strike) in plan.strikes.iter().enumerate() {
            self.at(Time(strike.at_us), Event::Fault(first + index));
        }
        // Their events stay scheduled, but do nothing.
        for strike in &mut self.faults.strikes {
            strike.number = usize::MAX;
        }
        self.faults.strikes.extend(plan.strikes);
    }

    /// The faults of this world.
    #[must_use]
    pub fn plan(&self) -> Plan {
        let of_its_own = |(at, strike): &(usize, &Strike)| {
            strike.number != usize::MAX && !self.faults.parts.contains(at)
        };
        let strikes = self
            .faults
            .strikes
            .iter()
            .enumerate()
            .filter(of_its_own)
            .map(|(_, strike)| strike.clone())
            .collect();
        Plan {
            strikes,
            parts: Vec::new(),
        }
    }
}

/// A fault strikes.
pub(crate) fn strike(world: &mut World, index: usize) {
    let Some(strike) = world.faults.strikes.get(index).cloned() else {
        return;
    };
    let Some(kind) = FAULTS.get(strike.number).and_then(|fault| fault.kind) else {
        return;
    };
    if world.healed || world.nodes.get(strike.node).is_none_or(|node| node.gone) {
        return;
    }
    let stall = world.strike_stall(&strike);
    if stall.unwrap_or_else(|| kinds::strike(world, kind, &strike)) {
        *world.struck.entry(strike.number).or_default() += 1;
        world.mark(strike.number as u64);
        let text = FAULTS.get(strike.number).map_or("", |fault| fault.name);
        world.note(Some(strike.node), "fault", || text.to_owned());
        world.observe(&Observation::Fault {
            number: strike.number,
            node: Some(strike.node),
        });
        world.after(Time(strike.lasts_us), Event::Mend(index));
    }
}

/// Ends a lasting fault.
pub(crate) fn mend(world: &mut World, index: usize) {
    let Some(strike) = world.faults.strikes.get(index).cloned() else {
        return;
    };
    if let Some(kind) = FAULTS.get(strike.number).and_then(|fault| fault.kind) {
        kinds::mend(world, kind, &strike);
    }
}

impl World {
    /// Ends all faults, starts every node that is not gone, and stops the clients.
    pub fn heal(&mut self) {
        self.healed = true;
        self.stop_clients();
        let pairs: Vec<(NodeId, NodeId)> = self
            .net
            .paths_mut()
            .map(|(from, to, _)| (from, to))
            .collect();
        for (from, to) in pairs {
            self.restore_path(from, to);
        }
        for id in 0..self.nodes.len() {
            self.heal_node(id);
        }
        self.bridge_gaps();
        self.heal_fleet();
        self.note(None, "healed", String::new);
        self.observe(&Observation::Healed);
    }

    /// Connects the remaining nodes in a ring, since the lost ones may have been their only link.
    fn bridge_gaps(&mut self) {
        let here: Vec<NodeId> = self
            .nodes
            .iter()
            .filter(|node| !node.gone)
            .map(|node| node.id)
            .collect();
        if here.len() == self.nodes.len() {
            return;
        }
        for (at, id) in here.iter().enumerate() {
            let next = here.get((at + 1) % here.len()).copied().unwrap_or(*id);
            let Some(address) = self.nodes.get(next).map(|node| node.address.clone()) else {
                continue;
            };
            if next != *id
                && let Some(node) = self.nodes.get_mut(*id)
                && !node.bootstrap.contains(&address)
            {
                node.bootstrap.push(address.clone());
                self.dial_also(*id, address);
            }
        }
    }

    fn heal_node(&mut self, id: NodeId) {
        let now = self.now;
        let usual = kvdb_proto::replication::wire::PROTOCOL_VERSION;
        let Some(node) = self.nodes.get_mut(id).filter(|node| !node.gone) else {
            return;
        };
        node.end_after_turn = None;
        node.end_in_commit = None;
        let hostile = node.hostile.take().is_some();
        node.sync_factor = 1;
        node.stalls = Stalls::default();
        node.reads_blocked_until = now;
        let thaw = node.frozen.is_some();
        let rolled = std::mem::replace(&mut node.wire_version, usual) != usual;
        if thaw {
            node.frozen = Some(now);
        }
        let disk = node.disk_mut();
        let damaged = disk.is_damaged();
        disk.faults.full = false;
        disk.faults.lying = false;
        disk.faults.failing_syncs = 0;
        disk.faults.failing_reads.set(0);
        let incarnation = node.incarnation;
        let up = node.process().is_some();
        if thaw {
            self.at(now, Event::Thaw(id));
        }
        if damaged {
            // The operator replaces a corrupt disk.
            self.end_process(id, End::Disk);
            self.count("damaged_disks_replaced");
            self.at(now, Event::Boot(id));
        } else if !up {
            self.at(now, Event::Boot(id));
        } else if rolled
            || hostile
            || self
                .nodes
                .get(id)
                .and_then(Node::process)
                .is_some_and(|process| process.poisoned)
        {
            self.at(now, Event::Restart(id, incarnation));
        }
    }

    /// A path without faults.
    pub(crate) fn sound_path(&self, from: NodeId, to: NodeId) -> crate::net::Path {
        let mut path = self.scenario.path();
        let far = self.fleet.directives.far;
        if let Some(far) = far.filter(|it| [from, to].contains(&it.node)) {
            path.latency.0 += far.delay.0;
        }
        path
    }

    /// Ends a path's faults and delivers its held traffic.
    pub(crate) fn restore_path(&mut self, from: NodeId, to: NodeId) {
        let fresh = self.sound_path(from, to);
        let Some(path) = self.net.path(from, to) else {
            return;
        };
        let held = std::mem::replace(path, fresh).held;
        self.release(from, to, held.into());
    }

    /// Cuts or reconnects one direction.
    pub(crate) fn cut_path(&mut self, from: NodeId, to: NodeId, cut: bool) {
        let Some(path) = self.net.path(from, to) else {
            return;
        };
        path.cut = cut;
        if !cut {
            let held = std::mem::take(&mut path.held);
            self.release(from, to, held.into());
        }
    }

    fn release(&mut self, from: NodeId, to: NodeId, held: Vec<Event>) {
        let now = self.now;
        let Some(path) = self.net.path(from, to) else {
            return;
        };
        // Streams keep their order.
        let first = now + path.delay(&mut self.random);
        for (place, event) in held.into_iter().enumerate() {
            let at = self.in_order(&event, first + Time(place as u64));
            self.at(at, event);
        }
    }
}
