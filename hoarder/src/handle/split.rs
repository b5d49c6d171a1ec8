//! Batches that are atomic only within each partition.

use std::collections::BTreeMap;

use crdt::DatabaseName;
use futures::future::join_all;
use hoarder_proto::internal::Ordering;
use kvdb::internal::op_of;
use kvdb::{Batch, Written};

use super::{CallError, Committed, Handle};
use crate::{WriteDone, WriteOptions};

/// A batch split by partition. Each partition records the request id, so a retry applies only the batches that are still missing.
#[derive(Debug)]
pub struct Split {
    batches: BTreeMap<DatabaseName, Batch>,
    /// The partition of each op.
    order: Vec<DatabaseName>,
}

impl Split {
    /// The batches, each of which may fail alone.
    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.batches.values()
    }
}

#[expect(clippy::missing_errors_doc, reason = "the error type lists the causes")]
impl Handle<'_> {
    /// Adds each op to a copy of `empty`. Returns `None` if there are no ops, or the database is plain.
    pub async fn split(&self, batch: &Batch, empty: &Batch) -> Result<Option<Split>, CallError> {
        let parts = self.synced_parts().await?;
        let ops = &batch.as_write().ops;
        let order: Vec<_> = ops.iter().map(|op| parts.of_key(&op.key).clone()).collect();
        let mut batches = BTreeMap::new();
        for (op, name) in ops.iter().zip(&order) {
            let part = batches.entry(name.clone()).or_insert_with(|| empty.clone());
            *part = std::mem::take(part).op(op_of(op.clone()));
        }
        Ok((parts.layout.is_some() && !ops.is_empty()).then_some(Split { batches, order }))
    }

    /// Writes the batches concurrently. The result has no dot. An error also says whether any of the batches may have been written.
    pub async fn write_split(
        &self,
        Split { batches, order }: Split,
        options: WriteOptions,
        ordering: Ordering,
    ) -> Result<Committed, (CallError, bool)> {
        let (names, batches): (Vec<_>, Vec<_>) = batches.into_iter().unzip();
        let write = |(name, batch)| async move {
            let all = self.all;
            let fleet = self.fleet.clone();
            Handle { all, fleet, name }
                .write(batch, options, ordering)
                .await
        };
        let results = join_all(names.iter().zip(batches).map(write)).await;
        let is_begun = results
            .iter()
            .any(|result| result.as_ref().err().is_none_or(CallError::may_be_written));
        let mut outcomes = BTreeMap::new();
        let mut confirmations = Vec::new();
        for (name, result) in names.iter().zip(results) {
            let done = result.map_err(|error| (error, is_begun))?;
            outcomes.insert(name, done.written.ops.into_iter());
            confirmations.extend(done.fleet);
        }
        let ops = order
            .iter()
            .filter_map(|name| outcomes.get_mut(name)?.next());
        Ok(Committed {
            written: Written {
                dot: None,
                ops: ops.collect(),
            },
            fleet: confirmations
                .into_iter()
                .reduce(|mut both: WriteDone, other| {
                    both.confirmed &= other.confirmed;
                    both.stale |= other.stale;
                    both.took = both.took.max(other.took);
                    both.holders.retain(|it| other.holders.contains(it));
                    both
                }),
        })
    }
}
