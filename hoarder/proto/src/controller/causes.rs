//! Reports this member's problems to the other members, and uses their reports to explain failed calls.

use std::collections::{BTreeMap, BTreeSet};

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;
use kvdb_proto::health::internal::{Impact, Impairment};

use super::Controller;
use super::context::Impairments;
use super::holdings::{Diagnosis, Obstacles};
use crate::claims::{Holding, Readiness};
use crate::limits::MAX_OPEN;
use crate::registry::FORMAT_2_LEVEL;
use crate::wire::Operation;
use crate::{Moment, Output};

impl Controller {
    /// Records and announces the problems of this member's storage. The driver calls this on each tick, and as soon as a disk is full.
    #[doc(hidden, alias = "internal")]
    pub fn report_impairments(&mut self, mut report: Vec<Impairment>, now: Moment) -> Vec<Output> {
        let delayed = |databases, cause| Impairment {
            impact: Impact::Delayed,
            databases,
            cause,
        };
        let Self { cx, databases, .. } = &*self;
        let problems = [
            cx.member_problem(now).map(str::to_owned),
            self.stall(now).map(|(reason, _)| match reason {
                // The full messages name a database, which other databases' callers must not learn.
                kvdb_proto::health::Reason::DiskFault => "writes do not reach the disk".to_owned(),
                _ => "cannot catch up with a read quorum; check its disk and links".to_owned(),
            }),
        ];
        report.extend(
            problems
                .into_iter()
                .flatten()
                .map(|cause| delayed(None, cause)),
        );
        // A voter that is catching up again still has a `ready` claim, so the other members learn of the delay only from this report.
        let mut stages = BTreeMap::<_, BTreeSet<_>>::new();
        for id in databases.joining.iter().take(MAX_OPEN) {
            if databases.readiness(id) == Readiness::Stale
                && cx.configuration(id).is_voter(&cx.me)
                && let Some(stage) = databases.holding(id).and_then(Holding::waiting_for)
            {
                stages.entry(stage).or_default().insert(*id);
            }
        }
        report.extend(
            stages
                .into_iter()
                .map(|(stage, ids)| delayed(Some(ids), format!("waiting for {stage}"))),
        );
        Impairments::announce(&mut self.cx, report, now);
        self.cx.out.take()
    }

    /// Whether retrying a call at this member cannot help.
    #[doc(hidden, alias = "internal")]
    pub fn is_futile(&self, name: &DatabaseName, operation: &Operation, now: Moment) -> bool {
        let cx = &self.cx;
        let current = cx.registry.current(name);
        !cx.is_member()
            || cx.is_deserted(now)
            || (matches!(operation, Operation::Write { .. }) && self.leases.is_blocked(cx))
            || current.is_some_and(|(id, _)| Obstacles(self.view()).is_futile(&id, operation))
    }

    /// Describes every known cause that delays or fails the calls to a database, or, if `name` is `None`, the changes to the registry.
    #[doc(hidden, alias = "internal")]
    pub fn explain(&self, name: Option<&DatabaseName>, now: Moment) -> Option<String> {
        let cx = &self.cx;
        let diagnosis = Diagnosis(self.view());
        if let Some(problem) = cx.member_problem(now) {
            return Some(problem.to_owned());
        }
        let mut parts = Vec::new();
        match name {
            Some(name) if self.is_importing(name) => {
                parts.push("the holders are still merging a standalone node's copy".to_owned());
            }
            // Conditional writes wait for outdated members to be upgraded, whatever the state of the holders.
            Some(_) if !cx.supports(FORMAT_2_LEVEL) && diagnosis.outdated().next().is_some() => {
                parts.extend(diagnosis.outdated());
            }
            Some(name) => {
                let (id, _) = cx.registry.current(name)?;
                parts.extend(
                    diagnosis
                        .waiting_for(&id, now)
                        .map(|it| format!("the database is waiting for {it}")),
                );
                let members: BTreeSet<_> = cx
                    .registry
                    .claims(&id)
                    .keys()
                    .chain([&cx.me])
                    .copied()
                    .collect();
                parts.extend(diagnosis.impairments(members, &id, Impact::Delayed));
            }
            None => {
                let absent = cx.membership.others().filter(|peer| !cx.is_reachable(peer));
                parts.extend(absent.map(|peer| format!("{peer} is unreachable")));
                parts.extend(diagnosis.outdated());
                parts.extend(diagnosis.impairments(
                    cx.membership.live().clone(),
                    &cx.registry_id,
                    Impact::NoSpace,
                ));
            }
        }
        (!parts.is_empty()).then(|| self.member_names().substitute(parts.join("; ")))
    }

    /// The holders that serve streams in place of this member's corrupt copy: those that are reachable and report no problem.
    #[doc(hidden, alias = "internal")]
    pub fn sound_holders(&self, database: &DatabaseId) -> Vec<PeerId> {
        let mut holders = self.other_holders(database);
        holders.retain(|holder| Obstacles(self.view()).is_sound(holder, database));
        holders
    }

    /// See [`Obstacles::avoids_own_copy`].
    pub(crate) fn avoids_own_copy(&self, database: &DatabaseId) -> bool {
        Obstacles(self.view()).avoids_own_copy(database)
    }
}
