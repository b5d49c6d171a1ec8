//! Faults and operator actions specific to fleets.

use hoarder_proto::{Durability, Input};

use super::{FleetEvent, FleetObservation, TwinProcess};
use crate::faults::{Kind, Strike};
use crate::observe::{End, NodeId};
use crate::time::Time;
use crate::world::{Event, World};

impl World {
    /// Injects a fault and returns whether it had an effect.
    pub(crate) fn strike_fleet(&mut self, kind: Kind, strike: &Strike) -> bool {
        let Strike {
            node,
            size,
            lasts_us,
            ..
        } = *strike;
        let name = usize::try_from(size >> 40).unwrap_or(0) % self.fleet.names.len().max(1);
        if !self.fleet.members.contains(&node) {
            return false;
        }
        match kind {
            Kind::MembershipFlaps => {
                for times in 0..2 + size % 4 {
                    self.after(
                        Time::ms(times * (500 + size % 3_000)),
                        Event::Fleet(FleetEvent::Flap(node)),
                    );
                }
                true
            }
            Kind::PlacementChange => self.drain(node, true),
            Kind::Holders => {
                // Not just after a disk loss, which the other members may not have noticed yet.
                let most = self.fleet.members.len().clamp(1, 4) as u64;
                let count = u8::try_from(1 + size % most).unwrap_or(1);
                let change = if size >> 20 & 1 == 0 {
                    Self::set_holders
                } else {
                    Self::set_quorum
                };
                self.may_lose(usize::MAX) && change(self, node, name, count)
            }
            Kind::Farewell => self.farewell(node, Time(lasts_us)),
            Kind::ForgedBeats => self.forge_heartbeats(node, size),
            Kind::WholePower => self.all_power(),
            Kind::IdentityTwice => self.twin(node, size, Time(lasts_us)),
            Kind::DropDatabase => {
                let dropped = self.drop_fleet(node, name);
                if dropped {
                    self.fleet.made.remove(&name);
                    self.after(
                        Time::secs(4),
                        Event::Fleet(FleetEvent::Client(super::clients::OPERATOR)),
                    );
                }
                dropped
            }
            _ => false,
        }
    }

    /// Ends all drains and duplicate identities.
    pub(crate) fn heal_fleet(&mut self) {
        if !self.fleet.is_enabled() {
            return;
        }
        self.fleet.twins.clear();
        self.fleet.calm_since = Some(self.now);
        for id in std::mem::take(&mut self.fleet.draining) {
            self.queue_input(id, Input::Drain(false));
        }
    }

    /// Adds a node through a running member, and repeats that until all members know it.
    pub(crate) fn add_member(&mut self, id: NodeId) {
        let Some(peer) = self.peer_of(id) else { return };
        let has_heard = |other: &NodeId| {
            self.controller(*other)
                .is_some_and(|controller| controller.registry().added().contains_key(&peer))
        };
        if self.fleet.added.contains(&id) && self.fleet.members.iter().all(has_heard) {
            return self.count("members_added");
        }
        let up = self
            .fleet
            .members
            .iter()
            .copied()
            .find(|id| self.member(*id).is_some());
        if let Some(up) = up {
            self.fleet.members.insert(id);
            self.fleet.added.insert(id);
            let token = self.fleet.number();
            self.queue_input(
                up,
                Input::AddMember {
                    token,
                    peer,
                    patience: Time::secs(10).duration(),
                },
            );
        }
        self.after(Time::secs(5), Event::Fleet(FleetEvent::Add(id)));
    }

    pub(crate) fn drain(&mut self, id: NodeId, draining: bool) -> bool {
        let changes = if draining {
            self.fleet.draining.insert(id)
        } else {
            self.fleet.draining.remove(&id)
        };
        if changes {
            self.queue_input(id, Input::Drain(draining));
        }
        changes
    }

    /// Shuts a member down gracefully and restarts it later.
    pub(crate) fn farewell(&mut self, id: NodeId, back_after: Time) -> bool {
        if self.member(id).is_none() {
            return false;
        }
        self.queue_input(id, Input::Leave);
        let incarnation = self.incarnation(id);
        self.after(
            Time::ms(100),
            Event::Fleet(FleetEvent::End(id, incarnation, back_after)),
        );
        true
    }

    /// A change to a partitioned database applies to all its partitions.
    fn changed_with(&self, id: NodeId, database: crdt::DatabaseId) -> Vec<crdt::DatabaseId> {
        match self
            .controller(id)
            .filter(|_| self.fleet.directives.partitioned)
        {
            Some(it) => it.registry().all().map(|(id, _)| id).collect(),
            None => vec![database],
        }
    }

    /// Requests another holder count for a database.
    pub(crate) fn set_holders(&mut self, id: NodeId, name: usize, holders: u8) -> bool {
        let Some(name) = self.fleet.names.get(name).cloned() else {
            return false;
        };
        let Some((database, _)) = self
            .controller(id)
            .and_then(|controller| controller.registry().current(&name))
        else {
            return false;
        };
        let token = self.fleet.number();
        for database in self.changed_with(id, database) {
            self.observe_fleet(&FleetObservation::Holders { database, holders });
        }
        self.queue_input(
            id,
            Input::SetHolders {
                token,
                name: name.base_name(),
                holders,
                patience: Time::secs(10).duration(),
            },
        );
        true
    }

    /// Requests another write quorum for a database, capped at its number of holders.
    pub(crate) fn set_quorum(&mut self, id: NodeId, name: usize, quorum: u8) -> bool {
        let Some(name) = self.fleet.names.get(name).cloned() else {
            return false;
        };
        let Some((database, live)) = self
            .controller(id)
            .and_then(|controller| controller.registry().current(&name))
        else {
            return false;
        };
        let quorum = quorum.min(live.settings.holders);
        let token = self.fleet.number();
        let durability = Durability::Require(quorum);
        self.count("quorum_changes");
        for database in self.changed_with(id, database) {
            self.observe_fleet(&FleetObservation::Quorum { database, quorum });
        }
        self.queue_input(
            id,
            Input::SetDurability {
                token,
                name: name.base_name(),
                durability,
                patience: Time::secs(10).duration(),
            },
        );
        true
    }

    pub(crate) fn drop_fleet(&mut self, id: NodeId, name: usize) -> bool {
        let Some(text) = self.fleet.names.get(name).cloned() else {
            return false;
        };
        let Some((database, _)) = self
            .controller(id)
            .and_then(|controller| controller.registry().current(&text))
        else {
            return false;
        };
        let token = self.fleet.number();
        for database in self.changed_with(id, database) {
            self.observe_fleet(&FleetObservation::Drops { database });
        }
        self.queue_input(
            id,
            Input::Drop {
                token,
                name: text.base_name(),
                patience: Time::secs(10).duration(),
            },
        );
        true
    }

    /// Sends unsigned heartbeats that announce a node's departure, and signed ones from another boot.
    pub(crate) fn forge_heartbeats(&mut self, of: NodeId, boot: u64) -> bool {
        let Some(key) = self.nodes.get(of).map(|node| node.signer.0) else {
            return false;
        };
        let members: Vec<NodeId> = self.fleet.members.iter().copied().collect();
        for to in members {
            let incarnation = self.incarnation(to);
            for (counter, signed) in [(1, true), (u64::MAX >> 1, false), (2, true)] {
                // These stand for replays, since no probe confirms their boot.
                if signed && to == of {
                    continue;
                }
                let beat = super::driver::forged(key, boot >> 1, counter, signed);
                let delay = Time(self.random.below(500_000));
                let input = Box::new(Input::Beat(beat));
                self.after(
                    delay,
                    Event::Fleet(FleetEvent::Input(to, incarnation, input)),
                );
            }
        }
        true
    }

    /// Simulates a second process with a node's identity, which sends heartbeats and responds to half of the probes.
    pub(crate) fn twin(&mut self, of: NodeId, boot: u64, lasts: Time) -> bool {
        let Some(key) = self.nodes.get(of).map(|node| node.signer.0) else {
            return false;
        };
        let until = self.now + lasts;
        self.fleet.twins.insert(
            of,
            TwinProcess {
                boot: boot >> 1,
                until,
            },
        );
        let members: Vec<NodeId> = self.fleet.members.iter().copied().collect();
        for beat in 0..=lasts.0 / 1_000_000 {
            for to in &members {
                let incarnation = self.incarnation(*to);
                let bytes = super::driver::forged(key, boot >> 1, beat + 1, true);
                let input = Box::new(Input::Beat(bytes));
                self.after(
                    Time::secs(beat),
                    Event::Fleet(FleetEvent::Input(*to, incarnation, input)),
                );
            }
        }
        true
    }

    /// Whether every database can survive and repair the loss of this node's disk.
    pub(crate) fn may_lose(&self, victim: NodeId) -> bool {
        let all_up = self.fleet.members.iter().all(|id| {
            self.member(*id).is_some()
                && self.since_start(*id) > Time::secs(20)
                && self
                    .nodes
                    .get(*id)
                    .is_some_and(|node| node.frozen.is_none())
        });
        let cut = self.fleet.members.iter().any(|one| {
            self.fleet
                .members
                .iter()
                .any(|other| one != other && self.net.is_cut(*one, *other))
        });
        all_up
            && !cut
            && self
                .fleet
                .members
                .iter()
                .all(|id| self.may_spare(*id, victim))
    }

    fn may_spare(&self, by: NodeId, victim: NodeId) -> bool {
        let Some(controller) = self.controller(by) else {
            return false;
        };
        controller.registry().all().all(|(database, live)| {
            let claims = controller.registry().claims(&database);
            let ever = claims.values().filter(|claim| claim.ever_ready).count();
            let sources = claims.iter().filter(|(peer, claim)| {
                let Some(node) = self.node_of(peer) else {
                    return false;
                };
                let same = self
                    .nodes
                    .get(node)
                    .and_then(|node| node.disk().state())
                    .is_some_and(|(store, _)| store == claim.store);
                node != victim
                    && claim.was_ready
                    && same
                    && claim.state != hoarder_proto::registry::ClaimState::Leaving
            });
            let sources = sources.count();
            let ready = self.fleet.members.iter().filter(|id| {
                self.controller(**id).is_some_and(|it| {
                    it.readiness(&database) == hoarder_proto::claims::Readiness::Ready
                })
            });
            sources > 0
                && sources + usize::from(live.least) > ever
                && ready.count() >= usize::from(live.settings.holders)
        })
    }

    /// All machines lose power at once, and restart one by one.
    pub(crate) fn all_power(&mut self) -> bool {
        for id in 0..self.nodes.len() {
            if self
                .nodes
                .get(id)
                .is_some_and(|node| node.process().is_some())
            {
                self.crash(id, End::Power);
            }
        }
        true
    }
}
