//! Partitioned databases.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How a database's data is spread. A plain database is its own only partition.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Partitions {
    /// The key segments that select the partition; null for a plain database.
    pub partition_depth: Option<u8>,
    pub partitions: Vec<Partition>,
    /// The keys of the largest partition, divided by the mean. Null if there are no keys, or a partition is unavailable.
    pub skew: Option<f64>,
}

/// One partition, as its nearest copy reports it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Partition {
    pub disk_bytes: Option<u64>,
    pub keys: Option<u64>,
    /// The ready holders in a fleet, and otherwise the data directory.
    pub locations: Vec<String>,
    pub name: String,
    /// Why the sizes are null.
    pub unavailable: Option<String>,
}
