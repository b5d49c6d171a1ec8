//! Which entries a trash evicts.

use crdt::{Key, WallTime};

use super::{LossKind, TrashedValue};

/// How long an entry is kept.
pub const MAX_AGE_MS: u64 = 30 * 24 * 3_600_000;
/// The trash takes at most the disk's size divided by this.
pub const DISK_SHARE: u64 = 20;
/// The limit of [`Queue::Overwritten`] on one disk.
pub const MAX_OVERWRITTEN_BYTES: u64 = 256 << 20;
/// A value that lived for less is evicted early.
const SHORT_LIFE_MS: u64 = 3_600_000;
/// The size of an entry's two records, without the key and the value.
const ENTRY_BYTES: u64 = 160;

/// The entries of a queue are evicted before those of the next. Within a queue, the database with the most bytes loses its oldest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Values that were overwritten within an hour, as those of a hot key are.
    Overwritten = 0,
    /// The other values that lived under an hour.
    ShortLived = 1,
    /// All others.
    LongLived = 2,
}

impl Queue {
    /// In the order of eviction.
    pub const ALL: [Self; 3] = [Self::Overwritten, Self::ShortLived, Self::LongLived];

    pub(super) fn of(kind: LossKind, lived_ms: u64) -> Self {
        match kind {
            _ if lived_ms >= SHORT_LIFE_MS => Self::LongLived,
            LossKind::Replaced => Self::Overwritten,
            LossKind::Deleted | LossKind::Expiring => Self::ShortLived,
        }
    }
}

impl TrashedValue {
    /// The bytes that the entry counts against the limits.
    pub fn cost(&self) -> u64 {
        cost(&self.key, self.len)
    }
}

fn cost(key: &Key, len: u32) -> u64 {
    ENTRY_BYTES + 2 * key.as_bytes().len() as u64 + u64::from(len)
}

/// The size of one queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueTotals {
    /// The number of entries.
    pub entries: u64,
    /// The sum of their [costs](TrashedValue::cost).
    pub bytes: u64,
    /// No entry was lost earlier. A scan starts here, and so skips the tombstones of evicted entries.
    pub since_ms: u64,
}

/// The size of the trash of one database, or of several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrashTotals {
    overwritten: QueueTotals,
    short_lived: QueueTotals,
    long_lived: QueueTotals,
}

impl TrashTotals {
    /// One queue's part.
    pub fn of(&self, queue: Queue) -> QueueTotals {
        match queue {
            Queue::Overwritten => self.overwritten,
            Queue::ShortLived => self.short_lived,
            Queue::LongLived => self.long_lived,
        }
    }

    pub(super) fn of_mut(&mut self, queue: Queue) -> &mut QueueTotals {
        match queue {
            Queue::Overwritten => &mut self.overwritten,
            Queue::ShortLived => &mut self.short_lived,
            Queue::LongLived => &mut self.long_lived,
        }
    }

    /// The number of entries.
    pub fn entries(&self) -> u64 {
        Queue::ALL.map(|it| self.of(it).entries).iter().sum()
    }

    /// The sum of their costs.
    pub fn bytes(&self) -> u64 {
        Queue::ALL.map(|it| self.of(it).bytes).iter().sum()
    }

    /// Counts a new entry.
    pub fn add(&mut self, lost: &TrashedValue) {
        let queue = self.of_mut(lost.queue);
        if queue.entries == 0 || lost.lost_at.0 < queue.since_ms {
            queue.since_ms = lost.lost_at.0;
        }
        queue.entries += 1;
        queue.bytes += lost.cost();
    }

    /// Counts a value that is about to be lost, after it has lived this long.
    pub fn expect(&mut self, key: &Key, len: u32, kind: LossKind, lived_ms: u64) {
        let queue = self.of_mut(Queue::of(kind, lived_ms));
        queue.entries += 1;
        queue.bytes += cost(key, len);
    }

    /// Reverses [`Self::add`].
    pub fn remove(&mut self, lost: &TrashedValue) {
        let queue = self.of_mut(lost.queue);
        queue.entries = queue.entries.saturating_sub(1);
        queue.bytes = queue.bytes.saturating_sub(lost.cost());
        if queue.entries == 0 {
            *queue = QueueTotals::default();
        }
    }

    /// Records that a queue has no entry before this time.
    pub fn starts_at(&mut self, queue: Queue, time: WallTime) {
        let queue = self.of_mut(queue);
        if queue.entries > 0 {
            queue.since_ms = time.0;
        }
    }

    /// Adds the sizes of another database's trash.
    pub fn include(&mut self, other: &Self) {
        for queue in Queue::ALL {
            self.of_mut(queue).entries += other.of(queue).entries;
            self.of_mut(queue).bytes += other.of(queue).bytes;
        }
    }

    /// The bytes that a queue must lose, in the trash of one disk with this limit. The earlier queues must have been trimmed.
    pub fn excess(&self, queue: Queue, limit: u64) -> u64 {
        let own = match queue {
            Queue::Overwritten => self.overwritten.bytes.saturating_sub(MAX_OVERWRITTEN_BYTES),
            Queue::ShortLived | Queue::LongLived => 0,
        };
        own.max(self.bytes().saturating_sub(limit))
    }

    /// The bytes of deleted values that a trash with this limit is sure to keep, however briefly they have lived.
    pub fn available(&self, limit: u64) -> u64 {
        limit.saturating_sub(self.long_lived.bytes)
    }
}
