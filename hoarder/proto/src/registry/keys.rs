//! The keys of registry records.

use crdt::{DatabaseId, DatabaseName, Key};
use kvdb_proto::PeerId;

use super::Stage;

pub(super) fn parse_id(text: &str) -> Option<DatabaseId> {
    let id = DatabaseId(hex::FromHex::from_hex(text).ok()?);
    // Reject uppercase hex, so that each record has exactly one key.
    (!text.contains(char::is_uppercase)).then_some(id)
}

pub(super) fn parse_number(text: &str) -> Option<u64> {
    text.parse()
        .ok()
        .filter(|number: &u64| number.to_string() == text)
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

pub(super) fn growth_key(database: &DatabaseId, change: u64, stage: Stage) -> Option<Key> {
    key(&format!("/growth/{database}/{change}.{}", stage as u8))
}

pub(super) fn voters_key(database: &DatabaseId, number: u64) -> Option<Key> {
    key(&format!("/voters/{database}/{number}"))
}

pub(crate) fn recovered_key(database: &DatabaseId) -> Option<Key> {
    key(&format!("/recovered/{database}"))
}

pub(crate) fn retiring_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/retiring/{peer}"))
}

/// The key of a member's zone.
pub(crate) fn zone_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/zone/{peer}"))
}

/// The key of a member's record of dropped generations.
#[must_use]
pub fn dropped_key(name: &DatabaseName, peer: &PeerId) -> Option<Key> {
    key(&format!("/dropped/{name}/{peer}"))
}

/// The key of the time at which a dropped name was created again.
pub(crate) fn recreated_key(name: &DatabaseName) -> Option<Key> {
    key(&format!("/recreated/{name}"))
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

/// The key of an edge replica's grant.
pub(crate) fn replica_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/replica/{peer}"))
}

/// The key that marks a member as forgotten.
#[must_use]
pub fn forgotten_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/forgotten/{peer}"))
}

/// The key of a member's name.
pub(crate) fn name_key(peer: &PeerId) -> Option<Key> {
    key(&format!("/name/{peer}"))
}
