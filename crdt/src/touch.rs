//! Touches, which change the expiry of values.
//!
//! The public [`Op`] and [`LocalOp`] have no variant for a touch, so they encode it as a
//! combination of fields that is otherwise invalid. Only this module knows the encoding. Other code
//! matches on [`Kind`], or works with [`crate::write`].

use std::collections::BTreeMap;

use crate::limits::MAX_UINT;
use crate::sha256::Sha256;
use crate::write::Origin;
use crate::{Change, Dot, Expiry, Key, LocalOp, Op, ReplicaId, Sibling, Terms, View, WallTime};

/// The hashes of values of at least this size are cached.
const MIN_REMEMBERED_BYTES: u32 = 16 << 10;
const MAX_REMEMBERED: usize = 1_024;
/// The generation of a touch that removes the expiry. It exceeds any real time, and leaves higher
/// numbers for later touches.
const FOREVER: u64 = 1 << 62;

/// A cache of the hashes of recently touched large values. A sibling's checksum covers both its
/// expiry and its value, so each touch needs the value's hash.
#[derive(Debug, Default)]
pub(crate) struct ValueHashes(BTreeMap<(Dot, Key), [u8; 32]>);

impl ValueHashes {
    /// The hash of a sibling's value; `None` if the value is missing or corrupt. An error would keep the copy from merging any later block.
    pub(crate) fn get<V: View>(
        &mut self,
        key: &Key,
        sibling: &Sibling,
        view: &V,
    ) -> Result<Option<[u8; 32]>, V::Error> {
        let id = (sibling.dot, key.clone());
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

/// A new expiry for the values that an op names. Among a value's touches, the one with the highest
/// generation, then the latest expiry, wins. A touch thus replaces those that its author had seen,
/// and among concurrent touches the longest lifetime wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Touch {
    /// At least the generation of every touch that the author had seen, and greater if this touch
    /// shortens that one's lifetime.
    pub generation: u64,
    /// `None` removes the expiry.
    pub expiry: Option<Expiry>,
}

impl Touch {
    /// The touch that replaces those `seen`. Its generation is at least its expiry time, rather
    /// than a count of touches. So a node that renews a value every second for a minute does not
    /// override a concurrent touch that keeps the value for a day.
    pub(crate) fn after(seen: impl IntoIterator<Item = Self>, expiry: Option<Expiry>) -> Self {
        let above = |it: Self| it.generation + u64::from(it.beats(Self { expiry, ..it }));
        let least = expiry.map_or(FOREVER, |it| it.unix_ms().min(FOREVER));
        let generation = seen
            .into_iter()
            .map(above)
            .fold(least, u64::max)
            .min(MAX_UINT);
        Self { generation, expiry }
    }

    /// Whether this touch wins against `other`.
    pub fn beats(self, other: Self) -> bool {
        let rank = |it: Self| (it.generation, it.expiry.map_or(u64::MAX, Expiry::unix_ms));
        rank(self) > rank(other)
    }
}

/// What an op in a block does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    Delete,
    Touch(Touch),
}

impl Op {
    pub(crate) fn kind(&self) -> Kind {
        match self.change {
            Change::Put { .. } => Kind::Put,
            Change::Tombstone => self.touch().map_or(Kind::Delete, Kind::Touch),
        }
    }

    /// An op that applies a touch to the values with these dots.
    pub fn touching(key: Key, dots: Vec<Dot>, touch: Touch) -> Self {
        Self {
            key,
            change: Change::Tombstone,
            superseded: dots,
            kept: vec![0, touch.generation, touch.expiry.map_or(0, Expiry::unix_ms)],
        }
    }

    /// If this is `Some`, the op deletes nothing, and `superseded` names the values that it touches.
    pub fn touch(&self) -> Option<Touch> {
        match (&self.change, self.kept.as_slice()) {
            (Change::Tombstone, &[0, generation, expiry]) => Some(Touch {
                generation,
                expiry: Expiry::at_unix_ms(expiry),
            }),
            _ => None,
        }
    }
}

impl LocalOp {
    /// Sets or removes the expiry of the unexpired values at a key. The outcome is
    /// [`Replaced`](crate::OpOutcome::Replaced), or [`Absent`](crate::OpOutcome::Absent) if there are none.
    pub fn touch(key: Key, expiry: Option<Expiry>) -> Self {
        Self::with_number(key, expiry.map_or(0, Expiry::unix_ms))
    }

    /// The new expiry, if the op is a touch.
    pub fn touches(&self) -> Option<Option<Expiry>> {
        let number = self.number().filter(|_| !self.key.is_reserved());
        number.map(Expiry::at_unix_ms)
    }

    /// Marks a write, as its last op, as an attempt of a request that other nodes may attempt too.
    ///
    /// The request is then recorded even if it changes nothing. Its block is stamped by `began`
    /// instead of the time of the commit, so that it loses against later attempts even if its
    /// commit is delayed.
    pub fn attempt(began: WallTime) -> Self {
        Self::with_number(Key::ballots(), began.0)
    }

    pub(crate) fn attempted(&self) -> Option<Origin> {
        let began = WallTime(self.number().filter(|_| self.key.is_reserved())?);
        Some(Origin::Attempt(began))
    }

    /// Encodes a number as a seen dot with seq 0, which no real block has.
    fn with_number(key: Key, number: u64) -> Self {
        let replica = ReplicaId(u128::from(number).to_be_bytes());
        let terms = Terms {
            condition: None,
            seen: Some(vec![Dot { replica, seq: 0 }]),
        };
        Self {
            terms: Some(Box::new(terms)),
            ..Self::new(key, Change::Tombstone)
        }
    }

    fn number(&self) -> Option<u64> {
        match (&self.change, self.terms.as_ref()?.seen.as_deref()?) {
            (Change::Tombstone, [Dot { replica, seq: 0 }]) => {
                u64::try_from(u128::from_be_bytes(replica.0)).ok()
            }
            _ => None,
        }
    }
}
