//! Applies the events of a watch to a [`LocalMap`], without I/O.

use std::sync::{Arc, PoisonError, RwLock, Weak};

use crdt::Key;

use super::{Contents, LocalMap, Values};
use crate::{ClientError, ReadOptions, WatchEvent};

/// Interruptions after which the first listing fails. Later outages have no limit.
const MAX_FIRST_INTERRUPTIONS: u32 = 3;

pub(crate) struct Feed {
    map: Weak<RwLock<Contents>>,
    /// Readers see a listing only once it is complete.
    listing: Option<Values>,
    /// `None` once the first listing is complete.
    interruptions: Option<u32>,
}

impl Feed {
    pub(crate) fn new() -> (Self, LocalMap) {
        let contents = Arc::new(RwLock::new(Ok(Values::new())));
        let feed = Self {
            map: Arc::downgrade(&contents),
            listing: Some(Values::new()),
            interruptions: Some(0),
        };
        (feed, LocalMap(contents))
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.interruptions.is_none()
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.map.strong_count() > 0
    }

    /// Returns the read of a value that was too large for its event. Pass the result to [`Self::set`].
    pub(crate) fn apply(
        &mut self,
        event: &WatchEvent,
    ) -> Result<Option<(Key, ReadOptions)>, ClientError> {
        match event {
            WatchEvent::BrokeOff { cause, .. } => {
                self.interruptions = self.interruptions.map(|count| count + 1);
                if self.interruptions == Some(MAX_FIRST_INTERRUPTIONS) {
                    return Err(ClientError::retry(cause));
                }
            }
            WatchEvent::Reset { .. } => self.listing = Some(Values::new()),
            WatchEvent::Event { kind, .. } if kind == "listed" => {
                self.interruptions = None;
                if let Some(values) = self.listing.take() {
                    self.publish(|contents| *contents = Ok(values));
                }
            }
            WatchEvent::Event { kind, .. } => {
                let Some(record) = event.record() else {
                    return Ok(None);
                };
                let key = Key::parse(record.key.as_deref().unwrap_or_default());
                let key = key.map_err(|error| ClientError::invalid(true, error))?;
                let read = ReadOptions {
                    at: record.dot.as_ref().and_then(|dot| dot.parse().ok()),
                    ..ReadOptions::default()
                };
                match record.entry() {
                    None if kind == "put" => return Ok(Some((key, read))),
                    entry => self.set(key, entry.map(|entry| entry.value)),
                }
            }
        }
        Ok(None)
    }

    pub(crate) fn set(&mut self, key: Key, value: Option<Vec<u8>>) {
        let set = |values: &mut Values| match value {
            Some(value) => drop(values.insert(key, value)),
            None => drop(values.remove(&key)),
        };
        match &mut self.listing {
            Some(values) => set(values),
            None => self.publish(|contents| {
                if let Ok(values) = contents {
                    set(values);
                }
            }),
        }
    }

    /// Returns whether to continue with a new watch, which lists again.
    pub(crate) fn recovers_from(&mut self, error: ClientError) -> bool {
        self.listing = Some(Values::new());
        let retry = error.retry;
        if !retry {
            self.publish(|contents| *contents = Err(error));
        }
        retry
    }

    fn publish(&self, change: impl FnOnce(&mut Contents)) {
        if let Some(map) = self.map.upgrade() {
            change(&mut map.write().unwrap_or_else(PoisonError::into_inner));
        }
    }
}

impl Drop for Feed {
    /// A map can outlive the runtime that fed it.
    fn drop(&mut self) {
        self.publish(|contents| {
            if contents.is_ok() {
                *contents = Err(ClientError::bad_input("the map's watch has stopped"));
            }
        });
    }
}
