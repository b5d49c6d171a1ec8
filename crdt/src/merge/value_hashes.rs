//! Hashes the values that touches apply to.

use std::collections::BTreeMap;

use crate::data::row::ValueId;
use crate::data::{Key, Sibling};
use crate::interface::View;
use crate::util::sha256::Sha256;

/// The hashes of values of at least this size are cached.
const MIN_REMEMBERED_BYTES: u32 = 16 << 10;
const MAX_REMEMBERED: usize = 1_024;

/// A cache of the hashes of recently touched large values. A sibling's checksum covers both its
/// expiry and its value, so each touch needs the value's hash.
#[derive(Debug, Default)]
pub(crate) struct ValueHashes(BTreeMap<ValueId, [u8; 32]>);

impl ValueHashes {
    /// The hash of a sibling's value; `None` if the value is missing or corrupt. An error would keep the copy from merging any later block.
    pub(crate) fn get<V: View>(
        &mut self,
        key: &Key,
        sibling: &Sibling,
        view: &V,
    ) -> Result<Option<[u8; 32]>, V::Error> {
        let id = ValueId {
            key: key.clone(),
            dot: sibling.dot,
        };
        if let Some(hash) = self.0.get(&id) {
            return Ok(Some(*hash));
        }
        let value = match &sibling.value {
            Some(value) => Some(value.clone()),
            None => match view.value(key, &sibling.dot) {
                Err(error) if V::is_corruption(&error) => None,
                result => result?,
            },
        };
        let hash = value.map(Sha256::digest);
        if let Some(hash) = hash.filter(|_| sibling.len >= MIN_REMEMBERED_BYTES) {
            if self.0.len() >= MAX_REMEMBERED {
                self.0.clear();
            }
            self.0.insert(id, hash);
        }
        Ok(hash)
    }
}
