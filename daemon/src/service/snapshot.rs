//! Reads of several keys: one after the other, or as of one moment.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use hoarder::limits::DEFAULT_DEADLINE;
use hoarder::read::ReadStream;
use kvdb::{After, Entry, Key, ListItem, ListOptions, Prefix};
use tokio::time::timeout;

use super::budget::{Call, Charge, Resource};
use super::grant::Target;
use super::read::{Read, Values};
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// Most bytes of values in one result.
const MAX_BYTES: usize = 32 << 20;

/// An entry for each key, and the memory that they take.
pub(crate) struct Found {
    pub(crate) entries: Vec<Option<Entry>>,
    values: Values,
    bytes: usize,
    pub(crate) memory: Charge,
}

impl Found {
    async fn add(
        &mut self,
        entries: impl IntoIterator<Item = Option<Entry>>,
    ) -> Result<(), Problem> {
        for mut entry in entries {
            if let (Some(entry), Values::Omitted) = (&mut entry, self.values) {
                entry.value = Bytes::new();
            }
            self.bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
            self.entries.push(entry);
        }
        if self.bytes > MAX_BYTES {
            let detail =
                format!("the values have more than {MAX_BYTES} bytes; read fewer keys at once");
            return Err(Problem::new(Code::BatchTooLarge, detail).with_limit(MAX_BYTES));
        }
        self.memory.set(self.bytes).await
    }

    /// Adds an entry for each of the keys, from a listing in their order.
    async fn pick(&mut self, sorted: &[Key], items: ReadStream<ListItem>) -> Result<(), Problem> {
        let mut items = items.fuse();
        let mut next = None;
        for key in sorted {
            let seek = async {
                while next.as_ref().is_none_or(|entry: &Entry| entry.key < *key) {
                    match items.try_next().await? {
                        Some(ListItem::Entry(entry)) => next = Some(entry),
                        Some(ListItem::CommonPrefix(_)) => {}
                        None => break,
                    }
                }
                Ok::<_, Problem>(())
            };
            timeout(DEFAULT_DEADLINE, seek).await.map_err(|_| {
                let detail = format!(
                    "the holder did not reach the next key within {DEFAULT_DEADLINE:?}; retry"
                );
                Problem::new(Code::NotReady, detail)
            })??;
            self.add([next.take_if(|entry| entry.key == *key)]).await?;
        }
        Ok(())
    }
}

impl Read<'_> {
    /// Reads the keys in the given order.
    pub(crate) async fn each(&self, keys: &[Key], values: Values) -> Result<Found, Problem> {
        let mut found = self.nothing(values);
        self.authorize(keys)?;
        while let Some(rest @ [_, ..]) = keys.get(found.entries.len()..) {
            let (service, reader) = self.open_for(Target::NoKeys).await?;
            let _slot = self.admit(Call::Gets, Prefix::root()).await?;
            // Different partitions would be read concurrently.
            let parts = service.database(&self.database).parts()?;
            let mut runs = rest.chunk_by(|a, b| parts.of_key(a) == parts.of_key(b));
            let run = runs.next().unwrap_or(rest);
            let read = self.served(
                service,
                self.caller.get_in_turn(|| reader.get_many(run)).await,
            );
            found
                .add(read.map_err(|failure| *failure.problem)?.value)
                .await?;
        }
        Ok(found)
    }

    /// Reads the keys, in ascending order, as they all were at one moment.
    pub(crate) async fn snapshot(
        &self,
        keys: &BTreeSet<Key>,
        values: Values,
    ) -> Result<Found, Problem> {
        let sorted: Vec<_> = keys.iter().cloned().collect();
        match self.try_snapshot(&sorted, values).await? {
            Some(found) => Ok(found),
            None => Box::pin(self.pick_from_listing(&sorted, values)).await,
        }
    }

    /// Reads ascending keys from one snapshot at a holder. `None` if the read must be forwarded, and the keys exceed the
    /// size of a request.
    async fn try_snapshot(&self, sorted: &[Key], values: Values) -> Result<Option<Found>, Problem> {
        if sorted.len() <= 1 {
            return self.each(sorted, values).await.map(Some);
        }
        self.authorize(sorted)?;
        let (service, reader) = self.open_for(Target::NoKeys).await?;
        let _slot = self.admit(Call::Gets, Prefix::root()).await?;
        service.route(&self.database, sorted)?;
        let listing = Box::pin(reader.list_keys(sorted.into(), values == Values::Omitted)).await;
        if listing
            .as_ref()
            .is_err_and(|failure| matches!(failure.kind, hoarder::read::FailureKind::Legacy(_)))
        {
            return Ok(None);
        }
        let items = self
            .served(service, listing)
            .map_err(|failure| *failure.problem)?;
        let mut found = self.nothing(values);
        found.pick(sorted, items.value).await?;
        Ok(Some(found))
    }

    /// Every release can list a snapshot, but that also reads the keys in between. The keys are already authorized, and the
    /// result reveals no others.
    async fn pick_from_listing(&self, sorted: &[Key], values: Values) -> Result<Found, Problem> {
        let mut found = self.nothing(values);
        let (Some(first), Some(last)) = (sorted.first(), sorted.last()) else {
            return Ok(found);
        };
        let parents = first
            .as_str()
            .rmatch_indices('/')
            .filter_map(|(at, _)| Prefix::parse(first.as_str().get(..at)?).ok());
        let prefix = parents
            .into_iter()
            .find(|parent| parent.covers(last))
            .unwrap_or_default();
        let (service, reader) = self.open_for(Target::NoKeys).await?;
        let _slot = self.caller.slot(Resource::Listings).await?;
        let mut options = ListOptions::new(prefix).after(just_before(first.as_str()));
        options.keys_only = values == Values::Omitted;
        let items = self
            .served(service, reader.list(options).await)
            .map_err(|failure| *failure.problem)?;
        found.pick(sorted, items.value).await?;
        Ok(found)
    }

    fn authorize(&self, keys: &[Key]) -> Result<(), Problem> {
        for key in keys {
            self.caller
                .authorize_in(Scope::Read, &self.database, Target::Key(key))?;
        }
        Ok(())
    }

    fn nothing(&self, values: Values) -> Found {
        Found {
            entries: Vec::new(),
            values,
            bytes: 0,
            memory: self.caller.charge(Resource::Bytes),
        }
    }
}

/// A position from which a listing soon reaches the keys that start with `path`; `None` for the beginning.
pub(crate) fn just_before(path: &str) -> Option<After> {
    path.char_indices().rev().find_map(|(at, last)| {
        let lower = char::from_u32(u32::from(last).checked_sub(1)?)?;
        let text = format!("{}{lower}{}", path.get(..at)?, char::MAX);
        Key::from_normal(text.as_bytes()).ok().map(After::Key)
    })
}
