//! Access records: the application's credentials, which the registry replicates without interpreting them.

use bytes::Bytes;
use crdt::Key;

use super::{Controller, Output, RecordDone};
use crate::Moment;

impl Controller {
    /// Writes one access record and removes others in the same block. [`Output::Record`] reports when a majority has it.
    pub fn put_access_record(
        &mut self,
        token: u64,
        (name, value): (String, Bytes),
        removed: &[String],
        deadline: Moment,
    ) -> Vec<Output> {
        let entry = access_key(&name).map(|key| (key, value));
        let removed = removed.iter().filter_map(|name| access_key(name)).collect();
        self.change_all(token, RecordDone::Changed, deadline, entry, removed);
        std::mem::take(&mut self.out)
    }

    /// Whether the registry has been synced with the fleet since startup.
    #[must_use]
    pub fn has_synced_registry(&self) -> bool {
        self.store_checked
    }
}

fn access_key(name: &str) -> Option<Key> {
    let key = Key::from_normal(format!("/access/{name}").as_bytes());
    key.ok().filter(|_| !name.contains('/'))
}
