//! The number of conflicts in a database.

use std::sync::Arc;

use kvdb_proto::error::{ReadError, read_error};

use super::database::Database;
use crate::maintenance::blocking;

impl Database {
    /// The number of keys whose siblings differ in their bytes or expiry. An expired sibling counts until it is deleted.
    ///
    /// Commits keep the count current. The first call scans the keys if the store has no count, as after a crash or a snapshot.
    ///
    /// # Errors
    /// As [`Database::get`].
    ///
    /// # Cancel safety
    /// A scan that has begun continues, so that a later call finds its result.
    pub async fn count_conflicts(&self) -> Result<u64, ReadError> {
        let id = self.id();
        let known = self.shard().store.try_read(|store| store.conflicts(&id));
        if let (Some(Ok(Some(count))), false) = (known, self.is_closed()) {
            return Ok(count);
        }
        let permit = Arc::clone(&self.node().counting).lock_owned().await;
        let database = self.clone();
        blocking(move || {
            let _permit = permit;
            let count = database.read(|store| {
                let count = match store.conflicts(&id) {
                    Ok(None) => store.scan_conflicts(&id, || !database.is_closed()),
                    known => known,
                };
                count.map_err(|error| read_error(&error))
            });
            count?.ok_or_else(|| database.gone())
        })
        .await
    }
}
