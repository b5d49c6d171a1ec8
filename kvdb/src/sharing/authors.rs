//! Reads the authors of a copy's blocks.

use std::collections::BTreeMap;

use crate::{Database, DatabaseName, OpenDatabaseError};
use kvdb_sharing::LocalCopy;

/// Caches the authors of each subscribed copy, so that each writer id is looked up only once.
#[derive(Debug, Default)]
pub(super) struct AuthorCache(BTreeMap<DatabaseName, LocalCopy>);

impl AuthorCache {
    /// `None` if the copy cannot be read. Only a database that does not exist counts as empty.
    pub(super) async fn read(
        &mut self,
        name: &DatabaseName,
        opened: Result<Database, OpenDatabaseError>,
    ) -> Option<&LocalCopy> {
        let copy = self.0.entry(name.clone()).or_default();
        let database = match opened {
            Err(OpenDatabaseError::NotFound(_)) => {
                *copy = LocalCopy::default();
                return Some(copy);
            }
            opened => opened.ok()?,
        };
        let merged = database.merged();
        let advanced = merged.beyond(&copy.merged);
        let new = advanced.iter().map(|(id, _)| id);
        let new: Vec<_> = new.filter(|it| !copy.authors.contains_key(it)).collect();
        if !new.is_empty() {
            let author = move |id| Some(database.author(&id).ok()?.map(|it| (id, it)));
            let authors = crate::task::spawn_blocking(|| {
                new.into_iter().map(author).collect::<Option<Vec<_>>>()
            });
            copy.authors
                .extend(authors.await.ok()??.into_iter().flatten());
        }
        copy.merged = merged;
        Some(copy)
    }
}
