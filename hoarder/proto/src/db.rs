//! The calls that a real database and a simulated one share. `hoarder` and `simulations::app` both export these items.

pub(crate) mod error;
pub(crate) mod swap;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use crdt::Key;
use futures::Stream;
use futures::future::{Either, select};
use kvdb_proto::{Entry, Op, Written};

use crate::Durability;
pub use error::{DbError, ErrorKind};
pub use swap::Update;

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The key has this value now.
    Put(Entry),
    /// The key was deleted or has expired.
    Deleted(Key),
    /// All current values have been reported, and changes follow.
    Listed,
    /// Changes were missed. Discard the state built so far; the current values follow again.
    Reset,
}

pub(crate) mod sealed {
    /// Only this workspace implements [`Db`](super::Db), so that it can gain methods.
    pub trait Sealed {}
}

/// A database on a real or simulated node. A function that takes `&impl Db` runs on `hoarder::Database` in production, and on
/// `simulations::app::Node` in a test. The calls behave as those of `hoarder::Database` with the same names.
///
/// Every call fails with a [`DbError`], whose kind says whether a write may exist.
#[expect(
    async_fn_in_trait,
    reason = "the futures of a real database are `Send`, and those of a simulated one are not"
)]
pub trait Db: Clone + sealed::Sealed {
    /// The result of [`Self::watch`]. An error is the last item.
    type Watch: Stream<Item = Result<Change, DbError>> + Unpin + 'static;

    /// Returns a key's value, or the latest of its siblings.
    async fn get(&self, key: &str) -> Result<Option<Entry>, DbError>;

    /// Returns all values of a key, winner first.
    async fn siblings(&self, key: &str) -> Result<Vec<Entry>, DbError>;

    /// Collects the keys below a prefix in order, from one snapshot. `/a` covers `/a/b`, but not `/a` or `/ab`.
    async fn list(&self, prefix: &str) -> Result<Vec<Entry>, DbError>;

    /// Reports the current values below a prefix, then their changes. Changes to one key may be coalesced or repeated.
    async fn watch(&self, prefix: &str) -> Result<Self::Watch, DbError>;

    /// Applies ops atomically. They can have preconditions and expiries.
    async fn batch(&self, ops: impl IntoIterator<Item = Op>) -> Result<Written, DbError>;

    /// Puts a value.
    async fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<Written, DbError> {
        let op = Op::put(key.parse()?, value.as_ref().to_vec());
        self.batch([op]).await
    }

    /// Puts a value with a time to live.
    async fn put_for(
        &self,
        key: &str,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Written, DbError> {
        let op = Op::put_for(key.parse()?, value.as_ref().to_vec(), ttl);
        self.batch([op]).await
    }

    /// Deletes a key. The result has no dot if the key was absent.
    async fn delete(&self, key: &str) -> Result<Written, DbError> {
        let op = Op::delete(key.parse()?);
        self.batch([op]).await
    }

    /// Replaces a key's value with `change(value)` by compare-and-swap, and returns the new value. If `change` returns `None`,
    /// nothing is written. Standalone peers and edge replicas compare only with their own copy.
    async fn update<V: Into<Bytes>>(
        &self,
        key: &str,
        change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Bytes>, DbError>;

    /// Repeats the write behind an [`ErrorKind::MaybeWritten`], so that it takes effect at most once. Success and
    /// [`ErrorKind::ConditionFailed`] settle its outcome.
    async fn retry(&self, error: &DbError) -> Result<Written, DbError>;

    /// A handle whose writes wait for these acknowledgements.
    fn with_durability(&self, durability: Durability) -> Self;

    /// Waits on tokio's timer, or in a simulation in virtual time.
    async fn sleep(&self, duration: Duration);

    /// Returns the future's result, or drops it after `limit` and returns `None`.
    async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), pin!(self.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}
