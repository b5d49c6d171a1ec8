//! The application's unreplicated records, kept in the catalogue.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvdb_proto::format::catalog::{LOCAL_RECORD, local_record_key, read_local_record};
use kvdb_proto::format::layout::{Family, Writer};
use rocksdb::WriteBatch;

use super::RocksStore;
use super::error::StoreError;

impl RocksStore {
    pub(crate) fn local_records(&self) -> Result<BTreeMap<String, Bytes>, StoreError> {
        super::catalog::tagged(&self.0.inner, LOCAL_RECORD, read_local_record).collect()
    }

    pub(crate) fn put_local_record(
        &self,
        name: &str,
        value: &[u8],
        removed: &[String],
    ) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let mut batch = WriteBatch::default();
        for name in removed {
            batch.delete_cf(inner.family(Family::Catalog), local_record_key(name));
        }
        let mut record = Writer::default();
        record.version().put(value);
        batch.put_cf(
            inner.family(Family::Catalog),
            local_record_key(name),
            record.bytes(),
        );
        inner.write_synced(batch)
    }

    pub(crate) fn remove_local_record(&self, name: &str) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let mut batch = WriteBatch::default();
        batch.delete_cf(inner.family(Family::Catalog), local_record_key(name));
        inner.write_synced(batch)
    }
}
