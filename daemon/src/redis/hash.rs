//! Commands on hashes, with a write-back cache that lets a job decode and encode each hash once.

use std::collections::BTreeMap;
use std::collections::hash_map::{Entry, HashMap};

use bytes::Bytes;
use kvdb::Key;

use super::command::Hash;
use super::errors::{overflow, wrong_type};
use super::limits::MAX_CACHED_HASH_BYTES;
use super::reply::{Error, Reply};
use super::request::integer;
use super::value::{EMPTY_HASH_BYTES, HashField, decode_hash, encode_hash, field_size, is_hash};
use crate::service::workspace::Workspace;

/// The hashes that one job has used. Until [`Self::flush`], the workspace has their existence and type, but may have old fields.
#[derive(Default)]
pub(super) struct Hashes {
    cached: BTreeMap<Key, Decoded>,
    /// The stored size of what was decoded since the last flush.
    bytes: usize,
}

/// A field's value with its rank in the order of insertion, so that a removal moves nothing.
struct RankedValue {
    rank: usize,
    value: Bytes,
}

#[derive(Default)]
struct Decoded {
    fields: HashMap<Bytes, RankedValue>,
    next_rank: usize,
    /// The stored size of the fields.
    bytes: usize,
    is_dirty: bool,
}

impl Hashes {
    pub(super) fn eval(
        &mut self,
        space: &mut Workspace,
        key: &Key,
        command: &Hash,
    ) -> Result<Reply, Error> {
        let stored = space.get(key);
        let mut hash = match (&stored, self.cached.remove(key)) {
            (None, _) => Decoded::default(),
            (Some(stored), Some(hash)) if is_hash(stored) => hash,
            (Some(stored), _) => {
                if self.bytes + stored.len() > MAX_CACHED_HASH_BYTES {
                    self.flush(space);
                }
                self.bytes += stored.len();
                Decoded::new(stored).ok_or_else(wrong_type)?
            }
        };
        let reply = hash.eval(command);
        if hash.is_dirty && (stored.is_none() || hash.fields.is_empty()) {
            hash.store(space, key);
        }
        self.cached.insert(key.clone(), hash);
        reply
    }

    /// The stored size of a hash that was just used.
    pub(super) fn size(&self, key: &Key) -> Option<usize> {
        Some(EMPTY_HASH_BYTES + self.cached.get(key)?.bytes)
    }

    /// Must precede any other use of a hash's stored bytes.
    pub(super) fn flush(&mut self, space: &mut Workspace) {
        for (key, mut hash) in std::mem::take(self).cached {
            // Another command may have deleted the hash, or replaced it with a string.
            if hash.is_dirty && space.get(&key).is_some_and(|it| is_hash(&it)) {
                hash.store(space, &key);
            }
        }
    }
}

/// A copy, because a slice would keep the whole hash in memory.
fn bulk(part: &[u8]) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(part))
}

impl Decoded {
    fn new(stored: &Bytes) -> Option<Self> {
        let fields = decode_hash(stored)?;
        let mut hash = Self::default();
        hash.fields.reserve(fields.len());
        for HashField { name, value } in fields {
            hash.insert(stored.slice_ref(name), stored.slice_ref(value));
        }
        hash.is_dirty = false;
        Some(hash)
    }

    fn store(&mut self, space: &mut Workspace, key: &Key) {
        self.is_dirty = false;
        if self.fields.is_empty() {
            space.delete(key);
        } else {
            let field = |(name, value)| HashField { name, value };
            space.put(key, encode_hash(&self.ordered().map(field).collect()));
        }
    }

    fn ordered(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let fields = self.fields.iter();
        let mut fields: Vec<_> = fields
            .map(|(name, field)| (field.rank, &name[..], &field.value[..]))
            .collect();
        fields.sort_unstable_by_key(|(rank, ..)| *rank);
        fields.into_iter().map(|(_, name, value)| (name, value))
    }

    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.fields.get(name).map(|it| &it.value[..])
    }

    fn insert(&mut self, name: Bytes, value: Bytes) {
        let size = field_size(&name, &value);
        let length = value.len();
        match self.fields.entry(name) {
            Entry::Occupied(mut field) => {
                let old = std::mem::replace(&mut field.get_mut().value, value);
                self.bytes = self.bytes + length - old.len();
            }
            Entry::Vacant(field) => {
                field.insert(RankedValue {
                    rank: self.next_rank,
                    value,
                });
                self.next_rank += 1;
                self.bytes += size;
            }
        }
        self.is_dirty = true;
    }

    fn remove(&mut self, name: &[u8]) {
        if let Some(RankedValue { value, .. }) = self.fields.remove(name) {
            self.bytes -= field_size(name, &value);
            self.is_dirty = true;
        }
    }

    fn eval(&mut self, command: &Hash) -> Result<Reply, Error> {
        let before = self.fields.len();
        Ok(match command {
            Hash::Get(name) => self.get(name).map_or(Reply::Nil, bulk),
            Hash::GetMany(names) => {
                // A repeated field shares its copy.
                let mut copies = BTreeMap::new();
                let copy = |name| {
                    copies
                        .entry(name)
                        .or_insert_with_key(|name: &&Bytes| self.get(name).map_or(Reply::Nil, bulk))
                        .clone()
                };
                Reply::Array(names.iter().map(copy).collect())
            }
            Hash::Exists(name) => Reply::number(self.get(name).is_some()),
            Hash::Length => Reply::number(before),
            Hash::Names => Reply::Array(self.ordered().map(|(name, _)| bulk(name)).collect()),
            Hash::Values => Reply::Array(self.ordered().map(|(_, value)| bulk(value)).collect()),
            Hash::All => Reply::Map(self.ordered().flat_map(<[_; 2]>::from).map(bulk).collect()),
            Hash::SetNew(name, _) if self.get(name).is_some() => Reply::Integer(0),
            Hash::SetNew(name, value) => {
                self.insert(name.clone(), value.clone());
                Reply::Integer(1)
            }
            Hash::Set { pairs, counts } => {
                for [name, value] in pairs {
                    self.insert(name.clone(), value.clone());
                }
                if *counts {
                    Reply::number(self.fields.len() - before)
                } else {
                    Reply::OK
                }
            }
            Hash::Delete(names) => {
                for name in names {
                    self.remove(name);
                }
                Reply::number(before - self.fields.len())
            }
            Hash::Increment(name, by) => {
                let old = self.get(name).map_or(Some(0), integer);
                let old = old.ok_or_else(|| Error::new("ERR hash value is not an integer"))?;
                let new = old.checked_add(*by).ok_or_else(overflow)?;
                self.insert(name.clone(), new.to_string().into());
                Reply::Integer(new)
            }
        })
    }
}
