//! One node's state machine for one shared database. A driver stores [`Group::encode`] before it acts on any change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::mutation::Defect;
use crdt::{DatabaseId, DatabaseName, ReplicaId, Signer, Verifier, VersionVector};
use kvdb_proto::internal::{GroupRules, Subscribers};
use kvdb_proto::{Multiaddr, PeerId};

use super::roster::{Digest, writers};
use super::ticket::Issued;
use super::{
    GroupError, GroupId, MAX_CHANGES, MAX_SUBSCRIBERS, Presence, Request, Response, Right, Roster,
    SubscriptionState, Ticket, TicketRefusal,
};
use crate::Moment;
use crate::join::{InvitationProof, InvitationSecret};
use crate::limits::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_INVITATIONS, MAX_TTL};
use crate::wire::WireError;
use crate::wire::codec::{Field as _, Standard};

/// How long the writers have to acknowledge a reader's blocks before it concludes that they refuse them.
const ROLLBACK_DELAY: Moment = Moment::from_secs(3);

/// The most entries of [`Group::target`], so that it fits into a message.
const MAX_TARGET_WRITERS: usize = 16_384;

/// What a group needs from its node.
#[expect(missing_debug_implementations, reason = "it has the node's key")]
pub struct Host<'a> {
    /// The node's identity.
    pub signer: &'a dyn Signer,
    /// Checks the signatures of others.
    pub verifier: &'a mut dyn Verifier,
    /// The wall clock, in Unix ms.
    pub now_ms: u64,
    /// The blocks of the local copy.
    pub merged: &'a VersionVector,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Subscribed,
    /// The copy is gone, and no subscriber has heard of that yet.
    Leaving,
    Left,
}

/// The stored part of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) version: u8,
    pub(super) id: GroupId,
    pub(super) name: DatabaseName,
    pub(super) generation: u64,
    pub(super) phase: Phase,
    /// Blocks that the group is known to have, until this node has them too.
    pub(super) target: VersionVector,
    pub(super) tickets: Vec<Issued>,
    pub(super) roster: Roster,
}

/// The last exchange with a connected peer.
#[derive(Debug, Clone)]
struct Contact {
    /// This node's roster in that exchange. A later change calls for another.
    digest: Digest,
    outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Equal,
    /// The peer needs this node's roster.
    Behind,
    /// The peer's roster after it has accepted what it would.
    Differs(Roster),
    /// The peer does not accept this node's admission.
    Refuses,
}

/// A reader must replace its copy with a writer's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    /// The writer.
    pub from: PeerId,
    /// The blocks that the writers have. The values of the others are lost unless the node saves them.
    pub accepted: VersionVector,
}

/// A node's subscription to a shared database.
#[derive(Debug, Clone)]
pub struct Group {
    me: PeerId,
    record: Record,
    contacts: BTreeMap<PeerId, Contact>,
    /// A reader's blocks at an earlier time, which the writers should have by now.
    offered: Option<(Moment, VersionVector)>,
}

/// The number of blocks in `wanted` that `present` lacks.
pub fn missing(wanted: &VersionVector, present: &VersionVector) -> u64 {
    let gap = |(replica, seq): (ReplicaId, u64)| seq.saturating_sub(present.get(&replica));
    wanted.iter().map(gap).fold(0, u64::saturating_add)
}

/// The blocks that any of these has.
pub fn union<'a>(vectors: impl Iterator<Item = &'a VersionVector>) -> VersionVector {
    let mut all = VersionVector::default();
    vectors.for_each(|it| all.merge(it));
    all
}

/// The number of blocks that the group would lose with this copy. A reader may discard blocks, so its copy counts only for
/// another reader, in a group that has no writer left.
pub fn unsent(
    group: Option<&Group>,
    merged: &VersionVector,
    holders: &BTreeMap<PeerId, VersionVector>,
) -> u64 {
    let has_writer = |it: &&Group| it.right() == Right::Write || !it.other_writers().is_empty();
    let writers = group.filter(has_writer).map(Group::other_writers);
    let counts = |peer| writers.as_ref().is_none_or(|it| it.contains(peer));
    let copies = holders.iter().filter(|it| counts(it.0)).map(|it| it.1);
    missing(merged, &union(copies))
}

/// The number of blocks that keep a node from unsubscribing unforced. It must present itself as paused until it has left.
///
/// A writer relies only on active writers that have seen it paused, so two writers never rely on each other. It does not rely on
/// readers, because after its return it would refuse their snapshots, and the blocks of former writers that they carry.
pub fn unsent_on_leaving(
    group: Option<&Group>,
    merged: &VersionVector,
    holders: &BTreeMap<PeerId, VersionVector>,
) -> u64 {
    let Some(group) = group.filter(|it| it.right() == Right::Write) else {
        return unsent(group, merged, holders);
    };
    let state = |peer: &PeerId| group.roster().presence(peer).map(|it| it.state);
    let stays = |peer: &PeerId| {
        state(&group.me) == Some(SubscriptionState::Paused)
            && state(peer) == Some(SubscriptionState::Active)
            && group.agrees_with(peer)
    };
    let writers = group.other_writers().into_iter().filter(stays);
    missing(merged, &union(writers.filter_map(|it| holders.get(&it))))
}

fn dialable(addresses: &[Multiaddr]) -> Vec<Multiaddr> {
    let fitting = addresses.iter().filter(|it| it.len() <= MAX_ADDRESS_BYTES);
    fitting.take(MAX_ADDRESSES).cloned().collect()
}

fn bounded(blocks: &VersionVector) -> VersionVector {
    blocks.iter().take(MAX_TARGET_WRITERS).collect()
}

#[expect(clippy::missing_errors_doc, reason = "`GroupError` gives the causes")]
impl Group {
    fn new(me: PeerId, id: GroupId, name: DatabaseName, generation: u64, roster: Roster) -> Self {
        let record = Record {
            version: 1,
            id,
            name,
            generation,
            phase: Phase::Subscribed,
            target: VersionVector::default(),
            tickets: Vec::new(),
            roster,
        };
        Self::with_record(me, record)
    }

    fn with_record(me: PeerId, record: Record) -> Self {
        Self {
            me,
            record,
            contacts: BTreeMap::new(),
            offered: None,
        }
    }

    /// A group whose only subscriber is this node. The id must be random.
    pub fn found(
        me: PeerId,
        id: GroupId,
        (name, generation): (DatabaseName, u64),
        host: &Host<'_>,
    ) -> Self {
        let mut roster = Roster::default();
        roster.set_right(&id, (me, host.signer), me, Right::Write);
        Self::new(me, id, name, generation, roster)
    }

    /// The group of a node that a ticket's issuer has admitted. The node keeps what it knew of the group, unless that contradicts
    /// the admission.
    pub fn join(
        me: PeerId,
        ticket: &Ticket,
        (roster, target): (Roster, VersionVector),
        earlier: Option<&Self>,
        host: &mut Host<'_>,
    ) -> Self {
        let mut kept = earlier.filter(|it| it.is_of(ticket)).cloned();
        if let Some(group) = &mut kept {
            group.merge(&ticket.issuer, &roster, host);
        }
        let kept = kept.filter(|it| {
            it.right() != Right::Removed && it.roster().right(&ticket.issuer) == Some(Right::Write)
        });
        let (name, generation) = (ticket.database.clone(), ticket.generation);
        let mut group =
            kept.unwrap_or_else(|| Self::new(me, ticket.group, name, generation, roster));
        (group.record.phase, group.record.target) = (Phase::Subscribed, target);
        group
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        Standard.encode(&self.record)
    }

    /// Reverses [`Self::encode`].
    pub fn decode(me: PeerId, bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::with_record(me, Standard.decode(bytes)?))
    }

    /// Whether both have the same stored form.
    pub fn is_stored_as(&self, other: &Self) -> bool {
        self.record == other.record
    }

    /// The group's id.
    pub fn id(&self) -> &GroupId {
        &self.record.id
    }

    /// Whether a ticket leads to this group.
    pub fn is_of(&self, ticket: &Ticket) -> bool {
        self.record.id == ticket.group && self.database() == (&ticket.database, ticket.generation)
    }

    /// The database's name and generation.
    pub fn database(&self) -> (&DatabaseName, u64) {
        (&self.record.name, self.record.generation)
    }

    /// The subscribers.
    pub fn roster(&self) -> &Roster {
        &self.record.roster
    }

    /// This node's right.
    pub fn right(&self) -> Right {
        self.roster().right(&self.me).unwrap_or(Right::Removed)
    }

    /// Whether this node has a copy for the group.
    pub fn is_subscribed(&self) -> bool {
        self.record.phase == Phase::Subscribed
    }

    /// The blocks that this node must have before it counts as caught up.
    pub fn target(&self) -> &VersionVector {
        &self.record.target
    }

    /// Whether a connected peer has this node's roster.
    pub fn agrees_with(&self, peer: &PeerId) -> bool {
        self.outcome(peer, self.roster().digest()) == Some(&Outcome::Equal)
    }

    /// Whether these peers have heard that this node is paused or leaving, so that none relies on its later acknowledgements.
    pub fn is_known_as_paused(&self, mut connected: impl Iterator<Item = PeerId>) -> bool {
        let own = self.roster().presence(&self.me);
        own.is_some_and(|it| it.state == SubscriptionState::Paused)
            && connected.all(|it| self.request(&it).is_none())
    }

    /// Whether a connected peer does not accept this node as a subscriber.
    pub fn is_refused_by(&self, peer: &PeerId) -> bool {
        let contact = self.contacts.get(peer);
        contact.is_some_and(|it| it.outcome == Outcome::Refuses)
    }

    fn outcome(&self, peer: &PeerId, digest: Digest) -> Option<&Outcome> {
        let contact = self.contacts.get(peer).filter(|it| it.digest == digest);
        contact.map(|it| &it.outcome)
    }

    fn others(&self) -> BTreeMap<PeerId, Right> {
        let mut others = self.roster().subscribers();
        others.remove(&self.me);
        others
    }

    fn other_writers(&self) -> BTreeSet<PeerId> {
        writers(self.others())
    }

    /// Adds this group to the node's access rules.
    ///
    /// A node with a network key may have a database of the same id for other peers, so the group's data goes only to nodes that
    /// have introduced themselves, and a node that has left keeps that id private.
    pub fn add_rules(&self, rules: &mut GroupRules) {
        let (database, right) = (
            DatabaseId::of(&self.record.name, self.record.generation),
            self.right(),
        );
        let subscribers = Subscribers {
            peers: self
                .others()
                .into_keys()
                .filter(|it| self.roster().presence(it).is_some())
                .collect(),
            writers: writers(self.roster().rights()),
        };
        let cause = match (self.record.phase, right) {
            (Phase::Left, _) => return rules.share(database, Subscribers::default()),
            (Phase::Leaving, _) | (_, Right::Write) => None,
            (_, Right::Read) => Some("this node is a read-only subscriber of the database"),
            (_, Right::Removed) => Some("this node was removed from the database's group"),
        };
        rules.share(database, subscribers);
        rules.expect(self.others().into_keys());
        rules.read_only.extend(cause.map(|it| (database, it)));
        if !self.is_subscribed() || right == Right::Removed {
            rules.paused.insert(database);
        }
    }

    /// The peers to stay connected to, with their addresses.
    pub fn wanted_peers(&self) -> BTreeMap<PeerId, &[Multiaddr]> {
        if self.record.phase == Phase::Left || self.right() == Right::Removed {
            return BTreeMap::new();
        }
        let addresses = |peer| self.roster().presence(&peer).map(|it| &it.addresses[..]);
        let peers = self.others().into_keys();
        peers
            .map(|it| (it, addresses(it).unwrap_or_default()))
            .collect()
    }

    fn check_writer(&self) -> Result<(), GroupError> {
        let name = self.record.name.clone();
        match self.right() {
            Right::Removed => Err(GroupError::Removed(name)),
            _ if !self.is_subscribed() => Err(GroupError::Left(name)),
            Right::Read => Err(GroupError::NotWriter(name)),
            Right::Write => Ok(()),
        }
    }

    /// Issues a ticket for any number of nodes. The secret must be random.
    pub fn issue(
        &mut self,
        secret: InvitationSecret,
        (right, ttl): (Right, Duration),
        addresses: &[Multiaddr],
        host: &Host<'_>,
    ) -> Result<Ticket, GroupError> {
        self.check_writer()?;
        let (record, addresses) = (&mut self.record, dialable(addresses));
        record.tickets.retain(|it| host.now_ms < it.expires_ms);
        if addresses.is_empty() {
            return Err(GroupError::NoAddress);
        }
        if !(Duration::from_secs(1)..=MAX_TTL).contains(&ttl)
            || record.tickets.len() >= MAX_INVITATIONS
        {
            return Err(GroupError::TicketLimit);
        }
        record.tickets.push(Issued {
            id: secret.id(),
            verifier: secret.stored_key(),
            right,
            expires_ms: host.now_ms + u64::try_from(ttl.as_millis()).unwrap_or_default(),
        });
        Ok(Ticket {
            database: record.name.clone(),
            generation: record.generation,
            read_only: right == Right::Read,
            issuer: self.me,
            addresses,
            group: record.id,
            secret,
        })
    }

    /// Removes another subscriber, or makes it read-only.
    pub fn restrict(
        &mut self,
        peer: PeerId,
        right: Right,
        host: &Host<'_>,
    ) -> Result<(), GroupError> {
        self.check_writer()?;
        let record = &mut self.record;
        match record.roster.right(&peer) {
            _ if peer == self.me || right == Right::Write => Err(GroupError::NoRestriction),
            Some(current) if current == right => Ok(()),
            None | Some(Right::Removed) => Err(GroupError::NoSubscriber(peer)),
            Some(_) if record.roster.changes.len() >= MAX_CHANGES => {
                Err(TicketRefusal::Full.into())
            }
            Some(_) => {
                record
                    .roster
                    .set_right(&record.id, (self.me, host.signer), peer, right);
                record.tickets.clear();
                Ok(())
            }
        }
    }

    /// Records that the copy is gone. `kept` are the blocks that the group has, which a return must fetch again.
    pub fn leave(&mut self, kept: &VersionVector) {
        (self.record.phase, self.record.target) = (Phase::Leaving, bounded(kept));
        self.record.tickets.clear();
    }

    /// Voids all tickets, as after a restore: the backup may predate a restriction that has voided them.
    pub fn void_tickets(&mut self) {
        self.record.tickets.clear();
    }

    /// Subscribes again, with the right that this node had.
    pub fn resume(&mut self) -> Result<(), GroupError> {
        if self.right() == Right::Removed {
            return Err(GroupError::Removed(self.record.name.clone()));
        }
        self.record.phase = Phase::Subscribed;
        Ok(())
    }

    /// Follows the node's state. Call it regularly, and before [`Self::request`] after any local change. `is_connected` must be
    /// false once for a peer that has reconnected.
    pub fn observe(
        &mut self,
        mut presence: Presence,
        is_connected: impl Fn(&PeerId) -> bool,
        host: &Host<'_>,
    ) {
        self.contacts.retain(|peer, _| is_connected(peer));
        presence.addresses = dialable(&presence.addresses);
        if !self.is_subscribed() {
            (presence.state, presence.addresses) = (SubscriptionState::Left, Vec::new());
        } else if host.merged.dominates(&self.record.target) {
            self.record.target = VersionVector::default();
        }
        let record = &mut self.record;
        record
            .roster
            .set_presence(&record.id, (self.me, host.signer), presence);
        if self.record.phase == Phase::Leaving {
            let (digest, peers) = (self.roster().digest(), self.wanted_peers());
            let has_heard = |peer| {
                self.outcome(peer, digest)
                    .is_some_and(|it| *it != Outcome::Behind)
            };
            if peers.is_empty() || peers.keys().any(has_heard) {
                self.record.phase = Phase::Left;
            }
        }
    }

    /// What a peer may learn; `None` for a stranger.
    fn roster_for(&self, peer: &PeerId) -> Option<Roster> {
        Some(match self.roster().right(peer)? {
            Right::Removed => self.roster().about(peer),
            _ => self.roster().clone(),
        })
    }

    /// The next request for a connected peer, if one is due.
    pub fn request(&self, peer: &PeerId) -> Option<Request> {
        let has_left = |it: &Presence| it.state == SubscriptionState::Left;
        if self.record.phase == Phase::Left || self.roster().presence(peer).is_some_and(has_left) {
            return None;
        }
        let roster = self.roster_for(peer)?;
        let digest = roster.digest();
        match self.outcome(peer, digest) {
            None => Some(Request::Compare(self.record.id, digest)),
            Some(Outcome::Behind) => Some(Request::Merge(self.record.id, roster)),
            Some(_) => None,
        }
    }

    /// Handles the response to [`Self::request`].
    pub fn responded(
        &mut self,
        peer: PeerId,
        request: &Request,
        response: Response,
        host: &mut Host<'_>,
    ) {
        let (mut digest, was_sent) = match request {
            Request::Compare(_, digest) => (*digest, false),
            Request::Merge(_, roster) => (roster.digest(), true),
            Request::Redeem(..) => return,
        };
        let outcome = match response {
            Response::Equal => Outcome::Equal,
            Response::Roster(theirs) => {
                self.merge(&peer, &theirs, host);
                let ours = self.roster_for(&peer).unwrap_or_default();
                if ours == theirs || !was_sent {
                    digest = ours.digest();
                }
                match was_sent {
                    _ if ours == theirs => Outcome::Equal,
                    true if theirs.right(&self.me) == Some(Right::Removed) => Outcome::Refuses,
                    true => Outcome::Differs(theirs),
                    false => Outcome::Behind,
                }
            }
            _ if was_sent => Outcome::Refuses,
            _ => Outcome::Behind,
        };
        self.contacts.insert(peer, Contact { digest, outcome });
        self.discard_refused_changes();
    }

    /// Serves any peer's request for this group.
    pub fn respond(&mut self, peer: PeerId, request: &Request, host: &mut Host<'_>) -> Response {
        let theirs = match request {
            Request::Compare(_, digest) => *digest,
            Request::Merge(_, roster) => {
                self.merge(&peer, roster, host);
                roster.digest()
            }
            Request::Redeem(_, proof) => {
                return self
                    .redeem(peer, proof, host)
                    .unwrap_or_else(Response::Refused);
            }
        };
        let Some(roster) = self.roster_for(&peer) else {
            return Response::Unknown;
        };
        let digest = roster.digest();
        if digest != theirs {
            // What the peer had said no longer holds, unless it merely repeats it.
            let is_repeated = |it: &Contact| matches!(&it.outcome, Outcome::Differs(known) if known.digest() == theirs);
            if !self.contacts.get(&peer).is_some_and(is_repeated) {
                self.contacts.remove(&peer);
            }
            return Response::Roster(roster);
        }
        let outcome = Outcome::Equal;
        self.contacts.insert(peer, Contact { digest, outcome });
        Response::Equal
    }

    fn redeem(
        &mut self,
        peer: PeerId,
        proof: &InvitationProof,
        host: &Host<'_>,
    ) -> Result<Response, TicketRefusal> {
        self.check_writer().map_err(|_| TicketRefusal::Unknown)?;
        let record = &mut self.record;
        let is_proven =
            |it: &&Issued| it.id == proof.id && proof.verify(&it.verifier, &peer, &self.me);
        let ticket = record
            .tickets
            .iter()
            .find(is_proven)
            .ok_or(TicketRefusal::Unknown)?;
        if ticket.expires_ms <= host.now_ms {
            return Err(TicketRefusal::Expired);
        }
        // A ticket never takes a right away.
        if record
            .roster
            .right(&peer)
            .is_none_or(|it| it > ticket.right)
        {
            let subscribers = record.roster.subscribers();
            if record.roster.changes.len() >= MAX_CHANGES / 2
                || (subscribers.len() >= MAX_SUBSCRIBERS && !subscribers.contains_key(&peer))
            {
                return Err(TicketRefusal::Full);
            }
            record
                .roster
                .set_right(&record.id, (self.me, host.signer), peer, ticket.right);
        }
        let target = bounded(&union([host.merged, &record.target].into_iter()));
        Ok(Response::Admitted(record.roster.clone(), target))
    }

    /// A restriction voids all tickets, since the restricted node may have one.
    fn merge(&mut self, sender: &PeerId, theirs: &Roster, host: &mut Host<'_>) {
        let restrictions = |it: &Roster| it.changes.iter().filter(|it| it.is_restriction()).count();
        let (before, record) = (restrictions(&self.record.roster), &mut self.record);
        record
            .roster
            .merge(&record.id, (sender, theirs), host.verifier);
        if restrictions(&record.roster) != before {
            record.tickets.clear();
        }
    }

    /// A node discards the changes that every other writer has refused, which may include its own right to write. Those changes
    /// may themselves say who writes, so the writers are those that both this roster and a refusing writer's name.
    fn discard_refused_changes(&mut self) {
        let (digest, ours) = (self.roster().digest(), self.other_writers());
        let differing = |peer: &PeerId| match self.outcome(peer, digest) {
            Some(Outcome::Differs(theirs)) => Some(theirs),
            _ => None,
        };
        let mut refused = BTreeSet::new();
        for (writer, theirs) in ours.iter().filter_map(|it| Some((it, differing(it)?))) {
            let both = &ours & &writers(theirs.subscribers());
            let rosters: Option<Vec<_>> = both.iter().map(differing).collect();
            if let Some(rosters) = rosters.filter(|_| both.contains(writer)) {
                let changes = self.roster().changes.iter();
                let lacked = changes.filter(|it| !rosters.iter().any(|r| r.changes.contains(it)));
                refused.extend(lacked.cloned());
            }
        }
        let roster = &mut self.record.roster;
        roster.changes.retain(|it| !refused.contains(it));
        roster.forget_removed();
    }

    /// Whether this node is a reader with blocks of former writers that every writer lacks, although all have heard of the
    /// restriction and are syncing with it. `sessions` has what each syncing peer has on disk. Call it regularly.
    ///
    /// The copy stays while a writer lacks its own blocks, as after a restore from a backup, because it may be their last one.
    pub fn rollback(
        &mut self,
        merged: &VersionVector,
        sessions: &BTreeMap<PeerId, VersionVector>,
        author: impl Fn(&ReplicaId) -> Option<PeerId>,
        now: Moment,
    ) -> Option<Rollback> {
        let is_reader = self.right() == Right::Read && !Defect::ReaderKeepsRefused.is_active();
        let (digest, others) = (self.roster().digest(), self.other_writers());
        let copy = |peer| {
            let agrees = self.outcome(peer, digest) == Some(&Outcome::Equal);
            Some((*peer, sessions.get(peer).filter(|_| agrees)?))
        };
        let copies: Option<Vec<_>> = others.iter().map(copy).collect();
        let Some(copies) = copies.filter(|_| is_reader) else {
            self.offered = None;
            return None;
        };
        self.offered.get_or_insert_with(|| (now, merged.clone()));
        let (_, offered) = self
            .offered
            .take_if(|(at, _)| *at + ROLLBACK_DELAY <= now)?;
        let accepted = union(copies.iter().map(|it| it.1));
        let lacked = offered
            .iter()
            .filter(|(id, seq)| accepted.get(id) < *seq.min(&merged.get(id)));
        let authors: Vec<_> = lacked.map(|(id, _)| author(&id)).collect();
        let writers = writers(self.roster().rights());
        let is_former = |author: &Option<PeerId>| author.is_some_and(|it| !writers.contains(&it));
        let (from, _) = copies
            .into_iter()
            .min_by_key(|it| missing(&accepted, it.1))?;
        (authors.iter().any(is_former) && !authors.iter().flatten().any(|it| others.contains(it)))
            .then_some(Rollback { from, accepted })
    }
}
