//! A transaction's private copy of its keys, which becomes one conditional batch.
//!
//! A condition names a dot, and a touch keeps the dot. To depend on a key's expiry, a transaction therefore first puts a *guard*
//! beside the key. Every touch from a transaction deletes that guard, and so fails the commit of the one that had put it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvdb::{Batch, Dot, Entry, Expiry, Key, Op};

use crate::limits::MAX_KEY_BYTES;

/// Not a valid escape, so no escaped key ends like this.
const GUARD_SUFFIX: &str = "%guard";

/// The keys of the guards that a transaction has put, with their dots.
pub(super) type Guards = BTreeMap<Key, Dot>;

pub(crate) struct Workspace {
    /// In Unix milliseconds.
    pub(crate) now: u64,
    slots: BTreeMap<Key, Slot>,
}

#[derive(Default)]
struct Slot {
    read: Version,
    value: Option<Bytes>,
    expiry: Option<Expiry>,
    /// The value was put or deleted.
    written: bool,
    /// The expiry is no longer the one that was read.
    expiry_set: bool,
    /// A result depends on the expiry that was read.
    expiry_used: bool,
}

#[derive(Default, Clone, Copy)]
enum Version {
    #[default]
    Unread,
    Absent,
    Present(Dot),
}

impl Workspace {
    /// Keys other than these may be read only after they were written.
    pub(crate) fn new<'a>(read: impl IntoIterator<Item = (&'a Key, &'a Option<Entry>)>) -> Self {
        let slot = |entry: Option<&Entry>| Slot {
            read: entry.map_or(Version::Absent, |entry| Version::Present(entry.dot)),
            value: entry.map(|entry| entry.value.clone()),
            expiry: entry.and_then(|entry| entry.expiry),
            ..Slot::default()
        };
        Self {
            now: kvdb::clock::wall_time().0,
            slots: read
                .into_iter()
                .map(|(key, entry)| (key.clone(), slot(entry.as_ref())))
                .collect(),
        }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Bytes> {
        self.slots.get(key)?.value.clone()
    }

    pub(crate) fn expiry(&mut self, key: &Key) -> Option<Expiry> {
        let slot = self.slots.get_mut(key)?;
        slot.expiry_used |= !slot.expiry_set;
        slot.expiry
    }

    /// Puts a value and keeps the expiry.
    pub(crate) fn put(&mut self, key: &Key, value: Bytes) {
        let slot = self.slots.entry(key.clone()).or_default();
        (slot.value, slot.written) = (Some(value), true);
    }

    pub(crate) fn set_expiry(&mut self, key: &Key, expiry: Option<Expiry>) {
        let slot = self.slots.entry(key.clone()).or_default();
        (slot.expiry, slot.expiry_set) = (expiry, true);
    }

    /// Returns the deleted value.
    pub(crate) fn delete(&mut self, key: &Key) -> Option<Bytes> {
        self.set_expiry(key, None);
        let slot = self.slots.get_mut(key)?;
        slot.written = true;
        slot.value.take()
    }

    /// The guards without which the batch could undo or overlook a touch.
    pub(super) fn needed_guards(&self) -> BTreeSet<Key> {
        let needs = |slot: &Slot| {
            matches!(slot.read, Version::Present(_))
                && (slot.expiry_used || (slot.written && !slot.expiry_set))
        };
        self.slots
            .iter()
            .filter(|(_, slot)| needs(slot))
            .map(|(key, _)| guard(key))
            .collect()
    }

    /// The changes, on the condition that nothing that was read has changed. The batch also removes the guards.
    pub(super) fn into_batch(self, guards: &Guards) -> Batch {
        let mut batch = Batch::new();
        for (key, slot) in self.slots {
            let op = match (slot.written, slot.value, slot.expiry) {
                (true, Some(value), Some(expiry)) => Op::put_until(key, value, expiry),
                (true, Some(value), None) => Op::put(key, value),
                (true, None, _) => Op::delete(key),
                // Unlike a put, a touch cannot undo a delete that this node has yet to receive.
                (false, Some(_), expiry) if slot.expiry_set => {
                    let guard = guard(&key);
                    if !guards.contains_key(&guard) {
                        batch = batch.delete(guard);
                    }
                    Op::touch_until(key, expiry)
                }
                // Deletes nothing, and only carries the condition.
                (false, ..) => Op::delete(key).seen([]),
            };
            batch = batch.op(match slot.read {
                Version::Unread => op,
                Version::Absent => op.if_absent(),
                Version::Present(dot) => op.if_match(dot),
            });
        }
        let removals = guards
            .iter()
            .map(|(key, dot)| Op::delete(key.clone()).if_match(*dot));
        removals.fold(batch, Batch::op)
    }
}

pub(super) fn is_guard(key: &Key) -> bool {
    key.as_str().ends_with(GUARD_SUFFIX)
}

/// Keys that are too long for the suffix share a guard.
fn guard(key: &Key) -> Key {
    let mut text = key.as_str().to_owned();
    while text.len() + GUARD_SUFFIX.len() > MAX_KEY_BYTES {
        text.pop();
    }
    #[expect(
        clippy::expect_used,
        reason = "the start of a key and the suffix are valid"
    )]
    Key::parse(&(text + GUARD_SUFFIX)).expect("a valid key")
}
