//! The registry: the fleet's metadata database, stored on every member. This module defines its records and indexes them.
//!
//! | key | value |
//! | --- | --- |
//! | `/database/<name>/<generation>` | settings |
//! | `/raised/<database id>` | the settings version for which `least` was raised to the write quorum |
//! | `/dropped/<name>/<peer>` | generations below this one are dropped; the greatest of all peers counts |
//! | `/claim/<database id>/<peer>` | that member's claim to hold the database |
//! | `/declined/<database id>/<peer>` | that member lacks the disk space for the database |
//! | `/offer/<name>/<peer>` | that member has a restored or standalone copy; see [`crate::recovery`] |
//! | `/store/<peer>` | that member's store and how often it was opened |
//! | `/protocol/<peer>` | the protocol level that member supports; 1 if absent |
//! | `/member/<peer>` | added by an operator: 0, and 1 once all the others know of it |
//! | `/forgotten/<peer>` | permanently removed by an operator |

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::mutation::Defect;
use crdt::{DatabaseId, DatabaseName, Key};
use kvdb::PeerId;

use crate::StoreId;
use crate::barrier::Durability;
use crate::limits::{MAX_HOLDERS, MAX_RECORD_BYTES};
use crate::recovery::Offer;
use crate::wire::{WireError, flag, optional_peer, store, write_optional_peer};

/// The registry's name as a database.
pub const REGISTRY_NAME: &str = "_fleet";
/// The protocol level of this release. Level 2 adds quorum checks, registry leases and non-voting new members.
pub const PROTOCOL_LEVEL: u64 = 2;
pub(crate) const VERSION: u64 = 1;

/// The registry's id as a database.
///
/// # Panics
/// Never: the name is a valid one.
#[must_use]
#[expect(clippy::expect_used, reason = "a constant, tried by a test")]
pub fn registry_id() -> DatabaseId {
    DatabaseId::of(
        &DatabaseName::parse(REGISTRY_NAME).expect("the name is valid"),
        0,
    )
}

/// More than half.
#[must_use]
pub fn majority(known: usize) -> usize {
    known / 2 + 1
}

/// At least half.
#[must_use]
pub fn half(known: usize) -> usize {
    known.div_ceil(2)
}

/// A database's settings record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The holder count N, from 1 to [`MAX_HOLDERS`].
    pub holders: u8,
    /// The lowest write quorum used so far; protocol level 1 stored the lowest `holders`. What counts is [`Live::least`].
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

/// What a change of the registry touches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Touched {
    /// These databases.
    Databases(Vec<DatabaseId>),
    /// A member's store.
    Store(PeerId),
    /// A member that an operator added.
    Added(PeerId),
    /// A forgotten member.
    Forgotten(PeerId),
    /// Nothing that requires action.
    Nothing,
}

/// The registry as one node sees it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Registry {
    databases: BTreeMap<DatabaseName, BTreeMap<u64, Settings>>,
    ids: BTreeMap<DatabaseId, (DatabaseName, u64)>,
    dropped: BTreeMap<DatabaseName, BTreeMap<PeerId, u64>>,
    raised: BTreeMap<DatabaseId, u64>,
    claims: BTreeMap<DatabaseId, BTreeMap<PeerId, Claim>>,
    declined: BTreeMap<DatabaseId, BTreeSet<PeerId>>,
    offers: BTreeMap<DatabaseName, BTreeMap<PeerId, Offer>>,
    stores: BTreeMap<PeerId, StoreRecord>,
    protocols: BTreeMap<PeerId, u64>,
    added: BTreeMap<PeerId, bool>,
    forgotten: BTreeSet<PeerId>,
    /// Databases that are there.
    count: usize,
    refused: u64,
}

/// A database that has not been dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Live<'a> {
    /// Its name.
    pub name: &'a DatabaseName,
    /// Its generation.
    pub generation: u64,
    /// Its settings.
    pub settings: &'a Settings,
    /// The lowest write quorum that confirmed writes may still depend on, at most W. It determines the read quorum.
    pub least: u8,
}

static NO_CLAIMS: BTreeMap<PeerId, Claim> = BTreeMap::new();
static NO_OFFERS: BTreeMap<PeerId, Offer> = BTreeMap::new();
static NOBODY: BTreeSet<PeerId> = BTreeSet::new();

impl Registry {
    /// Applies an entry's current value; `None` for a deleted key. An invalid value counts as absent, so the result never depends
    /// on earlier values. A member rewrites its own invalid claim. A database with invalid settings is unknown until it is
    /// created again; its data stays, since only a drop deletes it.
    pub fn apply(&mut self, key: &Key, value: Option<&Bytes>) -> Touched {
        let touched = self.take(key, value);
        self.refused += u64::from(touched.is_none());
        touched.unwrap_or(Touched::Nothing)
    }

    fn take(&mut self, key: &Key, value: Option<&Bytes>) -> Option<Touched> {
        let mut parts = key.as_str().strip_prefix('/')?.split('/');
        let (kind, first, second) = (parts.next()?, parts.next()?, parts.next());
        if parts.next().is_some() {
            return None;
        }
        match (kind, second) {
            ("database", Some(generation)) => {
                let name = DatabaseName::parse(first).ok()?;
                let generation: u64 = generation
                    .parse()
                    .ok()
                    .filter(|number: &u64| number.to_string() == generation)?;
                let settings = self.read(value, Settings::decode);
                let id = DatabaseId::of(&name, generation);
                set(
                    &mut self.ids,
                    id,
                    settings.is_some().then(|| (name.clone(), generation)),
                );
                self.counted(&name, |this| {
                    set_below(&mut this.databases, name.clone(), generation, settings)
                });
                Some(Touched::Databases(vec![id]))
            }
            ("dropped", Some(peer)) => {
                let (name, peer) = (DatabaseName::parse(first).ok()?, peer.parse().ok()?);
                let below = self.read(value, decode_number);
                self.counted(&name, |this| {
                    set_below(&mut this.dropped, name.clone(), peer, below)
                });
                Some(self.all_generations(&name))
            }
            ("raised", None) => {
                let (database, change) = (parse_id(first)?, self.read(value, decode_number));
                set(&mut self.raised, database, change);
                Some(Touched::Databases(vec![database]))
            }
            ("claim", Some(peer)) => {
                let (database, peer) = (parse_id(first)?, peer.parse().ok()?);
                let claim = self.read(value, Claim::decode);
                set_below(&mut self.claims, database, peer, claim);
                Some(Touched::Databases(vec![database]))
            }
            ("declined", Some(peer)) => {
                let (database, peer) = (parse_id(first)?, peer.parse().ok()?);
                let declines = self.read(value, decode_number).is_some();
                let members = self.declined.entry(database).or_default();
                if declines {
                    members.insert(peer)
                } else {
                    members.remove(&peer)
                };
                if members.is_empty() {
                    self.declined.remove(&database);
                }
                Some(Touched::Databases(vec![database]))
            }
            ("offer", Some(peer)) => {
                let (name, peer) = (DatabaseName::parse(first).ok()?, peer.parse().ok()?);
                let offer = self.read(value, Offer::decode);
                set_below(&mut self.offers, name.clone(), peer, offer);
                Some(self.all_generations(&name))
            }
            ("store", None) => {
                let (peer, store) = (first.parse().ok()?, self.read(value, StoreRecord::decode));
                set(&mut self.stores, peer, store);
                Some(Touched::Store(peer))
            }
            ("protocol", None) => {
                let peer = first.parse().ok()?;
                let level = self.read(value, decode_number);
                set(&mut self.protocols, peer, level);
                Some(Touched::Store(peer))
            }
            ("member", None) => {
                let (peer, number) = (first.parse().ok()?, self.read(value, decode_number));
                set(&mut self.added, peer, number.map(|number| number > 0));
                Some(number.map_or(Touched::Nothing, |_| Touched::Added(peer)))
            }
            ("forgotten", None) => {
                let peer = first.parse().ok()?;
                if value.is_none() {
                    self.forgotten.remove(&peer);
                    return Some(Touched::Nothing);
                }
                Some(if self.forgotten.insert(peer) {
                    Touched::Forgotten(peer)
                } else {
                    Touched::Nothing
                })
            }
            _ => None,
        }
    }

    fn all_generations(&self, name: &DatabaseName) -> Touched {
        let generations = self
            .databases
            .get(name)
            .into_iter()
            .flat_map(BTreeMap::keys);
        Touched::Databases(
            generations
                .map(|generation| DatabaseId::of(name, *generation))
                .collect(),
        )
    }

    fn read<T>(
        &mut self,
        value: Option<&Bytes>,
        decode: fn(&Bytes) -> Result<T, WireError>,
    ) -> Option<T> {
        let read = value.map(decode).transpose();
        self.refused += u64::from(read.is_err());
        read.ok().flatten()
    }

    /// Applies a change to one name and updates the database count.
    fn counted(&mut self, name: &DatabaseName, change: impl FnOnce(&mut Self)) {
        let before = usize::from(self.current(name).is_some());
        change(self);
        self.count = self.count + usize::from(self.current(name).is_some()) - before;
    }

    /// The number of existing databases.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The lowest generation of this name that has not been dropped.
    #[must_use]
    pub fn dropped_below(&self, name: &DatabaseName) -> u64 {
        self.dropped
            .get(name)
            .into_iter()
            .flat_map(BTreeMap::values)
            .copied()
            .max()
            .unwrap_or(0)
    }

    /// The database of this name, if there is one that was not dropped.
    #[must_use]
    pub fn current(&self, name: &DatabaseName) -> Option<(DatabaseId, Live<'_>)> {
        let (name, generations) = self.databases.get_key_value(name)?;
        let (generation, settings) = generations.last_key_value()?;
        let id = DatabaseId::of(name, *generation);
        Some((id, self.live_one(&id, (name, *generation), settings)?))
    }

    /// A database by its id, unless it was dropped.
    #[must_use]
    pub fn live(&self, database: &DatabaseId) -> Option<Live<'_>> {
        let (name, generation) = self.ids.get(database)?;
        let settings = self.databases.get(name)?.get(generation)?;
        self.live_one(database, (name, *generation), settings)
    }

    fn live_one<'a>(
        &self,
        id: &DatabaseId,
        (name, generation): (&'a DatabaseName, u64),
        settings: &'a Settings,
    ) -> Option<Live<'a>> {
        let raised = self.raised.get(id) == Some(&settings.change);
        let quorum = settings.write_quorum();
        let least = if raised {
            quorum
        } else {
            settings.least.min(quorum)
        };
        let least = if Defect::QuorumFromHolders.is_active() {
            settings.holders
        } else {
            least
        };
        (generation >= self.dropped_below(name)).then_some(Live {
            name,
            generation,
            settings,
            least,
        })
    }

    /// Whether the id is of a database that was dropped.
    #[must_use]
    pub fn is_dropped(&self, database: &DatabaseId) -> bool {
        self.ids
            .get(database)
            .is_some_and(|(name, generation)| *generation < self.dropped_below(name))
    }

    /// Name and generation of a database, dropped or not.
    #[must_use]
    pub fn name_of(&self, database: &DatabaseId) -> Option<(&DatabaseName, u64)> {
        self.ids
            .get(database)
            .map(|(name, generation)| (name, *generation))
    }

    /// All database ids in the registry, including dropped ones.
    pub fn ids(&self) -> impl Iterator<Item = DatabaseId> + '_ {
        self.ids.keys().copied()
    }

    /// All existing databases.
    pub fn all(&self) -> impl Iterator<Item = (DatabaseId, Live<'_>)> {
        self.databases.keys().filter_map(|name| self.current(name))
    }

    /// The existing databases after a name, in name order.
    pub fn all_after(
        &self,
        after: Option<&DatabaseName>,
    ) -> impl Iterator<Item = (DatabaseId, Live<'_>)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.databases
            .range::<DatabaseName, _>((start, Bound::Unbounded))
            .filter_map(|(name, _)| self.current(name))
    }

    /// The claims to a database.
    #[must_use]
    pub fn claims(&self, database: &DatabaseId) -> &BTreeMap<PeerId, Claim> {
        self.claims.get(database).unwrap_or(&NO_CLAIMS)
    }

    /// The members that declined the database for lack of disk space.
    #[must_use]
    pub fn declined(&self, database: &DatabaseId) -> &BTreeSet<PeerId> {
        self.declined.get(database).unwrap_or(&NOBODY)
    }

    /// The databases that a member declined for lack of disk space.
    pub fn declined_by(&self, peer: &PeerId) -> impl Iterator<Item = DatabaseId> {
        self.declined
            .iter()
            .filter(move |(_, members)| members.contains(peer))
            .map(|(database, _)| *database)
    }

    /// The restored and standalone copies offered under a name.
    #[must_use]
    pub fn offers(&self, name: &DatabaseName) -> &BTreeMap<PeerId, Offer> {
        self.offers.get(name).unwrap_or(&NO_OFFERS)
    }

    /// The offers of one member, by name.
    pub fn offers_by(&self, peer: PeerId) -> impl Iterator<Item = (&DatabaseName, &Offer)> {
        self.offers
            .iter()
            .filter_map(move |(name, offers)| Some((name, offers.get(&peer)?)))
    }

    /// The store record that a member published.
    #[must_use]
    pub fn store(&self, peer: &PeerId) -> Option<&StoreRecord> {
        self.stores.get(peer)
    }

    /// The protocol level that a member has announced; `None` if it has never started.
    #[must_use]
    pub fn protocol(&self, peer: &PeerId) -> Option<u64> {
        self.protocols
            .get(peer)
            .copied()
            .or_else(|| self.store(peer).map(|_| 1))
    }

    /// Members that an operator added, and whether all the others know of each.
    #[must_use]
    pub fn added(&self) -> &BTreeMap<PeerId, bool> {
        &self.added
    }

    /// The forgotten members.
    #[must_use]
    pub fn forgotten(&self) -> &BTreeSet<PeerId> {
        &self.forgotten
    }

    /// The number of invalid registry entries rejected.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused
    }
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// As [`set`], in a map of maps that holds no empty one.
fn set_below<A: Ord, K: Ord, V>(
    maps: &mut BTreeMap<A, BTreeMap<K, V>>,
    at: A,
    key: K,
    value: Option<V>,
) {
    let Some(value) = value else {
        if let Entry::Occupied(mut map) = maps.entry(at) {
            map.get_mut().remove(&key);
            if map.get().is_empty() {
                map.remove();
            }
        }
        return;
    };
    maps.entry(at).or_default().insert(key, value);
}

fn parse_id(text: &str) -> Option<DatabaseId> {
    let digits = text.as_bytes();
    let mut id = [0; 32];
    if digits.len() != 64
        || !digits
            .iter()
            .all(|digit| digit.is_ascii_digit() || (b'a'..=b'f').contains(digit))
    {
        return None;
    }
    for (byte, pair) in id.iter_mut().zip(digits.chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(DatabaseId(id))
}

fn key(text: &str) -> Option<Key> {
    Key::parse(text).ok()
}

/// The key of a database's settings.
#[must_use]
pub fn database_key(name: &DatabaseName, generation: u64) -> Option<Key> {
    key(&format!("/database/{name}/{generation}"))
}

/// The key that records the settings version for which `least` was raised to the write quorum.
#[must_use]
pub fn raised_key(database: &DatabaseId) -> Option<Key> {
    key(&format!("/raised/{database}"))
}

/// The key of a member's record of dropped generations.
#[must_use]
pub fn dropped_key(name: &DatabaseName, peer: &PeerId) -> Option<Key> {
    key(&format!("/dropped/{name}/{peer}"))
}

/// The key of a claim.
#[must_use]
pub fn claim_key(database: &DatabaseId, peer: &PeerId) -> Option<Key> {
    key(&format!("/claim/{database}/{peer}"))
}

/// The key that records that a member declined a database.
#[must_use]
pub fn declined_key(database: &DatabaseId, peer: &PeerId) -> Option<Key> {
    key(&format!("/declined/{database}/{peer}"))
}

/// The key of a member's store.
#[must_use]
pub fn store_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/store/{peer}"))
}

/// The key of a member's protocol level.
#[must_use]
pub fn protocol_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/protocol/{peer}"))
}

/// The key under which a member is added.
#[must_use]
pub fn member_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/member/{peer}"))
}

/// The key that marks a member as forgotten.
#[must_use]
pub fn forgotten_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/forgotten/{peer}"))
}

pub(crate) fn open(bytes: &Bytes, items: usize) -> Result<Reader, WireError> {
    if bytes.len() > MAX_RECORD_BYTES {
        return Err(WireError::FrameLength {
            bytes: bytes.len() as u64,
        });
    }
    let mut reader = Reader::new(bytes.clone());
    reader.array_of("a record", items)?;
    if reader.uint("a version")? == VERSION {
        Ok(reader)
    } else {
        Err(WireError::Value {
            what: "the version",
        })
    }
}

/// Encodes a number as a registry value.
#[must_use]
pub fn encode_number(number: u64) -> Bytes {
    let mut writer = Writer::default();
    writer.array(2).uint(VERSION).uint(number);
    writer.into_bytes()
}

fn decode_number(bytes: &Bytes) -> Result<u64, WireError> {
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

    fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 7)?;
        let count = |value: u64| {
            u8::try_from(value)
                .ok()
                .filter(|k| (1..=MAX_HOLDERS).contains(k))
        };
        let count = |value| {
            count(value).ok_or(WireError::Value {
                what: "a number of holders",
            })
        };
        let (holders, least) = (
            count(reader.uint("holders")?)?,
            count(reader.uint("holders")?)?,
        );
        let (mode, k) = (
            reader.uint("a durability")?,
            reader.uint("a number of holders")?,
        );
        let durability = Durability::from_numbers(mode, k).ok_or(WireError::Value {
            what: "a durability",
        })?;
        let creator = optional_peer(&mut reader)?.ok_or(WireError::Value { what: "a creator" })?;
        let change = reader.uint("a change")?;
        reader.finish()?;
        if least > holders {
            return Err(WireError::Value {
                what: "the least number of holders",
            });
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

    fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 5)?;
        let state = match reader.uint("a state")? {
            0 => ClaimState::Joining,
            1 => ClaimState::Ready,
            2 => ClaimState::Leaving,
            _ => return Err(WireError::Value { what: "a state" }),
        };
        let store = store(&mut reader)?;
        let (was_ready, ever_ready) = (
            flag(&mut reader, "was ready")?,
            flag(&mut reader, "ever ready")?,
        );
        reader.finish()?;
        if (state == ClaimState::Ready && !was_ready) || (was_ready && !ever_ready) {
            return Err(WireError::Value { what: "a claim" });
        }
        Ok(Self {
            state,
            store,
            was_ready,
            ever_ready,
        })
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

    fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = open(bytes, 3)?;
        let record = Self {
            store: store(&mut reader)?,
            opening: reader.uint("an opening")?,
        };
        reader.finish()?;
        Ok(record)
    }
}

/// Fuzzing entry point: applies entries parsed from arbitrary bytes and returns the number of valid ones. An entry is a key
/// length, a value length (255 for a delete), the key and the value. The result must depend only on each key's last value.
#[cfg(any(test, fuzzing))]
pub fn read_any(mut data: &[u8]) -> u64 {
    let (mut registry, mut last, mut taken) = (Registry::default(), BTreeMap::new(), 0);
    while let Some(([key, value], rest)) = data.split_first_chunk() {
        let (key, rest) = rest.split_at(rest.len().min(usize::from(*key)));
        let is_there = *value != u8::MAX;
        let (value, rest) = rest.split_at(if is_there {
            rest.len().min(usize::from(*value))
        } else {
            0
        });
        data = rest;
        let Ok(key) = Key::from_normal(key) else {
            continue;
        };
        let value = is_there.then(|| Bytes::copy_from_slice(value));
        registry.apply(&key, value.as_ref());
        assert_eq!(registry.count(), registry.all().count(), "after {key:?}");
        last.insert(key, value);
        taken += 1;
    }
    let refused = std::mem::take(&mut registry.refused);
    let mut again = Registry::default();
    for (key, value) in last.iter().rev() {
        again.apply(key, value.as_ref());
    }
    again.refused = 0;
    assert_eq!(
        again, registry,
        "what is known depends on more than the entries"
    );
    taken - refused.min(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    fn name(text: &str) -> DatabaseName {
        DatabaseName::parse(text).unwrap()
    }

    fn settings() -> Settings {
        Settings {
            holders: 3,
            least: 2,
            durability: Durability::Require(2),
            creator: member(1),
            change: 7,
        }
    }

    fn claim() -> Claim {
        Claim {
            state: ClaimState::Ready,
            store: StoreId([5; 16]),
            was_ready: true,
            ever_ready: true,
        }
    }

    #[test]
    fn records_have_golden_bytes_and_round_trip() {
        let hex = |bytes: &Bytes| {
            use std::fmt::Write as _;
            bytes.iter().fold(String::new(), |mut text, byte| {
                write!(text, "{byte:02x}").unwrap();
                text
            })
        };
        let peer = hex(&Bytes::from(member(1).to_bytes()));
        assert_eq!(
            hex(&settings().encode()),
            format!("87010302 00 025826{peer} 07").replace(' ', "")
        );
        assert_eq!(
            hex(&claim().encode()),
            format!("85010150{}0101", "05".repeat(16))
        );
        assert_eq!(hex(&encode_number(300)), "820119012c");
        let record = StoreRecord {
            store: StoreId([6; 16]),
            opening: 3,
        };
        assert_eq!(
            hex(&record.encode()),
            format!("830150{}03", "06".repeat(16))
        );
        assert_eq!(Settings::decode(&settings().encode()), Ok(settings()));
        assert_eq!(Claim::decode(&claim().encode()), Ok(claim()));
        assert_eq!(StoreRecord::decode(&record.encode()), Ok(record));
        assert_eq!(decode_number(&encode_number(300)), Ok(300));
        // A claim cannot be ready without having been so.
        let bad = Claim {
            was_ready: false,
            ..claim()
        };
        assert!(Claim::decode(&bad.encode()).is_err());
        assert!(
            Settings::decode(
                &Settings {
                    holders: 6,
                    ..settings()
                }
                .encode()
            )
            .is_err()
        );
        assert!(
            Settings::decode(
                &Settings {
                    least: 4,
                    ..settings()
                }
                .encode()
            )
            .is_err()
        );
        assert_eq!(registry_id(), registry_id());
    }

    #[test]
    fn entries_come_and_go() {
        let mut registry = Registry::default();
        let id = DatabaseId::of(&name("a"), 0);
        let touched = registry.apply(
            &database_key(&name("a"), 0).unwrap(),
            Some(&settings().encode()),
        );
        assert_eq!(touched, Touched::Databases(vec![id]));
        registry.apply(
            &claim_key(&id, &member(2)).unwrap(),
            Some(&claim().encode()),
        );
        assert_eq!(
            registry.claims(&id),
            &BTreeMap::from([(member(2), claim())])
        );
        assert_eq!(registry.live(&id).unwrap().settings, &settings());
        registry.apply(&claim_key(&id, &member(2)).unwrap(), None);
        assert!(registry.claims(&id).is_empty());
        let record = StoreRecord {
            store: StoreId([6; 16]),
            opening: 3,
        };
        assert_eq!(
            registry.apply(&store_key(&member(2)).unwrap(), Some(&record.encode())),
            Touched::Store(member(2))
        );
        assert_eq!(registry.store(&member(2)), Some(&record));
        let declined = declined_key(&id, &member(2)).unwrap();
        assert_eq!(
            registry.apply(&declined, Some(&encode_number(0))),
            Touched::Databases(vec![id])
        );
        assert_eq!(
            (
                registry.declined(&id).len(),
                registry.declined_by(&member(2)).collect::<Vec<_>>()
            ),
            (1, vec![id])
        );
        registry.apply(&declined, None);
        assert!(registry.declined(&id).is_empty() && registry.declined.is_empty());
        let added = member_key(&member(4)).unwrap();
        for (number, known_to_all) in [(0, false), (1, true)] {
            assert_eq!(
                registry.apply(&added, Some(&encode_number(number))),
                Touched::Added(member(4))
            );
            assert_eq!(
                registry.added(),
                &BTreeMap::from([(member(4), known_to_all)])
            );
        }
        let forgotten = forgotten_key(&member(2)).unwrap();
        assert_eq!(
            registry.apply(&forgotten, Some(&encode_number(0))),
            Touched::Forgotten(member(2))
        );
    }

    #[test]
    fn what_was_noted_of_one_change_of_the_settings_says_nothing_of_another() {
        let (id, key) = (
            DatabaseId::of(&name("a"), 0),
            database_key(&name("a"), 0).unwrap(),
        );
        let mut registry = Registry::default();
        let mut least = |key: &Key, value: Bytes| {
            registry.apply(key, Some(&value));
            registry.live(&id).map(|live| live.least)
        };
        assert_eq!(
            least(
                &key,
                Settings {
                    least: 3,
                    ..settings()
                }
                .encode()
            ),
            Some(2),
            "a level 1 record is corrected"
        );
        let settings = || Settings {
            durability: Durability::Require(3),
            ..settings()
        };
        assert_eq!(least(&key, settings().encode()), Some(2));
        assert_eq!(least(&raised_key(&id).unwrap(), encode_number(7)), Some(3));
        let lowered = Settings {
            holders: 1,
            least: 1,
            change: 8,
            ..settings()
        };
        assert_eq!(least(&key, lowered.encode()), Some(1));
        assert_eq!(
            least(
                &key,
                Settings {
                    holders: 3,
                    change: 9,
                    ..lowered
                }
                .encode()
            ),
            Some(1)
        );
        assert_eq!(least(&raised_key(&id).unwrap(), encode_number(9)), Some(3));
    }

    #[test]
    fn situation_13_r28_a_name_made_again_has_another_id_and_the_greatest_drop_counts() {
        let mut registry = Registry::default();
        let (old, new) = (DatabaseId::of(&name("a"), 0), DatabaseId::of(&name("a"), 2));
        registry.apply(
            &database_key(&name("a"), 0).unwrap(),
            Some(&settings().encode()),
        );
        registry.apply(
            &dropped_key(&name("a"), &member(1)).unwrap(),
            Some(&encode_number(1)),
        );
        assert!(registry.is_dropped(&old));
        assert_eq!(registry.current(&name("a")), None);
        assert_eq!(registry.dropped_below(&name("a")), 1);
        registry.apply(
            &dropped_key(&name("a"), &member(2)).unwrap(),
            Some(&encode_number(2)),
        );
        assert_eq!(registry.dropped_below(&name("a")), 2);
        registry.apply(
            &database_key(&name("a"), 2).unwrap(),
            Some(&settings().encode()),
        );
        assert_eq!(registry.current(&name("a")).unwrap().0, new);
        assert_eq!(registry.live(&old), None);
        // Old settings that come once more, late, bring nothing back.
        registry.apply(
            &database_key(&name("a"), 0).unwrap(),
            Some(&settings().encode()),
        );
        assert_eq!(registry.current(&name("a")).unwrap().0, new);
        assert_eq!(registry.all().count(), 1);
    }

    #[test]
    fn situation_11_what_is_no_record_is_ignored_and_counted() {
        let mut registry = Registry::default();
        let good = settings().encode();
        let bad = [
            ("/database/a/00", good.clone()),
            ("/database/a/x", good.clone()),
            ("/database/a", good.clone()),
            ("/database/a/0/b", good.clone()),
            ("/claim/00/x", claim().encode()),
            ("/nothing/a/b", good.clone()),
            ("/dropped/a/nobody", encode_number(5)),
        ];
        for (text, value) in &bad {
            assert_eq!(
                registry.apply(&Key::parse(text).unwrap(), Some(value)),
                Touched::Nothing,
                "{text}"
            );
        }
        assert_eq!(registry.refused(), bad.len() as u64);
        assert_eq!(
            registry,
            Registry {
                refused: registry.refused,
                ..Registry::default()
            }
        );
    }

    #[test]
    fn situation_11_a_record_that_garbage_took_the_place_of_is_gone_here_as_for_who_reads_it_later()
    {
        let (id, mut registry) = (DatabaseId::of(&name("a"), 0), Registry::default());
        let key = claim_key(&id, &member(2)).unwrap();
        registry.apply(&key, Some(&claim().encode()));
        assert_eq!(
            registry.apply(&key, Some(&Bytes::from_static(b"x"))),
            Touched::Databases(vec![id])
        );
        assert_eq!((registry.claims(&id).len(), registry.refused()), (0, 1));
    }

    /// Odd and good entries that are kept, tried again by every run.
    #[test]
    fn what_is_known_follows_from_the_entries_alone() {
        let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
        let files =
            std::fs::read_dir(std::path::Path::new(&package).join("../fuzz/corpus/registry"))
                .unwrap();
        assert!(
            files
                .map(|file| read_any(&std::fs::read(file.unwrap().path()).unwrap()))
                .sum::<u64>()
                > 9,
            "no entry is good"
        );
    }

    #[test]
    fn records_have_a_limit() {
        let refused = |bytes: usize| {
            let mut record = encode_number(300).to_vec();
            record.resize(bytes, 0);
            open(&Bytes::from(record), 2).err()
        };
        assert_eq!(refused(MAX_RECORD_BYTES), None);
        assert_eq!(
            refused(MAX_RECORD_BYTES + 1),
            Some(WireError::FrameLength {
                bytes: MAX_RECORD_BYTES as u64 + 1
            })
        );
    }

    #[test]
    fn what_is_there_is_counted_whatever_was_dropped_before() {
        let (mut registry, value) = (Registry::default(), settings().encode());
        let mut apply = |key: Option<Key>, value: Option<&Bytes>| {
            registry.apply(&key.unwrap(), value);
            assert_eq!(registry.count(), registry.all().count());
            registry.count()
        };
        let made = |text, generation| database_key(&name(text), generation);
        assert_eq!(
            [
                apply(made("a", 0), Some(&value)),
                apply(made("b", 0), Some(&value))
            ],
            [1, 2]
        );
        assert_eq!(apply(made("a", 0), Some(&value)), 2, "the same once more");
        assert_eq!(
            apply(dropped_key(&name("a"), &member(1)), Some(&encode_number(1))),
            1
        );
        assert_eq!(
            apply(dropped_key(&name("a"), &member(2)), Some(&encode_number(1))),
            1
        );
        assert_eq!(apply(made("a", 1), Some(&value)), 2);
        assert_eq!(apply(made("b", 0), None), 1);
    }

    #[test]
    fn majorities_and_halves_always_meet() {
        for known in 1..20 {
            assert!(majority(known) + half(known) > known);
        }
    }
}
