//! Administration of edge replicas.

use std::collections::BTreeMap;

use hoarder_proto::internal::Grant;
use kvdb::PeerId;

use super::{Fleet, FleetError};
use crate::driver::Command;
use crate::limits::DEFAULT_DEADLINE;
use crate::{MemberName, ReplicaGrant};

impl Fleet {
    /// Admits a node as an edge [`Replica`](crate::Replica), or replaces its grant, prefixes and site. Returns once a majority of the
    /// members has stored the change.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn add_replica(
        &self,
        peer: PeerId,
        grant: ReplicaGrant,
        name: Option<MemberName>,
    ) -> Result<(), FleetError> {
        self.sync_registry(DEFAULT_DEADLINE).await?;
        self.ask(|reply| {
            Command::change(reply, move |fleet, token, now| {
                fleet.add_replica(token, peer, &grant, name, now + DEFAULT_DEADLINE)
            })
        })
        .await??;
        Ok(())
    }

    /// Removes a replica permanently. Each member disconnects it on receiving the change; the replica keeps its data. Returns
    /// once a majority of the members has stored the change.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    pub async fn remove_replica(&self, peer: PeerId) -> Result<(), FleetError> {
        self.ask_synced(|reply| {
            Command::change(reply, move |fleet, token, now| {
                fleet.remove_replica(token, peer, now + DEFAULT_DEADLINE)
            })
        })
        .await?;
        Ok(())
    }

    /// The replicas that this member knows.
    ///
    /// # Errors
    /// [`FleetError::Closed`].
    pub async fn replicas(&self) -> Result<BTreeMap<PeerId, ReplicaGrant>, FleetError> {
        self.look(|fleet, _| {
            fleet
                .edge_replicas()
                .map(|(peer, grant)| (*peer, grant.clone()))
                .collect()
        })
        .await
    }

    /// Replaces the grant of a replica or, without one, of the grant's site.
    ///
    /// # Errors
    /// [`FleetError::Registry`].
    #[doc(hidden, alias = "internal")]
    pub async fn change_grant(
        &self,
        replica: Option<PeerId>,
        grant: Grant,
    ) -> Result<(), FleetError> {
        self.sync_registry(DEFAULT_DEADLINE).await?;
        let command = |reply| {
            Command::change(reply, move |controller, token, now| {
                controller.change_grant(token, replica, &grant, now + DEFAULT_DEADLINE)
            })
        };
        self.ask(command).await??;
        Ok(())
    }
}
