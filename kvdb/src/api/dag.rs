//! A database's heads, its recent blocks and the history of its keys.

use crdt::Key;
use futures::stream::{self, Stream, TryStreamExt as _};
use kvdb_proto::dag::{self, BlockInfo, DagNode, HistoryItem};
use kvdb_proto::error::{ReadError, read_error};

use crate::api::database::Database;
use crate::api::pacer::Pacer;

impl Database {
    /// The merged blocks that no other block builds on, latest first. Several heads come from concurrent writers.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub fn heads(&self) -> Result<Vec<BlockInfo>, ReadError> {
        self.with_view(|view| dag::heads(view))
    }

    /// Up to `limit` retained blocks, most recently merged first; fewer if they exceed 16 MiB.
    ///
    /// # Errors
    /// As [`Database::get`].
    pub fn recent_blocks(&self, limit: u8) -> Result<Vec<DagNode>, ReadError> {
        self.with_view(|view| dag::recent_blocks(view, limit))
    }

    /// The retained changes of a key, most recently merged first. Replicas may order concurrent changes differently.
    ///
    /// Keys have no history index, so the stream scans the database's log until it is dropped. It needs a tokio runtime.
    pub fn history(
        &self,
        key: &Key,
    ) -> impl Stream<Item = Result<HistoryItem, ReadError>> + Send + use<> {
        let last = self.shared().stats().meta.revision;
        let source = (self.clone(), key.clone());
        let steps = stream::try_unfold(last, move |last| {
            let (database, key) = source.clone();
            async move {
                if last == 0 {
                    return Ok::<_, ReadError>(None);
                }
                let step = move || {
                    let pacer = Pacer::default();
                    pacer.pause(|| true);
                    let step = database.with_view(|view| dag::history_step(view, &key, last));
                    pacer.pause(|| matches!(step, Ok((_, 1..))) && !database.is_closed());
                    step
                };
                let step = crate::task::spawn_blocking(step).await;
                let (items, next) = step.map_err(|error| read_error(&error))??;
                Ok(Some((stream::iter(items.into_iter().map(Ok)), next)))
            }
        });
        steps.try_flatten()
    }
}
