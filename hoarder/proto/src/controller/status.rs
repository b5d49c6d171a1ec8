//! Read-only views of the controller's state, for status output, readiness probes, health and metrics.

use std::collections::BTreeMap;

use crdt::{DatabaseId, DatabaseName, VersionVector};
use kvdb_proto::PeerId;
use kvdb_proto::health::{FleetSample, MemberSample, Reason, Subject};
use kvdb_proto::histogram::Histogram;

use super::Controller;
use super::holdings::Diagnosis;
use crate::barrier::Durability;
use crate::claims::Readiness;
use crate::limits::{HEALTH_PAGE_DATABASES, STALL_TIMEOUT};
use crate::membership::{Heard, MemberState};
use crate::registry::{Claim, ClaimState};
use crate::{Epoch, Moment};

/// A member as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberView {
    /// The member's peer id.
    pub peer: PeerId,
    /// The member's liveness.
    pub standing: MemberState,
    /// The member is draining, or its store refuses writes.
    pub draining: bool,
    /// The member's placement weight, if a heartbeat has arrived.
    pub capacity: Option<u64>,
}

/// A database as this node sees it in the fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseView {
    /// Its id.
    pub database: DatabaseId,
    /// Its name.
    pub name: DatabaseName,
    /// The generation of the name, which rises each time the database is dropped.
    pub generation: u64,
    /// The database's holder count N.
    pub holders: u8,
    /// The default durability of writes, which sets the write quorum.
    pub durability: Durability,
    /// The members that should hold it.
    pub desired: Vec<PeerId>,
    /// The live, ready holders in routing order.
    pub ready: Vec<PeerId>,
    /// The members that declined the database for lack of disk space.
    pub declined: Vec<PeerId>,
    /// All claims.
    pub claims: Vec<(PeerId, Claim)>,
}

/// A member's metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is shown by itself")]
pub struct FleetStats {
    /// Members of the fleet, dead ones included.
    pub known: usize,
    /// Live members, this one included.
    pub live: usize,
    /// The digest of the live members.
    pub epoch: Epoch,
    /// The membership is complete enough for placement.
    pub settled: bool,
    /// Fewer than half of the members are live: nothing is moved.
    pub frozen: bool,
    /// Every other member has been silent for the dead timeout.
    pub cut_off: bool,
    /// Another process runs under this identity.
    pub twice: bool,
    /// The registry has been synced, so this node knows which databases exist.
    pub checked: bool,
    /// The member is draining, or its store refuses writes.
    pub draining: bool,
    /// Databases of the fleet.
    pub databases: usize,
    /// Databases for which this node is a ready holder.
    pub serving: usize,
    /// This node's claims by state.
    pub claims: BTreeMap<ClaimState, usize>,
    /// Local writes awaiting confirmation.
    pub waiting: usize,
    /// Calls in progress.
    pub calls: usize,
    /// Heartbeats received, by result.
    pub heard: BTreeMap<Heard, u64>,
    /// The number of invalid registry entries rejected.
    pub refused: u64,
}

/// A database that is unavailable, degraded or being copied.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// The database.
    pub name: DatabaseName,
    /// A human-readable description of what the database is waiting for.
    pub cause: String,
}

impl Controller {
    /// Why this member should not be sent requests; `None` if it is ready.
    ///
    /// One unavailable database among several does not count, or it would take every member out of a load balancer.
    #[must_use]
    pub fn unready_cause(&self, now: Moment) -> Option<String> {
        let problem = self.cx.member_problem(now).map(str::to_owned);
        problem
            .or_else(|| Some(self.stall(now)?.1))
            .or_else(|| Diagnosis(self.view()).unready_database(&self.takeover, now))
    }

    /// Why default calls fail at this member although it reaches a quorum.
    pub(super) fn stall(&self, now: Moment) -> Option<(Reason, String)> {
        let seconds = STALL_TIMEOUT.as_secs();
        if let Some(database) = &self.stalled_writes {
            let name = self.cx.name(database);
            let message = format!(
                "a write to database {name} has not reached this node's disk for {seconds} s; check the disk"
            );
            return Some((Reason::DiskFault, message));
        }
        let name = self.cx.name(&self.calls.checks.stalled(now)?);
        let message = format!(
            "calls to database {name} fail: this node has not caught up with a read quorum for {seconds} s; check its disk and its links to the other holders"
        );
        Some((Reason::NoQuorum, message))
    }

    /// Up to `limit` databases that are waiting for something, by name.
    #[must_use]
    pub fn waiting(&self, limit: usize, now: Moment) -> Vec<Waiting> {
        let all = self.cx.registry.all();
        all.filter_map(|(id, live)| {
            Some(Waiting {
                cause: Diagnosis(self.view()).waiting_for(&id, now)?,
                name: live.name.clone(),
            })
        })
        .take(limit)
        .collect()
    }

    /// All members.
    #[must_use]
    pub fn members_view(&self, now: Moment) -> Vec<MemberView> {
        let mut members: Vec<PeerId> = self.cx.membership.others().chain([self.cx.me]).collect();
        members.sort();
        let view = |peer: PeerId| {
            let beat = self.cx.membership.last_beat(&peer, now);
            let mine = peer == self.cx.me;
            MemberView {
                peer,
                standing: self
                    .cx
                    .membership
                    .standing(&peer, now)
                    .unwrap_or(MemberState::Dead),
                draining: if mine {
                    self.cx.is_draining()
                } else {
                    beat.is_some_and(|beat| beat.draining || beat.stuck) || !self.cx.stays(&peer)
                },
                capacity: if mine {
                    Some(self.cx.options.capacity)
                } else {
                    beat.map(|beat| beat.capacity)
                },
            }
        };
        members.into_iter().map(view).collect()
    }

    /// A database by its name.
    #[must_use]
    pub fn database_view(&self, name: &DatabaseName) -> Option<DatabaseView> {
        let (database, live) = self.cx.registry.current(name)?;
        Some(DatabaseView {
            database,
            name: live.name.clone(),
            generation: live.generation,
            holders: self.databases.holders_of(&database),
            durability: live.settings.durability,
            desired: self.view().desired(&database),
            ready: self.view().serving(&database),
            declined: self
                .cx
                .registry
                .declined(&database)
                .iter()
                .copied()
                .collect(),
            claims: self
                .cx
                .registry
                .claims(&database)
                .iter()
                .map(|(peer, claim)| (*peer, *claim))
                .collect(),
        })
    }

    /// Up to `limit` databases after a name, by name.
    #[must_use]
    pub fn databases_view(&self, after: Option<&DatabaseName>, limit: usize) -> Vec<DatabaseView> {
        let names = self
            .cx
            .registry
            .all_after(after)
            .take(limit)
            .map(|(_, live)| live.name);
        names.filter_map(|name| self.database_view(name)).collect()
    }

    /// This node's metrics.
    #[must_use]
    pub fn figures(&self, now: Moment) -> FleetStats {
        let mut claims = BTreeMap::new();
        for claim in self
            .databases
            .all
            .keys()
            .filter_map(|database| self.cx.registry.claims(database).get(&self.cx.me))
        {
            *claims.entry(claim.state).or_insert(0) += 1;
        }
        let ready = |database: &&DatabaseId| self.databases.readiness(database) == Readiness::Ready;
        FleetStats {
            known: self.cx.membership.known(),
            live: self.cx.membership.live().len(),
            epoch: self.cx.epoch,
            settled: self.cx.membership.is_settled(now),
            frozen: self.cx.membership.is_frozen(),
            cut_off: self.cx.membership.is_cut_off(now),
            twice: self.cx.membership.is_twice(now),
            checked: self.cx.local.store_checked,
            draining: self.cx.is_draining(),
            databases: self.cx.registry.count(),
            serving: self.databases.all.keys().filter(ready).count(),
            claims,
            waiting: self
                .databases
                .all
                .keys()
                .map(|database| self.cx.barrier.waiting(database))
                .sum(),
            calls: self.calls.calls.len(),
            heard: self.cx.membership.counts().clone(),
            refused: self.cx.registry.refused(),
        }
    }

    /// Samples this member and the others. Continue with [`Self::observe_databases`].
    pub fn observe_members(&self, now: Moment) -> FleetSample {
        let names = self.member_names();
        let member = |peer| {
            (
                peer,
                MemberSample {
                    name: names.get(&peer),
                    reachable: self.cx.is_reachable(&peer),
                },
            )
        };
        // A forgotten member is cut off on purpose, and its view of the others is outdated.
        let others = self.cx.membership.others().filter(|_| self.cx.is_member());
        let mut sample = FleetSample {
            members: Some(others.map(member).collect()),
            ..FleetSample::default()
        };
        for member in self.cx.membership.others() {
            for database in self.cx.impairments.corrupt_copies(&member) {
                sample.findings.note_corrupt_copy(member, *database);
            }
        }
        // The monitor detects isolation itself, and knows its cause.
        if let Some((reason, message)) = self.cx.member_fault(now)
            && reason != Reason::Isolated
        {
            sample.findings.add_node(reason, message);
        }
        if let Some((reason, message)) = self.stall(now) {
            sample.findings.add_node(reason, message);
        }
        if let Some(message) = self.cx.clock.problem() {
            sample.findings.add_node(Reason::ClockSkew, message);
        }
        if let Some(message) = self.slow_disk.problem() {
            sample.findings.add_node(Reason::DiskSlow, message);
        }
        self.observe_replicas(&mut sample.findings);
        sample
    }

    /// The inputs of [`Self::observe_databases`]: while they are unchanged, so are its findings. `None` while databases are moving.
    pub fn database_health_inputs(&self) -> Option<(VersionVector, Vec<PeerId>)> {
        let candidates = self.cx.topology.candidates.keys().copied();
        let reachable = candidates.filter(|peer| self.cx.is_reachable(peer));
        let is_steady = self.databases.unsettled.is_empty()
            && self.cx.reconcile.is_empty()
            && self.cx.topology.candidates.len() == self.cx.membership.live().len();
        is_steady.then(|| (self.cx.registry_mark(), reachable.collect()))
    }

    /// Adds one page of databases to a sample, so that calls do not wait for a scan of all of
    /// them. Returns the name to continue after, if the page was full.
    pub fn observe_databases(
        &self,
        after: Option<&DatabaseName>,
        sample: &mut FleetSample,
        now: Moment,
    ) -> Option<DatabaseName> {
        if !self.cx.is_member() {
            return None;
        }
        let names = self.member_names();
        for (count, (id, live)) in (1..).zip(self.cx.registry.all_after(after)) {
            let name = live.name;
            let holders = self.databases.holders_of(&id);
            let ready = self.view().reachable_holders(&id);
            if ready < usize::from(self.view().required_holders(&id))
                || !self.view().is_readable(&id)
            {
                sample.findings.add(Reason::NoQuorum, || {
                    let cause = names.substitute(
                        Diagnosis(self.view())
                            .waiting_for(&id, now)
                            .unwrap_or_default(),
                    );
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
                    parts.extend(Diagnosis(self.view()).missing_holders(&id));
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
        &self.calls.barrier_times
    }
}
