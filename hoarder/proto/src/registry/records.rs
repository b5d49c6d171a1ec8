//! The values of registry records and their encoding.

use bytes::Bytes;
use kvdb_proto::PeerId;

use crate::StoreId;
use crate::barrier::Durability;
use crate::limits::{MAX_HOLDERS, MAX_RECORD_BYTES};
use crate::names::MemberName;
use crate::wire::codec::{Messages, OneOf, Standard, invalid, messages};
use crate::wire::{WireError, bounded};

/// A database's settings record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The holder count N, from 1 to [`MAX_HOLDERS`].
    pub holders: u8,
    /// The lowest write quorum used so far; protocol level 1 stored the lowest `holders`. The value in force is
    /// [`Live::least`](super::Live::least).
    pub least: u8,
    /// The default durability of writes, which sets the write quorum.
    pub durability: Durability,
    /// The member that created the database.
    pub creator: PeerId,
    /// A random id of this version of the settings, so that a `/raised` record applies to that version only.
    pub change: u64,
}

/// The holder's phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimState {
    /// The holder is catching up.
    Joining,
    /// The holder is serving.
    Ready,
    /// The holder is handing the database off.
    Leaving,
}

/// The record that a member holds, or is to hold, a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The holder's phase.
    pub state: ClaimState,
    /// The store that the claim applies to.
    pub store: StoreId,
    /// The member has been ready on this store, so it still has the writes that it acknowledged since.
    pub was_ready: bool,
    /// The member has been ready on this or an earlier store, so it may have been part of a write quorum.
    pub ever_ready: bool,
}

/// A member's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreRecord {
    /// Its id.
    pub store: StoreId,
    /// How often the store has been opened. A store with a lower count on its disk was rolled back.
    pub opening: u64,
}

struct Number(u64);
struct Name(MemberName);

// The kind of each of these messages serves as the record's format version.
messages! { Number: 1 (Self(number)) [number: "a number"] }
messages! { Name: 1 (Self(name)) [name] }
messages! { StoreRecord: 1 (Self { store, opening }) [store, opening: "an opening"] }
messages! { Settings:
    1 (Self { holders, least, durability, creator, change })
        [holders: "holders", least: "holders", durability, creator, change: "a change"]
}
messages! { Claim:
    1 (Self { state, store, was_ready, ever_ready }) [
        state: OneOf("a state", &[ClaimState::Joining, ClaimState::Ready, ClaimState::Leaving]),
        store, was_ready: "was ready", ever_ready: "ever ready"
    ]
}

pub(super) fn decode<T: Messages>(bytes: &Bytes) -> Result<T, WireError> {
    bounded(bytes.clone(), MAX_RECORD_BYTES)
}

/// Encodes a number as a registry value.
#[must_use]
pub fn encode_number(number: u64) -> Bytes {
    Number(number).to_bytes(0)
}

pub(super) fn decode_number(bytes: &Bytes) -> Result<u64, WireError> {
    decode(bytes).map(|Number(number)| number)
}

impl Settings {
    /// The write quorum W: default reads observe every write that was confirmed by this many holders.
    ///
    /// `local` writes ask for no quorum, so a `local` database makes that promise only for writes that require all holders.
    #[must_use]
    pub fn write_quorum(&self) -> u8 {
        match self.durability {
            Durability::Require(needed) | Durability::Prefer(needed) => needed.min(self.holders),
            Durability::Local => self.holders,
        }
    }

    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let it: Self = decode(bytes)?;
        let is_valid = it.holders <= MAX_HOLDERS && (1..=it.holders).contains(&it.least);
        Ok(is_valid.then_some(it).ok_or(invalid("a holder count"))?)
    }
}

impl Claim {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let it: Self = decode(bytes)?;
        let is_valid = [it.state == ClaimState::Ready, it.was_ready, it.ever_ready].is_sorted();
        Ok(is_valid.then_some(it).ok_or(invalid("a claim"))?)
    }
}

pub(crate) fn encode_name(name: &MemberName) -> Bytes {
    Name(name.clone()).to_bytes(0)
}

pub(super) fn decode_name(bytes: &Bytes) -> Result<MemberName, WireError> {
    decode(bytes).map(|Name(name)| name)
}

impl StoreRecord {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(0)
    }
}
