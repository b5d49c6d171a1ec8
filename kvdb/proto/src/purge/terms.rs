//! The limits that a ticket group puts on a purge. They are saved with the horizon, because after a start the job may run before the node
//! has loaded its groups.

use std::sync::Arc;

use crdt::{DatabaseId, VersionVector};

use crate::access::Policy;

/// The terms of one database's purges. The default limits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PurgeTerms {
    /// Only the group's owner may extend the horizon. Any writer can forge a late copy, so the node does not search for those.
    pub(super) is_owned: bool,
    /// The group's blocks when this node arrived, if its copy had others.
    pub(super) arrival: Option<Arc<VersionVector>>,
}

impl PurgeTerms {
    /// `None` unless the policy has a group for the database.
    pub fn of(policy: &Policy, database: &DatabaseId) -> Option<Self> {
        let groups = &policy.rules.groups;
        let group = groups.shared.get(database)?;
        groups.is_subscribed(database).then(|| Self {
            is_owned: group.owner.is_some(),
            arrival: group.arrival.clone(),
        })
    }
}
