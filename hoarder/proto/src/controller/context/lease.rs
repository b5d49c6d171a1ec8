//! Registry leases: how a holder knows the current holders and write quorum without asking on every call.
//!
//! A holder has a lease for [`REGISTRY_LEASE`] from the moment it asked for the registry versions of half of the members, or of
//! a write quorum of voters, once it has merged those versions. A change of voters waits behind a [`Fence`] until every holder has
//! seen it. Failing that, it waits until a majority of members and a read quorum of voters have it, which intersects every later
//! lease, and then until earlier leases expire. Only the rates of monotonic clocks matter.

use std::collections::{BTreeMap, BTreeSet};

use crdt::mutation::Defect;
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::{Context, Impairments, Rpc};
use crate::Moment;
use crate::limits::{LEASE_EXPIRY, REGISTRY_LEASE};
use crate::registry::{half, majority};
use crate::wire::Report;

/// The registry versions that other members reported.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    by_peer: BTreeMap<PeerId, Lease>,
    /// Reports requested before this moment grant no lease.
    revoked: Moment,
}

#[derive(Debug, Default)]
struct Lease {
    asked: Option<Moment>,
    /// The oldest and the newest report not yet merged here. Keeping only the newest could starve while the registry is busy.
    pending: Vec<LeaseReport>,
    /// The latest report that is merged here.
    merged: Option<LeaseReport>,
}

/// A member's report on the registry, and when it was requested.
#[derive(Debug)]
struct LeaseReport {
    asked: Moment,
    report: Report,
}

/// Delays a registry change until no holder can serve under a lease that predates it.
#[derive(Debug)]
pub(crate) struct Fence {
    /// A version of the registry that contains the change.
    mark: VersionVector,
    asked: BTreeSet<PeerId>,
    /// The moment from which every new lease includes the change.
    since: Option<Moment>,
}

impl Fence {
    pub(crate) fn new(mark: VersionVector) -> Self {
        Self {
            mark,
            asked: BTreeSet::new(),
            since: None,
        }
    }

    /// Whether the member has stored the change, or is exempt because it cannot follow the registry.
    pub(crate) fn has_reached(&self, cx: &Context, peer: &PeerId) -> bool {
        cx.has_registry(peer, &self.mark) || !follows_registry(cx, peer)
    }

    pub(crate) fn is_durable(&self, cx: &Context) -> bool {
        cx.is_durable(&self.mark)
    }
}

impl Leases {
    pub(crate) fn report(&mut self, from: PeerId, asked: Moment, report: Report) {
        let pending = &mut self.by_peer.entry(from).or_default().pending;
        pending.truncate(1);
        pending.push(LeaseReport { asked, report });
    }

    /// Gives up all leases, because more time may have passed than the monotonic clock shows.
    pub(crate) fn revoke(&mut self, now: Moment) {
        self.revoked = now;
        self.by_peer
            .values_mut()
            .for_each(|lease| lease.asked = None);
    }

    pub(crate) fn advance(&mut self, own: &VersionVector) {
        for Lease {
            pending, merged, ..
        } in self.by_peer.values_mut()
        {
            let covered = pending.extract_if(.., |it| own.dominates(&it.report.vv));
            *merged = merged
                .take()
                .into_iter()
                .chain(covered)
                .max_by_key(|it| it.asked);
        }
    }

    fn merged(&self, peer: &PeerId) -> Option<&LeaseReport> {
        self.by_peer.get(peer)?.merged.as_ref()
    }

    /// Whether `peer`'s report counts towards a lease at `at`. A member on a new store may have lost registry entries, so its report does
    /// not.
    pub(crate) fn is_valid(&self, peer: &PeerId, at: Moment) -> bool {
        self.merged(peer).is_some_and(|lease| {
            lease.report.was_ready
                && lease.asked >= self.revoked
                && at <= lease.asked + REGISTRY_LEASE
        })
    }

    /// Whether this node knows every holder that could have acknowledged a write before `at`.
    pub(crate) fn covers(&self, cx: &Context, database: &DatabaseId, at: Moment) -> bool {
        Defect::LeaseNeverExpires.is_active()
            || Self::can_grant(cx, database, |peer| self.is_valid(peer, at))
    }

    /// Whether this node knows every registry change that a majority had stored one lease period before `at`. Unlike [`Self::covers`], this
    /// does not rely on a database's holders, because a credential's revocation need not reach them.
    pub(crate) fn covers_registry(&self, cx: &Context, at: Moment) -> bool {
        let counts = |peer: &PeerId| *peer == cx.me || self.is_valid(peer, at);
        cx.membership.is_share(half, counts)
    }

    /// Whether the members that `counts` accepts, together with this node, are enough for a lease.
    pub(crate) fn can_grant(
        cx: &Context,
        database: &DatabaseId,
        counts: impl Fn(&PeerId) -> bool,
    ) -> bool {
        let counts = |peer: &PeerId| *peer == cx.me || counts(peer);
        let share = if cx.interruption.is_some() {
            majority
        } else {
            half
        };
        cx.membership.is_share(share, counts) || {
            let holders = cx.registry.holders(database);
            let grants = |peer: &PeerId| {
                holders.has_copy(peer) && counts(peer) && follows_registry(cx, peer)
            };
            holders.configuration.is_write_quorum(grants)
        }
    }

    /// Whether this node cannot get a lease because its store refuses the registry changes that it would have to merge first.
    pub(crate) fn is_blocked(&self, cx: &Context) -> bool {
        if !Impairments::refuses_registry(cx, &cx.me) {
            return false;
        }
        let own = cx.own(&cx.registry_id);
        let is_ahead = |lease: &Lease| lease.pending.iter().any(|it| !own.dominates(&it.report.vv));
        !cx.membership.is_share(half, |peer| {
            !cx.is_gone(peer, cx.last) && !self.by_peer.get(peer).is_some_and(is_ahead)
        })
    }

    /// Renews leases that are half spent, or that end before `until`.
    pub(crate) fn renew(&mut self, cx: &mut Context, until: Moment, now: Moment) {
        let due = |peer: &PeerId| {
            let asked = self.by_peer.get(peer).and_then(|lease| lease.asked);
            asked.is_none_or(|asked| {
                now >= asked + REGISTRY_LEASE / 2 || until > asked + REGISTRY_LEASE
            })
        };
        let peers: Vec<PeerId> = cx
            .membership
            .others()
            .filter(|peer| due(peer) && cx.links.is_responsive(peer))
            .collect();
        for peer in peers {
            self.request(cx, peer, now);
        }
    }

    fn request(&mut self, cx: &mut Context, peer: PeerId, now: Moment) {
        self.by_peer.entry(peer).or_default().asked = Some(now);
        cx.out.request_report(peer, cx.registry_id, Rpc::Lease(now));
    }

    /// Whether `peer` has reported a registry version that contains the fence's change. This node must also have merged that version, so
    /// that of two concurrent joiners at least one learns of the other and waits for it.
    fn has_seen(&self, cx: &Context, fence: &Fence, peer: &PeerId) -> bool {
        *peer == cx.me
            || self
                .merged(peer)
                .is_some_and(|it| it.report.vv.dominates(&fence.mark))
    }

    /// Whether the member has seen the change, or else can neither vote nor grant a lease.
    pub(crate) fn is_aware(&self, cx: &Context, fence: &Fence, peer: &PeerId) -> bool {
        self.has_seen(cx, fence, peer) || !follows_registry(cx, peer)
    }

    /// Whether the change behind the fence may take effect.
    pub(crate) fn pass_fence(
        &mut self,
        cx: &mut Context,
        database: &DatabaseId,
        fence: &mut Fence,
        now: Moment,
    ) -> bool {
        if !cx.is_durable(&fence.mark) {
            return false;
        }
        let holders = cx.holders(database);
        let mut unaware: Vec<PeerId> = holders.participants().copied().collect();
        unaware.retain(|peer| !self.has_seen(cx, fence, peer));
        if unaware.is_empty() || fence.since.is_some_and(|since| now >= since + LEASE_EXPIRY) {
            return true;
        }
        let is_aware =
            |peer: &PeerId| self.is_aware(cx, fence, peer) || holders.has_not_started(peer);
        if holders.configuration.current.is_read_quorum(is_aware) {
            fence.since.get_or_insert(now);
        }
        for peer in unaware {
            if cx.has_registry(&peer, &fence.mark) && fence.asked.insert(peer) {
                self.request(cx, peer, now);
            }
        }
        self.renew(cx, now, now);
        false
    }
}

/// A member whose store refuses writes cannot merge the registry: it grants no lease as a holder, and no fence needs it.
fn follows_registry(cx: &Context, peer: &PeerId) -> bool {
    let stuck = cx.membership.is_stuck(peer, cx.last);
    cx.membership.is_member(peer) && !stuck && !(*peer == cx.me && cx.is_stuck())
}
