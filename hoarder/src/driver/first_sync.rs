//! Publishes the access records, and remembers across restarts whether the registry's first sync has finished. A partly
//! synced registry can have store records and still lack the access records.

use hoarder_proto::registry::Registry;
use kvdb::Node;

use super::Driver;
use super::migration::Failure;

/// The name of a local record. Stores of 0.1.0 do not have it.
const RECORD: &str = "fleet-first-sync";
const PENDING: &[u8] = b"pending";
const DONE: &[u8] = b"done";

/// Whether the registry on disk was ever synced. Call it before the registry replicates.
pub(super) async fn check(node: &Node, registry: &Registry) -> Result<bool, Failure> {
    if !registry.has_stores() {
        record(node.clone(), PENDING).await;
        return Ok(false);
    }
    let records = node.local_records()?;
    Ok(records.get(RECORD).is_none_or(|state| state != PENDING))
}

async fn record(node: Node, state: &'static [u8]) {
    let write = move || node.put_local_record(RECORD, state, &[]);
    if let Ok(Err(error)) = kvdb::task::spawn_blocking(write).await {
        tracing::warn!(%error, "cannot record whether the registry has been synced; check the disk");
    }
}

impl Driver {
    /// Publishes the access records after a change to the registry.
    pub(super) async fn update_access_records(&mut self) {
        let synced = self.controller().has_synced_registry();
        let loaded = self.counters.access.borrow().loaded;
        if synced && !loaded {
            record(self.node.clone(), DONE).await;
        }
        self.publish_access_records(synced);
    }

    pub(super) fn publish_access_records(&self, loaded: bool) {
        let access = &self.counters.access;
        let registry = self.controller().registry();
        access.send_if_modified(|view| view.update(registry, loaded));
    }
}
