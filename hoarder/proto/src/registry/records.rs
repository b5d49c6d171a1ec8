//! The values of registry records and their encoding.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use kvdb_proto::PeerId;

use super::VERSION;
use crate::StoreId;
use crate::barrier::Durability;
use crate::limits::{MAX_HOLDERS, MAX_RECORD_BYTES};
use crate::names::MemberName;
use crate::wire::{
    WireError, check_length, flag, invalid, optional_peer, store, write_optional_peer,
};

/// A database's settings record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The holder count N, from 1 to [`MAX_HOLDERS`].
    pub holders: u8,
    /// The lowest write quorum used so far; protocol level 1 stored the lowest `holders`. What counts is [`Live::least`](super::Live::least).
    pub least: u8,
    /// The default durability of writes, which sets the write quorum.
    pub durability: Durability,
    /// The member that created the database and is its first ready holder.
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
    /// The open count. A store with a lower count on its disk was rolled back.
    pub opening: u64,
}

pub(crate) fn open(bytes: &Bytes, items: usize) -> Result<Reader, WireError> {
    check_length(bytes, MAX_RECORD_BYTES)?;
    let mut reader = Reader::new(bytes.clone());
    reader.array_of("a record", items)?;
    if reader.uint("a version")? == VERSION {
        Ok(reader)
    } else {
        Err(invalid("the version"))
    }
}

/// Encodes a number as a registry value.
#[must_use]
pub fn encode_number(number: u64) -> Bytes {
    let mut writer = Writer::default();
    writer.array(2).uint(VERSION).uint(number);
    writer.into_bytes()
}

pub(super) fn decode_number(bytes: &Bytes) -> Result<u64, WireError> {
    let mut reader = open(bytes, 2)?;
    let number = reader.uint("a number")?;
    reader.finish()?;
    Ok(number)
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
        let (mode, k) = self.durability.numbers();
        let mut writer = Writer::default();
        writer
            .array(7)
            .uint(VERSION)
            .uint(u64::from(self.holders))
            .uint(u64::from(self.least))
            .uint(mode)
            .uint(k);
        write_optional_peer(&mut writer, Some(&self.creator));
        writer.uint(self.change);
        writer.into_bytes()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 7)?;
        let mut count = || match u8::try_from(reader.uint("holders")?) {
            Ok(count @ 1..=MAX_HOLDERS) => Ok(count),
            _ => Err(invalid("a number of holders")),
        };
        let holders = count()?;
        let least = count()?;
        let mode = reader.uint("a durability")?;
        let k = reader.uint("a number of holders")?;
        let durability = Durability::from_numbers(mode, k).ok_or(invalid("a durability"))?;
        let creator = optional_peer(&mut reader)?.ok_or(invalid("a creator"))?;
        let change = reader.uint("a change")?;
        reader.finish()?;
        if least > holders {
            return Err(invalid("the least number of holders"));
        }
        Ok(Self {
            holders,
            least,
            durability,
            creator,
            change,
        })
    }
}

impl Claim {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let state = match self.state {
            ClaimState::Joining => 0,
            ClaimState::Ready => 1,
            ClaimState::Leaving => 2,
        };
        let mut writer = Writer::default();
        writer
            .array(5)
            .uint(VERSION)
            .uint(state)
            .bytes(&self.store.0);
        writer
            .uint(u64::from(self.was_ready))
            .uint(u64::from(self.ever_ready));
        writer.into_bytes()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 5)?;
        let state = match reader.uint("a state")? {
            0 => ClaimState::Joining,
            1 => ClaimState::Ready,
            2 => ClaimState::Leaving,
            _ => return Err(invalid("a state")),
        };
        let store = store(&mut reader)?;
        let was_ready = flag(&mut reader, "was ready")?;
        let ever_ready = flag(&mut reader, "ever ready")?;
        reader.finish()?;
        if (state == ClaimState::Ready && !was_ready) || (was_ready && !ever_ready) {
            return Err(invalid("a claim"));
        }
        Ok(Self {
            state,
            store,
            was_ready,
            ever_ready,
        })
    }
}

impl MemberName {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.array(2).uint(VERSION).text(self.as_str());
        writer.into_bytes()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let what = "a member name";
        let mut reader = open(bytes, 2)?;
        let name = String::from_utf8_lossy(&reader.text(what, MAX_RECORD_BYTES)?).parse();
        reader.finish()?;
        name.map_err(|_| invalid(what))
    }
}

impl StoreRecord {
    /// The value's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer
            .array(3)
            .uint(VERSION)
            .bytes(&self.store.0)
            .uint(self.opening);
        writer.into_bytes()
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 3)?;
        let record = Self {
            store: store(&mut reader)?,
            opening: reader.uint("an opening")?,
        };
        reader.finish()?;
        Ok(record)
    }
}
