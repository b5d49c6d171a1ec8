//! What the users of a group do. The script line `group share 20` lets each node try `share` every 20 s on average.

use bytes::Bytes;
use crdt::internal::Write;
use crdt::{Change, Durability, Expiry, Key, LocalOp, VersionVector};
use hoarder_proto::internal::group::{Group, Request, Response, Right, unsent_on_leaving};
use hoarder_proto::join::InvitationSecret;
use kvdb_proto::engine::machine::Work;

use super::TICK;
use crate::fleet::FleetObservation;
use crate::node::Sender;
use crate::observe::{NodeId, Observation};
use crate::script::time;
use crate::time::Time;
use crate::world::World;

const UNSUBSCRIBE_TIMEOUT: Time = Time::secs(5);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    /// A put at any node that admits it. The workload's clients gather at the writers.
    Write,
    Share(Right),
    /// With a recent ticket, and `--merge`.
    Subscribe,
    Pause,
    /// Subscribes by name.
    Resume,
    Unsubscribe,
    ForceUnsubscribe,
    Restrict(Right),
    /// Starts or stops ignoring the access rules.
    Misbehave,
}

impl Operation {
    pub(crate) fn parse(words: &[&str]) -> Option<(Self, Time)> {
        let ["group", name, interval] = words else {
            return None;
        };
        let operation = match *name {
            "write" => Self::Write,
            "share" => Self::Share(Right::Write),
            "share-read-only" => Self::Share(Right::Read),
            "subscribe" => Self::Subscribe,
            "pause" => Self::Pause,
            "resume" => Self::Resume,
            "unsubscribe" => Self::Unsubscribe,
            "force-unsubscribe" => Self::ForceUnsubscribe,
            "remove" => Self::Restrict(Right::Removed),
            "make-read-only" => Self::Restrict(Right::Read),
            "misbehave" => Self::Misbehave,
            _ => return None,
        };
        Some((operation, time(interval)?))
    }
}

impl World {
    /// Draws a node's operations for one tick.
    pub(super) fn operate(&mut self, id: NodeId) {
        if self.healed {
            return self.tidy_group(id);
        }
        for (operation, interval) in self.groups.rates.clone() {
            if self.random.below(interval.0) < TICK.0
                && !self.groups.node(id).is_leaving
                && let Some(mark) = self.run_operation(id, operation)
            {
                self.count(mark);
                self.note(Some(id), "group", || mark.to_owned());
            }
        }
    }

    /// Ends pauses and misbehaviour, and removes the nodes that were admitted but never got the response. Readers would wait for
    /// any of these before a rollback.
    fn tidy_group(&mut self, id: NodeId) {
        let node = self.groups.node(id);
        if std::mem::take(&mut node.is_paused) | std::mem::take(&mut node.is_rogue) {
            self.apply_rules(id);
        }
        for (peer, other) in self.by_peer.clone() {
            if self.groups.is_writer(id) && self.groups.group(other).is_none() {
                self.update_group(id, |group, host| {
                    group.as_mut()?.restrict(peer, Right::Removed, host).ok()
                });
            }
        }
    }

    /// The coverage mark of an operation that has succeeded or begun.
    fn run_operation(&mut self, id: NodeId, operation: Operation) -> Option<&'static str> {
        Some(match operation {
            Operation::Write => self.write_shared(id)?,
            Operation::Share(right) => {
                let secret = InvitationSecret(self.random.id());
                let terms = (right, Time::secs(self.random.between(2, 30)).duration());
                let addresses = [self.nodes.get(id)?.address.clone()];
                let ticket = self.update_group(id, |group, host| {
                    group.as_mut()?.issue(secret, terms, &addresses, host).ok()
                })??;
                self.groups.tickets.push(ticket);
                "group_shared"
            }
            Operation::Subscribe => self.redeem_ticket(id)?,
            Operation::Pause => {
                self.groups.subscribed(id)?;
                self.groups.node(id).is_paused = true;
                self.apply_rules(id);
                "group_paused"
            }
            Operation::Resume => {
                let has_left = !self.groups.group(id)?.is_subscribed();
                (has_left || self.groups.node(id).is_paused).then_some(())?;
                self.update_group(id, |group, _| group.as_mut()?.resume().ok())??;
                self.open_shared(id);
                if has_left {
                    "group_returned"
                } else {
                    "group_resumed"
                }
            }
            Operation::Unsubscribe | Operation::ForceUnsubscribe => {
                self.groups.subscribed(id)?;
                self.groups.node(id).is_leaving = true;
                self.apply_rules(id);
                if matches!(operation, Operation::ForceUnsubscribe) {
                    self.remove_shared(id, None);
                    return Some("group_forced");
                }
                let deadline = self.now + UNSUBSCRIBE_TIMEOUT;
                self.submit_then(id, Work::Sync, move |world, _| {
                    world.leave_once_sent(id, deadline);
                });
                "group_unsubscribing"
            }
            Operation::Restrict(right) => {
                let peers = self
                    .groups
                    .group(id)?
                    .roster()
                    .rights()
                    .into_keys()
                    .collect::<Vec<_>>();
                let peer = *self.random.pick(&peers)?;
                self.update_group(id, |group, host| {
                    group.as_mut()?.restrict(peer, right, host).ok()
                })??;
                if right == Right::Read {
                    "group_made_read_only"
                } else {
                    "group_removed"
                }
            }
            Operation::Misbehave => {
                self.groups.node(id).is_rogue ^= true;
                self.apply_rules(id);
                self.groups.node(id).is_rogue.then_some("group_rogue")?
            }
        })
    }

    fn write_shared(&mut self, id: NodeId) -> Option<&'static str> {
        let database = self.shared().filter(|_| self.admits_writes(id))?;
        let key = Key::parse(&format!("/keys/{}", self.random.below(20))).ok()?;
        let end = self.view().wall(id, self.now).0 + self.random.between(1, 10_000);
        let put = Change::Put {
            value: Bytes::from(format!("{id}/{}", self.now)),
            expiry: Expiry::at_unix_ms(end).filter(|_| self.random.below(4) == 0),
        };
        let write = Write::from_local(vec![LocalOp::new(key, put)], None);
        self.write_locally((id, database), write, Durability::Buffered, |_, _| ());
        Some("group_written")
    }

    fn redeem_ticket(&mut self, id: NodeId) -> Option<&'static str> {
        // Otherwise every reader would soon be a writer.
        let right = self.groups.subscribed(id).map(Group::right);
        if right.is_some_and(|it| it != Right::Removed) && self.random.below(16) > 0 {
            return None;
        }
        let age = self.random.index(3);
        let ticket = self.groups.tickets.iter().rev().nth(age)?.clone();
        let (me, issuer) = (self.peer_of(id)?, self.node_of(&ticket.issuer)?);
        let response = self.ask_group(id, issuer, &Request::redeem(&ticket, &me))?;
        let Response::Admitted(roster, target) = response else {
            return Some("group_ticket_refused");
        };
        self.update_group(id, |group, host| {
            let admission = (roster, target);
            *group = Some(Group::join(me, &ticket, admission, group.as_ref(), host));
        });
        self.open_shared(id);
        Some("group_subscribed")
    }

    fn open_shared(&mut self, id: NodeId) -> Option<()> {
        let (database, node) = (self.shared()?, self.nodes.get_mut(id)?);
        if node.databases.insert(database) {
            node.disk_mut().create(database);
            self.submit(id, Work::Open(database), Sender::Nobody);
        }
        self.groups.node(id).is_paused = false;
        self.apply_rules(id)
    }

    fn leave_once_sent(&mut self, id: NodeId, deadline: Time) -> Option<()> {
        let (sent, sessions) = (self.shared_blocks(id), self.shared_sessions(id)?);
        let holders = self.process(id)?.machine.holders(&self.shared()?);
        if unsent_on_leaving(self.groups.group(id), &sent, &holders) == 0 {
            self.remove_shared(id, Some(sent));
        } else if self.now >= deadline || sessions.is_empty() {
            self.count("group_unsent");
            self.groups.node(id).is_leaving = false;
            self.apply_rules(id);
        } else {
            self.spawn(id, Time::ms(50), move |world| {
                world.leave_once_sent(id, deadline);
            });
        }
        Some(())
    }

    /// `sent` is `None` if the user forces it. A crash between the steps leaves the node subscribed, with an empty copy.
    fn remove_shared(&mut self, id: NodeId, sent: Option<VersionVector>) -> Option<()> {
        let database = self.shared()?;
        self.submit_then(id, Work::Close(database), move |world, _| {
            world.audit_removal(id, sent.as_ref());
            if let Some(node) = world.nodes.get_mut(id) {
                node.disk_mut().drop_database(database);
            }
            let released = FleetObservation::Released { node: id, database };
            world.observe(&Observation::Fleet(&released));
            world.spawn(id, Time::ms(20), move |world| {
                world.record_departure(id, &sent.unwrap_or_default());
            });
        });
        Some(())
    }

    fn record_departure(&mut self, id: NodeId, sent: &VersionVector) -> Option<()> {
        let database = self.shared()?;
        self.nodes.get_mut(id)?.databases.remove(&database);
        self.process_mut(id)?.machine.forget_holder(&database, None);
        let node = self.groups.node(id);
        (node.is_leaving, node.is_paused) = (false, false);
        self.count("group_left");
        self.note(Some(id), "group", || "group_left".to_owned());
        self.update_group(id, |group, _| group.as_mut().map(|it| it.leave(sent)))?
    }
}
