//! The keys of scripts that have just ended as `UNCONFIRMED`.
//!
//! django-redis answers that error by counting with `GET` and `SET`, on any connection of its pool, and redis-py answers a closed
//! connection by repeating the script. Refusing reads of the key for a moment makes both raise an error.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvdb::{DatabaseName, Key};
use parking_lot::RwLock;

use crate::problem::{Code, Problem};

const DURATION: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(in crate::redis) struct Doubts(RwLock<BTreeMap<DoubtedKey, Instant>>);

/// A key, with its database.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DoubtedKey {
    database: DatabaseName,
    key: Key,
}

impl DoubtedKey {
    fn new(database: &DatabaseName, key: &Key) -> Self {
        Self {
            database: database.clone(),
            key: key.clone(),
        }
    }
}

impl Doubts {
    pub(in crate::redis) fn add(&self, database: &DatabaseName, key: &Key) {
        let mut doubts = self.0.write();
        let now = Instant::now();
        doubts.retain(|_, end| now < *end);
        doubts.insert(DoubtedKey::new(database, key), now + DURATION);
    }

    pub(in crate::redis) fn check(
        &self,
        database: &DatabaseName,
        key: &Key,
    ) -> Result<(), Problem> {
        let doubts = self.0.read();
        if doubts.is_empty()
            || doubts
                .get(&DoubtedKey::new(database, key))
                .is_none_or(|end| *end <= Instant::now())
        {
            return Ok(());
        }
        Err(Problem::new(
            Code::NotReady,
            format!("a script on this key was just left unconfirmed; retry in {DURATION:?}"),
        ))
    }
}
