//! Remembers up to when a database's trash may lack losses, so that an undo can say that it may be incomplete.
//!
//! The batch that removes an entry, leaves a loss unrecorded or skips blocks also writes that time.

use crdt::WallTime;
use kvdb_proto::format::layout::{Family, Writer};
use kvdb_proto::internal::trash::{decode_gap, gap_key};
use rocksdb::WriteBatch;

use crate::clock::wall_time;
use crate::store::rocks::Inner;

/// `None` if the trash is complete. An unreadable record counts as a gap up to now.
pub(super) fn end(inner: &Inner, number: u32) -> Option<WallTime> {
    let stored = inner.get(Family::Catalog, &gap_key(number), decode_gap);
    stored.unwrap_or_else(|_| Some(wall_time()))
}

pub(in crate::store) fn extend(inner: &Inner, batch: &mut WriteBatch, number: u32, to: WallTime) {
    let time = end(inner, number).map_or(to, |stored| stored.max(to));
    let family = inner.family(Family::Catalog);
    let mut record = Writer::default();
    batch.put_cf(
        family,
        gap_key(number),
        record.version().u64(time.0).bytes(),
    );
}
