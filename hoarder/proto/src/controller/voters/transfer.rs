//! Verifies that new voters have every write that the current ones confirmed. Replication moves the data; this only compares reports.
//!
//! A transfer runs twice. Before a change, it is a trial that keeps a slow or frozen member out of the quorums. In the joint configuration
//! it is the proof, because it begins only when no holder can confirm a write with the current voters alone.

use std::collections::BTreeMap;

use crdt::DatabaseId;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use crate::Moment;
use crate::controller::context::{Context, Fence, Leases, RegistrySync, Rpc};
use crate::controller::holdings::{Databases, View};
use crate::limits::FAILOVER_TICK;
use crate::registry::Voters;
use crate::wire::Report;

#[derive(Debug)]
pub(super) struct Transfer {
    id: u64,
    /// A trial does not wait for this fence. It only checks that the members have stored the fence's registry version, which shows that
    /// they would pass a real one.
    fence: Fence,
    is_trial: bool,
    /// The registry sync round requested after a majority stored the joint configuration. It shows which first voters have not started.
    round: Option<u64>,
    asked: Option<RequestSchedule>,
    reports: BTreeMap<PeerId, TransferReports>,
}

/// When reports were first requested, and when they are requested again.
#[derive(Debug)]
struct RequestSchedule {
    since: Moment,
    due: Moment,
}

/// A member's first and latest report.
#[derive(Debug)]
struct TransferReports {
    first: Report,
    latest: Report,
}

impl Transfer {
    pub(super) fn new(id: u64, fence: Fence, is_trial: bool) -> Self {
        Self {
            id,
            fence,
            is_trial,
            round: None,
            asked: None,
            reports: BTreeMap::new(),
        }
    }

    pub(super) fn report(&mut self, id: u64, from: PeerId, report: Option<Report>) {
        match (
            report.filter(|it| it.was_ready),
            self.reports.get_mut(&from),
        ) {
            _ if id != self.id => {}
            (Some(report), Some(known)) if known.latest.store == report.store => {
                known.latest = report;
            }
            (Some(report), _) => {
                let reports = TransferReports {
                    first: report.clone(),
                    latest: report,
                };
                self.reports.insert(from, reports);
            }
            (None, _) => drop(self.reports.remove(&from)),
        }
    }

    /// Whether every holder that can still confirm a write knows the joint configuration, and so does every new voter.
    pub(super) fn pass_fence(
        &mut self,
        cx: &mut Context,
        leases: &mut Leases,
        sync: &mut RegistrySync,
        database: &DatabaseId,
    ) -> bool {
        if self.is_trial || self.asked.is_some() {
            return true;
        }
        let fence = &mut self.fence;
        if !fence.is_durable(cx) || *self.round.get_or_insert_with(|| sync.want_next()) > sync.done
        {
            return false;
        }
        leases.renew(cx, cx.last, cx.last);
        let is_open =
            leases.pass_fence(cx, database, fence, cx.last) || active(Mutation::FleetLoweredAtOnce);
        let configuration = cx.configuration(database);
        let mut added = configuration
            .voters()
            .filter(|it| !configuration.current.contains(it));
        is_open && added.all(|peer| leases.is_aware(cx, fence, peer))
    }

    /// Requests the reports that are due. Except in a trial, only members that know the joint configuration are asked, since any other
    /// could still vote after its report.
    pub(super) fn ask(
        &mut self,
        cx: &mut Context,
        databases: &Databases,
        leases: &mut Leases,
        database: DatabaseId,
        next: &Voters,
    ) {
        let now = cx.last;
        if !cx.debts.owes_sync(&database) {
            self.report(self.id, cx.me, View { cx, databases }.report(&database));
        }
        let RequestSchedule { since, due } = self.asked.get_or_insert(RequestSchedule {
            since: now,
            due: now,
        });
        if now < *due {
            return;
        }
        *due = now + (now.saturating_sub(*since) / 4).max(FAILOVER_TICK / 2);
        leases.renew(cx, now, now);
        let current = cx.configuration(&database).current.peers.iter();
        let sources =
            current.filter(|voter| !next.contains(voter) && !self.reports.contains_key(voter));
        for peer in sources.chain(&next.peers).copied().collect::<Vec<_>>() {
            let is_aware = self.is_trial || leases.is_aware(cx, &self.fence, &peer);
            if peer != cx.me && is_aware && cx.is_reachable(&peer) {
                cx.out
                    .request_report(peer, database, Rpc::Transfer(database, self.id));
            }
        }
    }

    /// Whether the writes reported by a read quorum of the current voters have reached every new voter, and a write quorum of `next`.
    pub(super) fn is_complete(&self, cx: &Context, database: &DatabaseId, next: &Voters) -> bool {
        let holders = cx.holders(database);
        let current = &holders.configuration.current;
        let reports = |peer: &PeerId| {
            let is_valid = |reports: &&TransferReports| {
                *database == cx.registry_id || holders.is_valid(peer, &reports.first)
            };
            self.reports
                .get(peer)
                .filter(is_valid)
                .filter(|_| !self.is_trial || self.fence.has_reached(cx, peer))
        };
        let is_copied = |source: &TransferReports| {
            let has_it = |peer: &PeerId| {
                reports(peer).is_some_and(|it| it.latest.vv.dominates(&source.first.vv))
            };
            next.meets_all_reads(has_it)
                && next
                    .peers
                    .iter()
                    .all(|voter| current.contains(voter) || has_it(voter))
        };
        next.is_read_quorum(|peer| reports(peer).is_some())
            && current.is_read_quorum(|voter| {
                holders.has_not_started(voter) || reports(voter).is_some_and(is_copied)
            })
    }
}

/// Whether the members that a transfer needs respond.
pub(super) fn is_possible(cx: &mut Context, database: &DatabaseId, next: &Voters) -> bool {
    for peer in &next.peers {
        cx.probe_link(*peer, cx.last);
    }
    let is_up = |peer: &PeerId| {
        cx.is_reachable(peer)
            && (*database == cx.registry_id || cx.holders(database).has_copy(peer))
    };
    let current = &cx.configuration(database).current;
    next.is_read_quorum(is_up)
        && next.meets_all_reads(is_up)
        && next
            .peers
            .iter()
            .all(|voter| current.contains(voter) || is_up(voter))
}
