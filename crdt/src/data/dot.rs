//! Identifiers of writers and blocks: replica ids, dots and version vectors.

mod trie;

use std::cmp::Ordering;
use std::fmt;
use std::ops::ControlFlow;
use std::str::FromStr;

use thiserror::Error;

use crate::data::database::DatabaseId;
use crate::util::sha256::Sha256;
use trie::Trie;

/// The id of a writer: one node, for one opening of its replica of a database.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReplicaId(pub [u8; 16]);

/// Orders ids by their bytes. Version vectors and sets of dots compare ids constantly, so they are
/// compared as one integer, which avoids a call to `memcmp`.
impl Ord for ReplicaId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for ReplicaId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The key and nonce from which a replica id is derived, so that only the key's owner can write under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Author {
    /// The node's ed25519 public key.
    pub public_key: [u8; 32],
    /// Random, drawn anew after each opening of the replica; below 2^63.
    pub nonce: u64,
}

impl Author {
    /// The id under which this author writes to the database.
    #[must_use]
    pub fn replica(&self, database: &DatabaseId) -> ReplicaId {
        let hash = Sha256::new()
            .chain_update(b"kvdb/replica/1")
            .chain_update(self.public_key)
            .chain_update(database.0)
            .chain_update(self.nonce.to_be_bytes())
            .finalize();
        let mut id = [0; 16];
        id.copy_from_slice(hash.split_at(16).0);
        ReplicaId(id)
    }
}

/// The id of a block: its writer and a sequence number that counts from 1 without gaps.
///
/// The text form is `<32 hex digits>-<seq>`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The writer.
    pub replica: ReplicaId,
    /// The writer's sequence number, starting at 1.
    pub seq: u64,
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.replica, self.seq)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a valid dot.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid dot; expected 32 hex digits, a dash and a positive integer")]
pub struct DotParseError;

impl FromStr for Dot {
    type Err = DotParseError;

    fn from_str(text: &str) -> Result<Self, DotParseError> {
        let (hex, seq) = text.split_once('-').ok_or(DotParseError)?;
        if hex.len() != 32
            || !hex
                .bytes()
                .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        {
            return Err(DotParseError);
        }
        let replica = u128::from_str_radix(hex, 16)
            .map_err(|_| DotParseError)?
            .to_be_bytes();
        // Accept only the canonical form that `Display` writes: no sign and no leading zero.
        let number: u64 = seq.parse().map_err(|_| DotParseError)?;
        if number == 0 || seq.starts_with('+') || seq.starts_with('0') {
            return Err(DotParseError);
        }
        Ok(Self {
            replica: ReplicaId(replica),
            seq: number,
        })
    }
}

/// The highest merged seq of each replica, which identifies a set of blocks exactly.
///
/// A database gains an entry with every restart of a writer. Cloning therefore takes constant time,
/// and comparing or merging takes time in proportion to the entries that differ.
#[derive(Debug, PartialEq, Eq, Default)]
pub struct VersionVector(Trie);

impl Clone for VersionVector {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }

    fn clone_from(&mut self, source: &Self) {
        self.0.assign(&source.0);
    }
}

impl VersionVector {
    /// The replica's highest seq in this set; 0 if it has none.
    #[must_use]
    pub fn get(&self, replica: &ReplicaId) -> u64 {
        self.0.get(replica, 0)
    }

    /// Whether the set contains the block with this dot.
    #[must_use]
    pub fn covers(&self, dot: &Dot) -> bool {
        self.get(&dot.replica) >= dot.seq
    }

    /// Raises the entry; a lower seq changes nothing.
    pub fn raise(&mut self, replica: ReplicaId, seq: u64) {
        if seq > self.get(&replica) {
            self.0.set(Dot { replica, seq }, 0);
        }
    }

    /// Lowers the entry; a higher seq changes nothing.
    #[doc(hidden, alias = "internal")]
    pub fn lower(&mut self, replica: ReplicaId, seq: u64) {
        if seq >= self.get(&replica) {
            return;
        }
        if seq == 0 {
            *self = self.iter().filter(|(id, _)| *id != replica).collect();
        } else {
            self.0.set(Dot { replica, seq }, 0);
        }
    }

    /// Adds every block of the other set.
    pub fn merge(&mut self, other: &Self) {
        if other.dominates(self) {
            // A large vector shares the other's memory and cached hashes.
            self.clone_from(other);
        } else {
            for (replica, seq) in other.beyond(self).iter() {
                self.raise(replica, seq);
            }
        }
    }

    /// The entries that are higher than in the other vector.
    #[must_use]
    pub fn beyond(&self, other: &Self) -> Self {
        if other.is_empty() {
            return self.clone();
        }
        let mut found = Trie::default();
        let _: ControlFlow<()> = self.0.visit_beyond(&other.0, 0, &mut |entry| {
            found.set(entry, 0);
            ControlFlow::Continue(())
        });
        Self(found)
    }

    /// Whether every block of the other set is in this one.
    #[must_use]
    pub fn dominates(&self, other: &Self) -> bool {
        other.len() <= self.len() && other.first_beyond(self).is_none()
    }

    /// A dot that this vector covers and the other does not.
    #[must_use]
    pub fn first_beyond(&self, other: &Self) -> Option<Dot> {
        let beyond = self.0.visit_beyond(&other.0, 0, &mut ControlFlow::Break);
        beyond.break_value().map(|Dot { replica, .. }| Dot {
            replica,
            seq: other.get(&replica) + 1,
        })
    }

    /// The entries in ascending order of replica; no seq is 0.
    pub fn iter(&self) -> impl Iterator<Item = (ReplicaId, u64)> + '_ {
        self.0.iter().map(|dot| (dot.replica, dot.seq))
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no block is in the set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// SHA-256 over the entries: equal for equal sets.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        self.0.flat_hash()
    }
}

impl FromIterator<(ReplicaId, u64)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (ReplicaId, u64)>>(entries: I) -> Self {
        let mut vector = Self::default();
        for (replica, seq) in entries {
            vector.raise(replica, seq);
        }
        vector
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dots_round_trip_as_text_in_one_form_only() {
        let dot = Dot {
            replica: ReplicaId([0xab; 16]),
            seq: 42,
        };
        let text = dot.to_string();
        assert_eq!(text, "abababababababababababababababab-42");
        assert_eq!(text.parse(), Ok(dot));
        let hex = "ab".repeat(16);
        for bad in [
            "",
            "-1",
            "ab-1",
            &hex,
            &format!("{hex}-0"),
            &format!("{hex}-01"),
            &format!("{hex}-+1"),
            &format!("{hex}--1"),
        ] {
            assert_eq!(bad.parse::<Dot>(), Err(DotParseError), "{bad:?}");
        }
        assert!(format!("{}-1", hex.to_uppercase()).parse::<Dot>().is_err());
    }
}
