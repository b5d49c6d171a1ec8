//! What the users of a group do. The script line `group share 20` lets each node try `share` every 20 s on average.

use bytes::Bytes;
use crdt::internal::Write;
use crdt::{Change, Durability, Expiry, Key, LocalOp, VersionVector};
use hoarder_proto::join::InvitationSecret;
use kvdb_proto::engine::machine::Work;
use kvdb_proto::health::Reason;
use kvdb_sharing::{
    Departure, DepartureStep, Group, Redeemer, Response, Right, Ticket, TicketAdmission,
    TicketTerms,
};

use super::TICK;
use super::tickets::UsesAudit;
use crate::fleet::FleetObservation;
use crate::node::Sender;
use crate::observe::{NodeId, Observation};
use crate::script::time;
use crate::time::Time;
use crate::world::World;

/// After the faults, a user follows the advice of a condition that has lasted this many ticks.
const ADVICE_TICKS: u32 = 10;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    /// A put at any node that admits it. The workload's clients gather at the writers.
    Write,
    /// Issues a ticket for one or two nodes, or as release 0.8.0 did.
    Share(Right),
    /// Revokes the latest ticket of any node.
    Revoke,
    /// With a recent ticket, and with or without `--merge`.
    Subscribe,
    /// Presents a recent ticket to its issuer, whatever the node's right, and loses the response.
    Present,
    /// Founds a new group from the node's copy. With this operation, a ticket of another group moves a node there.
    Found,
    /// Acts as the owner of another node's group. With this operation, half of the groups are owned.
    Usurp,
    Pause,
    /// Subscribes by name.
    Resume,
    Unsubscribe,
    ForceUnsubscribe,
    Restrict(Right),
    /// Starts or stops ignoring the access rules.
    Misbehave,
    /// Gives up a lost disk, so that the node starts with an empty copy.
    AbandonDisk,
    /// Another program takes or frees disk space.
    ChangeSpace,
}

/// The mean interval of an operation at each node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperationRate {
    pub(super) operation: Operation,
    interval: Time,
}

impl Operation {
    pub(crate) fn parse(words: &[&str]) -> Option<OperationRate> {
        let ["group", name, interval] = words else {
            return None;
        };
        let operation = match *name {
            "write" => Self::Write,
            "share" => Self::Share(Right::Write),
            "share-read-only" => Self::Share(Right::Read),
            "subscribe" => Self::Subscribe,
            "present" => Self::Present,
            "found" => Self::Found,
            "usurp" => Self::Usurp,
            "revoke" => Self::Revoke,
            "pause" => Self::Pause,
            "resume" => Self::Resume,
            "unsubscribe" => Self::Unsubscribe,
            "force-unsubscribe" => Self::ForceUnsubscribe,
            "remove" => Self::Restrict(Right::Removed),
            "make-read-only" => Self::Restrict(Right::Read),
            "misbehave" => Self::Misbehave,
            "abandon-disk" => Self::AbandonDisk,
            "change-space" => Self::ChangeSpace,
            _ => return None,
        };
        Some(OperationRate {
            operation,
            interval: time(interval)?,
        })
    }
}

impl World {
    /// Draws a node's operations for one tick.
    pub(super) fn operate(&mut self, id: NodeId) {
        if self.healed {
            self.tidy_group(id);
            self.follow_advice(id);
            self.follow_split_advice(id);
            self.follow_way_out(id);
            return;
        }
        for OperationRate {
            operation,
            interval,
        } in self.groups.rates.clone()
        {
            if self.random.below(interval.0) < TICK.0
                && self.groups.node(id).departure.is_none()
                && !self.groups.node(id).is_moving
                && let Some(mark) = self.run_operation(id, operation)
            {
                self.count(mark);
                self.note(Some(id), "group", || mark.to_owned());
            }
        }
    }

    /// Ends pauses and misbehaviour, frees space, and abandons a lost disk.
    fn tidy_group(&mut self, id: NodeId) {
        let node = self.groups.node(id);
        node.gauge = None;
        if std::mem::take(&mut node.is_paused) | std::mem::take(&mut node.is_rogue) {
            self.apply_rules(id);
        }
        self.run_operation(id, Operation::AbandonDisk);
    }

    /// Gives a write ticket to a reader that says that it has values which no writer has.
    fn follow_advice(&mut self, id: NodeId) -> Option<()> {
        let group = self.groups.subscribed(id).filter(|it| !it.is_writer())?;
        let found = self.inspect_group(id, |view| view.obstacle(group.database().0))?;
        let writers = group.roster().writers();
        let merge = found
            .as_ref()
            .is_some_and(|it| it.message.contains("--merge"));
        let is_advised = found.is_some_and(|obstacle| {
            obstacle.reason == Reason::WritersMustMeet && obstacle.message.contains("let this node")
        });
        let ticks = &mut self.groups.node(id).blocked_ticks;
        *ticks = if is_advised { *ticks + 1 } else { 0 };
        (*ticks >= ADVICE_TICKS).then_some(())?;
        let issuer = *self.random.pick(&Vec::from_iter(writers))?;
        let issuer = self
            .node_of(&issuer)
            .filter(|it| self.group_id(*it) == self.group_id(id))?;
        let ticket = self.issue_ticket(issuer, Right::Write)?;
        self.redeem(id, &ticket, merge)?;
        self.count("group_reader_promoted");
        Some(())
    }

    /// Removes the writer that a reader names as split off, on a writer that it refuses too.
    pub(super) fn follow_split_advice(&mut self, id: NodeId) -> Option<()> {
        let group = self.groups.subscribed(id).filter(|it| !it.is_writer())?;
        let found = self.inspect_group(id, |view| view.obstacle(group.database().0))??;
        let (_, advice) = found.message.split_once("the group has split")?;
        let writers = group.roster().writers();
        let named = *writers
            .iter()
            .find(|writer| advice.contains(&writer.to_string()))?;
        let is_on_this_side = |node: &NodeId| {
            let group = self.groups.subscribed(*node);
            group.is_some_and(|group| group.is_writer() && group.is_refused_by(&named))
                && self.group_id(*node) == self.group_id(id)
        };
        let mut nodes = writers.iter().filter_map(|it| self.node_of(it));
        let writer = nodes.find(is_on_this_side)?;
        self.update_group(writer, |group, host| {
            group.as_mut()?.restrict(named, Right::Removed, host).ok()
        })??;
        self.count("group_split_writer_removed");
        Some(())
    }

    /// Issues a ticket for one node.
    pub(super) fn issue_ticket(&mut self, id: NodeId, right: Right) -> Option<Ticket> {
        self.issue_ticket_for(id, right, Some(1))
    }

    /// Without `uses`, the node acts as release 0.8.0.
    fn issue_ticket_for(&mut self, id: NodeId, right: Right, uses: Option<u32>) -> Option<Ticket> {
        let secret = InvitationSecret(self.random.id());
        let terms = TicketTerms {
            right,
            ttl: Time::secs(self.random.between(2, 30)).duration(),
            uses: uses.unwrap_or(1),
        };
        let addresses = [self.nodes.get(id)?.address.clone()];
        let ticket = self.update_group(id, |group, host| {
            let group = group.as_mut()?;
            match uses {
                Some(_) => group.tickets().issue(secret, terms, &addresses, host).ok(),
                None => group.issue_as_0_8_0(secret, terms, &addresses, host).ok(),
            }
        })??;
        let audit = uses.map(|it| (ticket.id(), UsesAudit::new(it)));
        self.groups.uses.extend(audit);
        Some(ticket)
    }

    /// `None` unless the node has an open copy for the group.
    pub(super) fn check_subscribed(&self, id: NodeId) -> Option<()> {
        let is_member = !self.groups.has_tickets() || self.groups.subscribed(id).is_some();
        (is_member && self.nodes.get(id)?.databases.contains(&self.shared()?)).then_some(())
    }

    /// The coverage mark of an operation that has succeeded or begun.
    pub(super) fn run_operation(
        &mut self,
        id: NodeId,
        operation: Operation,
    ) -> Option<&'static str> {
        Some(match operation {
            Operation::Write => self.write_shared(id)?,
            Operation::Share(right) => {
                let uses = *self.random.pick(&[Some(1), Some(2), None, None])?;
                let ticket = self.issue_ticket_for(id, right, uses)?;
                self.publish_ticket(id, ticket);
                "group_shared"
            }
            Operation::Revoke => self.revoke_last_ticket(id).map(|()| "group_revoked")?,
            Operation::Subscribe => self.redeem_ticket(id)?,
            Operation::Present => self.present_ticket(id)?,
            Operation::Found => self.found_new_group(id).map(|()| "group_founding")?,
            Operation::Usurp => self.usurp(id).map(|()| "group_usurped")?,
            Operation::Pause => {
                self.check_subscribed(id)?;
                self.groups.node(id).is_paused = true;
                self.apply_rules(id);
                "group_paused"
            }
            Operation::Resume => {
                self.local_copy(id)?;
                let has_left = self.check_subscribed(id).is_none();
                (has_left || self.groups.node(id).is_paused).then_some(())?;
                if self.groups.has_tickets() {
                    self.update_group(id, |group, _| group.as_mut()?.resume().ok())??;
                }
                self.open_shared(id);
                if has_left {
                    "group_returned"
                } else {
                    "group_resumed"
                }
            }
            Operation::Unsubscribe | Operation::ForceUnsubscribe => {
                self.check_subscribed(id)?;
                let now = self.process(id)?.uptime(self.now).duration();
                self.groups.node(id).departure = Some(Departure::new(self.shared()?, now));
                self.apply_rules(id);
                if matches!(operation, Operation::ForceUnsubscribe) {
                    self.remove_shared(id, None);
                    return Some("group_forced");
                }
                let began = self.now;
                self.submit_then(id, Work::Sync, move |world, _| {
                    world.step_departure(id, began);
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
            Operation::AbandonDisk => {
                std::mem::take(&mut self.groups.node(id).lacks_disk).then_some(())?;
                self.open_shared(id);
                "group_disk_abandoned"
            }
            Operation::ChangeSpace => self.change_free_space(id)?,
            Operation::Misbehave => {
                self.groups.node(id).is_rogue ^= true;
                self.groups.moves.arrivals.remove(&id);
                if self.groups.group(id).is_none() {
                    // Without an admission, a rogue node states that it has its first copy.
                    self.observe_admission(id, &VersionVector::default(), &[], None);
                }
                self.audit_brought(id);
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
        self.write_locally(id, database, write, Durability::Buffered, |_, _| ());
        Some("group_written")
    }

    fn redeem_ticket(&mut self, id: NodeId) -> Option<&'static str> {
        // Otherwise every reader would soon be a writer.
        let right = self.groups.subscribed(id).map(Group::right);
        let latest = self.groups.tickets.last().map(|it| &it.ticket);
        let may_move =
            (self.groups.group(id).zip(latest)).is_some_and(|(group, ticket)| !group.is_of(ticket));
        let odds = if may_move { 3 } else { 16 };
        if right.is_some_and(|it| it != Right::Removed) && self.random.below(odds) > 0 {
            return None;
        }
        let age = self.random.index(3);
        let ticket = self.groups.tickets.iter().rev().nth(age)?.ticket.clone();
        // A stranger has values of its own, so it can subscribe only with `--merge`.
        let merge = self.groups.group(id).is_none() || self.random.below(4) == 0;
        self.redeem(id, &ticket, merge)
    }

    fn present_ticket(&mut self, id: NodeId) -> Option<&'static str> {
        let age = self.random.index(3);
        let ticket = self.groups.tickets.iter().rev().nth(age)?.ticket.clone();
        let issuer = self.node_of(&ticket.issuer).filter(|it| *it != id)?;
        let redeemers = Redeemer::all(&ticket, &self.peer_of(id)?);
        let before = self.groups.group(issuer)?.roster().clone();
        if let Response::Admitted(..) = self.ask_group(id, issuer, &redeemers.first()?.request)? {
            self.audit_redeemed(issuer, &before, &ticket);
        }
        Some("group_ticket_presented")
    }

    pub(super) fn redeem(
        &mut self,
        id: NodeId,
        ticket: &Ticket,
        merge: bool,
    ) -> Option<&'static str> {
        let copy = self.local_copy(id)?;
        let me = self.peer_of(id).filter(|it| *it != ticket.issuer)?;
        let Redeemer {
            peer: by, request, ..
        } = self.random.pick(&Redeemer::all(ticket, &me))?.clone();
        let writer = self.node_of(&by)?;
        let before = self.groups.group(writer)?.roster().clone();
        let has_removed = |node: &NodeId| {
            let group = self.groups.group(*node).filter(|it| it.is_of(ticket));
            group.is_some_and(|it| it.roster().right(&me) == Some(Right::Removed))
        };
        let removers: Vec<NodeId> = (0..self.nodes.len()).filter(has_removed).collect();
        let response = self.ask_group(id, writer, &request)?;
        let Response::Admitted(roster, target) = response else {
            return Some("group_ticket_refused");
        };
        self.audit_redeemed(writer, &before, ticket);
        if by != ticket.issuer {
            self.count("group_redeemed_elsewhere");
        }
        let is_member = self.groups.group(id).is_some_and(|it| it.is_of(ticket));
        if !is_member && self.groups.subscribed(id).is_some() {
            self.move_to_group(
                id,
                *request.group(),
                ticket.clone(),
                TicketAdmission { by, roster, target },
            );
            return Some("group_moving");
        }
        if merge && roster.right(&me) == Some(Right::Write) {
            self.groups.rights.accepted.merge(&copy.merged);
            let group = self.group_id(writer)?;
            self.groups.moves.bring(&group, &copy.merged);
        }
        let admitted_at = Some(self.nodes.get(writer)?.clock.read(self.now));
        if !is_member {
            self.arrive(id, &target);
            let all: Vec<NodeId> = (0..self.nodes.len()).collect();
            self.observe_admission(id, &target, &all, admitted_at);
        }
        let admitted_with = target.clone();
        self.update_group(id, |group, host| {
            let admission = TicketAdmission { by, roster, target };
            let group =
                group.insert(Group::join(me, ticket, admission, group.as_ref(), host).ok()?);
            if merge {
                group.merge_copy(host);
            }
            Some(())
        })??;
        if removers.contains(&writer) {
            self.observe_admission(id, &admitted_with, &removers, admitted_at);
        }
        self.open_shared(id);
        Some("group_subscribed")
    }

    fn open_shared(&mut self, id: NodeId) -> Option<()> {
        let database = self.shared()?;
        let node = self.nodes.get_mut(id)?;
        if node.databases.insert(database) {
            node.disk_mut().create(database);
            self.submit(id, Work::Open(database), Sender::Nobody);
        }
        self.groups.node(id).is_paused = false;
        self.apply_rules(id)
    }

    fn step_departure(&mut self, id: NodeId, began: Time) -> Option<()> {
        let merged = self.shared_blocks(id);
        let now = self.process(id)?.uptime(self.now).duration();
        let mut departure = self.groups.node(id).departure.clone()?;
        match self.inspect_group(id, |view| departure.step(view, &merged, now))? {
            DepartureStep::Remove => {
                self.audit_owner_stays(id);
                self.audit_keeper_connected(id);
                return self.remove_shared(id, Some(began));
            }
            DepartureStep::Refuse(_) | DepartureStep::Unannounced | DepartureStep::Owner => {
                self.count("group_unsent");
                self.groups.node(id).departure = None;
            }
            DepartureStep::Wait => {
                self.groups.node(id).departure = Some(departure);
                self.spawn(id, Time::ms(100), move |world| {
                    world.step_departure(id, began);
                });
            }
        }
        self.apply_rules(id)
    }

    /// `began` is `None` if the user forces it. A crash between the steps leaves the node subscribed, with an empty copy.
    fn remove_shared(&mut self, id: NodeId, began: Option<Time>) -> Option<()> {
        let database = self.shared()?;
        let sent = began.map(|_| self.shared_blocks(id));
        let reliance = began.map(|it| self.reliance(id, it));
        self.submit_then(id, Work::Close(database), move |world, _| {
            world.audit_removal(id, reliance);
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
        node.departure = None;
        node.is_paused = false;
        self.count("group_left");
        self.note(Some(id), "group", || "group_left".to_owned());
        self.update_group(id, |group, host| {
            group.as_mut().map(|it| it.leave(sent, host))
        });
        self.apply_rules(id)
    }
}
