//! A replica's databases, and the decoders that replicas' records share.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::DatabaseName;
use crdt::codec::cbor::Reader;
use crdt::internal::partition::is_partition;
use crdt::limits::MAX_DATABASE_NAME_BYTES;

use super::{VERSION, registry_name};
use crate::limits::MAX_REPLICA_DATABASES;
use crate::wire::{WireError, invalid};

/// A replica's rights.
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
            && !self.databases.iter().any(is_partition)
    }
}

/// Decodes `[VERSION, …]`, passing `read` the number of items.
pub(crate) fn versioned<T>(
    bytes: &Bytes,
    read: impl FnOnce(&mut Reader, usize) -> Result<T, WireError>,
) -> Result<T, WireError> {
    let mut reader = Reader::new(bytes.clone());
    let items = reader.array("a record", 8)?;
    if reader.uint("a version")? != VERSION {
        return Err(invalid("the version"));
    }
    let value = read(&mut reader, items)?;
    reader.finish()?;
    Ok(value)
}

pub(crate) fn list<T, C: FromIterator<T>>(
    reader: &mut Reader,
    limit: usize,
    item: impl Fn(&mut Reader) -> Result<T, WireError>,
) -> Result<C, WireError> {
    let count = reader.array("a list", limit)?;
    (0..count).map(|_| item(reader)).collect()
}

pub(crate) fn name(reader: &mut Reader) -> Result<DatabaseName, WireError> {
    let text = reader.text("a database name", MAX_DATABASE_NAME_BYTES)?;
    DatabaseName::parse(&String::from_utf8_lossy(&text)).map_err(|_| invalid("a database name"))
}
