//! The registry change that makes a set of copies the read quorum of a database.

use std::collections::BTreeMap;

use crdt::{DatabaseId, DatabaseName};
use kvdb_proto::PeerId;

use super::Entries;
use crate::registry::{
    Claim, ClaimState, Registry, Settings, Stage, claim_key, encode_number, recovered_key,
};
use crate::{Durability, StoreId};

/// A database and the copies from which it starts again.
pub(super) struct Trust<'a> {
    pub(super) name: &'a DatabaseName,
    pub(super) generation: u64,
    pub(super) holders: u8,
    pub(super) durability: Durability,
    /// The current stage, if the database has default settings. The database grows again from the stage that fits `holders`.
    pub(super) stage: Option<Stage>,
    pub(super) copies: BTreeMap<PeerId, StoreId>,
}

impl Trust<'_> {
    /// The entries to write in one block. `stays` says which peers are members afterwards; `change` is a random number.
    ///
    /// Without copies the database starts empty.
    pub(super) fn changes(
        &self,
        registry: &Registry,
        me: PeerId,
        stays: impl Fn(&PeerId) -> bool,
        change: u64,
    ) -> Entries {
        let id = DatabaseId::of(self.name, self.generation);
        // Choose a creator that has a copy, because the creator may become ready alone while no claim has ever been ready.
        let creator = self.copies.keys().next().copied().unwrap_or(me);
        let settings = Settings {
            holders: self.holders,
            least: 1,
            durability: self.durability,
            creator,
            change,
        };
        let mut changes = Vec::new();
        if registry.decisions.have_begun() {
            changes.push((recovered_key(&id), Some(encode_number(change))));
        }
        for (peer, store) in &self.copies {
            let claim = Claim {
                state: ClaimState::Joining,
                store: *store,
                was_ready: true,
                ever_ready: true,
            };
            changes.push((claim_key(&id, peer), Some(claim.encode())));
        }
        for (peer, claim) in registry.claims(&id) {
            if !self.copies.contains_key(peer) && (claim.ever_ready || !stays(peer)) {
                changes.push((claim_key(&id, peer), None));
            }
        }
        let stage = self
            .stage
            .map(|stage| stage.min(Stage::fitting(self.holders.into())));
        changes
            .into_iter()
            .filter_map(|(key, value)| Some((key?, value)))
            .chain(settings.entries(self.name, self.generation, stage))
            .collect()
    }
}

/// Lowers the number of holders and the write quorum to what `members` members can provide.
pub(super) fn fit(holders: u8, durability: Durability, members: usize) -> (u8, Durability) {
    let holders = holders.min(u8::try_from(members).unwrap_or(u8::MAX));
    let durability = match durability {
        Durability::Require(quorum) => Durability::Require(quorum.min(holders)),
        Durability::Prefer(quorum) => Durability::Prefer(quorum.min(holders)),
        Durability::Local => Durability::Local,
    };
    (holders, durability)
}
