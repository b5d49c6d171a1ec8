//! The index of the `/voters` and `/recovered` records.

use std::collections::BTreeMap;
use std::sync::Arc;

use crdt::DatabaseId;

use super::keys::voters_key;
use super::{Configuration, Entries, Voters};

static NO_VOTERS: Configuration = Configuration::of(Voters {
    peers: Vec::new(),
    write: 1,
});

/// The key of a `/voters` record. Sorts by the fields in order, so a database's records are one range, oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VotersKey {
    pub(super) database: DatabaseId,
    /// The number of the decision.
    pub(super) number: u64,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Configurations {
    /// The records by database and decision number. With only one key for each database, a delayed write of an old decision could win
    /// against a newer decision.
    pub(super) records: BTreeMap<VotersKey, Arc<Configuration>>,
    pub(super) recoveries: BTreeMap<DatabaseId, u64>,
    /// The [latest](Self::latest) record, or else the configuration that follows from the claims.
    pub(super) in_force: BTreeMap<DatabaseId, Arc<Configuration>>,
}

impl Configurations {
    pub(super) fn get(&self, database: &DatabaseId) -> &Configuration {
        self.in_force.get(database).map_or(&NO_VOTERS, Arc::as_ref)
    }

    fn all(&self, id: DatabaseId) -> impl DoubleEndedIterator<Item = &Arc<Configuration>> {
        let key = |number| VotersKey {
            database: id,
            number,
        };
        self.records.range(key(0)..=key(u64::MAX)).map(|(_, it)| it)
    }

    fn recovery(&self, id: DatabaseId) -> u64 {
        self.recoveries.get(&id).copied().unwrap_or(0)
    }

    /// The latest record that no recovery has voided.
    pub(super) fn latest(&self, id: DatabaseId) -> Option<Arc<Configuration>> {
        self.all(id)
            .rfind(|it| it.recovery == self.recovery(id))
            .cloned()
    }

    /// The entries that write a record and delete the earlier ones.
    pub(super) fn replace(&self, id: DatabaseId, number: u64, mut new: Configuration) -> Entries {
        new.number = number;
        new.recovery = self.recovery(id);
        let old = self
            .all(id)
            .map(|it| (it.number, None))
            .filter(|(old_number, _)| *old_number < number);
        old.chain([(number, Some(new.encode()))])
            .filter_map(|(number, value)| Some((voters_key(&id, number)?, value)))
            .collect()
    }
}
