//! The evicted values that other nodes may have. An entry's key is `original ‖ hash`, and its record the value's touch, if any.

use crdt::codec::cbor::{Reader, Writer};
use crdt::{DatabaseId, Dot, Expiry, Key, ReplicaId, Touch};
use sha2::{Digest as _, Sha256};

use crate::edge::rebase::RebaseError;
use crate::edge::records::{CopyRecord, List, Records, Update};

fn dot_bytes(dot: Dot) -> Vec<u8> {
    [&dot.replica.0[..], &dot.seq.to_be_bytes()].concat()
}

/// Names a value without keeping its key on disk.
pub(in crate::edge) fn value_hash(key: &Key, original: Dot) -> [u8; 8] {
    let hash = Sha256::new_with_prefix(dot_bytes(original)).chain_update(key.as_bytes());
    hash.finalize().first_chunk().copied().unwrap_or_default()
}

fn suffix(key: &Key, original: Dot) -> Vec<u8> {
    [&dot_bytes(original)[..], &value_hash(key, original)].concat()
}

impl Update<'_> {
    pub(super) fn list_evicted(&mut self, key: &Key, original: Dot, touch: Option<Touch>) {
        let mut out = Writer::default();
        if let Some(Touch { generation, expiry }) = touch {
            out.uint(generation).uint(expiry.map_or(0, Expiry::unix_ms));
        }
        self.put_last(List::Evicted, &suffix(key, original), out.into_bytes());
    }
}

/// What remains of an evicted value.
pub(in crate::edge) struct Evicted {
    pub(in crate::edge) touch: Option<Touch>,
}

/// Reads one copy's list.
#[derive(Clone, Copy)]
pub(in crate::edge) struct EvictedList<'a>(&'a dyn Records, DatabaseId);

impl<'a> EvictedList<'a> {
    /// `None` unless the copy is evicted.
    pub(in crate::edge) fn open(
        records: &'a dyn Records,
        database: DatabaseId,
    ) -> Result<Option<Self>, RebaseError> {
        let eviction = CopyRecord::find(records, &database)?.and_then(|it| it.eviction);
        Ok(eviction.map(|_| Self(records, database)))
    }

    pub(in crate::edge) fn get(
        self,
        key: &Key,
        original: Dot,
    ) -> Result<Option<Evicted>, RebaseError> {
        let mut found = self
            .0
            .scan(List::Evicted.key(&self.1, &suffix(key, original)));
        let Some((_, bytes)) = found.next().transpose()? else {
            return Ok(None);
        };
        let (mut input, mut touch) = (Reader::new(bytes), None);
        if input.left() > 0 {
            touch = Some(Touch {
                generation: input.uint("a generation")?,
                expiry: Expiry::at_unix_ms(input.uint("an expiry")?),
            });
        }
        Ok(Some(Evicted { touch }))
    }

    /// Whether it has any value of a block.
    pub(in crate::edge) fn has_part_of(self, original: Dot) -> Result<bool, RebaseError> {
        let mut found = self
            .0
            .scan(List::Evicted.key(&self.1, &dot_bytes(original)));
        Ok(found.next().transpose()?.is_some())
    }

    /// Each value's original and [`value_hash`].
    pub(in crate::edge) fn entries(
        self,
    ) -> impl Iterator<Item = Result<(Dot, [u8; 8]), RebaseError>> + 'a {
        let decode = |key: &[u8]| {
            let (rest, hash) = key.split_last_chunk()?;
            let (rest, seq) = rest.split_last_chunk()?;
            let (replica, seq) = (ReplicaId(*rest.last_chunk()?), u64::from_be_bytes(*seq));
            Some((Dot { replica, seq }, *hash))
        };
        let all = self.0.scan(List::Evicted.key(&self.1, &[]));
        all.map(move |it| Ok(decode(&it?.0).ok_or("a malformed key")?))
    }
}
