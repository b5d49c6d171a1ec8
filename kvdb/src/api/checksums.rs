//! Reports which of a node's databases change, without opening any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseId;
use kvdb_proto::watch::VvSum;
use kvdb_proto::watch::internal::checksum;

use crate::engine::checksums::Subscription;
use crate::maintenance::blocking;
use crate::{Node, ReadError};

/// Version vector checksums of a node's copies.
#[derive(Debug)]
pub struct ChecksumReport {
    /// Whether this report replaces all earlier ones. A copy that a complete report omits is empty, absent or unreadable.
    pub is_complete: bool,
    /// The checksum of each copy.
    pub checksums: BTreeMap<DatabaseId, u64>,
}

/// Produces one complete report, and then reports of the changes.
#[derive(Debug)]
pub struct Checksums(Node, Arc<Subscription>);

impl Checksums {
    /// Creates a reporter for the node. No store is read until the first report.
    pub fn of(node: Node) -> Self {
        Self(node, Arc::default())
    }

    /// Makes the next report a complete one.
    pub fn restart(&mut self) {
        self.1 = Arc::default();
    }

    /// The next report, which is empty if nothing changes within `wait`.
    ///
    /// # Errors
    /// The catalogue cannot be read.
    pub async fn next(&mut self, wait: Duration) -> Result<ChecksumReport, ReadError> {
        let Self(node, subscription) = self;
        // Data directories can be added at any time.
        let mut is_complete = false;
        for shard in node.inner().shards.all() {
            is_complete |= shard.engine.subscribers().add(subscription);
        }
        let checksums = if is_complete {
            let node = node.clone();
            blocking(move || {
                let stored = node.databases()?.into_iter().filter_map(|database| {
                    Some((
                        database.id,
                        checksum(VvSum::of(&node.stored(&database.name).ok()??)),
                    ))
                });
                Ok(stored.collect())
            })
            .await?
        } else {
            _ = tokio::time::timeout(wait, subscription.changed.notified()).await;
            std::mem::take(&mut *subscription.unread.lock())
        };
        Ok(ChecksumReport {
            is_complete,
            checksums,
        })
    }
}
