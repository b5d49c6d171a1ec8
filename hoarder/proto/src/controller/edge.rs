//! The controller's methods for the polls and grants of edge replicas.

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

impl Controller {
    /// Completes the response to a poll, and records the poll at `wall_ms`. `wall_ms` is `None` when the member merely rechecks a long poll
    /// that it holds open.
    #[doc(hidden, alias = "internal")]
    pub fn respond_to_poll(
        &mut self,
        peer: PeerId,
        report: Option<Report>,
        mut standing: Standing,
        wall_ms: Option<u64>,
    ) -> Response {
        let cx = &self.cx;
        let mut terms = None;
        if let (Standing::Replica(assignment), Some(grant)) =
            (&mut standing, cx.registry.replicas.get(&peer))
        {
            terms = self.polls.polled(cx, peer, grant, report, wall_ms);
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
    #[doc(hidden, alias = "internal")]
    pub fn report_copies(&mut self, peer: PeerId, copies: &Copies) {
        self.polls.report_copies(&self.cx, peer, copies);
    }

    /// Records the vitals that a long poll reports.
    #[doc(hidden, alias = "internal")]
    pub fn report_vitals(&mut self, peer: PeerId, vitals: LastVitals) {
        self.polls.report_vitals(&self.cx, peer, vitals);
    }

    /// A replica's latest vitals; `None` if it has reported none.
    #[doc(hidden, alias = "internal")]
    pub fn replica_vitals(&self, peer: &PeerId) -> Option<LastVitals> {
        self.polls.last_vitals(&self.cx, peer)
    }

    /// The replicas that may have a copy of a database: it is in their grant, or they have not yet reported its deletion.
    #[doc(hidden, alias = "internal")]
    pub fn replicas_with_copy(&self, database: &DatabaseName) -> Vec<PeerId> {
        let cx = &self.cx;
        let name = database.base_name();
        let has_copy = |(peer, grant): &(&PeerId, &Grant)| {
            cx.is_replica(peer)
                && (grant.base.databases.contains(&name) || self.polls.has_copy(cx, peer, &name))
        };
        cx.registry
            .replicas
            .iter()
            .filter(has_copy)
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Every replica with its grant and its last sync.
    #[doc(hidden, alias = "internal")]
    pub fn replica_states(&self) -> Vec<(PeerId, Grant, LastSync)> {
        let cx = &self.cx;
        let polls = &self.polls;
        let all = cx
            .registry
            .replicas
            .iter()
            .filter(|(peer, _)| cx.is_replica(peer));
        all.map(|(peer, grant)| (*peer, grant.clone(), polls.last_sync(cx, peer)))
            .collect()
    }

    /// A site's grant.
    #[doc(hidden, alias = "internal")]
    pub fn site_grant(&self, site: &MemberName) -> Option<Grant> {
        self.cx.registry.replicas.sites.get(site.as_str()).cloned()
    }

    /// Replaces the grant of `replica`, or of the grant's site if `replica` is `None`. The outcome is an [`Output::Record`].
    #[doc(hidden, alias = "internal")]
    pub fn change_grant(
        &mut self,
        token: u64,
        replica: Option<PeerId>,
        grant: &Grant,
        deadline: Moment,
    ) -> Vec<Output> {
        let proposal = access::change_grant(&self.cx, replica, grant);
        self.changes.submit(&mut self.cx, token, deadline, proposal);
        self.cx.out.take()
    }

    /// The request ids under which an edge replica that may write this counter subtotal would record the add identified by `marker`.
    #[doc(hidden, alias = "internal")]
    pub fn markers_at_replicas(
        &self,
        database: &DatabaseName,
        subtotal: &Key,
        marker: RequestId,
    ) -> BTreeSet<RequestId> {
        let name = database.base_name();
        let mut ids = BTreeSet::new();
        for (peer, grant) in self.cx.registry.replicas.iter() {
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
}
