//! Reads several keys from one store snapshot at one holder.
//!
//! The read is a listing that is narrowed to the keys. Between members it has a protocol of its own, so that negotiation shows
//! whether the holder supports it.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crdt::{Key, Prefix};
use futures::stream::{self, StreamExt as _};
use hoarder_proto::read::{Query, Record};
use kvdb::internal::SelectedKeys;
use kvdb::{Database, ListItem, ListOptions};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::replica::read_values;
use super::{FailureKind, Only, ReadFailure, ReadStream, Reader, Records, Served, complete};

pub(super) const PROTOCOL: &str = "/kvdb/fleet-snapshot/1";

/// A result up to this size is read at once. A larger one is streamed, and pins its snapshot meanwhile.
const SMALL_BYTES: usize = 256 << 10;
/// Limits the large results that this process streams at once. They use no listing slots, which slow clients may hold for a long time.
static STREAMS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(32)));

impl Reader {
    /// Lists those of `keys` that exist, in the given order, as they all were at one moment.
    ///
    /// # Errors
    /// As [`Reader::list`]. [`FailureKind::Legacy`] if the read must be forwarded, and either no holder supports it or the keys exceed
    /// the size of a request.
    #[doc(hidden, alias = "internal")]
    pub async fn list_keys(
        &self,
        keys: Arc<[Key]>,
        keys_only: bool,
    ) -> Result<Served<ReadStream<ListItem>>, ReadFailure> {
        let mut options = ListOptions::new(Prefix::root());
        options.keys_only = keys_only;
        let only = Only::Keys(keys);
        let opened = self.open_narrowed(Query::List(options), &only).await?;
        Ok(opened.items())
    }
}

/// Executes the read on a local replica. A large result waits for its turn for up to `wait`.
pub(super) async fn open(
    database: Database,
    selected: SelectedKeys,
    wait: Duration,
) -> Result<Records, ReadFailure> {
    let source = database.clone();
    let keys = selected.clone();
    if let Some(items) = read_values(move || Ok(keys.read(&source, SMALL_BYTES)?)).await? {
        return Ok(stream::iter(items)
            .map(|item| Ok(complete(Record::Item(item))))
            .boxed());
    }
    let Ok(Ok(slot)) = timeout(wait, Arc::clone(&STREAMS).acquire_owned()).await else {
        let busy = "the holder is reading too many large values; retry later";
        return Err(FailureKind::QueueFull.because(busy));
    };
    let items = selected.stream(database, slot)?;
    Ok(items.map(|item| Ok(complete(Record::Item(item?)))).boxed())
}
