//! Reads selected keys from one snapshot.

use std::sync::Arc;

use bytes::Bytes;
use crdt::{Key, View as _};
use kvdb_proto::error::{ReadError, read_error};
use kvdb_proto::list::{Entry, ListItem, value};
use tokio::sync::OwnedSemaphorePermit;

use super::database::Database;
use super::list_stream::{ListSource, ListStream, Scan};
use crate::store::RocksView;

/// Keys to read as of one moment. The result has an item for each key that exists, in the order of `keys`.
#[derive(Debug, Clone)]
pub struct SelectedKeys {
    /// The keys.
    pub keys: Arc<[Key]>,
    /// Omits values.
    pub keys_only: bool,
}

impl SelectedKeys {
    /// The whole result, or `None` if it exceeds `max_bytes`. May block on disk I/O.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub fn read(
        &self,
        database: &Database,
        max_bytes: usize,
    ) -> Result<Option<Vec<ListItem>>, ReadError> {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut take = |item: ListItem| {
            bytes += item.bytes();
            items.push(item);
            bytes <= max_bytes
        };
        database.with_view(|view| self.walk(view, database.now(), &mut take))?;
        Ok((bytes <= max_bytes).then_some(items))
    }

    /// A result of any size, as a stream that keeps `slot` until it is dropped. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The database is closed.
    pub fn stream(
        self,
        database: Database,
        slot: OwnedSemaphorePermit,
    ) -> Result<ListStream, ReadError> {
        let source = ListSource {
            store: database.read(|store| Ok(store.clone()))?,
            database: database.id(),
            shared: Arc::clone(database.shared()),
            now: database.now(),
        };
        let mut stream = ListStream::start(source, Scan::Keys(self), slot, None);
        stream.database = Some(database);
        Ok(stream)
    }

    /// Passes each existing key's entry to `take`, until it returns false. All keys are checked for expiry against the same `now`.
    pub(super) fn walk(
        &self,
        view: &RocksView<'_>,
        now: crdt::WallTime,
        take: &mut impl FnMut(ListItem) -> bool,
    ) -> Result<(), ReadError> {
        for key in self.keys.iter() {
            let row = view.row(key).map_err(|error| read_error(&error))?;
            let Some(winner) = row.winner(now) else {
                continue;
            };
            let entry = Entry {
                key: key.clone(),
                value: if self.keys_only {
                    Bytes::new()
                } else {
                    value(view, key, winner)?
                },
                len: winner.len,
                dot: winner.dot,
                stamp: winner.stamp,
                expiry: winner.expiry,
                siblings: row.visible(now).count(),
            };
            if !take(ListItem::Entry(entry)) {
                break;
            }
        }
        Ok(())
    }
}
