//! Standalone nodes that share the first database by tickets. Each drives the production [`Group`] beside its replication.
//!
//! Node 0 founds the group, and the others start as strangers with a database of the same name. A group's record is durable at
//! once. Connections are not gated, so the state machines must refuse strangers by themselves.

mod checks;
mod operations;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crdt::snapshot::Purpose;
use crdt::testing::FakeVerifier;
use crdt::{DatabaseId, ReplicaState, SnapshotWrite, Store as _, VersionVector, View as _};
use hoarder_proto::internal::group::{
    Group, Host, Presence, Request, Response, Right, SubscriptionState, Ticket,
};
use kvdb_proto::PeerId;
use kvdb_proto::engine::machine::{Reply, Work};
use kvdb_proto::identity::peer_of;
use kvdb_proto::internal::{GroupRules, Subscribers, group_rules, set_group_rules};
use kvdb_proto::replication::access::Policy;
use kvdb_proto::replication::internal::session_progress;
use kvdb_proto::replication::machine::Output;
use kvdb_proto::replication::sync::{Holders, RepairFailure};

use crate::net::ConnId;
use crate::node::Reservation;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;
pub(crate) use operations::Operation;

const TICK: Time = Time::ms(500);
/// The probability that a request or a response is lost, in millionths.
const LOSS: u32 = 100_000;

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Subscriber {
    group: Option<Group>,
    is_paused: bool,
    /// The peer progress file.
    holders: Holders,
    /// It is no writer, but writes, and syncs with every node as if all were writers.
    is_rogue: bool,
    is_leaving: bool,
    is_repairing: bool,
    /// At the last tick.
    connections: BTreeMap<PeerId, ConnId>,
}

/// The state of a scenario with `group` lines.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// The mean interval of each operation at each node.
    rates: Vec<(Operation, Time)>,
    nodes: BTreeMap<NodeId, Subscriber>,
    tickets: Vec<Ticket>,
    audit: checks::Audit,
}

impl Groups {
    pub(crate) fn of(script: &str) -> Self {
        let lines = script.lines().map(crate::script::words);
        Self {
            rates: lines.filter_map(|it| Operation::parse(&it)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !self.rates.is_empty()
    }

    fn node(&mut self, id: NodeId) -> &mut Subscriber {
        self.nodes.entry(id).or_default()
    }

    fn group(&self, id: NodeId) -> Option<&Group> {
        self.nodes.get(&id)?.group.as_ref()
    }

    fn subscribed(&self, id: NodeId) -> Option<&Group> {
        self.group(id).filter(|it| it.is_subscribed())
    }

    fn is_writer(&self, id: NodeId) -> bool {
        self.subscribed(id).map(Group::right) == Some(Right::Write)
    }
}

impl World {
    pub(crate) fn start_group(&mut self, id: NodeId) -> Option<()> {
        let me = self.peer_of(id).filter(|_| self.groups.is_enabled())?;
        let node = self.groups.node(id);
        (node.is_leaving, node.is_repairing) = (false, false);
        let holders = node.holders.clone();
        self.process_mut(id)?.machine.recall(holders);
        let name = "database-0".parse().ok()?;
        self.update_group(id, |group, host| {
            *group = match group.take() {
                Some(stored) => Group::decode(me, stored.encode()).ok(),
                None => (id == 0).then(|| Group::found(me, [7; 16], (name, 0), host)),
            };
        });
        self.apply_rules(id);
        self.spawn(id, TICK, move |world| world.tick_group(id));
        Some(())
    }

    /// Whether the node's front end passes a write to the engine.
    pub(crate) fn admits_writes(&self, id: NodeId) -> bool {
        let is_open = |database: DatabaseId| {
            self.process(id).is_some_and(|it| {
                let rules = group_rules(&it.machine.access().rules);
                it.engine.replica(&database).is_some() && !rules.read_only.contains_key(&database)
            })
        };
        !self.groups.is_enabled() || self.shared().is_some_and(is_open)
    }

    fn shared(&self) -> Option<DatabaseId> {
        self.databases.first().copied()
    }

    fn shared_state(&self, id: NodeId) -> Option<ReplicaState> {
        let store = self.nodes.get(id)?.disk().contents();
        store.view(&self.shared()?).ok()?.state().ok()
    }

    fn shared_blocks(&self, id: NodeId) -> VersionVector {
        let state = self.shared_state(id);
        state.map(|it| it.merged()).unwrap_or_default()
    }

    /// What each peer with a session has on disk.
    fn shared_sessions(&self, id: NodeId) -> Option<BTreeMap<PeerId, VersionVector>> {
        let sessions = session_progress(&self.process(id)?.machine, &self.shared()?);
        Some(sessions.into_iter().map(|it| (it.0, it.1.0)).collect())
    }

    fn update_group<T>(
        &mut self,
        id: NodeId,
        change: impl FnOnce(&mut Option<Group>, &mut Host<'_>) -> T,
    ) -> Option<T> {
        let (merged, node) = (self.shared_blocks(id), self.nodes.get(id)?);
        let mut host = Host {
            signer: &node.signer,
            verifier: &mut FakeVerifier,
            now_ms: node.clock.read(self.now).0,
            merged: &merged,
        };
        let group = &mut self.groups.node(id).group;
        let before = group.as_ref().map(Group::encode);
        let result = change(group, &mut host);
        if group.as_ref().map(Group::encode) != before {
            let text = self.describe_subscriber(id);
            self.note(Some(id), "roster", || text);
            self.apply_rules(id);
        }
        Some(result)
    }

    fn apply_rules(&mut self, id: NodeId) -> Option<()> {
        let (database, is_writer) = (self.shared()?, self.groups.is_writer(id));
        let (node, mut rules) = (self.groups.node(id), GroupRules::default());
        node.is_rogue &= !is_writer;
        if node.is_rogue {
            let peers: BTreeSet<PeerId> = self.by_peer.keys().copied().collect();
            let writers = peers.clone();
            rules.share(database, Subscribers { peers, writers });
        } else if let Some(group) = &node.group {
            group.add_rules(&mut rules);
        }
        rules.paused.extend(node.is_paused.then_some(database));
        let leaving = node.is_leaving.then_some((database, "unsubscribing"));
        rules.read_only.extend(leaving);
        let mut policy = Policy {
            allow: Some(BTreeSet::new()),
            guests: true,
            ..Policy::default()
        };
        set_group_rules(&mut policy.rules, rules);
        self.review_bans();
        let now = self.now;
        let process = self.process_mut(id)?;
        let (uptime, machine) = (process.uptime(now).duration(), &mut process.machine);
        let is_admitted =
            |it: &PeerId| policy.of(it).replicates() && !machine.access().of(it).replicates();
        let admitted: Vec<PeerId> = machine.connected_peers().filter(is_admitted).collect();
        for output in machine.set_access(Arc::new(policy), uptime) {
            self.output(id, output);
        }
        self.arm(id);
        // The gate reconnects a guest that is admitted.
        for peer in admitted {
            let address = self.nodes.get(self.node_of(&peer)?)?.address.clone();
            self.output(id, Output::Disconnect(peer));
            let redial = Output::Redial(peer, vec![address]);
            self.spawn(id, Time::ms(50), move |world| world.output(id, redial));
        }
        Some(())
    }

    fn tick_group(&mut self, id: NodeId) {
        // Idle ticks would take most of a run's time.
        let pause = if self.healed { Time(TICK.0 * 4) } else { TICK };
        self.spawn(id, pause, move |world| world.tick_group(id));
        self.audit_subscriber(id);
        if id == 0 {
            self.audit_convergence();
        }
        self.operate(id);
        self.observe_presence(id);
        for other in (0..self.nodes.len()).filter(|it| *it != id) {
            self.exchange_rosters(id, other, 2);
        }
        self.roll_back(id);
        if self.random.below(10) == 0
            && let Some(process) = self.process(id)
        {
            self.groups.node(id).holders = process.machine.all_holders();
        }
    }

    fn observe_presence(&mut self, id: NodeId) -> Option<()> {
        let connection = |it| Some((self.peer_of(it)?, self.net.conns_of(id, it).next()?.0));
        let mut current: BTreeMap<_, _> = self.net.connected(id).filter_map(connection).collect();
        // The gate disconnects a guest after a while, and the guest then asks again.
        if self.random.below(8) == 0 {
            let me = self.peer_of(id)?;
            let host = |peer: &PeerId| self.process(self.node_of(peer)?);
            current.retain(|peer, _| {
                host(peer).is_some_and(|it| it.machine.access().of(&me).replicates())
            });
        }
        let node = self.groups.node(id);
        let before = std::mem::replace(&mut node.connections, current.clone());
        let stayed = |peer: &PeerId| {
            let now = current.get(peer);
            now.is_some_and(|now| before.get(peer).is_none_or(|it| it == now))
        };
        let presence = Presence {
            state: if node.is_paused || node.is_leaving {
                SubscriptionState::Paused
            } else {
                SubscriptionState::Active
            },
            name: None,
            addresses: vec![self.nodes.get(id)?.address.clone()],
        };
        self.update_group(id, |group, host| {
            group.as_mut().map(|it| it.observe(presence, stayed, host))
        })?
    }

    /// A request arrives at once, or never. `None` if it or its response is lost.
    fn ask_group(&mut self, id: NodeId, other: NodeId, request: &Request) -> Option<Response> {
        self.net.conns_of(id, other).next()?;
        self.net.conns_of(other, id).next()?;
        let is_lost = |world: &mut Self, from, to| {
            world.net.is_cut(from, to) || (!world.healed && world.random.millionths(LOSS))
        };
        if self.nodes.get(other)?.frozen.is_some() || is_lost(self, id, other) {
            return None;
        }
        let (me, request) = (self.peer_of(id)?, Request::decode(request.encode())?);
        let response = self.update_group(other, |group, host| match group {
            Some(group) => group.respond(me, &request, host),
            None => request.refusal(),
        })?;
        Response::decode(response.encode()).filter(|_| !is_lost(self, other, id))
    }

    fn exchange_rosters(&mut self, id: NodeId, other: NodeId, rounds: u8) -> Option<()> {
        let (me, peer) = (self.peer_of(id)?, self.peer_of(other)?);
        let request = self.groups.group(id)?.request(&peer)?;
        // Real nodes are connected only if one of them dials the other.
        let dials = |from, to: &PeerId| {
            let group = self.groups.group(from);
            group.is_some_and(|it| it.wanted_peers().contains_key(to))
        };
        (rounds > 0 && (dials(id, &peer) || dials(other, &me))).then_some(())?;
        let response = self.ask_group(id, other, &request)?;
        let delay = Time(self.random.below(TICK.0 / 3));
        self.spawn(id, delay, move |world| {
            world.update_group(id, |group, host| {
                if let Some(group) = group {
                    group.responded(peer, &request, response, host);
                }
            });
            world.exchange_rosters(id, other, rounds - 1);
        });
        Some(())
    }

    fn roll_back(&mut self, id: NodeId) -> Option<()> {
        let (database, state) = (self.shared()?, self.shared_state(id)?);
        let sessions = self.shared_sessions(id)?;
        let now = self.process(id)?.uptime(self.now).duration();
        let author = |replica: &_| peer_of(&state.vv.get(replica)?.author.public_key);
        let node = self.groups.node(id);
        let group = node.group.as_mut().filter(|it| it.is_subscribed())?;
        let plan = group.rollback(&state.merged(), &sessions, author, now)?;
        if std::mem::replace(&mut node.is_repairing, true) {
            return None;
        }
        self.groups.audit.allow_rollback(id);
        self.note(Some(id), "rollback", || format!("{plan:?}"));
        let frozen = true;
        self.submit_then(
            id,
            Work::Freeze { database, frozen },
            move |world, reply| {
                let now = world.now;
                let (Reply::Done(Ok(())), Some(process)) = (reply, world.process_mut(id)) else {
                    world.groups.node(id).is_repairing = false;
                    return;
                };
                let (now, purpose) = (process.uptime(now).duration(), Purpose::ReplaceAndLose);
                for output in process.machine.repair(database, plan.from, purpose, now) {
                    world.output(id, output);
                }
                world.arm(id);
            },
        );
        Some(())
    }

    /// Checks an output of replication, and ends a rollback as `Database::repair` does.
    pub(crate) fn group_output(&mut self, id: NodeId, output: &Output<Reservation>) {
        if !self.groups.is_enabled() {
            return;
        }
        self.audit_output(id, output);
        if let Output::Repaired(database, outcome) = output {
            let (database, write, frozen) = (*database, SnapshotWrite::Discard, false);
            if outcome.as_ref().is_err_and(|it| *it != RepairFailure::Busy) {
                self.submit_then(id, Work::Stage { database, write }, |_, _| ());
            }
            self.submit_then(id, Work::Freeze { database, frozen }, move |world, _| {
                world.groups.node(id).is_repairing = false;
            });
        }
    }
}
