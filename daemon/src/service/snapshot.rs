//! Reads of several keys: one after the other, or as of one moment.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kvdb::{After, Entry, Key, ListItem, ListOptions, Prefix};

use super::budget::{Charge, Resource};
use super::grant::Target;
use super::read::{Read, Values};
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// Most bytes of values in one result.
const MAX_BYTES: usize = 32 << 20;
/// Reads of all keys before a snapshot is taken from a listing instead.
const MAX_COLLECTS: usize = 5;

/// An entry for each key, and the memory that they take.
pub(crate) struct Found {
    pub(crate) entries: Vec<Option<Entry>>,
    values: Values,
    bytes: usize,
    memory: Charge,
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

    fn versions(&self) -> Vec<impl PartialEq + use<>> {
        let version = |entry: &Option<Entry>| entry.as_ref().map(|it| (it.dot, it.expiry));
        self.entries.iter().map(version).collect()
    }
}

impl Read<'_> {
    /// Reads the keys in the given order.
    pub(crate) async fn each(&self, keys: &[Key], values: Values) -> Result<Found, Problem> {
        let mut found = self.nothing(values);
        for key in keys {
            self.caller
                .authorize_in(Scope::Read, &self.database, Target::Key(key))?;
        }
        while let Some(rest @ [_, ..]) = keys.get(found.entries.len()..) {
            let (service, reader) = self.open_for(Target::NoKeys).await?;
            let _slot = self.forwarding_slot(service).await?;
            let read = self.served(service, reader.get_many(rest).await);
            found
                .add(read.map_err(|failure| *failure.problem)?.value)
                .await?;
        }
        Ok(found)
    }

    /// Reads the keys, in ascending order, as they all were at one moment. Two equal reads in a row are such a snapshot, because
    /// a dot never returns.
    pub(crate) async fn snapshot(
        &self,
        keys: &BTreeSet<Key>,
        values: Values,
    ) -> Result<Found, Problem> {
        let sorted: Vec<_> = keys.iter().cloned().collect();
        let mut previous = None;
        for _ in 0..MAX_COLLECTS {
            let found = self.each(&sorted, values).await?;
            let versions = Some(found.versions());
            if keys.len() <= 1 || versions == previous {
                return Ok(found);
            }
            previous = versions;
        }
        Box::pin(self.pick_from_listing(&sorted, values)).await
    }

    /// A listing is a snapshot however busy the keys are, but also reads the keys between them.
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
        let (service, reader) = self.open_for(Target::Prefix(&prefix)).await?;
        let _slot = self.caller.slot(Resource::Listings).await?;
        let listing = reader
            .list(ListOptions::new(prefix).after(just_before(first.as_str())))
            .await;
        let mut items = self
            .served(service, listing)
            .map_err(|failure| *failure.problem)?
            .value;
        let mut next = items.try_next().await?;
        for key in sorted {
            while matches!(&next, Some(ListItem::Entry(entry)) if entry.key < *key) {
                next = items.try_next().await?;
            }
            let entry = match &next {
                Some(ListItem::Entry(entry)) if entry.key == *key => Some(entry.clone()),
                _ => None,
            };
            found.add([entry]).await?;
        }
        Ok(found)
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
