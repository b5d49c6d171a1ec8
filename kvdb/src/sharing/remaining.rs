//! Reports the access that a node keeps after its removal from one group.

use std::collections::BTreeSet;

use kvdb_sharing::{Group, GroupError, Right};

use super::Groups;
use super::state::failed;
use crate::api::groups::Sharing;
use crate::{DatabaseName, PeerId};

/// What the removal of a node from one group leaves open.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RemainingAccess {
    /// The other subscribers that the node has admitted, directly or through one of them. They keep their rights.
    pub admitted: Vec<PeerId>,
    /// The other databases that this node still shares with it.
    pub databases: Vec<DatabaseName>,
}

impl Groups {
    /// What a [restriction](Self::restrict) of a node in one database's group leaves open. Call it before or after the restriction.
    ///
    /// # Errors
    /// The database is not shared by tickets, or the store has failed.
    pub async fn remaining_access(
        &self,
        name: &DatabaseName,
        peer: PeerId,
    ) -> Result<RemainingAccess, GroupError> {
        let group = self.0.group(name).await;
        let group = group.ok_or_else(|| GroupError::NotShared(name.clone()))?;
        let node = self.0.node.clone();
        let mut admitted = group.roster().admitted_through(&peer);
        admitted.remove(&node.peer_id());
        let if_shared = |group: &Group| {
            let is_shared = group.is_subscribed()
                && group.right() != Right::Removed
                && group.roster().rights().contains_key(&peer);
            is_shared.then(|| group.database().0.clone())
        };
        let by_tickets = self.0.map_groups(if_shared).await.into_iter().flatten();
        let policy = Sharing(&node).policy();
        let all = crate::task::spawn_blocking(move || node.databases()).await;
        let mut synced = all.map_err(failed)?.map_err(failed)?;
        synced.retain(|info| policy.may_read(&peer, &info.id));
        let synced = synced.iter().map(|info| info.name.base_name());
        let mut databases: BTreeSet<_> = by_tickets.chain(synced).collect();
        databases.remove(name);
        Ok(RemainingAccess {
            admitted: admitted.into_iter().collect(),
            databases: databases.into_iter().collect(),
        })
    }
}
