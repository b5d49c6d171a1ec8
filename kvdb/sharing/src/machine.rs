//! One node's state machine for one shared database. A driver stores [`Group::encode`] before it acts on any change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Signer, Verifier, VersionVector, WallTime};
use kvdb_proto::internal::{GroupRules, Owner, StreamNumber, Subscribers, WantedBlocks};
use kvdb_proto::replication::internal::PeerStates;
use kvdb_proto::{Multiaddr, PeerId};

use super::declaration::{CopyReview, LocalCopy, block_rules};
use super::exchange::{Outcome, Relation, RosterCall, RosterExchange};
use super::first_copy::Entrance;
use super::forwarding::{FEW_PEERS, Forwarding};
use super::record::{Phase, Record};
use super::rollback::{Rollback, RollbackState};
use super::roster::{RosterExtension, with_write_right};
use super::search::Search;
use super::{
    Founding, GroupError, GroupId, GroupProtocol, MAX_CHANGES, MAX_VECTOR_ENTRIES, Presence,
    Request, Response, Right, Roster, SubscriptionState, Ticket, TicketAdmission, TicketIssuer,
    TicketRefusal, bounded, union,
};
use kvdb_proto::internal::codec::WireError;
use kvdb_proto::replication::Moment;

/// The node's key, clock and state, which a group's operations need.
#[expect(missing_debug_implementations, reason = "it has the node's key")]
pub struct Host<'a> {
    /// The node's identity.
    pub signer: &'a dyn Signer,
    /// Checks the signatures of others.
    pub verifier: &'a mut dyn Verifier,
    /// The wall clock, in Unix ms.
    pub now_ms: u64,
    /// This node's copy; `None` if it cannot be opened. A copy that does not exist yet is passed as empty.
    pub copy: Option<&'a LocalCopy>,
    /// The replication state of the database's peers.
    pub peers: &'a PeerStates,
}

/// A node's subscription to a shared database.
#[derive(Debug, Clone)]
pub struct Group {
    pub(crate) me: PeerId,
    pub(crate) record: Record,
    exchanges: BTreeMap<PeerId, RosterExchange>,
    forwarding: Forwarding,
    rollback: RollbackState,
    search: Search,
    /// What this node may get as blocks, as of the last [`Self::refresh`].
    wanted: WantedBlocks,
}

#[expect(clippy::missing_errors_doc, reason = "`GroupError` gives the causes")]
impl Group {
    fn new(me: PeerId, id: GroupId, name: DatabaseName, generation: u64, roster: Roster) -> Self {
        let record = Record::new(id, name, generation, roster);
        Self::with_record(me, record)
    }

    fn with_record(me: PeerId, record: Record) -> Self {
        Self {
            me,
            wanted: record.entrance.wanted,
            record,
            exchanges: BTreeMap::new(),
            forwarding: Forwarding::default(),
            rollback: RollbackState::default(),
            search: Search::default(),
        }
    }

    /// A group whose only subscriber is this node. Every block in its copy counts.
    pub fn found(me: PeerId, founding: Founding, host: &Host<'_>) -> Self {
        let mut roster = Roster {
            charter: founding.charter,
            ..Roster::default()
        };
        roster.set_right(&founding.id, me, me, Right::Write, host);
        let mut group = Self::new(me, founding.id, founding.name, founding.generation, roster);
        if let Some(copy) = host.copy.filter(|_| founding.charter.is_successor()) {
            group.record.review.cut_off(&copy.merged);
        }
        group.merge_copy(host);
        group
    }

    /// Creates the group state of a node that a writer has admitted by a ticket. `earlier` is the node's previous state, if any.
    ///
    /// A node that has been a writer throughout keeps its earlier roster. Any other node keeps only the earlier changes whose authors are
    /// writers, and acts as a reader until its copy has no refused blocks, or until it [merges](Self::merge_copy) them.
    ///
    /// Fails if this node knows of a restriction, of itself or of the admitting writer, that the writer has yet to hear of.
    pub fn join(
        me: PeerId,
        ticket: &Ticket,
        TicketAdmission {
            by,
            mut roster,
            target,
        }: TicketAdmission,
        earlier: Option<&Self>,
        host: &mut Host<'_>,
    ) -> Result<Self, GroupError> {
        roster.charter = ticket.charter;
        let granted = roster.right(&me);
        let earlier = earlier.filter(|it| it.is_of(ticket));
        if let Some(earlier) = earlier.filter(|_| ticket.admission().is_some()) {
            // The roster in a ticket may be of any age, so it is merged into this node's roster instead of replacing it.
            let enclosed = std::mem::replace(&mut roster, earlier.roster().clone());
            roster.merge(&ticket.group, Some(&by), &enclosed, host.verifier);
        }
        let is_valid = |group: &Self| {
            group
                .roster()
                .right(&me)
                .is_some_and(|it| Some(it) <= granted)
                && group.roster().right(&by) == Some(Right::Write)
                && ticket.charter.lets_govern(&by)
        };
        let name = ticket.database.clone();
        let generation = ticket.generation;
        let mut group = Self::new(me, ticket.group, name, generation, roster.clone());
        if let Some(earlier) = earlier {
            let mut kept = earlier.clone();
            kept.merge(&by, &roster, host);
            let record = &mut group.record;
            record
                .roster
                .merge(&record.id, None, earlier.roster(), host.verifier);
            let mut grants = earlier.roster().changes_of(&me);
            let was_writer = earlier.is_writer()
                && grants.all(|it| record.roster.changes.contains(it))
                && record.roster.term(&me) == earlier.roster().term(&me);
            record.review = CopyReview {
                term: None,
                ..earlier.record.review.clone()
            };
            record.arrival.clone_from(&earlier.record.arrival);
            record.entrance = earlier.record.entrance;
            group.exchanges = kept.exchanges.clone();
            group.rollback = kept.rollback.clone();
            if was_writer && is_valid(&kept) {
                group = kept;
            }
        }
        if let Some(copy) = host.copy.filter(|_| earlier.is_none()) {
            let extra = copy.merged.beyond(&target);
            // A target of the greatest length may omit blocks that the group has.
            let is_exact = target.len() < MAX_VECTOR_ENTRIES;
            group.record.arrival = (is_exact && !extra.is_empty()).then(|| target.clone().into());
            group.record.review.cut_off(&extra);
        }
        if !is_valid(&group) {
            return Err(TicketRefusal::Unknown.into());
        }
        group.record.phase = Phase::Subscribed;
        // The earlier target decides whether the node has had its first copy.
        group.record.target = earlier.map_or_default(|it| it.target().clone());
        group.record.used_ticket = Some(ticket.id());
        group.refresh(host);
        // An enclosed admission may be older than the one whose blocks the node still awaits.
        if ticket.admission().is_some() {
            group.extend_target(&target);
        } else {
            group.record.target = target;
        }
        let mut admissions = roster.changes_of(&me).filter(|change| change.step == 0);
        let is_new_admission =
            earlier.is_none_or(|it| admissions.any(|new| !it.roster().changes.contains(new)));
        if is_new_admission || group.wanted == WantedBlocks::None {
            // Either clock may be slow, and an enclosed admission may be old.
            let joined_ms = roster.declared_at(&by).unwrap_or(0).max(host.now_ms);
            let has_target = |copy: &LocalCopy| copy.merged.dominates(group.target());
            group.wanted = if host.copy.is_some_and(has_target) {
                WantedBlocks::Since(WallTime(joined_ms))
            } else {
                WantedBlocks::None
            };
            group.record.entrance = Entrance {
                joined_ms: (group.wanted == WantedBlocks::None).then_some(joined_ms),
                ..Entrance::new(&me, host.copy, group.wanted)
            };
        } else if group.wanted == WantedBlocks::All {
            // The new target is no part of a first copy.
            group.record.entrance = Entrance::default();
        }
        Ok(group)
    }

    /// Makes every block in the copy count, if this node has the right to write.
    pub fn merge_copy(&mut self, host: &Host<'_>) {
        self.record.review.begin_term(&self.record.roster, &self.me);
        self.refresh(host);
    }

    /// Updates the exchanges and this node's declaration from the roster, the connections and the copy. Every change of the roster ends
    /// with this call, so that no peer gets the roster without this node's cutoffs.
    pub(crate) fn refresh(&mut self, host: &Host<'_>) {
        let connections = &host.peers.connections;
        let syncing = self.syncing_peers();
        self.exchanges
            .retain(|peer, _| connections.contains_key(peer));
        for (peer, connection) in connections {
            let exchange = self.exchanges.entry(*peer).or_default();
            exchange.follow(*connection);
            exchange.completed.take_if(|_| !syncing.contains(peer));
        }
        if !self.is_subscribed() {
            return;
        }
        let me = self.me;
        let Record {
            id,
            roster,
            review,
            entrance,
            target,
            ..
        } = &mut self.record;
        review.recover_cutoffs(roster, &me);
        // Each step below reads the previous step's declaration from the roster, so the node declares after every step.
        roster.declare(id, me, review.declaration(host.copy.is_some()), host);
        // A readmission can arrive in a roster, before the node has joined again.
        if roster.right(&me) == Some(Right::Removed) || review.has_unheard_removal(roster, &me) {
            *entrance = Entrance::new(&me, host.copy, WantedBlocks::None);
            self.wanted = WantedBlocks::None;
        } else {
            self.wanted = entrance.review(&me, target, host);
        }
        let Some(copy) = host.copy else { return };
        review.update_cutoffs(roster, &me, copy);
        roster.declare(id, me, review.declaration(true), host);
        if self.rollback != RollbackState::Running {
            review.begin_term_if_clean(roster, &me, copy, host.peers);
            roster.declare(id, me, review.declaration(true), host);
        }
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        self.record.encode()
    }

    /// Reverses [`Self::encode`].
    pub fn decode(me: PeerId, bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self::with_record(me, Record::decode(&me, bytes)?))
    }

    /// Whether `self` and `other`, given the same stored form, have the same access rules and wanted peers.
    pub fn has_links_of(&self, other: &Self) -> bool {
        self.streams().eq(other.streams())
            && self.search == other.search
            && self.wanted == other.wanted
            && self.is_rolling_back() == other.is_rolling_back()
    }

    fn is_rolling_back(&self) -> bool {
        self.rollback == RollbackState::Running
    }

    fn streams(&self) -> impl Iterator<Item = (PeerId, StreamNumber)> {
        self.exchanges
            .iter()
            .filter_map(|(peer, it)| Some((*peer, it.completed?)))
    }

    /// Whether `self` and `other` have the same stored form.
    pub fn is_stored_as(&self, other: &Self) -> bool {
        self.record == other.record
    }

    /// The group's id.
    pub fn id(&self) -> &GroupId {
        &self.record.id
    }

    /// Whether a ticket leads to this group.
    pub fn is_of(&self, ticket: &Ticket) -> bool {
        self.record.id == ticket.group
            && self.database() == (&ticket.database, ticket.generation)
            && self.roster().charter == ticket.charter
    }

    /// The database's name and generation.
    pub fn database(&self) -> (&DatabaseName, u64) {
        (&self.record.name, self.record.generation)
    }

    /// The subscribers.
    pub fn roster(&self) -> &Roster {
        &self.record.roster
    }

    /// Whether this node is the group's owner.
    pub fn is_owner(&self) -> bool {
        self.roster().charter.owner == Some(self.me)
    }

    /// This state without the owner, for tests: to sign changes that the other nodes must refuse, or to stand in for a group of an
    /// earlier release.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn ignoring_owner(&self) -> Self {
        let mut group = self.clone();
        group.record.roster.charter.owner = None;
        group
    }

    /// This node's right.
    pub fn right(&self) -> Right {
        self.roster().right(&self.me).unwrap_or(Right::Removed)
    }

    /// Whether this node has the right to write, and no refused blocks from before it had that right.
    pub fn is_writer(&self) -> bool {
        self.record.review.is_writer(self.roster(), &self.me)
    }

    /// The database's id.
    pub fn database_id(&self) -> DatabaseId {
        DatabaseId::of(&self.record.name, self.record.generation)
    }

    /// Whether this node has a copy for the group.
    pub fn is_subscribed(&self) -> bool {
        self.record.phase == Phase::Subscribed
    }

    /// The blocks that this node must have before it counts as caught up.
    pub fn target(&self) -> &VersionVector {
        &self.record.target
    }

    fn extend_target(&mut self, blocks: &VersionVector) {
        self.record.target = bounded(&union([self.target(), blocks].into_iter()));
    }

    /// What this node may get as blocks.
    pub fn wanted_blocks(&self) -> WantedBlocks {
        self.wanted
    }

    /// The blocks that a writer had when it heard of this node's removal, if the writer has reported them.
    pub(crate) fn held_at_removal(&self, peer: &PeerId) -> Option<&VersionVector> {
        self.record.review.at_removal.get(peer)
    }

    /// Whether a connected peer has this node's roster.
    pub fn agrees_with(&self, peer: &PeerId) -> bool {
        self.outcome(peer) == Some(&Outcome::Equal)
    }

    /// As [`Self::agrees_with`], but another subscriber's report about the peer is enough.
    pub fn is_up_to_date(&self, peer: &PeerId) -> bool {
        self.exchanges
            .get(peer)
            .is_some_and(|exchange| exchange.has(self.roster().digest()))
            || self.agrees_with(peer)
    }

    /// Whether a connected peer does not accept this node as a subscriber.
    pub fn is_refused_by(&self, peer: &PeerId) -> bool {
        let exchange = self.exchanges.get(peer);
        exchange.is_some_and(|it| it.outcome == Some(Outcome::Refuses))
    }

    fn outcome(&self, peer: &PeerId) -> Option<&Outcome> {
        let exchange = self.exchanges.get(peer)?;
        exchange.outcome_at(self.roster_for(peer, exchange.protocol)?.digest())
    }

    pub(crate) fn others(&self) -> BTreeMap<PeerId, Right> {
        let mut others = self.roster().subscribers();
        others.remove(&self.me);
        others
    }

    /// The other subscribers that have signed a presence. A node without a presence may never have received its admission.
    pub(crate) fn joined_peers(&self) -> BTreeSet<PeerId> {
        let others = self.others().into_keys();
        others
            .filter(|peer| self.roster().presence(peer).is_some())
            .collect()
    }

    fn syncing_peers(&self) -> BTreeSet<PeerId> {
        if self.is_subscribed() && self.right() != Right::Removed {
            self.joined_peers()
        } else {
            BTreeSet::new()
        }
    }

    pub(crate) fn other_writers(&self) -> BTreeSet<PeerId> {
        &self.joined_peers() & &self.roster().writers()
    }

    /// This node's addresses, without those through a relay that it knows only from another group.
    pub(crate) fn dialable(&self, addresses: &[Multiaddr], host: &Host<'_>) -> Vec<Multiaddr> {
        let is_listed = |peer: &PeerId| {
            host.peers
                .connections
                .get(peer)
                .is_some_and(|it| it.is_listed)
        };
        let mut all = self.record.inherited_relays.clone();
        all.retain(|it| !addresses.contains(it));
        all.extend_from_slice(addresses);
        super::addresses::dialable(&all, self.roster(), is_listed)
    }

    /// Adds this group to the node's access rules.
    ///
    /// A node with a network key may have a database with the same id, which it syncs with other peers. The group's data therefore goes
    /// only to nodes that have signed a presence, and a node that has left keeps that id private.
    pub fn add_rules(&self, rules: &mut GroupRules) {
        let database = self.database_id();
        let right = self.right();
        let subscribers = Subscribers {
            peers: self.joined_peers(),
            exchanged: self.streams().collect(),
            membership: super::membership::membership(self.roster()),
            owner: match self.roster().charter.owner {
                _ if self.is_owner() => Some(Owner::ThisNode),
                owner => owner.map(Owner::Peer),
            },
            arrival: self.record.arrival.clone(),
            wanted: self.wanted,
            awaits_movers_until: self.roster().charter.awaits_movers_until(),
            ..block_rules(self.roster())
        };
        if self.record.phase != Phase::Left && right != Right::Removed {
            for relay in super::addresses::relays(self.roster()) {
                rules
                    .relays
                    .entry(relay)
                    .or_default()
                    .extend(self.others().keys());
            }
        }
        if subscribers.readmitted.contains(&self.me) {
            Arc::make_mut(&mut rules.ended_writers).extend(subscribers.cutoffs.keys());
        }
        let cause = match (self.record.phase, right) {
            (Phase::Left, _) => return rules.share(database, Subscribers::default()),
            (Phase::Subscribed, Right::Write) if !self.is_writer() => Some(
                "this node is still setting aside the writes that its group has refused; see `kvdb wait`",
            ),
            (Phase::Leaving, _) | (_, Right::Write) => None,
            (_, Right::Read) => Some(
                "this node is a read-only subscriber of the database (if no writer is left, see `kvdb share --new-group`)",
            ),
            (_, Right::Removed) if self.roster().right(&self.me).is_none() => Some(
                "this node's identity is not in the database's group, as after a restore without `--keep-identity` (see `kvdb status`)",
            ),
            (_, Right::Removed) => Some(
                "this node was removed from the database's group (see `kvdb status`, and `kvdb share --new-group`)",
            ),
        };
        rules.share(database, subscribers);
        rules.expect(self.others().into_keys().chain(self.sought_peers()));
        rules.read_only.extend(cause.map(|it| (database, it)));
        rules
            .rolling_back
            .extend(self.is_rolling_back().then_some(database));
        // A copy that was unreadable when a restriction arrived has no cutoffs for it.
        let is_reviewed = self.record.review.unheard(self.roster()).is_empty();
        if !self.is_subscribed() || right == Right::Removed || !is_reviewed {
            rules.paused.insert(database);
        }
    }

    /// The peers to stay connected to, with their addresses.
    pub fn wanted_peers(&self) -> BTreeMap<PeerId, Vec<Multiaddr>> {
        if self.record.phase == Phase::Left || self.right() == Right::Removed {
            return BTreeMap::new();
        }
        let addresses = |peer| {
            let published = self.roster().presence(&peer).into_iter();
            let given = self.record.given_addresses.get(&peer).into_iter();
            given
                .chain(published.flat_map(|it| &it.addresses))
                .cloned()
                .collect()
        };
        let peers = self.others().into_keys().chain(self.sought_peers());
        peers.map(|peer| (peer, addresses(peer))).collect()
    }

    /// The nodes that have left according to the roster, and that this node is now asking whether they have returned.
    fn sought_peers(&self) -> BTreeSet<PeerId> {
        self.search.targets().clone()
    }

    /// The search as it should be at this time.
    fn next_search(&self, now_ms: u64) -> Search {
        if !self.is_subscribed() {
            return Search::default();
        }
        let mut search = self.search.clone();
        search.step(self.roster(), &self.me, now_ms);
        for peer in search.targets().clone() {
            if self.outcome(&peer).is_some_and(|it| *it != Outcome::Behind) {
                search.reached(&peer);
            }
        }
        search
    }

    /// Whether [`Self::observe`] is due because time has passed.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.next_search(now_ms) != self.search
    }

    /// Fails unless this node may change the group.
    pub(crate) fn check_governs(&self) -> Result<(), GroupError> {
        let name = self.record.name.clone();
        match (self.right(), self.roster().charter.owner) {
            (Right::Removed, _) => Err(GroupError::Removed(name)),
            _ if !self.is_subscribed() => Err(GroupError::Left(name)),
            (_, Some(owner)) if owner != self.me => Err(GroupError::NotOwner {
                name,
                owner,
                owner_name: self
                    .roster()
                    .presence(&owner)
                    .and_then(|it| it.name.clone()),
            }),
            (Right::Read, _) => Err(GroupError::NotWriter(name)),
            (Right::Write, _) => Ok(()),
        }
    }

    /// The operations on tickets.
    pub fn tickets(&mut self) -> TicketIssuer<'_> {
        TicketIssuer(self)
    }

    /// Whether this node, as far as it knows, already has the right that a ticket grants.
    pub(crate) fn holds(&self, ticket: &Ticket) -> bool {
        self.is_of(ticket) && self.right() <= ticket.right() && !self.is_refused()
    }

    /// Whether this node has already used the ticket and still has its right, so that no writer needs to redeem it. A new ticket must be
    /// redeemed, because it may lift a restriction that this node has not heard of.
    pub fn has_used(&self, ticket: &Ticket) -> bool {
        self.record.used_ticket == Some(ticket.id()) && self.holds(ticket)
    }

    /// Handles a failed redemption. A refusal or an unreachable writer is ignored if this node already has the ticket's right, unless the
    /// ticket contains a roster. Any other error is returned.
    pub fn redemption_failed(
        &mut self,
        ticket: &Ticket,
        error: GroupError,
    ) -> Result<(), GroupError> {
        match error {
            _ if !self.holds(ticket) || ticket.admission().is_some() => return Err(error),
            GroupError::Refused(_) => self.record.used_ticket = Some(ticket.id()),
            GroupError::Unreachable { .. } => {}
            _ => return Err(error),
        }
        Ok(())
    }

    /// Whether subscribers are connected, and none of them accepts this node.
    pub(crate) fn is_refused(&self) -> bool {
        let mut connected = self.joined_peers();
        connected.retain(|it| self.exchanges.contains_key(it));
        !connected.is_empty() && connected.iter().all(|it| self.is_refused_by(it))
    }

    pub(crate) fn set_right(&mut self, peer: PeerId, right: Right, host: &Host<'_>) {
        let me = self.me;
        self.record
            .change_roster(|id, roster| roster.set_right(id, me, peer, right, host));
    }

    /// Removes another subscriber, or makes it read-only.
    pub fn restrict(
        &mut self,
        peer: PeerId,
        right: Right,
        host: &Host<'_>,
    ) -> Result<(), GroupError> {
        self.check_governs()?;
        let record = &self.record;
        match record.roster.right(&peer) {
            _ if peer == self.me || right == Right::Write => Err(GroupError::NoRestriction),
            Some(current) if current == right => Ok(()),
            None | Some(Right::Removed) => Err(GroupError::NoSubscriber(peer)),
            Some(_) if record.roster.changes.len() >= MAX_CHANGES => {
                Err(TicketRefusal::Full.into())
            }
            Some(_) => {
                self.set_right(peer, right, host);
                self.refresh(host);
                Ok(())
            }
        }
    }

    /// Records that the copy is gone. `kept` are the blocks that the group has, which this node must fetch if it subscribes again.
    pub fn leave(&mut self, kept: &VersionVector, host: &Host<'_>) {
        self.record.phase = Phase::Leaving;
        self.extend_target(kept);
        self.record.entrance = Entrance::EMPTY;
        self.wanted = WantedBlocks::None;
        self.exchanges.clear();
        self.search = Search::default();
        self.tickets().void_all(host);
    }

    /// Subscribes again, with the right that this node had.
    pub fn resume(&mut self) -> Result<(), GroupError> {
        if self.right() == Right::Removed {
            return Err(GroupError::Removed(self.record.name.clone()));
        }
        self.record.phase = Phase::Subscribed;
        Ok(())
    }

    /// Updates the group from the node's state. Call it whenever the connections, the copy or the presence have changed, and before
    /// [`Self::request`].
    pub fn observe(&mut self, mut presence: Presence, host: &Host<'_>) {
        self.refresh(host);
        if !self.record.inherited_relays.is_empty() {
            let others: Vec<_> = self.others().into_keys().collect();
            if !super::addresses::published_relays(self.roster(), &others).is_empty() {
                self.record.inherited_relays.clear();
            }
        }
        presence.addresses = self.dialable(&presence.addresses, host);
        match host.copy {
            _ if !self.is_subscribed() => {
                presence.state = SubscriptionState::Left;
                presence.addresses = super::addresses::last_addresses(self.roster(), &self.me);
            }
            // Report an unreadable copy as paused: release 0.6.0 ignores declarations, but it does not rely on a paused node's copy.
            None => presence.state = SubscriptionState::Paused,
            Some(copy) if copy.merged.dominates(self.target()) => {
                self.record.target = VersionVector::default();
            }
            Some(_) => {}
        }
        let record = &mut self.record;
        record
            .roster
            .set_presence(&record.id, self.me, host.signer, presence);
        self.search = self.next_search(host.now_ms);
        if self.record.phase == Phase::Leaving {
            let peers = self.wanted_peers();
            let has_heard = |peer| {
                matches!(
                    self.outcome(peer),
                    Some(Outcome::Equal | Outcome::Differs(_))
                )
            };
            if peers.keys().all(|it| self.is_refused_by(it)) || peers.keys().any(has_heard) {
                self.record.phase = Phase::Left;
            }
        }
    }

    /// The part of the roster that a peer may see; `None` if the peer was never admitted.
    pub(crate) fn roster_for(&self, peer: &PeerId, protocol: GroupProtocol) -> Option<Roster> {
        let mut roster = match self.roster().right(peer)? {
            Right::Removed => self.roster().about(peer),
            _ => self.roster().clone(),
        };
        if protocol == GroupProtocol::V1 {
            roster.extension = RosterExtension::default();
        }
        Some(roster)
    }

    /// The next call to a connected peer, if one is due.
    pub fn request(&self, peer: &PeerId) -> Option<RosterCall> {
        let has_left = self.roster().state(peer) == Some(SubscriptionState::Left);
        if self.record.phase == Phase::Left || (has_left && !self.search.targets().contains(peer)) {
            return None;
        }
        let exchange = self
            .exchanges
            .get(peer)
            .filter(|exchange| !exchange.is_settled(self.roster()))?;
        // A node that is leaving counts as paused. It delays no calls, because it needs a confirmation from each peer itself.
        let may_wait = self.streams().count() > FEW_PEERS
            && self.roster().state(&self.me) == Some(SubscriptionState::Active);
        if may_wait && exchange.can_wait(self.me, self.roster()) {
            return None;
        }
        let roster = self.roster_for(peer, exchange.protocol)?;
        let syncs = self.syncing_peers().contains(peer);
        exchange.due(self.record.id, roster, Relation { me: self.me, syncs })
    }

    /// Releases the next batch of delayed calls. While it returns `true`, repeat it every second, followed by [`Self::request`].
    pub fn forward(&mut self, now: Moment) -> bool {
        let digest = self.roster().digest();
        self.forwarding.step(&mut self.exchanges, digest, now)
    }

    /// The calls that follow a move out of this group. Each describes an empty roster, so the peer compares rosters again and finds
    /// that this node refuses it. It would otherwise await a sync for as long as another database keeps the two connected.
    pub fn farewells(&self) -> BTreeMap<PeerId, RosterCall> {
        let farewell = |exchange: &RosterExchange| RosterCall {
            protocol: exchange.protocol,
            request: Request::Compare(self.record.id, Roster::default().digest()),
            connection: exchange.connection,
            roster: Roster::default(),
        };
        let joined = self.joined_peers().into_iter();
        joined
            .filter_map(|peer| Some((peer, farewell(self.exchanges.get(&peer)?))))
            .collect()
    }

    /// Records that the peer does not support the protocol version of `call`, so the next call tries the other version.
    pub fn unsupported(&mut self, peer: &PeerId, call: &RosterCall) {
        if let Some(exchange) = self.exchanges.get_mut(peer) {
            exchange.protocol = match call.protocol {
                GroupProtocol::V1 => GroupProtocol::V2,
                GroupProtocol::V2 | GroupProtocol::V3 => GroupProtocol::V1,
            };
        }
    }

    /// Handles the response to [`Self::request`].
    pub fn responded(
        &mut self,
        peer: PeerId,
        call: &RosterCall,
        response: Response,
        host: &mut Host<'_>,
    ) {
        // The node may have moved to this group during the call.
        if call.request.group() != self.id() {
            return;
        }
        let mut digest = call.roster.digest();
        if let Response::Agreed(positions) = &response {
            let subscribers = call.roster.presences.keys().enumerate();
            for (_, holder) in subscribers.filter(|(position, _)| positions.contains(position)) {
                self.exchanges
                    .entry(*holder)
                    .and_modify(|it| it.reported = Some(digest));
            }
        }
        let (response, is_sent) = call.interpret(response);
        let sent = is_sent.then_some(&call.roster);
        match &response {
            Response::Roster(theirs) => self.merge(&peer, theirs, host),
            Response::Removed(theirs, held) => {
                self.merge(&peer, theirs, host);
                if self.right() == Right::Removed && self.other_writers().contains(&peer) {
                    self.record.review.at_removal.insert(peer, bounded(held));
                }
            }
            _ => self.refresh(host),
        }
        let ours = self.roster_for(&peer, call.protocol).unwrap_or_default();
        let known = match &response {
            Response::Equal => Some(call.roster.clone()),
            Response::Roster(theirs) | Response::Removed(theirs, _) => Some(theirs.clone()),
            _ => None,
        };
        let outcome = match response {
            Response::Equal => Outcome::Equal,
            Response::Roster(theirs) | Response::Removed(theirs, _) => {
                if ours == theirs || sent.is_none() {
                    digest = ours.digest();
                }
                match sent {
                    _ if ours == theirs => Outcome::Equal,
                    Some(_) if theirs.right(&self.me) == Some(Right::Removed) => Outcome::Refuses,
                    Some(_) => Outcome::Differs(theirs.into()),
                    None => Outcome::Behind,
                }
            }
            _ if sent.is_some() => Outcome::Refuses,
            _ => Outcome::Behind,
        };
        // The stream opens only if the peer has all current changes and this node's declaration. A restriction that arrived during the call
        // must reach the peer first, but another node's new address need not.
        let is_told = |sent: &Roster| {
            sent.changes == ours.changes
                && sent.extension.declarations.get(&self.me)
                    == ours.extension.declarations.get(&self.me)
        };
        let is_informed = match outcome {
            Outcome::Equal | Outcome::Differs(_) => {
                digest == ours.digest() || sent.is_some_and(is_told)
            }
            Outcome::Behind => known.as_ref().is_some_and(|known| {
                is_told(known) && known.extension.bases == ours.extension.bases
            }),
            Outcome::Refuses => false,
        };
        let is_complete = is_informed && self.syncing_peers().contains(&peer);
        if let Some(exchange) = self
            .exchanges
            .get_mut(&peer)
            .filter(|it| it.connection == call.connection)
        {
            exchange.digest = digest;
            exchange.outcome = Some(outcome);
            exchange.theirs = known.map(Arc::new);
            exchange.reported = None;
            if is_complete {
                exchange.completed = call.connection.stream;
            }
        }
        if self.roster().charter.owner.is_none() {
            self.discard_refused_changes(host);
        }
    }

    /// Serves any peer's request for this group.
    pub fn respond(
        &mut self,
        peer: PeerId,
        protocol: GroupProtocol,
        request: &Request,
        host: &mut Host<'_>,
    ) -> Response {
        if request.group() != self.id() {
            return request.refusal();
        }
        self.refresh(host);
        let mut has_merged = false;
        let theirs = match request {
            Request::Update(_, abridged) => {
                // An unknown peer gets the outcome in the response only if the roster that it has sent admits it.
                let known = self.roster_for(&peer, protocol);
                if let Some(roster) = abridged.restore(known.as_ref().unwrap_or(self.roster())) {
                    self.merge(&peer, &roster, host);
                    has_merged = true;
                }
                abridged.digest
            }
            Request::Compare(_, digest) => *digest,
            Request::Merge(_, roster) => {
                self.merge(&peer, roster, host);
                roster.digest()
            }
            Request::Redeem(_, proof) => {
                let response = self.tickets().redeem(peer, protocol, proof, host);
                return response.unwrap_or_else(|it| Response::Refused(protocol.express(it)));
            }
            Request::Present(_, issuer, voucher) => {
                let response = self.tickets().redeem_voucher(peer, issuer, voucher, host);
                return response.unwrap_or_else(Response::Refused);
            }
        };
        let Some(roster) = self.roster_for(&peer, protocol) else {
            return Response::Unknown;
        };
        let ours = roster.digest();
        if let Some(exchange) = self.exchanges.get_mut(&peer) {
            exchange.requested(&roster, ours, theirs);
            if protocol >= GroupProtocol::V2 {
                exchange.protocol = GroupProtocol::V2;
            }
        }
        let is_removed =
            protocol >= GroupProtocol::V2 && roster.right(&peer) == Some(Right::Removed);
        if let (Request::Update(_, abridged), false) = (request, is_removed) {
            if ours != theirs {
                return Response::Difference {
                    roster: abridged.response(&roster),
                    has_merged,
                };
            }
            let has_it = |peer| self.exchanges.get(peer).is_some_and(|it| it.has(ours));
            let holders = roster
                .presences
                .keys()
                .enumerate()
                .filter(|(_, peer)| has_it(*peer));
            return Response::Agreed(holders.map(|(position, _)| position).collect());
        }
        match &self.record.review.heard_at {
            _ if ours == theirs => Response::Equal,
            Some(held) if is_removed => {
                // Report only blocks that this node still has, since it may have lost its copy after it recorded `heard_at`.
                let has = |id| host.copy.map_or(0, |it| it.merged.get(&id));
                Response::Removed(
                    roster,
                    held.iter()
                        .map(|(id, seq)| (id, seq.min(has(id))))
                        .collect(),
                )
            }
            _ => Response::Roster(roster),
        }
    }

    fn merge(&mut self, sender: &PeerId, theirs: &Roster, host: &mut Host<'_>) {
        let record = &mut self.record;
        let before = record.roster.clone();
        record.change_roster(|id, roster| roster.merge(id, Some(sender), theirs, host.verifier));
        if record.roster != before {
            self.forwarding.source = Some(*sender);
        }
        if record.roster.right(sender).is_some() && record.roster.charter.owner.is_none() {
            record
                .disputes
                .note(&record.id, &record.roster, theirs, host.verifier);
        }
        self.refresh(host);
    }

    /// Discards the changes that every other writer has refused, which may include this node's own right to write.
    ///
    /// The disputed changes may themselves determine which nodes are writers. So for each refusing writer, only the nodes that are writers
    /// in both its roster and this node's roster must have refused the change.
    fn discard_refused_changes(&mut self, host: &Host<'_>) {
        let mut ours = &self.joined_peers() & &with_write_right(self.others());
        // A writer that refuses this node, as after a move to another group, accepts none of its changes.
        ours.retain(|writer| !self.is_refused_by(writer));
        let differing = |peer: &PeerId| match &self.exchanges.get(peer)?.outcome {
            Some(Outcome::Differs(theirs)) => self.outcome(peer).map(|_| theirs),
            _ => None,
        };
        let mut refused = BTreeSet::new();
        for (writer, theirs) in ours
            .iter()
            .filter_map(|writer| Some((writer, differing(writer)?)))
        {
            let both = &ours & &with_write_right(theirs.subscribers());
            let rosters: Option<Vec<_>> = both.iter().map(differing).collect();
            if let Some(rosters) = rosters.filter(|_| both.contains(writer)) {
                let changes = self.roster().changes.iter();
                let lacked =
                    changes.filter(|change| !rosters.iter().any(|r| r.changes.contains(change)));
                refused.extend(lacked.cloned());
            }
        }
        if !refused.is_empty() {
            let Record { roster, review, .. } = &mut self.record;
            roster.changes.retain(|it| !refused.contains(it));
            roster.prune();
            review.term = review.term.min(Some(roster.term(&self.me)));
            // The roster may now equal an earlier version, for which the recorded agreements are out of date, so compare again.
            for exchange in self.exchanges.values_mut() {
                exchange.outcome.take_if(|it| *it == Outcome::Equal);
            }
            self.refresh(host);
        }
    }

    /// Returns a plan if this node must now replace its copy, to undo refused blocks. Call it regularly unless the node is a writer, and
    /// follow each plan with [`Self::end_rollback`].
    pub fn rollback(&mut self, host: &Host<'_>, now: Moment) -> Option<Rollback> {
        let mut state = std::mem::take(&mut self.rollback);
        let plan = host
            .copy
            .and_then(|copy| state.step(self, copy, host.peers, now));
        self.rollback = state;
        plan
    }

    /// The blocks that the copy may have without affecting the group. After [`Self::observe`], neither that call nor [`Self::rollback`]
    /// depends on the copy while it has only these blocks. They include the future blocks of the unrestricted writers, so an ordinary write
    /// causes no work for the group.
    pub fn routine_blocks(&self, copy: &LocalCopy) -> VersionVector {
        let has_target = *self.target() != VersionVector::default();
        let ends_first_copy =
            |id| self.wanted != WantedBlocks::All && copy.authors.get(&id) != Some(&self.me);
        let last = |(id, seq)| {
            let is_watched = has_target || ends_first_copy(id);
            (id, if is_watched { seq } else { u64::MAX })
        };
        let all = copy.merged.iter().map(last).collect();
        let mut routine = copy.counted(&all, &block_rules(self.roster()));
        // A writer or a removed node never rolls back, so all blocks of its copy are routine.
        if self.is_writer() || self.right() == Right::Removed {
            routine.merge(&copy.merged);
        }
        routine
    }

    /// Records that the rollback has ended, whether it has succeeded or failed.
    pub fn end_rollback(&mut self) {
        self.rollback = RollbackState::Idle;
    }
}
