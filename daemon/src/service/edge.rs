//! The operations, restrictions and status of a node that is an edge replica.

use std::time::Duration;

use hoarder::{ExcludedWrite, FleetError, NotSent, Replica};
use kvdb::{DatabaseName, Dot, Key};
use kvdb_client::api;
use kvdb_client::api::internal::{BatchOp, ExcludedWrites, ReplicaProgress};
use kvdb_client::encoding::Encoding;

use super::auth::Caller;
use super::backend::Service;
use super::budget::Resource;
use super::strings;
use crate::config::Scope;
use crate::problem::{Code, Problem};

fn replica(caller: &Caller, scope: Scope) -> Result<&Replica, Problem> {
    let edge = caller.authorize(scope)?.edge();
    edge.ok_or_else(|| Problem::new(Code::NoFleet, "this node is not an edge replica"))
}

#[expect(clippy::needless_pass_by_value, reason = "an argument of `map_err`")]
fn unreadable(error: std::io::Error) -> Problem {
    if error.kind() == std::io::ErrorKind::Unsupported {
        return refused(error.to_string());
    }
    Problem::new(Code::ReadFailed, format!("excluded writes: {error}"))
}

pub(crate) async fn progress(caller: &Caller) -> Result<ReplicaProgress, Problem> {
    describe(replica(caller, Scope::Read)?).await
}

pub(super) async fn describe(replica: &Replica) -> Result<ReplicaProgress, Problem> {
    let backlog = replica.backlog().await.map_err(unreadable)?;
    let edge = replica.edge();
    let excluded = backlog.excluded.into_iter();
    let names = edge.names().into_iter();
    let assignment = edge.follower().assignment();
    Ok(ReplicaProgress {
        downloaded: strings(replica.downloaded()),
        dropped_values: backlog.dropped,
        excluded_writes: excluded
            .map(|(name, count)| (name.to_string(), count))
            .collect(),
        grant: edge.grant().map(super::replicas::describe),
        knows_time: replica.knows_time(),
        lost_writes: backlog
            .lost
            .into_iter()
            .map(|(name, count)| (name.to_string(), count))
            .collect(),
        members: strings(assignment.iter().flat_map(|it| it.members.keys())),
        names: names.map(|(peer, name)| (peer.to_string(), name)).collect(),
        offline_seconds: backlog.offline_for.map(|it| it.as_secs()),
        unsent_writes: backlog.unsent,
    })
}

/// Waits until the fleet has confirmed all earlier writes.
pub(crate) async fn wait(caller: &Caller, timeout: Duration) -> Result<ReplicaProgress, Problem> {
    let replica = replica(caller, Scope::Read)?;
    let _slot = caller.slot(Resource::Waits).await?;
    let service = caller.authorize(Scope::Read)?;
    let sent = service.unless_stopping(replica.sent(timeout)).await?;
    let progress = describe(replica).await?;
    match sent {
        Ok(()) => Ok(progress),
        Err(error @ NotSent::TimedOut) => {
            Err(Problem::new(Code::NotHeld, format!("{progress}: {error}")))
        }
        Err(NotSent::Storage(error)) => Err(unreadable(error)),
        Err(error) => Err(refused(error.to_string())),
    }
}

pub(crate) async fn excluded(
    caller: &Caller,
    name: &DatabaseName,
    others: bool,
    skip: u64,
) -> Result<ExcludedWrites, Problem> {
    let replica = replica(caller, Scope::Admin)?;
    let _slot = caller.slot(Resource::Listings).await?;
    // The import of a receipt must not replace the one with which it has collided.
    let edge = replica.edge();
    let add_only = edge.grant().filter(|_| !others).map(|it| &it.add_only);
    let is_add_only = |key: &Key| {
        add_only
            .into_iter()
            .flatten()
            .any(|(database, prefix)| database == name && prefix.covers(key))
    };
    let op = |write: &ExcludedWrite| {
        let (encoding, value) = write.value.as_ref().map(|it| Encoding::encode(it)).unzip();
        BatchOp {
            put: value.is_some().then(|| write.key.to_string()),
            delete: value.is_none().then(|| write.key.to_string()),
            if_absent: value.is_some() && is_add_only(&write.key),
            encoding: encoding.filter(|it| *it != Encoding::Utf8),
            value,
            expires_ms: super::node::offset(caller).shown(write.expiry),
            ..BatchOp::default()
        }
    };
    let page = if others {
        replica.lost(name, skip).await
    } else {
        replica.excluded(name, skip).await
    };
    let page = page.map_err(unreadable)?;
    Ok(ExcludedWrites {
        ops: page.iter().map(op).collect(),
    })
}

pub(crate) async fn discard(
    caller: &Caller,
    name: &DatabaseName,
    others: bool,
    count: u64,
) -> Result<ReplicaProgress, Problem> {
    let replica = replica(caller, Scope::Admin)?;
    let matched = if others {
        replica.discard_lost(name, count).await
    } else {
        replica.discard_excluded(name, count).await
    };
    let matched = matched.map_err(unreadable)?;
    let progress = describe(replica).await?;
    let (kind, counts) = if others {
        ("lost", &progress.lost_writes)
    } else {
        ("excluded", &progress.excluded_writes)
    };
    let found = counts.get(name.as_str()).unwrap_or(&0);
    let detail = format!(
        "the number of {kind} writes to {name} is {found}, not {count}; nothing was discarded"
    );
    matched
        .then_some(progress)
        .ok_or_else(|| Problem::bad_request(detail))
}

/// The refusal of an operation that no token could authorize here.
pub(super) fn refused(detail: String) -> Problem {
    let mut problem = Problem::new(Code::Forbidden, detail);
    problem.title = "Not allowed on this replica".into();
    problem
}

impl Service {
    /// A write that a rebase has reissued or excluded never arrives under its old dot.
    pub(super) async fn check_not_rebased(
        &self,
        name: &DatabaseName,
        dot: Dot,
    ) -> Result<(), Problem> {
        let is_discarded = self.edge().is_some_and(|it| it.has_discarded(dot));
        let has_dot = |copy: &kvdb::Database| copy.merged().covers(&dot);
        if is_discarded && !self.replicas(name).await?.iter().any(has_dot) {
            return Err(refused(format!(
                "a rebase has reissued or excluded {dot}; read or run `kvdb wait` without a dot"
            )));
        }
        Ok(())
    }

    /// Members neither take purges from a replica with prefixes, nor report theirs to it.
    pub(super) fn check_tracks_purges(&self, name: &DatabaseName) -> Result<(), Problem> {
        let edge = self.edge().map(hoarder::Replica::edge);
        match edge.as_ref().and_then(|it| it.grant()) {
            Some(grant) if !grant.base.read_only && !grant.is_whole(name) => Err(refused(format!(
                "this replica's grant does not let it purge {name} on other nodes; check or repeat the purge on a member"
            ))),
            _ => Ok(()),
        }
    }

    /// On an edge replica, waits until the fleet has confirmed a write.
    pub(super) async fn await_fleet(
        &self,
        name: &DatabaseName,
        dot: Dot,
        timeout: Duration,
    ) -> Result<(), Problem> {
        let Some(edge) = self.edge() else {
            return Ok(());
        };
        for copy in self.replicas(name).await? {
            if copy.merged().covers(&dot) && edge.confirms(&copy, dot, timeout).await {
                return Ok(());
            }
        }
        let detail = format!(
            "{dot} is on this replica, but the fleet has not confirmed it; see `kvdb status`"
        );
        Err(Problem::new(Code::NotHeld, detail))
    }

    /// A database that is created or dropped on an edge replica would silently stop syncing.
    pub(super) fn check_manages_databases(&self) -> Result<(), Problem> {
        let detail = "this node is an edge replica; create and drop databases on a member";
        self.edge()
            .map_or(Ok(()), |_| Err(refused(detail.to_owned())))
    }

    /// `None` unless this node is an edge replica.
    pub(super) fn edge_status(&self) -> Option<api::ReplicaStatus> {
        let status = self.edge()?.status();
        let not_ready = if status.removed {
            Some("this replica was removed from its fleet; join again with an empty data directory")
        } else if status.databases.is_empty() {
            Some("this replica has not reached a member yet; check the network")
        } else {
            status.databases.values().find_map(|opened| match opened {
                Err(FleetError::Start { cause }) => Some(cause.as_str()),
                _ => None,
            })
        };
        let not_ready = not_ready.map(str::to_owned).or_else(|| {
            Some(format!(
                "this replica is receiving its first copy of {}",
                status.incomplete()?
            ))
        });
        Some(api::ReplicaStatus {
            databases: strings(status.databases.keys().filter(|it| !it.is_partition())),
            last_contact_seconds: status.last_contact.map(|at| at.elapsed().as_secs()),
            not_ready,
            read_only: status.read_only,
            removed: status.removed,
        })
    }
}
