//! Why a member or a database cannot serve, in words for logs, readiness probes and status.

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::health::Reason;

use super::Controller;
use crate::claims::Readiness;
use crate::limits::STALL_TIMEOUT;
use crate::registry::{Claim, ClaimState, REGISTRY_NAME};
use crate::{Durability, Moment};

/// A database that is unavailable, degraded or being copied.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// The database.
    pub name: DatabaseName,
    /// What it is waiting for, for people to read.
    pub cause: String,
}

impl Controller {
    /// Why this member should not be sent requests; `None` if it is ready.
    ///
    /// One unavailable database among several does not count, or it would take every member out of a load balancer.
    #[must_use]
    pub fn unready_cause(&self, now: Moment) -> Option<String> {
        if let Some(problem) = self.member_problem(now) {
            return Some(problem.to_owned());
        }
        if let Some((_, message)) = self.stall(now) {
            return Some(message);
        }
        if let Some(name) = self.imports().next() {
            return Some(format!(
                "database {name} is waiting for the fleet's holders to merge this node's standalone copy"
            ));
        }
        // A rolling restart must not continue while this holder is catching up.
        let behind =
            |id: &DatabaseId| self.readiness(id) == Readiness::Stale && self.is_readable(id);
        let database = self
            .databases
            .joining
            .iter()
            .copied()
            .find(behind)
            .or_else(|| {
                let (first, _) = self.registry.all().next()?;
                self.registry
                    .all()
                    .all(|(id, _)| !self.is_readable(&id))
                    .then_some(first)
            })?;
        Some(format!(
            "database {} is waiting for {}",
            self.name(&database),
            self.waiting_for(&database, now)?
        ))
    }

    /// Up to `limit` databases that are waiting for something, by name.
    #[must_use]
    pub fn waiting(&self, limit: usize, now: Moment) -> Vec<Waiting> {
        let all = self.registry.all();
        all.filter_map(|(id, live)| {
            Some(Waiting {
                cause: self.waiting_for(&id, now)?,
                name: live.name.clone(),
            })
        })
        .take(limit)
        .collect()
    }

    /// Why default calls fail at this member although it reaches a quorum.
    pub(super) fn stall(&self, now: Moment) -> Option<(Reason, String)> {
        let seconds = STALL_TIMEOUT.as_secs();
        if let Some(database) = &self.stalled_writes {
            let name = self.name(database);
            let message = format!(
                "a write to database {name} has not reached this node's disk for {seconds} s; check the disk"
            );
            return Some((Reason::DiskFault, message));
        }
        let mut checks = self.waiting_checks.iter();
        let (database, _) = checks.find(|(_, since)| now >= **since + STALL_TIMEOUT)?;
        let name = self.name(database);
        let message = format!(
            "calls to database {name} fail: this node has not caught up with a read quorum for {seconds} s; check its disk and its links to the other holders"
        );
        Some((Reason::NoQuorum, message))
    }

    pub(super) fn member_problem(&self, now: Moment) -> Option<&'static str> {
        self.member_fault(now).map(|(_, message)| message)
    }

    pub(super) fn member_fault(&self, now: Moment) -> Option<(Reason, &'static str)> {
        if !self.is_member() {
            Some((
                Reason::Removed,
                "this node was forgotten and is no longer a fleet member; rejoin with a new identity",
            ))
        } else if self.membership.is_twice(now) {
            Some((
                Reason::DuplicateIdentity,
                "another process runs under this node's identity; stop one of them",
            ))
        } else if self.is_isolated(now) {
            Some((
                Reason::Isolated,
                "no other member of the fleet is reachable; start them, or run `kvdb fleet recover` if they are lost",
            ))
        } else if !self.store_checked {
            Some((
                Reason::RegistryNotSynced,
                "the fleet's registry has not been synced with enough members yet; start the other members, or run `kvdb fleet recover` if they are lost",
            ))
        } else {
            None
        }
    }

    /// The reachable holders that still have their copy.
    pub(super) fn copies(&self, database: &DatabaseId) -> usize {
        self.registry
            .claims(database)
            .iter()
            .filter(|(peer, claim)| claim.was_ready && self.is_reachable(peer))
            .count()
    }

    pub(super) fn is_readable(&self, database: &DatabaseId) -> bool {
        self.reachable_holders(database) > 0
            && self.copies(database) >= self.read_quorum(database)
            && self.grants_lease(database, |peer| self.is_reachable(peer))
    }

    /// The ready holders without which a default write fails.
    pub(super) fn required_holders(&self, database: &DatabaseId) -> u8 {
        match self.durability(database, None) {
            Durability::Require(needed) => needed,
            Durability::Prefer(_) | Durability::Local => 1,
        }
    }

    pub(super) fn waiting_for(&self, database: &DatabaseId, now: Moment) -> Option<String> {
        let settings = self.registry.live(database)?.settings;
        if !self
            .registry
            .claims(database)
            .values()
            .any(|claim| claim.ever_ready)
        {
            let settling = if self.may_move(now) {
                ""
            } else {
                ", once the membership has settled"
            };
            return Some(format!(
                "its creator {} to become the first holder{settling}",
                settings.creator
            ));
        }
        let copies = self.copies(database);
        let quorum = self.read_quorum(database);
        let ready = self.reachable_holders(database);
        let needed = self.required_holders(database);
        let cause = if copies < quorum {
            format!(
                "a read quorum ({copies} of {quorum} copies available); start its holders, or run `kvdb fleet recover`"
            )
        } else if self.is_paused(database) {
            "free disk space on this node".to_owned()
        } else if let Some(stage) = self
            .databases
            .holding(database)
            .and_then(crate::claims::Holding::waiting_for)
        {
            stage.to_owned()
        } else if ready < usize::from(needed) {
            format!("a write quorum ({ready} of {needed} holders ready)")
        } else if !self.is_readable(database) {
            "half of the members to be reachable".to_owned()
        } else if ready < usize::from(settings.holders) {
            format!(
                "full redundancy ({ready} of {} holders ready, still serving)",
                settings.holders
            )
        } else {
            return None;
        };
        let mut parts = vec![cause];
        parts.extend(self.missing_holders(database));
        Some(parts.join("; "))
    }

    pub(super) fn missing_holders(&self, database: &DatabaseId) -> impl Iterator<Item = String> {
        self.registry
            .claims(database)
            .iter()
            .filter_map(|(peer, claim)| {
                let state = match claim.state {
                    _ if !self.membership.is_member(peer) => "is no longer a member",
                    _ if !self.is_reachable(peer) => "is unreachable",
                    _ if claim.ever_ready && !claim.was_ready => "has a new or restored store",
                    ClaimState::Joining => "is joining",
                    ClaimState::Ready | ClaimState::Leaving => return None,
                };
                Some(format!("{peer} {state}"))
            })
    }

    pub(super) fn name(&self, database: &DatabaseId) -> &str {
        let unlisted = if *database == self.registry_id {
            REGISTRY_NAME
        } else {
            "(unknown)"
        };
        self.registry
            .name_of(database)
            .map_or(unlisted, |(name, _)| name.as_str())
    }

    pub(super) fn log_readiness(&mut self, id: DatabaseId, now: Moment) {
        let readiness = self.readiness(&id);
        if std::mem::replace(&mut self.databases.entry(id).logged, readiness) == readiness {
            return;
        }
        let waiting;
        let (event, reason) = match readiness {
            Readiness::Ready => ("holder is ready", "caught up with a read quorum"),
            Readiness::Leaving => ("holder is leaving", self.why_leaving(&id)),
            Readiness::None if !self.has_data(&id) => ("local copy removed", self.why_leaving(&id)),
            Readiness::None | Readiness::Stale => {
                let problem = self.member_problem(now).map(str::to_owned);
                waiting = problem
                    .or_else(|| Some(format!("waiting for {}", self.waiting_for(&id, now)?)));
                let reason = waiting.as_deref().unwrap_or("its claim was removed");
                ("holder is not ready", reason)
            }
        };
        tracing::info!(database = self.name(&id), reason, "{event}");
    }

    pub(super) fn log_claim(&self, id: &DatabaseId, claim: Option<Claim>) {
        let (state, reason) = match claim {
            None => ("none", self.why_leaving(id)),
            Some(claim) if claim.state == ClaimState::Leaving => ("leaving", self.why_leaving(id)),
            Some(claim) if claim.state == ClaimState::Ready => {
                ("ready", "the fleet knows of this holder")
            }
            Some(claim) if claim.was_ready => ("joining", "this node has a full copy"),
            Some(claim) if claim.ever_ready => ("joining", "the store is new or was restored"),
            Some(_) if self.registry.claims(id).is_empty() => {
                ("joining", "this node created the database")
            }
            Some(_) => ("joining", "placement selected this node"),
        };
        tracing::info!(database = self.name(id), state, reason, "changing claim");
    }

    fn why_leaving(&self, database: &DatabaseId) -> &'static str {
        if self.registry.is_dropped(database) {
            "the database was dropped"
        } else if self.draining {
            "this node is draining"
        } else if self.is_stuck() || self.declines(database) {
            "the disk is full or failing"
        } else {
            "placement selected other members"
        }
    }
}
