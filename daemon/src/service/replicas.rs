//! Edge replicas: their administration on a member, and the restrictions and status of a node that is one.

use std::collections::BTreeSet;

use hoarder::{FleetError, NameError, RegistryError};
use kvdb_client::api;

use super::auth::Caller;
use super::backend::Service;
use super::strings;
use crate::config::Scope;
use crate::problem::{Code, Problem};

pub(crate) async fn list(caller: &Caller) -> Result<api::EdgeReplicas, Problem> {
    let service = caller.authorize(Scope::Read)?;
    let fleet = service.fleet()?;
    let names = fleet.look(|fleet, _| fleet.replica_names()).await?;
    let connected: BTreeSet<_> = service.node.peers().iter().map(|it| it.peer).collect();
    let grants = fleet.replicas().await?.into_iter();
    let replicas = grants.map(|(peer, grant)| api::EdgeReplica {
        connected: connected.contains(&peer),
        databases: strings(grant.databases),
        name: names.get(&peer),
        peer_id: peer.to_string(),
        read_only: grant.read_only,
    });
    Ok(api::EdgeReplicas {
        replicas: replicas.collect(),
    })
}

/// Removes the replica with this peer id or name.
pub(crate) async fn remove(caller: &Caller, text: &str) -> Result<api::ReplicaRemoved, Problem> {
    let fleet = caller
        .after_sync()
        .await?
        .authorize(Scope::Admin)?
        .fleet()?;
    let unknown = || {
        let detail = format!("{text:?} is not a replica of this fleet; see `kvdb replicas`");
        Problem::new(Code::NoMember, detail)
    };
    let names = fleet.look(|fleet, _| fleet.replica_names()).await?;
    let peer = match text.parse().or_else(|_| names.resolve(text)) {
        Ok(peer) => peer,
        Err(NameError::Ambiguous(names)) => {
            let detail = format!(
                "several replicas have this name; use one of {}",
                names.join(", ")
            );
            return Err(Problem::bad_request(detail));
        }
        Err(_) => return Err(unknown()),
    };
    match fleet.remove_replica(peer).await {
        Ok(()) => Ok(api::ReplicaRemoved {
            peer_id: peer.to_string(),
            removed: true,
        }),
        Err(FleetError::Registry(RegistryError::NotThere)) => Err(unknown()),
        Err(error) => Err(error.into()),
    }
}

/// The refusal of an operation that no token could authorize here.
pub(super) fn refused(detail: String) -> Problem {
    let mut problem = Problem::new(Code::Forbidden, detail);
    problem.title = "Not allowed on this replica".into();
    problem
}

impl Service {
    /// A database that is created or dropped on an edge replica would silently stop syncing.
    pub(super) fn check_manages_databases(&self) -> Result<(), Problem> {
        let detail = "this node is an edge replica; create and drop databases on a member";
        self.edge
            .get()
            .map_or(Ok(()), |_| Err(refused(detail.to_owned())))
    }

    /// `None` unless this node is an edge replica.
    pub(super) fn edge_status(&self) -> Option<api::ReplicaStatus> {
        let status = self.edge.get()?.status();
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
        Some(api::ReplicaStatus {
            databases: strings(status.databases.keys()),
            last_contact_seconds: status.last_contact.map(|at| at.elapsed().as_secs()),
            not_ready: not_ready.map(str::to_owned),
            read_only: status.read_only,
            removed: status.removed,
        })
    }
}
