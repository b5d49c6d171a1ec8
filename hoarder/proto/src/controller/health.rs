//! Samples membership and quorums for the node's health monitor.

use crdt::DatabaseName;
use kvdb_proto::health::{FleetSample, MemberSample, Reason, Subject};
use kvdb_proto::histogram::Histogram;

use super::Controller;
use crate::Moment;
use crate::limits::HEALTH_PAGE_DATABASES;

impl Controller {
    /// Samples this member and the others. Continue with [`Self::observe_databases`].
    pub fn observe_members(&self, now: Moment) -> FleetSample {
        let names = self.member_names();
        let member = |peer| {
            (
                peer,
                MemberSample {
                    name: names.get(&peer),
                    reachable: self.is_reachable(&peer),
                },
            )
        };
        // A forgotten member is cut off on purpose, and its view of the others is outdated.
        let others = self.membership.others().filter(|_| self.is_member());
        let mut sample = FleetSample {
            members: Some(others.map(member).collect()),
            ..FleetSample::default()
        };
        // The monitor detects isolation itself, and knows its cause.
        if let Some((reason, message)) = self.member_fault(now)
            && reason != Reason::Isolated
        {
            sample.findings.add_node(reason, message);
        }
        if let Some((reason, message)) = self.stall(now) {
            sample.findings.add_node(reason, message);
        }
        sample
    }

    /// Adds one page of databases to a sample, so that calls do not wait for a scan of all of
    /// them. Returns the name to continue after, if the page was full.
    pub fn observe_databases(
        &self,
        after: Option<&DatabaseName>,
        sample: &mut FleetSample,
        now: Moment,
    ) -> Option<DatabaseName> {
        if !self.is_member() {
            return None;
        }
        let names = self.member_names();
        for (count, (id, live)) in (1..).zip(self.registry.all_after(after)) {
            let (name, holders) = (live.name, live.settings.holders);
            let ready = self.reachable_holders(&id);
            if ready < usize::from(self.required_holders(&id)) || !self.is_readable(&id) {
                sample.findings.add(Reason::NoQuorum, || {
                    let cause = names.substitute(self.waiting_for(&id, now).unwrap_or_default());
                    (
                        Subject::database(name),
                        format!("database {name} is waiting for {cause}"),
                    )
                });
            }
            if ready < usize::from(holders) {
                sample.findings.add(Reason::UnderReplicated, || {
                    let mut parts = vec![format!(
                        "database {name} has {ready} of {holders} holders ready"
                    )];
                    parts.extend(self.missing_holders(&id));
                    (
                        Subject::database(name),
                        names.substitute(parts.join("; ")) + "; see `kvdb placement`",
                    )
                });
            }
            if count == HEALTH_PAGE_DATABASES {
                return Some(name.clone());
            }
        }
        None
    }

    /// How long the writes committed here waited for their acknowledgements.
    pub fn barrier_times(&self) -> &Histogram {
        &self.barrier_times
    }
}
