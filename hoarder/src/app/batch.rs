//! Builds a batch from keys given as text and from borrowed values.

use std::time::Duration;

use kvdb::{Batch, Dot, Key, KeyError, Op, RequestId, Written};

use super::{Database, Error};
use crate::{Durability, WriteOptions};

/// An atomic batch from [`Database::write`]. The last op on a key wins, and preconditions refer to the state before the batch.
#[derive(Debug)]
#[must_use = "nothing is written before `commit`"]
pub struct BatchBuilder<'a> {
    database: &'a Database,
    /// An invalid key is reported by `commit`.
    batch: Result<Batch, KeyError>,
    options: WriteOptions,
}

impl<'a> BatchBuilder<'a> {
    pub(super) fn new(database: &'a Database, options: WriteOptions) -> Self {
        Self {
            database,
            batch: Ok(Batch::new()),
            options,
        }
    }

    /// Puts a value.
    pub fn put(self, key: &str, value: impl AsRef<[u8]>) -> Self {
        self.with(key, |key| Op::put(key, value.as_ref().to_vec()))
    }

    /// Puts a value with a time to live.
    pub fn put_for(self, key: &str, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.with(key, |key| Op::put_for(key, value.as_ref().to_vec(), ttl))
    }

    /// Puts a value, and fails the batch unless the current value has this dot, or with `None`, the key is absent.
    pub fn put_if(self, key: &str, value: impl AsRef<[u8]>, current: Option<Dot>) -> Self {
        self.with(key, |key| {
            let put = Op::put(key, value.as_ref().to_vec());
            match current {
                Some(dot) => put.if_match(dot),
                None => put.if_absent(),
            }
        })
    }

    /// Deletes a key.
    pub fn delete(self, key: &str) -> Self {
        self.with(key, Op::delete)
    }

    /// Adds any other op.
    pub fn op(mut self, op: Op) -> Self {
        self.batch = self.batch.map(|batch| batch.op(op));
        self
    }

    /// Sets the acknowledgements to wait for; see [`Database::with_writes`].
    pub fn durability(mut self, durability: Durability) -> Self {
        self.options.durability = Some(durability);
        self
    }

    /// Sets the request id: see [`Batch::request`].
    pub fn request(mut self, request: RequestId) -> Self {
        self.batch = self.batch.map(|batch| batch.request(request));
        self
    }

    /// Writes the batch.
    ///
    /// # Errors
    /// A key is invalid, or as [`Database::batch`].
    pub async fn commit(self) -> Result<Written, Error> {
        self.database.commit(self.batch?, self.options).await
    }

    fn with(mut self, key: &str, op: impl FnOnce(Key) -> Op) -> Self {
        self.batch = self.batch.and_then(|batch| Ok(batch.op(op(key.parse()?))));
        self
    }
}
