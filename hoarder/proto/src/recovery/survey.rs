//! Finds the reachable members and their copies. Needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::plan::Findings;
use super::{FleetView, MAX_SURVEY_REQUESTS, Plan, RecoveryError};
use crate::Moment;
use crate::registry::{half, majority, registry_id};
use crate::wire::Report;

/// A request for a member's report on a database. Requests are sent in the order of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyQuery {
    pub(crate) peer: PeerId,
    pub(crate) database: DatabaseId,
}

/// A survey in two phases. The *roll call* finds the reachable members and merges their registries. The *inventory* then asks those members
/// for their copies of the affected databases.
#[derive(Debug, Default)]
pub(crate) struct RecoverySurvey {
    /// A member that has neither responded nor sent a heartbeat by this time is unreachable.
    roll_call_ends: Moment,
    replaces_lost: bool,
    /// Peers with an open connection. A connected peer that is silent may only be overloaded, and must not be forgotten.
    pub(crate) connected: BTreeSet<PeerId>,
    /// The members' reports of their registries.
    registries: BTreeMap<PeerId, Report>,
    /// `None` during the roll call.
    findings: Option<Findings>,
    /// Databases that the inventory has not asked about yet.
    queue: Vec<DatabaseId>,
    /// Unanswered requests, and when each is sent next.
    requests: BTreeMap<CopyQuery, Moment>,
}

impl RecoverySurvey {
    pub(crate) fn new(roll_call_ends: Moment, replaces_lost: bool) -> Self {
        Self {
            roll_call_ends,
            replaces_lost,
            ..Self::default()
        }
    }

    /// Records a member's response. Returns whether the survey was waiting for it.
    pub(crate) fn report(
        &mut self,
        from: PeerId,
        database: DatabaseId,
        report: Option<Report>,
    ) -> bool {
        let query = CopyQuery {
            peer: from,
            database,
        };
        if self.requests.remove(&query).is_none() {
            return false;
        }
        match (&mut self.findings, report) {
            (None, Some(report)) => drop(self.registries.insert(from, report)),
            (None, None) => return false,
            (Some(findings), Some(report)) => drop(
                findings
                    .copies
                    .entry(database)
                    .or_default()
                    .insert(from, blocks(&report.vv)),
            ),
            (Some(_), None) => {}
        }
        true
    }

    /// The requests to send now.
    pub(crate) fn requests(&mut self, now: Moment, retry: Duration) -> Vec<CopyQuery> {
        let mut due = Vec::new();
        for (request, at) in self.requests.iter_mut().filter(|(_, at)| now >= **at) {
            *at = now + retry;
            due.push(*request);
        }
        due
    }

    /// Advances the survey. Returns the outcome once there is one, and at the latest when the caller has `timed_out`.
    pub(crate) fn step(
        &mut self,
        fleet: &impl FleetView,
        now: Moment,
        timed_out: bool,
    ) -> Option<Result<Plan, RecoveryError>> {
        if let Some(peer) = self
            .roll_call(fleet, now)
            .or_else(|| self.inventory(fleet, now))
        {
            return timed_out.then_some(Err(RecoveryError::NoReport { peer }));
        }
        let findings = self.findings.as_ref()?;
        let registry = fleet.registry();
        let membership = fleet.membership();
        let is_present = |peer: &PeerId| findings.stores.contains_key(peer);
        let absent: BTreeSet<PeerId> = membership
            .others()
            .filter(|peer| !is_present(peer))
            .collect();
        if !absent.is_empty() && fleet.copy(&registry_id()).is_none_or(|vv| vv.is_empty()) {
            return Some(Err(RecoveryError::NoData));
        }
        // A registry sync counts only stores that have been in the fleet before, unless all members take part.
        let is_known = |peer: &PeerId| {
            registry
                .store(peer)
                .is_some_and(|record| findings.stores.get(peer) == Some(&record.store))
        };
        let quorum = absent.is_empty()
            || (membership.is_share(majority, is_present) && membership.is_share(half, is_known));
        Some(Ok(findings.plan(registry, absent, !quorum)))
    }

    /// Returns a member that the roll call still waits for.
    fn roll_call(&mut self, fleet: &impl FleetView, now: Moment) -> Option<PeerId> {
        if self.findings.is_some() {
            return None;
        }
        let registry = fleet.registry();
        let membership = fleet.membership();
        for peer in membership
            .others()
            .filter(|peer| !self.registries.contains_key(peer))
        {
            let database = registry_id();
            self.requests
                .entry(CopyQuery { peer, database })
                .or_insert(now);
        }
        let merged = fleet.copy(&registry_id()).unwrap_or_default();
        let awaited = membership
            .others()
            .find(|peer| match self.registries.get(peer) {
                Some(report) => !merged.dominates(&report.vv),
                None => {
                    now < self.roll_call_ends
                        || membership.live().contains(peer)
                        || self.connected.contains(peer)
                }
            });
        if awaited.is_none() {
            self.requests.clear();
            self.registries.retain(|peer, _| membership.is_member(peer));
            let stores = self
                .registries
                .iter()
                .map(|(peer, report)| (*peer, report.store));
            let findings = Findings {
                stores: stores.chain([(fleet.me(), fleet.store())]).collect(),
                copies: BTreeMap::new(),
                replaces_lost: self.replaces_lost,
            };
            let affected = registry
                .all()
                .filter(|(id, live)| findings.is_affected(live, registry.holders(id)));
            self.queue = affected.map(|(id, _)| id).collect();
            self.findings = Some(findings);
        }
        awaited
    }

    /// Returns a member that the inventory still waits for.
    fn inventory(&mut self, fleet: &impl FleetView, now: Moment) -> Option<PeerId> {
        let findings = self.findings.as_mut()?;
        while (self.requests.is_empty()
            || self.requests.len() + self.registries.len() <= MAX_SURVEY_REQUESTS)
            && let Some(database) = self.queue.pop()
        {
            findings
                .copies
                .entry(database)
                .or_default()
                .extend(fleet.copy(&database).map(|vv| (fleet.me(), blocks(&vv))));
            self.requests.extend(
                self.registries
                    .keys()
                    .map(|&peer| (CopyQuery { peer, database }, now)),
            );
        }
        self.requests.keys().next().map(|it| it.peer)
    }
}

fn blocks(vv: &VersionVector) -> u64 {
    vv.iter().map(|(_, seq)| seq).fold(0, u64::saturating_add)
}
