//! Reads several keys with one quorum check.

use std::sync::Arc;

use crdt::Key;
use futures::FutureExt as _;
use hoarder_proto::read::{Query, Record};
use kvdb::{Database, Entry, ListItem};
use tokio::time::timeout;

use super::replica::read_values;
use super::{FailureKind, Only, ReadFailure, Reader, Served};
use crate::limits::{MAX_DEADLINE, MAX_GET_BYTES, MAX_GET_KEYS};

impl Reader {
    /// The winning value of each key, in order. Each is as recent as that of [`Self::get`], but
    /// they do not form a snapshot.
    ///
    /// The result may cover only the first keys, at least one; call again for the rest. It ends
    /// after [`MAX_GET_KEYS`] keys or [`MAX_GET_BYTES`] of values.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_many(&self, keys: &[Key]) -> Result<Served<Vec<Option<Entry>>>, ReadFailure> {
        self.routed(|parts| async move {
            match parts.layout {
                Some(_) => self.get_many_partitioned(&parts, keys).boxed().await,
                None => self.get_many_plain(keys).await,
            }
        })
        .await
    }

    pub(super) async fn get_many_plain(
        &self,
        keys: &[Key],
    ) -> Result<Served<Vec<Option<Entry>>>, ReadFailure> {
        if let [key] = keys {
            return Ok(self.get(key).await?.map(|entry| vec![entry]));
        }
        let query = Query::GetMany(keys.iter().take(MAX_GET_KEYS).cloned().collect());
        let records = self.open_plain(query, &Only::All).await?;
        let entries = records.collect(|record| match record {
            Record::Item(ListItem::Entry(entry)) => Some(Some(entry)),
            Record::Absent => Some(None),
            _ => None,
        });
        let stalled = |_| FailureKind::Interrupted.because("the holder stopped responding; retry");
        timeout(self.options.deadline.min(MAX_DEADLINE), entries)
            .await
            .map_err(stalled)?
    }
}

/// Executes [`Query::GetMany`] on a local replica.
pub(super) async fn read(database: Database, keys: Arc<[Key]>) -> Result<Vec<Record>, ReadFailure> {
    if let Ok(records) = collect(&keys, |key| database.get_cached(key)) {
        return Ok(records);
    }
    read_values(move || Ok(collect(&keys, |key| database.get(key))?)).await
}

fn collect<E>(
    keys: &[Key],
    get: impl Fn(&Key) -> Result<Option<Entry>, E>,
) -> Result<Vec<Record>, E> {
    let mut records = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let entry = get(key)?;
        bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
        records.push(entry.map_or(Record::Absent, |entry| Record::Item(ListItem::Entry(entry))));
        if bytes >= MAX_GET_BYTES {
            break;
        }
    }
    Ok(records)
}
