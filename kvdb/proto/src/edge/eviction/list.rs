//! The list of evicted values that other nodes may still have. An entry's key is `original ‖ hash`, where `original` is the dot that the
//! value had before any rebase. The entry holds the value's touch, if any.

use std::collections::BTreeSet;

use crdt::codec::cbor::{Reader, Writer};
use crdt::internal::{Omitted, greatest, key_hash};
use crdt::{DatabaseId, Dot, Expiry, Key, ReplicaId, Touch};
use sha2::{Digest as _, Sha256};

use crate::edge::rebase::RebaseError;
use crate::edge::records::{CopyRecord, List, Records, Update};
use crate::purge::Selection;

fn dot_bytes(dot: Dot) -> Vec<u8> {
    [&dot.replica.0[..], &dot.seq.to_be_bytes()].concat()
}

/// Identifies a value without storing its key on disk.
pub(in crate::edge) fn value_hash(key_hash: [u8; 8], original: Dot) -> [u8; 8] {
    let hash = Sha256::new_with_prefix(dot_bytes(original)).chain_update(key_hash);
    hash.finalize().first_chunk().copied().unwrap_or_default()
}

fn suffix(key: &Key, original: Dot) -> Vec<u8> {
    [
        &dot_bytes(original)[..],
        &value_hash(key_hash(key), original),
    ]
    .concat()
}

impl Update<'_> {
    pub(super) fn list_evicted(&mut self, key: &Key, original: Dot, touch: Option<Touch>) {
        let mut out = Writer::default();
        if let Some(Touch { generation, expiry }) = touch {
            out.uint(generation).uint(expiry.map_or(0, Expiry::unix_ms));
        }
        self.put_last(List::Evicted, &suffix(key, original), out.into_bytes());
        self.put_last(List::EvictedKeys, &key_hash(key), bytes::Bytes::new());
    }
}

/// Whether other nodes may keep a selected value that this copy has evicted or omits. The lists hold only hashes of keys, so any listed
/// value counts as a match for a prefix.
///
/// # Errors
/// The records cannot be read.
pub fn may_lack_selected(
    records: &dyn Records,
    database: DatabaseId,
    selection: &Selection,
) -> Result<bool, RebaseError> {
    let list = EvictedList::open(records, database)?;
    for entry in list.iter().flat_map(EvictedList::entries) {
        let (original, hash) = entry?;
        match selection {
            Selection::Key(key) if value_hash(key_hash(key), original) != hash => {}
            _ => return Ok(true),
        }
    }
    Ok(false)
}

/// What remains of an evicted value.
pub(in crate::edge) struct Evicted {
    pub(in crate::edge) touch: Option<Touch>,
}

/// Reads one copy's list, together with the values that the copy omits.
pub(in crate::edge) struct EvictedList<'a> {
    records: &'a dyn Records,
    database: DatabaseId,
    omitted: Omitted,
    pub(in crate::edge) omitted_originals: BTreeSet<Dot>,
}

impl<'a> EvictedList<'a> {
    /// `None` unless the copy is evicted or omits values.
    pub(in crate::edge) fn open(
        records: &'a dyn Records,
        database: DatabaseId,
    ) -> Result<Option<Self>, RebaseError> {
        let record = CopyRecord::find(records, &database)?.filter(CopyRecord::lacks_values);
        Ok(record
            .map(|it| it.omissions.unwrap_or_default().values)
            .map(|omitted| Self {
                records,
                database,
                omitted_originals: omitted.values().map(|it| it.id.original).collect(),
                omitted,
            }))
    }

    pub(in crate::edge) fn get(
        &self,
        key: &Key,
        original: Dot,
    ) -> Result<Option<Evicted>, RebaseError> {
        let mut found = self
            .records
            .scan(List::Evicted.key(&self.database, &suffix(key, original)));
        let omitted = self.omitted.get(key, original);
        let Some((_, bytes)) = found.next().transpose()? else {
            return Ok(omitted.map(|it| Evicted { touch: it.touch }));
        };
        let mut input = Reader::new(bytes);
        let mut touch = None;
        if input.left() > 0 {
            touch = Some(Touch {
                generation: input.uint("a generation")?,
                expiry: Expiry::at_unix_ms(input.uint("an expiry")?),
            });
        }
        let touch = greatest(touch.into_iter().chain(omitted.and_then(|it| it.touch)));
        Ok(Some(Evicted { touch }))
    }

    /// Whether the list has any value of this key.
    pub(in crate::edge) fn has_key(&self, key: &Key) -> Result<bool, RebaseError> {
        let name = List::EvictedKeys.key(&self.database, &key_hash(key));
        Ok(self.records.scan(name).next().transpose()?.is_some() || self.omitted.has_key(key))
    }

    /// Whether the list has any value of this original block.
    pub(in crate::edge) fn has_part_of(&self, original: Dot) -> Result<bool, RebaseError> {
        let mut found = self
            .records
            .scan(List::Evicted.key(&self.database, &dot_bytes(original)));
        Ok(found.next().transpose()?.is_some() || self.omitted_originals.contains(&original))
    }

    /// Each value's original and [`value_hash`].
    pub(in crate::edge) fn entries(
        &self,
    ) -> impl Iterator<Item = Result<(Dot, [u8; 8]), RebaseError>> {
        let decode = |key: &[u8]| {
            let (rest, hash) = key.split_last_chunk()?;
            let (rest, seq) = rest.split_last_chunk()?;
            let replica = ReplicaId(*rest.last_chunk()?);
            let seq = u64::from_be_bytes(*seq);
            Some((Dot { replica, seq }, *hash))
        };
        let all = self.records.scan(List::Evicted.key(&self.database, &[]));
        let omitted = (self.omitted.values()).map(|value| {
            Ok((
                value.id.original,
                value_hash(value.id.key, value.id.original),
            ))
        });
        all.map(move |record| Ok(decode(&record?.0).ok_or("a malformed key")?))
            .chain(omitted)
    }
}
