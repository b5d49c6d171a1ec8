//! Decides whether a node may remove its copy without `--force`, in a ticket group or a key group.
//!
//! **The rule.** The node stops accepting blocks, and restarts its sync sessions. Once writers have acknowledged all its blocks in the new
//! sessions, it withdraws its offer of the database, and leaves if those writers still offer theirs. If two nodes leave at once, the second
//! to withdraw sees that the first no longer offers the database, so they never rely on each other.
//!
//! That holds for a reader too, since an absent writer may be gone for good. A removed node has no sessions, so it can leave only with
//! an empty copy. The owner of a group never leaves unforced.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Flaw;
use crdt::mutation::Defect;
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::internal::GroupRules;
use kvdb_proto::replication::internal::PeerStates;

use super::revocation::Revoked;
use super::{Group, Right, SubscriptionState, SubscriptionView, missing, union};
use crate::PEER_TIMEOUT;
use kvdb_proto::replication::Moment;

/// How long the peers have to respond when no blocks need to be sent.
const RESPONSE_TIMEOUT: Moment = Moment::from_secs(3);

/// One attempt to leave a group. Before each step, the driver must apply the access rules from `add_rules`.
#[derive(Debug, Clone)]
pub struct Departure {
    database: DatabaseId,
    /// When the current phase began.
    since: Moment,
    phase: DeparturePhase,
}

#[derive(Debug, Clone)]
enum DeparturePhase {
    Sending,
    /// The node has withdrawn its offer. Contains the peers' states just before their sessions ended.
    Withdrawn(PeerStates),
}

/// What the driver does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DepartureStep {
    /// Ask again shortly.
    Wait,
    /// Remove the copy.
    Remove,
    /// Stay, because this many blocks might be lost.
    Refuse(u64),
    /// Stay, because possibly no other writer has heard of a restriction or a revocation yet.
    Unannounced,
    /// Stay, because this node owns the group.
    Owner,
}

impl Departure {
    /// Begins to leave.
    pub fn new(database: DatabaseId, now: Moment) -> Self {
        Self {
            database,
            since: now,
            phase: DeparturePhase::Sending,
        }
    }

    /// The database.
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    /// Adds this attempt to the node's access rules.
    pub fn add_rules(&self, rules: &mut GroupRules) {
        rules.read_only.insert(
            self.database,
            "this node is unsubscribing from the database",
        );
        match self.phase {
            DeparturePhase::Sending => rules.leaving.insert(self.database),
            DeparturePhase::Withdrawn(_) => rules.paused.insert(self.database),
        };
    }

    /// Decides the next step. `merged` are the blocks of this node's copy.
    pub fn step(
        &mut self,
        view: &SubscriptionView<'_>,
        merged: &VersionVector,
        now: Moment,
    ) -> DepartureStep {
        let peers = view.peers;
        if view.group.is_some_and(Group::is_owner) && !Flaw::OwnerLeaves.is_active() {
            return DepartureStep::Owner;
        }
        let keepers = view
            .group
            .map_or_else(|| view.keepers(), Group::other_writers);
        let mut reachable = keepers.clone();
        reachable.retain(|keeper| {
            peers.connections.contains_key(keeper)
                && view.state_of(keeper) == Some(SubscriptionState::Active)
        });
        if view.right() == Right::Removed {
            reachable.clear();
        }
        // The roster of a node that may write can have changes that no other node knows.
        let writer = view.group.filter(|it| it.is_writer());
        let is_reader = view.group.is_some() && writer.is_none();
        let mut copies = self.acknowledged(peers, &reachable);
        if Defect::LeavesOnOldAcks.is_active() || (is_reader && Flaw::ReaderLeavesAlone.is_active())
        {
            let absent = keepers.difference(&reachable);
            copies.extend(
                absent.filter_map(|keeper| Some((*keeper, view.last_acknowledged(keeper)?))),
            );
        } else if let Some(group) = writer {
            // Release 0.6.0 also learns from the roster that this node is leaving.
            let is_announced = view.state_of(&group.me) == Some(SubscriptionState::Paused);
            copies.retain(|peer, _| is_announced && group.agrees_with(peer));
        }
        let is_sending = matches!(self.phase, DeparturePhase::Sending);
        let timeout = if is_sending && !view.is_paused {
            PEER_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        };
        let is_over = reachable.is_empty() || self.since + timeout <= now;
        // An empty copy needs no acknowledgement, but the roster may still have changes that must reach another writer.
        let is_unannounced =
            copies.is_empty() && writer.is_some_and(|it| may_have_unheard_change(it, peers));
        match missing(merged, &union(copies.into_values())) {
            0 if is_unannounced && is_over => DepartureStep::Unannounced,
            0 if is_unannounced => DepartureStep::Wait,
            0 if is_sending => {
                self.since = now;
                self.phase = DeparturePhase::Withdrawn(peers.clone());
                DepartureStep::Wait
            }
            0 => DepartureStep::Remove,
            blocks if is_over => DepartureStep::Refuse(blocks),
            _ => DepartureStep::Wait,
        }
    }

    /// The blocks that each `reachable` peer has acknowledged since the attempt began, if that peer still offers the database.
    fn acknowledged<'a>(
        &'a self,
        now: &'a PeerStates,
        reachable: &BTreeSet<PeerId>,
    ) -> BTreeMap<PeerId, &'a VersionVector> {
        let then = match &self.phase {
            DeparturePhase::Sending => now,
            DeparturePhase::Withdrawn(then) => then,
        };
        let staying = reachable.intersection(&now.offering);
        staying
            .filter(|keeper| now.connections.get(keeper) == then.connections.get(keeper))
            .filter_map(|keeper| Some((*keeper, &then.sessions.get(keeper)?.durable)))
            .collect()
    }
}

/// Whether possibly no other writer has a restriction, or one of this node's revocations. Declarations show which restrictions a writer has
/// heard of, but not which revocations, so any ticket that this node has revoked counts as unheard.
fn may_have_unheard_change(group: &Group, peers: &PeerStates) -> bool {
    let roster = group.roster();
    let writers = group.other_writers().len();
    let is_unheard =
        roster.restrictions().next().is_some() && group.awaited_writers(peers).len() == writers;
    let mut revocations = roster.extension.revocations.all.iter();
    writers > 0
        && (is_unheard
            || revocations.any(|revocation| {
                revocation.by == group.me && matches!(revocation.revoked, Revoked::Ticket(_))
            }))
}
