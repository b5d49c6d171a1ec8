//! Registry leases: how a holder knows the current holders and write quorum without asking on every call.
//!
//! A holder has a lease for [`REGISTRY_LEASE`] from the moment it asked for the registry versions of half of the members, or of
//! a write quorum of holders, once it has merged those versions. A change that allows a write to be confirmed on other disks (a
//! new holder, a lower quorum) waits behind a [`Fence`] until every claimant has seen it. Failing that, it waits until a majority
//! of members and a read quorum of holders have it, which intersects every later lease, and then until earlier leases expire.
//! Only the rates of monotonic clocks matter.

use std::collections::{BTreeMap, BTreeSet};

use crdt::mutation::Defect;
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::Controller;
use super::rpc::Rpc;
use crate::Moment;
use crate::limits::{LEASE_EXPIRY, REGISTRY_LEASE};
use crate::registry::half;
use crate::wire::Report;

/// The registry versions that other members reported.
#[derive(Debug, Default)]
pub(super) struct Leases(BTreeMap<PeerId, Lease>);

#[derive(Debug, Default)]
struct Lease {
    asked: Option<Moment>,
    /// The oldest and the newest report not yet merged here. Keeping only the newest could starve while the registry is busy.
    pending: Vec<(Moment, Report)>,
    /// The latest report that is merged here, and when it was requested.
    merged: Option<(Moment, Report)>,
}

impl Leases {
    pub(super) fn report(&mut self, from: PeerId, asked: Moment, report: Report) {
        let pending = &mut self.0.entry(from).or_default().pending;
        pending.truncate(1);
        pending.push((asked, report));
    }

    fn advance(&mut self, own: &VersionVector) {
        for Lease {
            pending, merged, ..
        } in self.0.values_mut()
        {
            let covered = pending.extract_if(.., |(_, report)| own.dominates(&report.vv));
            *merged = merged
                .take()
                .into_iter()
                .chain(covered)
                .max_by_key(|(asked, _)| *asked);
        }
    }

    fn merged(&self, peer: &PeerId) -> Option<&(Moment, Report)> {
        self.0.get(peer)?.merged.as_ref()
    }

    /// A member on a new store may have lost registry entries, and vouches for nothing.
    fn is_valid(&self, peer: &PeerId, at: Moment) -> bool {
        self.merged(peer)
            .is_some_and(|(asked, report)| report.was_ready && at <= *asked + REGISTRY_LEASE)
    }
}

/// Delays a registry change until no holder can serve under a lease that predates it.
#[derive(Debug)]
pub(super) struct Fence {
    /// A version of the registry that contains the change.
    mark: VersionVector,
    asked: BTreeSet<PeerId>,
    /// Since when every new lease contains the change.
    since: Option<Moment>,
    /// The claimants that have not seen it are all reachable.
    awaits_response: bool,
}

impl Fence {
    pub(super) fn new(mark: VersionVector) -> Self {
        Self {
            mark,
            asked: BTreeSet::new(),
            since: None,
            awaits_response: true,
        }
    }

    /// Whether only the passing of time can open the fence.
    pub(super) fn is_expiring(&self) -> bool {
        self.since.is_some() && !self.awaits_response
    }
}

impl Controller {
    /// Whether this node knows every holder that could have acknowledged a write before `at`.
    pub(super) fn has_lease(&self, database: &DatabaseId, at: Moment) -> bool {
        Defect::LeaseNeverExpires.is_active()
            || self.grants_lease(database, |peer| self.leases.is_valid(peer, at))
    }

    /// Whether these members, together with this node, are enough for a lease.
    pub(super) fn grants_lease(
        &self,
        database: &DatabaseId,
        counts: impl Fn(&PeerId) -> bool,
    ) -> bool {
        let counts = |peer: &PeerId| *peer == self.me || counts(peer);
        self.membership.is_share(half, counts) || {
            let claims = self.registry.claims(database).iter();
            let holders = claims.filter(|(peer, claim)| {
                claim.was_ready && counts(peer) && self.follows_registry(peer)
            });
            holders.count() >= usize::from(self.write_quorum(database))
        }
    }

    /// A member whose store refuses writes cannot merge the registry: it grants no lease as a holder, and no fence needs it.
    fn follows_registry(&self, peer: &PeerId) -> bool {
        let stuck = self.membership.is_stuck(peer, self.last);
        self.membership.is_member(peer) && !stuck && !(*peer == self.me && self.is_stuck())
    }

    /// Renews leases that are half spent, or that end before `until`.
    pub(super) fn renew_leases(&mut self, until: Moment, now: Moment) {
        let due = |peer: &PeerId| {
            let asked = self.leases.0.get(peer).and_then(|lease| lease.asked);
            asked.is_none_or(|asked| {
                now >= asked + REGISTRY_LEASE / 2 || until > asked + REGISTRY_LEASE
            })
        };
        let peers: Vec<PeerId> = self
            .membership
            .others()
            .filter(|peer| due(peer) && self.links.is_responsive(peer))
            .collect();
        for peer in peers {
            self.request_lease(peer, now);
        }
    }

    fn request_lease(&mut self, peer: PeerId, now: Moment) {
        self.leases.0.entry(peer).or_default().asked = Some(now);
        self.request_report(peer, self.registry_id, Rpc::Lease(now));
    }

    /// Resumes what waits for a lease or a fence, after a registry version changed or was reported.
    pub(super) fn advance_leases(&mut self, now: Moment) {
        self.leases.advance(&self.own(&self.registry_id));
        for database in self.calls.databases().collect::<Vec<_>>() {
            self.advance_check(database, now);
        }
        for database in &self.databases.fenced {
            self.reconcile.want(*database);
        }
    }

    /// Whether the change behind the fence may take effect.
    pub(super) fn pass_fence(
        &mut self,
        database: &DatabaseId,
        fence: &mut Fence,
        now: Moment,
    ) -> bool {
        if !self.is_durable(&fence.mark) {
            return false;
        }
        // The report must also be merged here: of two concurrent joiners, one then learns of the other and waits for it.
        let has_seen = |peer: &PeerId| {
            *peer == self.me
                || self
                    .leases
                    .merged(peer)
                    .is_some_and(|(_, report)| report.vv.dominates(&fence.mark))
        };
        let claims = self.registry.claims(database);
        let unaware: Vec<PeerId> = claims
            .keys()
            .copied()
            .filter(|peer| !has_seen(peer))
            .collect();
        if unaware.is_empty() || fence.since.is_some_and(|since| now >= since + LEASE_EXPIRY) {
            return true;
        }
        let aware = claims.iter().filter(|(peer, claim)| {
            claim.ever_ready && (has_seen(peer) || !self.follows_registry(peer))
        });
        if aware.count() >= self.read_quorum(database) {
            fence.since.get_or_insert(now);
        }
        fence.awaits_response = unaware.iter().all(|peer| self.is_reachable(peer));
        for peer in unaware {
            if self.has_registry(&peer, &fence.mark) && fence.asked.insert(peer) {
                self.request_lease(peer, now);
            }
        }
        self.renew_leases(now, now);
        false
    }
}
