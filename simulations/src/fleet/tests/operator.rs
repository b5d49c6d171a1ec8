//! An operator who changes members and holders, while clients check that each read sees the latest confirmed write.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::partition::Layout;
use crdt::{DatabaseId, Dot, Partitioning};
use hoarder_proto::internal::Voters;
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::Code;
use hoarder_proto::{Durability, Input};

use super::harness::{Harness, SECOND, TIMEOUT, Token, Write, key, name};
use crate::fleet::FleetObservation;
use crate::observe::NodeId;
use crate::time::Time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Creates the database with default settings.
    Create,
    Add(NodeId),
    /// Stops a member for good.
    Stop(NodeId),
    Drain(NodeId),
    Forget(NodeId),
    /// Sets N and W.
    Resize(u8, u8),
}

pub(super) struct Operator {
    pub(super) fleet: Harness,
    pub(super) databases: Vec<DatabaseId>,
    partitioning: Option<Partitioning>,
    /// The members that have started, and are neither stopped for good nor forgotten.
    pub(super) members: BTreeSet<NodeId>,
    request: Option<Token>,
    writes: Vec<(Token, DatabaseId)>,
    reads: Vec<Token>,
    confirmed: BTreeMap<DatabaseId, Vec<(Token, Dot)>>,
    next_call: Time,
}

impl Operator {
    /// A fleet of one, with room for `machines` members.
    pub(super) fn new(seed: u64, machines: usize, partitioning: Option<Partitioning>) -> Self {
        let mut fleet = Harness::with_founders(seed, 1, machines);
        fleet.world.scenario.fleet.quiet_ms = 100;
        let layout =
            partitioning.map(|partitioning| Layout::new(&name("a"), partitioning).unwrap());
        let names = layout.map_or(vec![name("a")], |layout| layout.names().to_vec());
        let databases = names
            .iter()
            .map(|name| fleet.track(name.as_str(), 0))
            .collect();
        fleet.start(0);
        Self {
            fleet,
            databases,
            partitioning,
            members: [0].into(),
            request: None,
            writes: Vec::new(),
            reads: Vec::new(),
            confirmed: BTreeMap::new(),
            next_call: Time::ZERO,
        }
    }

    pub(super) fn pick<T>(&mut self, all: impl IntoIterator<Item = T>) -> T {
        let mut all = Vec::from_iter(all);
        all.swap_remove(
            self.fleet
                .world
                .random
                .below(all.len() as u64)
                .try_into()
                .unwrap(),
        )
    }

    /// The number of registry blocks that any member has. Each is one step of a procedure.
    pub(super) fn steps(&self) -> u64 {
        let blocks = self
            .members
            .iter()
            .map(|member| self.fleet.blocks(*member, registry_id()));
        blocks.max().unwrap()
    }

    /// The sets of voters that a node knows, each with its write quorum.
    pub(super) fn voters(&self, node: NodeId, database: DatabaseId) -> Vec<(Vec<NodeId>, usize)> {
        let sets = self.fleet.controller(node).voters(&database).into_iter();
        sets.map(|Voters { peers, write }| {
            (
                peers.into_iter().map(|it| self.fleet.node_of(it)).collect(),
                write.into(),
            )
        })
        .collect()
    }

    /// Lets time pass, with a write and a read at most every `interval`. Forgotten members get calls too.
    pub(super) fn run(&mut self, ms: u64, interval: u64) {
        self.fleet.run(ms);
        for (token, database) in self
            .writes
            .extract_if(.., |(token, _)| self.fleet.code(*token).is_some())
        {
            if let (Code::Done, answer) = &self.fleet.recorded().replies[&token] {
                self.confirmed
                    .entry(database)
                    .or_default()
                    .push((token, answer.dot.unwrap()));
            }
        }
        for token in self
            .reads
            .extract_if(.., |token| self.fleet.code(*token).is_some())
        {
            assert_ne!(self.fleet.code(token), Some(Code::Absent), "a stale read");
        }
        let up: Vec<_> = self
            .fleet
            .members()
            .filter(|it| self.fleet.is_up(*it))
            .collect();
        if self.fleet.world.now < self.next_call || up.is_empty() {
            return;
        }
        self.next_call = self.fleet.world.now + Time::ms(interval);
        let writer = self.pick(up.clone());
        let reader = self.pick(up);
        let database = self.pick(self.databases.clone());
        let write = Write {
            conditional: self.pick([false, false, true]),
            ..Write::default()
        };
        self.writes
            .push((self.fleet.write(writer, database, write), database));
        if let Some((latest, _)) = self.confirmed.get(&database).and_then(|it| it.last()) {
            self.reads
                .push(self.fleet.get(reader, database, &key(*latest)));
        }
    }

    /// Repeats an action until it has taken full effect, and calls `between` in every millisecond until that returns true.
    pub(super) fn perform(&mut self, action: Action, mut between: impl FnMut(&mut Self) -> bool) {
        let deadline = self.fleet.world.now + Time::secs(120);
        let mut is_calm = false;
        self.request = None;
        while !(self.attempt(action) && self.is_settled()) {
            assert!(self.fleet.world.now < deadline, "{action:?} did not finish");
            if is_calm {
                self.run(50, 200);
            } else {
                self.run(1, 25);
                is_calm = between(self);
                // The member that had the request may have failed.
                self.request.take_if(|_| is_calm);
            }
        }
    }

    fn is_settled(&self) -> bool {
        self.members.iter().all(|node| {
            let controller = self.fleet.controller(*node);
            let is_placed = |database: &DatabaseId| {
                let mut desired = controller.desired(database);
                desired.sort();
                let serves = |peer: &_| {
                    let node = self.fleet.node_of(*peer);
                    !self.members.contains(&node) || self.fleet.is_ready(node, *database)
                };
                let quorum = controller.write_quorum(database);
                let wanted = controller.registry().live(database).map(|it| it.settings.write_quorum());
                wanted.is_none() || (wanted == Some(quorum) && desired.iter().all(serves) && controller.voters(database) == [Voters { peers: desired, write: quorum }])
            };
            let all_vote = matches!(&self.voters(*node, registry_id())[..], [(all, _)] if self.members.iter().all(|it| all.contains(it)));
            let is_heard = |other: &NodeId| other == node || controller.membership().last_beat(&self.fleet.peer(*other), self.fleet.uptime(*node)).is_some();
            all_vote && self.members.iter().all(is_heard) && self.databases.iter().all(is_placed)
        })
    }

    /// Returns whether every member knows of the action, and otherwise requests it.
    fn attempt(&mut self, action: Action) -> bool {
        let others: Vec<_> = self
            .members
            .iter()
            .copied()
            .filter(|it| action != Action::Forget(*it))
            .collect();
        let is_known = others.iter().all(|it| self.knows(*it, action));
        match action {
            Action::Stop(node) if self.members.remove(&node) => self.fleet.crash(node),
            Action::Forget(node) if is_known => drop(self.members.remove(&node)),
            Action::Add(node) if is_known && self.members.insert(node) => {
                // A node starts with the members that its invitation names.
                self.fleet.world.fleet.members.insert(node);
                self.fleet.start(node);
            }
            _ if is_known
                || self
                    .request
                    .is_some_and(|token| self.fleet.record(token).is_none()) => {}
            _ => {
                let node = self.pick(others);
                self.request = Some(self.request(node, action));
            }
        }
        is_known
    }

    fn knows(&self, node: NodeId, action: Action) -> bool {
        let controller = self.fleet.controller(node);
        let settings = controller
            .registry()
            .live(&self.databases[0])
            .map(|it| it.settings);
        match action {
            Action::Create => settings.is_some(),
            Action::Add(it) => controller.membership().is_member(&self.fleet.peer(it)),
            Action::Stop(_) => true,
            Action::Drain(it) => self
                .databases
                .iter()
                .all(|db| settings.is_some() && !self.fleet.has_claim(node, it, *db)),
            Action::Forget(it) => !controller.membership().is_member(&self.fleet.peer(it)),
            Action::Resize(holders, quorum) => settings.is_some_and(|settings| {
                (settings.holders, settings.write_quorum()) == (holders, quorum)
            }),
        }
    }

    fn request(&mut self, node: NodeId, action: Action) -> Token {
        let fleet = &mut self.fleet;
        let partitioning = self.partitioning;
        let token = fleet.world.fleet.number();
        match action {
            Action::Add(it) => return fleet.add_member(node, fleet.peer(it)),
            Action::Forget(it) => {
                let holders = (self.members.len() - usize::from(self.members.contains(&it)))
                    .try_into()
                    .unwrap();
                for &database in self.databases.iter().filter(|_| holders == 1) {
                    fleet
                        .world
                        .observe_fleet(&FleetObservation::Holders { database, holders });
                }
                return fleet.forget(node, fleet.peer(it));
            }
            Action::Drain(it) => fleet.input(it, Input::Drain(true)),
            Action::Stop(_) => {}
            Action::Create => {
                fleet.world.run_controller(node, |controller, now| {
                    (
                        (),
                        match partitioning {
                            Some(partitioning) => controller.create_partitioned(
                                token,
                                &name("a"),
                                Some(partitioning),
                                None,
                                now + TIMEOUT,
                            ),
                            None => {
                                controller.create_database(token, &name("a"), None, now + TIMEOUT)
                            }
                        },
                    )
                });
            }
            Action::Resize(holders, quorum) => {
                for &database in &self.databases {
                    fleet
                        .world
                        .observe_fleet(&FleetObservation::Holders { database, holders });
                    fleet
                        .world
                        .observe_fleet(&FleetObservation::Quorum { database, quorum });
                }
                let durability = Some(Durability::Require(quorum));
                fleet.world.run_controller(node, |controller, now| {
                    (
                        (),
                        controller.reconfigure(
                            token,
                            &name("a"),
                            holders,
                            durability,
                            now + TIMEOUT,
                        ),
                    )
                });
            }
        }
        token
    }

    /// Asserts that a plain write, a conditional write and a read succeed through a node.
    #[track_caller]
    pub(super) fn assert_serves(&mut self, node: NodeId, database: DatabaseId) {
        for conditional in [false, true] {
            let write = self.fleet.write(
                node,
                database,
                Write {
                    conditional,
                    ..Write::default()
                },
            );
            self.fleet.await_done(write, 5);
            self.writes.push((write, database));
        }
        self.fleet.assert_readable(node, database);
    }

    #[track_caller]
    pub(super) fn assert_complete(&mut self) {
        self.fleet.run(3 * SECOND);
        for database in self.databases.clone() {
            let node = self.pick(self.members.clone());
            self.assert_serves(node, database);
            let writes: Vec<_> = self
                .confirmed
                .get(&database)
                .into_iter()
                .flatten()
                .map(|(_, dot)| *dot)
                .collect();
            for voter in self.voters(node, database).remove(0).0 {
                self.fleet
                    .until(30, |it| it.has_writes(voter, database, &writes));
            }
        }
    }
}
