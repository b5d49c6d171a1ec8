//! Serde values, stored as JSON.

use std::marker::PhantomData;
use std::time::Duration;

use futures::StreamExt as _;
use kvdb::{Entry, Key, Written};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::Because as _;
use super::{Database, Error, ErrorKind, Stream, Update};

/// A view of a [`Database`] whose values are a `T` in JSON. A value that does not convert is [`ErrorKind::Invalid`].
#[derive(Debug)]
pub struct Json<T>(Database, PhantomData<fn() -> T>);

impl<T> Clone for Json<T> {
    fn clone(&self) -> Self {
        self.0.json()
    }
}

impl Database {
    /// A view that reads and writes serde values. Needs the feature `json`.
    pub fn json<T>(&self) -> Json<T> {
        Json(self.clone(), PhantomData)
    }
}

#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl<T: Serialize + DeserializeOwned + 'static> Json<T> {
    /// As [`Database::get`].
    pub async fn get(&self, key: &str) -> Result<Option<T>, Error> {
        self.0
            .get(key)
            .await?
            .as_ref()
            .map(Self::decode)
            .transpose()
    }

    /// As [`Database::put`].
    pub async fn put(&self, key: &str, value: &T) -> Result<Written, Error> {
        self.0.put(key, encode(value)?).await
    }

    /// As [`Database::put_for`].
    pub async fn put_for(&self, key: &str, value: &T, ttl: Duration) -> Result<Written, Error> {
        self.0.put_for(key, encode(value)?, ttl).await
    }

    /// As [`Database::update`]: if `change` returns `None`, nothing is written.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<T>) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let mut new = None;
        let update = self.0.try_update(key, |old| {
            new = change(old.map(Self::decode).transpose()?);
            new.as_ref()
                .map_or(Ok(Update::Keep), |new| encode(new).map(Update::put))
        });
        update.await?;
        Ok(new)
    }

    /// As [`Database::list`], except that the listing continues after a value that does not convert.
    pub async fn list(&self, prefix: &str) -> Result<Stream<(Key, T)>, Error> {
        let pair = |entry: Entry| Self::decode(&entry).map(|value| (entry.key, value));
        Ok(self
            .0
            .list(prefix)
            .await?
            .map(move |entry| pair(entry?))
            .boxed())
    }

    /// Converts the entry of a watch or a merge.
    pub fn decode(entry: &Entry) -> Result<T, Error> {
        entry
            .json()
            .map_err(|error| ErrorKind::Invalid.because(error.to_string()))
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value).map_err(|error| ErrorKind::Invalid.because(error))
}
