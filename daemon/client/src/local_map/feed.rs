//! Applies the events of a watch to a [`LocalMap`], without I/O.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};

use crdt::Key;
use crdt::limits::MAX_BLOCK_OPS;

use super::{Contents, LocalMap, Values};
use crate::records::Record;
use crate::{ClientError, ReadOptions, Value, WatchEvent};

/// Interruptions after which the first listing fails. Later outages have no limit.
const MAX_FIRST_INTERRUPTIONS: u32 = 3;
/// A map lists again once this many events more than it has keys have arrived without the end of a batch. That happens while writes
/// outpace the watch, and a listing is then the quicker way to a whole state.
const MAX_UNAPPLIED_EVENTS: usize = 2 * MAX_BLOCK_OPS;
/// The event that a [`Miss`] waits for may never come, as when an older sibling wins again.
const REFETCH_DELAY: Duration = Duration::from_secs(1);

/// What the events since the last end of a batch say about a key.
enum Pending {
    Value(Vec<u8>),
    Deleted,
}

/// A value that was too large for its event.
struct Large {
    dot: String,
    time_ms: u64,
}

/// A fetch that was ahead of the watch. Until the watch catches up, further fetches would miss too.
struct Miss {
    key: Key,
    found: Option<Value>,
    /// The watch has passed the fetch once it reports a value of the key with a later time.
    time_ms: u64,
    refetch_at: Instant,
}

/// A stamp is Unix time in milliseconds, a period, and a counter.
fn stamp_ms(stamp: &str) -> u64 {
    stamp
        .split_once('.')
        .and_then(|(time, _)| time.parse().ok())
        .unwrap_or(0)
}

/// Whether a key is a file's head, `KEY/kvdb-file-ID`, or one of the chunks below that.
fn is_part_of_file(key: &str) -> bool {
    let is_hex = |text: &str, len| {
        text.len() == len
            && text
                .bytes()
                .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_chunk = |(index, checksum): (&str, &str)| {
        index.len() == 8 && index.bytes().all(|it| it.is_ascii_digit()) && is_hex(checksum, 32)
    };
    match key.split_once("/kvdb-file-") {
        None | Some(("", _)) => false,
        Some((_, rest)) => match rest.split_once('/') {
            Some((id, chunk)) => is_hex(id, 32) && chunk.split_once('-').is_some_and(is_chunk),
            None => is_hex(rest, 32),
        },
    }
}

/// Whether the pending events replace the map's contents or change them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Listing,
    /// The listing has ended, but one of its large values is outdated.
    Listed,
    Changes,
}

pub(crate) struct Feed {
    map: Weak<RwLock<Contents>>,
    phase: Phase,
    /// Readers see these only together, at the end of a batch.
    pending: BTreeMap<Key, Pending>,
    /// The pending values that have yet to be fetched.
    large: BTreeMap<Key, Large>,
    /// Its key is in `large`.
    miss: Option<Miss>,
    /// The last event has ended a batch that is not applied yet.
    is_at_end: bool,
    unapplied_events: usize,
    applied_keys: usize,
    /// `None` once the first listing is complete.
    interruptions: Option<u32>,
}

impl Feed {
    pub(crate) fn new() -> (Self, LocalMap) {
        let contents = Arc::new(RwLock::new(Ok(Values::new())));
        let feed = Self {
            map: Arc::downgrade(&contents),
            phase: Phase::Listing,
            pending: BTreeMap::new(),
            large: BTreeMap::new(),
            miss: None,
            is_at_end: false,
            unapplied_events: 0,
            applied_keys: 0,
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

    /// Records an event. Then call [`Self::advance`] until it returns `None`.
    pub(crate) fn receive(&mut self, event: &WatchEvent) -> Result<(), ClientError> {
        match event {
            WatchEvent::BrokeOff { cause, .. } => {
                self.interruptions = self.interruptions.map(|count| count + 1);
                if self.interruptions == Some(MAX_FIRST_INTERRUPTIONS) {
                    return Err(ClientError::retry(cause));
                }
            }
            WatchEvent::Reset { .. } => self.start_over(),
            WatchEvent::Event { kind, .. } if kind == "listed" => {
                self.phase = Phase::Listed;
                self.is_at_end = true;
                self.unapplied_events = 0;
            }
            WatchEvent::Event { kind, data, .. } => {
                let Some(record) = event.record() else {
                    return Ok(());
                };
                let is_kept = !record.key.as_deref().is_some_and(is_part_of_file);
                if is_kept {
                    let time_ms = data["stamp"].as_str().map_or(0, stamp_ms);
                    self.record(kind, record, time_ms)?;
                }
                if self.phase != Phase::Listing {
                    self.is_at_end = event.ends_batch();
                    self.unapplied_events += usize::from(is_kept);
                }
            }
        }
        if self.unapplied_events > self.applied_keys + MAX_UNAPPLIED_EVENTS {
            return Err(ClientError::retry(
                "the keys change faster than the map can follow",
            ));
        }
        Ok(())
    }

    fn record(&mut self, kind: &str, record: Record, time_ms: u64) -> Result<(), ClientError> {
        let key = Key::parse(record.key.as_deref().unwrap_or_default());
        let key = key.map_err(|error| ClientError::invalid(true, error))?;
        let dot = record.dot.clone().unwrap_or_default();
        match record.entry() {
            Some(entry) => self.settle(key, Pending::Value(entry.value)),
            None if kind == "put" => self.record_large(key, Large { dot, time_ms }),
            None => self.settle(key, Pending::Deleted),
        }
        Ok(())
    }

    fn record_large(&mut self, key: Key, large: Large) {
        if let Some(miss) = self.miss.as_mut().filter(|miss| miss.key == key) {
            if let Some(value) = miss.found.take_if(|value| value.dot == large.dot) {
                self.settle(key, Pending::Value(value.bytes));
                return;
            }
            if large.time_ms > miss.time_ms {
                self.miss = None;
            }
        }
        self.large.insert(key, large);
    }

    fn settle(&mut self, key: Key, change: Pending) {
        self.large.remove(&key);
        self.miss.take_if(|miss| miss.key == key);
        self.pending.insert(key, change);
    }

    /// At the end of a batch, returns the read of a large value for [`Self::fetched`], or else applies the batch. After a miss, a read can
    /// become due without an event.
    pub(crate) fn advance(&mut self, now: Instant) -> Option<(Key, ReadOptions)> {
        if !self.is_at_end || self.miss.as_ref().is_some_and(|miss| now < miss.refetch_at) {
            return None;
        }
        if let Some((key, large)) = self.large.first_key_value() {
            let read = ReadOptions {
                at: large.dot.parse().ok(),
                ..ReadOptions::default()
            };
            return Some((key.clone(), read));
        }
        self.apply();
        None
    }

    /// A value with another dot belongs to a later batch, and is kept for its event.
    pub(crate) fn fetched(&mut self, key: Key, mut found: Option<Value>, now: Instant) {
        let Some(large) = self.large.get(&key) else {
            return;
        };
        let refetch_at = now + REFETCH_DELAY;
        if let Some(value) = found.take_if(|value| value.dot == large.dot) {
            self.settle(key, Pending::Value(value.bytes));
        } else if let Some(miss) = self.miss.as_mut().filter(|miss| miss.key == key) {
            // A lagging watch reaches the key's first miss soonest.
            miss.refetch_at = refetch_at;
        } else {
            let found_ms = found.as_ref().map_or(0, |value| stamp_ms(&value.stamp));
            let time_ms = large.time_ms.max(found_ms);
            self.miss = Some(Miss {
                key,
                found,
                time_ms,
                refetch_at,
            });
        }
    }

    fn apply(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        let mut keys = 0;
        self.publish(|contents| {
            let Ok(values) = contents else { return };
            if self.phase == Phase::Listed {
                values.clear();
            }
            for (key, change) in pending {
                match change {
                    Pending::Value(value) => values.insert(key, value),
                    Pending::Deleted => values.remove(&key),
                };
            }
            keys = values.len();
        });
        self.applied_keys = keys;
        self.phase = Phase::Changes;
        self.is_at_end = false;
        self.unapplied_events = 0;
        self.interruptions = None;
    }

    fn start_over(&mut self) {
        self.phase = Phase::Listing;
        self.pending.clear();
        self.large.clear();
        self.miss = None;
        self.is_at_end = false;
        self.unapplied_events = 0;
    }

    /// Returns whether to continue with a new watch, which lists again.
    pub(crate) fn recovers_from(&mut self, error: ClientError) -> bool {
        self.start_over();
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
