//! Read leases, as in Paxos Quorum Leases: how a busy holder skips the quorum check.
//!
//! A holder that is not serving writes reports its version vector and promises, for
//! [`READ_LEASE`], to confirm no write that the requester has not acknowledged. A holder that has
//! merged such a report from every other claimant therefore has every confirmed write. A grantor
//! that begins to serve writes stops renewing, so a failed lease holder delays it only once.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use crate::Moment;
use crate::controller::context::Context;
use crate::limits::{READ_LEASE, READ_LEASE_EXPIRY, WRITER_IDLE};
use crate::wire::{Frame, Report};

/// Set in the id of a `State` frame that requests a lease. Ordinary ids never reach it.
const REQUEST: u64 = 3 << 61;

/// Added to the id of the response to grant it. A member without leases only echoes the id.
const GRANTED: u64 = 1;

/// The leases of the databases that are in use.
#[derive(Debug)]
pub(crate) struct ReadLeases {
    held: BTreeMap<DatabaseId, Held>,
    /// When each promise of this node ends.
    promised: BTreeMap<DatabaseId, BTreeMap<PeerId, Moment>>,
    last_write: BTreeMap<DatabaseId, Moment>,
    /// When any promise of the previous process has ended.
    inherited_until: Moment,
}

#[derive(Debug, Default)]
struct Held {
    last_call: Option<Moment>,
    /// The id and time of the latest request.
    request: Option<(u64, Moment)>,
    /// Each grant's end and report.
    grants: BTreeMap<PeerId, (Moment, Report)>,
}

impl ReadLeases {
    pub(crate) fn new(now: Moment) -> Self {
        Self {
            held: BTreeMap::new(),
            promised: BTreeMap::new(),
            last_write: BTreeMap::new(),
            inherited_until: now + READ_LEASE_EXPIRY,
        }
    }

    pub(crate) fn wrote(&mut self, database: DatabaseId, now: Moment) {
        self.last_write.insert(database, now);
    }

    /// Gives up a lease, including grants in flight, because the holders changed.
    pub(crate) fn release(&mut self, database: &DatabaseId) {
        self.held.remove(database);
    }

    pub(crate) fn release_all(&mut self) {
        self.held.clear();
    }

    /// Records a report, if it grants the latest request.
    pub(crate) fn response(
        &mut self,
        database: &DatabaseId,
        from: PeerId,
        id: u64,
        report: &Report,
    ) {
        if let Some(held) = self.held.get_mut(database)
            && let Some((request, at)) = held.request
            && id == request | GRANTED
        {
            held.grants.insert(from, (at + READ_LEASE, report.clone()));
        }
    }

    pub(crate) fn prune(&mut self, now: Moment) {
        self.held
            .retain(|_, held| held.last_call.is_some_and(|at| now < at + READ_LEASE));
        self.promised
            .retain(|_, ends| ends.values().any(|end| now < *end));
        self.last_write.retain(|_, at| now < *at + WRITER_IDLE);
    }

    /// Whether this node has every write that a known claimant has confirmed.
    pub(crate) fn is_held(&self, cx: &Context, database: &DatabaseId, now: Moment) -> bool {
        let held = self.held.get(database);
        let Some((held, own)) = held.zip(cx.barrier.acked(database, &cx.me)) else {
            return false;
        };
        let claims = cx.registry.claims(database).iter();
        claims
            .filter(|(peer, _)| **peer != cx.me)
            .all(|(peer, claim)| {
                held.grants.get(peer).is_some_and(|(end, report)| {
                    (now < *end || Defect::ReadLeaseNeverExpires.is_active())
                        && claim.was_ready
                        && report.was_ready
                        && report.store == claim.store
                        && own.dominates(&report.vv)
                })
            })
    }

    /// Counts a call, and requests a lease if calls are frequent enough to use it.
    pub(crate) fn renew(&mut self, cx: &mut Context, database: DatabaseId, now: Moment) {
        let id = REQUEST | (cx.out.id() << 4 >> 3);
        let held = self.held.entry(database).or_default();
        let recent = |at: Moment| now < at + READ_LEASE / 2;
        if !held.last_call.replace(now).is_some_and(recent)
            || held.request.is_some_and(|(_, at)| recent(at))
        {
            return;
        }
        held.request = Some((id, now));
        let others = cx
            .registry
            .claims(&database)
            .keys()
            .filter(|peer| **peer != cx.me);
        if others.clone().all(|peer| cx.links.is_responsive(peer)) {
            for peer in others {
                cx.out.send(*peer, Frame::State { id, database });
            }
        }
    }

    /// Grants a lease if the `State` frame requests one, and returns the id for the response.
    pub(crate) fn grant(
        &mut self,
        cx: &Context,
        database: DatabaseId,
        to: PeerId,
        id: u64,
        now: Moment,
    ) -> u64 {
        if id & REQUEST != REQUEST
            || self
                .last_write
                .get(&database)
                .is_some_and(|at| now < *at + WRITER_IDLE)
            || cx.barrier.waiting(&database) > 0
            || !cx.registry.claims(&database).contains_key(&to)
        {
            return id;
        }
        self.promised
            .entry(database)
            .or_default()
            .insert(to, now + READ_LEASE_EXPIRY);
        id | GRANTED
    }

    /// The members that must acknowledge a write before this node confirms it.
    pub(crate) fn holders(&self, cx: &Context, database: &DatabaseId) -> Vec<PeerId> {
        if Defect::WriteIgnoresReadLease.is_active() {
            return Vec::new();
        }
        if cx.last < self.inherited_until {
            return cx.registry.claims(database).keys().copied().collect();
        }
        let promises = self.promised.get(database).into_iter().flatten();
        promises
            .filter(|(_, end)| cx.last < **end)
            .map(|(peer, _)| *peer)
            .collect()
    }
}
