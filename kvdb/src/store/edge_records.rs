//! An edge replica's [`Records`], kept in the catalogue.

use std::ops::Range;

use bytes::Bytes;
use kvdb_proto::format::catalog::EDGE_RECORD;
use kvdb_proto::format::layout::{Family, Reader, Writer};
use kvdb_proto::internal::{RebaseError, RecordBatch, RecordScan, Records};
use rocksdb::WriteBatch;

use super::reclaim::Rewrite;
use super::{RocksStore, StoreError};

fn range(prefix: &[u8]) -> Range<Vec<u8>> {
    let start = [&[EDGE_RECORD], prefix].concat();
    let mut end = start.clone();
    while end.pop_if(|it| *it == u8::MAX).is_some() {}
    end.last_mut().into_iter().for_each(|it| *it += 1);
    start..end
}

impl RocksStore {
    /// Removes deleted records from the files, since they may hold purged values.
    pub(crate) fn erase_edge_records(&self) -> Result<(), StoreError> {
        self.0.flush()?;
        self.rewrite(Family::Catalog, range(&[]), Rewrite::EveryTable)
    }
}

/// Keeps the methods of [`Records`] apart from those of [`crdt::Store`].
pub(crate) struct EdgeRecords {
    pub(crate) store: RocksStore,
}

impl Records for EdgeRecords {
    fn scan(&self, prefix: Vec<u8>) -> RecordScan<'_> {
        self.scan_from(prefix.clone(), prefix)
    }

    fn scan_from(&self, prefix: Vec<u8>, start: Vec<u8>) -> RecordScan<'_> {
        let decode = |key: &[u8], record: &[u8]| {
            let value = Bytes::copy_from_slice(Reader::record(record)?.rest());
            Ok((key.get(1..).unwrap_or_default().to_vec(), value))
        };
        let records = self.store.0.inner.scan(
            Family::Catalog,
            range(&start).start..range(&prefix).end,
            decode,
        );
        Box::new(records.map(|it| Ok(it?)))
    }

    fn commit(&self, RecordBatch { cleared, puts }: RecordBatch) -> Result<(), RebaseError> {
        let inner = &self.store.0.inner;
        let mut batch = WriteBatch::default();
        for prefix in cleared {
            let Range { start, end } = range(&prefix);
            // Use a point delete for a single record, because range tombstones slow every read of the catalogue.
            let found: Vec<_> = self.scan(prefix).take(2).collect();
            match found.as_slice() {
                [] => {}
                [Ok((only, _))] => {
                    batch.delete_cf(inner.family(Family::Catalog), range(only).start);
                }
                _ => batch.delete_range_cf(inner.family(Family::Catalog), start, end),
            }
        }
        for (key, value) in puts {
            let mut record = Writer::default();
            record.version().put(&value);
            batch.put_cf(
                inner.family(Family::Catalog),
                range(&key).start,
                record.bytes(),
            );
        }
        Ok(inner.write_synced(batch)?)
    }
}
