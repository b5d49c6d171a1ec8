//! Standalone nodes that share the first database by tickets. Each drives the production [`Group`] beside its replication.
//!
//! Node 0 founds the group, and the others start as strangers with a database of the same name. A group's record is durable at
//! once. Any node may found a new group later, and the others may move there. In a scenario that issues no tickets, all nodes form a key group instead.

mod checks;
mod disks;
mod moves;
mod operations;
mod owners;
mod rights;
mod space;
pub(crate) mod stories;
#[cfg(test)]
mod tests;
mod tickets;

use std::collections::{BTreeMap, BTreeSet};

use crdt::testing::FakeVerifier;
use crdt::{DatabaseId, ReplicaState, Store as _, VersionVector, View as _};
use kvdb_proto::PeerId;
use kvdb_proto::internal::admission::InvitationId;
use kvdb_proto::internal::{GroupRules, Subscribers};
use kvdb_proto::replication::access::{Allow, Policy};
use kvdb_proto::replication::machine::Output;
use kvdb_proto::replication::sync::PeerProgress;
use kvdb_sharing::{
    Departure, Group, GroupProtocol, Host, LocalCopy, Presence, Request, Response,
    SubscriptionState, SubscriptionView,
};

use crate::node::Reservation;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;
pub(crate) use operations::Operation;

const TICK: Time = Time::ms(500);
/// The probability that a request or a response is lost, in millionths.
const LOSS: u32 = 100_000;
/// The most calls to one peer in a row.
const CALLS: u8 = 3;

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent faults")]
struct Subscriber {
    group: Option<Group>,
    is_paused: bool,
    /// The peer progress file.
    holders: PeerProgress,
    /// It is no writer, but writes, and syncs with every node as if all were writers.
    is_rogue: bool,
    departure: Option<Departure>,
    /// It is replacing its group.
    is_moving: bool,
    /// The database's disk is gone, and the user has not yet abandoned it.
    lacks_disk: bool,
    /// `None` while the disk has no limit.
    gauge: Option<space::Gauge>,
    /// The node has not started since a restore.
    is_restored: bool,
    backups: Vec<disks::RecordBackup>,
    /// For how many ticks after the faults the node has reported an obstacle.
    blocked_ticks: u32,
    /// For how many of them that obstacle has advised a new group.
    stuck_ticks: u32,
}

/// The state of a scenario with `group` lines.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    rates: Vec<operations::OperationRate>,
    nodes: BTreeMap<NodeId, Subscriber>,
    tickets: Vec<tickets::TicketAudit>,
    uses: BTreeMap<InvitationId, tickets::UsesAudit>,
    /// No request is lost.
    is_calm: bool,
    /// What every move does with its extra blocks, if a story has decided that.
    move_choice: Option<kvdb_sharing::ExtraBlocks>,
    audit: checks::Audit,
    rights: rights::RightsAudit,
    moves: moves::MovesAudit,
    purge_origins: owners::PurgeOrigins,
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

    fn has_tickets(&self) -> bool {
        self.rates
            .iter()
            .any(|rate| matches!(rate.operation, Operation::Share(_)))
    }

    fn has_moves(&self) -> bool {
        let mut operations = self.rates.iter().map(|rate| rate.operation);
        operations.any(|it| matches!(it, Operation::Found))
    }

    /// Whether half of the groups are owned.
    fn has_owners(&self) -> bool {
        let mut operations = self.rates.iter().map(|rate| rate.operation);
        operations.any(|it| matches!(it, Operation::Usurp))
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
        !self.has_tickets() || self.subscribed(id).is_some_and(Group::is_writer)
    }
}

impl World {
    pub(crate) fn start_group(&mut self, id: NodeId) -> Option<()> {
        let me = self.peer_of(id).filter(|_| self.groups.is_enabled())?;
        let node = self.groups.node(id);
        node.departure = None;
        node.is_moving = false;
        let holders = node.holders.clone();
        let is_restored = std::mem::take(&mut node.is_restored);
        self.process_mut(id)?.machine.recall(holders);
        let founds = id == 0 && self.groups.has_tickets() && self.groups.group(id).is_none();
        let founding = founds.then(|| self.founding(id, false)).flatten();
        self.update_group(id, |group, host| {
            *group = match group.take() {
                Some(stored) => Group::decode(me, stored.encode()).ok(),
                None => founding.map(|it| Group::found(me, it, host)),
            };
            if let Some(group) = group.as_mut().filter(|_| is_restored) {
                group.tickets().void_all(host);
            }
        });
        self.apply_rules(id);
        self.spawn(id, TICK, move |world| world.tick_group(id));
        Some(())
    }

    /// Whether the node's front end passes a write to the engine.
    pub(crate) fn admits_writes(&self, id: NodeId) -> bool {
        let is_open = |database: DatabaseId| {
            self.process(id).is_some_and(|process| {
                let rules = &process.machine.access().rules.groups;
                process.engine.replica(&database).is_some()
                    && !rules.read_only.contains_key(&database)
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
        state.map_or_default(|it| it.merged())
    }

    fn local_copy(&self, id: NodeId) -> Option<LocalCopy> {
        self.groups.nodes.get(&id).filter(|it| !it.lacks_disk)?;
        let state = self.shared_state(id).unwrap_or_default();
        let author = |key| self.nodes.iter().find(|it| it.author.0 == key);
        let authors = state
            .vv
            .iter()
            .filter_map(|(id, entry)| Some((*id, author(entry.author.public_key)?.peer)));
        Some(LocalCopy {
            merged: state.merged(),
            authors: authors.collect(),
        })
    }

    fn inspect_group<T>(
        &self,
        id: NodeId,
        judge: impl FnOnce(&SubscriptionView<'_>) -> T,
    ) -> Option<T> {
        Some(judge(&SubscriptionView {
            group: self.groups.group(id),
            copy: self.local_copy(id).as_ref(),
            peers: &self.process(id)?.machine.peer_states(&self.shared()?),
            is_paused: self.groups.nodes.get(&id)?.is_paused,
        }))
    }

    fn update_group<T>(
        &mut self,
        id: NodeId,
        change: impl FnOnce(&mut Option<Group>, &mut Host<'_>) -> T,
    ) -> Option<T> {
        let copy = self.local_copy(id);
        let node = self.nodes.get(id)?;
        let mut host = Host {
            signer: &node.signer,
            verifier: &mut FakeVerifier,
            now_ms: node.clock.read(self.now).0,
            copy: copy.as_ref(),
            peers: &node.process()?.machine.peer_states(&self.shared()?),
        };
        let group = &mut self.groups.node(id).group;
        let before = group.clone();
        let result = change(group, &mut host);
        let Some(group) = group else {
            return Some(result);
        };
        if !before.as_ref().is_some_and(|it| it.is_stored_as(group)) {
            let text = self.describe_subscriber(id);
            self.note(Some(id), "group", || text);
            self.back_up_record(id);
            self.audit_roster(id, before.as_ref());
            self.audit_signers(id);
            self.audit_brought(id);
            self.apply_rules(id);
        } else if !before.is_some_and(|it| it.has_links_of(group)) {
            self.apply_rules(id);
        }
        Some(result)
    }

    fn apply_rules(&mut self, id: NodeId) -> Option<()> {
        let database = self.shared()?;
        let is_writer = self.groups.is_writer(id);
        let connections = self.process(id)?.machine.peer_connections();
        let has_tickets = self.groups.has_tickets();
        let node = self.groups.node(id);
        let mut rules = GroupRules::default();
        node.is_rogue &= !is_writer;
        if node.is_rogue {
            let peers: BTreeSet<PeerId> = self.by_peer.keys().copied().collect();
            let writers = peers.clone();
            let exchanged = connections
                .iter()
                .filter_map(|(peer, it)| Some((*peer, it.stream?)))
                .collect();
            let wanted = node.group.as_ref().map_or_default(Group::wanted_blocks);
            rules.share(
                database,
                Subscribers {
                    peers,
                    writers,
                    exchanged,
                    wanted,
                    ..Subscribers::default()
                },
            );
        } else if let Some(group) = &node.group {
            group.add_rules(&mut rules);
        }
        rules.paused.extend(node.is_paused.then_some(database));
        if let Some(departure) = &node.departure {
            departure.add_rules(&mut rules);
        }
        if node.is_moving {
            rules.freeze(database);
        }
        let subscribers = rules
            .subscribers(&database)
            .filter_map(|it| self.node_of(it));
        // No other node lists a founder until it has admitted one.
        let own = rules.is_shared(&database).then_some(id);
        for subscriber in subscribers.chain(own).collect::<Vec<_>>() {
            self.observe_join(subscriber, database);
        }
        let mut policy = Policy {
            allow: Allow::new(None, !has_tickets),
            guests: true,
            ..Policy::default()
        };
        policy.rules.groups = rules;
        self.review_bans();
        self.set_policy(id, policy)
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
            self.dial_subscriber(id, other);
            self.exchange_rosters(id, other, CALLS);
        }
        self.roll_back(id);
        if self.random.below(10) == 0
            && let Some(process) = self.process(id)
        {
            self.groups.node(id).holders = process.machine.peer_progress();
        }
    }

    /// Stands in for discovery, which keeps the subscribers connected.
    fn dial_subscriber(&mut self, id: NodeId, other: NodeId) -> Option<()> {
        let peer = self.peer_of(other)?;
        if self.random.below(4) == 0 {
            let wanted = self.groups.group(id)?.wanted_peers();
            let address = wanted.get(&peer)?.first()?.clone();
            drop(self.dial(id, Some(peer), &address));
        }
        Some(())
    }

    fn observe_presence(&mut self, id: NodeId) -> Option<()> {
        let node = self.groups.node(id);
        let presence = Presence {
            state: if node.is_paused || node.departure.is_some() {
                SubscriptionState::Paused
            } else {
                SubscriptionState::Active
            },
            name: None,
            addresses: vec![self.nodes.get(id)?.address.clone()],
        };
        let now = self.process(id)?.uptime(self.now).duration();
        self.update_group(id, |group, host| {
            let group = group.as_mut()?;
            group.observe(presence, host);
            group.forward(now);
            Some(())
        })?
    }

    /// A request arrives at once, or never. `None` if it or its response is lost.
    fn ask_group(&mut self, id: NodeId, other: NodeId, request: &Request) -> Option<Response> {
        self.net.conns_of(id, other).next()?;
        self.net.conns_of(other, id).next()?;
        let is_lost = |world: &mut Self, from, to| {
            world.net.is_cut(from, to)
                || (!world.healed && !world.groups.is_calm && world.random.millionths(LOSS))
        };
        if self.nodes.get(other)?.frozen.is_some() || is_lost(self, id, other) {
            return None;
        }
        let me = self.peer_of(id)?;
        let request = Request::decode(request.encode())?;
        let response = self.update_group(other, |group, host| match group {
            Some(group) => group.respond(me, GroupProtocol::V3, &request, host),
            None => request.refusal(),
        })?;
        if matches!(response, Response::Admitted(..)) {
            self.audit_admission(other, &me);
        }
        if let Request::Redeem(_, proof) = &request {
            self.audit_uses(proof.id, id, &response);
        }
        self.count("roster_calls");
        *self.counters.entry("roster_bytes").or_default() +=
            (request.encode().len() + response.encode().len()) as u64;
        Response::decode(response.encode()).filter(|_| !is_lost(self, other, id))
    }

    fn exchange_rosters(&mut self, id: NodeId, other: NodeId, rounds: u8) -> Option<()> {
        let me = self.peer_of(id)?;
        let peer = self.peer_of(other)?;
        let call = self.groups.group(id)?.request(&peer)?;
        // Real nodes are connected only if one of them dials the other.
        let dials = |from, to: &PeerId| {
            let group = self.groups.group(from);
            group.is_some_and(|group| group.wanted_peers().contains_key(to))
        };
        (rounds > 0 && (dials(id, &peer) || dials(other, &me))).then_some(())?;
        let response = self.ask_group(id, other, &call.request)?;
        let delay = Time(self.random.below(TICK.0 / 3));
        self.spawn(id, delay, move |world| {
            world.update_group(id, |group, host| {
                if let Some(group) = group {
                    group.responded(peer, &call, response, host);
                }
            });
            world.exchange_rosters(id, other, rounds - 1);
        });
        Some(())
    }

    fn roll_back(&mut self, id: NodeId) -> Option<()> {
        let database = self.shared().filter(|_| !self.groups.is_writer(id))?;
        let now = self.process(id)?.uptime(self.now).duration();
        let plan = self.update_group(id, |group, host| group.as_mut()?.rollback(host, now))??;
        self.audit_rollback(id, &plan);
        self.note(Some(id), "group", || format!("{plan:?}"));
        self.start_repair(id, database, plan.from, move |it| it.end_rollback(id));
        Some(())
    }

    fn end_rollback(&mut self, id: NodeId) {
        self.update_group(id, |group, _| group.as_mut().map(Group::end_rollback));
    }

    /// Checks an output of replication, starts an exchange on a new stream, and ends a rollback as `Database::repair` does.
    pub(crate) fn group_output(&mut self, id: NodeId, output: &Output<Reservation>) {
        if !self.groups.is_enabled() {
            return;
        }
        self.audit_output(id, output);
        if let Output::Link(peer, _) = output
            && let Some(other) = self.node_of(peer)
        {
            self.note(Some(id), "group", || format!("a stream to n{other} opens"));
            self.audit_stream(id, other);
            self.spawn(id, Time::ZERO, move |world| {
                world.observe_presence(id);
                world.apply_rules(id);
                world.exchange_rosters(id, other, CALLS);
            });
        }
        if let Output::Repaired(database, outcome) = output {
            self.note(Some(id), "group", || {
                format!("the rollback ends: {outcome:?}")
            });
            let failure = outcome.as_ref().err();
            self.end_repair(id, *database, failure, move |it| it.end_rollback(id));
        }
    }
}
