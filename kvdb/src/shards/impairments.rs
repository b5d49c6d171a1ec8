//! The storage problems that a fleet member reports to the others.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use kvdb_proto::engine::internal::Level;
use kvdb_proto::health::internal::{Impact, Impairment};

use super::{Shard, Shards};
use crate::store::FailureKind;

impl Shards {
    /// The current problems of all data directories. Never waits for a disk.
    pub(crate) fn impairments(&self) -> Vec<Impairment> {
        let open = self
            .open
            .iter()
            .flat_map(|shard| shard.impairments(self.open.len() == 1));
        let lost = self.lost.iter().map(|lost| {
            let places = lost.places.iter().filter(|(_, place)| place.live);
            Impairment {
                impact: Impact::Unreadable,
                databases: Some(
                    places
                        .map(|(name, it)| DatabaseId::of(name, it.generation))
                        .collect(),
                ),
                cause: format!("cannot open a data directory: {}", lost.cause),
            }
        });
        open.chain(lost).collect()
    }
}

impl Shard {
    /// The copies that cannot catch up, because their snapshots do not fit.
    pub(crate) fn oversized(&self) -> impl Iterator<Item = DatabaseId> {
        let waiting = self.engine.gauge().oversized().into_iter();
        waiting.filter_map(|(id, witness)| {
            let copy = self.engine.shared(&id)?;
            witness
                .is_none_or(|dot| !copy.vv().covers(&dot))
                .then_some(id)
        })
    }

    fn impairments(&self, is_only: bool) -> Vec<Impairment> {
        let mut all = Vec::new();
        let mut add = |impact, databases: Option<BTreeSet<DatabaseId>>, cause| {
            if databases.as_ref().is_none_or(|it| !it.is_empty()) {
                all.push(Impairment {
                    impact,
                    databases,
                    cause,
                });
            }
        };
        // List only the open databases: a call to a closed database opens it first. `None` covers the whole node.
        let everything = || (!is_only).then(|| self.engine.open_databases().into_iter().collect());
        let is_stored = |id: &DatabaseId| {
            let stored = self.store.try_read(|store| store.try_contains(id));
            stored.is_some_and(|it| it != Some(false))
        };
        if let Some(cause) = self.engine.poison() {
            let impact = match FailureKind::in_words(true, &cause) {
                FailureKind::NoSpace => Impact::NoSpace,
                _ => Impact::Failed,
            };
            add(
                impact,
                everything(),
                format!("the store refuses writes: {cause}"),
            );
        }
        let space = self.engine.gauge().space();
        if space.level >= Level::Full {
            let free = space.free >> 20;
            let needed = space.needed().div_ceil(1 << 20);
            add(
                Impact::Full,
                everything(),
                format!(
                    "{free} MiB free, and puts need {needed}{}",
                    self.engine.gauge().retained.lock()
                ),
            );
            let behind = self.engine.gauge().behind().into_iter().filter(is_stored);
            add(
                Impact::Behind,
                Some(behind.collect()),
                format!("{free} MiB free, too little to catch up"),
            );
        }
        add(
            Impact::Behind,
            Some(self.oversized().collect()),
            format!("{} MiB free, too little for a snapshot", space.free >> 20),
        );
        let damaged = self.damaged.lock().clone();
        for (id, cause) in damaged.into_iter().filter(|(id, _)| is_stored(id)) {
            add(
                Impact::Unreadable,
                Some([id].into()),
                format!("the copy is corrupt: {cause}"),
            );
        }
        let corrupt: BTreeSet<_> = self.corrupt().into_keys().collect();
        if !corrupt.is_empty() {
            all.push(Impairment::corrupt(corrupt));
        }
        all
    }
}
