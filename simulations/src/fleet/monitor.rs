//! Observes members from outside: what the checkers need to know of them, and whether the fleet has settled.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use hoarder_proto::claims::Readiness;
use hoarder_proto::internal::Voters;
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::{Answer, Code};
use hoarder_proto::{Controller, Durability, Epoch, PeerId};

use super::{CommitTarget, FleetObservation, HolderCommit, ServedWrite};
use crate::ids::CopyId;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// After a pause of this length, the other members consider a member dead.
const LONG_PAUSE: Time = Time(hoarder_proto::limits::DEAD_AFTER.as_secs() * 1_000_000);
/// How long views may differ after the last fault: the longest redial delay with its jitter, plus failure detection.
const VIEWS_DIFFER: Time =
    Time(kvdb_proto::replication::limits::MAX_REDIAL.as_secs() * 1_250_000 + LONG_PAUSE.0);

/// A member's state at its latest step.
#[derive(Debug)]
pub(super) struct Observed {
    at: Time,
    epoch: Option<Epoch>,
    ready: BTreeSet<DatabaseId>,
    races: BTreeSet<&'static str>,
}

impl Observed {
    pub(super) fn new(at: Time) -> Self {
        Self {
            at,
            epoch: None,
            ready: BTreeSet::new(),
            races: BTreeSet::new(),
        }
    }
}

impl World {
    /// Reports the changes of a member's view and readiness.
    pub(super) fn observe_member(&mut self, id: NodeId) {
        let now = self.now;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        let was_paused = now >= std::mem::replace(&mut member.observed.at, now) + LONG_PAUSE;
        let membership = member.machine.controller().membership();
        let epoch = membership.epoch();
        if member
            .observed
            .epoch
            .replace(epoch)
            .is_some_and(|old| old != epoch)
        {
            let live = membership.live().clone();
            let live = live.iter().filter_map(|peer| self.node_of(peer)).collect();
            self.observe_fleet(&FleetObservation::ViewChanged { node: id, live });
        }
        self.note_ready(id, was_paused);
        self.note_races(id);
    }

    /// Counts each race once for each process that meets it.
    fn note_races(&mut self, id: NodeId) {
        let Some(member) = self.member_mut(id) else {
            return;
        };
        let mut races = member.machine.controller().races().clone();
        races.retain(|race| member.observed.races.insert(race));
        for race in races {
            self.count(race);
        }
    }

    /// A member is about to delete its copy.
    pub(super) fn note_release(&mut self, node: NodeId, database: DatabaseId, dropped: bool) {
        let known = self
            .controller(node)
            .map_or(0, |it| it.holders_of(&database));
        let withdrawn = self.fleet.withdrawals.remove(&CopyId { node, database });
        let holders = withdrawn.map_or(known, |holders| holders.min(known));
        self.observe_fleet(&FleetObservation::Releases {
            node,
            database,
            dropped,
            holders,
        });
    }

    /// Records since when a node reaches fewer than half of the members.
    pub(super) fn note_alone(&mut self, id: NodeId) {
        let up = |other: &NodeId| {
            self.nodes
                .get(*other)
                .is_some_and(|node| node.process().is_some() && node.frozen.is_none())
        };
        // An indirect path counts.
        let hears = |from: NodeId, to: NodeId| from == to || !self.net.is_cut(from, to);
        let reaches = |other: &NodeId| {
            self.fleet
                .members
                .iter()
                .any(|via| up(via) && hears(*other, *via) && hears(*via, id))
        };
        // A duplicate process sends heartbeats regardless of cuts.
        let lately = Time::from_duration(hoarder_proto::limits::DEAD_AFTER);
        let twin = |other: &NodeId| {
            self.fleet
                .twins
                .get(other)
                .is_some_and(|it| it.until + lately > self.now)
        };
        // Forgotten members do not count, and an added member counts only once its start is recorded.
        let known = |other: &&NodeId| {
            let view = self.controller(id).zip(self.peer_of(**other));
            view.is_some_and(|(controller, peer)| {
                controller.membership().is_member(&peer)
                    && (!self.fleet.added.contains(*other)
                        || controller.registry().store(&peer).is_some())
            })
        };
        let members: Vec<&NodeId> = self.fleet.members.iter().filter(known).collect();
        let there = members
            .iter()
            .filter(|other| twin(other) || (up(other) && reaches(other)))
            .count();
        if there * 2 < members.len() {
            let now = self.now;
            self.fleet.alone.entry(id).or_insert(now);
        } else {
            self.fleet.alone.remove(&id);
        }
    }

    /// While the node is a ready holder, a world time before which it has every confirmed write.
    pub(crate) fn caught_up(&self, id: NodeId, database: &DatabaseId) -> Option<Time> {
        let process = self.nodes.get(id)?.process()?;
        let since = self.controller(id)?.caught_up(database)?;
        // Rounded down, as the world's times are whole microseconds.
        Some(process.started + Time(u64::try_from(since.as_micros()).unwrap_or(u64::MAX)))
    }

    /// Reports the databases for which the node became ready. A node that is ready after a pause claims to have missed nothing.
    fn note_ready(&mut self, id: NodeId, was_paused: bool) {
        let Some(node) = self.nodes.get(id) else {
            return;
        };
        // Scanning thousands of databases after every step would be most of a large run.
        let stride = node.disk().databases().len() as u64 / 64 + 1;
        if !was_paused && !self.events().is_multiple_of(stride) {
            return;
        }
        let now: Vec<(DatabaseId, Time)> = node
            .disk()
            .databases()
            .iter()
            .filter_map(|database| Some((*database, self.caught_up(id, database)?)))
            .collect();
        let at = self.now;
        let Some(member) = self.member_mut(id) else {
            return;
        };
        let before = std::mem::replace(
            &mut member.observed.ready,
            now.iter().map(|(database, _)| *database).collect(),
        );
        for (database, since) in now
            .into_iter()
            .filter(|(database, _)| was_paused || !before.contains(database))
        {
            let since = if was_paused { at } else { since };
            self.count("holders_ready");
            self.observe_fleet(&FleetObservation::Ready {
                node: id,
                database,
                since,
            });
        }
    }

    /// Reports the outcome of a write that this holder committed or delegated, as opposed to one that it relays.
    pub(super) fn served(&mut self, id: NodeId, number: u64, code: Code, answer: &Answer) {
        let (Code::Done | Code::Unconfirmed, Some(dot)) = (code, answer.dot) else {
            return;
        };
        let Some(asked) = self.fleet.asked.get(&number).cloned() else {
            return;
        };
        // Both a relayed and a delegated write name another holder, but only the former has been served there.
        let write = ServedWrite {
            holder: answer.served_by,
            dot,
            request: asked.request,
        };
        if self.peer_of(id) == Some(answer.served_by) {
            self.fleet.served.insert(write);
        } else if self.fleet.served.contains(&write) {
            return;
        }
        let committed = |node: NodeId| {
            let commit = HolderCommit {
                node,
                dot,
                request: asked.request,
            };
            self.fleet.dots.get(&commit).copied()
        };
        let delegated = || {
            let database = (0..self.nodes.len()).find_map(committed)?.database;
            let default = self.default_durability(id, &database);
            Some(CommitTarget { database, default })
        };
        let Some(CommitTarget { database, default }) = committed(id).or_else(delegated) else {
            return;
        };
        let durability = asked.durability.unwrap_or(default);
        if committed(id).is_none() {
            self.count("writes_delegated");
        }
        let Some(controller) = self.controller(id) else {
            return;
        };
        let holders = controller.holders_of(&database);
        let epoch = controller.membership().epoch();
        let members: Vec<NodeId> = self.fleet.members.iter().copied().collect();
        let lowest = members.iter().filter_map(|id| {
            let controller = self.controller(*id)?;
            Some(
                controller
                    .registry()
                    .live(&database)?
                    .settings
                    .holders
                    .min(controller.holders_of(&database)),
            )
        });
        let lowest = lowest.min().unwrap_or(holders);
        let named = answer
            .holders
            .iter()
            .filter_map(|peer| self.node_of(peer))
            .collect();
        let done = code == Code::Done;
        self.count(if done {
            "fleet_confirmed"
        } else {
            "fleet_unconfirmed"
        });
        let seen = FleetObservation::Served {
            node: id,
            database,
            asked: &asked,
            dot,
            durability,
            done,
            named,
            holders,
            lowest,
            epoch,
        };
        self.observe_fleet(&seen);
    }

    /// The durability that a holder now gives to a write that names none.
    pub(super) fn default_durability(&self, id: NodeId, database: &DatabaseId) -> Durability {
        self.controller(id)
            .map_or(Durability::Local, |it| it.durability(database, None))
    }

    /// A member is about to write a claim of its own, or to remove it.
    pub(super) fn note_claim(&mut self, id: NodeId, key: &crdt::Key, put: bool) {
        // Frames held up by a cut arrive as soon as it heals.
        self.note_alone(id);
        let (Some(peer), Some(controller)) = (self.peer_of(id), self.controller(id)) else {
            return;
        };
        let mut parts = key.as_str().split('/').skip(1);
        let (Some("claim"), Some(hex), Some(who)) = (parts.next(), parts.next(), parts.next())
        else {
            return;
        };
        let Some(database) = self
            .databases
            .iter()
            .copied()
            .find(|database| database.to_string() == hex)
        else {
            return;
        };
        let had = controller.registry().claims(&database).contains_key(&peer);
        if who != peer.to_string() || (put && had) {
            return;
        }
        let dropped = controller.registry().live(&database).is_none();
        if !put {
            let holders = controller.holders_of(&database);
            self.fleet
                .withdrawals
                .insert(CopyId::new(id, database), holders);
        }
        let up_for = self.since_start(id);
        let alone_for = self
            .fleet
            .alone
            .get(&id)
            .map_or(Time::ZERO, |since| self.now.since(*since));
        let wanted = self.wanted(&database).map(|wanted| wanted.contains(&id));
        let seen = FleetObservation::Claims {
            node: id,
            database,
            joins: put,
            up_for,
            alone_for,
            dropped,
            wanted,
        };
        self.observe_fleet(&seen);
    }

    /// The correct placement of a database; `None` while views may differ.
    fn wanted(&self, database: &DatabaseId) -> Option<Vec<NodeId>> {
        if self
            .fleet
            .calm_since
            .is_none_or(|since| self.now < since + VIEWS_DIFFER)
        {
            return None;
        }
        let candidates = self
            .fleet
            .members
            .iter()
            .filter(|id| !self.fleet.draining.contains(id));
        let candidates: BTreeMap<PeerId, u64> = candidates
            .filter_map(|id| Some((self.peer_of(*id)?, 100)))
            .collect();
        let mut settings = self.fleet.members.iter().filter_map(|id| {
            Some(
                self.controller(*id)?
                    .registry()
                    .live(database)?
                    .settings
                    .holders,
            )
        });
        let holders = settings.next()?;
        let mut registries = self
            .fleet
            .members
            .iter()
            .filter_map(|id| Some(self.controller(*id)?.registry()));
        let registry = registries.find(|registry| registry.live(database).is_some())?;
        let desired = registry.desired(database, &candidates, holders);
        settings.all(|other| other == holders).then(|| {
            desired
                .iter()
                .filter_map(|peer| self.node_of(peer))
                .collect()
        })
    }

    /// Whether all members agree that exactly the desired holders have each database, and no dropped database remains.
    pub(crate) fn fleet_settled(&self) -> bool {
        if !self.fleet.is_enabled() {
            return true;
        }
        let members: Vec<NodeId> = self
            .fleet
            .members
            .iter()
            .copied()
            .filter(|id| !self.nodes.get(*id).is_none_or(|node| node.gone))
            .collect();
        let controllers: Vec<(NodeId, &Controller)> = members
            .iter()
            .filter_map(|id| Some((*id, self.controller(*id)?)))
            .collect();
        if controllers.len() < members.len() || self.diverged_watch().is_some() {
            return false;
        }
        let Some((_, first)) = controllers.first() else {
            return false;
        };
        let all: Vec<DatabaseId> = first
            .registry()
            .all()
            .map(|(database, _)| database)
            .collect();
        all.iter().all(|database| {
            let desired = first.desired(database);
            let ready: BTreeSet<PeerId> = controllers
                .iter()
                .filter(|(_, controller)| controller.readiness(database) == Readiness::Ready)
                .filter_map(|(id, _)| self.peer_of(*id))
                .collect();
            let grown = first.registry().stage(database).is_none_or(|stage| {
                stage == hoarder_proto::registry::Stage::Full || members.len() < 3
            });
            grown
                && ready == desired.iter().copied().collect()
                && controllers.iter().all(|(_, controller)| {
                    let claims: BTreeSet<PeerId> = controller
                        .registry()
                        .claims(database)
                        .keys()
                        .copied()
                        .collect();
                    claims == ready && controller.desired(database) == desired
                })
        }) && controllers.iter().all(|(id, controller)| {
            let stored = self
                .nodes
                .get(*id)
                .into_iter()
                .flat_map(|node| node.disk().databases());
            let mut leftovers =
                stored.filter(|database| controller.registry().is_dropped(database));
            controller.registry().all().count() == all.len() && leftovers.next().is_none()
        })
    }

    fn describe_voters(&self, controller: &Controller, database: &DatabaseId) -> String {
        let describe = |Voters { peers, write }: &Voters| {
            let nodes: BTreeSet<_> = peers.iter().filter_map(|it| self.node_of(it)).collect();
            format!("{write} of {nodes:?}")
        };
        let sets = controller.voters(database);
        sets.iter().map(describe).collect::<Vec<_>>().join(" and ")
    }

    /// The fleet's state, for diagnosing a violation.
    #[must_use]
    pub fn describe_fleet(&self) -> String {
        use std::fmt::Write as _;
        let mut text = String::new();
        for id in &self.fleet.members {
            let Some(controller) = self.controller(*id) else {
                let _ = writeln!(text, "n{id}: down");
                continue;
            };
            let live: Vec<_> = controller
                .membership()
                .live()
                .iter()
                .filter_map(|peer| self.node_of(peer))
                .collect();
            let _ = writeln!(
                text,
                "n{id}: live {live:?} voters {}",
                self.describe_voters(controller, &registry_id())
            );
            for (database, live) in controller.registry().all() {
                let claims = controller
                    .registry()
                    .claims(&database)
                    .iter()
                    .map(|(peer, claim)| {
                        let marks = (
                            if claim.was_ready { "+" } else { "" },
                            if claim.ever_ready { "!" } else { "" },
                        );
                        format!(
                            "{:?}:{:?}{}{}",
                            self.node_of(peer).unwrap_or(usize::MAX),
                            claim.state,
                            marks.0,
                            marks.1
                        )
                    });
                let claims: Vec<String> = claims.collect();
                let desired: Vec<_> = controller
                    .desired(&database)
                    .iter()
                    .filter_map(|peer| self.node_of(peer))
                    .collect();
                let has = self
                    .nodes
                    .get(*id)
                    .and_then(|node| node.process()?.engine.replica(&database))
                    .map(|it| it.meta().revision);
                let _ = writeln!(
                    text,
                    "   {} k{} acts on {} voters {}: {:?} has {has:?} desired {desired:?} claims {claims:?}",
                    live.name,
                    live.settings.holders,
                    controller.holders_of(&database),
                    self.describe_voters(controller, &database),
                    controller.readiness(&database)
                );
            }
        }
        text + &self.diverged_watch().unwrap_or_default()
    }
}
