//! Read leases, as in Paxos Quorum Leases: how a busy holder skips the quorum check.
//!
//! A holder that is not serving writes reports its version vector and promises, for
//! [`READ_LEASE`], to confirm no write that the requester has not acknowledged. A holder that has
//! merged such a report from every other claimant therefore has every confirmed write. A grantor
//! that begins to serve writes stops renewing, so a failed lease holder delays it only once.
//!
//! On slow links a lease is doubled until it lasts eight round trips, and is renewed between calls.
//!
//! A holder requests a lease when its calls are less than 50 ms apart. If a claimant is more than 12 ms away, any read or
//! conditional write requests one, but no plain write. A holder that served a write in the last second grants nothing, except to
//! the holder that committed it. Grantors assume a promise for 1 s after every start.

use std::collections::BTreeMap;
use std::time::Duration;

use crdt::DatabaseId;
use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use crate::Moment;
use crate::controller::context::{Context, Leases};
use crate::limits::{
    MAX_LEASE_DOUBLINGS, READ_LEASE, READ_LEASE_EXPIRY, READ_LEASE_LINGER, WRITER_IDLE,
};
use crate::wire::{Frame, Report};

/// Set in the id of a `State` frame that requests a lease. Ordinary ids never reach these bits.
const REQUEST: u64 = 3 << 61;

/// Replaces `REQUEST` for a longer lease. The two bits above [`GRANTED`] hold the number of doublings.
const LONG_REQUEST: u64 = 2 << 61;

/// Replaces `REQUEST` for a quorum check that requests no lease.
const CHECK: u64 = 1 << 61;

/// Set in the response's id to grant the lease. A member that does not support leases only echoes the id.
const GRANTED: u64 = 1;

/// The leases of the databases that are in use.
#[derive(Debug)]
pub(crate) struct ReadLeases {
    held: BTreeMap<DatabaseId, Held>,
    /// When each lease that this node has granted ends, by database and lease holder.
    promised: BTreeMap<DatabaseId, BTreeMap<PeerId, Moment>>,
    /// When this node last served a write by each path.
    last_write: BTreeMap<WritePath, Moment>,
    /// The moment by which every lease granted before this process started has expired.
    inherited_until: Moment,
}

/// The way by which this node served a write. Sorts by database first, so that the entries of a database are one range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WritePath {
    database: DatabaseId,
    /// The holder to which this node delegated the commit, if any.
    delegate: Option<PeerId>,
}

/// The id of a request for reports, and when it was last sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentRequest {
    pub(super) id: u64,
    pub(super) at: Moment,
}

/// A grantor's part of a read lease.
#[derive(Debug)]
struct LeaseGrant {
    end: Moment,
    report: Report,
}

#[derive(Debug, Default)]
struct Held {
    last_call: Option<Moment>,
    /// The latest request.
    request: Option<SentRequest>,
    grants: BTreeMap<PeerId, LeaseGrant>,
}

/// The length of the lease that an id requests, in multiples of `READ_LEASE`. `None` if the id requests no lease.
fn factor(id: u64) -> Option<u32> {
    match id & REQUEST {
        REQUEST => Some(1),
        LONG_REQUEST => Some(1 << (id >> 1 & 3)),
        _ => None,
    }
}

pub(super) fn check_id(id: u64) -> u64 {
    CHECK | id
}

/// Whether a `State` frame with this id is a ready holder's quorum check or lease request. Meaningless below protocol level 5.
pub(crate) fn is_check(id: u64) -> bool {
    id & REQUEST != 0
}

fn length(id: u64) -> Duration {
    READ_LEASE * factor(id).unwrap_or(1)
}

/// How many times a database's lease must be doubled to last eight round trips to its most distant claimant.
fn doublings(cx: &Context, database: &DatabaseId) -> u32 {
    let claimants = cx.registry.holders(database).participants();
    let longest = claimants.filter_map(|peer| cx.links.round_trip(peer)).max();
    let wanted = longest
        .filter(|_| cx.is_upgraded_to_format_2)
        .unwrap_or_default()
        * 8;
    (0..MAX_LEASE_DOUBLINGS)
        .find(|it| READ_LEASE * (1 << it) >= wanted)
        .unwrap_or(MAX_LEASE_DOUBLINGS)
}

impl Held {
    fn is_lingering(&self, now: Moment) -> bool {
        self.request.is_some_and(|it| length(it.id) > READ_LEASE)
            && self
                .last_call
                .is_some_and(|at| now < at + READ_LEASE_LINGER)
    }

    /// Requests a lease unless the last request is recent, and returns whether it did.
    fn ask(&mut self, cx: &mut Context, database: DatabaseId, doublings: u32, now: Moment) -> bool {
        if self
            .request
            .is_some_and(|request| now < request.at + length(request.id) / 2)
        {
            return false;
        }
        let tag = if doublings > 0 { LONG_REQUEST } else { REQUEST };
        let id = tag | (cx.out.id() << 6 >> 3) | u64::from(doublings) << 1;
        self.request = Some(SentRequest { id, at: now });
        let others = cx
            .registry
            .holders(&database)
            .participants()
            .filter(|peer| **peer != cx.me);
        if others.clone().all(|peer| cx.links.is_responsive(peer)) {
            for peer in others {
                cx.out.send(*peer, Frame::State { id, database });
            }
        }
        true
    }
}

impl ReadLeases {
    pub(crate) fn new(now: Moment) -> Self {
        Self {
            held: BTreeMap::new(),
            promised: BTreeMap::new(),
            last_write: BTreeMap::new(),
            inherited_until: now + READ_LEASE_EXPIRY * (1 << MAX_LEASE_DOUBLINGS),
        }
    }

    /// Records that this node served a write, which stops it from granting leases for a while. A `delegate` that commits the write is
    /// exempt, since the write waits for that holder anyway.
    pub(crate) fn wrote(&mut self, database: DatabaseId, delegate: Option<PeerId>, now: Moment) {
        self.last_write
            .insert(WritePath { database, delegate }, now);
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
            && let Some(request) = held.request
            && id == request.id | GRANTED
        {
            let grant = LeaseGrant {
                end: request.at + length(request.id),
                report: report.clone(),
            };
            held.grants.insert(from, grant);
        }
    }

    pub(crate) fn prune(&mut self, now: Moment) {
        self.held.retain(|_, held| {
            held.is_lingering(now) || held.last_call.is_some_and(|at| now < at + READ_LEASE)
        });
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
        let holders = cx.registry.holders(database);
        holders
            .participants()
            .filter(|peer| **peer != cx.me)
            .all(|peer| {
                held.grants.get(peer).is_some_and(|grant| {
                    (now < grant.end || Defect::ReadLeaseNeverExpires.is_active())
                        && holders.is_valid(peer, &grant.report)
                        && own.dominates(&grant.report.vv)
                })
            })
    }

    /// Records a call, and requests a lease if later calls are likely to use it. Plain writes request no long lease: they can be delegated
    /// instead, and the lease would make other holders' writes wait for this node.
    pub(crate) fn renew(
        &mut self,
        cx: &mut Context,
        database: DatabaseId,
        is_plain_write: bool,
        now: Moment,
    ) {
        let doublings = doublings(cx, &database);
        if doublings > 0 && is_plain_write {
            return;
        }
        let held = self.held.entry(database).or_default();
        let previous = held.last_call.replace(now);
        if doublings > 0 || previous.is_some_and(|at| now < at + READ_LEASE / 2) {
            held.ask(cx, database, doublings, now);
        }
    }

    /// Whether [`Self::keep_alive`] has leases to renew.
    pub(crate) fn is_lingering(&self, now: Moment) -> bool {
        self.held.values().any(|held| held.is_lingering(now))
    }

    /// Renews the long leases that were used recently, together with the registry lease.
    pub(crate) fn keep_alive(&mut self, cx: &mut Context, leases: &mut Leases, now: Moment) {
        for (database, held) in self.held.iter_mut().filter(|(_, it)| it.is_lingering(now)) {
            let doublings = doublings(cx, database);
            if held.ask(cx, *database, doublings, now) {
                leases.renew(cx, now + READ_LEASE * (1 << doublings), now);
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
        let Some(factor) = factor(id) else {
            return id;
        };
        let first = WritePath {
            database,
            delegate: None,
        };
        let writes = self
            .last_write
            .range(first..)
            .take_while(|(it, _)| it.database == database);
        let delegates: Vec<_> = writes
            .filter(|(_, at)| now < **at + WRITER_IDLE)
            .map(|(it, _)| it.delegate)
            .collect();
        let is_idle = delegates.is_empty() && cx.barrier.waiting(&database) == 0;
        if !(is_idle || delegates == [Some(to)]) || !cx.registry.claims(&database).contains_key(&to)
        {
            return id;
        }
        let factor = if Defect::LongLeasePromisedShort.is_active() {
            1
        } else {
            factor
        };
        let end = self
            .promised
            .entry(database)
            .or_default()
            .entry(to)
            .or_default();
        *end = (now + READ_LEASE_EXPIRY * factor).max(*end);
        id | GRANTED
    }

    /// The members that must acknowledge a write before this node confirms it.
    pub(crate) fn holders(&self, cx: &Context, database: &DatabaseId) -> Vec<PeerId> {
        if Defect::WriteIgnoresReadLease.is_active() {
            return Vec::new();
        }
        if cx.last < self.inherited_until {
            return cx
                .registry
                .holders(database)
                .participants()
                .copied()
                .collect();
        }
        let promises = self.promised.get(database).into_iter().flatten();
        promises
            .filter(|(_, end)| cx.last < **end)
            .map(|(peer, _)| *peer)
            .collect()
    }
}
