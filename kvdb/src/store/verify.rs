//! Verifies a database on disk.

use crdt::{DatabaseId, Zip215};
use kvdb_proto::format::layout::{Family, number_range};
use kvdb_proto::internal::verify_reporting;
use kvdb_proto::verify::{Damage, Verified};

use super::corruption::Place;
use super::removal::number_of;
use super::{RocksStore, StoreError};

impl RocksStore {
    /// Verifies a whole database from one snapshot. Blocks the thread while reading it.
    ///
    /// # Errors
    /// When the database is not in this store.
    pub fn verify(&self, database: &DatabaseId) -> Result<Verified, StoreError> {
        self.verify_reporting(database, &mut |_, _| {})
    }

    /// As [`Self::verify`]. `progress` receives the number of records that were checked, and their total.
    ///
    /// # Errors
    /// The database is not in this store.
    #[doc(hidden, alias = "internal")]
    pub fn verify_reporting(
        &self,
        database: &DatabaseId,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Verified, StoreError> {
        match self.snapshot(database) {
            Ok(view) => {
                let mut found =
                    verify_reporting(&view, database, &mut Zip215(rand::rng()), progress);
                let read =
                    |family| self.read_all(family, number_range(number_of(family, *view.numbers)));
                for (part, result) in [
                    ("the trash", view.check_trash()),
                    ("the request ids", read(Family::Requests)),
                    ("the ages of the request ids", read(Family::Ages)),
                    ("the expiries", read(Family::Expiries)),
                ] {
                    match result {
                        Err(error) if error.is_corruption() => {
                            let cause = error.to_string();
                            found.damages.push(Damage::Unreadable { part, cause });
                        }
                        result => result?,
                    }
                }
                let place = Place::Copy(view.numbers.values);
                // Each may name another table.
                for damage in &found.damages {
                    self.0.inner.corruption.record(place, damage);
                }
                if found.damages.is_empty() {
                    self.0.inner.corruption.clear(place);
                }
                Ok(found)
            }
            Err(error @ StoreError::DamagedEntry(_)) => {
                let mut found = Verified::default();
                found.damages.push(Damage::Unreadable {
                    part: "the catalogue",
                    cause: error.to_string(),
                });
                Ok(found)
            }
            Err(error) => Err(error),
        }
    }
}
