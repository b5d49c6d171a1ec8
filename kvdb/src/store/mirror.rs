//! The staged records of a mirror, which is a catch-up by range-based set reconciliation.
//!
//! A record's key is the staged header's key, a zero byte, and the mirror's own key. It therefore sorts before the snapshot chunks, in a
//! range that earlier releases never read, and is deleted together with the chunks.

use bytes::Bytes;
use crdt::{DatabaseId, Durability};
use kvdb_proto::format::layout::{self, Family, Malformed, Writer};
use rocksdb::WriteBatch;

use super::{RocksStore, StoreError};

const PREFIX_BYTES: usize = 6;

pub(super) fn key<'a>(writer: &'a mut Writer, number: u32, key: &[u8]) -> &'a [u8] {
    writer.staging_head_key(number).put(&[0]).put(key).bytes()
}

pub(super) fn read(key: &[u8], record: &[u8]) -> Result<(Bytes, Bytes), Malformed> {
    let key = Bytes::copy_from_slice(key.get(PREFIX_BYTES..).unwrap_or_default());
    Ok((key, layout::read_staging_head(record)?))
}

impl RocksStore {
    pub(super) fn write_records(
        &self,
        database: &DatabaseId,
        records: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let number = self.numbers(database)?.number;
        let family = inner.family(Family::Staging);
        let mut batch = WriteBatch::default();
        let [at, bytes] = &mut *self.0.buffers.lock();
        for (position, record) in records {
            let at = key(at, number, position);
            match record {
                Some(record) => batch.put_cf(family, at, bytes.staging_head(record).bytes()),
                None => batch.delete_cf(family, at),
            }
        }
        (self.0.departures).record_batch(|it| (it == database).then_some(true), &batch);
        inner.write(batch, Durability::Buffered)
    }
}
