//! Remembers up to when the trash is incomplete, so that an undo can say that it may have missed values.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crdt::WallTime;
use kvdb_proto::format::layout::{Family, Writer};
use kvdb_proto::internal::trash::{TRASH_GAP, decode_gap};
use rocksdb::WriteBatch;

use crate::store::rocks::Inner;

/// The time of the latest loss that a store's trash has evicted, or may not have recorded. Both fields are 0 if there is none.
#[derive(Debug, Default)]
pub(super) struct Gap {
    latest_ms: AtomicU64,
    saved_ms: AtomicU64,
}

impl Gap {
    /// A corrupt record must not keep the store from opening, and counts as a gap up to `now`.
    pub(super) fn load(inner: &Inner, now: WallTime) -> Self {
        let stored = inner.get(Family::Catalog, &TRASH_GAP, decode_gap);
        let time = stored.unwrap_or(Some(now)).map_or(0, |time| time.0);
        Self {
            latest_ms: time.into(),
            saved_ms: time.into(),
        }
    }

    pub(super) fn latest(&self) -> Option<WallTime> {
        let time = self.latest_ms.load(Relaxed);
        (time > 0).then_some(WallTime(time))
    }

    pub(super) fn extend_to(&self, time: WallTime) {
        self.latest_ms.fetch_max(time.0, Relaxed);
    }

    /// Adds the record to a batch, if it has changed.
    pub(super) fn save(&self, inner: &Inner, batch: &mut WriteBatch) {
        let time = self.latest_ms.load(Relaxed);
        if self.saved_ms.swap(time, Relaxed) != time {
            let family = inner.family(Family::Catalog);
            let mut record = Writer::default();
            batch.put_cf(family, TRASH_GAP, record.version().u64(time).bytes());
        }
    }
}
