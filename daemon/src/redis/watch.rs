//! The keys that a connection watches for its next transaction.

use kvdb::{DatabaseName, Key};

use super::data::Keyspace;
use super::errors::refused;
use super::job::{Statement, Versions, watch_size};
use super::key;
use super::limits::MAX_RUN_BYTES;
use super::reply::{Error, Reply};
use crate::service::read::Values;
use crate::service::workspace::Version;

#[derive(Default)]
pub(super) enum Watches {
    #[default]
    None,
    Keys {
        database: DatabaseName,
        versions: Versions,
        size: usize,
    },
    /// A command has seen another version of a key.
    Stale,
    /// `WATCH` failed, which a client may have ignored.
    Refused,
}

impl Watches {
    pub(super) async fn add(&mut self, space: Keyspace<'_>, keys: Vec<Key>) -> Result<(), Error> {
        let found = space.read().each(&keys, Values::Omitted).await?;
        if let Self::None = self {
            *self = Self::Keys {
                database: space.database.clone(),
                versions: Versions::new(),
                size: 0,
            };
        }
        if let Self::Keys {
            database,
            versions,
            size,
        } = self
        {
            for (key, entry) in keys.into_iter().zip(&found.entries) {
                versions.entry(key).or_insert_with_key(|key| {
                    *size += watch_size(key);
                    Version::of(entry.as_ref())
                });
            }
            if database != space.database || *size > MAX_RUN_BYTES {
                return Err(refused(format!(
                    "watched keys must be in one database, and take up to {MAX_RUN_BYTES} bytes"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn size(&self) -> usize {
        match self {
            Self::Keys { size, .. } => *size,
            _ => 0,
        }
    }

    /// The watched keys that commands outside the transaction name. An absent key has no dot, so `EXEC` alone would miss a value
    /// that was created, read by this client and deleted.
    pub(super) fn among(&self, selected: &DatabaseName, statements: &[Statement]) -> Versions {
        match self {
            Self::Keys {
                database, versions, ..
            } if database == selected => {
                let keys = statements.iter().flat_map(|it| it.command.keys());
                keys.filter_map(|key| Some((key.clone(), *versions.get(key)?)))
                    .collect()
            }
            _ => Versions::new(),
        }
    }

    /// As [`Self::among`], for the names in a reply to `KEYS` or `SCAN`.
    pub(super) fn note_listing(&mut self, selected: &DatabaseName, reply: &Reply) {
        let (
            Self::Keys {
                database, versions, ..
            },
            Reply::Array(items),
        ) = (&*self, reply)
        else {
            return;
        };
        let was_absent = |name: &[u8]| {
            key::encode(name).is_ok_and(|encoded| versions.get(&encoded) == Some(&Version::Absent))
        };
        let names = if let [_cursor, Reply::Array(names)] = items.as_slice() {
            names
        } else {
            items
        };
        if database == selected
            && names
                .iter()
                .any(|reply| matches!(reply, Reply::Bulk(name) if was_absent(name)))
        {
            *self = Self::Stale;
        }
    }

    /// The conditions of `EXEC`; `None` if one has already failed.
    pub(super) fn into_conditions(
        self,
        selected: &DatabaseName,
    ) -> Result<Option<Versions>, Error> {
        match self {
            Self::None => Ok(Some(Versions::new())),
            Self::Stale => Ok(None),
            Self::Keys {
                database, versions, ..
            } if database == *selected => Ok(Some(versions)),
            Self::Keys { .. } => Err(Error::new(
                "EXECABORT the watched keys are in another database",
            )),
            Self::Refused => Err(Error::new(
                "EXECABORT Transaction discarded because WATCH failed.",
            )),
        }
    }
}
