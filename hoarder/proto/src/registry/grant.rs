//! The basic grant of an edge replica.

use std::collections::BTreeSet;

use crdt::DatabaseName;

use super::registry_name;
use crate::limits::MAX_REPLICA_DATABASES;

/// The databases that an edge replica may sync, and whether it may write them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaGrant {
    /// 1 to [`MAX_REPLICA_DATABASES`] names. The grant also covers databases that are later created under them.
    pub databases: BTreeSet<DatabaseName>,
    /// Members accept no writes from the replica.
    pub read_only: bool,
}

impl ReplicaGrant {
    /// Whether the number of databases is within the limit and neither the registry nor a single partition is among them.
    pub fn is_valid(&self) -> bool {
        (1..=MAX_REPLICA_DATABASES).contains(&self.databases.len())
            && !self.databases.contains(&registry_name())
            && !self.databases.iter().any(DatabaseName::is_partition)
    }
}
