//! The values that an edge replica's copy lacks, although it has merged their blocks and no write has removed them.
//!
//! **The rule.** The copy must not treat an omitted value as deleted. It therefore never deletes a
//! reissue or another attempt of that value.

use bytes::Bytes;

use crate::data::{Dot, Expiry, Key, ReplicaId, Touch};
use crate::util::sha256::Sha256;

/// `key hash ‖ original ‖ generation ‖ expiry`.
const ENTRY_BYTES: usize = 48;

/// Identifies a key without storing its text, which a purge would otherwise have to erase.
pub fn key_hash(key: &Key) -> [u8; 8] {
    let hash = Sha256::digest(key.as_bytes());
    hash.first_chunk().copied().unwrap_or_default()
}

/// Identifies an omitted value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OmittedId {
    /// The [`key_hash`] of its key.
    pub key: [u8; 8],
    /// The dot under which it was first written.
    pub original: Dot,
}

/// An entry of [`Omitted`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OmittedValue {
    /// Which value is omitted.
    pub id: OmittedId,
    /// Its last touch.
    pub touch: Option<Touch>,
}

impl OmittedValue {
    /// The entry for a value of this key.
    pub fn new(key: &Key, original: Dot, touch: Option<Touch>) -> Self {
        let key = key_hash(key);
        let id = OmittedId { key, original };
        Self { id, touch }
    }
}

/// A sorted table of omitted values, in its stored form. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omitted(pub Bytes);

fn decode(entry: &[u8; ENTRY_BYTES]) -> OmittedValue {
    fn field<const N: usize>(entry: &[u8], at: usize) -> [u8; N] {
        *(entry.get(at..).and_then(<[u8]>::first_chunk)).unwrap_or(&[0; N])
    }
    let [seq, generation, expiry] = [24, 32, 40].map(|at| u64::from_be_bytes(field(entry, at)));
    let replica = ReplicaId(field(entry, 8));
    let expiry = Expiry::at_unix_ms(expiry);
    let touch = (generation > 0).then_some(Touch { generation, expiry });
    let id = OmittedId {
        key: field(entry, 0),
        original: Dot { replica, seq },
    };
    OmittedValue { id, touch }
}

impl FromIterator<OmittedValue> for Omitted {
    fn from_iter<I: IntoIterator<Item = OmittedValue>>(values: I) -> Self {
        let mut out = Vec::new();
        for OmittedValue { id, touch } in values {
            let OmittedId { key, original } = id;
            let generation = touch.map_or(0, |it| it.generation);
            let expiry = touch.and_then(|it| it.expiry).map_or(0, Expiry::unix_ms);
            out.extend(key.iter().chain(&original.replica.0));
            out.extend(
                [original.seq, generation, expiry]
                    .map(u64::to_be_bytes)
                    .as_flattened(),
            );
        }
        out.as_chunks_mut::<ENTRY_BYTES>().0.sort_unstable();
        Self(out.into())
    }
}

impl Omitted {
    /// All values.
    pub fn values(&self) -> impl ExactSizeIterator<Item = OmittedValue> {
        self.0.as_chunks().0.iter().map(decode)
    }

    fn at(&self, key: &Key) -> impl Iterator<Item = OmittedValue> {
        let all = self.0.as_chunks().0;
        let hash = key_hash(key);
        let rest = all
            .iter()
            .skip(all.partition_point(|it| decode(it).id.key < hash));
        rest.map(decode).take_while(move |it| it.id.key == hash)
    }

    /// Whether any value of a key is omitted.
    pub fn has_key(&self, key: &Key) -> bool {
        !self.0.is_empty() && self.at(key).next().is_some()
    }

    /// One value, if it is omitted.
    pub fn get(&self, key: &Key, original: Dot) -> Option<OmittedValue> {
        self.at(key).find(|it| it.id.original == original)
    }
}
