//! The task that keeps a [`LocalMap`] current for the async client.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::{AsyncDatabase, AsyncWatch};
use crate::limits::WATCH_PAUSE;
use crate::local_map::feed::Feed;
use crate::{ClientError, LocalMap};

/// How often an idle task checks whether its map was dropped, or a fetch is due.
const IDLE_CHECK: Duration = Duration::from_secs(1);

impl AsyncDatabase {
    /// Lists a prefix into memory, and keeps that copy current.
    ///
    /// # Errors
    /// If no server completes the first listing.
    pub async fn local_map(&self, prefix: &str) -> Result<LocalMap, ClientError> {
        let (mut feed, map) = Feed::new();
        let mut watch = self.watch(prefix, "list", false);
        while !feed.is_ready() {
            advance(self, &mut watch, &mut feed).await?;
        }
        let database = self.clone();
        let prefix = prefix.to_owned();
        tokio::spawn(async move {
            while feed.has_readers() {
                if let Err(error) = advance(&database, &mut watch, &mut feed).await {
                    if !feed.recovers_from(error) {
                        return;
                    }
                    watch = database.watch(&prefix, "list", false);
                    sleep(WATCH_PAUSE).await;
                }
            }
        });
        Ok(map)
    }
}

async fn advance(
    database: &AsyncDatabase,
    watch: &mut AsyncWatch,
    feed: &mut Feed,
) -> Result<(), ClientError> {
    if let Ok(event) = timeout(IDLE_CHECK, watch.next()).await {
        feed.receive(&event?)?;
    }
    while let Some((key, read)) = feed.advance(Instant::now()) {
        let value = database.get(&key, &read).await?;
        feed.fetched(key, value, Instant::now());
    }
    Ok(())
}
