//! Reads the local registry: a full scan at startup, then incremental changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::{Key, Prefix};
use kvdb::{Database, Follower, ReadError, WatchChange, WatchError};

use super::store::list_all;

/// A key with its current value; `None` if the key is deleted.
type Record = (Key, Option<Bytes>);

/// Tracks the entries that were last reported.
#[derive(Debug)]
pub(super) struct RegistryReader {
    registry: Database,
    /// `None` at first and after a failure, which causes a full scan.
    follower: Option<Follower>,
    reported: BTreeMap<Key, Bytes>,
}

enum Found {
    All(BTreeMap<Key, Bytes>),
    Changes(Vec<Record>),
}

impl RegistryReader {
    pub(super) fn new(registry: Database) -> Self {
        Self {
            registry,
            follower: None,
            reported: BTreeMap::new(),
        }
    }

    /// The merged entries that changed since the last call.
    ///
    /// # Errors
    /// When the registry cannot be read. The next call returns the missed changes.
    pub(super) async fn changes(&mut self) -> Result<Vec<Record>, WatchError> {
        if self
            .follower
            .as_mut()
            .is_some_and(|follower| !follower.has_changes())
        {
            return Ok(Vec::new());
        }
        let registry = self.registry.clone();
        let follower = self.follower.take();
        let look = kvdb::task::spawn_blocking(move || read_changes(&registry, follower)).await;
        let (follower, found) = look.map_err(|error| ReadError::Store {
            cause: error.to_string(),
        })??;
        self.follower = Some(follower);
        let mut changes: Vec<Record> = match found {
            Found::Changes(changes) => changes,
            Found::All(all) => {
                let gone = self.reported.keys().filter(|key| !all.contains_key(*key));
                let mut changes: Vec<Record> = gone.map(|key| (key.clone(), None)).collect();
                changes.extend(all.into_iter().map(|(key, value)| (key, Some(value))));
                changes
            }
        };
        changes.retain(|(key, value)| self.report(key, value.as_ref()));
        Ok(changes)
    }

    /// Records a value; returns whether it changed.
    fn report(&mut self, key: &Key, value: Option<&Bytes>) -> bool {
        if self.reported.get(key) == value {
            return false;
        }
        match value {
            Some(value) => drop(self.reported.insert(key.clone(), value.clone())),
            None => drop(self.reported.remove(key)),
        }
        true
    }
}

fn read_changes(
    registry: &Database,
    follower: Option<Follower>,
) -> Result<(Follower, Found), WatchError> {
    if let Some(mut follower) = follower {
        let changes: Option<Vec<Record>> = follower.changes()?.into_iter().map(record).collect();
        if let Some(changes) = changes {
            return Ok((follower, Found::Changes(changes)));
        }
    }
    // Follow before scanning, so that no change is missed.
    let follower = registry.follow(Prefix::root())?;
    Ok((follower, Found::All(list_all(registry)?)))
}

/// `None` if a full scan is needed.
fn record(change: WatchChange) -> Option<Record> {
    match change {
        // A value too large for an event is too large for a record, and is rejected as invalid.
        WatchChange::Put(put) => Some((put.key, Some(put.value.unwrap_or_default()))),
        WatchChange::Deleted(key) => Some((key, None)),
        WatchChange::Listed | WatchChange::Reset => None,
    }
}
