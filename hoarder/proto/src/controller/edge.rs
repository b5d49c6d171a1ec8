//! The controller's functions for edge replicas that are not part of its public API.

use std::collections::BTreeSet;

use crdt::{DatabaseName, Key, RequestId};
use kvdb_proto::PeerId;

use super::changes::access;
use super::{Controller, Output};
use crate::Moment;
use crate::names::MemberName;
use crate::registry::replicas::{Copies, Grant, LastSync};
use crate::registry::vitals::LastVitals;
use crate::replicas::Standing;
use crate::replicas::terms::{Report, Response};

/// Completes the response to a poll, and records the poll at `wall_ms`. `wall_ms` is `None` when the member merely rechecks a long poll
/// that it holds open.
pub fn respond_to_poll(
    controller: &mut Controller,
    peer: PeerId,
    report: Option<Report>,
    mut standing: Standing,
    wall_ms: Option<u64>,
) -> Response {
    let cx = &controller.cx;
    let mut terms = None;
    if let (Standing::Replica(assignment), Some(grant)) =
        (&mut standing, cx.registry.replicas.get(&peer))
    {
        terms = controller.polls.polled(cx, peer, grant, report, wall_ms);
        // A replica that cannot learn its prefixes must not acknowledge writes outside them.
        assignment.read_only |= terms.is_none() && grant.is_partial();
        // Release 0.3.0 sends no report, and cannot decode the name of a partition.
        assignment
            .databases
            .retain(|name, _| report.is_some() || !name.is_partition());
    }
    Response { standing, terms }
}

/// Records the copies that a long poll reports.
pub fn report_copies(controller: &mut Controller, peer: PeerId, copies: &Copies) {
    controller.polls.report_copies(&controller.cx, peer, copies);
}

/// Records the vitals that a long poll reports.
pub fn report_vitals(controller: &mut Controller, peer: PeerId, vitals: LastVitals) {
    controller.polls.report_vitals(&controller.cx, peer, vitals);
}

/// A replica's latest vitals; `None` if it has reported none.
pub fn replica_vitals(controller: &Controller, peer: &PeerId) -> Option<LastVitals> {
    controller.polls.last_vitals(&controller.cx, peer)
}

/// The replicas that may have a copy of a database: it is in their grant, or they have not yet reported its deletion.
pub fn replicas_with_copy(controller: &Controller, database: &DatabaseName) -> Vec<PeerId> {
    let cx = &controller.cx;
    let name = database.base_name();
    let has_copy = |(peer, grant): &(&PeerId, &Grant)| {
        cx.is_replica(peer)
            && (grant.base.databases.contains(&name) || controller.polls.has_copy(cx, peer, &name))
    };
    cx.registry
        .replicas
        .iter()
        .filter(has_copy)
        .map(|(peer, _)| *peer)
        .collect()
}

/// Every replica with its grant and its last sync.
pub fn replica_states(controller: &Controller) -> Vec<(PeerId, Grant, LastSync)> {
    let cx = &controller.cx;
    let polls = &controller.polls;
    let all = cx
        .registry
        .replicas
        .iter()
        .filter(|(peer, _)| cx.is_replica(peer));
    all.map(|(peer, grant)| (*peer, grant.clone(), polls.last_sync(cx, peer)))
        .collect()
}

/// A site's grant.
pub fn site_grant(controller: &Controller, site: &MemberName) -> Option<Grant> {
    controller
        .cx
        .registry
        .replicas
        .sites
        .get(site.as_str())
        .cloned()
}

/// Replaces the grant of `replica`, or of the grant's site if `replica` is `None`. The outcome is an [`Output::Record`].
pub fn change_grant(
    controller: &mut Controller,
    token: u64,
    replica: Option<PeerId>,
    grant: &Grant,
    deadline: Moment,
) -> Vec<Output> {
    let proposal = access::change_grant(&controller.cx, replica, grant);
    controller
        .changes
        .submit(&mut controller.cx, token, deadline, proposal);
    controller.cx.out.take()
}

/// The request ids under which an edge replica that may write this counter subtotal would record the add identified by `marker`.
pub fn markers_at_replicas(
    controller: &Controller,
    database: &DatabaseName,
    subtotal: &Key,
    marker: RequestId,
) -> BTreeSet<RequestId> {
    let name = database.base_name();
    let mut ids = BTreeSet::new();
    for (peer, grant) in controller.cx.registry.replicas.iter() {
        let mut writable = grant.writable.iter();
        if grant.base.databases.contains(&name)
            && (grant.is_whole(&name)
                || writable.any(|(of, prefix)| *of == name && prefix.covers(subtotal)))
        {
            let scope = grant.scope_of(peer, BTreeSet::new());
            ids.extend([marker, scope.request(marker, &[])]);
        }
    }
    ids
}
