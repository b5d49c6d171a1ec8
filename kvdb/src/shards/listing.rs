//! Merges the catalogues of the data directories into one page of databases, sorted by name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crdt::{DatabaseId, DatabaseName, Digest};
use kvdb_proto::error::ReadError;
use kvdb_proto::format::shard_index::Place;

use super::index;
use super::shard::{Lost, Shard};
use super::status::DatabaseInfo;
use crate::store::{DatabaseRecord, RocksStore};

/// Up to `limit` databases after `after`. If two directories list a name, the one added later wins.
pub(super) struct DatabaseListing<'a> {
    /// The directory that has the index.
    home: &'a Path,
    after: Option<&'a DatabaseName>,
    limit: usize,
    found: BTreeMap<DatabaseName, DatabaseInfo>,
}

impl<'a> DatabaseListing<'a> {
    pub(super) fn new(home: &'a Path, after: Option<&'a DatabaseName>, limit: usize) -> Self {
        Self {
            home,
            after,
            limit,
            found: BTreeMap::new(),
        }
    }

    pub(super) fn add_lost(&mut self, lost: &Lost) {
        let after = self.after;
        let later = |name: &DatabaseName| after.is_none_or(|after| name > after);
        let live = lost.places.iter().filter(|(_, place)| place.live);
        for (name, place) in live.filter(|(name, _)| later(name)).take(self.limit) {
            let cause = lost.cause.clone();
            let info = unread(name, place.generation, &lost.directory, false, cause);
            self.found.insert(name.clone(), info);
        }
    }

    /// Also updates the read error in the shard's status.
    pub(super) fn add_shard(
        &mut self,
        shard: &Shard,
        is_served: impl Fn(&DatabaseName) -> bool,
    ) -> Result<(), ReadError> {
        let open: BTreeSet<DatabaseId> = shard.engine.open_databases().into_iter().collect();
        let listed = shard.read(|store| {
            let records = store.databases_after(self.after, self.limit)?.into_iter();
            let served = records.filter(|record| is_served(&record.name));
            Ok(served
                .map(|record| describe(shard, store, record, &open))
                .collect::<Vec<_>>())
        });
        let infos = match listed {
            Ok(infos) => infos,
            Err(error) => self.indexed(shard, &open, error)?,
        };
        shard.note_failure(
            infos
                .iter()
                .find_map(|info| Some(format!("{}: {}", info.name, info.unavailable.as_ref()?))),
        );
        self.found
            .extend(infos.into_iter().map(|info| (info.name.clone(), info)));
        Ok(())
    }

    pub(super) fn finish(self) -> Vec<DatabaseInfo> {
        self.found.into_values().take(self.limit).collect()
    }

    /// Lists a directory's databases from the index, because its catalogue is unreadable. Returns `error` if there is no readable index.
    fn indexed(
        &self,
        shard: &Shard,
        open: &BTreeSet<DatabaseId>,
        error: ReadError,
    ) -> Result<Vec<DatabaseInfo>, ReadError> {
        let Ok(Some(index)) = index::read(self.home) else {
            return Err(error);
        };
        let later = |name: &DatabaseName| self.after.is_none_or(|after| name > after);
        let live = index
            .of(shard.id)
            .filter(|(name, place)| place.live && later(name))
            .take(self.limit);
        let info = |name: &DatabaseName, place: &Place| {
            unread(
                name,
                place.generation,
                &shard.directory,
                open.contains(&DatabaseId::of(name, place.generation)),
                error.to_string(),
            )
        };
        Ok(live.map(|(name, place)| info(name, place)).collect())
    }
}

/// Describes a database. A read error is reported in the result, so that one unreadable database does not fail a whole listing.
fn describe(
    shard: &Shard,
    store: &RocksStore,
    record: DatabaseRecord,
    open: &BTreeSet<DatabaseId>,
) -> DatabaseInfo {
    let name = record.name;
    let id = record.id;
    let generation = record.generation;
    let is_open = open.contains(&id);
    match shard
        .damage(&id)
        .map_or_else(|| store.meta(&id).map_err(|error| error.to_string()), Err)
    {
        Ok(meta) => DatabaseInfo {
            open: is_open,
            name,
            id,
            generation,
            keys: meta.keys,
            digest: meta.digest,
            revision: meta.revision,
            directory: shard.directory.clone(),
            unavailable: None,
        },
        Err(cause) => unread(&name, generation, &shard.directory, is_open, cause),
    }
}

/// Describes an unavailable database, with zeros for its statistics.
fn unread(
    name: &DatabaseName,
    generation: u64,
    directory: &Path,
    open: bool,
    cause: String,
) -> DatabaseInfo {
    DatabaseInfo {
        name: name.clone(),
        id: DatabaseId::of(name, generation),
        generation,
        open,
        keys: 0,
        digest: Digest::default(),
        revision: 0,
        directory: directory.to_owned(),
        unavailable: Some(cause),
    }
}
