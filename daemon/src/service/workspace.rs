//! A transaction's private copy of its keys, which becomes one conditional batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::WallTime;
use kvdb::internal::Offset;
use kvdb::{Batch, Dot, Entry, Expiry, Key, Op};

pub(crate) struct Workspace {
    now: WallTime,
    /// Converts the absolute times that clients give and see.
    pub(crate) offset: Offset,
    /// A result depends on the time.
    pub(crate) time_used: bool,
    /// The size of all values that were put.
    pub(crate) bytes_put: usize,
    slots: BTreeMap<Key, Slot>,
}

/// The state of some keys.
pub(crate) struct Savepoint(Vec<(Key, Option<Slot>)>);

#[derive(Default, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Slot {
    read: Option<Version>,
    /// It has had a value.
    existed: bool,
    value: Option<Bytes>,
    expiry: Option<Expiry>,
    /// The value was put or deleted.
    written: bool,
    /// The expiry is no longer the one that was read.
    expiry_set: bool,
    /// A result depends on the expiry that was read.
    expiry_used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    Absent,
    Present(Dot, Option<Expiry>),
}

impl Version {
    pub(crate) fn of(entry: Option<&Entry>) -> Self {
        entry.map_or(Self::Absent, |entry| Self::Present(entry.dot, entry.expiry))
    }
}

impl Workspace {
    /// Keys other than these may only be put.
    pub(crate) fn new<'a>(
        read: impl IntoIterator<Item = (&'a Key, &'a Option<Entry>)>,
        now: WallTime,
        offset: Offset,
    ) -> Self {
        let slot = |entry: Option<&Entry>| Slot {
            read: Some(Version::of(entry)),
            existed: entry.is_some(),
            value: entry.map(|entry| entry.value.clone()),
            expiry: entry.and_then(|entry| entry.expiry),
            ..Slot::default()
        };
        Self {
            now,
            offset,
            time_used: false,
            bytes_put: 0,
            slots: read
                .into_iter()
                .map(|(key, entry)| (key.clone(), slot(entry.as_ref())))
                .collect(),
        }
    }

    /// In milliseconds, by the fleet's time.
    pub(crate) fn now(&mut self) -> u64 {
        self.time_used = true;
        self.now.0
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
        self.bytes_put += value.len();
        slot.value = Some(value);
        slot.written = true;
        slot.existed = true;
    }

    pub(crate) fn set_expiry(&mut self, key: &Key, expiry: Option<Expiry>) {
        let slot = self.slots.entry(key.clone()).or_default();
        slot.expiry = expiry;
        slot.expiry_set = true;
    }

    /// Returns the deleted value.
    pub(crate) fn delete(&mut self, key: &Key) -> Option<Bytes> {
        self.set_expiry(key, None);
        let slot = self.slots.get_mut(key)?;
        slot.written = true;
        slot.value.take()
    }

    /// Whether the key was read with this version, and has not changed since.
    pub(crate) fn has_version(&mut self, key: &Key, version: Version) -> bool {
        self.expiry(key);
        let slot = self.slots.get(key);
        slot.is_some_and(|slot| {
            slot.read == Some(version) && !(slot.existed && (slot.written || slot.expiry_set))
        })
    }

    pub(crate) fn save<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Savepoint {
        Savepoint(
            keys.map(|key| (key.clone(), self.slots.get(key).cloned()))
                .collect(),
        )
    }

    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        for (key, slot) in savepoint.0 {
            match slot {
                Some(slot) => self.slots.insert(key, slot),
                None => self.slots.remove(&key),
            };
        }
    }

    /// Whether the batch changes a key, and so gets a dot, if its conditions hold.
    pub(crate) fn has_effect(&self) -> bool {
        let mut changed = self
            .slots
            .values()
            .filter(|slot| slot.written || slot.expiry_set);
        changed.any(|slot| slot.value.is_some() || matches!(slot.read, Some(Version::Present(..))))
    }

    /// The changes, on the condition that nothing that was read has changed.
    pub(super) fn into_batch(self) -> Batch {
        let mut batch = Batch::new();
        for (key, slot) in self.slots {
            let keeps_expiry = !slot.expiry_set && matches!(slot.read, Some(Version::Present(..)));
            let op = match (slot.written, slot.value, slot.expiry) {
                (true, Some(value), _) if keeps_expiry => Op::put_keeping_expiry(key, value),
                (true, Some(value), Some(expiry)) => Op::put_until(key, value, expiry),
                (true, Some(value), None) => Op::put(key, value),
                (true, None, _) => Op::delete(key),
                // Unlike a put, a touch cannot undo a delete that this node has yet to receive.
                (false, Some(_), expiry) if slot.expiry_set => Op::touch_until(key, expiry),
                // Deletes nothing, and only carries the condition.
                (false, ..) => Op::delete(key).seen([]),
            };
            batch = batch.op(match slot.read {
                None => op,
                Some(Version::Absent) => op.if_absent(),
                Some(Version::Present(dot, expiry)) if slot.expiry_used => {
                    op.if_match(dot).if_expiry(expiry)
                }
                Some(Version::Present(dot, _)) => op.if_match(dot),
            });
        }
        batch
    }
}
