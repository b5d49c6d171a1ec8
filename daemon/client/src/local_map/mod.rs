//! A copy of a prefix in memory, and the thread that keeps it current for the blocking client.

pub(crate) mod feed;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use crdt::Key;

use crate::limits::WATCH_PAUSE;
use crate::{ClientError, Database, Watch};
use feed::Feed;

type Values = BTreeMap<Key, Vec<u8>>;
type Contents = Result<Values, ClientError>;

/// The values below a prefix, which a watch keeps current. It shows each batch whole, and leaves out files. During an outage, the map
/// keeps its last contents.
///
/// Clones share the map. Its watch ends soon after the last one is dropped.
#[derive(Clone)]
pub struct LocalMap(Arc<RwLock<Contents>>);

impl LocalMap {
    /// Returns a key's value without a request.
    ///
    /// # Errors
    /// If the watch has failed for good, as when its token is revoked.
    pub fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, ClientError> {
        let contents = self.0.read().unwrap_or_else(PoisonError::into_inner);
        Ok(contents.as_ref().map_err(Clone::clone)?.get(key).cloned())
    }

    /// Returns a copy that does not change.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn snapshot(&self) -> Result<BTreeMap<Key, Vec<u8>>, ClientError> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

impl fmt::Debug for LocalMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalMap").finish_non_exhaustive()
    }
}

impl Database {
    /// Lists a prefix into memory, and keeps that copy current.
    ///
    /// # Errors
    /// If no server completes the first listing.
    pub fn local_map(&self, prefix: &str) -> Result<LocalMap, ClientError> {
        let (mut feed, map) = Feed::new();
        let mut watch = self.watch(prefix, "list", false);
        while !feed.is_ready() {
            advance(self, &mut watch, &mut feed)?;
        }
        let database = self.clone();
        let prefix = prefix.to_owned();
        std::thread::spawn(move || {
            while feed.has_readers() {
                if let Err(error) = advance(&database, &mut watch, &mut feed) {
                    if !feed.recovers_from(error) {
                        return;
                    }
                    watch = database.watch(&prefix, "list", false);
                    std::thread::sleep(WATCH_PAUSE);
                }
            }
        });
        Ok(map)
    }
}

fn advance(database: &Database, watch: &mut Watch, feed: &mut Feed) -> Result<(), ClientError> {
    if let Some(event) = watch.step() {
        feed.receive(&event?)?;
    }
    while let Some((key, read)) = feed.advance(Instant::now()) {
        let value = database.get(&key, &read)?;
        feed.fetched(key, value, Instant::now());
    }
    Ok(())
}
